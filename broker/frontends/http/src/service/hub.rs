//! Operators' requests below `/hub`. They are Fleetline's own; Azure IoT Hub has a separate control plane.

use std::time::Duration;

use fleetline_access::Action;
use fleetline_access::audit::Kind;
use fleetline_access::route::Route;
use fleetline_hub::devices::hub::{GatewayCall, TopSender};
use fleetline_iothub::bag::format_time;
use fleetline_types::NodeId;
use serde_json::json;

use super::waiting_commands::{list_route, withdraw_route};
use super::{settings, stolen_keys};
use crate::call::{Call, Endpoint};
use crate::reply::{self, Answer};

/// The number of devices in the list of top senders.
const LOUDEST: u32 = 10;

pub(crate) const ROUTES: &[Endpoint] = &[
    Endpoint(
        Route::new("GET /hub/settings/{name}", Action::ReadSettings, "Read a hub setting")
            .audited(Kind::Hub, "read setting with keys"),
        |call| Box::pin(async move { settings::get(call) }),
    ),
    Endpoint(
        Route::new("PUT /hub/settings/{name}", Action::WriteSettings, "Change a hub setting")
            .audited(Kind::Hub, "change setting"),
        |call| Box::pin(settings::put(call)),
    ),
    Endpoint(
        Route::new(
            "GET /hub/settings-schema",
            Action::ReadSettings,
            "Get the JSON Schema of each hub setting",
        ),
        |_| Box::pin(async { settings::schemas() }),
    ),
    Endpoint(
        Route::new(
            "POST /hub/policies/{name}/revoke-keys",
            Action::WriteSettings,
            "Replace both keys of a policy",
        )
        .audited(Kind::Hub, "revoke keys of policy"),
        |call| Box::pin(stolen_keys::of_policy(call)),
    ),
    Endpoint(
        Route::new(
            "POST /hub/devices/{device}/revoke-keys",
            Action::WriteDevices,
            "Replace both keys of a device, and the credentials of its modules",
        )
        .audited(Kind::Hub, "revoke keys of device"),
        |call| Box::pin(stolen_keys::of_device(call)),
    ),
    Endpoint(
        Route::new(
            "GET /hub/refusals/{device}",
            Action::ReadDevices,
            "Get the reason for a device's last refusal",
        ),
        |call| Box::pin(refusal(call)),
    ),
    Endpoint(
        Route::new("GET /hub/loudest", Action::ReadStatus, "List the devices that send the most"),
        |call| Box::pin(loudest(call)),
    ),
    list_route("GET /hub/devices/{device}/commands", "List the messages that wait for a device"),
    list_route(
        "GET /hub/devices/{device}/modules/{module}/commands",
        "List the messages that wait for a module",
    ),
    withdraw_route(
        "DELETE /hub/devices/{device}/commands/{sequenceNumber}",
        "Withdraw a message to a device",
    ),
    withdraw_route(
        "DELETE /hub/devices/{device}/modules/{module}/commands/{sequenceNumber}",
        "Withdraw a message to a module",
    ),
];

/// The devices that currently send the most on any node, with their rates per second.
async fn loudest(call: &Call) -> Answer {
    // A node reports the traffic since the previous request, so the first request only starts the interval.
    drop(heard(call).await);
    tokio::time::sleep(Duration::from_secs(1)).await;
    let (mut found, missing) = heard(call).await;
    let weight = |found: &TopSender| found.bytes + 100 * found.messages;
    found.sort_by(|(one, _), (other, _)| weight(other).cmp(&weight(one)).then(one.device.cmp(&other.device)));
    let row = |(found, node): &(TopSender, NodeId)| {
        json!({
            "deviceId": found.device, "node": node.0, "messagesPerSecond": found.messages,
            "bytesPerSecond": found.bytes,
        })
    };
    let mut response = reply::json(&found.iter().take(LOUDEST as usize).map(row).collect::<Vec<_>>())?;
    reply::mark_incomplete(
        &mut response,
        missing.iter().map(|node| format!("node {} didn't answer", node.0)),
    );
    Ok(response)
}

/// Each node's top senders, and the nodes that didn't answer.
async fn heard(call: &Call) -> (Vec<(TopSender, NodeId)>, Vec<NodeId>) {
    let asked = call.hub().gateways().into_iter().map(|node| async move {
        let question = GatewayCall { loudest: LOUDEST, ..GatewayCall::default() };
        (node, call.hub().call_gateway(node, question).await)
    });
    let (mut found, mut missing) = (Vec::new(), Vec::new());
    for (node, answer) in futures::future::join_all(asked).await {
        match answer {
            Ok(answer) => found.extend(answer.loudest.into_iter().map(|sender| (sender, node))),
            Err(_) => missing.push(node),
        }
    }
    (found, missing)
}

/// The last refusal of a device on any node, or `null` if no node remembers a refusal.
async fn refusal(call: &Call) -> Answer {
    let device = call.params.get("device");
    let asked = call.hub().gateways().into_iter().map(|node| async move {
        let question = GatewayCall { refused: device.to_owned(), ..GatewayCall::default() };
        let answer = call.hub().call_gateway(node, question).await.ok()?;
        answer.refused.map(|refused| (refused.at_ms, refused.reason, node))
    });
    let last = futures::future::join_all(asked).await.into_iter().flatten().max();
    reply::json(&last.map(|(at_ms, reason, node)| {
        json!({ "deviceId": device, "time": format_time(at_ms), "node": node.0, "reason": reason })
    }))
}
