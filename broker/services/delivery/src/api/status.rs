//! The counts of routes and the health of endpoints, collected from all nodes.

use std::collections::BTreeMap;
use std::sync::Arc;

use fleetline_access::{Action, Principal, Resource};
use fleetline_hub::http::rest::{RestRequest, RestResult, json_response};
use fleetline_hub::outbound;
use fleetline_routes::setting::{BUILT_IN, BuiltIn, ROUTING, Routing, Source};
use fleetline_routes::{FALLBACK_ROUTE, Rules};
use fleetline_runtime::losses;
use fleetline_types::utc::format_http_date;
use http::StatusCode;
use serde_json::{Value, json};

use super::dead_letters::{HIDDEN_REASON, HIDDEN_TOPIC_REASON};
use super::{CALL_TIMEOUT, time};
use crate::active_endpoint::ActiveEndpoint;
use crate::outbox::Outbox;
use crate::owner_name::{reader_id, split_name};
use crate::progress::{PartitionReport, Report, RouteReport};
use crate::service::{Delivery, REPORTS};

/// The reports of the whole cluster.
pub(super) struct Reports {
    by_endpoint: BTreeMap<String, Report>,
    /// The nodes that haven't answered.
    missing_nodes: Vec<u64>,
}

impl Reports {
    pub(super) async fn collect(delivery: &Delivery) -> Reports {
        let mut missing_nodes: Vec<u64> =
            delivery.cluster.hub().metadata().nodes.iter().map(|info| info.node.0).collect();
        let mut by_endpoint: BTreeMap<String, Report> = BTreeMap::new();
        for (node, response) in REPORTS.call_all(&*delivery.cluster, &(), CALL_TIMEOUT).await {
            let Ok(reports) = response else { continue };
            missing_nodes.retain(|missing| *missing != node.0);
            for (name, report) in reports {
                by_endpoint.entry(name).or_default().merge(report);
            }
        }
        Reports { by_endpoint, missing_nodes }
    }

    /// An endpoint's error can quote a message. So the errors of an endpoint that gets twins or topics need those actions.
    fn seen_by(mut self, delivery: &Delivery, caller: &Principal) -> Reports {
        let settings = delivery.devices.settings();
        let routing = settings.get(&ROUTING);
        let gets_twins = |name: &String| {
            let mut routes = routing.routes.iter().filter(|route| route.endpoint_names.contains(name));
            routes
                .any(|route| matches!(route.source, Source::TwinChangeEvents | Source::DeviceLifecycleEvents))
                || Rules::new(routing, name, "").is_ok_and(|rules| !rules.twin_paths().is_empty())
        };
        let gets_topics = |name: &String| {
            routing
                .routes
                .iter()
                .any(|route| route.source == Source::Topics && route.endpoint_names.contains(name))
        };
        for (name, report) in &mut self.by_endpoint {
            let hidden = if !caller.may(Action::ReadTwins, Resource::Hub) && gets_twins(name) {
                HIDDEN_REASON
            } else if !caller.may(Action::ListenMqtt, Resource::Hub) && gets_topics(name) {
                HIDDEN_TOPIC_REASON
            } else {
                continue;
            };
            let outages = report.partitions.values_mut().filter_map(|partition| partition.outage.as_mut());
            let errors = report.last_error.iter_mut().map(|(_, error)| error);
            errors.chain(outages.map(|outage| &mut outage.reason)).for_each(|error| hidden.clone_into(error));
        }
        self
    }

    pub(super) fn take(&mut self, endpoint: &str) -> Report {
        self.by_endpoint.remove(endpoint).unwrap_or_default()
    }

    /// Each endpoint of a route evaluates that route for itself, so this is the count of the endpoint that is furthest ahead.
    fn of_route(&self, name: &str) -> RouteReport {
        let counts = self.by_endpoint.values().filter_map(|report| report.routes.get(name));
        counts.fold(RouteReport::default(), |most, count| RouteReport {
            matched: most.matched.max(count.matched),
            errors: most.errors.max(count.errors),
        })
    }
}

/// `GET /routing/status`.
pub(super) async fn all(delivery: Arc<Delivery>, request: RestRequest) -> RestResult {
    let mut reports = Reports::collect(&delivery).await.seen_by(&delivery, &request.principal);
    let settings = delivery.devices.settings();
    let losses = losses(&delivery).await;
    let routes = routes(settings.get(&ROUTING), &reports);
    let describe = |outbox: &Arc<Outbox>| {
        let report = reports.take(outbox.name());
        let undelivered = report.sum(|partition| partition.dead_letters + partition.retrying);
        let is_listed = undelivered > 0 || !delivery.has_only_dead_letters(outbox.name());
        is_listed.then(|| summary(&delivery, outbox.name(), &report, losses.as_ref()))
    };
    let endpoints: Vec<Value> = delivery.outboxes().iter().filter_map(describe).collect();
    let body = json!({ "routes": routes, "endpoints": endpoints, "missingNodes": reports.missing_nodes });
    Ok(json_response(StatusCode::OK, &body))
}

fn routes(routing: &Routing, reports: &Reports) -> Vec<Value> {
    let entry = |name: &str, source: Value, endpoints: Value, is_enabled: bool| {
        let RouteReport { matched, errors } = reports.of_route(name);
        json!({
            "name": name,
            "source": source,
            "endpointNames": endpoints,
            "isEnabled": is_enabled,
            "matched": matched,
            "errors": errors,
        })
    };
    let mut entries = Vec::new();
    for route in &routing.routes {
        entries.push(entry(&route.name, json!(route.source), json!(route.endpoint_names), route.is_enabled));
    }
    if routing.built_in == BuiltIn::Routed {
        let endpoints = json!([BUILT_IN]);
        entries.push(entry(
            FALLBACK_ROUTE,
            json!("DeviceMessages"),
            endpoints,
            routing.fallback_route.is_enabled,
        ));
    }
    entries
}

fn age_ms(now_ms: u64, oldest_ms: Option<u64>) -> u64 {
    oldest_ms.map_or(0, |oldest_ms| now_ms.saturating_sub(oldest_ms))
}

/// The unacknowledged losses by reader. `None` if their partition doesn't answer, which must not hide the rest of the status.
async fn losses(delivery: &Delivery) -> Option<BTreeMap<String, u64>> {
    tokio::time::timeout(CALL_TIMEOUT, losses::unacknowledged(&*delivery.devices)).await.ok()?.ok()
}

/// Whether an operator or a restore has paused an owner.
pub(super) fn is_paused(delivery: &Delivery, name: &str) -> bool {
    match split_name(name) {
        Some(_) => outbound::is_paused(&*delivery.cluster),
        None => delivery.endpoint(name).is_ok_and(|endpoint| endpoint.is_paused()),
    }
}

fn summary(
    delivery: &Delivery,
    name: &str,
    report: &Report,
    losses: Option<&BTreeMap<String, u64>>,
) -> Value {
    let kind = match (split_name(name), delivery.endpoint(name)) {
        (Some((kind, _)), _) => kind,
        (None, Ok(endpoint)) => endpoint.plan().kind(),
        // It has just been deleted.
        (None, Err(_)) => "",
    };
    let now_ms = delivery.devices.now_ms();
    let (error_ms, error) =
        report.last_error.clone().filter(|_| !delivery.has_only_dead_letters(name)).unzip();
    let lost = losses.map(|losses| losses.get(&reader_id(name).to_string()).copied().unwrap_or(0));
    let mut summary = json!({
        "name": name,
        "kind": kind,
        "health": report.health(now_ms),
        "paused": is_paused(delivery, name),
        "blocked": report.is_blocked(),
        "matched": report.matched,
        "unmatched": report.unmatched,
        "delivered": report.delivered,
        "deliveredBytes": report.delivered_bytes,
        "failures": report.failures,
        "lost": lost,
        "late": report.late,
        "skipped": report.skipped,
        "backlog": report.sum(|partition| partition.backlog),
        "backlogAgeMs": age_ms(now_ms, report.oldest_ms()),
        "retrying": report.sum(|partition| partition.retrying),
        "deadLetters": report.sum(|partition| partition.dead_letters),
        "requestLimit": report.request_limit,
        "rateLimit": report.rate_limit.map(|rate| (rate * 100.0).round() / 100.0),
        "lastError": error,
        "lastErrorTime": time(error_ms),
        "lastSuccessTime": time(report.last_success_ms),
        "lastAttemptTime": time(report.last_attempt_ms()),
    });
    if kind == "bridge" {
        summary["dropped"] = report.dropped.into();
    }
    summary
}

/// `GET /routing/endpoints/{name}`.
pub(super) async fn one(delivery: Arc<Delivery>, request: RestRequest) -> RestResult {
    let outbox = delivery.named_outbox(request.params.get("name")).await?;
    let mut reports = Reports::collect(&delivery).await.seen_by(&delivery, &request.principal);
    let report = reports.take(outbox.name());
    let losses = losses(&delivery).await;
    let now_ms = delivery.devices.now_ms();
    let describe = |(number, partition): (&u32, &PartitionReport)| {
        json!({
            "partition": number,
            "node": partition.node,
            "nextOffset": partition.next,
            "backlog": partition.backlog,
            "backlogAgeMs": age_ms(now_ms, partition.oldest_ms),
            "retrying": partition.retrying,
            "deadLetters": partition.dead_letters,
            "deadLetterBytes": partition.dead_letter_bytes,
            "deadLetterBudget": partition.dead_letter_budget,
            "blocked": partition.is_blocked,
            "error": partition.outage.as_ref().map(|outage| &outage.reason),
        })
    };
    let mut body = summary(&delivery, outbox.name(), &report, losses.as_ref());
    body["partitions"] = report.partitions.iter().map(describe).collect();
    body["missingNodes"] = json!(reports.missing_nodes);
    Ok(json_response(StatusCode::OK, &body))
}

/// `GET /routingEndpointsHealth`. Azure's SDKs expect the times as HTTP dates.
pub(super) async fn azure_health(delivery: Arc<Delivery>, request: RestRequest) -> RestResult {
    let mut reports = Reports::collect(&delivery).await.seen_by(&delivery, &request.principal);
    let now_ms = delivery.devices.now_ms();
    let describe = |endpoint: &Arc<ActiveEndpoint>| {
        let report = reports.take(&endpoint.name);
        let (error_ms, error) = report.last_error.clone().unzip();
        json!({
            "endpointId": &*endpoint.name,
            "healthStatus": report.health(now_ms),
            "lastKnownError": error,
            "lastKnownErrorTime": error_ms.map(format_http_date),
            "lastSuccessfulSendAttemptTime": report.last_success_ms.map(format_http_date),
            "lastSendAttemptTime": report.last_attempt_ms().map(format_http_date),
        })
    };
    let endpoints: Vec<Value> = delivery.active().iter().map(describe).collect();
    Ok(json_response(StatusCode::OK, &json!({ "value": endpoints, "nextLink": null })))
}
