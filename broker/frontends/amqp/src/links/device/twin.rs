//! A device's twin link: requests, responses and desired property updates.

use std::collections::VecDeque;

use fleetline_amqp::message::{Message, MessageWriter, Properties};
use fleetline_amqp::value::Value;
use fleetline_amqp::{Engine, LinkId, Outcome, Receipt, Send, Writer};
use fleetline_devices::DesiredChange;
use fleetline_hub::session::{self, TwinAnswer};
use fleetline_iothub::errors::ErrorCode;

use super::{Device, Work};
use crate::address::DeviceNode;
use crate::incoming::body_of;
use crate::links::shared::Shared;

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

/// What a request on the twin link asks for.
#[derive(Debug, PartialEq)]
enum TwinOperation {
    /// The leader has to answer.
    Work(Work),
    /// Subscribes to or unsubscribes from updates. It is answered immediately.
    Notify(TwinRequest, bool),
    /// The request is malformed.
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
    /// Answers a request on the twin link, or queues it for the leader.
    pub(crate) fn on_twin_request(&mut self, shared: &mut Shared, receipt: Receipt, message: &Message<'_>) {
        let hub = shared.context.gateway.hub.as_ref();
        let is_stopping = shared.is_stopping();
        match self.parse_twin_request(message, receipt) {
            // The SDKs send twin requests settled, and would wait minutes for an answer that doesn't come.
            TwinOperation::Work(Work::TwinGet { request } | Work::Reported { request, .. })
                if is_stopping =>
            {
                let answer = session::refusal(hub, ErrorCode::ServerBusy, "the node is shutting down");
                self.twin_reply(&request, &answer);
            }
            TwinOperation::Work(work) => {
                // Only a client that evades the credit windows can fill the queue. It loses its request.
                if !self.push_work(work) {
                    shared.engine.settle(receipt, &Outcome::Released);
                }
                return;
            }
            TwinOperation::Notify(request, notifies) => {
                self.set_notifies(notifies);
                self.twin_reply(&request, &TwinAnswer { status: 204, ..TwinAnswer::default() });
            }
            TwinOperation::Bad(request, text) => {
                let answer = session::refusal(hub, ErrorCode::ArgumentInvalid, text);
                self.twin_reply(&request, &answer);
            }
        }
        shared.engine.settle(receipt, &Outcome::Accepted);
        if let Some(link) = self.receiver(DeviceNode::Twin) {
            shared.send_queue.push(link);
        }
    }

    /// Sends the next response or update. Returns whether it did.
    pub(super) fn send_twin_message(&mut self, engine: &mut Engine, link: LinkId, tag: [u8; 16]) -> bool {
        let Some(reply) = self.next_reply() else { return false };
        let send = Send { tag: &tag, format: 0, settled: true, parts: &[reply] };
        if engine.send(link, &send).is_err() {
            return false;
        }
        self.reply_sent();
        true
    }

    fn parse_twin_request(&self, message: &Message<'_>, receipt: Receipt) -> TwinOperation {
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
            "GET" if resource.is_empty() => TwinOperation::Work(Work::TwinGet { request }),
            "PATCH" if reported => {
                let version = message.message_annotations.get("version");
                let if_version = match version {
                    None | Some(Value::Null) => 0,
                    Some(value) => match value.as_i64().and_then(|version| u64::try_from(version).ok()) {
                        Some(version) => version,
                        None => return TwinOperation::Bad(request, "version is not a number"),
                    },
                };
                let Ok(patch) = body_of(message) else {
                    return TwinOperation::Bad(request, "the body is neither data nor a string");
                };
                let patch = patch.into_owned().into();
                TwinOperation::Work(Work::Reported { request, if_version, patch })
            }
            "PUT" if desired => TwinOperation::Notify(request, true),
            "DELETE" if desired => TwinOperation::Notify(request, false),
            _ => TwinOperation::Bad(request, "the operation and resource are not a valid twin request"),
        }
    }

    fn set_notifies(&mut self, notifies: bool) {
        self.twin.notifies = notifies;
        self.want_desired();
    }

    pub(crate) fn want_desired(&mut self) {
        self.session.desired.want();
    }

    /// Whether the device is subscribed to desired property updates, and has room for another.
    pub(super) fn takes_changes(&self) -> bool {
        self.twin.notifies && self.twin.updates() < UPDATES_MAX
    }

    /// Queues a response for the twin's receiver link. A full queue drops its oldest response.
    pub(crate) fn twin_reply(&mut self, request: &TwinRequest, answer: &TwinAnswer) {
        self.session.desired.answered(answer, self.twin.notifies);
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
        self.session.desired.looked();
        for change in changes {
            if !self.takes_changes() {
                // They are asked for again when the client has fetched some.
                return self.want_desired();
            }
            let Some(body) = self.session.desired.text_of(change) else { continue };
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

    /// Some changes are no longer available. Returns whether the device has to read its twin again.
    pub(crate) fn desired_forgotten(&mut self, version: u64) -> bool {
        self.session.desired.forgotten(version)
    }

    pub(super) fn next_reply(&self) -> Option<&[u8]> {
        let queues = self.twin.queues.as_ref()?;
        let update = queues.updates.front().filter(|_| self.twin.notifies);
        queues.responses.front().or(update).map(Vec::as_slice)
    }

    /// The message of [`Device::next_reply`] was sent.
    fn reply_sent(&mut self) {
        let Some(queues) = &mut self.twin.queues else { return };
        if queues.responses.pop_front().is_none() {
            queues.updates.pop_front();
        }
        self.twin.free_if_empty();
    }
}
