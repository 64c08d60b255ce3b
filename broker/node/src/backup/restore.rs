//! Restores a backup into an empty data directory. The result is a cluster of one node, or one node of several (`restore_parts`).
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

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use fleetline_backup::{Backup, Catalog, Piece, RestoreOptions, RestoreSource, Store, group_name};
use fleetline_cluster::{ControlCommand, ControlReply, ControlState, Member};
use fleetline_config::NodeConfig;
use fleetline_env::real::{RealClock, RealDisk};
use fleetline_env::{Disk, OpenMode};
use fleetline_log::Past;
use fleetline_partition::Shifts;
use fleetline_pki::{Authority, DataCerts, Role};
use fleetline_snapshot::{Chunk, Renew, SnapshotReader, Until};
use fleetline_state::memory::MemState;
use fleetline_state::{KeyKind, StateBatch, StateError, StateStore};
use fleetline_topics_service::{RULES_SETTING, rules_at};
use fleetline_types::streams::StreamCatalog;
use fleetline_types::utc::format_time;
use fleetline_types::{FEATURE_LEVEL, GroupId, NodeId, PartitionId, TimestampMs};
use parking_lot::Mutex;

use crate::addresses::{client_address, peer_address};
use crate::backup::after_restore::{NewerAccess, Restored, copy_rows, now_ms, renew_streams};
use crate::backup::point_in_time::{UntimedCut, first_piece, load_rows, next_piece, rewind, rewind_control};
use crate::backup::restore_layout::{Layout, Size, space_needed};
use crate::backup::restore_parts::{PartNumber, RestorePart, Survey, Task};
use crate::backup::{empty_partition, older_settings};
use crate::error::NodeError;
use crate::storage::data_dir::{DataDir, Identity};
use crate::storage::incarnation::History;
use crate::storage::ownership::FolderOwner;
use crate::storage::probation::{FormerNodes, Probation};
use crate::storage::restore_dir::{PIECES, RestoreDir};
use crate::storage::stores::{Storage, open_storage};

/// Without a common cut, a checkpoint can be newer than the partition that holds the effects of its records.
const SKIPPED_OUTPUTS: &str = "partitions are restored to different times. Workflows, functions, routes and `topic-streams` may \
                               skip records that they processed in between, if the result went to another partition. \
                               To repeat them, see \"Records processed during a backup\" in the backup and recovery reference";
const DURING_BACKUP: &str = "the backup was running at the requested time, so the partitions that it copied afterwards are \
                             newer. The time that `backup list` shows restores all partitions to one time";

/// The folder beside a partition's next piece that holds its replayed rows.
const REPLAYED_ROWS: &str = "rows";

fn refused(text: impl Into<String>) -> NodeError {
    NodeError::Stopped(text.into())
}

fn failed(error: impl std::fmt::Display) -> NodeError {
    NodeError::Stopped(error.to_string())
}

/// The messages of a restore for the operator.
#[derive(Debug)]
pub struct RestoreReport {
    /// What was restored and changed.
    pub notes: Vec<String>,
    /// The warning about data that doesn't reach the requested time.
    pub unreached_time: Option<String>,
}

/// The choices of a restore beyond its [`RestoreOptions`].
#[derive(Debug, Default)]
pub struct RestoreRequest {
    /// The hub's cluster id, for a location with backups of several hubs.
    pub hub: Option<String>,
    /// Accept a partial backup that has no copy of some partitions.
    pub allows_empty_partitions: bool,
    /// This node's share, if the hub is restored onto several nodes.
    pub part: Option<RestorePart>,
    /// Receives the lines that the operator must see while the restore runs.
    pub progress: Option<fn(&str)>,
}

/// Restores a hub into the data directory of `config`, which must be empty. A backup of an old hub keeps its feature level, and
/// rises at the first start.
///
/// # Errors
/// If the directory isn't empty, or the backup can't be read or comes from a later release. Also if a part doesn't fit its disk, or
/// the other parts are missing or don't match.
pub async fn restore(
    config: &NodeConfig,
    store: &Store,
    options: &RestoreOptions,
    request: &RestoreRequest,
) -> Result<RestoreReport, NodeError> {
    let hub = request.hub.as_deref();
    RestoreDir::check(&config.data)?;
    let catalog = Catalog::read(store).await?;
    let source =
        RestoreSource::choose(store, &catalog, hub, options, config.data.join(PIECES), FEATURE_LEVEL)?;
    source.refuse_unreached_time()?;
    if !request.allows_empty_partitions {
        source.refuse_missing_partitions()?;
    }
    let _owner = FolderOwner::of(config);
    let folder = RestoreDir::begin(&config.data)?;
    let directory = folder.part_id()?;
    let earlier_start = match &request.part {
        Some(part) => part.earlier_start(&directory).await?,
        None => None,
    };
    let restored = Restored::new(
        Arc::new(RealClock::new()),
        options.keep_commands,
        earlier_start.unwrap_or_else(now_ms),
    );
    let next = source.later.zip(options.at_ms);
    let second_round =
        source.backup.second_round().filter(|(cut_ms, _)| next.is_none_or(|(_, at_ms)| at_ms <= *cut_ms));
    let (later, mut at_ms) = second_round.as_ref().map(|(cut_ms, later)| (later, *cut_ms)).or(next).unzip();
    // A time during the first round may have been chosen to precede a mistake, so it doesn't become the cut.
    if second_round.is_some()
        && options.at_ms.zip(at_ms).is_some_and(|(at, cut)| source.backup.made_ms < at && at < cut)
    {
        at_ms = options.at_ms;
        source.warn(DURING_BACKUP.to_owned());
        source.warn(SKIPPED_OUTPUTS.to_owned());
    }
    let is_second_round = second_round.is_some();
    let work = RestoreJob {
        config,
        options,
        request,
        directory,
        source: &source,
        backup: source.backup,
        later,
        at_ms,
        is_second_round,
        restored,
        incomplete: Mutex::default(),
    };
    let mut notes = match work.run().await {
        Ok(report) => [report, source.warnings()].concat(),
        Err(error) => {
            folder.abandon();
            return Err(error);
        }
    };
    folder.finish()?;
    if let Some(part) = &request.part {
        notes.extend(part.finish().await);
    }
    let unreached_time = source.unreached_time_warning(&work.incomplete.lock());
    Ok(RestoreReport { notes, unreached_time })
}

struct RestoreJob<'a> {
    config: &'a NodeConfig,
    options: &'a RestoreOptions,
    request: &'a RestoreRequest,
    /// The id of the data directory, which stays the same when the restore is repeated.
    directory: String,
    source: &'a RestoreSource<'a>,
    backup: &'a Backup,
    /// The next backup for a point-in-time restore, and otherwise the second round of `backup`.
    later: Option<&'a Backup>,
    /// The time up to which the entries of `later` are applied.
    at_ms: Option<u64>,
    /// Whether `later` is the second round.
    is_second_round: bool,
    restored: Restored,
    /// The names of the data that doesn't reach `at_ms`.
    incomplete: Mutex<Vec<String>>,
}

/// The control group at the restored time.
struct RestoredControl {
    files: Vec<PathBuf>,
    /// Where its log is cut, for a time between two backups.
    until: Option<Until>,
    state: ControlState,
    /// Whether changes before the requested time may be missing.
    is_older: bool,
}

/// The restored hub, before anything is written.
struct PreparedHub {
    /// The pieces of the control group.
    files: Vec<PathBuf>,
    /// Where the log of the control group is cut.
    until: Option<Until>,
    /// The rows that replace the backup's rows of these settings.
    settings: Vec<(Vec<u8>, Bytes)>,
    state: ControlState,
    /// The control state of the newest backup, if that is another backup.
    newer: Option<ControlState>,
    /// The named streams at the restored time.
    catalog: StreamCatalog,
    /// The partitions to restore.
    sizes: BTreeMap<PartitionId, Size>,
    /// The first pieces of the partitions that only the next backup has.
    created: BTreeMap<PartitionId, PathBuf>,
    /// Notes for the operator.
    report: Vec<String>,
}

/// Opens downloaded pieces. Their hashes were verified during the download.
fn open_pieces(files: &[PathBuf]) -> Result<Vec<SnapshotReader>, NodeError> {
    let open = |path: &PathBuf| {
        let file = RealDisk.open(path, OpenMode::Read).map_err(|error| NodeError::data(path, error))?;
        SnapshotReader::verified(path, &file).map_err(failed)
    };
    files.iter().map(open).collect()
}

/// Opens the last piece of a group, which has all its rows.
fn open_last(files: &[PathBuf]) -> Result<Option<SnapshotReader>, NodeError> {
    Ok(open_pieces(&files[files.len().saturating_sub(1)..])?.pop())
}

fn lacks_group() -> NodeError {
    refused("the backup lacks the control group or a partition")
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
        let mut hub = self.prepare().await?;
        let PartNumber { number, count } =
            self.part().map_or(PartNumber { number: 1, count: 1 }, |part| part.number);
        let layout = Layout::new(&hub.state, count, &hub.sizes);
        let node = layout.as_ref().and_then(|layout| layout.nodes().nth(number as usize - 1));
        let (layout, node) = layout.zip(node).ok_or_else(|| refused("the backup has no node"))?;
        hub.sizes.retain(|partition, _| layout.owner(*partition) == Some(node));
        self.check_space(&hub.sizes)?;
        let mut own = self.survey(layout, hub.state.nodes.get(&node));
        self.exchange(&own).await?;
        let path = self.config.data.join("disk-id");
        std::fs::write(&path, &own.disk_id).map_err(|error| NodeError::data(&path, error))?;
        let data = DataDir::open_for_restore(self.config)?;
        let storage = open_storage(self.config, &data, Arc::new(RealClock::new()), Past::Unknown)?;
        if number == 1 {
            let (until, rows) = (hub.until.take(), std::mem::take(&mut hub.settings));
            put_back_control(&storage, &hub.files, until, rows, &own.task.layout)?;
        }
        let mut report = std::mem::take(&mut hub.report);
        report.extend(self.partitions(&storage, &mut hub, node).await?);
        own.shifts = Some(self.restored.shifts());
        let surveys = self.exchange(&own).await?;
        if number == 1 && self.part().is_some() {
            add_members(storage.store.as_ref(), &own.task.layout, &surveys)?;
        }
        let mut shifts = Shifts::default();
        surveys.iter().flat_map(|survey| &survey.shifts).for_each(|of_part| shifts.extend(of_part));
        report
            .extend(self.restored.finish(storage.log.as_ref(), storage.store.as_ref(), node, &shifts).await?);
        self.certify(&data, &hub.state, node)?;
        let era = surveys.iter().map(|survey| survey.era).fold(own.era, u32::max);
        History { era, ..History::default() }.write(&data)?;
        let mut former = FormerNodes::of(hub.newer.as_ref().unwrap_or(&hub.state), era);
        former.has_parts = count > 1;
        Probation::store(&data, Some(&Probation::Restored(former)))?;
        let peers = own.task.layout.nodes().zip(surveys).map(|(node, survey)| (node.0, survey.peer_address));
        data.write_identity(&Identity {
            format: 1,
            cluster: hub.state.settings.cluster.clone(),
            node: node.0,
            partitions: self.backup.partitions,
            peers: peers.collect(),
        })?;
        Ok(report)
    }

    fn part(&self) -> Option<&RestorePart> {
        self.request.part.as_ref()
    }

    fn progress(&self, line: &str) {
        if let Some(progress) = self.request.progress {
            progress(line);
        }
    }

    /// Works out the control state of the restored hub, and its partitions. All parts get the same partitions.
    async fn prepare(&self) -> Result<PreparedHub, NodeError> {
        let later = self.later_control().await?;
        let files = self.source.fetch(GroupId::CONTROL).await?;
        let earlier = control_of(&files)?;
        let RestoredControl { files, until, mut state, is_older } =
            self.control_at_time(files, earlier.clone()).await?;
        let newer = self.newest_control().await?;
        let mut rows = Vec::new();
        let mut notes = Vec::new();
        if (0..self.backup.partitions).any(|number| self.lacks_entries(PartitionId(number))) {
            (rows, notes) = older_settings::keep_earlier_apps(&mut state, &earlier);
        }
        if is_older {
            rows.extend(self.topic_rules(&mut state, later.as_ref())?);
            let note = older_settings::note(&state, later.as_ref(), newer.is_some(), self.backup.made_ms);
            self.incomplete.lock().extend(note.is_some().then(|| "the settings".to_owned()));
            notes.extend(note);
        }
        let (settings, about_settings) = self.restored.settings(&mut state, newer.as_ref());
        let created = self.fetch_created(&state).await?;
        let is_in_backup = |partition: PartitionId| {
            let group = GroupId::of_partition(partition);
            self.backup.groups.contains_key(&group.0)
                || self.backup.lacks(group)
                || created.contains_key(&partition)
        };
        let catalog = state.streams();
        let left_out = catalog.iter().filter(|stream| !stream.partition_ids().all(is_in_backup));
        self.incomplete.lock().extend(left_out.map(|stream| format!("the stream {}", stream.name)));
        let (streams, about_streams) =
            renew_streams(&mut state, newer.as_ref().or(later.as_ref()), is_in_backup, now_ms());
        rows.extend(settings.into_iter().chain(streams));
        let sizes: BTreeMap<PartitionId, Size> =
            state.partitions().filter(|id| is_in_backup(*id)).map(|id| (id, self.size(id))).collect();
        let mut report = vec![format!(
            "hub {} as of {}, {} partitions",
            self.backup.cluster,
            format_time(self.at_ms.unwrap_or(self.backup.made_ms)),
            self.backup.partitions
        )];
        if self.at_ms.is_some() {
            // `backup list` shows this time.
            report.push(format!("restored from the backup of {}", format_time(self.backup.made_ms)));
        }
        report.extend(notes.into_iter().chain(about_settings).chain(about_streams));
        if self.later.is_none() && sizes.len() > 1 {
            self.source.warn(SKIPPED_OUTPUTS.to_owned());
        }
        self.warn_of_skipped_partitions();
        Ok(PreparedHub { files, until, settings: rows, state, newer, catalog, sizes, created, report })
    }

    /// Names the partitions that a partial backup has skipped, unless the next backup has their entries.
    fn warn_of_skipped_partitions(&self) {
        for (group, skipped) in self.backup.skipped() {
            if self.is_second_round || self.continuation(GroupId(*group)).is_none() {
                let effect = if skipped.as_of_ms.is_some() { "lacks later changes" } else { "starts empty" };
                self.source.warn(format!("the backup is partial: {skipped}, and {effect}"));
                self.source.warn(SKIPPED_OUTPUTS.to_owned());
            }
        }
    }

    fn size(&self, partition: PartitionId) -> Size {
        let group = GroupId::of_partition(partition);
        let pieces = self.backup.groups.get(&group.0).into_iter().flat_map(|copy| &copy.pieces);
        Size::of(pieces.chain(self.continuation(group).map(|(piece, _)| piece)))
    }

    /// Refuses a part that doesn't seem to fit the disk. A restore onto one node only warns, because the size is an estimate.
    fn check_space(&self, sizes: &BTreeMap<PartitionId, Size>) -> Result<(), NodeError> {
        // The log may have a volume of its own.
        let folder = Some(self.config.data.join("log")).filter(|log| log.is_dir());
        let folder = folder.as_ref().unwrap_or(&self.config.data);
        let disk = rustix::fs::statvfs(folder).map_err(|error| NodeError::data(folder, error))?;
        let free = disk.f_bavail.saturating_mul(disk.f_frsize);
        let needed = space_needed(sizes.values().copied()).saturating_add(self.config.disk_reserve.0);
        if needed <= free {
            return Ok(());
        }
        let shortage = format!(
            "needs about {} MiB including disk_reserve, but {} has only {} MiB free",
            needed.div_ceil(1 << 20),
            folder.display(),
            free >> 20
        );
        match self.part() {
            Some(part) if !part.ignores_free_space => Err(refused(format!(
                "part {} {shortage}. Use a larger disk or more parts, or try anyway with --ignore-free-space",
                part.number.number
            ))),
            _ => {
                self.progress(&format!(
                    "warning: the restore {shortage}. --part spreads a hub over several nodes"
                ));
                Ok(())
            }
        }
    }

    /// Describes this node before its partitions are restored. It has the id of a former `member`, or a new id.
    fn survey(&self, layout: Layout, member: Option<&Member>) -> Survey {
        let task = Task {
            release: env!("CARGO_PKG_VERSION").to_owned(),
            cluster: self.backup.cluster.clone(),
            backup_ms: self.backup.made_ms,
            time_ms: self.at_ms.unwrap_or(self.backup.made_ms),
            keeps_commands: self.options.keep_commands,
            restores_revoked: self.options.forgive,
            layout,
        };
        Survey {
            task,
            directory: self.directory.clone(),
            // The cluster recognizes a member by this id.
            disk_id: member.map_or(&self.directory, |member| &member.disk_id).clone(),
            peer_address: peer_address(self.config),
            client_address: client_address(self.config),
            started_ms: self.restored.started_ms(),
            era: self.restored.era().max(self.source.unused_era()),
            shifts: None,
        }
    }

    /// The surveys of all nodes, once they have got as far as this node.
    async fn exchange(&self, own: &Survey) -> Result<Vec<Survey>, NodeError> {
        match self.part() {
            Some(part) => part.exchange(own, &|line| self.progress(line)).await,
            None => Ok(vec![own.clone()]),
        }
    }

    /// Restores the partitions of this node. Returns notes for the operator.
    async fn partitions(
        &self,
        storage: &Storage,
        hub: &mut PreparedHub,
        node: NodeId,
    ) -> Result<Vec<String>, NodeError> {
        let of_others = hub.created.iter().filter(|(partition, _)| !hub.sizes.contains_key(*partition));
        remove(&Vec::from_iter(of_others.map(|(_, file)| file.clone())))?;
        let total: u128 = hub.sizes.values().map(|size| u128::from(size.stored)).sum();
        let (mut report, mut bytes) = (Vec::new(), 0);
        for (done, (&partition, size)) in (1..).zip(&hub.sizes) {
            let group = GroupId::of_partition(partition);
            let created = hub.created.remove(&partition);
            report.extend(if created.is_none() && self.backup.lacks(group) {
                empty_partition::create(storage, partition, self.backup.partitions, node).await?;
                self.restored.partition(storage.store.as_ref(), partition, None, 0)?
            } else {
                self.partition(storage, partition, &hub.catalog, created).await?
            });
            bytes += u128::from(size.stored);
            if self.part().is_some() {
                let (name, percent) = (group_name(group, hub.catalog.iter()), 100 * bytes / total.max(1));
                self.progress(&format!("{name} is restored ({done} of {}, {percent}%)", hub.sizes.len()));
            }
        }
        Ok(report)
    }

    /// The piece of the next backup that continues a group, and whether it reaches up to that backup.
    fn continuation(&self, group: GroupId) -> Option<(&Piece, bool)> {
        let later = self.later?.groups.get(&group.0)?;
        let piece = match self.backup.groups.get(&group.0) {
            Some(copy) => next_piece(copy, later),
            None => first_piece(later),
        };
        piece.map(|piece| (piece, piece.last == later.last))
    }

    /// Whether a group has other entries in the next backup than in the restored backup, or that backup has skipped it.
    fn has_changed(&self, group: GroupId) -> bool {
        let last = |backup: &Backup| backup.groups.get(&group.0).map_or(0, |copy| copy.last);
        let has_skipped = |later: &Backup| !self.is_second_round && later.skipped().contains_key(&group.0);
        self.later.is_some_and(|later| last(later) != last(self.backup) || has_skipped(later))
    }

    /// Whether the next backup lacks entries that a partition needs to reach the requested time.
    fn lacks_entries(&self, partition: PartitionId) -> bool {
        let group = GroupId::of_partition(partition);
        self.has_changed(group) && self.continuation(group).is_none()
    }

    /// Notes that the data with this name doesn't reach the requested time, and returns the name.
    fn note_incomplete(&self, name: String) -> String {
        self.incomplete.lock().push(name.clone());
        name
    }

    /// The note for a partition that has no entries from `later`. A deleted stream gets one note for all its partitions.
    fn older_partition_note(&self, partition: PartitionId, streams: &StreamCatalog) -> Option<String> {
        let group = GroupId::of_partition(partition);
        let made = format_time(self.backup.time_of(group));
        let is_deleted =
            self.later.is_some_and(|later| !later.groups.contains_key(&group.0) && !later.lacks(group));
        let Some(stream) = streams.of_partition(partition).filter(|_| is_deleted) else {
            let name = self.note_incomplete(group_name(group, streams.iter()));
            return Some(format!("{name}: as of {made}, because no backup has the entries that follow"));
        };
        (partition.index() == 0).then(|| {
            self.note_incomplete(format!("the stream {}", stream.name));
            format!(
                "stream {}: as of {made}, because it was deleted before the next backup. Its later records and checkpoints \
                 are missing",
                stream.name
            )
        })
    }

    /// Fetches the piece that continues a group. `None` if there is none, or it is damaged.
    async fn fetch_continuation(&self, group: GroupId) -> Result<Option<PathBuf>, NodeError> {
        let Some((piece, _)) = self.continuation(group) else { return Ok(None) };
        Ok(self.source.fetch_later(group, piece).await?)
    }

    /// Fetches the partitions that were created between the restored backup and the requested time.
    async fn fetch_created(&self, state: &ControlState) -> Result<BTreeMap<PartitionId, PathBuf>, NodeError> {
        let mut created = BTreeMap::new();
        for partition in state.partitions() {
            let group = GroupId::of_partition(partition);
            if self.backup.groups.contains_key(&group.0) {
                continue;
            }
            match self.fetch_continuation(group).await? {
                Some(file) => drop(created.insert(partition, file)),
                None if self.backup.lacks(group) => {}
                // `renew_streams` names the streams that are left out.
                None if self.later.is_some() && partition.stream_number().is_none() => {
                    let name = self.note_incomplete(group_name(group, []));
                    self.source
                        .warn(format!("{name}: it starts empty, because no backup has its first entries"));
                }
                None => {}
            }
        }
        Ok(created)
    }

    /// Brings the control group from the restored backup's `files` and `state` to the requested time.
    async fn control_at_time(
        &self,
        mut files: Vec<PathBuf>,
        state: ControlState,
    ) -> Result<RestoredControl, NodeError> {
        let group = GroupId::CONTROL;
        let Some((at, file)) = self.at_ms.zip(self.fetch_continuation(group).await?) else {
            return Ok(RestoredControl { files, until: None, state, is_older: self.has_changed(group) });
        };
        let earlier = open_last(&files)?.ok_or_else(lacks_group)?;
        files.push(file);
        let later = open_last(&files)?.ok_or_else(lacks_group)?;
        let rewound = tokio::task::block_in_place(|| rewind_control(earlier, later, TimestampMs(at)))?;
        let is_whole_span = self.continuation(group).is_some_and(|(_, is_whole_span)| is_whole_span);
        let is_older = rewound.has_undecided_commands || !(rewound.is_reached || is_whole_span);
        Ok(RestoredControl { files, until: Some(rewound.until), state: rewound.state, is_older })
    }

    /// The control state at the end of `later`.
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

    /// Gives `state` the topic rules of the requested moment, which record the time of their last change themselves.
    /// Returns the setting's new row.
    fn topic_rules(
        &self,
        state: &mut ControlState,
        later: Option<&ControlState>,
    ) -> Result<Option<(Vec<u8>, Bytes)>, NodeError> {
        // `rules_at` refuses some times, and the operator can't choose another time for the cut.
        let at_ms = self.at_ms.filter(|_| !self.is_second_round);
        let Some((later, at_ms)) = later.zip(at_ms) else { return Ok(None) };
        let rules = rules_at(&state.hub_value(RULES_SETTING), &later.hub_value(RULES_SETTING), at_ms);
        let rules = rules.map_err(|reason| refused(&reason))?;
        Ok(rules.map(|rules| fleetline_cluster::after_restore::replace_setting(state, RULES_SETTING, rules)))
    }

    /// Rebuilds the partition for the requested time, from the restored backup's `files` and the `next` piece. Adds that
    /// piece to `files`.
    fn until(
        &self,
        partition: PartitionId,
        streams: &StreamCatalog,
        files: &mut Vec<PathBuf>,
        next: Option<PathBuf>,
    ) -> Result<Option<Until>, NodeError> {
        let Some((at, next)) = self.at_ms.zip(next) else { return Ok(None) };
        let rows = next.with_file_name(REPLAYED_ROWS);
        let earlier = open_last(files)?;
        files.push(next);
        let later = open_last(files)?.ok_or_else(lacks_group)?;
        let which = (partition, self.backup.partitions);
        let at = TimestampMs(at);
        let piece = open_last(files)?.ok_or_else(lacks_group)?;
        let cut = tokio::task::block_in_place(|| UntimedCut::find(piece, at))?;
        let (until, is_broken) =
            tokio::task::block_in_place(|| rewind(which, earlier, later, at, cut.undecided, &rows))?;
        let name = || self.note_incomplete(group_name(GroupId::of_partition(partition), streams.iter()));
        if is_broken {
            self.source.warn(SKIPPED_OUTPUTS.to_owned());
            self.source.warn(format!(
                "{}: it may end before the requested moment, at a damaged entry or a recovery; the next backup has the later \
                 records",
                name()
            ));
        } else if let Some((piece, false)) = self.continuation(GroupId::of_partition(partition))
            && (until.last.index.0 == piece.last || (cut.undecided.is_some() && !cut.is_reached))
        {
            self.source.warn(SKIPPED_OUTPUTS.to_owned());
            self.source.warn(format!(
                "{}: it may end before the requested moment, because a backup in between is missing",
                name()
            ));
        }
        Ok(Some(until))
    }

    /// Restores a partition. `created` is its first piece, if it was created after the restored backup.
    async fn partition(
        &self,
        storage: &Storage,
        partition: PartitionId,
        streams: &StreamCatalog,
        created: Option<PathBuf>,
    ) -> Result<Vec<String>, NodeError> {
        let group = GroupId::of_partition(partition);
        let (mut files, next) = match created {
            Some(first) => (Vec::new(), Some(first)),
            None => (self.source.fetch(group).await?, self.fetch_continuation(group).await?),
        };
        let replayed = next.as_ref().map(|next| next.with_file_name(REPLAYED_ROWS));
        let until = self.until(partition, streams, &mut files, next)?;
        let newer = match self.source.fetch_newest_rows(group).await? {
            None => None,
            Some(files) => {
                let mut newer = NewerAccess::default();
                if let Some(mut last) = open_last(&files)? {
                    each_row(&mut last, |kind, key, row| newer.note(kind, &key, &row))?;
                }
                remove(&files)?;
                Some(newer)
            }
        };
        let last_entry = self.backup.groups.get(&group.0).map_or(0, |copy| copy.last);
        let is_as_of_backup = until.is_none() && self.has_changed(group);
        let last_entry = until.as_ref().map_or(last_entry, |until| until.last.index.0);
        put_back(storage, &files, until, &mut |rows, out| {
            copy_rows(group, rows, out);
            Ok(())
        })?;
        remove(&files)?;
        // Otherwise the restore would need space for the rows of all partitions twice.
        if let Some(folder) = replayed {
            std::fs::remove_dir_all(&folder).map_err(|error| NodeError::data(&folder, error))?;
        }
        let mut report = Vec::new();
        if is_as_of_backup {
            self.source.warn(SKIPPED_OUTPUTS.to_owned());
            report.extend(self.older_partition_note(partition, streams));
        }
        report.extend(self.restored.partition(storage.store.as_ref(), partition, newer, last_entry)?);
        Ok(report)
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
    let rows = MemState::new();
    load_rows(GroupId::CONTROL, &mut open_last(files)?.ok_or_else(lacks_group)?, &rows)?;
    Ok(ControlState::load(&rows)?)
}

/// Reads the control state from a backup, and deletes the files.
fn take_control(files: &[PathBuf]) -> Result<ControlState, NodeError> {
    let state = control_of(files)?;
    remove(files)?;
    Ok(state)
}

/// Restores the control group for the nodes of `restore_layout`. `settings` replace the backup's rows of these settings. Only the
/// restored partitions stay placed, so that the hub creates the others again.
fn put_back_control(
    storage: &Storage,
    files: &[PathBuf],
    until: Option<Until>,
    mut settings: Vec<(Vec<u8>, Bytes)>,
    layout: &Layout,
) -> Result<(), NodeError> {
    let control = |kind: KeyKind, key: &Bytes, row: &Bytes| {
        let renew_for = |node| fleetline_cluster::after_restore::renew(kind, key, row, node).transpose();
        let renewed = match fleetline_cluster::after_restore::placed_partition(kind, key) {
            Some(partition) => layout.owner(partition).and_then(renew_for),
            // The row of a member stays only if it is renewed for that member.
            None => layout.nodes().find_map(renew_for),
        };
        let renewed = renewed.transpose();
        renewed.map_err(|error| StateError::Malformed { kind: kind as u8, reason: error.to_string() })
    };
    let mut renew = |rows: Vec<(KeyKind, Bytes, Bytes)>, out: &mut StateBatch| {
        if rows.is_empty() {
            for (key, row) in settings.drain(..) {
                out.put(GroupId::CONTROL, KeyKind::Setting, key, row);
            }
        }
        for (kind, key, row) in rows {
            if let Some(row) = control(kind, &key, &row)? {
                out.put(GroupId::CONTROL, kind, key, row);
            }
        }
        Ok(())
    };
    put_back(storage, files, until, &mut renew)
}

/// Makes the nodes of all parts members at their new addresses, so that the hub never calls a former node. Also places the
/// partitions that were too new for a placement, which the hub might otherwise create again on another node.
fn add_members(store: &dyn StateStore, layout: &Layout, surveys: &[Survey]) -> Result<(), NodeError> {
    let mut state = ControlState::load(store)?;
    let members = surveys.iter().map(|survey| ControlCommand::AddNode {
        disk_id: survey.disk_id.clone(),
        client_address: survey.client_address.clone(),
        peer_address: survey.peer_address.clone(),
        zone: String::new(),
        feature_level: FEATURE_LEVEL,
    });
    let unplaced = layout.owners().filter(|(partition, _)| !state.placements.contains_key(partition));
    let placements = unplaced.flat_map(|(partition, node)| {
        let place = ControlCommand::SetPlacement { partition, replicas: vec![node], expected_epoch: 0 };
        [place, ControlCommand::PlacementReached { partition, epoch: 1 }]
    });
    let commands: Vec<ControlCommand> = members.chain(placements).collect();
    let mut batch = StateBatch::default();
    for command in &commands {
        if let ControlReply::Refused(error) = state.apply(command, &mut batch) {
            return Err(failed(error));
        }
    }
    debug_assert!(
        state.nodes.keys().copied().eq(layout.nodes()),
        "invariant: new members get the ids of the layout"
    );
    Ok(store.write(batch)?)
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
