//! Makes counters exist with the value 0 from the start of the process.
//!
//! Prometheus computes `increase()` and `rate()` from the difference between two samples. A series that first appears
//! with the value 1 has no such difference, so an alert would miss the first event after every restart.
//!
//! Counters without labels are all registered here. Counters with labels are registered with the values in [`LABELED`].
//! Tests compare that table with the source, the alerts and the dashboard.

use metrics::Label;

use crate::definitions::{DEFINITIONS, Kind};

/// The name of a label, and its values separated by white space.
type Values = (&'static str, &'static str);

const LOGIN_ERRORS: &str =
    "expired forbidden issuer issuer_away malformed missing no_issuer other_resource policy";
const MQTT_REASONS: &str = "answer_too_large auth auth_service authentication_method bad_login broken \
    client_id connect_timeout connections_max desired_changes_forgotten disconnect encode end_of_stream gone keep_alive \
    logins_max malformed malformed_connect message_too_large no_local not_authorized not_read operator partition_full \
    peer_closed property_bag qos2 qos2_packet receive_maximum refused retain second_connect server_packet \
    session session_expiry session_over settings_changed shutdown socket stopping token_expired topic \
    topic_alias topics unavailable user_properties will \
    other_login subscribe will_forbidden will_properties will_size will_topic";
const DISCONNECT_REASONS: &str = "clientDisconnect connectionLost keepAliveTimeout tokenExpired protocolError takenOver \
    revoked nodeStopped nodeLost unknown";
const PROVISIONING_REASONS: &str = "address credential disabled expired failed invalid malformed missing not_enrolled revoked scope throttled unavailable";
const HTTP_KINDS: &str = "console device events firmware functions hawkbit hub none object provisioning realtime service topics websocket";
/// A function can answer with any status. The other statuses appear when they are first used.
const HTTP_STATUSES: &str = "200 201 202 204 400 401 403 404 409 412 413 429 500 502 503 504";

/// Counters with labels. Each row registers every combination of its values. A row without values registers nothing:
/// those values are known only at run time, to the code that counts.
const LABELED: &[(&str, &[Values])] = &[
    ("fleetline_alarm_events_total", &[("type", "alarmRaised alarmAcknowledged alarmCleared")]),
    ("fleetline_alarm_skipped_messages_total", &[]),
    ("fleetline_amqp_ended_total", &[]),
    ("fleetline_amqp_login_refused_total", &[("reason", LOGIN_ERRORS)]),
    ("fleetline_amqp_refused_total", &[]),
    ("fleetline_amqp_stopped_total", &[("bound", "output_bytes partition waiting_bytes")]),
    ("fleetline_command_outcomes_total", &[("outcome", "completed deadLettered expired purged rejected")]),
    ("fleetline_device_disconnects_total", &[("reason", DISCONNECT_REASONS)]),
    ("fleetline_feedback_dropped_total", &[("reason", "deliveries expired full")]),
    ("fleetline_front_refused_total", &[]),
    ("fleetline_function_cold_starts_total", &[]),
    ("fleetline_function_effects_refused_total", &[]),
    ("fleetline_function_failures_total", &[]),
    ("fleetline_function_invocations_total", &[]),
    ("fleetline_function_poison_total", &[]),
    ("fleetline_gateway_logins_deferred_total", &[("reason", "memory overflow timeout unavailable")]),
    ("fleetline_import_lines_total", &[("result", "created updated deleted skipped failed")]),
    ("fleetline_http_login_refused_total", &[("reason", LOGIN_ERRORS)]),
    ("fleetline_http_login_refused_total", &[("reason", "address console proof")]),
    ("fleetline_http_requests_total", &[("kind", HTTP_KINDS), ("status", HTTP_STATUSES)]),
    (
        "fleetline_kafka_ended_total",
        &[(
            "reason",
            "closed idle login malformed not_reading revoked socket stalled stopping unacknowledged",
        )],
    ),
    ("fleetline_kafka_refused_total", &[]),
    ("fleetline_kafka_requests_total", &[]),
    ("fleetline_limited_total", &[("limit", "device hub")]),
    ("fleetline_mqtt_bridge_messages_total", &[]),
    ("fleetline_mqtt_refused_total", &[("reason", MQTT_REASONS)]),
    ("fleetline_partition_elections_total", &[]),
    ("fleetline_peer_answers_overflow_total", &[]),
    ("fleetline_peer_busy_microseconds_total", &[]),
    ("fleetline_peer_connect_failures_total", &[]),
    ("fleetline_peer_connects_total", &[]),
    ("fleetline_peer_received_bytes_total", &[]),
    ("fleetline_peer_received_frames_total", &[]),
    ("fleetline_peer_reconnects_total", &[]),
    ("fleetline_peer_refused_total", &[]),
    ("fleetline_peer_sent_bytes_total", &[]),
    ("fleetline_peer_sent_frames_total", &[]),
    (
        "fleetline_provisioning_calls_total",
        &[("destination", "issuer linked_hub webhook"), ("outcome", "failed ok")],
    ),
    ("fleetline_provisioning_refused_total", &[("reason", PROVISIONING_REASONS)]),
    (
        "fleetline_provisioning_registrations_total",
        &[("protocol", "amqp https mqtt"), ("outcome", "created moved unchanged updated")],
    ),
    ("fleetline_reader_lost_records_total", &[]),
    ("fleetline_routing_delivered_bytes_total", &[]),
    ("fleetline_routing_delivered_total", &[]),
    ("fleetline_routing_dropped_total", &[]),
    ("fleetline_routing_errors_total", &[]),
    ("fleetline_routing_failures_total", &[]),
    ("fleetline_routing_late_total", &[]),
    ("fleetline_routing_loops_total", &[]),
    ("fleetline_routing_matched_total", &[]),
    ("fleetline_routing_outdated_total", &[]),
    ("fleetline_routing_parked_total", &[]),
    ("fleetline_routing_skipped_total", &[]),
    ("fleetline_routing_window_passes_total", &[]),
    ("fleetline_service_failures_total", &[]),
    ("fleetline_topics_auth_closed_total", &[("cause", "changed denied expired")]),
    ("fleetline_topics_auth_requests_total", &[("result", "allow deny error")]),
    ("fleetline_topics_refused_total", &[("what", "publish subscribe")]),
    ("fleetline_upload_refused_total", &[("reason", "device total writers")]),
    ("fleetline_workflow_repeats_skipped_total", &[]),
    ("fleetline_workflow_runs_total", &[]),
    ("fleetline_workflow_trigger_errors_total", &[]),
];

/// Registers the counters with the recorder of the calling thread or process.
pub(crate) fn register() {
    for metric in DEFINITIONS.iter().filter(|metric| metric.kind == Kind::Counter) {
        if !has_labels(metric.name) {
            metrics::counter!(metric.name).increment(0);
        }
    }
    for (name, labels) in LABELED.iter().filter(|(_, labels)| !labels.is_empty()) {
        for labels in combinations(labels) {
            metrics::counter!(*name, labels).increment(0);
        }
    }
}

fn has_labels(counter: &str) -> bool {
    LABELED.iter().any(|(name, _)| *name == counter)
}

fn combinations(labels: &[Values]) -> Vec<Vec<Label>> {
    let Some(((name, values), others)) = labels.split_last() else { return vec![Vec::new()] };
    let mut all = Vec::new();
    for first in combinations(others) {
        for value in values.split_whitespace() {
            all.push(first.iter().cloned().chain([Label::new(*name, value)]).collect());
        }
    }
    all
}

#[cfg(test)]
mod tests {
    use metrics_exporter_prometheus::PrometheusBuilder;

    use super::*;
    use crate::test_sources::{LAYERS, read, rust_files};

    fn served_at_start() -> String {
        let recorder = PrometheusBuilder::new().build_recorder();
        metrics::with_local_recorder(&recorder, register);
        recorder.handle().render()
    }

    /// The first string literal after each `opener`, if it comes before the closing parenthesis of that call.
    fn literals<'a>(text: &'a str, opener: &'a str) -> impl Iterator<Item = &'a str> {
        text.split(opener).skip(1).filter_map(|rest| {
            let (before, rest) = rest.split_once('"')?;
            let is_inside = !before.contains([';', '{', '}'])
                && before.matches(')').count() == before.matches('(').count();
            is_inside.then_some(rest.split_once('"')?.0)
        })
    }

    #[test]
    fn counters_start_at_zero() {
        let text = served_at_start();
        for line in [
            "fleetline_audit_lost_total 0\n",
            "fleetline_mqtt_refused_total{reason=\"bad_login\"} 0\n",
            "fleetline_http_requests_total{kind=\"service\",status=\"503\"} 0\n",
        ] {
            assert!(text.contains(line), "{line:?} is not in {text}");
        }
        assert!(!text.contains("fleetline_mqtt_refused_total 0"));
    }

    #[test]
    fn counters_with_labels_are_in_the_table() {
        let source = LAYERS.map(rust_files).concat().concat();
        for metric in DEFINITIONS.iter().filter(|metric| metric.kind == Kind::Counter) {
            let is_labeled = source.contains(&format!("counter!(\"{}\",", metric.name));
            assert!(!is_labeled || has_labels(metric.name), "add {} to LABELED", metric.name);
        }
    }

    #[test]
    fn counters_of_alerts_and_dashboard_exist_from_the_start() {
        let served = served_at_start();
        let queries = read("packaging/monitoring/alerts.yml") + &read("packaging/monitoring/dashboard.json");
        // Their owners register these: when an app is loaded, when a replica starts, and when the transport starts.
        let has_owner = |name: &str| {
            ["fleetline_function_", "fleetline_partition_", "fleetline_peer_"]
                .iter()
                .any(|owner| name.starts_with(owner))
        };
        for metric in DEFINITIONS.iter().filter(|metric| metric.kind == Kind::Counter) {
            let is_needed = queries.contains(metric.name) && !has_owner(metric.name);
            assert!(
                !is_needed || served.contains(metric.name),
                "LABELED lacks the values of {}",
                metric.name
            );
        }
    }

    #[test]
    fn reasons_of_mqtt_are_in_the_table() {
        let source = rust_files("broker/frontends/mqtt/src").concat();
        let openers = ["Close::error(", " refused("];
        let reasons: Vec<&str> = openers.iter().flat_map(|opener| literals(&source, opener)).collect();
        assert!(reasons.contains(&"keep_alive") && reasons.contains(&"connect_timeout"), "{reasons:?}");
        for reason in reasons {
            assert!(
                MQTT_REASONS.split_whitespace().any(|known| known == reason),
                "add {reason} to MQTT_REASONS"
            );
        }
    }
}
