//! A service's link for sending cloud-to-device messages, which the code calls commands.
//!
//! A link stores its messages one at a time, in order. Each message is authorized for its device, and audited.
//!
//! Not here: delivering the messages to devices (`device::cloud_to_device`), and their feedback (`feedback`).

use std::collections::VecDeque;
use std::sync::Arc;

use fleetline_access::audit::{AuditEvent, Kind, Outcome as AuditOutcome};
use fleetline_access::decision::{AuditTrail, Denied};
use fleetline_access::{LoginError, Principal, Resource};
use fleetline_amqp::message::Message;
use fleetline_amqp::{Error, LinkId, Outcome, Receipt, condition};
use fleetline_devices::{CommandRow, DeviceKey, Op, SendCommand};
use fleetline_hub::devices::hub::{AskError, DeviceHub};
use fleetline_iothub::limits::C2D_MESSAGE_BYTES_MAX;
use fleetline_types::partition_of_key;

use super::admission::Admission;
use super::shared::{ClientKind, Shared};
use super::{Done, REQUEST_BYTES_MAX};
use crate::address::command_target;
use crate::errors;
use crate::incoming::{Incoming, MessageError, invalid};
use crate::permissions::{AUDITED_SEND, SEND_TO_DEVICES};
use crate::tokens::Auth;

/// A link on which a service sends cloud-to-device messages.
#[derive(Debug)]
pub(crate) struct CommandSender {
    /// The link's address, which a token must cover.
    path: String,
    queue: VecDeque<Queued>,
    /// A message is in flight to its leader.
    is_storing: bool,
}

/// A message that waits to be stored.
#[derive(Debug)]
struct Queued {
    receipt: Receipt,
    key: DeviceKey,
    command: Box<CommandRow>,
    /// The size of the delivery.
    bytes: usize,
}

impl CommandSender {
    /// Authorizes and accepts a link.
    pub(crate) fn attach(
        shared: &mut Shared,
        admission: &mut Admission,
        link: LinkId,
        path: String,
    ) -> Result<CommandSender, Error> {
        admission.check_service_limit(shared)?;
        admission
            .authorize(shared, link, path.clone(), SEND_TO_DEVICES, None)
            .inspect_err(|_| audit_trail(shared, None, "", "").refuse(&LoginError::Forbidden))?;
        let window = shared.context.limits.commands_window;
        shared.accept_incoming(link, window, REQUEST_BYTES_MAX);
        Ok(CommandSender { path, queue: VecDeque::new(), is_storing: false })
    }

    pub(crate) fn on_received(&mut self, shared: &mut Shared, receipt: Receipt, payload: &[u8]) {
        match self.enqueue(receipt, payload, shared.random_uuid()) {
            Ok(()) => {
                shared.waiting_bytes += payload.len();
                self.store_next(shared, receipt.link);
            }
            Err(error) => shared.reject(receipt, error),
        }
    }

    /// Validates and queues a message.
    ///
    /// # Errors
    /// The error with which the delivery is rejected.
    fn enqueue(&mut self, receipt: Receipt, payload: &[u8], new_id: String) -> Result<(), Error> {
        let message = Message::parse(payload).map_err(|error| invalid(&error.into()))?;
        let incoming = Incoming::of(&message).map_err(|error| invalid(&error))?;
        let bytes = incoming.size();
        let limit = C2D_MESSAGE_BYTES_MAX;
        if bytes > limit {
            return Err(invalid(&MessageError::TooLarge { bytes, limit }));
        }
        let key = incoming.to.and_then(command_target).ok_or_else(|| {
            Error::new(
                condition::ARGUMENT_ERROR,
                "`to` is not the address of a device's cloud-to-device queue",
            )
        })?;
        let command = incoming.into_command(new_id).map_err(|error| invalid(&error))?;
        self.queue.push_back(Queued { receipt, key, command: Box::new(command), bytes: payload.len() });
        Ok(())
    }

    /// The size of the queued deliveries.
    pub(crate) fn queued_bytes(&self) -> usize {
        self.queue.iter().map(|queued| queued.bytes).sum()
    }

    /// The message in flight has its outcome.
    pub(crate) fn on_stored(&mut self, shared: &mut Shared, link: LinkId) {
        self.is_storing = false;
        self.store_next(shared, link);
    }

    /// Starts to store the next message, if none is in flight.
    fn store_next(&mut self, shared: &mut Shared, link: LinkId) {
        if self.is_storing {
            return;
        }
        let Some(Queued { receipt, key, command, bytes }) = self.queue.pop_front() else { return };
        self.is_storing = true;
        let hub = shared.hub().clone();
        let settings = hub.settings_for_recheck().ok_or(LoginError::Away);
        let granted = settings.and_then(|settings| {
            shared.tokens.service(&settings, shared.now_secs(), &self.path, SEND_TO_DEVICES)
        });
        // The token may be valid, but its issuer's keys were dropped. Only a new put-token request fetches them.
        if matches!(granted, Err(LoginError::Issuer | LoginError::Away)) {
            shared.interrupt(errors::UNCONFIRMED, ClientKind::Service);
        }
        let auth = granted.as_ref().ok().map(|(_, auth)| *auth);
        let audit = audit_trail(shared, auth, &key.text(), &command.message_id);
        let principal = granted.map(|(principal, _)| principal);
        shared.requests.begin(link);
        shared.requests.cancellable.push(Box::pin(async move {
            let outcome = store(hub, principal, audit, key, *command).await;
            Done::CommandStored { link, receipt, bytes, outcome }
        }));
    }
}

/// The audit trail of a cloud-to-device message. The message's ID serves as the request's ID.
fn audit_trail(shared: &Shared, auth: Option<Auth>, device: &str, message_id: &str) -> AuditTrail {
    let hub = shared.hub();
    AuditTrail::new(hub.audit(), hub.now_ms(), || AuditEvent {
        kind: Kind::Devices,
        caller: shared.tokens.claimed_name(auth),
        address: shared.peer.address.ip(),
        action: AUDITED_SEND,
        object: device.to_owned(),
        request: message_id.to_owned(),
    })
}

/// Authorizes a message for its device, stores it, and writes the audit log. Returns the outcome of the delivery.
async fn store(
    hub: Arc<dyn DeviceHub>,
    principal: Result<Principal, LoginError>,
    mut audit: AuditTrail,
    key: DeviceKey,
    command: CommandRow,
) -> Outcome {
    let rejected = |error| Outcome::Rejected(errors::tracked(hub.as_ref(), error));
    match audit.decide(principal, SEND_TO_DEVICES.action, Resource::Device(&key.device)).await {
        Ok(_) => {}
        Err(Denied::Login(LoginError::Forbidden)) => {
            let text = "the policy doesn't allow commands to this device";
            return rejected(Error::new(condition::UNAUTHORIZED_ACCESS, text));
        }
        Err(Denied::Login(error)) => return rejected(errors::of_login(&error)),
        Err(Denied::Unaudited(error)) => return rejected(errors::of_ask(&AskError::Hub(error))),
    }
    let partition = partition_of_key(key.device.as_bytes(), hub.partitions());
    let result = hub.change(partition, Op::SendCommand(SendCommand { key, command })).await;
    let audited = match &result {
        Ok(_) => AuditOutcome::Done,
        Err(AskError::Refused(_)) => AuditOutcome::Failed,
        Err(AskError::Hub(error)) => AuditOutcome::of(error),
    };
    audit.finish(hub.now_ms(), audited).await;
    result.map_or_else(|error| rejected(errors::of_ask(&error)), |_| Outcome::Accepted)
}
