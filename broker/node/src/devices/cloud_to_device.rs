//! What a partition's leader does for cloud-to-device messages, apart from storing them: it sets their lifetimes, and reports
//! their outcomes to the operator.
//!
//! Replicas learn of a changed setting at different times, so apply can't read it. The leader therefore writes the expiry time
//! into each message before it proposes the message, whoever has sent it.

use std::borrow::Cow;

use fleetline_batch::BatchHeader;
use fleetline_devices::{BulkItem, DeviceCommand, EventRow, Op, Outcome, Request, SendCommand, endpoints};
use fleetline_hub::devices::hub::DeviceHub;
use fleetline_hub::log_limit::LogLimit;
use fleetline_runs::RunCommit;
use fleetline_settings::definitions::cloud_to_device::{CLOUD_TO_DEVICE, CloudToDevice};

/// Sets the expiry times of the messages that a request sends.
pub(super) fn limit_lifetimes(hub: &dyn DeviceHub, request: &mut Request) {
    let mut limit = |send: &mut SendCommand| limit_lifetime(hub, send);
    match request {
        Request::Change(DeviceCommand { op: Some(op), .. }) => visit_sends(op, &mut limit),
        Request::Commit(commit) => visit_items(&mut commit.changes.ops, &mut limit),
        _ => {}
    }
}

/// The same for a commit of workflow runs. It is copied only if it sends a message.
pub(super) fn with_limited_lifetimes<'a>(hub: &dyn DeviceHub, commit: &'a RunCommit) -> Cow<'a, RunCommit> {
    let mut changes = commit.turns.iter().flat_map(|turn| &turn.changes);
    if !changes.any(|item| matches!(item.op, Some(Op::SendCommand(_)))) {
        return Cow::Borrowed(commit);
    }
    let mut commit = commit.clone();
    for turn in &mut commit.turns {
        visit_items(&mut turn.changes, &mut |send| limit_lifetime(hub, send));
    }
    Cow::Owned(commit)
}

fn limit_lifetime(hub: &dyn DeviceHub, send: &mut SendCommand) {
    static LOG: LogLimit = LogLimit::new();
    let asked_ms = send.command.expires_ms;
    let settings = hub.settings();
    let expires_ms = expiry_ms(asked_ms, hub.now_ms(), settings.get(&CLOUD_TO_DEVICE));
    send.command.expires_ms = expires_ms;
    if expires_ms < asked_ms {
        metrics::counter!("fleetline_commands_shortened_total").increment(1);
        if let Some(suppressed) = LOG.allow(()) {
            tracing::warn!(
                device = ?send.key.text(),
                message_id = ?send.command.message_id,
                suppressed,
                "shortened the lifetime of a cloud-to-device message to maxTtlSeconds of the setting cloud-to-device"
            );
        }
    }
}

/// When a message expires whose sender has asked for `asked_ms`, where 0 asks for the default.
fn expiry_ms(asked_ms: u64, now_ms: u64, setting: &CloudToDevice) -> u64 {
    let after = |secs: u64| now_ms.saturating_add(secs.saturating_mul(1000));
    let wanted_ms = if asked_ms == 0 { after(setting.default_ttl_seconds) } else { asked_ms };
    wanted_ms.min(after(setting.max_ttl_seconds))
}

fn visit_sends(op: &mut Op, visit: &mut impl FnMut(&mut SendCommand)) {
    match op {
        Op::SendCommand(send) => visit(send),
        Op::Bulk(bulk) => visit_items(&mut bulk.ops, visit),
        Op::GuardedBulk(bulk) => visit_items(&mut bulk.ops, visit),
        _ => {}
    }
}

fn visit_items(items: &mut [BulkItem], visit: &mut impl FnMut(&mut SendCommand)) {
    for op in items.iter_mut().filter_map(|item| item.op.as_mut()) {
        visit_sends(op, visit);
    }
}

/// Counts the outcomes in a newly stored batch that was made from the first of `events`, and logs expired messages.
pub(super) fn report_outcomes(batch: &[u8], events: &[EventRow]) {
    static LOG: LogLimit = LogLimit::new();
    let stored = BatchHeader::parse(batch).map_or(0, |header| header.count as usize);
    // A will can have any properties.
    for event in events.iter().take(stored).filter(|event| event.endpoints == endpoints::EVENTS) {
        let event_type = event.properties.iter().find(|property| property.name == "opType");
        let Some(outcome) = event_type.and_then(|property| Outcome::of_event(&property.value)) else {
            continue;
        };
        let label = match outcome {
            Outcome::Success => "completed",
            Outcome::Expired => "expired",
            Outcome::DeliveryCountExceeded => "deadLettered",
            Outcome::Rejected => "rejected",
            Outcome::Purged => "purged",
        };
        metrics::counter!("fleetline_command_outcomes_total", "outcome" => label).increment(1);
        if outcome == Outcome::Expired
            && let Some(suppressed) = LOG.allow(())
        {
            tracing::info!(device = ?event.device, suppressed, "a cloud-to-device message expired before its device completed it");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: u64 = 1_700_000_000_000;
    const HOUR: u64 = 3_600_000;
    const DAY: u64 = 24 * HOUR;

    #[test]
    fn the_setting_limits_a_lifetime() {
        for (setting, asked, lifetime) in [
            ("{}", None, HOUR),
            ("{}", Some(7 * DAY), 7 * DAY),
            ("{}", Some(u64::MAX - NOW), 30 * DAY),
            (r#"{"defaultTtlSeconds": 172800}"#, None, 2 * DAY),
            (r#"{"maxTtlSeconds": 600}"#, None, HOUR / 6),
            (r#"{"maxTtlSeconds": 31536000}"#, Some(400 * DAY), 365 * DAY),
        ] {
            let parsed = serde_json::from_str(setting).unwrap();
            let asked_ms = asked.map_or(0, |asked| NOW + asked);
            assert_eq!(expiry_ms(asked_ms, NOW, &parsed), NOW + lifetime, "{setting} {asked:?}");
        }
        // Apply refuses a time that has passed.
        assert_eq!(expiry_ms(1, NOW, &CloudToDevice::default()), 1);
    }
}
