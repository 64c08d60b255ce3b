//! Converts clients' requests to and from the form in which they are forwarded (`peer_messages.rs`).

use std::time::Duration;

use fleetline_realtime_protocol::token::Claim;

use super::{ClientCall, PollKind, Verb};
use crate::member::{ClientInfo, Headers};
use crate::peer_messages::{ClientRequest, WireClaim, WireHeader};
use crate::revocation::Admission;
use crate::settings::KeyId;

/// Encodes a request for the owner of the connection.
pub(super) fn to_wire(call: &ClientCall, verb: Verb) -> ClientRequest {
    let claim = |claim: &Claim| WireClaim { kind: claim.kind.clone(), value: claim.value.clone() };
    let headers = call.client.app_headers.iter().flatten().cloned();
    let mut request = ClientRequest {
        connection: call.connection.clone(),
        hub: call.hub.clone(),
        user: call.client.user.clone().unwrap_or_default(),
        has_user: call.client.user.is_some(),
        claims: call.client.claims.iter().map(claim).collect(),
        query: call.client.query.clone(),
        app_headers: headers.map(|(name, values)| WireHeader { name, values }).collect(),
        handshake_ms: call.handshake_timeout_ms.unwrap_or_default(),
        poll_grace_ms: call.poll_grace_ms.unwrap_or_default(),
        close_at_secs: call.close_at_secs.unwrap_or_default(),
        key_id: call.admission.key.map(|id| id.0.to_vec()).unwrap_or_default(),
        address: call.admission.address.map(|address| address.to_string()).unwrap_or_default(),
        session: call.admission.session.as_deref().map(str::to_owned),
        ..ClientRequest::default()
    };
    match verb {
        Verb::Poll(kind) => {
            request.kind = ClientRequest::POLL;
            request.is_events = kind != PollKind::Long;
            request.is_first = kind == PollKind::FirstEvents;
        }
        Verb::Post { body, .. } => {
            request.kind = ClientRequest::POST;
            request.body = body;
        }
        Verb::Delete => request.kind = ClientRequest::DELETE,
    }
    request
}

/// Decodes a forwarded request; a post gets the given timeout. `None` if this release doesn't know the request.
pub(super) fn from_wire(request: ClientRequest, wait: Duration) -> Option<(ClientCall, Verb)> {
    let verb = match request.kind {
        ClientRequest::POLL => Verb::Poll(match (request.is_events, request.is_first) {
            (false, _) => PollKind::Long,
            (true, true) => PollKind::FirstEvents,
            (true, false) => PollKind::NextEvents,
        }),
        ClientRequest::POST => Verb::Post { body: request.body, wait: Some(wait) },
        ClientRequest::DELETE => Verb::Delete,
        _ => return None,
    };
    let claim = |claim: WireClaim| Claim { kind: claim.kind, value: claim.value };
    let some = |number: u64| (number > 0).then_some(number);
    let headers: Headers =
        request.app_headers.into_iter().map(|header| (header.name, header.values)).collect();
    let call = ClientCall {
        connection: request.connection,
        hub: request.hub,
        client: ClientInfo {
            user: request.has_user.then_some(request.user),
            claims: request.claims.into_iter().map(claim).collect(),
            query: request.query,
            app_headers: (!headers.is_empty()).then_some(headers),
        },
        admission: Admission {
            key: request.key_id.try_into().ok().map(KeyId),
            address: request.address.parse().ok(),
            session: request.session.map(String::into_boxed_str),
        },
        handshake_timeout_ms: some(request.handshake_ms),
        poll_grace_ms: some(request.poll_grace_ms),
        close_at_secs: some(request.close_at_secs),
    };
    Some((call, verb))
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    const WAIT: Duration = Duration::from_secs(3);

    /// The owner sees the request as it was asked, whoever the client is.
    #[test]
    fn requests_survive_the_way() {
        let claims = vec![Claim { kind: "role".to_owned(), value: "admin".to_owned() }];
        let app_headers = Some([("accept".to_owned(), vec!["a".to_owned(), "b".to_owned()])].into());
        let known = ClientInfo { user: Some(String::new()), claims, query: "a=b".to_owned(), app_headers };
        let verbs = [
            Verb::Poll(PollKind::Long),
            Verb::Poll(PollKind::FirstEvents),
            Verb::Poll(PollKind::NextEvents),
            Verb::Post { body: Bytes::from_static(b"{}"), wait: Some(WAIT) },
            Verb::Delete,
        ];
        let admitted = Admission::new(KeyId([7; 8]), ([10, 1, 2, 3], 4).into(), Some("stamp".into()));
        for (client, admission) in [(known, admitted), Default::default()] {
            let call = ClientCall {
                connection: "c".to_owned(),
                hub: "chat".to_owned(),
                client,
                admission,
                handshake_timeout_ms: Some(1),
                poll_grace_ms: None,
                close_at_secs: Some(2),
            };
            for verb in &verbs {
                let back = from_wire(to_wire(&call, verb.clone()), WAIT);
                assert_eq!(back, Some((call.clone(), verb.clone())));
            }
        }
        assert_eq!(from_wire(ClientRequest::default(), WAIT), None);
    }
}
