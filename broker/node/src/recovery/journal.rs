//! The small files in which a recovery records its decisions, so that it can continue after a crash.

use std::path::PathBuf;

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::error::NodeError;
use crate::storage::data_dir::DataDir;

/// A node's data directory, or its stand-in in the simulation.
pub trait Journal: Sync {
    /// The path of a file, for error messages.
    fn path(&self, name: &str) -> PathBuf;

    /// Reads a file. `None` if it doesn't exist.
    fn read<T: DeserializeOwned>(&self, name: &str) -> Result<Option<T>, NodeError>;

    /// Replaces a file atomically and durably.
    fn write(&self, name: &str, value: &impl Serialize) -> Result<(), NodeError>;

    /// Removes a file.
    fn remove(&self, name: &str) -> Result<(), NodeError>;
}

impl Journal for DataDir {
    fn path(&self, name: &str) -> PathBuf {
        DataDir::path(self, name)
    }

    fn read<T: DeserializeOwned>(&self, name: &str) -> Result<Option<T>, NodeError> {
        self.read_json(name)
    }

    fn write(&self, name: &str, value: &impl Serialize) -> Result<(), NodeError> {
        self.write_json(name, value)
    }

    fn remove(&self, name: &str) -> Result<(), NodeError> {
        let path = DataDir::path(self, name);
        std::fs::remove_file(&path).map_err(|error| NodeError::data(&path, error))
    }
}
