//! A disk for each node: an ext4 file system in a file, whose power can be cut.
//!
//! The cut is `EXT4_IOC_SHUTDOWN` without a flush of the journal: from then on the file system gives errors,
//! and what wasn't synced is gone when it is mounted again, directory entries included. The kernel's own
//! journal recovery runs, as after a real loss of power. All nodes' disks go within the same few
//! microseconds.
//!
//! A *thin* disk has its image in a pool, a tmpfs. While the pool is full, ext4 accepts writes to new blocks, and their sync
//! fails.
//!
//! Needs root and loop devices; only for use inside [`crate::sandbox`], which unmounts what is left.

use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use crate::tools::{run, sh};

/// The ioctl needs no unsafe code in perl, which Debian always has. 0x8004587d is `EXT4_IOC_SHUTDOWN`
/// (`_IOR('X', 125, __u32)`), 2 is `EXT4_GOING_FLAGS_NOLOGFLUSH`.
const CUT: &str = r#"my @d = map { open(my $d, "<", $_) or die "$_: $!"; $d } @ARGV;
for my $d (@d) { my $how = pack("L", 2); defined(ioctl($d, 0x8004587d, $how)) or die "ioctl: $!"; }"#;

/// The size of a thin disk. Its pool has room for the image and a copy.
const THIN_BYTES: u64 = 512 << 20;

/// A file system in a file. It is unmounted when it is dropped.
#[derive(Debug)]
pub struct Disk {
    image: PathBuf,
    at: PathBuf,
    /// Where the pool of a thin disk is mounted.
    pool: Option<PathBuf>,
}

impl Disk {
    /// Makes and mounts one at `at`, which is created. The image lies beside it and grows as it is used.
    ///
    /// # Errors
    /// What `mkfs.ext4` or `mount` say.
    pub fn new(at: &Path, bytes: u64) -> io::Result<Disk> {
        let disk = Disk { image: at.with_extension("ext4"), at: at.to_owned(), pool: None };
        std::fs::create_dir_all(at)?;
        File::create(&disk.image)?.set_len(bytes)?;
        // Few and large files: little is written that isn't theirs.
        let image = disk.image.to_string_lossy();
        run(&["mkfs.ext4", "-q", "-m", "0", "-i", "262144", "-J", "size=16", &image])?;
        disk.mount()?;
        Ok(disk)
    }

    /// Makes and mounts a thin disk at `at`.
    ///
    /// # Errors
    /// What a tool says.
    pub fn thin(at: &Path) -> io::Result<Disk> {
        let pool = at.with_extension("pool");
        std::fs::create_dir_all(at)?;
        std::fs::create_dir_all(&pool)?;
        run(&[
            "mount",
            "-t",
            "tmpfs",
            "-o",
            &format!("size={}", 2 * THIN_BYTES),
            "pool",
            &pool.to_string_lossy(),
        ])?;
        let disk = Disk { image: pool.join("image"), at: at.to_owned(), pool: Some(pool) };
        File::create(&disk.image)?.set_len(THIN_BYTES)?;
        let image = disk.image.to_string_lossy();
        let eager = "lazy_itable_init=0,lazy_journal_init=0";
        run(&[
            "mkfs.ext4",
            "-q",
            "-m",
            "0",
            "-b",
            "4096",
            "-N",
            "2048",
            "-J",
            "size=4",
            "-E",
            eager,
            &image,
        ])?;
        // The journal and the tables keep their blocks of the pool, so that only writes of new data fail.
        run(&["fallocate", "-l", &THIN_BYTES.to_string(), &image])?;
        disk.mount()?;
        disk.trim()?;
        Ok(disk)
    }

    fn trim(&self) -> io::Result<()> {
        run(&["sync", "-f", &self.at.to_string_lossy()])?;
        run(&["fstrim", &self.at.to_string_lossy()]).map(drop)
    }

    fn resize_pool(&self, bytes: u64) -> io::Result<()> {
        let pool = self.pool.as_ref().ok_or_else(|| io::Error::other("the disk has no pool"))?;
        run(&["mount", "-o", &format!("remount,size={bytes}"), &pool.to_string_lossy()]).map(drop)
    }

    /// Leaves the pool of a thin disk without a free block.
    ///
    /// # Errors
    /// What a tool says.
    pub fn exhaust_pool(&self) -> io::Result<()> {
        self.trim()?;
        // A pool can't become smaller than its content, which still grows. Another file takes the rest.
        self.resize_pool(self.image.metadata()?.blocks() * 512 + (16 << 20))?;
        let mut other = File::create(self.image.with_extension("other"))?;
        match io::copy(&mut io::repeat(0), &mut other) {
            Err(error) if error.kind() != io::ErrorKind::StorageFull => Err(error),
            _ => Ok(()),
        }
    }

    /// Ends [`Disk::exhaust_pool`].
    ///
    /// # Errors
    /// What a tool says.
    pub fn extend_pool(&self) -> io::Result<()> {
        std::fs::remove_file(self.image.with_extension("other"))?;
        self.resize_pool(2 * THIN_BYTES)
    }

    /// Whether ext4 still accepts changes. It stops after an error in its journal.
    pub fn is_writable(&self) -> bool {
        File::create(self.ballast()).and_then(|_| std::fs::remove_file(self.ballast())).is_ok()
    }

    /// Copies the image of a disk that nobody uses.
    ///
    /// # Errors
    /// What a tool says.
    pub fn save_image(&self) -> io::Result<()> {
        self.unmount()?;
        run(&["cp", &self.image.to_string_lossy(), &self.image.with_extension("old").to_string_lossy()])?;
        self.mount()
    }

    /// Replaces the image with the copy that [`Disk::save_image`] has made.
    ///
    /// # Errors
    /// What a tool says.
    pub fn put_image_back(&self) -> io::Result<()> {
        self.unmount()?;
        std::fs::rename(self.image.with_extension("old"), &self.image)?;
        if self.pool.is_some() {
            // The copy has holes where the journal and the tables have zeros.
            run(&["fallocate", "-l", &THIN_BYTES.to_string(), &self.image.to_string_lossy()])?;
        }
        self.mount()?;
        self.trim()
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

    /// Mounts the disk. Removed files leave the image too.
    ///
    /// # Errors
    /// What `mount` says.
    pub fn mount(&self) -> io::Result<()> {
        run(&[
            "mount",
            "-o",
            "loop,noatime,discard",
            &self.image.to_string_lossy(),
            &self.at.to_string_lossy(),
        ])
        .map(drop)
    }

    /// Unmounts a disk that nobody uses.
    ///
    /// # Errors
    /// What `umount` says.
    pub fn unmount(&self) -> io::Result<()> {
        run(&["umount", &self.at.to_string_lossy()]).map(drop)
    }

    /// Mounts each of two disks that nobody uses in the place of the other.
    ///
    /// # Errors
    /// What `umount` or `mount` say.
    pub fn swap(&mut self, other: &mut Disk) -> io::Result<()> {
        self.unmount()?;
        other.unmount()?;
        std::mem::swap(&mut self.image, &mut other.image);
        std::mem::swap(&mut self.pool, &mut other.pool);
        self.mount()?;
        other.mount()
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

impl Drop for Disk {
    fn drop(&mut self) {
        for mounted in [&self.at].into_iter().chain(&self.pool) {
            // It may be unmounted already.
            drop(run(&["umount", "--lazy", &mounted.to_string_lossy()]));
        }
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
