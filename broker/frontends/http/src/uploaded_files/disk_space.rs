//! Free space on a shared disk. Uploads must not use the log's reserve.
//!
//! Each part of a file reserves its space while it is being written, so concurrent writers don't count on the same space.
//! Remote stores have no [`Room`].

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use super::errors::StorageError;
use super::quotas::refused;

/// Tells how many bytes uploads may still take. May wait for the disk.
pub type BytesLeft = Arc<dyn Fn() -> io::Result<u64> + Send + Sync>;

/// The disk of uploaded files.
#[derive(derive_more::Debug)]
pub(super) struct Room {
    #[debug(skip)]
    left: BytesLeft,
    under_way: AtomicU64,
}

/// A reservation for bytes that are being written.
pub(super) struct UnderWay<'a> {
    room: &'a Room,
    bytes: u64,
}

impl Drop for UnderWay<'_> {
    fn drop(&mut self) {
        self.room.under_way.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

impl Room {
    pub(super) fn new(left: BytesLeft) -> Room {
        Room { left, under_way: AtomicU64::new(0) }
    }

    /// Reserves this many bytes.
    pub(super) async fn ask(&self, bytes: u64) -> Result<UnderWay<'_>, StorageError> {
        let all = self.under_way.fetch_add(bytes, Ordering::Relaxed) + bytes;
        let asked = UnderWay { room: self, bytes };
        let look = self.left.clone();
        let left = tokio::task::spawn_blocking(move || look()).await.map_err(StorageError::internal)?;
        if left.map_err(StorageError::internal)? < all {
            refused("disk");
            return Err(StorageError::full("there is not enough free disk space for uploads"));
        }
        Ok(asked)
    }
}
