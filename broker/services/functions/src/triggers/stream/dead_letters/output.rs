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

/// The dead letter of an invocation's output with this index. `None` if the output is too large, or of another kind.
pub(super) fn encode(source: Message, index: usize, op: &Op) -> Option<Output> {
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
        properties: &[],
        body: &body,
    };
    Some(Output {
        index: u32::try_from(index + 1).ok()?,
        route: kind.into(),
        selected: Some(shown.into()),
        ..Output::new(Message { record: record.alone()?, ..source })
    })
}

/// Whether a dead letter holds an output, and not a failed record.
pub(super) fn is_output(letter: &Output) -> bool {
    !letter.route.is_empty()
}

/// The change in such a dead letter.
pub(super) fn decode(letter: &Output) -> Option<Op> {
    DeviceCommand::decode(letter.message.record.body.clone()).ok()?.op
}
