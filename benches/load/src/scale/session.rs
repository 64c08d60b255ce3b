//! The AMQP session of a gateway, without I/O. Each device puts its own token, attaches six links and subscribes to its
//! desired properties. It is then online, sends telemetry, and answers the requests of `probes`.
//!
//! Invariants:
//! 1. Nothing is sent without link credit and room in the session. Only that credit limits concurrent logins.
//! 2. Every refusal is counted. A device whose token or link is refused logs in again after its [`Backoff`].

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use fleetline_amqp::DeliveryState;
use fleetline_amqp::frame::Frame;
use fleetline_amqp::message::Message;
use fleetline_amqp::performative::{
    Attach, Close, Detach, Disposition, End, Flow, PeerError, Performative, Role, SenderSettle, Transfer,
};
use tokio::time::Instant;

use super::backoff::Backoff;
use super::gateway::Shared;
use super::messages;
use crate::Outcome;
use crate::amqp::connection::{INCOMING_WINDOW, write_attach, write_frame};
use crate::mqtt::dial;

/// The links of a device. A link's handle is its position here, plus six times the device's position in the gateway.
const LINKS: [(Role, &str); 6] = [
    (Role::Sender, "messages/events"),
    (Role::Receiver, "messages/devicebound"),
    (Role::Sender, "twin"),
    (Role::Receiver, "twin"),
    (Role::Sender, "methods/devicebound"),
    (Role::Receiver, "methods/devicebound"),
];
const TELEMETRY: usize = 0;
const COMMANDS: usize = 1;
const TWIN_REQUESTS: usize = 2;
const TWIN_RESPONSES: usize = 3;
const METHOD_RESPONSES: usize = 4;
const METHOD_CALLS: usize = 5;

#[derive(Clone, Copy, Default, PartialEq)]
enum LinkState {
    #[default]
    Detached,
    Attaching,
    Attached,
}

#[derive(Clone, Copy, Default)]
struct Link {
    state: LinkState,
    sent: u32,
    /// The value of `sent` at which the credit ends.
    limit: u32,
}

#[derive(Clone, Copy, PartialEq)]
enum DeviceState {
    /// It is in the queue of logins, or waits for the response to its token.
    Authenticating,
    Attaching,
    Online,
}

struct Outgoing {
    handle: usize,
    payload: Vec<u8>,
    /// For telemetry, the message's number and the time at which it was due.
    telemetry: Option<(usize, Instant)>,
}

pub struct Session<'a> {
    shared: &'a Shared,
    node: usize,
    /// The number of the first device. Elsewhere in this module, `device` is a position in `devices`.
    first: usize,
    devices: Vec<DeviceState>,
    /// The links of all devices, and then the sender and the receiver of `$cbs`.
    links: Vec<Link>,
    logins: BTreeSet<(Instant, usize)>,
    backoffs: Vec<Backoff>,
    /// Messages that wait for credit.
    waiting: Vec<Outgoing>,
    /// Unacknowledged telemetry by delivery ID.
    in_flight: BTreeMap<u32, (usize, Instant)>,
    received: u32,
    sent: u32,
    /// The value of `sent` at which the session's window ends.
    limit: u32,
    out: Vec<u8>,
}

fn handles_of(device: usize) -> Range<usize> {
    device * LINKS.len()..(device + 1) * LINKS.len()
}

fn condition<'a>(error: Option<&PeerError<'a>>) -> &'a str {
    error.map_or("no condition", |error| error.condition)
}

impl<'a> Session<'a> {
    pub fn new(shared: &'a Shared, node: usize, devices: Range<usize>, window: u32) -> Session<'a> {
        let now = Instant::now();
        let mut session = Session {
            shared,
            node,
            first: devices.start,
            devices: vec![DeviceState::Authenticating; devices.len()],
            links: vec![Link::default(); devices.len() * LINKS.len() + 2],
            logins: (0..devices.len()).map(|device| (now, device)).collect(),
            backoffs: vec![Backoff::default(); devices.len()],
            waiting: Vec::new(),
            in_flight: BTreeMap::new(),
            received: 0,
            sent: 0,
            limit: window,
            out: Vec::new(),
        };
        session.attach(session.cbs(), Role::Sender, "$cbs");
        session.attach(session.cbs() + 1, Role::Receiver, "$cbs");
        session
    }

    /// The handle on which tokens are put.
    fn cbs(&self) -> usize {
        self.devices.len() * LINKS.len()
    }

    pub fn next_login(&self) -> Option<Instant> {
        self.logins.first().map(|(time, _)| *time)
    }

    /// Queues a device's message. An offline device skips it, which counts as a missing acknowledgement.
    pub fn send_telemetry(&mut self, device: usize, due: Instant) {
        if let Some(window) = self.shared.observed.lock().window_of(self.shared.home_of(self.first), due) {
            window.due += 1;
        }
        if self.devices[device] == DeviceState::Online {
            let number = self.shared.ledger.issue();
            let handle = handles_of(device).start + TELEMETRY;
            self.waiting.push(Outgoing {
                handle,
                payload: messages::telemetry(number),
                telemetry: Some((number, due)),
            });
        }
    }

    /// Appends all frames that may be sent now.
    pub fn write(&mut self, now: Instant, out: &mut Vec<u8>) -> Outcome<()> {
        for message in std::mem::take(&mut self.waiting) {
            if self.can_send(message.handle) { self.transfer(&message) } else { self.waiting.push(message) }
        }
        while self.can_send(self.cbs())
            && self.next_login().is_some_and(|time| time <= now)
            && let Some((_, device)) = self.logins.pop_first()
        {
            let host = &self.shared.nodes[self.node].host;
            let payload = messages::put_token(host, self.first + device, &device.to_string())?;
            self.transfer(&Outgoing { handle: self.cbs(), payload, telemetry: None });
        }
        out.append(&mut self.out);
        Ok(())
    }

    fn can_send(&self, handle: usize) -> bool {
        self.sent < self.limit && self.links[handle].sent < self.links[handle].limit
    }

    fn transfer(&mut self, message: &Outgoing) {
        let tag = self.sent.to_be_bytes();
        let transfer = Transfer {
            handle: message.handle as u32,
            delivery_id: Some(self.sent),
            delivery_tag: Some(&tag),
            message_format: Some(0),
            settled: Some(false),
            ..Transfer::default()
        };
        write_frame(&mut self.out, &Performative::Transfer(transfer), &message.payload);
        if let Some(telemetry) = message.telemetry {
            self.in_flight.insert(self.sent, telemetry);
        }
        self.links[message.handle].sent += 1;
        self.sent += 1;
    }

    fn queue(&mut self, device: usize, link: usize, payload: Vec<u8>) {
        self.waiting.push(Outgoing { handle: handles_of(device).start + link, payload, telemetry: None });
    }

    fn attach(&mut self, handle: usize, role: Role, address: &str) {
        self.links[handle].state = LinkState::Attaching;
        write_attach(&mut self.out, handle as u32, role, address, SenderSettle::Mixed);
    }

    fn refused(&self, kind: String) {
        self.shared.observed.lock().refused(kind);
    }

    /// Handles a frame of the node.
    ///
    /// # Errors
    /// When the connection can't be used any more.
    pub fn on_frame(&mut self, frame: &Frame<'_>) -> Outcome<()> {
        let mut payload = frame.body;
        match Performative::read(&mut payload)? {
            Performative::Attach(attach) => self.on_attach(&attach)?,
            Performative::Detach(detach) => self.on_detach(&detach)?,
            Performative::Transfer(transfer) => self.on_message(&transfer, &Message::parse(payload)?)?,
            Performative::Disposition(disposition) if disposition.role == Role::Receiver => {
                self.on_disposition(&disposition);
            }
            Performative::Flow(flow) => {
                self.limit = flow.next_incoming_id.unwrap_or(0).saturating_add(flow.incoming_window);
                if let Some((handle, credit)) = flow.handle.zip(flow.link_credit) {
                    self.links[handle as usize].limit =
                        flow.delivery_count.unwrap_or(0).saturating_add(credit);
                }
            }
            Performative::End(End { error }) | Performative::Close(Close { error }) => {
                return Err(condition(error.as_ref()).into());
            }
            _ => {}
        }
        Ok(())
    }

    fn on_attach(&mut self, attach: &Attach<'_>) -> Outcome<()> {
        if attach.name.parse::<u32>()? != attach.handle {
            return Err("the node did not answer an attach with the same handle".into());
        }
        // A refusal has no terminus, and its detach follows.
        let node_sends = attach.role == Role::Sender;
        let is_refused = if node_sends { attach.source.is_none() } else { attach.target.is_none() };
        if is_refused {
            return Ok(());
        }
        if node_sends {
            let flow = Flow {
                next_incoming_id: Some(self.received),
                incoming_window: INCOMING_WINDOW,
                next_outgoing_id: self.sent,
                outgoing_window: INCOMING_WINDOW,
                handle: Some(attach.handle),
                delivery_count: Some(0),
                link_credit: Some(INCOMING_WINDOW),
                ..Flow::default()
            };
            write_frame(&mut self.out, &Performative::Flow(flow), &[]);
        }
        let handle = attach.handle as usize;
        self.links[handle].state = LinkState::Attached;
        let device = handle / LINKS.len();
        if handle < self.cbs() && self.has_all_links(device) {
            self.queue(device, TWIN_REQUESTS, messages::subscribe());
        }
        Ok(())
    }

    fn has_all_links(&self, device: usize) -> bool {
        self.links[handles_of(device)].iter().all(|link| link.state == LinkState::Attached)
    }

    fn on_detach(&mut self, detach: &Detach<'_>) -> Outcome<()> {
        let (handle, condition) = (detach.handle as usize, condition(detach.error.as_ref()));
        if handle >= self.cbs() {
            return Err(format!("$cbs was detached: {condition}").into());
        }
        let answer = Detach { handle: detach.handle, closed: true, error: None };
        write_frame(&mut self.out, &Performative::Detach(answer), &[]);
        self.links[handle] = Link::default();
        let device = handle / LINKS.len();
        match std::mem::replace(&mut self.devices[device], DeviceState::Authenticating) {
            // Another link of the device was detached first.
            DeviceState::Authenticating => {}
            DeviceState::Attaching => self.retry(device, format!("attach: {condition}")),
            DeviceState::Online => {
                self.shared.observed.lock().online[self.node] -= 1;
                self.retry(device, format!("detach: {condition}"));
            }
        }
        Ok(())
    }

    fn retry(&mut self, device: usize, refusal: String) {
        self.refused(refusal);
        self.logins.insert((Instant::now() + self.backoffs[device].pause(), device));
    }

    fn on_disposition(&mut self, disposition: &Disposition<'_>) {
        for id in disposition.first..=disposition.last.unwrap_or(disposition.first) {
            match (&disposition.state, self.in_flight.remove(&id)) {
                (Some(DeliveryState::Accepted), Some((number, due))) => {
                    self.shared.ledger.acknowledge(number);
                    if let Some(window) =
                        self.shared.observed.lock().window_of(self.shared.home_of(self.first), due)
                    {
                        window.tally.acknowledged(due.elapsed());
                    }
                }
                (Some(DeliveryState::Accepted), None) => {}
                (Some(DeliveryState::Rejected(error)), _) => {
                    self.refused(format!("message: {}", condition(error.as_ref())));
                }
                _ => self.refused("message: not accepted".to_owned()),
            }
        }
    }

    fn on_message(&mut self, transfer: &Transfer<'_>, message: &Message<'_>) -> Outcome<()> {
        self.received += 1;
        if transfer.settled != Some(true) {
            let first = transfer.delivery_id.ok_or("a transfer has no delivery ID")?;
            let state = Some(DeliveryState::Accepted);
            let accept = Disposition { role: Role::Receiver, first, last: None, settled: true, state };
            write_frame(&mut self.out, &Performative::Disposition(accept), &[]);
        }
        let handle = transfer.handle as usize;
        let device = handle / LINKS.len();
        match (handle % LINKS.len(), message.properties()?.correlation_id.as_text()) {
            (_, id) if handle >= self.cbs() => {
                self.on_token_response(id.unwrap_or_default().parse()?, message)
            }
            (COMMANDS, _) => self.queue(device, TWIN_REQUESTS, messages::report("command", message)?),
            (TWIN_RESPONSES, None) => self.queue(device, TWIN_REQUESTS, messages::report("twin", message)?),
            (TWIN_RESPONSES, Some(operation)) => self.on_twin_response(device, operation, message),
            (METHOD_CALLS, _) => {
                let response = messages::method_response(self.first + device, message)?;
                self.queue(device, METHOD_RESPONSES, response);
            }
            _ => return Err("the node sent a message on a link of the other direction".into()),
        }
        Ok(())
    }

    fn on_token_response(&mut self, device: usize, message: &Message<'_>) {
        let status = message.application_properties.get("status-code").and_then(|status| status.as_i64());
        if status != Some(200) {
            return self.retry(device, format!("token: {}", status.unwrap_or_default()));
        }
        self.devices[device] = DeviceState::Attaching;
        let id = dial::device(self.first + device);
        for (handle, (role, path)) in handles_of(device).zip(LINKS) {
            if self.links[handle].state == LinkState::Detached {
                self.attach(handle, role, &format!("/devices/{id}/{path}"));
            }
        }
    }

    fn on_twin_response(&mut self, device: usize, operation: &str, message: &Message<'_>) {
        let status = message.message_annotations.get("status").and_then(|status| status.as_i64());
        if status != Some(204) {
            self.refused(format!("twin: {}", status.unwrap_or_default()));
        } else if operation == messages::SUBSCRIBE
            && self.devices[device] == DeviceState::Attaching
            && self.has_all_links(device)
        {
            self.devices[device] = DeviceState::Online;
            self.backoffs[device] = Backoff::default();
            self.shared.observed.lock().online[self.node] += 1;
        }
    }
}

impl Drop for Session<'_> {
    fn drop(&mut self) {
        let online = self.devices.iter().filter(|state| **state == DeviceState::Online).count();
        self.shared.observed.lock().online[self.node] -= online;
    }
}

#[cfg(test)]
mod tests {
    use fleetline_amqp::message::MessageWriter;

    use super::*;
    use crate::amqp::connection::Access;

    fn respond(session: &mut Session<'_>, status: i32) {
        let mut bytes = Vec::new();
        MessageWriter::new(&mut bytes)
            .application_properties(|writer| {
                writer.string("status-code");
                writer.int(status);
            })
            .data(b"");
        session.on_token_response(0, &Message::parse(&bytes).unwrap());
    }

    #[tokio::test(start_paused = true)]
    async fn a_refused_device_logs_in_once_more_after_its_pause() {
        let node = Access { address: ([127, 0, 0, 1], 0).into(), tls: None, host: "hub".into(), login: None };
        let shared = Shared {
            nodes: vec![node],
            interval: Default::default(),
            devices: 1,
            gateway_devices: 1,
            sending_from: Default::default(),
            stopped: Default::default(),
            observed: Default::default(),
            ledger: Default::default(),
        };
        let mut session = Session::new(&shared, 0, 0..1, 100);
        session.links[LINKS.len()].limit = 100;
        let start = Instant::now();
        let tokens_after = |session: &mut Session<'_>, millis: u64| {
            session.write(start + std::time::Duration::from_millis(millis), &mut Vec::new()).unwrap();
            session.sent
        };
        assert_eq!(tokens_after(&mut session, 0), 1);
        respond(&mut session, 500);
        assert_eq!([499, 1000].map(|millis| tokens_after(&mut session, millis)), [1, 2]);
        respond(&mut session, 200);
        for handle in 0..6 {
            session.on_detach(&Detach { handle, closed: true, error: None }).unwrap();
        }
        assert_eq!([999, 2000, 60_000].map(|millis| tokens_after(&mut session, millis)), [2, 3, 3]);
        respond(&mut session, 200);
        assert!(session.links[handles_of(0)].iter().all(|link| link.state == LinkState::Attaching));
        assert_eq!(shared.observed.lock().refusals.values().sum::<u64>(), 2);
    }
}
