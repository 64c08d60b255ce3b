//! Creates a backup: reads each group from a node, and writes it into the store.
//!
//! Each replica is asked in turn, but only the leader supplies the group. If a node fails, the transfer starts over from the
//! next node. If no node answers, all are retried for a while, because they may have just started or the group may be
//! moving. Several groups are transferred concurrently.
//!
//! A backup reuses the pieces of the previous backup. They are checked first, and a group with a missing or damaged piece is
//! copied in full. They are listed once more just before the manifest is written.
//!
//! The time of the cut is read after the first round has ended, and has passed before the second round begins. So each
//! group's first copy is older than that time, and its second copy is newer. No backup has a gap between these two copies.
//!
//! On request, a partition that no node supplies is skipped. The previous backup's copy then stands in for it.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::time::Duration;

use fleetline_native::model::{ArchivePiece, ArchiveRequest, Metadata, NodeInfo};
use fleetline_types::streams::NamedStream;
use fleetline_types::{GroupId, LogId, NodeId, PartitionId};
use futures::{StreamExt, TryStreamExt, stream};
use tokio::time::{Instant, sleep, timeout};

use crate::catalog::Catalog;
use crate::log_holds::Holds;
use crate::manifest::{Backup, Copy, Cut, Piece, SkippedPartition, proof_of};
use crate::names::{self, Name, RUNNING};
use crate::running_marker::Announcement;
use crate::store::failure::is_link_failure;
use crate::verify_earlier_pieces::{Check, Listing, check_group};
use crate::writer::{PART_BYTES_MIN, Writer, part_bytes};
use crate::{ArchiveError, Nodes, Refusal, Sealer, Store, group_name};

/// The number of groups that are transferred concurrently.
const CONCURRENT_GROUPS: usize = 4;
/// How long a group is retried while no node can supply it, and the interval between the attempts.
const RETRY_PERIOD: Duration = Duration::from_secs(30);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The longest time for which a broken transfer is continued from the same node, before it starts over.
const RESUME_PERIOD_MAX: Duration = Duration::from_secs(600);
/// How often a node hears from a backup that is waiting for the store. A node closes an export after 30 idle minutes.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(300);
/// A group with more pieces is copied in full again, because a restore reads all pieces.
const PIECES_MAX: usize = 100;
/// How long the hub may still stamp entries with the millisecond that it has reported.
const TIMESTAMP_PERIOD: Duration = Duration::from_millis(2);

/// A completed backup.
#[derive(Clone, Debug)]
pub struct Made {
    /// Its manifest.
    pub backup: Backup,
    /// Bytes that were written for it.
    pub new_bytes: u64,
}

/// How a backup is made.
#[derive(Clone, Copy, Debug, Default)]
#[non_exhaustive]
pub struct CreateOptions {
    /// Copy everything, and reuse no piece of an earlier backup.
    pub full: bool,
    /// How pieces are examined before they are reused.
    pub check: Check,
    /// The store takes any number of parts for one file, as a directory does. Small parts need less memory.
    pub unlimited_parts: bool,
    /// Make a partial backup instead of failing, if no node supplies a partition.
    pub skip_unavailable: bool,
}

/// Where pieces go, and what they build on.
#[derive(Clone, Copy)]
struct Target<'a> {
    store: &'a Store,
    key: Option<&'a Sealer>,
    made_ms: u64,
    part_bytes: usize,
    base: Option<&'a Backup>,
    options: CreateOptions,
    holds: &'a Holds,
    is_second_round: bool,
    /// The named streams at the start of the backup.
    streams: &'a [NamedStream],
}

impl Target<'_> {
    fn name(&self, group: GroupId) -> String {
        group_name(group, self.streams)
    }
}

/// Backs up a hub, encrypted with `key` if there is one. `now_ms` is in milliseconds since 1970. `report` receives a line for
/// each group and for each warning.
///
/// # Errors
/// If the location belongs to another hub, no node supplies a group, retention overtakes the backup, or a write fails.
/// `prune` removes what was written until then.
pub async fn create(
    nodes: &impl Nodes,
    store: &Store,
    key: Option<&Sealer>,
    now_ms: u64,
    options: CreateOptions,
    report: impl Fn(String),
) -> Result<Made, ArchiveError> {
    let metadata = with_retries(|| nodes.metadata()).await?;
    let origin = with_retries(|| nodes.origin()).await?;
    let stream_bytes = with_retries(|| nodes.stream_retention_bytes()).await?;
    let streams = with_retries(|| nodes.named_streams()).await?;
    let catalog = Catalog::read(store).await?;
    for unreadable in &catalog.unreadable {
        report(format!("warning: {unreadable}"));
    }
    let backup = Backup {
        cluster: metadata.cluster.clone(),
        origin,
        release: metadata.release.version.clone(),
        level: metadata.release.level,
        era: metadata.era,
        key: key.map(proof_of).unwrap_or_default(),
        partitions: metadata.partitions,
        ..Backup::new(unused_time(store, &catalog, now_ms).await?)
    };
    refuse_other_hub(&catalog, &backup)?;
    let is_base =
        |base: &&Backup| base.is_of_same_hub(&backup) && base.era == backup.era && base.goes_on_with(key);
    // A full backup needs a base only for the partitions that it skips.
    let base = catalog.backups.iter().rfind(is_base).filter(|_| !options.full || options.skip_unavailable);
    let announcement = Announcement::write(store, backup.made_ms, base).await?;
    let part_bytes = match metadata.retention {
        Some((_, bytes)) if !options.unlimited_parts => part_bytes(bytes.max(stream_bytes)),
        _ => PART_BYTES_MIN,
    };
    let holds = Holds::new(backup.made_ms);
    let target = Target {
        store,
        key,
        made_ms: backup.made_ms,
        part_bytes,
        base,
        options,
        holds: &holds,
        is_second_round: false,
        streams: &streams,
    };
    let made = tokio::select! {
        made = make(nodes, target, metadata, backup, &report) => made,
        never = announcement.refresh() => match never {},
        never = holds.renew(nodes) => match never {},
    };
    holds.release(nodes).await;
    announcement.remove().await;
    made
}

/// Retries a request while the cluster doesn't answer.
async fn with_retries<T, F>(ask: impl Fn() -> F) -> Result<T, Refusal>
where
    F: Future<Output = Result<T, Refusal>>,
{
    let given_up = Instant::now() + RETRY_PERIOD;
    loop {
        match ask().await {
            Err(Refusal::Silent(_)) if Instant::now() < given_up => sleep(RETRY_INTERVAL).await,
            answer => return answer,
        }
    }
}

/// The time of a new backup: later than all readable ones even if the clock was set back, and not the name of any other.
async fn unused_time(store: &Store, catalog: &Catalog, now_ms: u64) -> Result<u64, ArchiveError> {
    let running = names::files(store, RUNNING).await?;
    let is_used = |time: u64| {
        catalog.unreadable.iter().any(|unreadable| unreadable.made_ms == time)
            || running.iter().any(|file| Name::of(&file.location) == Some(Name::Json(time)))
    };
    let mut time = catalog.backups.last().map_or(now_ms, |newest| now_ms.max(newest.made_ms + 1));
    while is_used(time) {
        time += 1;
    }
    Ok(time)
}

/// A location belongs to one hub. Hubs that already share a location may go on using it.
fn refuse_other_hub(catalog: &Catalog, new: &Backup) -> Result<(), ArchiveError> {
    if catalog.backups.iter().any(|backup| backup.is_of_same_hub(new)) {
        return Ok(());
    }
    let Some(other) = catalog.backups.last() else { return Ok(()) };
    Err(ArchiveError::Unusable(if other.cluster == new.cluster {
        format!(
            "this location has backups of an earlier hub with the same cluster id {}. The running hub was founded again, \
             empty, as happens when all nodes lose their disks. To get the earlier hub back, use `fleetline restore`. To back \
             up the new hub, name another location",
            other.cluster
        )
    } else {
        format!(
            "this location has backups of another hub ({}): give hub {} a directory or prefix of its own",
            other.cluster, new.cluster
        )
    }))
}

/// The groups of all partitions. Devices come first, then topics, then named streams, so that the destination of a route
/// is rarely older than its source in a restore without the second round.
fn partition_groups(metadata: &Metadata) -> BTreeSet<GroupId> {
    let listed = metadata.leaders.iter().map(|(id, ..)| *id);
    (0..metadata.partitions).map(PartitionId).chain(listed).map(GroupId::of_partition).collect()
}

/// Writes the pieces, and then the manifest.
async fn make(
    nodes: &impl Nodes,
    mut target: Target<'_>,
    mut metadata: Metadata,
    mut backup: Backup,
    report: &impl Fn(String),
) -> Result<Made, ArchiveError> {
    // If the manifest is gone, `prune` may have missed the announcement and be removing the pieces.
    if let Some(base) = target.base
        && !matches!(Backup::read(target.store, base.made_ms).await, Ok(Some(_)))
    {
        target.base = None;
    }
    // The control group comes first, because settings refer to what lies in partitions. It is taken again if the hub got
    // more partitions meanwhile.
    let control = loop {
        let control = take(nodes, target, &metadata, GroupId::CONTROL, report).await?;
        let now = with_retries(|| nodes.metadata()).await?;
        if partition_groups(&now).is_subset(&partition_groups(&metadata)) {
            break control;
        }
        metadata = now;
    };
    let metadata = &metadata;
    let others = partition_groups(metadata)
        .into_iter()
        .map(|group| take_or_skip(nodes, target, metadata, group, report));
    let others: Vec<Outcome> = stream::iter(others).buffer_unordered(CONCURRENT_GROUPS).try_collect().await?;
    let mut taken = Vec::from_iter(control);
    for Outcome { group, copy, skipped } in others {
        taken.extend(copy);
        if let Some(skipped) = skipped {
            backup.skip(group, skipped);
        }
    }
    // The first round is a complete backup, which is better than none.
    let second_round = take_again(nodes, target, &taken, &backup.skipped, report).await.unwrap_or_else(|error| {
        report(format!(
            "warning: the second round failed, so a restore can't bring all partitions to one time: {error}"
        ));
        None
    });
    if nodes.metadata().await.is_ok_and(|now| (&now.cluster, now.era) != (&backup.cluster, backup.era)) {
        let text = "the hub was restored or recovered while the backup was being made: make it again";
        return Err(ArchiveError::Unusable(text.to_owned()));
    }
    let mut new_bytes = 0;
    for taken in taken {
        new_bytes += taken.new_bytes;
        backup.etags.extend(confirm(target, &taken).await?);
        backup.groups.insert(taken.group.0, taken.copy);
    }
    if let Some((time_ms, changed)) = second_round {
        let mut groups = BTreeMap::new();
        for taken in changed {
            refuse_gap(target, backup.groups.get(&taken.group.0), &taken)?;
            new_bytes += taken.new_bytes;
            backup.etags.extend(confirm(target, &taken).await?);
            groups.insert(taken.group.0, taken.copy);
        }
        backup.cut = Some(Cut { time_ms, groups });
    }
    backup.write(target.store).await?;
    Ok(Made { backup, new_bytes })
}

/// The second round. Returns the time of the cut, and the groups that have changed since the `first` round. `None` if the
/// nodes don't report their time.
async fn take_again(
    nodes: &impl Nodes,
    target: Target<'_>,
    first: &[Taken],
    skipped: &BTreeMap<u32, SkippedPartition>,
    report: &impl Fn(String),
) -> Result<Option<(u64, Vec<Taken>)>, ArchiveError> {
    let Some(time_ms) = with_retries(|| nodes.time_ms()).await? else { return Ok(None) };
    sleep(TIMESTAMP_PERIOD).await;
    // It also lists the partitions that were created during the first round.
    let metadata = &with_retries(|| nodes.metadata()).await?;
    let target = Target { is_second_round: true, ..target };
    let groups = [GroupId::CONTROL].into_iter().chain(partition_groups(metadata));
    let groups = groups.filter(|group| !skipped.contains_key(&group.0));
    let changes = groups.map(|group| take_changes(nodes, target, metadata, group, first, report));
    let changes: Vec<Option<Taken>> =
        stream::iter(changes).buffer_unordered(CONCURRENT_GROUPS).try_collect().await?;
    Ok(Some((time_ms, changes.into_iter().flatten().collect())))
}

/// Copies what a group has added since the `first` round, as one piece. `None` if it is unchanged or deleted.
async fn take_changes(
    nodes: &impl Nodes,
    target: Target<'_>,
    metadata: &Metadata,
    group: GroupId,
    first: &[Taken],
    report: &impl Fn(String),
) -> Result<Option<Taken>, ArchiveError> {
    let before = first.iter().find(|taken| taken.group == group).map(|taken| &taken.copy);
    let transferred = transfer(nodes, target, metadata, group, before, report).await?;
    let Some((mut copy, new_bytes, _)) = transferred.filter(|(copy, ..)| Some(copy) != before) else {
        return Ok(None);
    };
    copy.pieces = Vec::from_iter(copy.pieces.pop());
    report(format!("{:<14} changed during the backup, {new_bytes} bytes new", target.name(group)));
    Ok(Some(Taken { group, copy, new_bytes, checked: None }))
}

/// Fails unless a group's second copy continues its `first` copy. A group without a first copy needs its whole log.
fn refuse_gap(target: Target<'_>, first: Option<&Copy>, second: &Taken) -> Result<(), ArchiveError> {
    let next = first.map_or(0, |first| first.last + 1);
    if second.copy.pieces.iter().any(|piece| piece.first == next) {
        return Ok(());
    }
    Err(ArchiveError::Unusable(format!(
        "{} has deleted entries that were written during the backup, so a restore couldn't bring it to the same time as \
         the others. Its node has a nearly full disk or was unavailable, or its stream is new: \
         make the backup again",
        target.name(second.group)
    )))
}

/// Confirms that all pieces of a group are there, and that the reused ones haven't changed since they were checked. Returns
/// their ETags.
async fn confirm(target: Target<'_>, taken: &Taken) -> Result<BTreeMap<String, String>, ArchiveError> {
    let listing = Listing::read(target.store, taken.group.0).await?;
    let mut etags = BTreeMap::new();
    for piece in &taken.copy.pieces {
        let etag = listing.etag(piece).ok();
        let checked = taken.checked.as_ref().and_then(|checked| checked.etag(piece).ok());
        // Some object stores list a new object late. There, the answer to its upload has to do.
        let is_missing =
            etag.is_none() && (target.options.check == Check::Content || listing.contains(piece));
        if is_missing || checked.is_some() && checked != etag {
            return Err(ArchiveError::Unusable(format!(
                "{} was changed or removed while the backup was being made: make it again",
                piece.object
            )));
        }
        etags.extend(etag.flatten().map(|etag| (piece.object.clone(), etag.clone())));
    }
    Ok(etags)
}

struct Taken {
    group: GroupId,
    copy: Copy,
    new_bytes: u64,
    /// The files of the group at the time when its earlier pieces were checked.
    checked: Option<Listing>,
}

/// The result of the first round for one partition.
struct Outcome {
    group: GroupId,
    /// `None` if its stream was deleted, or if it was skipped and has no earlier copy.
    copy: Option<Taken>,
    skipped: Option<SkippedPartition>,
}

/// The live nodes that have a replica of a group, with its leader last.
fn holders(metadata: &Metadata, group: GroupId) -> Vec<&NodeInfo> {
    let placed = group.partition().and_then(|id| metadata.leaders.iter().find(|(of, ..)| *of == id));
    let leader = placed.map_or(metadata.control_leader, |(_, leader, _)| *leader);
    // A node can know a new stream before its placement. Then any node may have a replica.
    let holds = |node: &&NodeInfo| {
        placed.is_none_or(|(.., replicas)| replicas.is_empty() || replicas.contains(&node.node))
    };
    let mut nodes: Vec<&NodeInfo> = metadata.nodes.iter().filter(|node| node.alive).filter(holds).collect();
    nodes.sort_by_key(|node| Some(node.node) == leader);
    nodes
}

/// The previous backup's copy of a group, if it is intact.
async fn intact_copy<'a>(
    target: Target<'a>,
    group: GroupId,
    report: &impl Fn(String),
) -> Result<Option<(&'a Copy, Listing)>, ArchiveError> {
    let Some(base) = target.base else { return Ok(None) };
    let Some(copy) = base.groups.get(&group.0) else { return Ok(None) };
    match check_group(target.store, base, group.0, target.options.check).await {
        Ok(listing) => Ok(Some((copy, listing))),
        Err(ArchiveError::Unusable(damage)) => {
            report(format!(
                "warning: {damage}, so {} can't be restored; {} is copied in full",
                base.title(),
                target.name(group)
            ));
            Ok(None)
        }
        Err(error) => Err(error),
    }
}

/// The previous backup's copy of a group, if the new backup can build on it.
async fn reusable<'a>(
    target: Target<'a>,
    group: GroupId,
    report: &impl Fn(String),
) -> Result<Option<(&'a Copy, Listing)>, ArchiveError> {
    let copy = target.base.and_then(|base| base.groups.get(&group.0));
    if target.options.full || copy.is_none_or(|copy| copy.pieces.len() >= PIECES_MAX) {
        return Ok(None);
    }
    intact_copy(target, group, report).await
}

/// Whether a group belongs to a named stream that the cluster no longer lists.
fn is_deleted(metadata: Option<&Metadata>, group: GroupId) -> bool {
    let of_stream = group.partition().filter(|id| id.stream_number().is_some());
    metadata
        .zip(of_stream)
        .is_some_and(|(metadata, id)| metadata.leaders.iter().all(|(listed, ..)| *listed != id))
}

/// Copies a partition, or skips it if it is unavailable and the options allow that.
async fn take_or_skip(
    nodes: &impl Nodes,
    target: Target<'_>,
    metadata: &Metadata,
    group: GroupId,
    report: &impl Fn(String),
) -> Result<Outcome, ArchiveError> {
    let reason = match take(nodes, target, metadata, group, report).await {
        Err(ArchiveError::Cluster(Refusal::Silent(reason))) => reason,
        taken => return Ok(Outcome { group, copy: taken?, skipped: None }),
    };
    let name = target.name(group);
    if !target.options.skip_unavailable {
        let hint =
            format!("hint: {name} is unavailable. To back up the other partitions, add --skip-unavailable");
        return Err(Refusal::Silent(format!("{reason}\n{hint}")).into());
    }
    report(format!("{name:<14} skipped: {reason}"));
    // `take` has reported any damage of a copy that it could have built on.
    let earlier = intact_copy(target, group, &drop).await?;
    let copy = earlier.map(|(copy, listing)| Taken {
        group,
        copy: copy.clone(),
        new_bytes: 0,
        checked: Some(listing),
    });
    let as_of_ms = target.base.filter(|_| copy.is_some()).map(|base| base.time_of(group));
    Ok(Outcome { group, copy, skipped: Some(SkippedPartition { name, as_of_ms }) })
}

/// Copies a group. Returns `None` for a partition of a named stream that was deleted meanwhile.
async fn take(
    nodes: &impl Nodes,
    target: Target<'_>,
    metadata: &Metadata,
    group: GroupId,
    report: &impl Fn(String),
) -> Result<Option<Taken>, ArchiveError> {
    let (before, checked) = reusable(target, group, report).await?.unzip();
    let Some((copy, new_bytes, node)) = transfer(nodes, target, metadata, group, before, report).await?
    else {
        return Ok(None);
    };
    let first = copy.pieces.first().map_or(0, |piece| piece.first);
    let last = copy.last;
    report(format!(
        "{:<14} entries {first} to {last}, {new_bytes} bytes new, from node {}",
        target.name(group),
        node.0
    ));
    Ok(Some(Taken { group, copy, new_bytes, checked }))
}

/// Continues the copy `before` from any node that has the group. Returns the new copy, the bytes that were written, and the
/// node. Returns `None` if the group's stream was deleted.
async fn transfer(
    nodes: &impl Nodes,
    target: Target<'_>,
    metadata: &Metadata,
    group: GroupId,
    before: Option<&Copy>,
    report: &impl Fn(String),
) -> Result<Option<(Copy, u64, NodeId)>, ArchiveError> {
    let mut given_up = None;
    let mut newer = None;
    loop {
        let mut failed = None;
        let mut may_pass = false;
        let mut candidates = holders(newer.as_ref().unwrap_or(metadata), group);
        // Only the node of the first round holds the entries for the second round.
        candidates.sort_by_key(|node| Some(node.node) != target.holds.node_of(group));
        for node in candidates {
            match take_in_fitting_parts(nodes, target, node, group, before, report).await {
                Ok((copy, new_bytes)) => return Ok(Some((copy, new_bytes, node.node))),
                Err(ArchiveError::Cluster(Refusal::Missing)) => may_pass = true,
                Err(ArchiveError::Cluster(refusal)) => {
                    may_pass |= matches!(refusal, Refusal::Silent(_));
                    failed = Some(refusal);
                }
                Err(error) => return Err(error),
            }
        }
        // The metadata can be outdated, so a group is given up only after all nodes were asked for it.
        if failed.is_none() && is_deleted(newer.as_ref(), group) {
            report(format!("{:<14} left out, because its stream was deleted", target.name(group)));
            return Ok(None);
        }
        if failed.is_some() && !may_pass {
            // Deleting a stream breaks the transfers of its partitions.
            may_pass = is_deleted(nodes.metadata().await.ok().as_ref(), group);
        }
        if given_up.is_none() && (may_pass || failed.is_none()) {
            report(format!("{:<14} no node can supply it yet; retrying", target.name(group)));
        }
        // The retry period starts at the first failure, because a transfer may break after an hour.
        let is_late = Instant::now() >= *given_up.get_or_insert_with(|| Instant::now() + RETRY_PERIOD);
        match failed {
            Some(refusal) if is_late || !may_pass => return Err(refusal.into()),
            None if is_late => {
                let reason = format!("{}: no node with a replica answers", target.name(group));
                return Err(Refusal::Silent(reason).into());
            }
            _ => sleep(RETRY_INTERVAL).await,
        }
        newer = nodes.metadata().await.ok().or(newer);
    }
}

/// A broken part is repeated from its start, so a link that keeps breaking may never carry a large part. The piece then starts
/// over with the smallest parts.
async fn take_in_fitting_parts(
    nodes: &impl Nodes,
    target: Target<'_>,
    node: &NodeInfo,
    group: GroupId,
    before: Option<&Copy>,
    report: &impl Fn(String),
) -> Result<(Copy, u64), ArchiveError> {
    match take_from(nodes, target, node, group, before).await {
        Err(ArchiveError::Store(error)) if target.part_bytes > PART_BYTES_MIN && is_link_failure(&error) => {
            report(format!(
                "warning: {} starts over with parts of 8 MiB, which hold 78 GiB at most: {error}",
                target.name(group)
            ));
        }
        taken => return taken,
    }
    take_from(nodes, Target { part_bytes: PART_BYTES_MIN, ..target }, node, group, before).await
}

/// The group's copy, and the bytes that were written for it.
async fn take_from(
    nodes: &impl Nodes,
    target: Target<'_>,
    node: &NodeInfo,
    group: GroupId,
    before: Option<&Copy>,
) -> Result<(Copy, u64), ArchiveError> {
    let after = before.map(Copy::last_id);
    let request = ArchiveRequest { group, after, ..ArchiveRequest::default() };
    let part = nodes.part(node, request.clone()).await?;
    if !target.is_second_round {
        target.holds.add(nodes, node, group, part.last).await;
    }
    if let Some(before) = before.filter(|_| after == Some(part.last)) {
        return Ok((before.clone(), 0));
    }
    let piece_name = if target.is_second_round { names::cut_piece } else { names::piece };
    let object = piece_name(group.0, target.made_ms, node.node.0);
    let first = part.first;
    let last = part.last;
    let kept_from = part.kept_from;
    let mut writer = Writer::begin(target.store, &object, target.key, target.part_bytes).await?;
    if let Err(error) = copy(nodes, target, node, request, part, &mut writer).await {
        writer.give_up().await;
        return Err(error);
    }
    let (bytes, sha256) = writer.end().await?;
    let sealed = target.key.is_some();
    // Earlier pieces are kept if they have no gap, and the log still has some of their entries.
    let follows = before.filter(|before| before.last + 1 == first.0);
    let mut pieces: Vec<Piece> = follows.map(|before| before.pieces.clone()).unwrap_or_default();
    pieces.retain(|piece| piece.last >= kept_from.0 && piece.last >= piece.first);
    pieces.push(Piece { object, first: first.0, last: last.index.0, bytes, sha256, sealed });
    let LogId { term, index } = last;
    Ok((Copy { term: term.0, last: index.0, pieces }, bytes))
}

/// Writes a part and all that follow it.
async fn copy(
    nodes: &impl Nodes,
    target: Target<'_>,
    node: &NodeInfo,
    request: ArchiveRequest,
    mut part: ArchivePiece,
    writer: &mut Writer<'_>,
) -> Result<(), ArchiveError> {
    let id = part.id.clone();
    let mut offset = 0;
    let begun = Instant::now();
    loop {
        if part.is_last {
            return writer.write(&part.bytes).await;
        }
        let again = || nodes.part(node, ArchiveRequest { id: id.clone(), offset, ..request.clone() });
        keeping_export_open(writer.write(&part.bytes), again).await?;
        offset += part.bytes.len() as u64;
        let request = ArchiveRequest { id: id.clone(), offset, ..request.clone() };
        // Waiting is worth as much time as starting over would cost.
        part = next(nodes, target, node, request, begun.elapsed().min(RESUME_PERIOD_MAX)).await?;
    }
}

/// Waits for a write. Meanwhile it keeps requesting the part that is being written, which changes nothing on the node.
async fn keeping_export_open<F: Future<Output = Result<ArchivePiece, Refusal>>>(
    write: impl Future<Output = Result<(), ArchiveError>>,
    request_again: impl Fn() -> F,
) -> Result<(), ArchiveError> {
    let mut write = pin!(write);
    loop {
        if let Ok(written) = timeout(KEEP_ALIVE_INTERVAL, &mut write).await {
            return written;
        }
        if let Err(refusal) = request_again().await {
            tracing::debug!(%refusal, "a node did not keep its export open");
        }
    }
}

/// Requests the next part. The node keeps the export open, so a request without an answer is repeated: once in any case,
/// and then for `retry_period`.
async fn next(
    nodes: &impl Nodes,
    target: Target<'_>,
    node: &NodeInfo,
    request: ArchiveRequest,
    retry_period: Duration,
) -> Result<ArchivePiece, Refusal> {
    let mut given_up = None;
    loop {
        match (nodes.part(node, request.clone()).await, given_up) {
            (Err(Refusal::Silent(_)), None) => given_up = Some(Instant::now() + retry_period),
            (Err(Refusal::Silent(_)), Some(end)) if Instant::now() + RETRY_INTERVAL <= end => {
                sleep(RETRY_INTERVAL).await;
            }
            (Err(Refusal::Missing), _) => {
                return Err(Refusal::Silent(format!(
                    "{}: node {} ended the transfer after {} bytes, because it restarted, gave up the replica, or \
                     deleted the entries by retention",
                    target.name(request.group),
                    node.node.0,
                    request.offset
                )));
            }
            (answer, _) => return answer,
        }
    }
}

#[cfg(test)]
mod tests;
