//! The documents of monitors, and how a restore or a recovery treats them.

use std::collections::BTreeMap;

use bytes::Bytes;
use fleetline_devices::after_restore::documents::{AfterRestore, DocumentKind, Offsets};
use fleetline_runtime::{Codec, Table};
use fleetline_types::PartitionId;
use serde::{Deserialize, Serialize};

use crate::alarm::Alarm;
use crate::rules::RuleVersion;
use crate::timeline::Timeline;

/// Each partition has one head, whose key is [`HEAD_KEY`].
pub(crate) const HEADS: Table<Head> = Table::new("monitor/head/", Codec::json()).ignoring_undecodable();
pub(crate) const HEAD_KEY: &str = "devices";
/// The incidents of a partition's devices, by their IDs.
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
}

/// Messages may have been lost, so the time until the hub is resumed is an outage.
fn restore_head(stored: &Bytes, partition: PartitionId, offsets: &dyn Offsets) -> Option<Bytes> {
    let codec = Codec::<Head>::json();
    let mut head = codec.decode(stored.clone()).ok()?;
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
