//! Restores a backup into an empty data directory. The result is a cluster of one node.
//!
//! ```text
//! fleetline restore   pieces ──► rows, renewed, and log ──► one member of each group ──► node.json
//! fleetline serve     the hub as it was when the backup was made; others join
//! ```
//!
//! The node replaces one of the former members. It gets a new certificate from the same CA, so devices, services and CLI
//! clients keep their credentials. `after_restore` updates the rows that can't stay as they are. The cluster starts a new
//! era, so it rejects nodes of the old cluster that are still running.
//!
//! Invariant: `node.json` is written last. Without it the directory is not a node, and an interrupted restore starts over
//! (see `storage/restore_dir.rs`). `broker/backup` chooses which backups are read.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use fleetline_archive::{Backup, Catalog, RestoreOptions, RestoreSource, Store};
use fleetline_auth::{Authority, DataCerts, Role};
use fleetline_cluster::{ControlState, Member};
use fleetline_config::NodeConfig;
use fleetline_env::real::{RealClock, RealDisk};
use fleetline_env::{Disk, OpenMode};
use fleetline_log::Past;
use fleetline_partition::FEATURE_LEVEL;
use fleetline_snapshot::{Chunk, Part, Renew, SnapshotReader, Until};
use fleetline_state::memory::MemState;
use fleetline_state::{KeyKind, StateBatch, StateError, StateStore};
use fleetline_topics_tier::{RULES_SETTING, rules_at};
use fleetline_types::utc::format_time;
use fleetline_types::{GroupId, NodeId, PartitionId, TimestampMs};

use crate::addresses::peer_address;
use crate::backup::after_restore::{NewerAccess, Restored, copy_rows, renew_streams};
use crate::backup::point_in_time::{next_piece, rewind};
use crate::error::NodeError;
use crate::storage::data_dir::{DataDir, Identity};
use crate::storage::incarnation::History;
use crate::storage::ownership::FolderOwner;
use crate::storage::restore_dir::{PIECES, RestoreDir};
use crate::storage::stores::{Storage, open_storage};

fn refused(text: impl Into<String>) -> NodeError {
    NodeError::Stopped(text.into())
}

fn failed(error: impl std::fmt::Display) -> NodeError {
    NodeError::Stopped(error.to_string())
}

/// Restores a hub into the data directory of `config`, which must be empty. Returns notes for the operator.
///
/// # Errors
/// If the directory isn't empty, or the backup can't be read or comes from a later release.
pub async fn restore(
    config: &NodeConfig,
    store: &Store,
    options: &RestoreOptions,
) -> Result<Vec<String>, NodeError> {
    restore_hub(config, store, options, None).await
}

/// [`restore`] from a location that may hold backups of several hubs. `hub` is a cluster id.
///
/// # Errors
/// Those of [`restore`].
pub async fn restore_hub(
    config: &NodeConfig,
    store: &Store,
    options: &RestoreOptions,
    hub: Option<&str>,
) -> Result<Vec<String>, NodeError> {
    RestoreDir::check(&config.data)?;
    let catalog = Catalog::read(store).await?;
    let source =
        RestoreSource::choose(store, &catalog, hub, options, config.data.join(PIECES), FEATURE_LEVEL)?;
    let _owner = FolderOwner::of(config);
    let folder = RestoreDir::begin(&config.data)?;
    let restored = Restored::new(options.keep_commands);
    let work =
        RestoreJob { config, source: &source, options, backup: source.backup, later: source.later, restored };
    match work.run().await {
        Ok(told) => folder.finish().map(|()| [told, source.warnings()].concat()),
        Err(error) => {
            folder.abandon();
            Err(error)
        }
    }
}

struct RestoreJob<'a> {
    config: &'a NodeConfig,
    source: &'a RestoreSource<'a>,
    options: &'a RestoreOptions,
    backup: &'a Backup,
    /// The next backup, for a point-in-time restore.
    later: Option<&'a Backup>,
    restored: Restored,
}

/// Opens downloaded pieces. Their hashes were verified during the download.
fn open_pieces(files: &[PathBuf]) -> Result<Vec<SnapshotReader>, NodeError> {
    let open = |path: &PathBuf| {
        let file = RealDisk.open(path, OpenMode::Read).map_err(|error| NodeError::data(path, error))?;
        SnapshotReader::verified(path, &file, Part::Whole).map_err(failed)
    };
    files.iter().map(open).collect()
}

/// Calls `take` with the rows of a piece.
fn each_row(
    piece: &mut SnapshotReader,
    mut take: impl FnMut(KeyKind, Bytes, Bytes) -> Result<(), StateError>,
) -> Result<(), NodeError> {
    while let Chunk::Rows(rows) = piece.next_chunk().map_err(failed)? {
        rows.into_iter().try_for_each(|(kind, key, row)| take(kind, key, row)).map_err(failed)?;
    }
    Ok(())
}

impl RestoreJob<'_> {
    async fn run(&self) -> Result<Vec<String>, NodeError> {
        let files = self.source.fetch(GroupId::CONTROL).await?;
        let mut state = control_of(&files)?;
        let (node, member) =
            state.nodes.first_key_value().ok_or_else(|| refused("the backup has no node"))?;
        let node = *node;
        let member = member.clone();
        let later = self.later_control().await?;
        let topic_rules = self.topic_rules(&mut state, later.as_ref())?;
        self.write_disk_id(&member)?;
        let newer = self.newest_control().await?;
        let (mut rights, about_settings) = self.restored.settings(&mut state, newer.as_ref());
        let is_in_backup = |partition| self.backup.groups.contains_key(&GroupId::of_partition(partition).0);
        let (streams, about_streams) =
            renew_streams(&mut state, newer.as_ref().or(later.as_ref()), is_in_backup);
        rights.extend(topic_rules.into_iter().chain(streams));
        let data = DataDir::open_for_restore(self.config)?;
        let storage = open_storage(self.config, &data, Arc::new(RealClock::new()), Past::Unknown)?;
        let mut told = vec![format!(
            "hub {} as of {}, {} partitions",
            self.backup.cluster,
            format_time(self.later.and(self.options.at_ms).unwrap_or(self.backup.made_ms)),
            self.backup.partitions
        )];
        told.extend(about_settings.into_iter().chain(about_streams));
        let catalog = state.streams();
        let is_restored =
            |id: &PartitionId| id.stream_number().is_none() || catalog.of_partition(*id).is_some();
        put_back_control(&storage, &files, node, rights, &is_restored)?;
        let in_backup = self.backup.groups.keys().filter_map(|group| GroupId(*group).partition());
        let partitions: Vec<PartitionId> = in_backup.filter(is_restored).collect();
        for partition in &partitions {
            told.extend(self.partition(&storage, *partition).await?);
        }
        told.extend(self.restored.finish(&storage, node).await?);
        self.certify(&data, &state, node)?;
        let era = self.restored.era().max(self.source.unused_era());
        History { era, ..History::default() }.write(&data)?;
        data.write_identity(&Identity {
            format: 1,
            cluster: state.settings.cluster.clone(),
            node: node.0,
            partitions: self.backup.partitions,
            peers: [(node.0, peer_address(self.config))].into(),
        })?;
        Ok(told)
    }

    /// The control state of the next backup, for a point-in-time restore.
    async fn later_control(&self) -> Result<Option<ControlState>, NodeError> {
        let piece = self.later.and_then(|later| later.groups.get(&GroupId::CONTROL.0)?.pieces.last());
        let Some(piece) = piece else { return Ok(None) };
        let file = self.source.fetch_later(GroupId::CONTROL, piece).await?;
        file.map(|file| take_control(&[file])).transpose()
    }

    /// The control state of the newest backup, if that is newer than the restored backup.
    async fn newest_control(&self) -> Result<Option<ControlState>, NodeError> {
        let files = self.source.fetch_newest_rows(GroupId::CONTROL).await?;
        files.as_deref().map(take_control).transpose()
    }

    /// Gives `state` the topic rules of the requested moment, if they changed after the backup. Returns the setting's new
    /// row.
    fn topic_rules(
        &self,
        state: &mut ControlState,
        later: Option<&ControlState>,
    ) -> Result<Option<(Vec<u8>, Bytes)>, NodeError> {
        let Some((later, at_ms)) = later.zip(self.options.at_ms) else { return Ok(None) };
        let value = |state: &ControlState| {
            state.hub.get(RULES_SETTING).map(|setting| setting.value.clone()).unwrap_or_default()
        };
        let rules = rules_at(&value(state), &value(later), at_ms).map_err(|reason| refused(&reason))?;
        Ok(rules.map(|rules| fleetline_cluster::after_restore::replace_setting(state, RULES_SETTING, rules)))
    }

    /// Gives the directory the disk id that the cluster has recorded for this member.
    fn write_disk_id(&self, member: &Member) -> Result<(), NodeError> {
        let path = self.config.data.join("disk-id");
        std::fs::write(&path, &member.disk_id).map_err(|error| NodeError::data(&path, error))
    }

    /// Rebuilds the partition for the requested time, if that lies between two backups and the later backup has the entries
    /// in between. Adds the files with these entries to `files`.
    async fn until(
        &self,
        partition: PartitionId,
        files: &mut Vec<PathBuf>,
    ) -> Result<Option<Until>, NodeError> {
        let group = GroupId::of_partition(partition);
        let copy_of = |backup: &'_ Backup| backup.groups.get(&group.0).cloned();
        let (Some(at), Some(copy), Some(later)) =
            (self.options.at_ms, copy_of(self.backup), self.later.and_then(copy_of))
        else {
            return Ok(None);
        };
        let Some(piece) = next_piece(&copy, &later) else { return Ok(None) };
        let Some(fetched) = self.source.fetch_later(group, piece).await? else { return Ok(None) };
        let rows = fetched.with_file_name("rows");
        let fetched = [fetched];
        let is_whole_span = piece.last == later.last;
        let ends = [&files[files.len().saturating_sub(1)..], &fetched].concat();
        let [earlier, later]: [SnapshotReader; 2] =
            open_pieces(&ends)?.try_into().map_err(|_| refused("the backup lacks a partition"))?;
        files.extend(fetched);
        let which = (partition, self.backup.partitions);
        let until = tokio::task::block_in_place(|| rewind(which, earlier, later, TimestampMs(at), &rows))?;
        if !is_whole_span && until.last.index.0 == piece.last {
            self.source.warn(format!(
                "partition {}: it may end before the requested moment, because a backup in between is missing",
                partition.0
            ));
        }
        Ok(Some(until))
    }

    async fn partition(&self, storage: &Storage, partition: PartitionId) -> Result<Vec<String>, NodeError> {
        let group = GroupId::of_partition(partition);
        let mut files = self.source.fetch(group).await?;
        let until = self.until(partition, &mut files).await?;
        let newer = match self.source.fetch_newest_rows(group).await? {
            None => None,
            Some(files) => {
                let mut newer = NewerAccess::new();
                if let Some(mut last) = open_pieces(&files[files.len().saturating_sub(1)..])?.pop() {
                    each_row(&mut last, |kind, key, row| newer.note(kind, &key, &row))?;
                }
                remove(&files)?;
                Some(newer)
            }
        };
        let last = |backup: &Backup| backup.groups.get(&group.0).map_or(0, |copy| copy.last);
        let last_entry = last(self.backup);
        let is_as_of_backup = until.is_none() && self.later.is_some_and(|later| last(later) != last_entry);
        let last_entry = until.as_ref().map_or(last_entry, |until| until.last.index.0);
        put_back(storage, &files, until, &mut |rows, out| {
            copy_rows(group, rows, out);
            Ok(())
        })?;
        remove(&files)?;
        let mut told = Vec::new();
        if is_as_of_backup {
            told.push(format!(
                "partition {}: as of {}, because no backup has the entries that follow",
                partition.0,
                format_time(self.backup.made_ms)
            ));
        }
        told.extend(self.restored.partition(storage.store.as_ref(), partition, newer, last_entry)?);
        Ok(told)
    }

    /// Issues the node's certificate with the hub's CA, unless the operator's own PKI is used.
    fn certify(&self, data: &DataDir, state: &ControlState, node: NodeId) -> Result<(), NodeError> {
        let settings = &state.settings;
        if settings.authority_key_pem.is_empty() || self.config.has_own_pki() {
            return Ok(());
        }
        let certified = Authority::from_pem(&settings.authority_pem, &settings.authority_key_pem)
            .and_then(|authority| authority.issue(&Role::Node(node), &[self.config.host()]))
            .and_then(|bundle| DataCerts::store(data.certs(), &bundle, None));
        certified.map_err(|error| NodeError::Certificates(error.to_string()))
    }
}

/// Reads the control state from a backup.
fn control_of(files: &[PathBuf]) -> Result<ControlState, NodeError> {
    let mut pieces = open_pieces(&files[files.len().saturating_sub(1)..])?;
    let last = pieces.last_mut().ok_or_else(|| refused("the backup lacks the control group"))?;
    let rows = MemState::new();
    let mut out = StateBatch::default();
    each_row(last, |kind, key, row| {
        out.put(GroupId::CONTROL, kind, key, row);
        Ok(())
    })?;
    rows.write(out)?;
    Ok(ControlState::load(&rows)?)
}

/// Reads the control state from a backup, and deletes the files.
fn take_control(files: &[PathBuf]) -> Result<ControlState, NodeError> {
    let state = control_of(files)?;
    remove(files)?;
    Ok(state)
}

/// Restores the control group for `node` alone. `settings` replace the backup's rows of these settings.
fn put_back_control(
    storage: &Storage,
    files: &[PathBuf],
    node: NodeId,
    mut settings: Vec<(Vec<u8>, Bytes)>,
    is_restored: &dyn Fn(&PartitionId) -> bool,
) -> Result<(), NodeError> {
    let control = |kind, key: &Bytes, row: &Bytes| {
        let renewed = fleetline_cluster::after_restore::renew(kind, key, row, node);
        renewed.map_err(|error| StateError::Malformed { kind: kind as u8, reason: error.to_string() })
    };
    let mut renew = |rows: Vec<(KeyKind, Bytes, Bytes)>, out: &mut StateBatch| {
        if rows.is_empty() {
            for (key, row) in settings.drain(..) {
                out.put(GroupId::CONTROL, KeyKind::Setting, key, row);
            }
        }
        for (kind, key, row) in rows {
            let placed = fleetline_cluster::after_restore::placed_partition(kind, &key);
            if let Some(row) = control(kind, &key, &row)?.filter(|_| placed.as_ref().is_none_or(is_restored))
            {
                out.put(GroupId::CONTROL, kind, key, row);
            }
        }
        Ok(())
    };
    put_back(storage, files, None, &mut renew)
}

fn put_back(
    storage: &Storage,
    files: &[PathBuf],
    until: Option<Until>,
    renew: &mut Renew<'_>,
) -> Result<(), NodeError> {
    let pieces = open_pieces(files)?;
    let log = storage.log.as_ref();
    let store = storage.store.as_ref();
    // The log is written by a separate thread.
    let restored = || fleetline_snapshot::restore(pieces, until, log, store, renew);
    tokio::task::block_in_place(restored).map_err(failed)?;
    Ok(())
}

fn remove(files: &[PathBuf]) -> Result<(), NodeError> {
    let remove = |path: &Path| std::fs::remove_file(path).map_err(|error| NodeError::data(path, error));
    files.iter().try_for_each(|path| remove(path))
}
