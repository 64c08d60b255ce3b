//! The handlers of `/hub/devices/{device}/health` and `/hub/trouble`.
//!
//! Their callers may see devices, but maybe not their messages. So alarms have no values, descriptions or notes here.

use fleetline_access::Action;
use fleetline_devices::{DeviceKey, DisconnectReason};
use fleetline_hub::cluster::Cluster;
use fleetline_hub::devices::activity::{Activity, read_view};
use fleetline_hub::http::rest::{RestError, RestRequest, RestResult, json_response};
use fleetline_iothub::names::Identity;
use fleetline_iothub::topics::parse_filter;
use fleetline_runtime::trouble::{self, LIST_MAX, Order, Trouble, Troubles};
use fleetline_types::utc::format_time;
use http::StatusCode;
use serde_json::{Value, json};

use super::lists::{collect, parse_since, selection_for};
use crate::alarm::Alarm;
use crate::alarm_filter::{Selection, States};
use crate::calls::{Request, call, partition_of};

/// The default period of refused logins and abnormal disconnects.
const DEFAULT_SINCE: &str = "24h";

/// `GET /hub/devices/{device}/health`.
pub(super) async fn of_device(cluster: &dyn Cluster, request: RestRequest) -> RestResult {
    let (devices, id) = (cluster.devices(), request.params.get("device"));
    let Some(view) = read_view(&*devices, &DeviceKey::device(id)).await? else {
        return Err(RestError::not_found(format!("device {id} does not exist")));
    };
    let activity = Activity::of(&view);
    // A session also stores the usual spelling of each unusual filter.
    let filters =
        view.session.iter().flat_map(|session| &session.subscriptions).map(|row| row.filter.as_str());
    let subscriptions: Vec<&str> = filters
        .filter(|filter| parse_filter(filter, Identity { device: id, module: None }).is_ok())
        .collect();
    let partition = partition_of(&*devices, id);
    let of_monitor = call(cluster, partition, Request::Device(id.to_owned()));
    let (reply, troubles) = tokio::join!(of_monitor, trouble::of_device(cluster, id, activity.created_ms));
    let missing: Vec<u32> = reply.is_err().then_some(partition.0).into_iter().collect();
    let reply = reply.unwrap_or_default();
    let exact_ms = Some(reply.last_message_ms).filter(|ms| *ms > 0 && *ms >= activity.created_ms);
    let alarms: Vec<Value> = reply.alarms.iter().map(Alarm::summary).collect();
    let body = json!({
        "deviceId": id,
        "connected": activity.connected,
        "connectionChangedAt": activity.since_ms.map(format_time),
        "disconnectReason": activity.reason.map(DisconnectReason::name),
        "address": activity.address,
        "subscriptions": activity.connected.then_some(subscriptions),
        "lastMessageAt": exact_ms.max(activity.last_message_ms).map(format_time),
        "refusals": troubles.refusals.first().map(trouble_json),
        "disconnects": troubles.disconnects.first().map(trouble_json),
        "alarms": alarms,
        "missingPartitions": missing,
        "missingNodes": missing_nodes(&troubles),
    });
    Ok(json_response(StatusCode::OK, &body))
}

/// `GET /hub/trouble`.
pub(super) async fn of_fleet(cluster: &dyn Cluster, request: RestRequest) -> RestResult {
    let since_ms = parse_since(request.query.get("since").unwrap_or(DEFAULT_SINCE), request.hub().now_ms())?;
    let selection = Selection {
        states: States::Active,
        is_by_severity: true,
        ..selection_for(&request, Action::ViewDevices)?
    };
    let (listing, troubles) =
        tokio::join!(collect(cluster, &selection), trouble::list(cluster, Order::Newest, since_ms, LIST_MAX));
    let visible = |all: &[Trouble]| -> Vec<Value> {
        all.iter()
            .filter(|found| selection.covers(&found.device))
            .take(selection.limit)
            .map(trouble_json)
            .collect()
    };
    let alarms: Vec<Value> = listing.alarms.iter().map(Alarm::summary).collect();
    let body = json!({
        "alarms": alarms,
        "activeAlarms": listing.total,
        "refusals": visible(&troubles.refusals),
        "disconnects": visible(&troubles.disconnects),
        "missingPartitions": listing.missing,
        "missingNodes": missing_nodes(&troubles),
    });
    Ok(json_response(StatusCode::OK, &body))
}

fn trouble_json(trouble: &Trouble) -> Value {
    json!({
        "deviceId": trouble.device,
        "count": trouble.count,
        "firstAt": format_time(trouble.first_ms),
        "lastAt": format_time(trouble.last_ms),
        "reason": trouble.cause,
        "address": Some(&trouble.address).filter(|address| !address.is_empty()),
    })
}

fn missing_nodes(troubles: &Troubles) -> Vec<u64> {
    troubles.missing.iter().map(|node| node.0).collect()
}
