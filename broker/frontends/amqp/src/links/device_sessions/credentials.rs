//! Follows the credential on which each device of a connection relies.
//!
//! An AMQP client renews its token without a new session, and may sign it with another key. The leader ends a session when its
//! recorded credential is removed, so it is told of each such change. A renewal with the same key costs no log entry.
//!
//! Not here: verifying tokens (`cbs`), and choosing among them (`tokens`).

use std::time::Duration;

use fleetline_access::login::{LoginError, Presented, device_login};
use fleetline_access::revocation::Grant;
use fleetline_amqp::{Error, condition};
use fleetline_devices::{Ask, DeviceKey, DisconnectReason, EDGE_MODULES, Request, Verify};
use fleetline_hub::devices::connections::Link;
use fleetline_hub::devices::hub::{AskError, DeviceHub};
use fleetline_hub::session::{self, OpenError};
use fleetline_hub::settings::HubSettings;
use fleetline_iothub::errors::ErrorCode;
use fleetline_types::PartitionId;
use tokio::sync::oneshot;

use super::DeviceSessions;
use crate::errors;
use crate::links::shared::Shared;
use crate::links::{Done, Nodes};
use crate::tokens::{Auth, Tokens};

/// How long the links of an ended session wait for the leader to say why it has ended.
const REASON_TIMEOUT: Duration = Duration::from_secs(3);

/// The error for a session that a newer one has replaced, or whose connection has no valid token.
fn taken_over() -> Error {
    let text = "the device's session has ended: it has connected elsewhere, or may not connect any more";
    Error::new(condition::LINK_CREATION_CONFLICT, text)
}

/// The error for a session that has ended for another reason, such as a silent node. SDKs reconnect after it.
fn interrupted() -> Error {
    errors::of_code(ErrorCode::ServiceUnavailable, "the device's session has ended; connect again")
}

/// Asks the leader why the session with this epoch has ended. `None` if it doesn't answer.
async fn reason_of_end(
    hub: &dyn DeviceHub,
    partition: PartitionId,
    verify: Verify,
    epoch: u64,
) -> Option<Error> {
    let ask = Ask { key: verify.key.clone(), epoch: 0, after: 0, limit: 1 };
    if let Err(error) = session::check_login(hub, partition, verify).await {
        let AskError::Refused(refusal) = error else { return None };
        return Some(if refusal.code == ErrorCode::IotHubUnauthorized.number() {
            // The leader's text would tell a stolen key's holder whether the device still exists.
            errors::of_code(
                ErrorCode::IotHubUnauthorized,
                "the device was deleted, or its credential was removed",
            )
        } else {
            errors::of_refusal(&refusal)
        });
    }
    let views = hub.ask(partition, Request::Get(ask)).await.ok()?.views;
    let session = views.into_iter().next().and_then(|view| view.session);
    Some(if session.is_some_and(|session| session.epoch > epoch) { taken_over() } else { interrupted() })
}

impl DeviceSessions {
    /// Finds a device's credential: a token of this connection, the certificate of its handshake, or the token of an IoT Edge
    /// gateway.
    pub(super) fn login(&self, shared: &Shared, key: &DeviceKey) -> Result<(Presented, Auth), LoginError> {
        let now_secs = shared.now_secs();
        let settings = shared.hub().settings();
        let by_token = shared.tokens.device(&settings, now_secs, key);
        let Some(shown) = shared.peer.certificate.as_deref().filter(|_| by_token.is_err()) else {
            // An open session never moves to a gateway's token, because nothing has checked yet that it is in the gateway's scope.
            let in_use = self.by_key.get(key).and_then(|id| self.by_id.get(id)).map(|device| device.auth);
            return by_token.or_else(|error| shared.tokens.gateway(&settings, now_secs, in_use).ok_or(error));
        };
        let chained = |shown: &_| (shared.peer.chained)(shown);
        let presented = device_login(&settings, now_secs, key, None, Some(shown), chained)?;
        Ok((presented, Auth::Certificate))
    }

    /// The client has put a token for this identity that is signed with another key.
    pub(crate) fn on_key_changed(&mut self, shared: &mut Shared, identity: &DeviceKey) {
        // System modules may use the token of their device.
        let modules = EDGE_MODULES.map(|module| DeviceKey::module(&identity.device, module));
        for key in std::iter::once(identity).chain(&modules) {
            if let Some(&id) = self.by_key.get(key) {
                self.credential_changed(shared, id);
            }
        }
    }

    /// The devices whose credential is `affected`.
    pub(crate) fn relying_on(&self, affected: impl Fn(Auth) -> bool) -> Vec<u64> {
        self.by_id.values().filter(|device| affected(device.auth)).map(|device| device.id).collect()
    }

    /// Switches a device to another token, or disconnects it with `error` if there is none.
    pub(crate) fn on_token_expired(
        &mut self,
        shared: &mut Shared,
        nodes: &mut Nodes,
        settings: &HubSettings,
        now_secs: u64,
        id: u64,
        error: &Error,
    ) {
        let Some(device) = self.by_id.get(&id) else { return };
        match shared.tokens.device(settings, now_secs, device.key()) {
            Ok((_, auth)) => self.rely_on(shared, id, auth),
            Err(_) => self.disconnect(shared, nodes, id, error, DisconnectReason::TokenExpired),
        }
    }

    /// Lets a device rely on this credential.
    pub(super) fn rely_on(&mut self, shared: &mut Shared, id: u64, auth: Auth) {
        let Some(device) = self.by_id.get_mut(&id) else { return };
        if std::mem::replace(&mut device.auth, auth) != auth {
            self.credential_changed(shared, id);
        }
    }

    /// Switches a device whose credential is no longer valid to another token of this connection. Returns whether the device may
    /// stay connected. Clients put new tokens before the old tokens expire.
    pub(super) fn switch_to_valid_token(&mut self, shared: &mut Shared, id: u64) -> bool {
        let Some(device) = self.by_id.get(&id) else { return false };
        let Ok((presented, auth @ Auth::Token(_))) = self.login(shared, device.key()) else { return false };
        device.link().rest_on(Grant::new(&shared.peer, presented.basis));
        self.rely_on(shared, id, auth);
        shared.hub().settings().admits(shared.peer.address.ip())
    }

    /// Makes the devices that rely on a policy's token check it again. The hub checks only the key of their last login, and a
    /// renewed token may be signed with another key.
    pub(crate) fn review_policy_tokens(&self, tokens: &Tokens) {
        for device in self.by_id.values().filter(|device| tokens.is_of_policy(device.auth)) {
            device.link().set(Link::LAPSED);
        }
    }

    fn credential_changed(&mut self, shared: &mut Shared, id: u64) {
        let Some(device) = self.by_id.get_mut(&id) else { return };
        device.has_new_credential = true;
        self.start_reauthentication(shared, id);
    }

    /// Sends a device's new credential to its leader, unless another request of the device is in flight.
    pub(super) fn start_reauthentication(&mut self, shared: &mut Shared, id: u64) {
        let Some(device) = self.by_id.get(&id) else { return };
        if !device.has_new_credential || !device.is_open || device.running.is_some() {
            return;
        }
        // A device without a valid token is ended by the token's expiry or revocation.
        let Ok((presented, auth)) = self.login(shared, device.key()) else { return };
        let Some(device) = self.by_id.get_mut(&id) else { return };
        let (running, ended) = oneshot::channel();
        (device.auth, device.has_new_credential, device.running) = (auth, false, Some(ended));
        let (partition, link) = (device.partition, device.link().clone());
        link.rest_on(Grant::new(&shared.peer, presented.basis));
        let (hub, proof) = (shared.hub().clone(), presented.proof);
        shared.requests.cancellable.push(Box::pin(async move {
            let result = session::reauthenticate(hub.as_ref(), partition, &link, proof).await;
            drop(running);
            Done::Reauthenticated { device: id, result }
        }));
    }

    pub(crate) fn on_reauthenticated(
        &mut self,
        shared: &mut Shared,
        nodes: &mut Nodes,
        id: u64,
        result: Result<(), OpenError>,
    ) {
        let Some(device) = self.by_id.get_mut(&id) else { return };
        device.running = None;
        match result {
            Ok(()) => self.start_work(shared, id),
            Err(error) => {
                self.disconnect(shared, nodes, id, &errors::of_opening(error), DisconnectReason::Revoked)
            }
        }
    }

    /// Ends the links of a device whose session is over, with the error that a new login would get. The session is fenced
    /// already, so nothing is accepted on the links while the leader is asked.
    pub(super) fn on_session_over(&mut self, shared: &mut Shared, nodes: &mut Nodes, id: u64) {
        let Some(device) = self.by_id.get_mut(&id).filter(|device| !device.is_ending) else { return };
        device.is_ending = true;
        device.drop_methods();
        let (partition, key, epoch) = (device.partition, device.key().clone(), device.link().epoch());
        let Ok((presented, _)) = self.login(shared, &key) else {
            return self.disconnect(shared, nodes, id, &taken_over(), DisconnectReason::Unknown);
        };
        let verify = Verify { key, proof: presented.proof };
        let hub = shared.hub().clone();
        shared.requests.cancellable.push(Box::pin(async move {
            let reason = reason_of_end(hub.as_ref(), partition, verify, epoch);
            let error =
                tokio::time::timeout(REASON_TIMEOUT, reason).await.ok().flatten().unwrap_or_else(interrupted);
            Done::SessionEnded { device: id, error }
        }));
    }
}
