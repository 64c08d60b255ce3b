//! The file descriptor limit of this process, and the number of descriptors in use.
//!
//! Files, sockets and pipes share one table. `broker/node` raises the limit at startup and reserves a part of it, so
//! that clients cannot starve the log. Not here: how the descriptors are divided.

use std::fs;
use std::io;

use rustix::io::Errno;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Where Linux lists them.
const OPEN: &str = "/proc/self/fd";

/// How many this process may have at a time.
pub fn allowed() -> u64 {
    getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX)
}

/// Raises that number to the highest that needs no privileges, and returns it.
///
/// # Errors
/// The operating system's error. The old limit stays in effect.
pub fn allow_all() -> io::Result<u64> {
    let bound = getrlimit(Resource::Nofile);
    if bound.current != bound.maximum {
        setrlimit(Resource::Nofile, Rlimit { current: bound.maximum, maximum: bound.maximum })?;
    }
    Ok(allowed())
}

/// How many are open.
///
/// # Errors
/// If the operating system does not report it.
pub fn used() -> io::Result<u64> {
    // Newer kernels say it as the folder's length; listing a million takes a second.
    match fs::metadata(OPEN)?.len() {
        0 => Ok(fs::read_dir(OPEN)?.count() as u64),
        count => Ok(count),
    }
}

/// Whether a call failed only because too many are open, here or on the whole machine. It has changed nothing,
/// and may be tried again.
pub fn is_lacking(error: &io::Error) -> bool {
    matches!(Errno::from_io_error(error), Some(Errno::MFILE | Errno::NFILE))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whatever is open counts, and the limit is never lowered.
    #[test]
    fn open_files_count() {
        let before = allowed();
        let files: Vec<_> = (0..64).map(|_| fs::File::open("/dev/null").unwrap()).collect();
        assert!(used().unwrap() >= files.len() as u64);
        assert!(allow_all().unwrap() >= before);
    }
}
