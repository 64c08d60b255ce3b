//! An object store in a local directory, for uploaded files and backups.
//!
//! `object_store` does the reading, listing and deleting, and decides the paths. Its writer would leave gigabytes in the
//! page cache, which delays the log's syncs on the same disk. So this module syncs a file while it grows
//! (`fleetline_env::incremental_sync`).
//!
//! Invariants:
//! 1. A file gets its final name only when all of it is on disk. Small files are the exception.
//! 2. An incomplete file is named `name#NUMBER`, as in `object_store`, so listings hide it. Only a directory of backups lists
//!    such files (`backup_directory`). An incomplete upload is `pending/NUMBER.staged` instead, where the sweep finds it after a
//!    crash.
//! 3. Callers see whole paths, also where `long_names` splits them on disk. Listings with a delimiter are the exception, and
//!    uploads don't use them.

use std::io::{self, ErrorKind, IoSlice};
use std::path::{Path as FilePath, PathBuf};
use std::sync::Arc;

use async_trait::async_trait;
use fleetline_env::real::RealDisk;
use fleetline_env::{Disk, DiskFile, OpenMode, incremental_sync};
use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt};
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::{
    CopyOptions, Error, GetOptions, GetResult, ListResult, MultipartUpload, ObjectMeta, ObjectStore,
    ObjectStoreExt, PutMode, PutMultipartOptions, PutOptions, PutPayload, PutResult, Result, UploadPart,
};
use tokio::runtime::Handle;

use super::backup_directory;
use super::long_names::{is_upload, join, split};

/// The folder for the data of unfinished uploads.
pub(super) const PENDING: &str = "pending";

/// An object store in a local directory.
#[derive(Clone, Debug, derive_more::Display)]
#[display("{files}")]
pub(crate) struct DirectoryStore {
    files: Arc<LocalFileSystem>,
    /// Smaller files are not synced.
    synced_from: usize,
    /// The directory, if it holds backups.
    backups: Option<PathBuf>,
}

impl DirectoryStore {
    /// Opens an existing directory. Files smaller than `synced_from` bytes get their names before they are on disk, because
    /// a sync for each would slow the log down more than it helps.
    pub(crate) fn open(folder: &FilePath, synced_from: usize) -> Result<DirectoryStore> {
        Ok(DirectoryStore {
            files: Arc::new(LocalFileSystem::new_with_prefix(folder)?),
            synced_from,
            backups: None,
        })
    }

    /// Opens an existing directory of backups.
    pub(crate) fn of_backups(folder: &FilePath) -> Result<DirectoryStore> {
        backup_directory::sync_names(folder);
        Ok(DirectoryStore { backups: Some(folder.to_owned()), ..DirectoryStore::open(folder, 0)? })
    }

    async fn begin(&self, location: &Path) -> Result<Upload> {
        let target = self.files.path_to_filesystem(location)?;
        let files = self.files.clone();
        let location = location.clone();
        let is_private = self.backups.is_some();
        let has_sweep = !is_private && is_upload(&location);
        let pending = has_sweep.then(|| self.files.path_to_filesystem(&Path::from(PENDING))).transpose()?;
        blocking(move || {
            let (staged, file) = stage(&target, pending.as_deref(), is_private)?;
            Ok(Upload { files, location, target, staged: Some(staged), file, bytes: 0 })
        })
        .await
    }
}

/// Creates a temporary file in the folder `pending`, or else next to `target`.
fn stage(
    target: &FilePath,
    pending: Option<&FilePath>,
    is_private: bool,
) -> io::Result<(PathBuf, Arc<dyn DiskFile>)> {
    // A cancelled write may still rename its temporary file, so a retry must not get the same name.
    let mut number = u64::from(rand::random::<u32>());
    loop {
        let mut name = target.as_os_str().to_owned();
        name.push(format!("#{number}"));
        if let Some(folder) = pending {
            name = folder.join(format!("{number}.staged")).into();
        }
        let opened = if is_private {
            backup_directory::create_file(name.as_ref())
                .and_then(|()| RealDisk.open(name.as_ref(), OpenMode::ReadWrite))
        } else {
            RealDisk.open(name.as_ref(), OpenMode::CreateNew)
        };
        match opened {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => number += 1,
            Err(error) if error.kind() == ErrorKind::NotFound && is_private => {
                backup_directory::create_folder(folder_of(target))?
            }
            Err(error) if error.kind() == ErrorKind::NotFound => {
                backup_directory::create_synced(pending.unwrap_or(folder_of(target)), 0o777)?
            }
            opened => return opened.map(|file| (name.into(), file)),
        }
    }
}

/// Removes the directories below `blocks/DEVICE` that a deleted block leaves empty. Each uploaded file has its own.
async fn remove_block_folders(files: Arc<LocalFileSystem>, deleted: Path) -> Result<Path> {
    let name: &str = deleted.as_ref();
    let Some(below) = name.strip_prefix("blocks/") else { return Ok(deleted) };
    let depth = below.matches('/').count().saturating_sub(1);
    let path = files.path_to_filesystem(&deleted)?;
    blocking(move || {
        // This fails at the first directory that is still in use.
        let _ = path.ancestors().skip(1).take(depth).try_for_each(std::fs::remove_dir);
        Ok(deleted)
    })
    .await
}

fn sync_folder(folder: &FilePath) -> io::Result<()> {
    match RealDisk.sync_dir(folder) {
        // Some network file systems can't sync a directory.
        Err(error) if matches!(error.kind(), ErrorKind::InvalidInput | ErrorKind::Unsupported) => Ok(()),
        synced => synced,
    }
}

fn folder_of(path: &FilePath) -> &FilePath {
    path.parent().unwrap_or(path)
}

async fn blocking<T: Send + 'static>(work: impl FnOnce() -> io::Result<T> + Send + 'static) -> Result<T> {
    let done = tokio::task::spawn_blocking(work).await?;
    done.map_err(|error| Error::Generic { store: "folder", source: error.into() })
}

/// A file that is being written. It is deleted unless [`MultipartUpload::complete`] is called.
#[derive(Debug)]
struct Upload {
    files: Arc<LocalFileSystem>,
    location: Path,
    target: PathBuf,
    /// The temporary path.
    staged: Option<PathBuf>,
    file: Arc<dyn DiskFile>,
    bytes: u64,
}

#[async_trait]
impl MultipartUpload for Upload {
    fn put_part(&mut self, data: PutPayload) -> UploadPart {
        let file = self.file.clone();
        let from = self.bytes;
        self.bytes += data.content_length() as u64;
        let to = self.bytes;
        Box::pin(blocking(move || {
            let parts: Vec<IoSlice<'_>> = data.iter().map(|bytes| IoSlice::new(bytes)).collect();
            file.write_at(from, &parts)?;
            incremental_sync::sync_some(file.as_ref(), from, to)
        }))
    }

    async fn complete(&mut self) -> Result<PutResult> {
        let file = self.file.clone();
        let staged = self.staged.clone();
        let target = self.target.clone();
        blocking(move || {
            file.sync_data()?;
            let staged = staged.ok_or_else(|| io::Error::other("the upload was aborted"))?;
            if let Err(error) = std::fs::rename(&staged, &target) {
                if error.kind() != ErrorKind::NotFound || folder_of(&staged) == folder_of(&target) {
                    return Err(error);
                }
                backup_directory::create_synced(folder_of(&target), 0o777)?;
                std::fs::rename(&staged, &target)?;
            }
            sync_folder(folder_of(&target))
        })
        .await?;
        self.staged = None;
        let e_tag = self.files.head(&self.location).await?.e_tag;
        Ok(PutResult { e_tag, version: None, extensions: Default::default() })
    }

    async fn abort(&mut self) -> Result<()> {
        match self.staged.take() {
            Some(staged) => blocking(move || RealDisk.remove(&staged)).await,
            None => Ok(()),
        }
    }
}

impl Drop for Upload {
    fn drop(&mut self) {
        let Some(staged) = self.staged.take() else { return };
        // Deleting a large file takes a while. If the node stops first, the leftover has a name that is never requested.
        if let Ok(runtime) = Handle::try_current() {
            runtime.spawn_blocking(move || RealDisk.remove(&staged));
        }
    }
}

#[async_trait]
impl ObjectStore for DirectoryStore {
    async fn put_opts(&self, location: &Path, data: PutPayload, options: PutOptions) -> Result<PutResult> {
        let location = &split(location)?;
        let is_plain = options.mode == PutMode::Overwrite && options.attributes.is_empty();
        if data.content_length() < self.synced_from || !is_plain {
            return self.files.put_opts(location, data, options).await;
        }
        let mut upload = self.begin(location).await?;
        upload.put_part(data).await?;
        upload.complete().await
    }

    async fn put_multipart_opts(
        &self,
        location: &Path,
        options: PutMultipartOptions,
    ) -> Result<Box<dyn MultipartUpload>> {
        let location = &split(location)?;
        if !options.attributes.is_empty() {
            return self.files.put_multipart_opts(location, options).await;
        }
        Ok(Box::new(self.begin(location).await?))
    }

    async fn get_opts(&self, location: &Path, options: GetOptions) -> Result<GetResult> {
        let found = self.files.get_opts(&split(location)?, options).await;
        if let (Err(Error::NotFound { .. }), Some(root)) = (&found, &self.backups) {
            // A manifest behind a broken link must not count as removed, or `prune` would delete its pieces.
            let path = root.join(location.as_ref());
            if blocking(move || Ok(path.is_symlink())).await? {
                return Err(Error::Generic {
                    store: "LocalFileSystem",
                    source: "it is a broken link".into(),
                });
            }
        }
        let mut found = found?;
        found.meta.location = location.clone();
        Ok(found)
    }

    fn delete_stream(&self, locations: BoxStream<'static, Result<Path>>) -> BoxStream<'static, Result<Path>> {
        let Some(root) = self.backups.clone() else {
            let files = self.files.clone();
            let tidy = move |location: Path| remove_block_folders(files.clone(), location);
            let stored = locations.map(|location| split(&location?)).boxed();
            return self.files.delete_stream(stored).and_then(tidy).map_ok(join).boxed();
        };
        let remove = move |location: Path| {
            let root = root.clone();
            blocking(move || backup_directory::remove(&root, &location).map(|()| location))
        };
        locations.and_then(remove).boxed()
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        let whole = |meta: ObjectMeta| ObjectMeta { location: join(meta.location), ..meta };
        match prefix.map(split).transpose() {
            Ok(prefix) => self.files.list(prefix.as_ref()).map_ok(whole).boxed(),
            Err(error) => futures::stream::iter([Err(error)]).boxed(),
        }
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Result<ListResult> {
        let Some(root) = self.backups.clone() else { return self.files.list_with_delimiter(prefix).await };
        let prefix = prefix.cloned().unwrap_or_default();
        blocking(move || backup_directory::list(&root, &prefix)).await
    }

    async fn copy_opts(&self, from: &Path, to: &Path, options: CopyOptions) -> Result<()> {
        self.files.copy_opts(&split(from)?, &split(to)?, options).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn names(store: &DirectoryStore) -> Vec<String> {
        let mut found: Vec<_> =
            store.list(None).map_ok(|meta| meta.location.to_string()).try_collect().await.unwrap();
        found.sort();
        found
    }

    /// A multipart upload replaces the file only when it is complete. An aborted upload leaves nothing.
    #[tokio::test]
    async fn whole_or_not_at_all() {
        let folder = tempfile::tempdir().unwrap();
        let store = DirectoryStore::open(folder.path(), 1000).unwrap();
        let path = Path::from("uploads/device/a name");
        store.put(&path, b"before".to_vec().into()).await.unwrap();
        let mut upload = store.put_multipart(&path).await.unwrap();
        // A concurrent upload of the same file uses another temporary name.
        let mut other = store.put_multipart(&path).await.unwrap();
        other.put_part(vec![9; 10].into()).await.unwrap();
        for part in 0..3 {
            upload.put_part(vec![part; 5 << 20].into()).await.unwrap();
        }
        assert_eq!(store.get(&path).await.unwrap().bytes().await.unwrap(), "before");
        let listed = names(&store).await;
        assert_eq!(listed.iter().filter(|name| name.starts_with("pending/")).count(), 2);
        assert_eq!(listed[2..], [path.as_ref()]);
        let etag = upload.complete().await.unwrap().e_tag;
        assert_eq!(store.head(&path).await.unwrap().e_tag, etag);
        let read = store.get(&path).await.unwrap().bytes().await.unwrap();
        assert_eq!((read.len(), read[5 << 20], read[(15 << 20) - 1]), (15 << 20, 1, 2));
        other.abort().await.unwrap();
        assert_eq!(names(&store).await, [path.as_ref()]);
        assert_eq!(std::fs::read_dir(folder.path().join("uploads/device")).unwrap().count(), 1);
    }

    #[tokio::test]
    async fn copies_and_renames() {
        let folder = tempfile::tempdir().unwrap();
        let store = DirectoryStore::open(folder.path(), 0).unwrap();
        let [first, copy, target] = ["a/first", "a/copy", "b/c/target"].map(Path::from);
        let content: Vec<u8> = (0..=250).cycle().take(3 << 19).collect();
        store.put(&first, content.clone().into()).await.unwrap();
        store.copy(&first, &copy).await.unwrap();
        store.rename(&first, &target).await.unwrap();
        store.rename(&copy, &target).await.unwrap();
        assert!(matches!(store.rename(&first, &target).await, Err(Error::NotFound { .. })));
        assert!(matches!(store.copy(&first, &target).await, Err(Error::NotFound { .. })));
        assert_eq!(names(&store).await, [target.as_ref()]);
        assert!(store.get(&target).await.unwrap().bytes().await.unwrap() == content);
    }

    #[tokio::test]
    async fn the_last_block_takes_its_directories_along() {
        let folder = tempfile::tempdir().unwrap();
        let store = DirectoryStore::open(folder.path(), 0).unwrap();
        let paths = ["blocks/d/day/f/01", "blocks/d/day/f/02", "pending/00/a/b"].map(Path::from);
        for path in &paths {
            store.put(path, "x".into()).await.unwrap();
        }
        store.delete(&paths[0]).await.unwrap();
        assert_eq!(names(&store).await.len(), 2);
        store.delete(&paths[1]).await.unwrap();
        store.delete(&paths[2]).await.unwrap();
        let exists = |name: &str| folder.path().join(name).exists();
        assert_eq!(["blocks/d/day", "blocks/d", "pending/00/a"].map(exists), [false, true, true]);
    }

    /// Each of these characters takes 9 bytes in a path.
    #[tokio::test]
    async fn a_segment_may_be_longer_than_a_file_name() {
        for synced_from in [0, 1000] {
            let folder = tempfile::tempdir().unwrap();
            let store = DirectoryStore::open(folder.path(), synced_from).unwrap();
            let [long, longer] = [29, 200].map(|count| "温".repeat(count));
            let [file, copy, block] =
                [format!("uploads/d/{long}"), format!("uploads/d/{longer}"), format!("blocks/d/{long}/01")]
                    .map(Path::from);
            let staged = Path::from("pending/00/a");
            assert!(matches!(store.head(&file).await, Err(Error::NotFound { .. })));
            store.put(&staged, "file".into()).await.unwrap();
            store.rename(&staged, &file).await.unwrap();
            store.copy(&file, &copy).await.unwrap();
            store.put(&block, "block".into()).await.unwrap();
            let mut upload = store.put_multipart(&file).await.unwrap();
            upload.put_part("parts".into()).await.unwrap();
            upload.complete().await.unwrap();

            assert_eq!(names(&store).await, [&block, &file, &copy].map(Path::to_string));
            let blocks: Vec<Path> =
                store.list(block.parent().as_ref()).map_ok(|meta| meta.location).try_collect().await.unwrap();
            assert_eq!(blocks, std::slice::from_ref(&block));
            for (path, content) in [(&file, "parts"), (&copy, "file"), (&block, "block")] {
                let found = store.get(path).await.unwrap();
                assert_eq!(&found.meta.location, path);
                assert_eq!(found.bytes().await.unwrap(), content);
                store.delete(path).await.unwrap();
            }
            assert!(names(&store).await.is_empty());
            assert_eq!(std::fs::read_dir(folder.path().join("blocks/d")).unwrap().count(), 0);
        }
    }

    /// Small and large files round-trip, also in directories that don't exist yet.
    #[tokio::test]
    async fn one_part() {
        let folder = tempfile::tempdir().unwrap();
        let store = DirectoryStore::open(folder.path(), 1000).unwrap();
        for bytes in [0, 999, 1000, 9 << 20] {
            let path = Path::from(format!("{bytes}/x/y"));
            store.put(&path, vec![1; bytes].into()).await.unwrap();
            assert_eq!(store.get(&path).await.unwrap().bytes().await.unwrap(), vec![1; bytes]);
        }
        assert_eq!(names(&store).await.len(), 4);
    }
}
