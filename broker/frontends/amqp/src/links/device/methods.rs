//! A device's direct method calls and their responses.

use std::collections::{BTreeMap, VecDeque};

use data_encoding::HEXLOWER_PERMISSIVE;
use fleetline_amqp::message::{Message, MessageWriter, Properties, id_text};
use fleetline_amqp::value::Value;
use fleetline_amqp::{Engine, Error, LinkId, Outcome, Receipt, Send, condition};
use fleetline_hub::devices::connections::MethodJob;
use fleetline_hub::devices::hub::MethodAnswer;
use tokio::sync::oneshot;

use super::{Device, pop_and_free, remove_and_free};
use crate::address::DeviceNode;
use crate::incoming::body_of;

/// The maximum number of calls that wait to be sent, or for their response.
const METHODS_MAX: usize = 64;

/// A device's pending method calls.
#[derive(Debug, Default)]
pub(super) struct Methods {
    pub(super) waiting: VecDeque<MethodJob>,
    pub(super) open: BTreeMap<[u8; 16], oneshot::Sender<MethodAnswer>>,
}

impl Device {
    /// Queues calls for the device, or fails them if it is not listening or has too many.
    pub(crate) fn on_calls(&mut self, jobs: Vec<MethodJob>) {
        let listens = self.receiver(DeviceNode::Methods).is_some();
        let methods = self.methods.get_or_insert_default();
        methods.open.retain(|_, answer| !answer.is_closed());
        methods.waiting.retain(|job| !job.answer.is_closed());
        for job in jobs {
            if !listens {
                drop(job.answer.send(MethodAnswer::without(MethodAnswer::NOT_ONLINE)));
            } else if methods.open.len() + methods.waiting.len() >= METHODS_MAX {
                drop(job.answer.send(MethodAnswer::without(MethodAnswer::BUSY)));
            } else {
                methods.waiting.push_back(job);
            }
        }
    }

    pub(super) fn next_call(&mut self) -> Option<&MethodJob> {
        let methods = self.methods.as_mut()?;
        while methods.waiting.front().is_some_and(|job| job.answer.is_closed()) {
            methods.waiting.pop_front();
        }
        methods.waiting.front()
    }

    /// Sends the first queued call, whose ID is made from the random bytes of `tag`. Returns whether it did.
    pub(super) fn send_call(&mut self, engine: &mut Engine, link: LinkId, mut tag: [u8; 16]) -> bool {
        let Some(job) = self.next_call() else { return false };
        // A uuid of version 4, which some SDKs check.
        tag[6] = tag[6] & 0x0f | 0x40;
        tag[8] = tag[8] & 0x3f | 0x80;
        let mut head = Vec::new();
        call_head(&mut head, &tag, &job.call.name, job.call.payload.len());
        let send = Send { tag: &tag, format: 0, settled: true, parts: &[&head, &job.call.payload] };
        if engine.send(link, &send).is_err() {
            return false;
        }
        self.call_sent(tag);
        true
    }

    fn call_sent(&mut self, id: [u8; 16]) {
        let Some(methods) = &mut self.methods else { return };
        if let Some(job) = pop_and_free(&mut methods.waiting) {
            methods.open.insert(id, job.answer);
        }
    }

    /// Handles and settles a delivery on the link for method responses.
    pub(crate) fn on_method_response(&mut self, engine: &mut Engine, receipt: Receipt, payload: &[u8]) {
        let outcome = if Message::parse(payload).is_ok_and(|message| self.complete_call(&message)) {
            Outcome::Accepted
        } else {
            let text = "a method response needs a uuid as correlation id and a number as IoThub-status";
            Outcome::Rejected(Error::new(condition::ARGUMENT_ERROR, text))
        };
        engine.settle(receipt, &outcome);
    }

    /// Passes a response to its caller. Returns `false` if the message is not a method response.
    fn complete_call(&mut self, message: &Message<'_>) -> bool {
        let Ok(properties) = message.properties() else { return false };
        let id = match properties.correlation_id {
            Value::Uuid(id) => Some(id),
            other => id_text(&other).and_then(|text| uuid_of(&text)),
        };
        let status = message.application_properties.iter().find_map(|(name, value)| {
            let is_status = name.as_text().is_some_and(|name| name.eq_ignore_ascii_case("IoThub-status"));
            is_status.then(|| value.as_i64().and_then(|status| i32::try_from(status).ok())).flatten()
        });
        let (Some(id), Some(status)) = (id, status) else { return false };
        // The caller may have given up.
        let Some(methods) = &mut self.methods else { return true };
        let Some(answer) = remove_and_free(&mut methods.open, &id) else { return true };
        // The text of an error is no JSON, so the caller learns at once that the response is invalid.
        let payload =
            body_of(message).map_or_else(|error| error.to_string().into(), |body| body.into_owned().into());
        drop(answer.send(MethodAnswer { outcome: MethodAnswer::DONE, status, payload }));
        true
    }

    /// Ends all pending calls. Those that were not sent fail because the device is not online.
    pub(crate) fn drop_methods(&mut self) {
        let Some(methods) = self.methods.take() else { return };
        for job in methods.waiting {
            drop(job.answer.send(MethodAnswer::without(MethodAnswer::NOT_ONLINE)));
        }
    }
}

/// Parses a uuid, with or without hyphens.
fn uuid_of(text: &str) -> Option<[u8; 16]> {
    let digits: Vec<u8> = text.bytes().filter(|byte| *byte != b'-').collect();
    HEXLOWER_PERMISSIVE.decode(&digits).ok()?.try_into().ok()
}

/// Writes the sections of a method call before its payload.
fn call_head(out: &mut Vec<u8>, id: &[u8; 16], name: &str, len: usize) {
    MessageWriter::new(out)
        .properties(&Properties { correlation_id: Value::Uuid(*id), ..Properties::default() })
        .application_properties(|w| {
            w.string("IoThub-methodname");
            w.string(name);
        })
        .data_head(len);
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Only valid uuids are parsed.
    #[test]
    fn uuids() {
        let id = [0xab; 16];
        assert_eq!(uuid_of("abababab-abab-abab-abab-abababababab"), Some(id));
        assert_eq!(uuid_of("ABABABABABABABABABABABABABABABAB"), Some(id));
        for bad in ["", "abab", "abababab-abab-abab-abab-ababababab+b", &"a".repeat(33)] {
            assert_eq!(uuid_of(bad), None);
        }
    }
}
