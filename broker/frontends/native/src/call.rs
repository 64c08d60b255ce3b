//! Calls: one request, one answer.
//!
//! Only this module passes requests of the native protocol to the [`fleetline_hub::stream::Hub`]. A call whose
//! connection is lost is cancelled, because its outcome is unknown to the caller either way.

use std::time::{SystemTime, UNIX_EPOCH};

use fleetline_access::audit::{AuditEvent, Kind, Outcome};
use fleetline_access::decision::{AuditTrail, Denied};
use fleetline_native::frame::{Frame, FrameKind, frame_bytes};
use fleetline_native::{Reply, Request, proto};
use quinn::{SendStream, StreamId};

use super::context::StreamContext;
use super::stream::{StreamEnd, error_frame, finish_with};
use crate::access::{check_group, forbidden, operation};
use crate::audit;

/// Answers the call in `first` and ends the stream.
pub(super) async fn run(
    context: &StreamContext,
    first: Frame,
    mut send: SendStream,
) -> Result<(), StreamEnd> {
    let mut request = Request::from_wire(first.decode_head::<proto::Call>()?)?;
    if let Request::GroupJoin { client_name, .. } = &mut request {
        identify_member(context, client_name);
    }
    if let Err(error) = context.confirm_call(&request).await.and_then(|()| check_group(&request)) {
        return finish_with(&mut send, error_frame(&error)).await;
    }
    let name = request.name();
    let mut trail = audit_trail(context, &request, send.id());
    let (action, resource) = operation(&request);
    let result = match trail.decide(Ok(context.caller.principal()), action, resource).await {
        Ok(_) => match &context.upstream {
            Some(upstream) => upstream.call(request).await,
            None => context.shared.hub.call(request).await,
        },
        Err(Denied::Login(_)) => {
            context.shared.meters.forbidden.increment(1);
            Err(forbidden(&context.caller, &request))
        }
        Err(Denied::Unaudited(error)) => Err(error),
    };
    if let Ok(Reply::Certified(certified)) = &result {
        // A revocation names only the serial number.
        trail.details().add(|| format!("serial {}", certified.serial));
    }
    trail.finish(now_ms(), result.as_ref().err().map_or(Outcome::Done, Outcome::of)).await;
    let bytes = match result {
        Ok(reply) => frame_bytes(FrameKind::Answer, &reply.into_wire(), 0),
        Err(error) => {
            tracing::debug!(call = name, %error, "call failed");
            error_frame(&error)
        }
    };
    finish_with(&mut send, bytes).await
}

/// Adds the certificate's name and the address to the client crate's default name, which all members of a group would share.
fn identify_member(context: &StreamContext, client_name: &mut String) {
    if client_name.starts_with("fleetline-client/") && !client_name.contains(' ') {
        *client_name =
            format!("{client_name} ({} at {})", context.caller.name, context.peer.0.to_canonical());
    }
}

fn audit_trail(context: &StreamContext, request: &Request, stream: StreamId) -> AuditTrail {
    let Some((action, object)) = audit::entry(request) else { return AuditTrail::default() };
    let (address, connection) = context.peer;
    let trail = AuditTrail::new(context.shared.hub.audit(), now_ms(), || AuditEvent {
        kind: Kind::Hub,
        caller: context.caller.name.clone(),
        address,
        action,
        object,
        request: format!("{connection:x}-{}", stream.index()),
    });
    trail.details().set(|| audit::details(request));
    trail
}

fn now_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis() as u64)
}
