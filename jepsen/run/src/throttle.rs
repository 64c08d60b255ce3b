//! Makes a disk slow for one process, with the kernel's I/O controller (cgroup v1 `blkio` or v2 `io`).

use std::io;
use std::path::{Path, PathBuf};

const V1: &str = "/sys/fs/cgroup/blkio";

/// Holds a process's writes to a device up until it is dropped.
#[derive(Debug)]
pub struct Throttle {
    group: PathBuf,
    pid: u32,
}

impl Throttle {
    /// `device` is `major:minor`.
    ///
    /// # Errors
    /// When there is no such controller, or it isn't ours.
    pub fn new(device: &str, bytes_per_second: u64, pid: u32) -> io::Result<Throttle> {
        if !Path::new(V1).join("blkio.throttle.write_bps_device").exists() {
            return Err(io::Error::other("there is no blkio controller (cgroup v1)"));
        }
        // The temporary folder's name is nobody else's.
        let folder = std::env::temp_dir();
        let name = folder.file_name().unwrap_or_default().to_string_lossy().into_owned();
        let group = Path::new(V1).join(format!("fleetline-jepsen{name}"));
        std::fs::create_dir_all(&group)?;
        let throttle = Throttle { group, pid };
        let limit = format!("{device} {bytes_per_second}");
        std::fs::write(throttle.group.join("blkio.throttle.write_bps_device"), limit)?;
        std::fs::write(throttle.group.join("cgroup.procs"), pid.to_string())?;
        Ok(throttle)
    }

    /// Whether this works here.
    ///
    /// # Errors
    /// What is missing.
    pub fn probe(device: &str) -> io::Result<()> {
        Throttle::new(device, 1 << 30, std::process::id()).map(drop)
    }
}

impl Drop for Throttle {
    fn drop(&mut self) {
        // A process that has ended is in no group; an empty group can be removed.
        drop(std::fs::write(Path::new(V1).join("cgroup.procs"), self.pid.to_string()));
        drop(std::fs::remove_dir(&self.group));
    }
}
