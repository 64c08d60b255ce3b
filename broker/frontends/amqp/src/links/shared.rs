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
    /// Set while the node stops. The connection is closed with this error when all accepted requests are answered.
    stop_error: Option<Error>,
    has_sent_close: bool,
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
            stop_error: None,
            has_sent_close: false,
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
            // A planned stop is no fault of the client.
            if self.stop_error.as_ref() != Some(&refusal.error) {
                refusal_log::error_sent(self.peer.address, &refusal);
            }
        }
    }

    // ---- closing

    /// Closes the connection.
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

    pub(crate) fn has_sent_close(&self) -> bool {
        self.has_sent_close
    }

    /// The node stops. From now on the connection takes no new work.
    pub(crate) fn begin_stop(&mut self, has_devices: bool) {
        // Devices with the Node SDK give up permanently after a forced connection close, but reconnect after a forced
        // detach. All other clients reconnect after either.
        let condition = if has_devices { condition::DETACH_FORCED } else { condition::CONNECTION_FORCED };
        self.stop_error.get_or_insert_with(|| Error::new(condition, "the node is shutting down"));
    }

    pub(crate) fn is_stopping(&self) -> bool {
        self.stop_error.is_some()
    }

    /// Whether a message is left without an outcome because the node is stopping. Its sender resends it on its next
    /// connection. A pre-settled message is accepted, because it would not be resent.
    pub(crate) fn is_too_late(&self, receipt: Receipt) -> bool {
        self.is_stopping() && !receipt.settled
    }

    /// Closes the connection because the node stops.
    pub(crate) fn finish_stop(&mut self) {
        if let Some(error) = self.stop_error.clone() {
            self.close(error);
        }
    }
}
