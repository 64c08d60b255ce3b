//! The manifest: the file that says what a backup consists of, and is written last.

use std::collections::BTreeMap;

use bytes::Bytes;
use fleetline_types::utc::format_time;
use fleetline_types::{Feature, GroupId, LogId};
use object_store::path::Path;
use object_store::{Error, ObjectStoreExt};
use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::names::{self, BACKUPS};
use crate::store::failure::{is_archived, lacks_object_key};
use crate::writer::hex;
use crate::{ArchiveError, Sealer, Store};

/// The version of the file format of a complete backup.
const FORMAT: u32 = 1;
/// The version for a partial backup. Release 0.4.0 and earlier releases refuse it, because they would take it for complete.
const PARTIAL_FORMAT: u32 = 2;
/// The field with the hash of all other fields. Manifests of release 0.2.0 lack it.
const CHECKSUM: &str = "checksum";
/// A larger file is no manifest, and isn't read into memory.
const FILE_BYTES_MAX: u64 = 512 << 20;

/// Why a file of a backup location can't be read.
pub(crate) enum Fault {
    /// Something is wrong with this file. The text continues a sentence that begins with the file's name.
    File(String),
    /// The store doesn't answer or refuses the credentials, which says nothing about the file.
    Store(Error),
}

impl From<Error> for Fault {
    fn from(error: Error) -> Fault {
        match error {
            Error::NotFound { .. } => Fault::File("is missing".to_owned()),
            // In a directory, a bad sector or a wrong permission concerns one file.
            Error::Generic { store: "LocalFileSystem", .. } => {
                Fault::File(format!("can't be read ({error})"))
            }
            error if lacks_object_key(&error) => Fault::File(format!("can't be read ({error})")),
            error if is_archived(&error) => {
                Fault::File("is in an archive tier, and can't be read until you rehydrate it".to_owned())
            }
            error => Fault::Store(error),
        }
    }
}

/// Reads a small file; `None` when it doesn't exist.
pub(crate) async fn read_file(store: &Store, path: &Path) -> Result<Option<Bytes>, Fault> {
    match store.get(path).await {
        Ok(file) if file.meta.size > FILE_BYTES_MAX => Err(Fault::File("is too large".to_owned())),
        Ok(file) => Ok(Some(file.bytes().await?)),
        Err(Error::NotFound { .. }) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

/// A hash that doesn't depend on white space or on the order of fields.
fn checksum(manifest: &mut Value) -> String {
    manifest.sort_all_objects();
    hex(digest(&SHA256, manifest.to_string().as_bytes()).as_ref())
}

/// The context under which the key check value is encrypted.
const KEY_CHECK_CONTEXT: &[u8] = b"key of a backup";

/// The key check value, which only this key can decrypt.
pub(crate) fn proof_of(key: &Sealer) -> String {
    hex(&key.seal(KEY_CHECK_CONTEXT, &[]))
}

/// A part of a group's log, with the rows as they were at its end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Piece {
    /// Its name in the store.
    pub object: String,
    /// The first entry.
    pub first: u64,
    /// The last entry.
    pub last: u64,
    /// Its size.
    pub bytes: u64,
    /// SHA-256 in hex.
    pub sha256: String,
    /// Whether the piece is encrypted.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub sealed: bool,
}

/// The backup of one group.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Copy {
    /// Term of the last entry.
    pub term: u64,
    /// The last entry.
    pub last: u64,
    /// Oldest first, without gaps.
    pub pieces: Vec<Piece>,
}

impl Copy {
    /// The last entry.
    pub fn last_id(&self) -> LogId {
        LogId::new(self.term, self.last)
    }
}

/// The second round of a backup, with which a restore brings all groups to the same time.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Cut {
    /// The hub's time between the two rounds, in milliseconds since 1970.
    pub(crate) time_ms: u64,
    /// The groups that have changed since the first round, each with one piece. No later backup builds on these pieces.
    pub(crate) groups: BTreeMap<u32, Copy>,
}

/// A partition that was unavailable during a backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct SkippedPartition {
    /// Its name in messages.
    pub name: String,
    /// The time of the earlier backup whose copy stands in for it. `None` if the backup has no copy of it.
    pub as_of_ms: Option<u64>,
}

impl std::fmt::Display for SkippedPartition {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.as_of_ms {
            Some(time) => write!(formatter, "{} is as of {}", self.name, format_time(time)),
            None => write!(formatter, "{} is missing", self.name),
        }
    }
}

/// A backup.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Backup {
    pub(crate) format: u32,
    /// The cluster's id.
    pub cluster: String,
    /// See [`crate::Nodes::origin`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) origin: Option<String>,
    /// When the backup started, in milliseconds since 1970. It contains everything that was acknowledged before.
    pub made_ms: u64,
    /// The release of the node that supplied it.
    pub release: String,
    /// The cluster's feature level: earlier releases can't read it.
    pub level: u32,
    /// Grows with each restore or recovery. Pieces of different eras can't be combined.
    #[serde(default)]
    pub era: u32,
    /// A key check value in hex, which detects a wrong key before anything is read. Empty if the backup isn't encrypted.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub(crate) key: String,
    /// How many partitions the hub has.
    pub partitions: u32,
    /// By group number. 0 is the control group, followed by the partitions.
    pub groups: BTreeMap<u32, Copy>,
    /// Absent if the backup was made by, or from nodes of, release 0.3.0 or earlier. Those releases ignore it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) cut: Option<Cut>,
    /// The ETag that each piece had when the backup was made, by the piece's name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) etags: BTreeMap<String, String>,
    /// The partitions that were unavailable, by group number. `groups` has their earlier copies, if there are any.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) skipped: BTreeMap<u32, SkippedPartition>,
}

impl Backup {
    /// An empty backup.
    pub(crate) fn new(made_ms: u64) -> Backup {
        Backup { format: FORMAT, made_ms, ..Backup::default() }
    }

    /// The partitions that were unavailable, by group number. Empty for a complete backup.
    pub fn skipped(&self) -> &BTreeMap<u32, SkippedPartition> {
        &self.skipped
    }

    /// Notes that a partition was unavailable, which makes the backup partial.
    pub(crate) fn skip(&mut self, group: GroupId, partition: SkippedPartition) {
        self.format = PARTIAL_FORMAT;
        self.skipped.insert(group.0, partition);
    }

    /// Whether the backup has skipped some partitions.
    pub fn is_partial(&self) -> bool {
        !self.skipped.is_empty()
    }

    /// Whether the backup has skipped a partition, and has no earlier copy of it either.
    pub fn lacks(&self, group: GroupId) -> bool {
        self.skipped.contains_key(&group.0) && !self.groups.contains_key(&group.0)
    }

    /// The time before which the copy of a group has everything that was acknowledged.
    pub fn time_of(&self, group: GroupId) -> u64 {
        self.skipped.get(&group.0).and_then(|skipped| skipped.as_of_ms).unwrap_or(self.made_ms)
    }

    /// Whether `earlier` may be pruned while this backup stays. Only a complete backup replaces a complete backup.
    pub(crate) fn replaces(&self, earlier: &Backup) -> bool {
        let loses_a_copy = || earlier.groups.keys().any(|group| self.lacks(GroupId(*group)));
        self.follows(earlier) && (!self.is_partial() || (earlier.is_partial() && !loses_a_copy()))
    }

    /// Whether a restore needs a key.
    pub fn is_sealed(&self) -> bool {
        !self.key.is_empty()
    }

    /// Whether this key can decrypt the backup. An unencrypted backup needs no key.
    pub fn opens_with(&self, key: Option<&Sealer>) -> bool {
        let proof = || -> Option<Vec<u8>> {
            let byte = |at| u8::from_str_radix(self.key.get(at..at + 2)?, 16).ok();
            (0..self.key.len()).step_by(2).map(byte).collect()
        };
        let opens = |key: &Sealer| proof().is_some_and(|proof| key.open(KEY_CHECK_CONTEXT, &proof).is_some());
        !self.is_sealed() || key.is_some_and(opens)
    }

    /// Whether a backup with this key may build on this backup. All pieces of a backup use the same key, or none.
    pub(crate) fn goes_on_with(&self, key: Option<&Sealer>) -> bool {
        self.is_sealed() == key.is_some() && self.opens_with(key)
    }

    /// Whether both backups are of one hub. A restored or recovered hub is still the same hub.
    pub(crate) fn is_of_same_hub(&self, other: &Backup) -> bool {
        let origins = self.known_origin().zip(other.known_origin());
        self.cluster == other.cluster && origins.is_none_or(|(this, other)| this == other)
    }

    /// Release 0.2.0 wrote no origin, but a hub below the level of `Feature::HubOrigin` can only have the empty one.
    fn known_origin(&self) -> Option<&str> {
        self.origin.as_deref().or((!Feature::HubOrigin.is_enabled_at(self.level)).then_some(""))
    }

    /// Whether this is a later backup of the same hub as `earlier`.
    pub(crate) fn follows(&self, earlier: &Backup) -> bool {
        // Without an origin, a hub that was founded again shows only by a log that has become shorter within an era.
        let has_shrunk = || {
            let is_shorter = |(group, copy): (&u32, &Copy)| {
                let is_of_stream = GroupId(*group).partition().is_some_and(|id| id.stream_number().is_some());
                // A named stream may have been deleted.
                let may_be_absent = is_of_stream || self.skipped.contains_key(group);
                self.groups.get(group).map_or(!may_be_absent, |later| later.last < copy.last)
            };
            self.known_origin() == Some("")
                && self.era == earlier.era
                && earlier.groups.iter().any(is_shorter)
        };
        self.made_ms > earlier.made_ms && self.is_of_same_hub(earlier) && !has_shrunk()
    }

    /// Its name in messages: "the backup of" and its time.
    pub fn title(&self) -> String {
        format!("the backup of {}", format_time(self.made_ms))
    }

    /// The time at which a restore cuts all groups, and the second round in the form of a later backup that has the entries
    /// up to that time. `None` for a backup with only one round.
    pub fn second_round(&self) -> Option<(u64, Backup)> {
        let mut later = self.clone();
        let cut = later.cut.take()?;
        later.groups.extend(cut.groups);
        Some((cut.time_ms, later))
    }

    /// The copies of both rounds.
    fn copies(&self) -> impl Iterator<Item = &Copy> {
        self.groups.values().chain(self.cut.iter().flat_map(|cut| cut.groups.values()))
    }

    pub(crate) fn pieces(&self) -> impl Iterator<Item = &Piece> {
        self.copies().flat_map(|copy| &copy.pieces)
    }

    /// The total size of its pieces.
    pub fn bytes(&self) -> u64 {
        self.pieces().fold(0, |sum, piece| sum.saturating_add(piece.bytes))
    }

    /// The name of its manifest in the store.
    pub(crate) fn object(&self) -> Path {
        names::json(BACKUPS, self.made_ms)
    }

    pub(crate) async fn write(&self, store: &Store) -> Result<(), ArchiveError> {
        store.put(&self.object(), self.encode()?.into()).await?;
        Ok(())
    }

    fn encode(&self) -> Result<String, ArchiveError> {
        let mut manifest =
            serde_json::to_value(self).map_err(|error| ArchiveError::Unusable(error.to_string()))?;
        let sum = checksum(&mut manifest);
        manifest[CHECKSUM] = sum.into();
        Ok(format!("{manifest:#}"))
    }

    /// Reads the manifest of the backup that began at `made_ms`; `None` when it has been removed.
    pub(crate) async fn read(store: &Store, made_ms: u64) -> Result<Option<Backup>, Fault> {
        let text = read_file(store, &names::json(BACKUPS, made_ms)).await?;
        text.map(|text| Backup::decode(&text, made_ms)).transpose().map_err(Fault::File)
    }

    fn decode(text: &[u8], made_ms: u64) -> Result<Backup, String> {
        let damaged = |error: serde_json::Error| format!("is damaged ({error})");
        let mut manifest: Value = serde_json::from_slice(text).map_err(damaged)?;
        if let Some(format) = manifest["format"].as_u64().filter(|format| *format > u64::from(PARTIAL_FORMAT))
        {
            return Err(format!("has format {format} from a later release; upgrade fleetline"));
        }
        let written = manifest.as_object_mut().and_then(|fields| fields.remove(CHECKSUM));
        if written.is_some_and(|written| written != checksum(&mut manifest)) {
            return Err("is damaged (its checksum is wrong)".to_owned());
        }
        let backup: Backup = serde_json::from_value(manifest).map_err(damaged)?;
        let is_whole = |copy: &Copy| copy.pieces.last().is_some_and(|piece| piece.last == copy.last);
        let format = if backup.is_partial() { PARTIAL_FORMAT } else { FORMAT };
        let is_known = |group| backup.groups.contains_key(&group) || backup.skipped.contains_key(&group);
        let is_consistent = (backup.format, backup.made_ms) == (format, made_ms)
            && (1..=backup.partitions).all(is_known)
            && backup.copies().all(is_whole);
        if is_consistent {
            Ok(backup)
        } else {
            Err("is damaged (it contradicts itself or its name)".to_owned())
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use fleetline_env::real::RealEntropy;

    use super::*;

    /// After a key is added or changed, the next backup is a full one, because one key must decrypt all its pieces.
    #[test]
    fn one_key_for_all_of_it() {
        let [one, again, other] = [1, 1, 2].map(|secret| Sealer::new([secret; 32], Arc::new(RealEntropy)));
        let sealed = Backup { key: proof_of(&one), ..Backup::new(1) };
        let plain = Backup::new(1);
        let accepts = |backup: &Backup, key| (backup.opens_with(key), backup.goes_on_with(key));
        assert_eq!(accepts(&sealed, Some(&again)), (true, true));
        assert_eq!(accepts(&sealed, Some(&other)), (false, false));
        assert_eq!(accepts(&sealed, None), (false, false));
        assert_eq!(accepts(&plain, None), (true, true));
        assert_eq!(accepts(&plain, Some(&one)), (true, false));
    }

    fn sample(made_ms: u64, last: u64) -> Backup {
        let object = names::piece(1, made_ms, 1);
        let piece = Piece { object, first: 1, last, bytes: 9, sha256: "00".to_owned(), sealed: false };
        let groups = BTreeMap::from([(1, Copy { term: 1, last, pieces: vec![piece] })]);
        Backup { cluster: "c".to_owned(), level: 2, partitions: 1, groups, ..Backup::new(made_ms) }
    }

    #[test]
    fn a_deleted_stream_does_not_make_a_hub_without_an_origin_another_hub() {
        let mut earlier = sample(5, 40);
        let of_stream = GroupId::of_partition(fleetline_types::PartitionId::of_stream(0, 0));
        earlier.groups.insert(of_stream.0, Copy::default());
        assert!(sample(6, 41).follows(&earlier) && !sample(6, 39).follows(&earlier));
    }

    #[test]
    fn no_flipped_bit_changes_what_a_manifest_says() {
        let backup = sample(5, 40);
        let text = backup.encode().unwrap().into_bytes();
        assert_eq!(Backup::decode(&text, 5).as_ref(), Ok(&backup));
        for bit in 0..text.len() * 8 {
            let mut flipped = text.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert!(Backup::decode(&flipped, 5).ok().is_none_or(|read| read == backup), "bit {bit}");
        }
        assert!(Backup::decode(&text, 6).is_err(), "a copy under another name");
    }

    #[test]
    fn manifests_of_other_releases() {
        let old = r#"{"format":1,"cluster":"c","made_ms":5,"release":"","level":2,"era":0,"partitions":1,"groups":{"1":
            {"term":1,"last":40,"pieces":[{"object":"groups/1/00000000000005-1.fls","first":1,"last":40,"bytes":9,
            "sha256":"00"}]}}}"#;
        assert_eq!(Backup::decode(old.as_bytes(), 5), Ok(sample(5, 40)));
        assert!(Backup::decode(br#"{"format":3}"#, 5).unwrap_err().contains("later release"));
        assert!(Backup::decode(b"[]", 5).is_err());
    }

    #[test]
    fn a_partial_backup_keeps_its_stored_form() {
        let text = r#"{"format":2,"cluster":"c","made_ms":5,"release":"","level":2,"partitions":1,"groups":{},
            "skipped":{"1":{"name":"partition 0","as_of_ms":null}}}"#;
        let backup = Backup::decode(text.as_bytes(), 5).unwrap();
        assert!(backup.lacks(GroupId(1)));
        assert_eq!(backup.skipped()[&1].to_string(), "partition 0 is missing");
        assert!(Backup::decode(text.replace(r#""format":2"#, r#""format":1"#).as_bytes(), 5).is_err());
    }

    #[test]
    fn the_second_round_keeps_its_stored_form() {
        let text = r#"{"format":1,"cluster":"c","made_ms":5,"release":"","level":2,"era":0,"partitions":1,"groups":{"1":
            {"term":1,"last":40,"pieces":[{"object":"groups/1/00000000000005-1.fls","first":1,"last":40,"bytes":9,
            "sha256":"00"}]}},"cut":{"time_ms":8,"groups":{"1":{"term":1,"last":44,"pieces":[
            {"object":"groups/1/00000000000005-1-cut.fls","first":41,"last":44,"bytes":3,"sha256":"00"}]}}}}"#;
        let backup = Backup::decode(text.as_bytes(), 5).unwrap();
        let (time_ms, later) = backup.second_round().unwrap();
        assert_eq!((time_ms, backup.groups[&1].last, later.groups[&1].last), (8, 40, 44));
        assert_eq!(backup.bytes(), 12);
        assert_eq!(sample(5, 40).second_round(), None);
    }

    #[test]
    fn hubs_with_one_cluster_id_are_distinguished() {
        let old = sample(5, 40);
        let new = |origin: &str| Backup { level: 3, origin: Some(origin.to_owned()), ..sample(6, 50) };
        assert!(new("").follows(&old), "the hub was upgraded");
        assert!(!new("drawn").follows(&old), "the hub was founded again by this release");
        assert!(!sample(6, 10).follows(&old), "the hub was founded again by release 0.2.0");
        assert!(Backup { era: 9, ..sample(6, 10) }.follows(&old), "the hub was restored");
        let by_old_command = Backup { level: 3, ..sample(5, 40) };
        assert!(new("drawn").follows(&by_old_command));
    }
}
