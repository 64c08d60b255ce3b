//! Decides whether a device command may use the reserve of a full disk.
//!
//! The leader asks only after its log has refused a command as ordinary data. The answer follows from the command and the stored
//! rows, so it doesn't depend on the route or the release that has sent the command.
//!
//! Invariant: no command that creates an identity, adds to a twin, sends a message or stores a user's document uses the reserve.
//!
//! Not here: the sizes of the reserve's parts (`storage/log`), and the commits of workflow runs.

use fleetline_state::StateError;
use prost::Message;
use serde_json::Value;

use crate::command::{Configure, DeviceCommand, Op, PutDevice};
use crate::credential_documents::{ENROLLMENTS, MQTT_CLIENTS};
use crate::document::PutDocument;
use crate::query::DeviceQuery;
use crate::rows::{AuthKind, AuthRow};

/// The documents that grant access or keep work running. A change of an existing document can revoke or stop that.
const CONTROLS: [&str; 6] =
    [MQTT_CLIENTS, ENROLLMENTS, "fleet/config/", "fleet/job/", "fleet/rollout/", "fleet/transfer/"];
/// The bytes by which such a document may grow, for an outcome, a new password or a deny rule.
const GROWTH_MAX: usize = 512;
/// The small documents that are written along with a change of a credential or of a control.
const BOOKKEEPING: [&str; 4] = ["fleet/catalog/", "mqtt/changed-clients", "apply/lease", "apply/created/"];
/// The records that the hub's own readers have missed.
const LOSSES: &str = "losses/";
/// The positions of the passes of jobs and rollouts.
const PASSES: &str = "fleet/pass/";

/// The one field of a pass's position that matters here.
#[derive(Message)]
struct PassPosition {
    #[prost(bool, tag = "4")]
    stopped: bool,
}

/// How urgent a command is on a full disk, in ascending order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Urgency {
    /// It waits until there is space.
    Data,
    /// It follows up on a revocation or a stop, or a device can cause it. It must leave room for revocations.
    FollowUp,
    /// It revokes access, or stops work.
    Revocation,
}

impl DeviceCommand {
    /// The command's urgency. A bulk is as urgent as its least urgent change.
    ///
    /// # Errors
    /// A row can't be read.
    pub fn urgency(&self, query: DeviceQuery<'_>) -> Result<Urgency, StateError> {
        self.op.as_ref().map_or(Ok(Urgency::Data), |op| of_op(op, query))
    }
}

fn of_op(op: &Op, query: DeviceQuery<'_>) -> Result<Urgency, StateError> {
    Ok(match op {
        Op::PutDevice(put) => of_identity(put, query)?,
        Op::ImportDevice(import) if import.reported.is_empty() => of_identity(&import.update(), query)?,
        Op::DeleteDevice(delete) if query.device(&delete.key)?.is_some() => Urgency::Revocation,
        Op::PurgeCommands(purge) if query.command_count(&purge.key)? > 0 => Urgency::Revocation,
        Op::DeleteDevice(_) | Op::PurgeCommands(_) => Urgency::FollowUp,
        // The end of a revoked gateway's session.
        Op::CloseSession(close) if close.fence && close.graceful => Urgency::FollowUp,
        Op::Configure(configure) if only_withdraws(configure) => Urgency::FollowUp,
        Op::SetUpdateToken(set) if set.hash.is_empty() => Urgency::Revocation,
        Op::PutDocument(put) => of_document(put, query)?,
        Op::Bulk(_) | Op::GuardedBulk(_) => {
            let items = op.items().iter().filter_map(|item| item.op.as_ref());
            let all: Vec<Urgency> = items.map(|op| of_op(op, query)).collect::<Result<_, _>>()?;
            all.into_iter().min().unwrap_or(Urgency::Data)
        }
        _ => Urgency::Data,
    })
}

fn of_identity(put: &PutDevice, query: DeviceQuery<'_>) -> Result<Urgency, StateError> {
    let has_twin = [&put.tags, &put.desired].iter().any(|part| part.len() > "{}".len());
    let Some(stored) = query.device(&put.key)?.filter(|_| !has_twin) else { return Ok(Urgency::Data) };
    let (old, new) = (&stored.spec, put.spec_after(&stored.spec));
    let leaves_gateway = old.parent_scopes.iter().any(|scope| !new.parent_scopes.contains(scope))
        || (!old.edge && !old.device_scope.is_empty() && old.device_scope != new.device_scope);
    let revokes = (new.disabled && !old.disabled)
        || (old.edge && !new.edge)
        || leaves_gateway
        || replaces_credentials(&old.auth, &new.auth);
    Ok(match (revokes, put.key.is_module()) {
        (true, false) => Urgency::Revocation,
        // A device can replace the keys of its own modules, as often as it likes.
        (true, true) => Urgency::FollowUp,
        // A caller repeats a change whose answer was lost.
        (false, _) if new.disabled => Urgency::FollowUp,
        (false, _) => Urgency::Data,
    })
}

fn replaces_credentials(old: &AuthRow, new: &AuthRow) -> bool {
    if old.kind != new.kind || old.kind != AuthKind::Sas as i32 {
        return old != new;
    }
    // An empty key keeps the stored key.
    let keys = [(&old.primary_key, &new.primary_key), (&old.secondary_key, &new.secondary_key)];
    keys.iter().any(|(old, new)| !new.is_empty() && old != new)
}

/// Whether a change adds no desired property, like the withdrawal of a firmware offer.
fn only_withdraws(configure: &Configure) -> bool {
    fn only_removes(patch: &Value) -> bool {
        patch.is_null() || patch.as_object().is_some_and(|members| members.values().all(only_removes))
    }
    configure.desired.is_empty()
        || serde_json::from_slice(&configure.desired).is_ok_and(|patch: Value| only_removes(&patch))
}

fn of_document(put: &PutDocument, query: DeviceQuery<'_>) -> Result<Urgency, StateError> {
    // A reader can't pass deleted records before their loss is stored.
    if put.name.starts_with(LOSSES) {
        return Ok(Urgency::FollowUp);
    }
    let is_one_of = |prefixes: &[&str]| prefixes.iter().any(|prefix| put.name.starts_with(prefix));
    let is_urgent = if is_one_of(&BOOKKEEPING) {
        true
    } else if put.delete {
        query.document(&put.name)?.is_some()
    } else if is_one_of(&CONTROLS) {
        query.document(&put.name)?.is_some_and(|stored| put.value.len() <= stored.value.len() + GROWTH_MAX)
    } else {
        put.name.starts_with(PASSES) && PassPosition::decode(&put.value[..]).is_ok_and(|pass| pass.stopped)
    };
    Ok(if is_urgent { Urgency::Revocation } else { Urgency::Data })
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use fleetline_state::memory::MemState;
    use fleetline_state::{KeyKind, StateBatch, StateStore};
    use fleetline_types::{GroupId, PartitionId};

    use super::*;
    use crate::command::{DeleteDevice, GuardedBulk, PatchTwin};
    use crate::rows::{DeviceKey, DeviceRow, DocumentRow};

    fn put(device: &str, change: fn(&mut PutDevice)) -> Op {
        let mut put = PutDevice { key: DeviceKey::device(device), ..PutDevice::default() };
        change(&mut put);
        Op::PutDevice(put)
    }

    fn document(name: &str, value: &[u8]) -> Op {
        let value = Bytes::copy_from_slice(value);
        Op::PutDocument(PutDocument {
            name: name.into(),
            delete: value.is_empty(),
            value,
            ..PutDocument::default()
        })
    }

    fn configure(desired: &'static str) -> Op {
        Op::Configure(Configure { desired: desired.into(), ..Configure::default() })
    }

    #[test]
    fn only_revocations_and_stops_use_the_reserve() {
        let (store, partition) = (MemState::new(), PartitionId(0));
        let (mut rows, group) = (StateBatch::default(), GroupId::of_partition(partition));
        let key = DeviceKey::device("d");
        let device = DeviceRow { key: key.clone(), ..DeviceRow::default() };
        rows.put(group, KeyKind::Device, key.row_key(), device.encode_to_vec());
        for name in ["mqtt/client/a", "fleet/job/a", "fn/s/a"] {
            rows.put(group, KeyKind::Document, name, DocumentRow::default().encode_to_vec());
        }
        store.write(rows).unwrap();
        let in_catalog = |op| Op::GuardedBulk(GuardedBulk::new(document("fleet/catalog/job", b"1"), [op]));
        let disable_with_tags =
            |put: &mut PutDevice| (put.spec.disabled, put.tags) = (true, r#"{"a":1}"#.into());
        for (op, expected) in [
            (put("d", |put| put.spec.disabled = true), Urgency::Revocation),
            (put("d", |put| put.spec.auth.primary_key = "new".into()), Urgency::Revocation),
            (Op::DeleteDevice(DeleteDevice { key, ..DeleteDevice::default() }), Urgency::Revocation),
            (document("mqtt/client/a", b""), Urgency::Revocation),
            (document("mqtt/client/a", b"disabled"), Urgency::Revocation),
            (in_catalog(document("fleet/job/a", b"cancelled")), Urgency::Revocation),
            (document("fleet/pass/1", b"\x08\x01\x20\x01"), Urgency::Revocation),
            (configure(r#"{"update":null}"#), Urgency::FollowUp),
            (Op::DeleteDevice(DeleteDevice::default()), Urgency::FollowUp),
            (put("d", |put| put.spec.status_reason = "a note".into()), Urgency::Data),
            (put("d", disable_with_tags), Urgency::Data),
            (put("new", |put| put.spec.disabled = true), Urgency::Data),
            (Op::PatchTwin(PatchTwin::default()), Urgency::Data),
            (configure(r#"{"update":{"id":1}}"#), Urgency::Data),
            (document("mqtt/client/new", b"1"), Urgency::Data),
            (document("mqtt/client/a", &[0; GROWTH_MAX + 1]), Urgency::Data),
            (document("fn/s/a", b"1"), Urgency::Data),
            (document("fn/s/missing", b""), Urgency::Data),
            (in_catalog(document("fleet/job/new", b"1")), Urgency::Data),
            (document("fleet/pass/1", b"\x08\x01"), Urgency::Data),
        ] {
            let command = DeviceCommand::new(op);
            assert_eq!(
                command.urgency(DeviceQuery::new(&store, partition)).unwrap(),
                expected,
                "{command:?}"
            );
        }
    }
}
