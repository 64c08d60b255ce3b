//! Stores the alarms that functions and workflows send to the console's SignalR hub, so that they outlive an open page.
//!
//! Each becomes a manual alarm of its device, with the name `console`. The broadcast doesn't depend on that: an alarm without a
//! registered device reaches only the open pages.

use fleetline_hub::cluster::Cluster;
use fleetline_hub::log_limit::LogLimit;
use fleetline_monitor::{NewAlarm, Severity};
use fleetline_realtime::CONSOLE_HUB;
use fleetline_settings::definitions::alarm_rules::TEXT_BYTES_MAX;
use serde_json::Value;

const TARGET: &str = "alarm";
const NAME: &str = "console";

/// The alarm in an invocation, whose argument is `{device, text, level?}`.
pub(super) fn parse(hub: &str, target: &str, arguments: &[u8]) -> Option<NewAlarm> {
    if !hub.eq_ignore_ascii_case(CONSOLE_HUB) || !target.eq_ignore_ascii_case(TARGET) {
        return None;
    }
    let arguments: Value = serde_json::from_slice(arguments).ok()?;
    let alarm = &arguments[0];
    let text = alarm["text"].as_str().unwrap_or_default();
    let end = (0..=TEXT_BYTES_MAX).rev().find(|end| text.is_char_boundary(*end)).unwrap_or(0);
    Some(NewAlarm {
        device: alarm["device"].as_str()?.to_owned(),
        name: NAME.to_owned(),
        severity: match alarm["level"].as_str() {
            Some("info") => Severity::Info,
            Some("critical") => Severity::Critical,
            _ => Severity::Warning,
        },
        description: text[..end].to_owned(),
        by: "SignalR".to_owned(),
    })
}

/// Raises the alarm, unless the device has an active alarm of this name.
pub(super) async fn store(cluster: &dyn Cluster, alarm: NewAlarm) {
    static LOG: LogLimit = LogLimit::new();
    let device = alarm.device.clone();
    if let Err(error) = fleetline_monitor::raise(cluster, alarm).await
        && let Some(suppressed) = LOG.allow(&device)
    {
        tracing::warn!(?device, %error, suppressed, "an alarm for the console may not have been stored");
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn parsed(hub: &str, target: &str, argument: Value) -> Option<(String, Severity, String)> {
        let alarm = parse(hub, target, json!([argument]).to_string().as_bytes())?;
        Some((alarm.device, alarm.severity, alarm.description))
    }

    #[test]
    fn only_alarms_of_devices_for_the_console_are_stored() {
        let hot = json!({ "device": "boiler", "text": "too hot", "level": "critical" });
        let expected = ("boiler".to_owned(), Severity::Critical, "too hot".to_owned());
        assert_eq!(parsed("Console", "alarm", hot.clone()), Some(expected));
        assert_eq!(parsed("chat", "alarm", hot.clone()), None);
        assert_eq!(parsed("console", "tick", hot), None);
        assert_eq!(parsed("console", "alarm", json!({ "text": "no device" })), None);
        assert_eq!(parsed("console", "alarm", json!(1)), None);
    }

    #[test]
    fn a_long_text_is_cut_between_characters() {
        let long = json!({ "device": "boiler", "text": "€".repeat(TEXT_BYTES_MAX) });
        let (_, severity, description) = parsed("console", "alarm", long).unwrap();
        assert_eq!((severity, description), (Severity::Warning, "€".repeat(TEXT_BYTES_MAX / 3)));
    }
}
