//! The two workflows of the campaign. `url` is the address of its web server.

use serde_json::{Value, json};

pub(super) const TRIGGER: &str = "Start";

/// A record with a number starts a run. Heartbeats have no number.
pub(super) fn by_record(url: &str) -> Value {
    let number = "triggerBody()?['body']?['n']";
    // A record from the client crate has a key, but no authenticated sender.
    let device = "@triggerBody()['body']['device']";
    let mut trigger = hub("telemetry", json!({}));
    trigger["conditions"] = json!([{ "expression": format!("@not(equals({number}, null))") }]);
    let command = hub("sendCommand", json!({ "deviceId": device, "body": "go", "ttlSeconds": 86_400 }));
    let patch = hub("updateTwin", json!({ "deviceId": device, "desired": { "last": format!("@{number}") } }));
    definition(trigger, url, number, vec![("Command", command), ("Pause", pause()), ("Patch", patch)])
}

pub(super) fn by_request(url: &str) -> Value {
    definition(
        json!({ "type": "Request", "kind": "Http" }),
        url,
        "triggerBody()['n']",
        vec![("Pause", pause())],
    )
}

fn hub(operation: &str, parameters: Value) -> Value {
    let provider = json!({ "serviceProviderId": "/serviceProviders/iotHub", "operationId": operation });
    json!({ "type": "ServiceProvider", "inputs": { "serviceProviderConfiguration": provider, "parameters": parameters } })
}

fn pause() -> Value {
    json!({ "type": "Wait", "inputs": { "interval": { "count": 2, "unit": "Second" } } })
}

/// A run draws a GUID, and then does the steps in sequence between two calls.
fn definition(trigger: Value, url: &str, number: &str, steps: Vec<(&str, Value)>) -> Value {
    let call = |step: &str| {
        let identity = "@{workflow()['run']['name']} @{outputs('Draw')}";
        let headers = json!({ "x-number": format!("@string({number})"), "x-identity": identity });
        // The retries outlast a node's separation from the web server.
        let retries = json!({ "type": "fixed", "count": 90, "interval": "PT5S" });
        let inputs = json!({ "method": "POST", "uri": format!("{url}/{step}"), "headers": headers, "retryPolicy": retries });
        json!({ "type": "Http", "inputs": inputs })
    };
    let mut actions = json!({ "Draw": { "type": "Compose", "inputs": "@guid()" } });
    let mut previous = "Draw";
    for (name, mut action) in
        [("First", call("first"))].into_iter().chain(steps).chain([("Last", call("last"))])
    {
        action["runAfter"] = json!({ previous: ["Succeeded"] });
        actions[name] = action;
        previous = name;
    }
    json!({ "triggers": { TRIGGER: trigger }, "actions": actions })
}
