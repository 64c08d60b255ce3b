//! The SignalR trigger: passes the events of clients to functions.

use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use fleetline_access::route::Query;
use fleetline_functions::{ClientEvent as Event, ClientReply, Functions};
use fleetline_realtime::{ClientEvent, ClientEventKind, ClientEvents, EventAnswer};

/// Functions with a SignalR trigger.
pub(super) struct ToFunctions(pub(super) Arc<Functions>);

#[async_trait]
impl ClientEvents for ToFunctions {
    fn wants(&self, hub: &str, category: &str, event: &str) -> bool {
        self.0.wants_client_event(hub, category, event)
    }

    async fn on_event(&self, event: ClientEvent) -> EventAnswer {
        match self.0.on_client_event(to_function_event(event)).await {
            None => EventAnswer::default(),
            Some(ClientReply::Error(error)) => EventAnswer { error: Some(error), ..EventAnswer::default() },
            Some(ClientReply::Result(result)) => {
                let result = (!result.is_empty()).then_some(result);
                EventAnswer { result, ..EventAnswer::default() }
            }
        }
    }
}

/// The event as functions take it.
fn to_function_event(event: ClientEvent) -> Event {
    let category = event.kind.category().to_owned();
    let name = event.kind.name().to_owned();
    let (arguments, error) = match event.kind {
        ClientEventKind::Message { arguments, .. } => (arguments, None),
        ClientEventKind::Disconnected { error } => (Bytes::new(), error),
        ClientEventKind::Connected => (Bytes::new(), None),
    };
    Event {
        hub: event.hub,
        connection: event.connection_id,
        user: event.user_id,
        category,
        event: name,
        arguments,
        error,
        claims: event.claims,
        query: Query::parse(&event.query).to_pairs(),
        headers: Vec::new(),
    }
}
