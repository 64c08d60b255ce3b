//! The sources of records that a workflow's triggers read, and where it begins in each.
//!
//! Invariant: while a workflow has positions and a trigger on a source, no change of its triggers or connections makes that
//! source's start later.
//!
//! Not here: the checkpoints, which take over once a partition's reader has started (`engine::triggers`).

use fleetline_types::PartitionId;
use fleetline_workflow::connectors::HubTrigger;
use fleetline_workflow::{Trigger, TriggerKind};
use serde::{Deserialize, Serialize};

/// The partitions of devices, those of MQTT topics, or a named stream. A workflow's triggers on one source share a position.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub(crate) struct Source(String);

impl Source {
    /// The source that a partition of devices or topics belongs to.
    pub(crate) fn of_partition(partition: PartitionId) -> Source {
        Source::of_hub(partition.number_of_topics().is_some())
    }

    pub(crate) fn of_stream(name: &str) -> Source {
        Source(format!("stream/{}", name.to_ascii_lowercase()))
    }

    pub(super) fn is_of_topics(&self) -> bool {
        *self == Source::of_hub(true)
    }

    fn of_hub(has_topics: bool) -> Source {
        Source(if has_topics { "topics" } else { "devices" }.to_owned())
    }
}

/// Where a workflow begins in a source.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct SourceStart {
    /// When this start was set. A checkpoint belongs to one such time.
    pub(crate) since_ms: u64,
    /// The time of the first record, if that isn't `since_ms`.
    pub(crate) from_ms: Option<u64>,
}

impl SourceStart {
    /// The time from which a partition without a checkpoint is read.
    pub(crate) fn first_ms(self) -> u64 {
        self.from_ms.unwrap_or(self.since_ms)
    }
}

/// The records that a trigger reads.
#[derive(PartialEq)]
pub(super) struct Reading {
    pub(super) source: Source,
    kind: HubTrigger,
}

impl Reading {
    /// `stream` is the named stream that the trigger's connection gives it.
    pub(super) fn of(trigger: &Trigger, stream: Option<&str>) -> Option<Reading> {
        let kind = kind_of_records(&trigger.kind)?;
        let source =
            stream.map_or_else(|| Source::of_hub(kind == HubTrigger::MqttMessage), Source::of_stream);
        Some(Reading { source, kind })
    }
}

/// The kind of records that a trigger reads.
pub(crate) fn kind_of_records(kind: &TriggerKind) -> Option<HubTrigger> {
    match kind {
        TriggerKind::Hub { trigger, .. } => Some(*trigger),
        TriggerKind::Stream { .. } => Some(HubTrigger::Telemetry),
        _ => None,
    }
}
