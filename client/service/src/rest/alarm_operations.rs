//! What operators do to many alarms at once: mutes, bulk acknowledgements, and the status of rules. The calls are in `monitoring`.

use std::time::Duration;

use fleetline_iothub::time::format_time;
use fleetline_types::{PartitionId, TimestampMs};
use serde_json::json;

use super::fields::{count, list, missing_partitions, seconds, texts, time};
use super::text;

document! {
    /// Selects the alarms for [`RestClient::acknowledge_alarms`](super::RestClient::acknowledge_alarms). Each filter narrows it.
    ///
    /// ```no_run
    /// use fleetline_client::rest::{BulkAcknowledgement, RestClient, RestError};
    ///
    /// async fn acknowledge_flood(hub: &RestClient) -> Result<u64, RestError> {
    ///     let flood = BulkAcknowledgement::all().rule("silent").note("The router was down");
    ///     Ok(hub.acknowledge_alarms(&flood).await?.count())
    /// }
    /// ```
    #[derive(Debug)]
    BulkAcknowledgement
}

impl BulkAcknowledgement {
    /// Selects all alarms that nobody has acknowledged.
    pub fn all() -> BulkAcknowledgement {
        BulkAcknowledgement(json!({"all": true}))
    }

    /// Selects the alarms of this rule, and the manual alarms of this name.
    pub fn rule(self, rule: &str) -> BulkAcknowledgement {
        self.with("rule", rule)
    }

    /// Selects the alarms of this device.
    pub fn device(self, device: &str) -> BulkAcknowledgement {
        self.with("deviceId", device)
    }

    /// Selects `info`, `warning` or `critical` alarms.
    pub fn severity(self, severity: &str) -> BulkAcknowledgement {
        self.with("severity", severity)
    }

    /// Selects `open` (the default), `active` or `cleared` alarms.
    pub fn state(self, state: &str) -> BulkAcknowledgement {
        self.with("state", state)
    }

    /// Leaves out the alarms that were raised after this time. The default is the time of the request.
    pub fn raised_until(self, time: TimestampMs) -> BulkAcknowledgement {
        self.with("raisedUntil", format_time(time.0))
    }

    /// Sets a note of at most 1 KiB, which is stored with each alarm.
    pub fn note(self, note: &str) -> BulkAcknowledgement {
        self.with("note", note)
    }
}

document! {
    /// The result of a [`BulkAcknowledgement`].
    #[derive(Debug)]
    AcknowledgedAlarms
}

impl AcknowledgedAlarms {
    /// The number of alarms that the request has acknowledged.
    pub fn count(&self) -> u64 {
        count(&self.0, "acknowledged")
    }

    /// The partitions that didn't answer. Repeat the request to acknowledge their alarms.
    pub fn missing_partitions(&self) -> Vec<PartitionId> {
        missing_partitions(&self.0)
    }
}

document! {
    /// A mute for [`RestClient::mute_alarms`](super::RestClient::mute_alarms). It needs a device, a rule, or [`NewMute::all`].
    ///
    /// ```no_run
    /// use std::time::Duration;
    ///
    /// use fleetline_client::rest::{Mute, NewMute, RestClient, RestError};
    ///
    /// async fn begin_maintenance(hub: &RestClient) -> Result<Mute, RestError> {
    ///     hub.mute_alarms(&NewMute::lasting(Duration::from_secs(7200)).device("boiler-7")).await
    /// }
    /// ```
    #[derive(Debug)]
    NewMute
}

impl NewMute {
    /// A mute for at most 30 days. The duration is rounded up to whole seconds.
    pub fn lasting(time: Duration) -> NewMute {
        NewMute(json!({"for": format!("{}s", seconds(time))}))
    }

    /// A mute that ends at this time, in at most 30 days.
    pub fn until(time: TimestampMs) -> NewMute {
        NewMute(json!({"until": format_time(time.0)}))
    }

    /// Mutes only this device, or the devices of a prefix that ends with `*`.
    pub fn device(self, device: &str) -> NewMute {
        self.with("deviceId", device)
    }

    /// Mutes only this rule, and the manual alarms of this name.
    pub fn rule(self, rule: &str) -> NewMute {
        self.with("rule", rule)
    }

    /// Mutes all alarms. The mute can then have no device and no rule.
    pub fn all(self) -> NewMute {
        self.with("all", true)
    }

    /// Sets a note of at most 1 KiB.
    pub fn note(self, note: &str) -> NewMute {
        self.with("note", note)
    }
}

document! {
    /// A period in which new alarms are raised and listed, but their events are held back.
    #[derive(Debug)]
    Mute
}

impl Mute {
    /// The mute's ID.
    pub fn id(&self) -> &str {
        text(&self.0, "id")
    }

    /// Its device, or a prefix that ends with `*`. `None` means all devices.
    pub fn device_id(&self) -> Option<&str> {
        self.0["deviceId"].as_str()
    }

    /// Its rule. `None` means all rules.
    pub fn rule(&self) -> Option<&str> {
        self.0["rule"].as_str()
    }

    /// When it ends.
    pub fn until(&self) -> Option<TimestampMs> {
        time(&self.0, "until")
    }

    /// Who has created it.
    pub fn by(&self) -> &str {
        text(&self.0, "by")
    }

    /// Its note, or an empty text.
    pub fn note(&self) -> &str {
        text(&self.0, "note")
    }
}

document! {
    /// The status of all saved alarm rules.
    #[derive(Debug)]
    RuleReport
}

impl RuleReport {
    /// The rules.
    pub fn rules(&self) -> Vec<RuleStatus> {
        list(&self.0, "rules")
    }

    /// The partitions that didn't answer. The counts lack their messages and alarms.
    pub fn missing_partitions(&self) -> Vec<PartitionId> {
        missing_partitions(&self.0)
    }
}

document! {
    /// What a rule has done since its conditions last changed.
    #[derive(Debug)]
    RuleStatus
}

impl RuleStatus {
    /// The rule's name.
    pub fn name(&self) -> &str {
        text(&self.0, "name")
    }

    /// The number of messages that gave the rule a result.
    pub fn evaluated(&self) -> u64 {
        count(&self.0, "evaluated")
    }

    /// The number of messages that were unreadable, or had no value that the rule can compare.
    pub fn skipped(&self) -> u64 {
        count(&self.0, "skipped")
    }

    /// The number of its active alarms.
    pub fn active(&self) -> u64 {
        count(&self.0, "active")
    }

    /// The reasons why it may never raise or clear an alarm.
    pub fn warnings(&self) -> Vec<&str> {
        texts(&self.0, "warnings")
    }
}
