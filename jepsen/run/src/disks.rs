//! A disk for each node: an ext4 file system in a file, whose power can be cut.
//!
//! The cut is `EXT4_IOC_SHUTDOWN` without a flush of the journal: from then on the file system gives errors,
//! and what wasn't synced is gone when it is mounted again, directory entries included. The kernel's own
//! journal recovery runs, as after a real loss of power. All nodes' disks go within the same few
//! microseconds.
//!
//! Needs root and loop devices; only for use inside [`crate::sandbox`], which unmounts what is left.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use crate::tools::{run, sh};

/// The ioctl needs no unsafe code in perl, which Debian always has. 0x8004587d is `EXT4_IOC_SHUTDOWN`
/// (`_IOR('X', 125, __u32)`), 2 is `EXT4_GOING_FLAGS_NOLOGFLUSH`.
const CUT: &str = r#"my @d = map { open(my $d, "<", $_) or die "$_: $!"; $d } @ARGV;
for my $d (@d) { my $how = pack("L", 2); defined(ioctl($d, 0x8004587d, $how)) or die "ioctl: $!"; }"#;

/// A file system in a file.
#[derive(Debug)]
pub struct Disk {
    image: PathBuf,
    at: PathBuf,
}

impl Disk {
    /// Makes and mounts one at `at`, which is created. The image lies beside it and grows as it is used.
    ///
    /// # Errors
    /// What `mkfs.ext4` or `mount` say.
    pub fn new(at: &Path, bytes: u64) -> io::Result<Disk> {
        let disk = Disk { image: at.with_extension("ext4"), at: at.to_owned() };
        std::fs::create_dir_all(at)?;
        File::create(&disk.image)?.set_len(bytes)?;
        // Few and large files: little is written that isn't theirs.
        let image = disk.image.to_string_lossy();
        run(&["mkfs.ext4", "-q", "-m", "0", "-i", "262144", "-J", "size=16", &image])?;
        disk.mount()?;
        Ok(disk)
    }

    /// Whether power cuts work here.
    ///
    /// # Errors
    /// What is missing.
    pub fn probe(folder: &Path) -> io::Result<()> {
        let disk = Disk::new(&folder.join("probe"), 128 << 20)?;
        let write = |name: &str| std::fs::write(disk.at.join(name), name);
        write("synced")?;
        File::open(disk.at.join("synced"))?.sync_all()?;
        File::open(&disk.at)?.sync_all()?;
        write("unsynced")?;
        let cut = cut(&[&disk]);
        disk.unmount()?;
        cut?;
        disk.mount()?;
        let found = (disk.at.join("synced").exists(), disk.at.join("unsynced").exists());
        disk.unmount()?;
        std::fs::remove_file(&disk.image)?;
        match found {
            (true, false) => Ok(()),
            _ => Err(io::Error::other("a cut file system doesn't forget exactly what wasn't synced")),
        }
    }

    /// What is removed leaves the image too.
    fn mount(&self) -> io::Result<()> {
        run(&[
            "mount",
            "-o",
            "loop,noatime,discard",
            &self.image.to_string_lossy(),
            &self.at.to_string_lossy(),
        ])
        .map(drop)
    }

    fn unmount(&self) -> io::Result<()> {
        run(&["umount", &self.at.to_string_lossy()]).map(drop)
    }

    /// Power is back: nobody may use the disk at this moment.
    ///
    /// # Errors
    /// What `umount` or `mount` say.
    pub fn restore(&self) -> io::Result<()> {
        self.unmount()?;
        self.mount()
    }

    fn ballast(&self) -> PathBuf {
        self.at.join("ballast")
    }

    /// Takes all free space but `left` bytes.
    ///
    /// # Errors
    /// What `df` or `fallocate` say.
    pub fn fill(&self, left: u64) -> io::Result<()> {
        let bytes = self.free_bytes()?.saturating_sub(left).to_string();
        let taken = run(&["fallocate", "-l", &bytes, &self.ballast().to_string_lossy()]);
        // `fallocate` fails if the disk was full already, or if the node has used the rest meanwhile.
        if taken.is_err() && self.free_bytes()? <= left {
            return Ok(());
        }
        taken.map(drop)
    }

    fn free_bytes(&self) -> io::Result<u64> {
        let text = sh(&format!("df --output=avail -B1 {}", self.at.display()))?;
        text.split_whitespace().next_back().unwrap_or_default().parse::<u64>().map_err(io::Error::other)
    }

    /// Gives the space back.
    pub fn unfill(&self) {
        // There may be none.
        drop(std::fs::remove_file(self.ballast()));
    }

    /// Major and minor number of its device.
    pub fn device(&self) -> io::Result<String> {
        let found = sh(&format!("findmnt -n -o MAJ:MIN {}", self.at.display()))?;
        Ok(found.trim().to_owned())
    }
}

/// Cuts the power of all these disks at once.
///
/// # Errors
/// When the file system doesn't know the command.
pub fn cut(disks: &[&Disk]) -> io::Result<()> {
    let folders = disks.iter().map(|disk| disk.at.to_string_lossy().into_owned());
    let words: Vec<String> = ["perl", "-e", CUT].map(str::to_owned).into_iter().chain(folders).collect();
    run(&words).map(drop)
}
