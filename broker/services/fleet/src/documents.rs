//! The documents of this crate, and how a restore or a recovery treats them.

use fleetline_devices::after_restore::documents::{AfterRestore, DocumentKind};

use crate::{catalog, configurations, firmware, jobs, partition_pass};

/// The kinds of documents that the services of this crate store.
pub const DOCUMENTS: &[DocumentKind] = &[
    catalog::HEADS.after_restore(AfterRestore::Keep),
    // Partitions are restored to different moments, so a pass that is still wanted must run again in full.
    partition_pass::POSITIONS.after_restore(AfterRestore::Delete),
    configurations::CONFIGURATIONS.after_restore(AfterRestore::Keep),
    // The repeated passes correct the devices that wait here.
    configurations::DELAYED.after_restore(AfterRestore::Delete),
    // A job records its era, and is cancelled in a later era.
    jobs::JOBS.after_restore(AfterRestore::Keep),
    firmware::stored_forms::UPDATES.after_restore(AfterRestore::Keep),
    // A rollout records its era, and is paused in a later era.
    firmware::stored_forms::ROLLOUTS.after_restore(AfterRestore::Keep),
    firmware::stored_forms::ROLLOUT_IDS.after_restore(AfterRestore::Keep),
    crate::import_export::JOBS.after_restore(AfterRestore::Keep),
];

#[cfg(test)]
mod samples;

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use fleetline_devices::{Condition, PutDocument};
    use fleetline_runtime::{Codec, Table};
    use fleetline_settings::definitions::fleet::FLEET;
    use serde::de::DeserializeOwned;
    use serde_json::json;

    use super::*;

    fn rewrite<T: DeserializeOwned>(table: Table<T>, key: &str, stored: &str) -> PutDocument {
        let value: T = serde_json::from_str(stored).unwrap();
        table.operation(key, Condition::any(), Some(&value))
    }

    fn assert_round_trip(name: &str, stored: &str) {
        let (kind, key) = name.strip_prefix("fleet/").unwrap().split_once('/').unwrap();
        let bytes = Bytes::from(stored.to_owned());
        let written = match kind {
            "catalog" => rewrite(catalog::HEADS, key, stored),
            "config" => rewrite(configurations::CONFIGURATIONS, key, stored),
            "delayed" => rewrite(configurations::DELAYED, key, stored),
            "job" => rewrite(jobs::JOBS, key, stored),
            "update" => rewrite(firmware::stored_forms::UPDATES, key, stored),
            "rollout" => rewrite(firmware::stored_forms::ROLLOUTS, key, stored),
            "rollout-id" => rewrite(firmware::stored_forms::ROLLOUT_IDS, key, stored),
            "transfer" => rewrite(crate::import_export::JOBS, key, stored),
            "pass" => {
                let position = Codec::<partition_pass::Position>::protobuf().decode(bytes.clone()).unwrap();
                partition_pass::POSITIONS.operation(key, Condition::any(), Some(&position))
            }
            _ => panic!("{name} belongs to no table"),
        };
        assert_eq!((written.name.as_str(), written.value), (name, bytes));
    }

    #[test]
    fn every_kind_of_document_is_pinned() {
        for (name, stored) in samples::DOCUMENTS {
            assert_round_trip(name, stored);
        }
        for kind in DOCUMENTS {
            let has_sample = samples::DOCUMENTS.iter().any(|(name, _)| name.starts_with(kind.prefix));
            assert!(has_sample, "{} has no sample", kind.prefix);
        }
    }

    #[test]
    fn stored_enum_values_are_pinned() {
        for (name, value, others) in [
            ("fleet/job/twin", "cancelled", "completed failed"),
            ("fleet/config/module", "moduleContent", "deviceContent"),
            ("fleet/rollout/r", "stopped", "running paused removing"),
            ("fleet/transfer/t", "cancelled", "enqueued running completed failed"),
            ("fleet/transfer/t", "modules", "check devices"),
        ] {
            let (_, stored) = samples::DOCUMENTS.iter().find(|sample| sample.0 == name).unwrap();
            assert_eq!(stored.matches(value).count(), 1, "{value} in {name}");
            for other in others.split(' ') {
                assert_round_trip(name, &stored.replace(value, other));
            }
        }
    }

    #[test]
    fn the_setting_is_pinned() {
        let (_, stored) = *samples::SETTINGS.iter().find(|sample| sample.0 == FLEET.name).unwrap();
        let written = json!(FLEET.decode(stored.as_bytes()).unwrap()).to_string();
        assert_eq!(written, stored);
    }
}
