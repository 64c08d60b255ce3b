//! The documents of the service.
//!
//! All but the tickets and the fences are stored as JSON under the lower-case registration ID, in the partition of that key. A device with the
//! same ID is in the same partition, so its identity and its record can change in one log entry.

use bytes::Bytes;
use fleetline_devices::after_restore::documents::{AfterRestore, DocumentKind, Offsets};
use fleetline_devices::{Parcel, TICKETS_PREFIX};
use fleetline_dps::enrollment::{Enrollment, InitialTwin, ProvisioningStatus};
use fleetline_dps::registration::{Operation, RegistrationState, Status};
use fleetline_hub::provisioning::REGISTRATIONS_PREFIX;
use fleetline_runtime::{Codec, Table};
use fleetline_types::{PartitionId, partition_of_key};
use serde::{Deserialize, Serialize};

use crate::Provisioning;

pub(crate) const ENROLLMENTS: Table<Enrollment> = Table::new("dps/e/", Codec::json());
pub(crate) const RECORDS: Table<Record> = Table::new(REGISTRATIONS_PREFIX, Codec::json());
/// The last result that differs from the record.
pub(crate) const RESULTS: Table<Recent<Operation>> = Table::new("dps/o/", Codec::json());
/// The storage root key that a TPM has sent for its last challenge.
pub(crate) const ROOT_KEYS: Table<Recent<String>> = Table::new("dps/t/", Codec::json());
/// The tickets of handovers, under the device ID and the ticket's name, in the device's partition. A ticket is empty, or holds
/// a parcel or a receipt.
pub(crate) const TICKETS: Table<Bytes> = Table::new(TICKETS_PREFIX, Codec::RAW);
/// At most one empty document in each partition: see `allocation::fence`.
pub(crate) const FENCES: Table<Bytes> = Table::new("dps/f/", Codec::RAW);

const HOUR_MS: u64 = 3_600_000;

/// All kinds of documents that this crate writes.
pub const DOCUMENTS: &[DocumentKind] = &[
    ENROLLMENTS.after_restore(AfterRestore::FollowNewerAndAdopt(follow_newer, adopt_newer)),
    RECORDS.after_restore(AfterRestore::Keep),
    RESULTS.after_restore(AfterRestore::Delete),
    ROOT_KEYS.after_restore(AfterRestore::Delete),
    TICKETS.after_restore(AfterRestore::Rewrite(disable_parcel)),
    FENCES.after_restore(AfterRestore::Delete),
];

/// A value that is needed only between two requests of a device.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Recent<T> {
    /// When it was written.
    pub(crate) at_ms: u64,
    pub(crate) value: T,
}

impl<T> Recent<T> {
    /// Whether an equal value needn't be written again. The document then outlasts a TPM's challenge.
    pub(crate) fn is_fresh(&self, now_ms: u64) -> bool {
        now_ms.saturating_sub(self.at_ms) < HOUR_MS
    }

    pub(crate) fn has_expired(&self, now_ms: u64) -> bool {
        now_ms.saturating_sub(self.at_ms) > 4 * HOUR_MS
    }
}

/// A device's last registration that changed something.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Record {
    pub(crate) operation_id: String,
    pub(crate) state: RegistrationState,
    /// A move that has begun and isn't finished. `state` still describes the previous registration.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) moving: Option<Move>,
}

impl Record {
    /// The remainder of a deleted registration whose device is in a linked hub. It tells the next move where the data is.
    pub(crate) fn deleted(&self) -> Record {
        let RegistrationState { registration_id, assigned_hub, device_id, .. } = self.state.clone();
        let state =
            RegistrationState { registration_id, assigned_hub, device_id, ..RegistrationState::default() };
        Record { state, ..Record::default() }
    }

    /// Whether this is the result of [`Record::deleted`], which no caller may see.
    pub(crate) fn is_deleted(&self) -> bool {
        self.state.status == Status::Unassigned && self.state.assigned_hub.is_some()
    }

    pub(crate) fn has_handover(&self) -> bool {
        self.moving.as_ref().is_some_and(|plan| plan.handover.is_some())
    }
}

/// The move of a device into a hub.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Move {
    /// The identity to delete, if the device had an identity in another hub.
    pub(crate) from: Option<Place>,
    pub(crate) to: Place,
    /// The twin of the new identity, unless the old twin migrates.
    pub(crate) twin: InitialTwin,
    pub(crate) migrates: bool,
    /// Set if both hubs support handovers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) handover: Option<Handover>,
}

/// The progress of a move between two Fleetline hubs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Handover {
    /// The start of the tickets' names.
    pub(crate) id: String,
    /// The versions of the tickets in the old and in the new hub, once they are reserved.
    pub(crate) tickets: Option<[u64; 2]>,
}

/// An identity in some hub.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Place {
    /// The host of a linked hub; `None` for this hub.
    pub(crate) hub: Option<String>,
    pub(crate) device_id: String,
}

impl Provisioning {
    /// The partition and the key of the documents for a registration ID.
    pub(crate) fn locate(&self, registration_id: &str) -> (PartitionId, String) {
        let key = registration_id.to_ascii_lowercase();
        (self.partition_of(&key), key)
    }

    pub(crate) fn partition_of(&self, key: &str) -> PartitionId {
        partition_of_key(key.as_bytes(), self.devices.partitions())
    }
}

fn disable_parcel(ticket: &Bytes, _: PartitionId, _: &dyn Offsets) -> Option<Bytes> {
    Some(Parcel::with_device(ticket)?.after_restore().to_bytes())
}

/// A restore must not bring back a credential that was revoked after the restored backup.
fn follow_newer(restored: &Bytes, newer: Option<&Bytes>) -> Option<(Bytes, &'static str)> {
    let codec = Codec::<Enrollment>::json();
    let restored = codec.decode(restored.clone()).ok()?;
    let newer = newer.and_then(|newer| codec.decode(newer.clone()).ok());
    let mut kept = restored.clone();
    if newer.as_ref().is_none_or(|newer| !newer.is_enabled()) {
        kept.provisioning_status = Some(ProvisioningStatus::Disabled);
    }
    let explanation = match newer {
        Some(newer) => {
            kept.attestation = newer.attestation;
            "this enrollment was changed after the restored backup: it keeps its newer credentials, and stays disabled if it was"
        }
        None => "this enrollment was deleted after the restored backup, and is disabled",
    };
    (kept != restored).then(|| (codec.encode(&kept), explanation))
}

/// An individual enrollment keeps the groups from admitting its ID. That must still hold after a restore to an earlier time.
fn adopt_newer(newer: &Bytes) -> Option<(Bytes, &'static str)> {
    let codec = Codec::<Enrollment>::json();
    let mut enrollment = codec.decode(newer.clone()).ok()?;
    enrollment.provisioning_status = Some(ProvisioningStatus::Disabled);
    Some((
        codec.encode(&enrollment),
        "this enrollment was created after the restored backup, and is disabled",
    ))
}

#[cfg(test)]
mod samples;

#[cfg(test)]
mod tests {
    use fleetline_devices::Condition;
    use fleetline_settings::definitions::issuers::ISSUERS;
    use fleetline_settings::definitions::linked_hubs::LINKED_HUBS;
    use fleetline_settings::definitions::provisioning::PROVISIONING;
    use serde_json::json;

    use super::*;
    use crate::enrollment_groups;

    const ENROLLMENT: &str = concat!(
        r#"{"registrationId":"D","attestation":{"type":"symmetricKey","symmetricKey":{"primaryKey":"b2xk","secondaryKey":"dHdv"}},"#,
        r#""capabilities":{"iotEdge":false},"initialTwin":{"tags":{"a":1},"properties":{"desired":{}}},"#,
        r#""provisioningStatus":"enabled","reprovisionPolicy":{"updateHubAssignment":true,"migrateDeviceData":true},"etag":"e"}"#,
    );
    const RECORD: &str = concat!(
        r#"{"operationId":"o","state":{"registrationId":"D","assignedHub":"h","deviceId":"D","status":"assigned","#,
        r#""substatus":"initialAssignment","etag":"e","symmetricKey":{"enrollmentGroupId":"g"}}}"#,
    );

    #[test]
    fn stored_forms_are_pinned() {
        let enrollment: Enrollment = serde_json::from_str(ENROLLMENT).unwrap();
        assert_eq!(Codec::json().encode(&enrollment), ENROLLMENT);
        let record: Record = serde_json::from_str(RECORD).unwrap();
        assert_eq!((record.state.group(), Codec::json().encode(&record)), (Some("g"), Bytes::from(RECORD)));
    }

    #[test]
    fn the_stored_form_of_a_move_is_pinned() {
        let stored = concat!(
            r#"{"operationId":"","state":{"registrationId":"D","status":"unassigned"},"moving":{"from":{"hub":null,"deviceId":"D"},"#,
            r#""to":{"hub":"h","deviceId":"D"},"twin":{"tags":{},"properties":{"desired":{"a":1}}},"migrates":true}}"#,
        );
        assert_eq!(Codec::json().encode(&serde_json::from_str::<Record>(stored).unwrap()), stored);
    }

    fn sample(name: &str) -> &'static str {
        samples::DOCUMENTS.iter().chain(samples::SETTINGS).find(|sample| sample.0 == name).unwrap().1
    }

    fn assert_round_trip(name: &str, stored: &str) {
        let written = if let Some(key) = name.strip_prefix("dps/e/") {
            let enrollment: Enrollment = serde_json::from_str(stored).unwrap();
            ENROLLMENTS.operation(key, Condition::any(), Some(&enrollment))
        } else if let Some(key) = name.strip_prefix("dps/o/") {
            RESULTS.operation(key, Condition::any(), Some(&serde_json::from_str(stored).unwrap()))
        } else if let Some(key) = name.strip_prefix("dps/t/") {
            ROOT_KEYS.operation(key, Condition::any(), Some(&serde_json::from_str(stored).unwrap()))
        } else {
            let record: Record = serde_json::from_str(stored).unwrap();
            RECORDS.operation(name.strip_prefix("dps/r/").unwrap(), Condition::any(), Some(&record))
        };
        assert_eq!((written.name.as_str(), written.value), (name, Bytes::from(stored.to_owned())));
    }

    #[test]
    fn every_field_and_enum_value_is_pinned() {
        for (name, stored) in samples::DOCUMENTS {
            assert_round_trip(name, stored);
        }
        for (name, field, value, others) in [
            ("dps/e/d", "type", "x509", "tpm symmetricKey"),
            ("dps/e/d", "allocationPolicy", "custom", "hashed geoLatency static"),
            ("dps/r/d", "status", "failed", "unassigned assigning assigned disabled"),
            ("dps/r/d", "substatus", "deviceDataReset", "initialAssignment deviceDataMigrated"),
        ] {
            let member = |value: &str| format!(r#""{field}":"{value}""#);
            assert!(sample(name).contains(&member(value)), "{field} in {name}");
            for other in others.split(' ') {
                assert_round_trip(name, &sample(name).replace(&member(value), &member(other)));
            }
        }
    }

    #[test]
    fn settings_are_pinned() {
        let stored = |name: &str| sample(name).as_bytes();
        for (name, value) in [
            (PROVISIONING.name, json!(PROVISIONING.decode(stored(PROVISIONING.name)).unwrap())),
            (
                enrollment_groups::SETTING,
                json!(enrollment_groups::decode(stored(enrollment_groups::SETTING)).unwrap()),
            ),
            (ISSUERS.name, json!(ISSUERS.decode(stored(ISSUERS.name)).unwrap())),
            (LINKED_HUBS.name, json!(LINKED_HUBS.decode(stored(LINKED_HUBS.name)).unwrap())),
        ] {
            assert_eq!(value.to_string(), sample(name));
        }
    }

    #[test]
    fn a_restore_keeps_newer_revocations() {
        let after = |restored: &str, newer: Option<&str>| {
            let newer = newer.map(|newer| Bytes::from(newer.to_owned()));
            follow_newer(&Bytes::from(restored.to_owned()), newer.as_ref()).map(|(value, _)| value)
        };
        let disabled = ENROLLMENT.replace("enabled", "disabled");
        let rekeyed = ENROLLMENT.replace("b2xk", "bmV3");
        assert_eq!(after(ENROLLMENT, None).unwrap(), disabled);
        assert_eq!(adopt_newer(&Bytes::from(ENROLLMENT)).unwrap().0, disabled);
        assert_eq!(after(ENROLLMENT, Some(&disabled)).unwrap(), disabled);
        assert_eq!(after(ENROLLMENT, Some(&rekeyed)).unwrap(), rekeyed);
        assert_eq!(after(&disabled, Some(ENROLLMENT)), None);
        assert_eq!(after(ENROLLMENT, Some(&ENROLLMENT.replace("\"a\":1", "\"a\":2"))), None);
    }
}
