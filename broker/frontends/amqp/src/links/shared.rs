//! The part of a connection that all kinds of links use: the engine, the client's tokens, and the requests in flight.

use std::sync::Arc;

use fleetline_amqp::message::{Message, uuid_text};
use fleetline_amqp::{Accept, Engine, Error, LinkId, Outcome, Receipt, SentId, condition};
use fleetline_devices::DisconnectReason;
use fleetline_hub::devices::hub::{DeviceHub, LeaseState};
use fleetline_hub::http::mount::PeerInfo;

use super::requests::Requests;
use super::send_queue::SendQueue;
use crate::tokens::Tokens;
use crate::wakers::WakeQueue;
use crate::{AmqpContext, errors, refusal_log};

/// The number of refused logins after which an unauthenticated connection is closed. Each login may cost a request to
/// a leader. Clients that pool devices send at most a few wrong tokens in a row.
const REFUSALS_MAX: usize = 16;

/// The kind of SDK that a connection's links suggest.
#[derive(Clone, Copy)]
pub(crate) enum ClientKind {
    /// No service link.
    Device,
    /// Only links that read or send events.
    EventHubs,
    /// Links for cloud-to-device messages, feedback or file notifications.
    Service,
}

/// The state that the links of one connection share.
pub(crate) struct Shared {
    pub(crate) context: Arc<AmqpContext>,
    pub(crate) peer: PeerInfo,
    pub(crate) engine: Engine,
    pub(crate) wake_queue: Arc<WakeQueue>,
    pub(crate) requests: Requests,
    pub(crate) send_queue: SendQueue,
    pub(crate) tokens: Tokens,
    /// The bytes of received messages and events that have no outcome yet.
    pub(crate) waiting_bytes: usize,
    /// Why the sessions of the connection's devices end with it. The first cause counts.
    pub(crate) end_reason: Option<DisconnectReason>,
    is_authenticated: bool,
    refused_logins: usize,
    /// The node stops. The connection is interrupted when all accepted requests are answered.
    is_stopping: bool,
    has_sent_close: bool,
    has_hung_up: bool,
    has_half_closed: bool,
}

impl Shared {
    pub(crate) fn new(context: Arc<AmqpContext>, peer: PeerInfo, engine: Engine) -> Shared {
        let tokens = Tokens::new(context.limits.tokens_max).of_partitions(context.gateway.hub.partitions());
        Shared {
            context,
            peer,
            engine,
            wake_queue: Arc::default(),
            requests: Requests::default(),
            send_queue: SendQueue::default(),
            tokens,
            waiting_bytes: 0,
            end_reason: None,
            is_authenticated: false,
            refused_logins: 0,
            is_stopping: false,
            has_sent_close: false,
            has_hung_up: false,
            has_half_closed: false,
        }
    }

    pub(crate) fn hub(&self) -> &Arc<dyn DeviceHub> {
        &self.context.gateway.hub
    }

    /// The time against which credentials are checked, in seconds since 1970.
    pub(crate) fn now_secs(&self) -> u64 {
        self.hub().credential_time_ms() / 1000
    }

    pub(crate) fn random_uuid(&self) -> String {
        let mut bytes = [0; 16];
        self.hub().random(&mut bytes);
        uuid_text(&bytes)
    }

    /// Adds a tracking ID to an error.
    pub(crate) fn tracked(&self, error: Error) -> Error {
        errors::tracked(self.context.gateway.hub.as_ref(), error)
    }

    // ---- authentication

    /// Whether the settings that are read after this call contain every completed revocation. A put-token request waits for
    /// the lease, but the frames that follow it can't.
    pub(crate) fn has_lease(&self) -> bool {
        self.hub().settings_lease() == LeaseState::Held
    }

    /// Whether a login has succeeded. Until then the login timeout applies, even if a check is in progress.
    pub(crate) fn is_authenticated(&self) -> bool {
        self.is_authenticated
    }

    pub(crate) fn on_authenticated(&mut self) {
        self.is_authenticated = true;
        self.engine.authenticated();
    }

    /// Counts a refused login, and closes an unauthenticated connection after too many.
    pub(crate) fn on_login_refused(&mut self) {
        self.refused_logins += 1;
        if !self.is_authenticated && self.refused_logins >= REFUSALS_MAX {
            self.close(Error::new(condition::UNAUTHORIZED_ACCESS, "too many logins were refused"));
        }
    }

    // ---- links and deliveries

    /// Accepts a link on which the peer sends, and grants it a credit window.
    pub(crate) fn accept_incoming(&mut self, link: LinkId, window: u32, message_bytes_max: u64) {
        let accept = Accept { window, message_bytes_max, settled: false, second: false, capabilities: &[] };
        self.engine.accept(link, &accept);
    }

    /// Accepts a link on which the peer receives.
    pub(crate) fn accept_outgoing(&mut self, link: LinkId, settled: bool, capabilities: &[&str]) {
        let accept = Accept { window: 0, message_bytes_max: 0, settled, second: !settled, capabilities };
        self.engine.accept(link, &accept);
    }

    /// Sends a link's detach with a tracked error. The caller removes the link's state.
    pub(crate) fn detach(&mut self, link: LinkId, error: &Error) {
        let error = self.tracked(error.clone());
        self.engine.detach(link, Some(&error));
    }

    /// Rejects a received delivery with a tracked error.
    pub(crate) fn reject(&mut self, receipt: Receipt, error: Error) {
        let error = self.tracked(error);
        self.engine.settle(receipt, &Outcome::Rejected(error));
    }

    /// Parses a request, and rejects its delivery if it is malformed.
    pub(crate) fn parse_or_reject<'p>(&mut self, receipt: Receipt, payload: &'p [u8]) -> Option<Message<'p>> {
        Message::parse(payload)
            .map_err(|error| self.engine.settle(receipt, &Outcome::Rejected(error.into())))
            .ok()
    }

    /// Settles a sent delivery, which makes room for another one.
    pub(crate) fn settle_sent(&mut self, sent: SentId, outcome: &Outcome) {
        self.engine.settle_sent(sent, outcome);
        self.send_queue.unblock();
    }

    /// Logs the errors that the client has been sent since the last call.
    pub(crate) fn log_errors(&mut self) {
        for refusal in self.engine.take_refusals() {
            refusal_log::error_sent(self.peer.address, &refusal);
        }
    }

    // ---- closing

    /// Closes the connection because of its client.
    pub(crate) fn close(&mut self, error: Error) {
        self.has_sent_close = true;
        // Once a client has logged in, this side closes only after a revocation, or because the node can't serve it.
        let is_revoked = error.condition == condition::UNAUTHORIZED_ACCESS;
        self.end_reason.get_or_insert(if is_revoked {
            DisconnectReason::Revoked
        } else {
            DisconnectReason::NodeStopped
        });
        self.engine.close(Some(error));
    }

    /// Ends the connection for a temporary cause, in a way after which the client connects again. This is the only way to do so.
    ///
    /// An Event Hubs client gets only `close`. After `end`, its Node SDK would wait for its retry delay of 30 seconds.
    /// The stream ends right after `close`. Otherwise that SDK may reconnect first, and take the late end for a fatal error of its
    /// new connection. It would then resume at its last checkpoint or its start position.
    ///
    /// A connection with other service links gets an `end` for each session, and then `close`:
    /// - Without `end`, the Node service SDK detaches its links, and waits 45 seconds for answers. It takes the error from `end`,
    ///   and doesn't retry after `amqp:connection:forced`.
    /// - The Node Event Hubs SDK reconnects only if `close` has `amqp:connection:forced`.
    ///
    /// Any other connection loses its socket, as in a crash. After `end` or `close`, device SDKs give up if they are logging in or
    /// attaching a link, and some forget their subscriptions.
    pub(crate) fn interrupt(&mut self, cause: &'static str, client: ClientKind) {
        self.has_sent_close = true;
        if !self.engine.is_open() {
            return;
        }
        self.end_reason.get_or_insert(DisconnectReason::NodeStopped);
        // The errors that were sent earlier are logged, and those below are not.
        self.log_errors();
        if !self.is_stopping {
            refusal_log::refused(self.peer.address, "connection", &cause);
        }
        let error = Error::new(condition::CONNECTION_FORCED, cause);
        match client {
            ClientKind::EventHubs => {
                self.has_half_closed = true;
                self.engine.close(Some(error));
                self.engine.hang_up();
            }
            ClientKind::Service => {
                self.engine.end_sessions_and_close(&Error::new(condition::DETACH_FORCED, cause), error);
            }
            ClientKind::Device => {
                self.has_hung_up = true;
                self.engine.hang_up();
            }
        }
        self.engine.take_refusals();
    }

    /// Whether this side has closed or interrupted the connection.
    pub(crate) fn has_sent_close(&self) -> bool {
        self.has_sent_close
    }

    /// Whether the connection was interrupted without `close`.
    pub(crate) fn has_hung_up(&self) -> bool {
        self.has_hung_up
    }

    /// Whether the connection was interrupted with `close`, and doesn't wait for the client's `close`.
    pub(crate) fn has_half_closed(&self) -> bool {
        self.has_half_closed
    }

    /// The node stops. From now on the connection takes no new work.
    pub(crate) fn begin_stop(&mut self) {
        self.is_stopping = true;
    }

    pub(crate) fn is_stopping(&self) -> bool {
        self.is_stopping
    }

    /// Whether a message is left without an outcome because the node is stopping. Its sender resends it on its next
    /// connection. A pre-settled message is accepted, because it would not be resent.
    pub(crate) fn is_too_late(&self, receipt: Receipt) -> bool {
        self.is_stopping && !receipt.settled
    }
}
