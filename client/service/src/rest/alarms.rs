//! Alarms, their lists, and trials of alarm rules. The calls are in `monitoring`.

use std::time::Duration;

use fleetline_types::{PartitionId, TimestampMs};
use http::Method;
use serde_json::{Value, json};

use super::fields::{count, list, missing_partitions, seconds, texts, time};
use super::past_time::PastTime;
use super::request::Request;
use super::text;

/// The largest page that the hub returns.
const PAGE_SIZE: &str = "200";

document! {
    /// An incident of a device. In the health of a device and in the trouble report, it has nothing from
    /// messages, and no description, notes or failed notifications.
    ///
    /// ```no_run
    /// use fleetline_client::TryStreamExt;
    /// use fleetline_client::rest::{AlarmFilter, RestClient, RestError};
    ///
    /// async fn acknowledge_all(hub: &RestClient) -> Result<(), RestError> {
    ///     let mut alarms = hub.alarms(&AlarmFilter::default().rule("hot").acknowledged(false));
    ///     while let Some(alarm) = alarms.try_next().await? {
    ///         hub.acknowledge_alarm(alarm.id(), Some("Technician called")).await?;
    ///     }
    ///     Ok(())
    /// }
    /// ```
    #[derive(Debug)]
    Alarm
}

impl Alarm {
    /// The alarm's ID. It is empty in a [`RuleTrial`].
    pub fn id(&self) -> &str {
        text(&self.0, "id")
    }

    /// The ID of its device, or `mqtt/` and its topic.
    pub fn device_id(&self) -> &str {
        text(&self.0, "deviceId")
    }

    /// Its MQTT topic, if its rule reads topics.
    pub fn topic(&self) -> Option<&str> {
        self.0["topic"].as_str()
    }

    /// Its sensor within the device or topic: a module, a component and a key, as far as they apply, with slashes between them.
    pub fn series(&self) -> Option<&str> {
        self.0["series"].as_str()
    }

    /// The name of its rule, or the name of a manual alarm.
    pub fn rule(&self) -> &str {
        text(&self.0, "rule")
    }

    /// `info`, `warning` or `critical`.
    pub fn severity(&self) -> &str {
        text(&self.0, "severity")
    }

    /// Whether it has not been cleared yet.
    pub fn is_active(&self) -> bool {
        self.0["state"] == "active"
    }

    /// When it was raised.
    pub fn raised_at(&self) -> Option<TimestampMs> {
        time(&self.0, "raisedAt")
    }

    /// When it was acknowledged.
    pub fn acknowledged_at(&self) -> Option<TimestampMs> {
        time(&self.0, "acknowledgedAt")
    }

    /// When it was cleared.
    pub fn cleared_at(&self) -> Option<TimestampMs> {
        time(&self.0, "clearedAt")
    }

    /// The fields that the rule's condition names, from the first message that met it.
    pub fn values(&self) -> &Value {
        &self.0["values"]
    }

    /// The device's time of the first reading that met the condition, if the rule has `time`.
    pub fn measured_at(&self) -> Option<TimestampMs> {
        time(&self.0, "measuredAt")
    }

    /// Whether a [`Mute`](super::Mute) holds back its events.
    pub fn is_muted(&self) -> bool {
        self.0["isMuted"] == true
    }

    /// The notifications about it that have failed.
    pub fn failed_notifications(&self) -> Vec<FailedNotification> {
        list(&self.0, "failedNotifications")
    }
}

document! {
    /// A notification about an alarm that has not reached its recipient.
    #[derive(Debug)]
    FailedNotification
}

impl FailedNotification {
    /// What has tried to send it, such as a workflow.
    pub fn by(&self) -> &str {
        text(&self.0, "by")
    }

    /// When it failed.
    pub fn at(&self) -> Option<TimestampMs> {
        time(&self.0, "at")
    }

    /// Why it failed.
    pub fn error(&self) -> &str {
        text(&self.0, "error")
    }
}

document! {
    /// A manual alarm, for [`RestClient::raise_alarm`](super::RestClient::raise_alarm).
    ///
    /// ```no_run
    /// use fleetline_client::rest::{Alarm, NewAlarm, RestClient, RestError};
    ///
    /// async fn report_leak(hub: &RestClient) -> Result<Alarm, RestError> {
    ///     hub.raise_alarm(&NewAlarm::new("boiler-7", "leak").severity("critical")).await
    /// }
    /// ```
    #[derive(Debug)]
    NewAlarm
}

impl NewAlarm {
    /// A warning. A device has at most one active manual alarm of each name.
    pub fn new(device: &str, name: &str) -> NewAlarm {
        NewAlarm(json!({"deviceId": device, "name": name}))
    }

    /// Sets the severity: `info`, `warning` or `critical`.
    pub fn severity(self, severity: &str) -> NewAlarm {
        self.with("severity", severity)
    }

    /// Sets a text of at most 1 KiB.
    pub fn description(self, description: &str) -> NewAlarm {
        self.with("description", description)
    }
}

/// Selects alarms. The default selects the active alarms, and the cleared alarms that nobody has acknowledged.
#[derive(Clone, Debug)]
pub struct AlarmFilter(Request);

impl Default for AlarmFilter {
    fn default() -> AlarmFilter {
        AlarmFilter(Request::new(Method::GET, &["hub", "alarms"]).query("limit", PAGE_SIZE))
    }
}

impl AlarmFilter {
    /// Selects `open` (the default), `active`, `cleared` or `all` alarms.
    pub fn state(self, state: &str) -> AlarmFilter {
        AlarmFilter(self.0.replace_query("state", state))
    }

    /// Selects the alarms of this device.
    pub fn device(self, device: &str) -> AlarmFilter {
        AlarmFilter(self.0.replace_query("deviceId", device))
    }

    /// Selects the alarms of this rule, and the manual alarms of this name.
    pub fn rule(self, rule: &str) -> AlarmFilter {
        AlarmFilter(self.0.replace_query("rule", rule))
    }

    /// Selects `info`, `warning` or `critical` alarms.
    pub fn severity(self, severity: &str) -> AlarmFilter {
        AlarmFilter(self.0.replace_query("severity", severity))
    }

    /// Selects the alarms that are acknowledged, or those that aren't.
    pub fn acknowledged(self, is_acknowledged: bool) -> AlarmFilter {
        AlarmFilter(self.0.replace_query("acknowledged", &is_acknowledged.to_string()))
    }

    /// Selects the alarms that were raised at or after this time.
    pub fn since(self, time: impl Into<PastTime>) -> AlarmFilter {
        AlarmFilter(self.0.replace_query("since", &time.into().to_string()))
    }

    pub(super) fn request(&self) -> Request {
        self.0.clone()
    }
}

document! {
    /// One page of a list of alarms.
    #[derive(Debug)]
    AlarmPage
}

impl AlarmPage {
    /// The alarms, from the newest.
    pub fn alarms(&self) -> Vec<Alarm> {
        list(&self.0, "alarms")
    }

    /// The number of matching alarms on all pages.
    pub fn total(&self) -> u64 {
        count(&self.0, "total")
    }

    /// The partitions that didn't answer. Their alarms are missing from this page.
    pub fn missing_partitions(&self) -> Vec<PartitionId> {
        missing_partitions(&self.0)
    }
}

document! {
    /// A rule as in the hub setting `alarm-rules`, for [`RestClient::test_alarm_rule`](super::RestClient::test_alarm_rule).
    /// Its durations are rounded up to whole seconds.
    ///
    /// ```no_run
    /// use std::time::Duration;
    ///
    /// use fleetline_client::rest::{AlarmRule, RestClient, RestError};
    ///
    /// async fn alarms_of_last_day(hub: &RestClient) -> Result<Option<u64>, RestError> {
    ///     let rule = AlarmRule::when("$body.temp > 80").lasting(Duration::from_secs(300));
    ///     let trial = hub.test_alarm_rule(&rule, Duration::from_secs(86_400), None).await?;
    ///     Ok(trial.is_complete().then_some(trial.total()))
    /// }
    /// ```
    #[derive(Debug)]
    AlarmRule
}

impl AlarmRule {
    /// Raises an alarm when a message meets this route condition.
    pub fn when(condition: &str) -> AlarmRule {
        AlarmRule(json!({"when": condition}))
    }

    /// Raises an alarm when a device has sent nothing for this long.
    pub fn silent_for(time: Duration) -> AlarmRule {
        AlarmRule(json!({"silentFor": seconds(time)}))
    }

    /// Selects devices by a condition on `deviceId` and `tags`.
    pub fn target(self, condition: &str) -> AlarmRule {
        self.with("target", condition)
    }

    /// Sets how long the condition must hold.
    pub fn lasting(self, time: Duration) -> AlarmRule {
        self.with("for", seconds(time))
    }

    /// Sets the condition that clears the alarm. By default, the alarm clears when its own condition is false.
    pub fn clear(self, condition: &str) -> AlarmRule {
        self.with("clear", condition)
    }

    /// Sets how long the condition for clearing must hold.
    pub fn clear_for(self, time: Duration) -> AlarmRule {
        self.with("clearFor", seconds(time))
    }

    /// Reads the MQTT topics of this filter instead of devices.
    pub fn topic(self, filter: &str) -> AlarmRule {
        self.with("topic", filter)
    }

    /// Reads bodies in this format: `cbor` or `gzip`.
    pub fn decode(self, format: &str) -> AlarmRule {
        self.with("decode", format)
    }

    /// Makes a reading of each item of this expression, such as `$body.readings`. Other expressions read it as `$item`.
    pub fn each(self, items: &str) -> AlarmRule {
        self.with("each", items)
    }

    /// Names the sensor of a reading by this expression, such as `$body.tag`. Each sensor gets its own alarm.
    pub fn series(self, key: &str) -> AlarmRule {
        self.with("series", key)
    }

    /// Takes the time of a reading from this expression. `device` selects the creation time of its message.
    pub fn time(self, expression: &str) -> AlarmRule {
        self.with("time", expression)
    }
}

document! {
    /// The alarms that a rule would have raised.
    #[derive(Debug)]
    RuleTrial
}

impl RuleTrial {
    /// The newest 100 alarms.
    pub fn alarms(&self) -> Vec<Alarm> {
        list(&self.0, "alarms")
    }

    /// The number of all alarms.
    pub fn total(&self) -> u64 {
        count(&self.0, "total")
    }

    /// The number of messages that were read.
    pub fn messages(&self) -> u64 {
        count(&self.0, "messages")
    }

    /// The number of messages that the rule has skipped.
    pub fn skipped(&self) -> u64 {
        count(&self.0, "skipped")
    }

    /// The reasons why the rule may never raise or clear an alarm.
    pub fn warnings(&self) -> Vec<&str> {
        texts(&self.0, "warnings")
    }

    /// False if a limit has ended the trial early, or if a partition is missing.
    pub fn is_complete(&self) -> bool {
        self.0["isComplete"] == true
    }

    /// The partitions that didn't answer, or that the trial didn't reach in time.
    pub fn missing_partitions(&self) -> Vec<PartitionId> {
        missing_partitions(&self.0)
    }
}
