//! Makes a node's syncs fatal, fail or slow, and blocks of its files unreadable, with a preloaded library (`intercept.c`).
//!
//! A loop device can't fail chosen requests, and a signal from outside can't aim at the moment before a sync. Files beside
//! the node's data directory control the library:
//!
//! | File | Meaning |
//! |---|---|
//! | `.rule` | Which sync is struck, and how. The library renames it to `.fired` when it strikes. |
//! | `.delay` | The milliseconds that each sync waits before it begins. |
//! | `.bad` | The unreadable blocks. It is read when a process starts. |
//! | `.refused` | A read has failed at such a block. |

use std::fs::File;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::tools::run;

/// Compiles the library into `folder`, and returns its path.
///
/// # Errors
/// When there is no C compiler.
pub fn compile(folder: &Path) -> io::Result<PathBuf> {
    let source = folder.join("intercept.c");
    let library = folder.join("intercept.so");
    std::fs::write(&source, include_str!("intercept.c"))?;
    run(&[
        "cc",
        "-std=c23",
        "-shared",
        "-fPIC",
        "-o",
        &library.to_string_lossy(),
        &source.to_string_lossy(),
    ])?;
    Ok(library)
}

/// The fault that replaces a sync.
#[derive(Clone, Copy, Debug)]
pub enum Strike {
    /// The process is killed, so its last write is only in the page cache.
    Kill,
    /// The call fails with EIO.
    Fail,
}

/// The control files of the node with this data directory.
pub struct Intercept(pub PathBuf);

impl Intercept {
    /// The variable that tells the library where they are.
    pub fn variable(&self) -> String {
        format!("INTERCEPT_FILES={}", self.0.display())
    }

    /// Strikes the `nth` sync, from 1, of the files whose path contains `part`.
    pub fn arm(&self, strike: Strike, nth: u64, part: &str) -> io::Result<()> {
        self.arm_while(strike, nth, part, &self.0)
    }

    /// Like [`Intercept::arm`], but syncs count only while the file `needed` exists.
    pub fn arm_while(&self, strike: Strike, nth: u64, part: &str, needed: &Path) -> io::Result<()> {
        let action = match strike {
            Strike::Kill => 'k',
            Strike::Fail => 'e',
        };
        self.disarm();
        let draft = self.0.with_extension("draft");
        std::fs::write(&draft, format!("{action} {nth} {part} {}\n", needed.display()))?;
        std::fs::rename(draft, self.0.with_extension("rule"))
    }

    /// Whether the rule has struck.
    pub fn has_fired(&self) -> bool {
        self.0.with_extension("fired").exists()
    }

    /// Removes the rule. Returns whether it has struck.
    pub fn disarm(&self) -> bool {
        self.remove("rule");
        self.remove("fired")
    }

    /// Delays each sync by this time, including the syncs that are already waiting.
    pub fn delay_syncs(&self, delay: Duration) -> io::Result<()> {
        std::fs::write(self.0.with_extension("delay"), delay.as_millis().to_string())
    }

    /// Makes the block of `file` that starts at `at` unreadable, from the next start on.
    pub fn add_bad_block(&self, file: &Path, at: u64) -> io::Result<()> {
        self.remove("refused");
        let mut list = File::options().create(true).append(true).open(self.0.with_extension("bad"))?;
        writeln!(list, "{at} {}", file.canonicalize()?.display())
    }

    /// Whether a read has failed since the last bad block was added.
    pub fn has_refused_a_read(&self) -> bool {
        self.0.with_extension("refused").exists()
    }

    /// Makes all blocks readable, because their files are gone.
    pub fn clear_bad_blocks(&self) {
        self.remove("bad");
    }

    fn remove(&self, extension: &str) -> bool {
        std::fs::remove_file(self.0.with_extension(extension)).is_ok()
    }
}
