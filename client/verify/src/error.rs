//! Why a run can't start, or a history can't be checked. Trouble during a run is part of its verdict instead.

use std::fmt::Display;
use std::path::{Path, PathBuf};

use thiserror::Error;

/// Why there is no verdict.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum VerifyError {
    /// A credential lacks a permission. Nothing was created.
    #[error("no permission to {action}: {cause}\nhint: {hint}")]
    Forbidden {
        /// What the run needs to do.
        action: &'static str,
        /// The hub's error.
        cause: String,
        /// What to do about it.
        hint: &'static str,
    },
    /// A step before the workload has failed.
    #[error("can't {action}: {cause}")]
    Setup {
        /// The step.
        action: String,
        /// Its error.
        cause: String,
    },
    /// A file can't be read or written, or is not a history.
    #[error("{}: {cause}", path.display())]
    File {
        /// The file or directory.
        path: PathBuf,
        /// The problem.
        cause: String,
    },
}

impl VerifyError {
    pub(crate) fn setup(action: impl Into<String>, cause: impl Display) -> VerifyError {
        VerifyError::Setup { action: action.into(), cause: cause.to_string() }
    }

    pub(crate) fn file(path: &Path, cause: impl Display) -> VerifyError {
        VerifyError::File { path: path.to_owned(), cause: cause.to_string() }
    }
}
