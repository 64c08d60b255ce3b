//! A device's twin link: requests, responses and desired property updates.

use std::collections::VecDeque;

use fleetline_amqp::message::{Message, MessageWriter, Properties};
use fleetline_amqp::value::Value;
use fleetline_amqp::{Receipt, Writer};
use fleetline_devices::DesiredChange;
use fleetline_hub::session::TwinAnswer;

use super::{Device, Work};
use crate::incoming::body_of;

/// The maximum number of responses that wait for a twin's link.
const RESPONSES_MAX: usize = 64;
/// The maximum number of updates that wait for it. Later changes are fetched when there is room.
const UPDATES_MAX: usize = 64;

/// A request on the twin link: its correlation id, and the receipt that settles it.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct TwinRequest {
    /// The correlation id as it was written; empty when there was none.
    id: Vec<u8>,
    pub(crate) receipt: Receipt,
}

/// A request on the twin link.
#[derive(Debug, PartialEq)]
pub(crate) enum TwinAsk {
    /// The leader has to answer.
    Work(Work),
    /// Subscribes to or unsubscribes from updates. It is answered immediately.
    Notify(TwinRequest, bool),
    /// Isn't a request.
    Bad(TwinRequest, &'static str),
}

/// The state of the twin's receiver link.
#[derive(Debug, Default)]
pub(super) struct Twin {
    /// Allocated while messages wait.
    queues: Option<Box<Queues>>,
    notifies: bool,
}

/// The messages that wait for the twin's receiver link. Responses are sent first.
#[derive(Debug, Default)]
struct Queues {
    responses: VecDeque<Vec<u8>>,
    /// The session counts these as delivered, so they wait for the next subscription if the link is lost (P37).
    updates: VecDeque<Vec<u8>>,
}

impl Twin {
    fn updates(&self) -> usize {
        self.queues.as_ref().map_or(0, |queues| queues.updates.len())
    }

    /// The receiver link is gone, and with it the subscription and the responses.
    pub(super) fn detached(&mut self) {
        self.notifies = false;
        if let Some(queues) = &mut self.queues {
            queues.responses.clear();
        }
        self.free_if_empty();
    }

    fn free_if_empty(&mut self) {
        self.queues.take_if(|queues| queues.responses.is_empty() && queues.updates.is_empty());
    }
}

impl Device {
    /// Reads a request of the twin's link.
    pub(crate) fn twin_ask(&self, message: &Message<'_>, receipt: Receipt) -> TwinAsk {
        let text = |name: &str| message.message_annotations.get(name).and_then(|value| value.as_text());
        let mut id = Vec::new();
        if let Ok(properties) = message.properties()
            && !properties.correlation_id.is_null()
        {
            Writer::new(&mut id).value(&properties.correlation_id);
        }
        let request = TwinRequest { id, receipt };
        let resource = text("resource").unwrap_or_default();
        let reported = resource.eq_ignore_ascii_case("/properties/reported");
        let desired = resource.eq_ignore_ascii_case("/notifications/twin/properties/desired");
        match text("operation").unwrap_or_default().to_ascii_uppercase().as_str() {
            "GET" if resource.is_empty() => TwinAsk::Work(Work::TwinGet { request }),
            "PATCH" if reported => {
                let version = message.message_annotations.get("version");
                let if_version = match version {
                    None | Some(Value::Null) => 0,
                    Some(value) => match value.as_i64().and_then(|version| u64::try_from(version).ok()) {
                        Some(version) => version,
                        None => return TwinAsk::Bad(request, "version is not a number"),
                    },
                };
                let Ok(patch) = body_of(message) else {
                    return TwinAsk::Bad(request, "the body is neither data nor a string");
                };
                let patch = patch.into_owned().into();
                TwinAsk::Work(Work::Reported { request, if_version, patch })
            }
            "PUT" if desired => TwinAsk::Notify(request, true),
            "DELETE" if desired => TwinAsk::Notify(request, false),
            _ => TwinAsk::Bad(request, "the operation and resource are not a valid twin request"),
        }
    }

    pub(crate) fn set_notifies(&mut self, notifies: bool) {
        self.twin.notifies = notifies;
        self.want_desired();
    }

    pub(crate) fn want_desired(&mut self) {
        self.conversation.desired.want();
    }

    /// Whether changes of desired properties have somewhere to go.
    pub(super) fn takes_changes(&self) -> bool {
        self.twin.notifies && self.twin.updates() < UPDATES_MAX
    }

    /// Queues a response for the twin's receiver link. A full queue drops its oldest response.
    pub(crate) fn twin_reply(&mut self, request: &TwinRequest, answer: &TwinAnswer) {
        self.conversation.desired.answered(answer, self.twin.notifies);
        let mut out = Vec::new();
        let mut raw = request.id.as_slice();
        let correlation_id = Value::read(&mut raw).unwrap_or(Value::Null);
        MessageWriter::new(&mut out)
            .message_annotations(|w| {
                w.symbol("status");
                w.int(answer.status.into());
                if let Some(version) = answer.version {
                    w.symbol("version");
                    w.long(version as i64);
                }
            })
            .properties(&Properties { correlation_id, ..Properties::default() })
            .data(answer.body.as_bytes());
        let queues = self.twin.queues.get_or_insert_default();
        if answer.desired.is_some() && !self.twin.notifies {
            // Delivery continues after this twin, which includes the waiting updates.
            queues.updates.clear();
        }
        if queues.responses.len() >= RESPONSES_MAX {
            metrics::counter!("fleetline_amqp_undeliverable_total").increment(1);
            queues.responses.pop_front();
        }
        queues.responses.push_back(out);
    }

    /// Desired properties have changed.
    pub(crate) fn on_desired(&mut self, changes: &[DesiredChange]) {
        if !self.twin.notifies {
            return;
        }
        self.conversation.desired.looked();
        for change in changes {
            if !self.takes_changes() {
                // They are asked for again when the client has fetched some.
                return self.want_desired();
            }
            let Some(body) = self.conversation.desired.text_of(change) else { continue };
            let mut out = Vec::new();
            // An update has no correlation id, which is how the Node and Java SDKs recognize it.
            MessageWriter::new(&mut out)
                .message_annotations(|w| {
                    w.symbol("resource");
                    w.string("/notifications/twin/properties/desired");
                })
                .data(body.as_bytes());
            self.twin.queues.get_or_insert_default().updates.push_back(out);
        }
    }

    /// Some changes aren't known any more. Whether the device has to read its twin again.
    pub(crate) fn desired_forgotten(&mut self, version: u64) -> bool {
        self.conversation.desired.forgotten(version)
    }

    pub(crate) fn next_reply(&self) -> Option<&[u8]> {
        let queues = self.twin.queues.as_ref()?;
        let update = queues.updates.front().filter(|_| self.twin.notifies);
        queues.responses.front().or(update).map(Vec::as_slice)
    }

    /// The message of [`Device::next_reply`] was sent.
    pub(crate) fn reply_sent(&mut self) {
        let Some(queues) = &mut self.twin.queues else { return };
        if queues.responses.pop_front().is_none() {
            queues.updates.pop_front();
        }
        self.twin.free_if_empty();
    }
}
