//! Reports streams whose retention size deletes records before their time, and streams that the upgrade has given a size.

use std::collections::BTreeMap;

use fleetline_cluster::placement::NodeSpace;
use fleetline_cluster::retention_size::has_reached;
use fleetline_health::{Finding, State};
use fleetline_partition::{CompactionPolicy, RetentionPolicy};
use fleetline_types::streams::NamedStream;
use fleetline_types::{NodeId, TimestampMs};

use crate::control_group::Control;
use crate::replicas::LocalReplicas;

/// The partitions that share a retention.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Subject<'a> {
    Devices,
    Topics,
    Stream(&'a str),
}

/// The issues of the partitions that this node leads. `space` is its own report.
pub(crate) fn findings(
    hosting: &LocalReplicas,
    control: &Control,
    space: Option<&NodeSpace>,
    node: NodeId,
    now: TimestampMs,
) -> Vec<Finding> {
    let (streams, hub, level) =
        (control.streams(), control.retention(), control.view().settings.feature_level);
    let mut shortest: BTreeMap<Subject<'_>, (u64, RetentionPolicy)> = BTreeMap::new();
    for partition in hosting.all().into_iter().filter(|partition| partition.group().is_leader()) {
        let (id, head) = (partition.id(), partition.head());
        let (subject, policy) = match streams.of_partition(id) {
            Some(stream) => (
                Subject::Stream(&stream.name),
                CompactionPolicy::new(&streams, stream, hub, level).trimming(),
            ),
            None if id.is_of_devices() => (Subject::Devices, Some(hub)),
            None => (Subject::Topics, id.number_of_topics().map(|_| hub)),
        };
        // Entries without records count toward the size too.
        let used =
            space.and_then(|space| space.log_bytes.get(&id)).map_or(head.stored_bytes(), |bytes| *bytes);
        if let Some(policy) = policy
            && head.start.0 > 0
            && has_reached(used, policy.bytes)
            && let Some(oldest) = partition.oldest_enqueued()
        {
            let kept_ms = now.0.saturating_sub(oldest.0);
            let known = shortest.entry(subject).or_insert((kept_ms, policy));
            known.0 = known.0.min(kept_ms);
        }
    }
    let shortened =
        shortest.into_iter().filter_map(|(subject, (kept_ms, policy))| shortened(subject, kept_ms, policy));
    let of_node = shortened.map(|issue| Finding { node: Some(node.0), ..issue });
    of_node.chain(streams.with_adopted_size().map(adopted)).collect()
}

fn shortened(subject: Subject<'_>, kept_ms: u64, policy: RetentionPolicy) -> Option<Finding> {
    let time_ms = u64::try_from(policy.time.as_millis()).unwrap_or(u64::MAX);
    if kept_ms >= time_ms - time_ms / 10 {
        return None;
    }
    let for_hub = "to keep more, enlarge the disks, and raise the size if you have set it; or set the time that you need with \
                   `fleetline hub settings set retention retentionMs=TIME`";
    let (name, todo) = match subject {
        Subject::Devices => ("the device stream".to_owned(), for_hub.to_owned()),
        Subject::Topics => ("the MQTT topics".to_owned(), for_hub.to_owned()),
        Subject::Stream(name) => (
            format!("the stream {name}"),
            format!("raise its size, or set the time that you need, with `fleetline stream update {name}`"),
        ),
    };
    let what = format!(
        "a partition of {name} keeps {} instead of {}, because it has reached the retention size of {} MiB",
        spell(kept_ms),
        spell(time_ms),
        policy.bytes >> 20
    );
    Some(Finding { subject: name, ..Finding::new("retention-shortened", State::Notice, what, todo) })
}

fn adopted(stream: &NamedStream) -> Finding {
    let (name, mib) = (&stream.name, stream.retention.bytes.unwrap_or_default() >> 20);
    let what = format!(
        "the stream {name} was at the hub's retention size during the upgrade, so it still deletes records at {mib} MiB per \
         partition, even before its retention time"
    );
    let todo = format!(
        "confirm or raise that size with `fleetline stream update {name} --retention-bytes {mib}MiB`"
    );
    Finding { subject: name.clone(), ..Finding::new("stream-size-adopted", State::Degraded, what, todo) }
}

/// A duration in the largest unit that it has twice.
fn spell(ms: u64) -> String {
    let units = [(86_400_000, "days"), (3_600_000, "hours"), (60_000, "minutes")];
    let (unit_ms, unit) =
        units.into_iter().find(|(unit_ms, _)| ms >= 2 * unit_ms).unwrap_or((1000, "seconds"));
    format!("{} {unit}", ms / unit_ms)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn the_notice_names_the_time_that_is_left() {
        let policy = RetentionPolicy { time: Duration::from_hours(90 * 24), bytes: 320 << 20 };
        assert_eq!(shortened(Subject::Devices, 89 * 86_400_000, policy), None);
        let issue = shortened(Subject::Stream("alarms"), 30 * 3_600_000, policy).unwrap();
        assert!(issue.is_notice() && issue.todo.contains("stream update alarms"), "{issue:?}");
        assert_eq!(
            issue.what,
            "a partition of the stream alarms keeps 30 hours instead of 90 days, because it has reached the retention size of 320 MiB"
        );
    }
}
