//! One connection: routes the engine's events and the results of requests to the link that they concern.
//!
//! This module does no I/O. `io_loop` passes in the events and the results, and polls the requests. What each kind of link does
//! is in `links`.

mod attach;
mod graceful_close;
mod reauthorization;
mod sasl;
mod send;

use std::sync::Arc;
use std::task::Context;
use std::time::Duration;

use fleetline_amqp::{Engine, EngineOptions, Event, LinkId, Outcome, PeerOutcome, Receipt, SentId};
use fleetline_devices::{DeviceKey, DisconnectReason};
use fleetline_hub::http::mount::PeerInfo;
use fleetline_hub::memory_pool::Reservation;

use crate::links::admission::Admission;
use crate::links::cbs::{self, Cbs};
use crate::links::device_sessions::DeviceSessions;
use crate::links::provisioning::ProvisioningLinks;
use crate::links::replies::Replies;
use crate::links::shared::Shared;
use crate::links::{Done, Node, Nodes, management};
use crate::wakers::WakeTarget;
use crate::{AmqpContext, errors};
pub(crate) use graceful_close::CONFIRM_WITHIN;

/// The reason in [`Front::ended`] when the client has sent `close`.
const CLOSED_BY_PEER: &str = "closed_by_peer";

/// One connection. The state of a kind of link is either in its field here, or in the [`Node`] of each link.
pub(crate) struct Front {
    pub(crate) shared: Shared,
    nodes: Nodes,
    admission: Admission,
    cbs: Cbs,
    replies: Replies,
    provisioning: ProvisioningLinks,
    devices: DeviceSessions,
    /// An event receiver may hold records that it hasn't sent.
    has_read_ahead: bool,
    /// The memory of those records, while the connection sleeps.
    read_ahead: Option<Reservation>,
    /// The host name in the client's `open`.
    host: String,
    /// Why the connection ends.
    pub(crate) ended: Option<&'static str>,
}

impl Front {
    /// How long the peer's `close` may take.
    pub(crate) const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

    pub(crate) fn new(context: Arc<AmqpContext>, peer: PeerInfo, now: u64) -> Front {
        // Clients choose a mechanism by their own preference, not by this order.
        let mut mechanisms = vec!["MSSBCBS", "ANONYMOUS", "PLAIN", "EXTERNAL"];
        mechanisms.extend(context.registrar.get().map(|_| fleetline_tpm::sasl::MECHANISM));
        let options = EngineOptions {
            container_id: format!("fleetline-{}", context.gateway.hub.place().node),
            mechanisms,
            limits: context.limits.engine.clone(),
        };
        let mut engine = Engine::new(options, now);
        engine.defer_answers(CONFIRM_WITHIN.as_millis() as u64);
        Front {
            shared: Shared::new(context, peer, engine),
            nodes: Nodes::default(),
            admission: Admission::default(),
            cbs: Cbs::default(),
            replies: Replies::default(),
            provisioning: ProvisioningLinks::default(),
            devices: DeviceSessions::default(),
            has_read_ahead: false,
            read_ahead: None,
            host: String::new(),
            ended: None,
        }
    }

    /// How long a registering device may stay connected. `None` for other clients.
    pub(crate) fn registration_timeout(&self) -> Option<Duration> {
        self.provisioning.timeout(&self.shared.context.limits)
    }

    // ---- flow control

    /// Whether reading is paused because received messages wait for a partition.
    pub(crate) fn is_parked(&self) -> bool {
        self.devices.is_parked() || self.shared.waiting_bytes >= self.shared.context.limits.waiting_bytes_max
    }

    /// Whether reading is paused for any reason.
    pub(crate) fn is_paused(&self) -> bool {
        self.paused_by().is_some()
    }

    /// The limit that currently pauses reading from the socket.
    pub(crate) fn paused_by(&self) -> Option<&'static str> {
        let limits = &self.shared.context.limits;
        if self.devices.is_parked() {
            Some("partition")
        } else if self.shared.waiting_bytes >= limits.waiting_bytes_max {
            Some("waiting_bytes")
        } else if self.shared.engine.output_len() >= limits.output_bytes_max {
            Some("output_bytes")
        } else {
            None
        }
    }

    /// Resumes the telemetry delivery that waits for room in its partition. Returns whether it no longer waits.
    pub(crate) fn poll_parked(&mut self, cx: &mut Context<'_>) -> bool {
        self.devices.poll_parked(&mut self.shared, &mut self.nodes, cx)
    }

    // ---- dispatch

    /// More bytes were read from the socket.
    pub(crate) fn on_socket_read(&mut self) {
        self.devices.reset_arrival_time();
    }

    /// Handles an event of the engine.
    pub(crate) fn on_event(&mut self, event: Event<'_>) {
        match event {
            Event::Sasl(init) => sasl::on_message(&mut self.shared, &mut self.provisioning, &init),
            Event::Opened(info) => {
                self.host = info.hostname.unwrap_or_default();
                tracing::trace!(container = info.container_id, host = self.host, "amqp connection is open");
            }
            Event::Attach(link, attach) => self.on_attach(link, &attach),
            Event::Received(received) => {
                self.on_received(received.receipt, received.format, &received.payload);
            }
            Event::Outcome { link, id, outcome, settled } => {
                self.on_outcome(link, id, &outcome, settled);
                self.shared.send_queue.unblock();
            }
            Event::Credit(link) => {
                if let Some(&Node::Device(id)) = self.nodes.get(&link) {
                    self.devices.start_work(&mut self.shared, id);
                }
                self.shared.send_queue.push(link);
            }
            Event::Window(_) => self.shared.send_queue.unblock(),
            Event::Detached { link, error } => {
                if error.is_some()
                    && let Some(&Node::Device(id)) = self.nodes.get(&link)
                {
                    self.devices.on_link_failed(id);
                }
                self.on_peer_detached(link);
            }
            Event::Ended(_) => {}
            Event::Closed { error, by_peer } => {
                if let Some(error) = &error {
                    tracing::debug!(%error, by_peer, "amqp connection ends");
                }
                let reason = if by_peer {
                    DisconnectReason::ClientDisconnect
                } else {
                    DisconnectReason::ProtocolError
                };
                self.shared.end_reason.get_or_insert(reason);
                self.ended = Some(match (by_peer, error) {
                    (true, _) => CLOSED_BY_PEER,
                    (false, Some(_)) => "error",
                    (false, None) => "closed",
                });
            }
        }
    }

    /// Handles a delivery from the client.
    fn on_received(&mut self, receipt: Receipt, format: u32, payload: &[u8]) {
        let (shared, nodes, replies) = (&mut self.shared, &mut self.nodes, &mut self.replies);
        match nodes.get_mut(&receipt.link) {
            Some(Node::CbsRequests) => cbs::on_request(shared, nodes, replies, receipt, payload),
            Some(Node::ManagementRequests) => {
                management::on_request(shared, nodes, replies, receipt, payload)
            }
            Some(Node::RegistrationRequests) => self.provisioning.on_request(shared, receipt, payload),
            Some(Node::Device(id)) => {
                let id = *id;
                self.devices.on_received(shared, nodes, id, receipt, format, payload);
            }
            Some(Node::CommandSender(_) | Node::EventSender(_)) if shared.is_too_late(receipt) => {}
            Some(Node::CommandSender(sender)) => sender.on_received(shared, receipt, payload),
            Some(Node::EventSender(sender)) => sender.on_received(shared, receipt, format, payload),
            // The link has the wrong direction, or is being detached.
            _ => shared.engine.settle(receipt, &Outcome::Released),
        }
    }

    /// Handles the client's outcome for a delivery that it was sent.
    fn on_outcome(&mut self, link: LinkId, sent: SentId, outcome: &PeerOutcome, settled: bool) {
        let shared = &mut self.shared;
        match self.nodes.get_mut(&link) {
            Some(Node::Device(id)) => self.devices.on_outcome(shared, *id, sent, outcome, settled),
            Some(Node::FeedbackReceiver(receiver)) => {
                receiver.on_outcome(shared, link, sent, outcome, settled)
            }
            Some(Node::NotificationReceiver(receiver)) => {
                receiver.on_outcome(shared, link, sent, outcome, settled);
            }
            _ if !settled => shared.settle_sent(sent, &Outcome::Accepted),
            _ => {}
        }
    }

    /// Handles the result of a request. The request's link may be gone by now.
    pub(crate) fn on_done(&mut self, done: Done) {
        if self.login_to_repeat(&done).is_some_and(|device| self.serves_only(&device)) {
            self.interrupt("the device's login can't be checked now");
        }
        let (shared, nodes, replies) = (&mut self.shared, &mut self.nodes, &mut self.replies);
        match done {
            Done::PasswordVerified(token, result) => sasl::on_verified(shared, &token, result),
            Done::TokenVerified { link, token } => {
                let replaced = self.cbs.on_verified(shared, nodes, replies, &mut self.devices, token);
                if let Some(replaced) = replaced {
                    self.on_token_replaced(replaced);
                }
                self.end_request(link);
            }
            Done::ManagementResponse { link, response } => {
                management::on_response(shared, nodes, replies, response);
                self.end_request(link);
            }
            Done::Provisioning(result) => {
                if let Some(link) = self.provisioning.on_result(shared, nodes, replies, result) {
                    self.end_request(link);
                }
            }
            Done::SessionOpened { device, result } => {
                self.devices.on_opened(shared, nodes, device, result);
                self.answer_delayed_tokens();
            }
            Done::DeviceWork { device, result } => self.devices.on_work_done(shared, nodes, device, result),
            Done::Reauthenticated { device, result } => {
                self.devices.on_reauthenticated(shared, nodes, device, result);
            }
            Done::SessionEnded { device, error } => {
                self.devices.disconnect(shared, nodes, device, &error, DisconnectReason::Unknown);
            }
            Done::CommandStored { link, receipt, bytes, outcome } => {
                shared.waiting_bytes -= bytes;
                shared.engine.settle(receipt, &outcome);
                if let Some(Node::CommandSender(sender)) = nodes.get_mut(&link) {
                    sender.on_stored(shared, link);
                }
                self.end_request(link);
            }
            Done::FeedbackFetched { link, batch } => {
                if let Some(Node::FeedbackReceiver(receiver)) = nodes.get_mut(&link) {
                    receiver.on_fetched(shared, link, batch);
                }
            }
            Done::NotificationsScanned { link, notification } => {
                if let Some(Node::NotificationReceiver(receiver)) = nodes.get_mut(&link) {
                    receiver.on_scanned(shared, link, notification);
                }
            }
            Done::OutcomeStored { link, unsettled, outcome } => {
                if let Some(sent) = unsettled {
                    shared.settle_sent(sent, &outcome);
                }
                self.end_request(link);
            }
            Done::ReceiverOpened { link, opened } => {
                self.on_receiver_opened(link, opened);
                self.end_request(link);
            }
            Done::EventsRead { link, result } => {
                if let Some(Node::EventReceiver(receiver)) = nodes.get_mut(&link)
                    && let Err(error) = receiver.on_read(shared, link, result)
                {
                    self.detach_service_link(link, &error);
                }
                self.has_read_ahead = true;
            }
            Done::OwnershipChecked { link, stolen } => {
                if let Some(Node::EventReceiver(receiver)) = nodes.get_mut(&link) {
                    receiver.on_ownership_checked(shared, link, stolen.as_ref());
                }
                if let Some(error) = stolen {
                    self.detach_service_link(link, &error);
                }
            }
            Done::EventsAppended { link, receipts, bytes, outcome } => {
                shared.waiting_bytes -= bytes;
                receipts.into_iter().for_each(|receipt| shared.engine.settle(receipt, &outcome));
                if let Some(Node::EventSender(sender)) = nodes.get_mut(&link) {
                    sender.on_appended(shared, link);
                }
                self.end_request(link);
            }
            Done::CleanedUp(links) => links.into_iter().for_each(|link| self.end_request(link)),
            Done::Aborted => {}
        }
    }

    /// The device whose token or session this result refuses for a temporary cause.
    fn login_to_repeat(&self, done: &Done) -> Option<DeviceKey> {
        match done {
            Done::TokenVerified { token, .. } => token.unchecked_device(),
            Done::SessionOpened { device, result: Err(error) } if errors::is_temporary(error) => {
                self.devices.key_of(*device).cloned()
            }
            _ => None,
        }
    }

    /// Answers the put-token requests that have waited for sessions to open.
    fn answer_delayed_tokens(&mut self) {
        for (receipt, put) in self.cbs.take_delayed(&self.devices) {
            cbs::respond(&mut self.shared, &mut self.nodes, &mut self.replies, receipt, &put, Ok(()));
            self.end_request(receipt.link);
        }
    }

    /// Polls the devices and event receivers that were woken. Returns whether there were any.
    pub(crate) fn poll_woken(&mut self) -> bool {
        let woken = self.shared.wake_queue.take();
        let any = !woken.is_empty();
        for target in woken {
            match target {
                WakeTarget::Device(id) => self.devices.poll(&mut self.shared, &mut self.nodes, id),
                WakeTarget::Reader(link) => {
                    // A link that is still opening is checked once its start position is known.
                    if let Some(Node::EventReceiver(receiver)) = self.nodes.get(&link)
                        && let Some(error) = receiver.stolen()
                    {
                        self.detach_service_link(link, &error);
                    }
                }
            }
        }
        any
    }
}
