//! The SignalR trigger (`signalRTrigger`).

use std::sync::Arc;

use serde_json::{Value as Json, json};
use tokio_util::task::task_tracker::TaskTrackerToken;

use crate::app::App;
use crate::config::spec::{FunctionSpec, SignalRTrigger, Trigger};
use crate::hosting::HostedApps;
use crate::principal_headers;
use crate::signalr_api::{ClientEvent, ClientReply};
use crate::triggers::direct::Call;
use crate::triggers::events;

/// Handles a SignalR client's connect, disconnect or method call. Returns the reply for the client, or `None` if
/// no function has this trigger.
pub(crate) async fn on_client_event(apps: &HostedApps, event: ClientEvent) -> Option<ClientReply> {
    let (app, spec, _token) = for_client(apps, [&event.hub, &event.category, &event.event])?;
    Some(match events::dispatch(&app, &spec, app.core.guid(), as_json(event)).await {
        Ok(json) => ClientReply::Result(json),
        // The client gets the exception's message, as with Azure's extension.
        Err(error) => ClientReply::Error(error.to_string()),
    })
}

/// Whether a function has a trigger for such events. The SignalR hub asks before it builds an event.
pub(crate) fn wants_client_event(apps: &HostedApps, hub: &str, category: &str, event: &str) -> bool {
    for_client(apps, [hub, category, event]).is_some()
}

fn for_client(
    apps: &HostedApps,
    [hub, category, event]: [&str; 3],
) -> Option<(Arc<App>, Arc<FunctionSpec>, TaskTrackerToken)> {
    let fits = |spec: &&Arc<FunctionSpec>| {
        matches!(spec.active(), Some(Trigger::SignalR(trigger))
            if trigger.hub.eq_ignore_ascii_case(hub)
                && trigger.category.eq_ignore_ascii_case(category)
                && trigger.event.eq_ignore_ascii_case(event))
    };
    apps.find_map(|app| {
        app.functions.iter().find(fits).map(|spec| (app.clone(), spec.clone(), app.calls.token()))
    })
}

pub(crate) fn client_call(id: String, trigger: &SignalRTrigger, event: ClientEvent) -> Call {
    events::signalr_call(id, &trigger.parameters, as_json(event))
}

fn as_json(mut event: ClientEvent) -> Json {
    event.headers.retain(|(name, _)| !principal_headers::is_reserved(name));
    let arguments: Vec<Json> = serde_json::from_slice(&event.arguments).unwrap_or_default();
    let texts = |pairs: &[(String, String)]| pairs.iter().cloned().collect::<Json>();
    json!({
        "Arguments": arguments,
        "Error": event.error,
        "Category": event.category,
        "Event": event.event,
        "Hub": event.hub,
        "ConnectionId": event.connection,
        "UserId": event.user,
        "Headers": texts(&event.headers),
        "Query": texts(&event.query),
        "Claims": texts(&event.claims),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_client_cannot_set_the_signed_in_user() {
        let trigger = SignalRTrigger {
            hub: "chat".into(),
            category: "messages".into(),
            event: "send".into(),
            parameters: Vec::new(),
        };
        let headers = ["X-MS-CLIENT-PRINCIPAL-ID", "accept"].map(|name| (name.to_owned(), "a".to_owned()));
        let event = ClientEvent { headers: headers.into(), ..ClientEvent::default() };
        assert_eq!(client_call("id".into(), &trigger, event).body["Headers"], json!({ "accept": "a" }));
    }
}
