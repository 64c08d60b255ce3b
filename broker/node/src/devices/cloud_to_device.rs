//! What a partition's leader does for cloud-to-device messages, apart from storing them: it sets their lifetimes, and reports
//! their outcomes to the operator.
//!
//! Replicas learn of a changed setting at different times, so apply can't read it. The leader therefore writes the default
//! expiry time into a message before it proposes the message, and refuses a time beyond the limit. The outputs of functions and
//! workflows are checked earlier (`broker/bindings`), because one message must not fail a commit.

use std::borrow::Cow;

use fleetline_batch::BatchHeader;
use fleetline_devices::{
    BulkItem, DeviceCommand, ErrorReply, EventRow, Op, Outcome, Request, SendCommand, endpoints,
};
use fleetline_hub::devices::hub::DeviceHub;
use fleetline_hub::log_limit::LogLimit;
use fleetline_iothub::errors::ErrorCode;
use fleetline_runs::RunCommit;
use fleetline_settings::definitions::cloud_to_device::{CLOUD_TO_DEVICE, CloudToDevice};

/// How far a sender's clock may be ahead when it asks for the longest lifetime.
const CLOCK_SKEW_MS: u64 = 5 * 60 * 1000;

/// Refuses a request that sends a message with a lifetime above the limit.
pub(super) fn check_lifetime(hub: &dyn DeviceHub, request: &Request) -> Result<(), ErrorReply> {
    let Request::Change(DeviceCommand { op: Some(Op::SendCommand(send)), .. }) = request else {
        return Ok(());
    };
    check_expiry(send.command.expires_ms, hub.now_ms(), hub.settings().get(&CLOUD_TO_DEVICE))
}

fn check_expiry(expires_ms: u64, now_ms: u64, setting: &CloudToDevice) -> Result<(), ErrorReply> {
    let max = setting.max_ttl_seconds;
    if expires_ms.saturating_sub(now_ms) <= max.saturating_mul(1000).saturating_add(CLOCK_SKEW_MS) {
        return Ok(());
    }
    let text = format!(
        "a message can wait for at most {max} seconds: give an earlier expiry time, or raise maxTtlSeconds in the hub setting \
         cloud-to-device"
    );
    Err(ErrorReply { code: ErrorCode::InvalidMessageExpiryTime.number(), text })
}

/// Sets the expiry times of those messages of a request that have none.
pub(super) fn set_lifetimes(hub: &dyn DeviceHub, request: &mut Request) {
    let mut set = |send: &mut SendCommand| set_lifetime(hub, send);
    match request {
        Request::Change(DeviceCommand { op: Some(op), .. }) => visit_sends(op, &mut set),
        Request::Commit(commit) => visit_items(&mut commit.changes.ops, &mut set),
        _ => {}
    }
}

/// The same for a commit of workflow runs. It is copied only if it sends a message.
pub(super) fn with_lifetimes<'a>(hub: &dyn DeviceHub, commit: &'a RunCommit) -> Cow<'a, RunCommit> {
    let mut changes = commit.turns.iter().flat_map(|turn| &turn.changes);
    if !changes.any(|item| matches!(item.op, Some(Op::SendCommand(_)))) {
        return Cow::Borrowed(commit);
    }
    let mut commit = commit.clone();
    for turn in &mut commit.turns {
        visit_items(&mut turn.changes, &mut |send| set_lifetime(hub, send));
    }
    Cow::Owned(commit)
}

fn set_lifetime(hub: &dyn DeviceHub, send: &mut SendCommand) {
    if send.command.expires_ms == 0 {
        send.command.expires_ms = default_expiry_ms(hub.now_ms(), hub.settings().get(&CLOUD_TO_DEVICE));
    }
}

fn default_expiry_ms(now_ms: u64, setting: &CloudToDevice) -> u64 {
    now_ms.saturating_add(setting.default_ttl_seconds.min(setting.max_ttl_seconds).saturating_mul(1000))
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
    fn the_setting_gives_the_default_and_the_limit() {
        for (setting, default, longest) in [
            ("{}", HOUR, 30 * DAY),
            (r#"{"defaultTtlSeconds": 172800}"#, 2 * DAY, 30 * DAY),
            (r#"{"maxTtlSeconds": 600}"#, HOUR / 6, HOUR / 6),
            (r#"{"maxTtlSeconds": 31536000}"#, HOUR, 365 * DAY),
        ] {
            let parsed = serde_json::from_str(setting).unwrap();
            assert_eq!(default_expiry_ms(NOW, &parsed), NOW + default, "{setting}");
            let latest = NOW + longest + CLOCK_SKEW_MS;
            let is_accepted =
                [0, latest, latest + 1, u64::MAX].map(|at| check_expiry(at, NOW, &parsed).is_ok());
            assert_eq!(is_accepted, [true, true, false, false], "{setting}");
        }
    }
}
