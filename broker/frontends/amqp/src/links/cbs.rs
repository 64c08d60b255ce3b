//! Claims-based security (`$cbs`): the put-token requests with which clients authenticate.
//!
//! A token's kind is determined from its text, never from `type` or `name`, because clients fill those
//! inconsistently. A device's own token is verified by its partition's leader before it is accepted, so bad
//! credentials are refused at put-token (401), not at attach.
//!
//! Verifying a token is faster than opening a session. A gateway that reconnects would therefore attach all its devices at once,
//! and most of them would be refused. So while many of its sessions are opening, the responses to the tokens of further devices
//! wait. They hold the credit of the `$cbs` link, and no more responses wait than one link has credit.
//!
//! A valid token is not refused because of load: the Node SDKs for devices and services treat every status except 200 as a wrong key,
//! and give up. If a device's token can't be checked now, its connection is interrupted, unless that serves others too. Other clients
//! get status 503, and their request is rejected too, because that is the only temporary error that these SDKs know.

use std::net::SocketAddr;
use std::sync::Arc;

use fleetline_access::login::{LoginError, device_login};
use fleetline_access::oidc;
use fleetline_amqp::message::{Body, Message};
use fleetline_amqp::value::Value;
use fleetline_amqp::{Outcome, Receipt, Writer};
use fleetline_devices::{DeviceKey, Request, Verify};
use fleetline_hub::devices::DeviceGateway;
use fleetline_hub::devices::hub::{AskError, answered};
use fleetline_iothub::errors::ErrorCode;
use fleetline_iothub::sas::SasToken;
use fleetline_types::partition_of_key;

use super::device_sessions::DeviceSessions;
use super::management::response_head;
use super::replies::{Replies, ReplyKind};
use super::shared::Shared;
use super::{Done, Nodes};
use crate::tokens::{Auth, Signer, Verification, is_event_hubs, named_identity, verify_token};
use crate::{entity, errors, refusal_log};

/// Responses wait while this many sessions of the connection are opening.
const OPENING_MAX: usize = 16;

/// The `$cbs` node of one connection.
#[derive(Default)]
pub(crate) struct Cbs {
    /// Tokens that are accepted and stored, but have no response yet.
    delayed: Vec<(Receipt, PutToken)>,
}

/// A put-token request, and the result of verifying its token.
pub(crate) struct VerifiedToken {
    receipt: Receipt,
    put: PutToken,
    result: Result<Option<Signer>, Refusal>,
}

impl VerifiedToken {
    /// The device that the token is for, if the token can't be checked now.
    pub(crate) fn unchecked_device(&self) -> Option<DeviceKey> {
        matches!(self.result, Err(Refusal::Later)).then(|| named_identity(&self.put.token)).flatten()
    }
}

/// Starts to verify the token of a request.
pub(crate) fn on_request(
    shared: &mut Shared,
    nodes: &mut Nodes,
    replies: &mut Replies,
    receipt: Receipt,
    payload: &[u8],
) {
    let Some(message) = shared.parse_or_reject(receipt, payload) else { return };
    let put = PutToken::of(&message);
    if let Err(refusal) = check(&put) {
        return respond(shared, nodes, replies, receipt, &put, Err(refusal));
    }
    let context = shared.context.clone();
    let client = shared.peer.address;
    let token = put.token.clone();
    shared.requests.begin(receipt.link);
    shared.requests.cancellable.push(Box::pin(async move {
        let result = verify(context.gateway.clone(), client, token).await;
        if matches!(result, Ok(None)) {
            entity::learn_audience(&context, &put.audience).await;
        }
        Done::TokenVerified { link: receipt.link, token: VerifiedToken { receipt, put, result } }
    }));
}

impl Cbs {
    /// Stores a valid token, and responds now or later. Returns the OIDC token that it has replaced, whose links must be
    /// authorized again.
    pub(crate) fn on_verified(
        &mut self,
        shared: &mut Shared,
        nodes: &mut Nodes,
        replies: &mut Replies,
        devices: &mut DeviceSessions,
        token: VerifiedToken,
    ) -> Option<Auth> {
        let VerifiedToken { receipt, put, result } = token;
        let must_wait =
            matches!(&result, Ok(Some(signer)) if self.must_delay(shared, devices, &signer.identity));
        let replaced = if result.is_ok() { shared.tokens.oidc_replaced_by(&put.token) } else { None };
        let result = result.and_then(|signer| store(shared, devices, &put.token, signer.as_ref()));
        if result.is_ok() {
            shared.on_authenticated();
            if must_wait {
                shared.requests.begin(receipt.link);
                self.delayed.push((receipt, put));
                return None;
            }
        }
        respond(shared, nodes, replies, receipt, &put, result);
        replaced
    }

    /// Whether the response to this device's token must wait. A renewal waits only for credit.
    fn must_delay(&self, shared: &Shared, devices: &DeviceSessions, signer: &DeviceKey) -> bool {
        devices.opening() >= OPENING_MAX
            && self.delayed.len() < shared.context.limits.requests_window as usize
            && !devices.contains(signer)
    }

    /// The delayed requests that may be answered now. Each still counts as a request of its link.
    pub(crate) fn take_delayed(&mut self, devices: &DeviceSessions) -> Vec<(Receipt, PutToken)> {
        if devices.opening() < OPENING_MAX { std::mem::take(&mut self.delayed) } else { Vec::new() }
    }
}

/// Stores a verified token.
fn store(
    shared: &mut Shared,
    devices: &mut DeviceSessions,
    token: &str,
    signer: Option<&Signer>,
) -> Result<(), Refusal> {
    let changed = signer.filter(|signer| shared.tokens.changes_key(signer));
    if !shared.tokens.put(token, signer) {
        return Err(Refusal::TooMany);
    }
    if let Some(signer) = changed {
        devices.on_key_changed(shared, &signer.identity);
    }
    Ok(())
}

/// Settles a request, and queues its response.
pub(crate) fn respond(
    shared: &mut Shared,
    nodes: &mut Nodes,
    replies: &mut Replies,
    receipt: Receipt,
    put: &PutToken,
    result: Result<(), Refusal>,
) {
    // `verify` has logged the other refusals.
    if let Err(refusal @ (Refusal::Bad(_) | Refusal::TooMany)) = result {
        refusal_log::refused(shared.peer.address, "token", &refusal.status().1);
    }
    if result == Err(Refusal::Later) && !is_event_hubs(&put.token) {
        shared.reject(receipt, errors::of_code(ErrorCode::ServiceUnavailable, Refusal::Later.status().1));
    } else {
        // The delivery is accepted even if its token is invalid.
        shared.engine.settle(receipt, &Outcome::Accepted);
    }
    replies.respond(
        shared,
        nodes,
        receipt.link,
        ReplyKind::Cbs,
        put.reply_to.as_deref(),
        response(put, result),
    );
    if matches!(result, Err(Refusal::Bad(_) | Refusal::Unauthorized(_))) {
        shared.on_login_refused();
    }
}

/// A parsed put-token request that owns its data.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct PutToken {
    /// The message id as it was written.
    id: Vec<u8>,
    reply_to: Option<String>,
    operation: String,
    /// The address for which the client puts the token. It grants nothing.
    audience: String,
    /// The token; empty when the body holds none.
    token: String,
}

fleetline_types::debug_without_secrets!(PutToken { id, reply_to, operation, audience });

impl PutToken {
    fn of(message: &Message<'_>) -> PutToken {
        let text = |name: &str| {
            let value = message.application_properties.get(name);
            value.and_then(|value| value.as_text()).unwrap_or_default().to_owned()
        };
        let token = match &message.body {
            Body::Value(Value::String(text)) => (*text).to_owned(),
            Body::Value(Value::Binary(bytes)) => String::from_utf8_lossy(bytes).into_owned(),
            Body::Data(data) => String::from_utf8_lossy(&data.joined()).into_owned(),
            _ => String::new(),
        };
        let properties = message.properties().unwrap_or_default();
        let mut id = Vec::new();
        Writer::new(&mut id).value(&properties.message_id);
        PutToken {
            id,
            reply_to: properties.reply_to.map(str::to_owned),
            operation: text("operation"),
            audience: text("name"),
            token,
        }
    }
}

/// Why a token is refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Refusal {
    /// The request is malformed.
    Bad(&'static str),
    /// The token is invalid.
    Unauthorized(&'static str),
    /// The token cannot be verified now.
    Later,
    /// The connection has too many tokens.
    TooMany,
}

impl Refusal {
    fn status(self) -> (i32, &'static str) {
        match self {
            Refusal::Bad(text) => (400, text),
            Refusal::Unauthorized(text) => (401, text),
            Refusal::Later => (503, "the token can't be checked now, try again"),
            Refusal::TooMany => (403, "too many tokens on this connection"),
        }
    }
}

/// Checks that a request is well-formed.
fn check(put: &PutToken) -> Result<(), Refusal> {
    match put.operation.as_str() {
        "put-token" if !put.token.is_empty() => Ok(()),
        "put-token" => Err(Refusal::Bad("the body holds no token")),
        _ => Err(Refusal::Bad("operation is not put-token")),
    }
}

/// Verifies a token. Returns the identity whose own key has signed it, if there is one.
pub(crate) async fn verify(
    gateway: Arc<DeviceGateway>,
    client: SocketAddr,
    token: String,
) -> Result<Option<Signer>, Refusal> {
    let hub = &gateway.hub;
    // Record the reason for operators, because the device is not told it.
    let note = |key: &DeviceKey, reason: &dyn std::fmt::Display| {
        gateway.connections.refusals().note_from(
            &key.device,
            Some(client.ip()),
            &format!("AMQP: {reason}"),
            gateway.hub.now_ms(),
        );
    };
    let refused_because = |error: &LoginError, reason: &dyn std::fmt::Display| {
        refusal_log::refused(client, "token", reason);
        metrics::counter!("fleetline_amqp_login_refused_total", "reason" => error.reason()).increment(1);
        match error {
            LoginError::Expired => Refusal::Unauthorized("the token has expired"),
            LoginError::Malformed(_) => Refusal::Unauthorized("the token can't be read"),
            LoginError::NoIssuer => {
                Refusal::Unauthorized("the hub has no OIDC provider configured for tokens")
            }
            LoginError::Away => Refusal::Later,
            _ => Refusal::Unauthorized("the token is refused"),
        }
    };
    let refused = |error: &LoginError| refused_because(error, error);
    let is_own_key = SasToken::parse(&token).is_ok_and(|token| token.policy.is_none());
    let leased = if is_own_key { None } else { Some(hub.leased_settings().await) };
    let leased = leased.transpose().map_err(|error| {
        refusal_log::refused(client, "token", &error);
        Refusal::Later
    })?;
    let settings = hub.settings();
    let now_secs = hub.credential_time_ms() / 1000;
    if let Some(settings) = leased.filter(|_| oidc::jwt(&token).is_some()) {
        let learned = oidc::fetch_keys(&**settings, hub.credential_time_ms(), Some(&token)).await;
        let validated = learned.and_then(|()| settings.validate_token(now_secs, &token));
        return validated.map(|_| None).map_err(|error| refused(&error));
    }
    let candidates = match verify_token(&settings, now_secs, &token) {
        Ok(Verification::Policy) => return Ok(None),
        Ok(Verification::Device(candidates)) => candidates,
        Err(error) => {
            if let Some(key) = named_identity(&token) {
                note(&key, &error);
            }
            return Err(refused(&error));
        }
    };
    let mut reasons = Vec::new();
    for key in candidates {
        let presented = device_login(&settings, now_secs, &key, Some(&token), None, |_| false);
        let presented = presented.inspect_err(|error| note(&key, error)).map_err(|error| refused(&error))?;
        let partition = partition_of_key(key.device.as_bytes(), hub.partitions());
        let verify = Verify { key: key.clone(), proof: presented.proof };
        match hub.ask(partition, Request::Verify(verify)).await.map_err(AskError::Hub).and_then(answered) {
            Ok(answer) => {
                let verified = answer.verified.ok_or(Refusal::Later)?;
                return Ok(Some(Signer {
                    identity: key,
                    key_id: (verified.auth_version, verified.credential),
                }));
            }
            Err(AskError::Refused(error)) => match ErrorCode::from_number(error.code) {
                Some(ErrorCode::ServerBusy) | None => return Err(Refusal::Later),
                Some(_) => reasons.push((key, error.text)),
            },
            Err(AskError::Hub(error)) => {
                tracing::debug!(device = key.text(), %error, "token can't be checked now");
                return Err(Refusal::Later);
            }
        }
    }
    // The leaders return their reasons, but the client is not told them.
    let mut texts = Vec::new();
    for (key, reason) in &reasons {
        note(key, reason);
        texts.push(format!("device {}: {reason}", key.text()));
    }
    Err(refused_because(&LoginError::Policy, &texts.join("; ")))
}

/// Encodes a response. The Node SDKs for devices and services need exactly 200, and the Rust SDK for Event Hubs exactly 202.
fn response(put: &PutToken, result: Result<(), Refusal>) -> Vec<u8> {
    let accepted = if is_event_hubs(&put.token) { (202, "Accepted") } else { (200, "OK") };
    let (status, text) = result.map_or_else(Refusal::status, |()| accepted);
    let mut out = Vec::new();
    response_head(&mut out, &put.id, status, text, None).value(|w| w.null());
    out
}
