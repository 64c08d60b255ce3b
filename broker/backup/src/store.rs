//! Opens the places that hold backups, or the files that devices upload: a directory, an S3 bucket or an Azure container.

mod availability;
mod backup_directory;
mod cloud;
mod credentials;
mod directory;
mod failed_requests;
pub(crate) mod failure;
mod http_client;
mod key_files;
mod long_names;
mod paging;
mod retrying;
mod store_check;
#[cfg(test)]
mod tests;
mod upload_records;

use std::io;
use std::path::Path;
use std::sync::Arc;

use fleetline_config::ObjectPlace;

pub use self::availability::{MonitoredStore, StoreFailure};
use self::cloud::open_cloud_with;
pub use self::cloud::{CloudStore, open_bucket, open_cloud, open_container};
use self::directory::DirectoryStore;
pub use self::failure::METADATA_SERVICE;
use self::retrying::RetryLimits;
pub use self::store_check::{TrialStep, try_store};
use crate::{ArchiveError, Store};

/// Opens a backup location for writing. A missing directory is created.
///
/// # Errors
/// If something is missing or was refused. The error says how to fix it.
pub async fn open_backups(place: &ObjectPlace) -> Result<Store, ArchiveError> {
    if let ObjectPlace::Folder(path) = place {
        backup_directory::create_folder(path).and_then(|()| try_writing(path)).map_err(|error| {
            ArchiveError::Unusable(format!(
                "{place}: {error}; name a directory that is writable or can be created"
            ))
        })?;
        backup_directory::close_to_others(path);
    }
    open_existing_backups(place).await
}

/// Opens a backup location without writing to it, so the location may be read-only.
///
/// # Errors
/// If something is missing or was refused. The error says how to fix it.
pub async fn open_existing_backups(place: &ObjectPlace) -> Result<Store, ArchiveError> {
    let unusable = |error: String| ArchiveError::Unusable(format!("{place}: {error}"));
    if let ObjectPlace::Folder(path) = place {
        let unreadable = |error: &dyn std::fmt::Display| {
            unusable(format!("{error}; name the directory that holds the backups, as a user who may read it"))
        };
        std::fs::read_dir(path).map_err(|error| unreadable(&error))?;
        return Ok(Arc::new(DirectoryStore::of_backups(path).map_err(|error| unreadable(&error))?));
    }
    let CloudStore { store, warning } =
        open_cloud_with(place, RetryLimits::BACKUP).await.map_err(unusable)?;
    if let Some(warning) = warning {
        tracing::warn!("{place} doesn't answer: {warning}");
    }
    Ok(store)
}

/// Opens a directory for uploaded files, and creates it if it is missing. Files smaller than `synced_from` bytes are not
/// synced to disk one by one.
///
/// # Errors
/// When the directory can't be created or written.
pub fn open_directory(path: &Path, synced_from: usize) -> Result<Store, String> {
    std::fs::create_dir_all(path).and_then(|()| try_writing(path)).map_err(|error| error.to_string())?;
    Ok(Arc::new(DirectoryStore::open(path, synced_from).map_err(|error| error.to_string())?))
}

fn try_writing(directory: &Path) -> io::Result<()> {
    // Nodes in containers that share a directory have the same process id.
    let trial = directory.join(format!(".fleetline-{:016x}", rand::random::<u64>()));
    std::fs::write(&trial, []).and_then(|()| std::fs::remove_file(&trial))
}
