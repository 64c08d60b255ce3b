//! Reads the pieces of a backup: to verify them, or to fetch them for a restore.

use std::path::{Path as FilePath, PathBuf};

use futures::StreamExt;
use object_store::ObjectStoreExt;
use object_store::path::Path;
use ring::digest::{Context, SHA256};
use tokio::io::AsyncWriteExt;

use crate::encryption::Opening;
use crate::manifest::{Backup, Copy, Fault, Piece};
use crate::writer::hex;
use crate::{ArchiveError, Sealer, Store, names};

/// Reads a whole backup and compares its hashes. If the location is writable, a note is left beside each damaged piece, so
/// that the next backup doesn't build on the piece.
///
/// # Errors
/// [`ArchiveError::Unusable`] names the pieces that are missing or damaged.
pub async fn verify(store: &Store, backup: &Backup) -> Result<(), ArchiveError> {
    let mut problems = Vec::new();
    for piece in backup.pieces() {
        match read(store, piece, async |_| Ok(())).await {
            Err(ArchiveError::Unusable(problem)) => {
                note_damage(store, piece, &problem).await;
                problems.push(problem);
            }
            read => read?,
        }
    }
    if problems.is_empty() { Ok(()) } else { Err(ArchiveError::Unusable(problems.join("; "))) }
}

async fn note_damage(store: &Store, piece: &Piece, problem: &str) {
    // A missing piece needs no note: the next backup sees that it is missing.
    if store.head(&Path::from(piece.object.as_str())).await.is_ok()
        && let Err(error) =
            store.put(&names::damage_note(&piece.object).into(), problem.to_owned().into()).await
    {
        tracing::debug!(%error, "a damaged piece could not be marked");
    }
}

/// Copies the pieces of a group into a directory, in their order. `key` opens those that are sealed.
///
/// # Errors
/// [`ArchiveError::Unusable`] names a piece that is missing or damaged. Other errors say nothing about the backup.
pub async fn fetch(
    store: &Store,
    copy: &Copy,
    key: Option<&Sealer>,
    folder: &FilePath,
) -> Result<Vec<PathBuf>, ArchiveError> {
    let mut files = Vec::new();
    for (number, piece) in copy.pieces.iter().enumerate() {
        let path = folder.join(format!("{number}.fls"));
        let failed = |error: std::io::Error| ArchiveError::File {
            path: path.display().to_string(),
            reason: error.to_string(),
        };
        let mut file = tokio::fs::File::create(&path).await.map_err(failed)?;
        let copied = async {
            if !piece.sealed {
                return read(store, piece, async |bytes: &[u8]| file.write_all(bytes).await.map_err(failed))
                    .await;
            }
            let needs =
                || ArchiveError::Unusable("the backup is encrypted: pass its key with --key".to_owned());
            let mut opening = Opening::new(key.ok_or_else(needs)?, &piece.object);
            read(store, piece, async |bytes: &[u8]| {
                for segment in opening.take(bytes)? {
                    file.write_all(&segment).await.map_err(failed)?;
                }
                Ok(())
            })
            .await?;
            file.write_all(&opening.end()?).await.map_err(failed)
        };
        let copied = copied.await;
        // tokio writes in the background. Also after an error no write may be left, or it could land in the next file of
        // this name.
        let flushed = file.flush().await.map_err(failed);
        copied.and(flushed)?;
        files.push(path);
    }
    Ok(files)
}

fn read_error(piece: &Piece, error: object_store::Error) -> ArchiveError {
    match Fault::from(error) {
        Fault::File(reason) => ArchiveError::Unusable(format!("{} {reason}", piece.object)),
        Fault::Store(error) => error.into(),
    }
}

/// Reads one byte of a piece. A piece keeps its size and its ETag in archive storage, so only a read shows that it is there.
pub(crate) async fn read_first_byte(store: &Store, piece: &Piece) -> Result<(), ArchiveError> {
    if piece.bytes > 0 {
        let path = Path::from(piece.object.as_str());
        store.get_range(&path, 0..1).await.map_err(|error| read_error(piece, error))?;
    }
    Ok(())
}

/// Streams the bytes of a piece, and checks their size and hash at the end.
pub(crate) async fn read(
    store: &Store,
    piece: &Piece,
    mut take: impl AsyncFnMut(&[u8]) -> Result<(), ArchiveError>,
) -> Result<(), ArchiveError> {
    let failed = |error| read_error(piece, error);
    let mut bytes = store.get(&Path::from(piece.object.as_str())).await.map_err(failed)?.into_stream();
    let mut hash = Context::new(&SHA256);
    while let Some(some) = bytes.next().await {
        let some = some.map_err(failed)?;
        hash.update(&some);
        take(&some).await?;
    }
    if hex(hash.finish().as_ref()) != piece.sha256 {
        return Err(ArchiveError::Unusable(format!("{} is damaged", piece.object)));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::sync::Arc;

    use object_store::memory::InMemory;

    use super::*;
    use crate::{Check, Pruned, list, prune};

    async fn piece(store: &Store, object: &str) -> Piece {
        let bytes = object.as_bytes().to_vec();
        let sha256 = hex(ring::digest::digest(&SHA256, &bytes).as_ref());
        store.put(&Path::from(object), bytes.clone().into()).await.unwrap();
        Piece {
            object: object.to_owned(),
            first: 1,
            last: 2,
            bytes: bytes.len() as u64,
            sha256,
            sealed: false,
        }
    }

    async fn backup(store: &Store, made_ms: u64, pieces: Vec<Piece>) -> Backup {
        let groups = BTreeMap::from([(1, Copy { term: 1, last: 2, pieces })]);
        let backup = Backup { groups, ..Backup::new(made_ms) };
        backup.write(store).await.unwrap();
        backup
    }

    /// Old backups are removed with the pieces that only they need. The newest backup always stays.
    #[tokio::test]
    async fn old_ones_go() {
        let store: Store = Arc::new(InMemory::new());
        let first = piece(&store, "groups/1/a.fls").await;
        let shared = piece(&store, "groups/1/b.fls").await;
        backup(&store, 10, vec![first, shared.clone()]).await;
        let newest = backup(&store, 20, vec![shared]).await;
        piece(&store, "groups/1/being-made.fls").await;
        let now = list(&store).await.map(|_| newest.made_ms).unwrap();
        assert_eq!(
            prune(&store, 100, now, crate::Check::default(), drop).await.unwrap(),
            Pruned { backups: 1, pieces: 1 }
        );
        assert_eq!(list(&store).await.unwrap(), std::slice::from_ref(&newest));
        verify(&store, &newest).await.unwrap();
        let folder = tempfile::tempdir().unwrap();
        let files = fetch(&store, &newest.groups[&1], None, folder.path()).await.unwrap();
        assert_eq!(std::fs::read(&files[0]).unwrap(), b"groups/1/b.fls");
    }

    /// A flipped bit is detected.
    #[tokio::test]
    async fn damage_is_noticed() {
        let store: Store = Arc::new(InMemory::new());
        let only = piece(&store, "groups/1/a.fls").await;
        let backup = backup(&store, 10, vec![only]).await;
        store.put(&Path::from("groups/1/a.fls"), b"groups/1/a.flt".to_vec().into()).await.unwrap();
        assert!(verify(&store, &backup).await.unwrap_err().to_string().contains("damaged"));
    }

    /// A disk can damage a file without changing its size or its time.
    #[tokio::test]
    async fn silent_damage_is_found_by_reading_and_remembered() {
        let store: Store = Arc::new(InMemory::new());
        let only = Piece { sha256: "of other bytes".to_owned(), ..piece(&store, "groups/1/a.fls").await };
        let etag = store.head(&Path::from("groups/1/a.fls")).await.unwrap().e_tag.unwrap();
        let etags = BTreeMap::from([(only.object.clone(), etag)]);
        let backup = Backup { etags, ..backup(&store, 10, vec![only]).await };
        let passes =
            async |check| crate::verify_earlier_pieces::check_group(&store, &backup, 1, check).await.is_ok();
        assert!(!passes(Check::Content).await);
        assert!(passes(Check::Metadata).await, "the piece isn't read");
        verify(&store, &backup).await.unwrap_err();
        assert!(!passes(Check::Metadata).await);
    }
}
