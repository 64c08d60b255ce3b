//! Consumer groups: their offset and lag in each partition, and their members.

use std::collections::{BTreeMap, BTreeSet};

use fleetline_hub::http::rest::RestRequest;
use fleetline_hub::stream::{CheckpointInfo, GroupDescription, ReadFrom};
use fleetline_runtime::lag::Lag;
use fleetline_types::PartitionId;
use fleetline_types::streams::{group_of_start_marker, is_hub_group};
use serde_json::{Value, json};

use super::concurrent::within;
use crate::console::Console;
use crate::limits::{COUNTS_WAIT, GROUPS_MAX};

/// The most checkpoints that one request reads. Each read costs the leader a read barrier.
const CHECKPOINTS_MAX: usize = 512;

/// `GET groups?group=`: the groups that have a checkpoint, or only the named group.
///
/// `names` lists all groups, and `groups` describes as many as the limits allow. A partition that doesn't answer is named
/// in `missingPartitions`, and the total lag of its groups is null. Only a named group has `lagAgeMs`, because that costs a read in each partition.
pub(crate) async fn get(console: &Console, call: &RestRequest) -> Value {
    let partitions: Vec<PartitionId> = (0..console.devices.partitions()).map(PartitionId).collect();
    let lists = within(partitions.clone(), COUNTS_WAIT, |id| async move {
        Some((id, console.hub.group_list(id).await.ok()?))
    });
    let lists: BTreeMap<PartitionId, _> = lists.await.into_iter().flatten().collect();
    let missing: Vec<u32> = partitions.iter().filter(|id| !lists.contains_key(*id)).map(|id| id.0).collect();
    let mut all: BTreeSet<String> = lists.into_values().flatten().collect();
    all.retain(|name| group_of_start_marker(name).is_none());
    let only = call.query.form("group");
    let names: Vec<&String> =
        all.iter().filter(|name| only.is_none_or(|only| only == name.as_str())).collect();
    let asked = names.len().min(GROUPS_MAX) * partitions.len();
    let more = names.len() > GROUPS_MAX || asked > CHECKPOINTS_MAX;
    let names: Vec<String> = names.into_iter().take(GROUPS_MAX).cloned().collect();
    let (checkpoints, members) = futures::join!(
        checkpoints(console, &names, &partitions, only.is_some()),
        descriptions(console, &names)
    );
    let groups = names.iter().map(|name| {
        let of_group = checkpoints.iter().filter(|(found, ..)| found == name);
        let is_whole = of_group.clone().count() == partitions.len();
        // Partitions that the group has never claimed are left out.
        let claimed = of_group.filter(|(_, _, info, _)| info.epoch > 0 || info.next.is_some());
        let rows: Vec<Value> =
            claimed.clone().map(|(_, partition, info, lag)| row(*partition, info, lag.records())).collect();
        let lag = is_whole.then(|| claimed.map(|(.., lag)| *lag).sum::<Lag>());
        json!({
            "group": name,
            "internal": is_hub_group(name),
            "lag": lag.map(|lag| lag.records()),
            "lagAgeMs": lag.and_then(|lag| lag.age_ms(console.devices.now_ms())),
            "partitions": rows,
            "state": members.get(name).map(description),
        })
    });
    json!({ "groups": groups.collect::<Vec<_>>(), "names": all, "more": more, "missingPartitions": missing })
}

/// A group's checkpoint in a partition, and its lag.
type Checkpoint = (String, PartitionId, CheckpointInfo, Lag);

async fn checkpoints(
    console: &Console,
    names: &[String],
    partitions: &[PartitionId],
    with_age: bool,
) -> Vec<Checkpoint> {
    let pairs = names.iter().flat_map(|name| partitions.iter().map(move |id| (name.clone(), *id)));
    let found = within(pairs.take(CHECKPOINTS_MAX).collect(), COUNTS_WAIT, |(name, id)| async move {
        let info = console.hub.checkpoint_read(id, &name).await.ok()?;
        let next = match info.next {
            Some(next) => next,
            None => console.hub.resolve(id, ReadFrom::Earliest).await.ok()?,
        };
        let unread = next..info.high_watermark;
        let lag = if with_age {
            Lag::within(&*console.hub, id, unread).await.ok()?
        } else {
            Lag { waiting: console.hub.count_records(id, unread).await.ok()?, ..Lag::default() }
        };
        Some((name, id, info, lag))
    });
    let mut found: Vec<Checkpoint> = found.await.into_iter().flatten().collect();
    found.sort_unstable_by(|a, b| (&a.0, a.1).cmp(&(&b.0, b.1)));
    found
}

async fn descriptions(console: &Console, names: &[String]) -> BTreeMap<String, GroupDescription> {
    let found = within(names.to_vec(), COUNTS_WAIT, |name| async move {
        let description = console.hub.group_describe(&name).await.ok()?;
        Some((name, description))
    });
    found.await.into_iter().flatten().collect()
}

fn row(partition: PartitionId, info: &CheckpointInfo, lag: u64) -> Value {
    json!({
        "partition": partition.0,
        "next": info.next.map(|next| next.0),
        "end": info.high_watermark.0,
        "lag": lag,
        "epoch": info.epoch,
    })
}

fn description(group: &GroupDescription) -> Value {
    let members = group.members.iter().map(|(_, name, owned)| {
        json!({ "name": name, "partitions": owned.iter().map(|id| id.0).collect::<Vec<_>>() })
    });
    json!({ "generation": group.generation, "members": members.collect::<Vec<_>>() })
}
