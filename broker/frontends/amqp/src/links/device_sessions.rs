//! The devices of one connection, each with its session at its partition's leader.
//!
//! All links of a device share that session and its queue of requests. This module routes deliveries, wake-ups and the leader's
//! responses to the device, and starts its next request. What each of a device's links does is in `device`.
//!
//! - `open` attaches links and opens sessions.
//! - `credentials` follows the credential on which each session relies.
//! - `close` detaches links and closes sessions.

mod close;
mod credentials;
mod open;

use std::collections::HashMap;
use std::task::Context;

use fleetline_amqp::{Error, LinkId, Outcome, PeerOutcome, Receipt, SentId, condition};
use fleetline_devices::{DeviceKey, DisconnectReason, Settle};
use fleetline_hub::devices::connections::Link;
use fleetline_hub::session::{self, End};
use foldhash::fast::RandomState;
use tokio::sync::{oneshot, watch};

use super::device::{Device, LinkChange, Progress, Telemetry, WorkResult};
use super::requests::Request;
use super::shared::Shared;
use super::{Done, Nodes};
use crate::address::DeviceNode;
use crate::errors;

/// The devices and modules of one connection.
#[derive(Default)]
pub(crate) struct DeviceSessions {
    /// It is looked up for each message, so it uses a fast hash.
    by_id: HashMap<u64, Box<Device>, RandomState>,
    by_key: HashMap<DeviceKey, u64>,
    last_id: u64,
    /// The number of sessions that wait for their leaders.
    opening: usize,
    /// Notifies the sessions that are opening.
    connection_ended: watch::Sender<bool>,
    telemetry: Telemetry,
}

impl DeviceSessions {
    pub(crate) fn is_empty(&self) -> bool {
        self.by_id.is_empty()
    }

    pub(crate) fn contains(&self, key: &DeviceKey) -> bool {
        self.by_key.contains_key(key)
    }

    /// Whether another device has an open session.
    pub(crate) fn has_other_than(&self, key: &DeviceKey) -> bool {
        self.by_id.values().any(|device| device.is_open && device.key() != key)
    }

    pub(crate) fn key_of(&self, id: u64) -> Option<&DeviceKey> {
        self.by_id.get(&id).map(|device| device.key())
    }

    /// The number of sessions that wait for their leaders.
    pub(crate) fn opening(&self) -> usize {
        self.opening
    }

    /// Whether an accepted message or request still waits for its answer.
    pub(crate) fn owes_answers(&self) -> bool {
        self.is_parked() || self.by_id.values().any(|device| device.owes_answers())
    }

    // ---- receiving

    /// The next telemetry comes from a new read of the socket.
    pub(crate) fn reset_arrival_time(&mut self) {
        self.telemetry.reset_arrival_time();
    }

    /// Handles a delivery from a device.
    pub(crate) fn on_received(
        &mut self,
        shared: &mut Shared,
        nodes: &mut Nodes,
        id: u64,
        receipt: Receipt,
        format: u32,
        payload: &[u8],
    ) {
        let Some(device) = self.by_id.get_mut(&id) else {
            return shared.engine.settle(receipt, &Outcome::Released);
        };
        match device.node_of(receipt.link) {
            Some(DeviceNode::Events) if shared.is_too_late(receipt) => {}
            Some(DeviceNode::Events) => {
                let progress = self.telemetry.ingest(shared, device, receipt, format, payload, 0);
                self.after_ingest(shared, nodes, id, progress);
            }
            Some(DeviceNode::Twin) => {
                let Some(message) = shared.parse_or_reject(receipt, payload) else { return };
                device.on_twin_request(shared, receipt, &message);
                self.start_work(shared, id);
            }
            Some(DeviceNode::Methods) => device.on_method_response(&mut shared.engine, receipt, payload),
            _ => shared.engine.settle(receipt, &Outcome::Released),
        }
    }

    fn after_ingest(&mut self, shared: &mut Shared, nodes: &mut Nodes, id: u64, progress: Option<Progress>) {
        if matches!(progress, Some(Progress::SessionOver)) {
            self.poll(shared, nodes, id);
        }
    }

    /// Whether a telemetry delivery waits for room in its partition.
    pub(crate) fn is_parked(&self) -> bool {
        self.telemetry.parked_device().is_some()
    }

    /// Resumes that delivery if there is room. Returns whether it no longer waits.
    pub(crate) fn poll_parked(
        &mut self,
        shared: &mut Shared,
        nodes: &mut Nodes,
        cx: &mut Context<'_>,
    ) -> bool {
        let Some(id) = self.telemetry.parked_device() else { return false };
        let Some(device) = self.by_id.get_mut(&id) else {
            self.telemetry.drop_parked();
            return true;
        };
        if !self.telemetry.poll_room(shared, device, cx) {
            return false;
        }
        let progress = self.telemetry.resume(shared, device);
        self.after_ingest(shared, nodes, id, progress);
        self.telemetry.register_waker(cx);
        !self.is_parked()
    }

    // ---- sending

    /// Sends the next message on a link of a device. Returns whether it did.
    pub(crate) fn send_next(&mut self, shared: &mut Shared, id: u64, link: LinkId) -> bool {
        self.by_id.get_mut(&id).is_some_and(|device| device.send_next(shared, link))
    }

    /// Requests more messages for a link of a device. Returns whether some may be in flight.
    pub(crate) fn fetch(&mut self, shared: &mut Shared, id: u64, link: LinkId) -> bool {
        self.start_work(shared, id);
        self.by_id.get(&id).is_some_and(|device| {
            device.receiver(DeviceNode::Commands) == Some(link) && device.is_fetching_commands()
        })
    }

    /// Handles a device's outcome for a cloud-to-device message.
    pub(crate) fn on_outcome(
        &mut self,
        shared: &mut Shared,
        id: u64,
        sent: SentId,
        outcome: &PeerOutcome,
        settled: bool,
    ) {
        if let Some(device) = self.by_id.get_mut(&id) {
            device.on_outcome(sent, outcome, settled);
        }
        self.start_work(shared, id);
    }

    // ---- requests to the leader

    /// Polls a device for its end, wake-ups and acknowledgements, and starts the work that is due.
    pub(crate) fn poll(&mut self, shared: &mut Shared, nodes: &mut Nodes, id: u64) {
        loop {
            let Some(device) = self.by_id.get(&id) else { return };
            let link = device.link().clone();
            if link.is_over() {
                return self.on_session_over(shared, nodes, id);
            }
            let bits = link.take();
            if bits & Link::SHUTDOWN != 0 {
                shared.begin_stop();
            }
            if bits & Link::LAPSED != 0 && !self.switch_to_valid_token(shared, id) {
                let text = "the hub's settings no longer allow the device to connect";
                let error = Error::new(condition::UNAUTHORIZED_ACCESS, text);
                return self.disconnect(shared, nodes, id, &error, DisconnectReason::Revoked);
            }
            let Some(device) = self.by_id.get_mut(&id) else { return };
            if bits & Link::COMMANDS != 0 {
                device.want_commands();
            }
            if bits & Link::DESIRED != 0 {
                device.want_desired();
            }
            if bits & Link::METHODS != 0 {
                device.on_calls(link.take_methods());
                if let Some(receiver) = device.receiver(DeviceNode::Methods) {
                    shared.send_queue.push(receiver);
                }
            }
            let acked = link.acked();
            device.accept_stored(&mut shared.engine, acked);
            self.start_work(shared, id);
            let Some(device) = self.by_id.get(&id) else { return };
            // Check again for input that has arrived meanwhile. Later input wakes the device's own flag.
            let waker = device.flag.waker();
            if link.poll_changed(&mut Context::from_waker(&waker), acked).is_pending() {
                return;
            }
        }
    }

    /// Starts a device's next request, unless one is in flight.
    pub(crate) fn start_work(&mut self, shared: &mut Shared, id: u64) {
        self.start_reauthentication(shared, id);
        let Some(device) = self.by_id.get_mut(&id) else { return };
        let credit = device.receiver(DeviceNode::Commands).map_or(0, |link| shared.engine.credit(link));
        let Some(work) = device.next_work(credit, shared.context.limits.deliveries_max) else { return };
        let requests =
            if work.must_finish() { &shared.requests.must_finish } else { &shared.requests.cancellable };
        let (running, ended) = oneshot::channel();
        device.running = Some(ended);
        let partition = device.partition;
        let link = device.link().clone();
        let hub = shared.hub().clone();
        let request: Request = Box::pin(async move {
            let result = session::perform(hub, partition, link, work).await;
            drop(running);
            Done::DeviceWork { device: id, result }
        });
        requests.push(request);
    }

    /// Handles the leader's response to a device's request.
    pub(crate) fn on_work_done(
        &mut self,
        shared: &mut Shared,
        nodes: &mut Nodes,
        id: u64,
        result: Result<WorkResult, End>,
    ) {
        if let Ok(WorkResult::Settled { request: Some(sent), lost, .. }) = &result {
            // A stored outcome is answered with `accepted`, even if the client has rejected or released the message.
            let outcome =
                lost.as_ref().map_or(Outcome::Accepted, |lost| Outcome::Rejected(errors::of_refusal(lost)));
            shared.settle_sent(*sent, &outcome);
        }
        let Some(device) = self.by_id.get_mut(&id) else { return };
        device.running = None;
        match result {
            Ok(WorkResult::Twin { request, answer }) => {
                device.twin_reply(&request, &answer);
                shared.engine.settle(request.receipt, &Outcome::Accepted);
            }
            Ok(WorkResult::Settled { sequence, settle, lost, .. }) => {
                device.on_settled(sequence, settle == Settle::Abandon || lost.is_some());
            }
            Ok(WorkResult::Commands(rows)) => {
                for sent in device.on_commands(rows) {
                    shared.settle_sent(sent, &Outcome::Released);
                }
            }
            Ok(WorkResult::Desired(changes)) => device.on_desired(&changes),
            Ok(WorkResult::Subscribed { request: LinkChange::Attach(link), .. }) => link.accept(shared),
            Ok(WorkResult::Subscribed { request: LinkChange::Detach(link), .. }) => {
                device.detaching.retain(|known| *known != link);
                // The link's state was removed when the detach arrived, so only the response is left.
                if shared.requests.end(link) {
                    shared.send_queue.unblock();
                    shared.engine.confirm_detach(link);
                }
            }
            Ok(WorkResult::Forgotten { version }) => {
                if device.desired_forgotten(version) {
                    let text = "some desired property updates are no longer available, read the twin again";
                    let error = Error::new(condition::DETACH_FORCED, text);
                    return self.disconnect(shared, nodes, id, &error, DisconnectReason::Unknown);
                }
            }
            Err(End::Over) => return self.on_session_over(shared, nodes, id),
            Err(End::Refused(refusal)) => {
                let error = errors::of_refusal(&refusal);
                return self.disconnect(shared, nodes, id, &error, DisconnectReason::ProtocolError);
            }
        }
        for link in device.links.iter().filter(|link| link.to_device) {
            shared.send_queue.push(link.id);
        }
        self.start_work(shared, id);
    }
}
