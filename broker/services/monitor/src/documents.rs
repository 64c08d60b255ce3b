//! The documents of monitors, and how a restore or a recovery treats them.

use std::collections::BTreeMap;

use bytes::Bytes;
use fleetline_devices::after_restore::documents::{AfterRestore, DocumentKind, Offsets};
use fleetline_runtime::{Codec, Table};
use fleetline_types::PartitionId;
use serde::{Deserialize, Serialize};

use crate::alarm::Alarm;
use crate::rules::{Count, RuleVersion};
use crate::timeline::Timeline;

/// Each monitor has one head, whose key is its [`head_key`].
pub(crate) const HEADS: Table<Head> = Table::new("monitor/head/", Codec::json()).ignoring_undecodable();
/// The incidents, by their IDs. An ID starts with the number of the partition that its monitor reads, and a dash.
pub(crate) const ALARMS: Table<Alarm> = Table::new("monitor/alarm/", Codec::json()).ignoring_undecodable();

/// The kinds of documents that this crate stores.
pub const DOCUMENTS: &[DocumentKind] =
    &[HEADS.after_restore(AfterRestore::Rewrite(restore_head)), ALARMS.after_restore(AfterRestore::Keep)];

/// Where a monitor continues. Every entry of the monitor is guarded by a compare-and-set on this document.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct Head {
    /// The first record that the stored incidents don't reflect.
    pub(crate) next: u64,
    /// The first record whose time may not be stored as activity. It is at most `next`.
    pub(crate) activity_from: u64,
    /// The clock when the head was written.
    pub(crate) saved_ms: u64,
    /// The version of the setting that `rules` come from.
    pub(crate) setting_version: u64,
    pub(crate) rules: BTreeMap<String, RuleVersion>,
    pub(crate) timeline: Timeline,
    /// The number of the topic partition that the offsets belong to.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) topics: Option<u32>,
    /// If the incidents reflect a part of the record `next`: the rule and the index of the first reading that they don't reflect.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) next_reading: Option<(String, u32)>,
    /// The messages before `next`, by rule.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) counts: BTreeMap<String, Count>,
}

/// The key of the head of the monitor that reads this partition.
pub(crate) fn head_key(partition: PartitionId) -> String {
    partition.number_of_topics().map_or_else(|| "devices".to_owned(), |number| format!("topics-{number}"))
}

/// Messages may have been lost, so the time until the hub is resumed is an outage.
fn restore_head(stored: &Bytes, partition: PartitionId, offsets: &dyn Offsets) -> Option<Bytes> {
    let codec = Codec::<Head>::json();
    let mut head = codec.decode(stored.clone()).ok()?;
    let partition = head.topics.map_or(partition, PartitionId::of_topics);
    head.next = offsets.position(partition.0, head.next);
    head.activity_from = offsets.position(partition.0, head.activity_from).min(head.next);
    head.timeline.suspend();
    Some(codec.encode(&head))
}

#[cfg(test)]
pub(crate) mod samples;

#[cfg(test)]
mod tests {
    use fleetline_devices::Condition;
    use serde::de::DeserializeOwned;

    use super::*;

    fn assert_round_trip<T: DeserializeOwned>(table: Table<T>, name: &str, stored: &str) {
        let key = name.rsplit('/').next().unwrap();
        let written = table.operation(key, Condition::any(), Some(&serde_json::from_str(stored).unwrap()));
        assert_eq!((written.name.as_str(), &written.value[..]), (name, stored.as_bytes()));
    }

    #[test]
    fn every_kind_of_document_is_pinned() {
        let (head, alarm) = (samples::DOCUMENTS[0], samples::DOCUMENTS[1]);
        assert_round_trip(HEADS, head.0, head.1);
        assert_round_trip(HEADS, samples::DOCUMENTS[2].0, samples::DOCUMENTS[2].1);
        assert_round_trip(ALARMS, samples::DOCUMENTS[3].0, samples::DOCUMENTS[3].1);
        let mutes: Vec<crate::mutes::Mute> = serde_json::from_str(samples::SETTINGS[1].1).unwrap();
        assert_eq!((crate::MUTES_SETTING, &*serde_json::to_string(&mutes).unwrap()), samples::SETTINGS[1]);
        for (value, all) in [
            ("threshold", "threshold silence manual"),
            ("critical", "warning info"),
            ("resolved", "manual ruleRemoved deviceDeleted deviceDisabled deviceUntargeted"),
        ] {
            assert!(alarm.1.contains(value));
            all.split(' ')
                .for_each(|other| assert_round_trip(ALARMS, alarm.0, &alarm.1.replace(value, other)));
        }
    }
}
