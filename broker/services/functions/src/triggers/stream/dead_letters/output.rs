//! The dead letter of one command or twin patch. It can be resent without running the function again.
//!
//! The letter has the position of its invocation's first record, and an index above 0, which is that of a failed record. Its sender is
//! the target device, so it has the order of that device. Its route names the binding type. Its record holds the
//! encoded change, and operators see the selected JSON instead.

use fleetline_batch::RecordRef;
use fleetline_delivery::owners::{Message, Output};
use fleetline_devices::{DeviceCommand, DeviceKey, Op};
use prost::Message as _;
use serde_json::{Value as Json, json};

use crate::bindings::hub_outputs::Rejected;

/// The property of a command that is sent as soon as its queue has room (`overflow`).
const WAITS: (&[u8], &[u8]) = (b"waitsForRoom", b"true");
/// The bytes of both forms of the change. In Base64, they must fit into the 60 KiB of a dead letter.
const BYTES_MAX: usize = 40 << 10;

/// The device or module that a command or a twin patch is for.
pub(in crate::triggers::stream) fn target(op: &Op) -> Option<&DeviceKey> {
    match op {
        Op::SendCommand(send) => Some(&send.key),
        Op::PatchTwin(patch) => Some(&patch.key),
        _ => None,
    }
}

/// The index of the dead letter for an invocation's output with this index.
pub(super) fn letter_index(index: usize) -> Option<u32> {
    u32::try_from(index + 1).ok()
}

/// The dead letter of an output. `None` if the output is too large, or of another kind.
pub(super) fn encode(source: Message, rejected: &Rejected) -> Option<Output> {
    let op = rejected.change.as_ref()?;
    let waits = rejected.full_queue().map(|_| WAITS);
    let parsed = |text: &[u8]| serde_json::from_slice::<Json>(text).unwrap_or_default();
    let (kind, shown) = match op {
        Op::SendCommand(send) => {
            let body = String::from_utf8_lossy(&send.command.body);
            ("command", json!({ "messageId": send.command.message_id, "body": body }))
        }
        Op::PatchTwin(patch) => (
            "twin",
            json!({ "tags": parsed(&patch.tags), "properties": { "desired": parsed(&patch.desired) } }),
        ),
        _ => return None,
    };
    let (shown, body) = (shown.to_string(), DeviceCommand::new(op.clone()).encode_to_vec());
    if shown.len() + body.len() > BYTES_MAX {
        return None;
    }
    let device = target(op)?.text();
    let record = RecordRef {
        device: device.as_bytes(),
        time: source.enqueued,
        endpoints: 0,
        system: &[],
        properties: waits.as_slice(),
        body: &body,
    };
    Some(Output {
        index: letter_index(rejected.index)?,
        route: kind.into(),
        selected: Some(shown.into()),
        ..Output::new(Message { record: record.alone()?, ..source })
    })
}

/// Whether a dead letter holds an output, and not a failed record.
pub(super) fn is_output(letter: &Output) -> bool {
    !letter.route.is_empty()
}

/// The device for whose queue the command in this dead letter waits.
pub(super) fn waits_for(letter: &Output) -> Option<DeviceKey> {
    if !is_output(letter) || !letter.message.record.properties().any(|(name, _)| &name[..] == WAITS.0) {
        return None;
    }
    target(&decode(letter)?).cloned()
}

/// When the lifetime of a waiting command ends.
pub(super) fn expiry_ms(op: Option<&Op>) -> u64 {
    if let Some(Op::SendCommand(send)) = op { send.command.expires_ms } else { u64::MAX }
}

/// The change in such a dead letter.
pub(super) fn decode(letter: &Output) -> Option<Op> {
    DeviceCommand::decode(letter.message.record.body.clone()).ok()?.op
}
