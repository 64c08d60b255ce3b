//! Checks that the pieces of an earlier backup are intact, before a new backup builds on them or `prune` relies on them.

use std::collections::BTreeMap;

use object_store::ObjectMeta;

use crate::fetch::{read, read_first_byte};
use crate::manifest::{Backup, Piece};
use crate::{ArchiveError, Store, names};

/// How thoroughly stored pieces are examined.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Check {
    /// Every piece is read and compared with its hash.
    #[default]
    Content,
    /// A piece is read in full only if its ETag has changed or `verify` has found it damaged. Otherwise one byte is read.
    /// This relies on the store to keep unchanged files intact.
    Metadata,
}

/// The files of one group, as the store lists them.
pub(crate) struct Listing(BTreeMap<String, ObjectMeta>);

impl Listing {
    pub(crate) async fn read(store: &Store, group: u32) -> Result<Listing, ArchiveError> {
        let files = names::files(store, &names::group_folder(group)).await?;
        Ok(Listing(files.into_iter().map(|file| (file.location.to_string(), file)).collect()))
    }

    /// Whether a file has the piece's name, whatever its size.
    pub(crate) fn contains(&self, piece: &Piece) -> bool {
        self.0.contains_key(&piece.object)
    }

    /// The ETag of a piece, if the store gives one.
    ///
    /// # Errors
    /// When the piece is missing or has another size.
    pub(crate) fn etag(&self, piece: &Piece) -> Result<Option<&String>, ArchiveError> {
        let Piece { object, bytes, .. } = piece;
        match self.0.get(object) {
            Some(file) if file.size == *bytes => Ok(file.e_tag.as_ref()),
            Some(file) => Err(ArchiveError::Unusable(format!(
                "{object} is damaged: it has {} bytes instead of {bytes}",
                file.size
            ))),
            None => Err(ArchiveError::Unusable(format!("{object} is missing"))),
        }
    }
}

/// Checks the pieces that `backup` has of a group, and returns the listing that they were checked against.
///
/// # Errors
/// [`ArchiveError::Unusable`] names a piece that is missing, damaged or archived. Other errors say nothing about the pieces.
pub(crate) async fn check_group(
    store: &Store,
    backup: &Backup,
    group: u32,
    check: Check,
) -> Result<Listing, ArchiveError> {
    let listing = Listing::read(store, group).await?;
    for piece in backup.groups.get(&group).into_iter().flat_map(|copy| &copy.pieces) {
        let etag = listing.etag(piece)?;
        let is_unchanged = etag.is_some() && etag == backup.etags.get(&piece.object);
        let is_suspect = listing.0.contains_key(&names::damage_note(&piece.object));
        if check == Check::Content || !is_unchanged || is_suspect {
            read(store, piece, async |_| Ok(())).await?;
        } else {
            read_first_byte(store, piece).await?;
        }
    }
    Ok(listing)
}
