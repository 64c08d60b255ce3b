//! Requests to the monitor of a partition, from any node. The monitor is the only writer of its partition's alarms.
//!
//! Every request may be repeated: raising an active alarm, or acknowledging or clearing an alarm again, changes nothing.

use std::collections::BTreeMap;
use std::time::Duration;

use fleetline_hub::cluster::Cluster;
use fleetline_hub::devices::hub::DeviceHub;
use fleetline_hub::stream::HubError;
use fleetline_iothub::names::check_device_id;
use fleetline_runtime::Codec;
use fleetline_runtime::retry::Retry;
use fleetline_runtime::rpc::{Method, ServiceId};
use fleetline_settings::checks;
use fleetline_settings::definitions::alarm_rules::{Severity, TEXT_BYTES_MAX, check_text};
use fleetline_types::{PartitionId, partition_of_key};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::alarm::Alarm;
use crate::alarm_filter::Selection;
use crate::rules::Count;
use crate::topics;

/// How long a monitor may take to answer.
const TIMEOUT: Duration = Duration::from_secs(5);
/// A request is sent again for this long while it can't have reached a monitor, as during an election.
const RETRY_TIME: Duration = Duration::from_secs(2);
const RETRY_DELAY: Duration = Duration::from_millis(250);

/// The alarms that a monitor acknowledges for one request.
pub(crate) const ACKNOWLEDGED_MAX: usize = 1000;

/// The request has the number of the partition.
pub(crate) const CALL: Method<(u32, Request), Answer> =
    Method::new(ServiceId::MONITOR, 1, Codec::json(), Codec::json());

/// A manual alarm.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct NewAlarm {
    /// The ID of its device.
    pub device: String,
    /// Its name, which responses and events show as `rule`. A device has at most one active manual alarm of each name.
    pub name: String,
    /// Its severity.
    pub severity: Severity,
    /// A text of at most 1 KiB, which its events contain too.
    pub description: String,
    /// Who raises it, such as the name of a user or of a workflow.
    pub by: String,
}

/// The result of [`raise`].
#[derive(Clone, Debug)]
pub struct Raised {
    /// The active alarm, as `GET /hub/alarms/{id}` returns it.
    pub alarm: Value,
    /// False if the alarm was active already.
    pub is_new: bool,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum Request {
    List(Box<Selection>),
    Get(String),
    /// The time of this device's last message, and its active alarms.
    Device(String),
    Raise(NewAlarm),
    Acknowledge(Remark),
    Clear(Remark),
    /// The counts of the rules.
    Rules,
    AcknowledgeAll {
        selection: Box<Selection>,
        by: String,
        note: String,
    },
    /// The note is the error of a notification, and is empty after a success.
    Notified(Remark),
}

impl Request {
    pub(crate) fn is_change(&self) -> bool {
        !matches!(self, Request::List(_) | Request::Get(_) | Request::Device(_) | Request::Rules)
    }

    /// Whether it also concerns the monitors of topics whose home is the partition.
    pub(crate) fn includes_topics(&self) -> bool {
        matches!(self, Request::List(_) | Request::Rules | Request::AcknowledgeAll { .. })
    }
}

/// Who acknowledges or clears which alarm.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Remark {
    pub(crate) id: String,
    pub(crate) by: String,
    pub(crate) note: String,
}

pub(crate) type Answer = Result<Reply, Failure>;

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct Reply {
    pub(crate) alarms: Vec<Alarm>,
    /// The matching alarms on all pages, or the acknowledged alarms.
    pub(crate) total: u64,
    /// 0 if the monitor knows no later time than the stored time.
    pub(crate) last_message_ms: u64,
    pub(crate) is_changed: bool,
    /// The messages and the active alarms, by rule.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) counts: BTreeMap<String, Count>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) active: BTreeMap<String, u64>,
}

impl Reply {
    /// Adds another monitor's reply to the same request.
    pub(crate) fn merge(&mut self, other: Reply, request: &Request) {
        self.total += other.total;
        if let Request::List(selection) = request {
            self.alarms = selection.page(self.alarms.iter().chain(&other.alarms)).0;
        }
        for (rule, added) in other.counts {
            let count = self.counts.entry(rule).or_default();
            count.evaluated += added.evaluated;
            count.skipped += added.skipped;
        }
        for (rule, added) in other.active {
            *self.active.entry(rule).or_default() += added;
        }
    }

    /// The alarm of a request that concerns one alarm.
    pub(crate) fn alarm(&self) -> Result<&Alarm, HubError> {
        self.alarms.first().ok_or_else(|| HubError::Internal("the monitor has returned no alarm".to_owned()))
    }
}

/// The variants mean what those of [`HubError`] mean.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum Failure {
    NotFound(String),
    Invalid(String),
    Busy(String),
    Unknown(String),
}

impl From<Failure> for HubError {
    fn from(failure: Failure) -> HubError {
        match failure {
            Failure::NotFound(what) => HubError::NotFound(what),
            Failure::Invalid(text) => HubError::Invalid(text),
            Failure::Busy(reason) => HubError::Busy { reason, retry_after_ms: 1000 },
            Failure::Unknown(text) => HubError::Unknown(text),
        }
    }
}

/// Raises an alarm for a device, unless it has an active manual alarm of this name. It may be called again after any error.
///
/// # Errors
/// [`HubError::Invalid`] for an invalid field, or too many manual alarms of the device.
/// [`HubError::NotFound`] if the device doesn't exist. [`HubError::Unknown`] if the alarm may have been raised.
pub async fn raise(cluster: &dyn Cluster, alarm: NewAlarm) -> Result<Raised, HubError> {
    let invalid = |field: &str, error: String| HubError::Invalid(format!("{field}: {error}"));
    check_device_id(&alarm.device).map_err(|error| invalid("deviceId", error.to_string()))?;
    checks::name(&alarm.name).map_err(|error| invalid("name", error))?;
    check_text(&alarm.description).map_err(|error| invalid("description", error))?;
    let partition = partition_of(&*cluster.devices(), &alarm.device);
    let reply = call(cluster, partition, Request::Raise(alarm)).await?;
    Ok(Raised { alarm: reply.alarm()?.to_json(), is_new: reply.is_changed })
}

/// Records on an alarm that the notification by a sender, such as a workflow, has failed. Without an error, it removes that record.
///
/// It does nothing if the alarm is gone. It may be called again after any error.
///
/// # Errors
/// If the alarm's monitor doesn't answer.
pub async fn note_notification(
    cluster: &dyn Cluster,
    alarm_id: &str,
    by: &str,
    error: Option<&str>,
) -> Result<(), HubError> {
    let Some(partition) = partition_of_alarm(cluster, alarm_id) else {
        return Ok(());
    };
    let cut = |text: &str| text[..text.floor_char_boundary(TEXT_BYTES_MAX)].to_owned();
    let remark = Remark { id: alarm_id.to_owned(), by: cut(by), note: cut(error.unwrap_or_default()) };
    match call(cluster, partition, Request::Notified(remark)).await {
        Ok(_) | Err(HubError::NotFound(_)) => Ok(()),
        Err(error) => Err(error),
    }
}

/// The partition whose monitor can have an alarm with this ID.
pub(crate) fn partition_of_alarm(cluster: &dyn Cluster, id: &str) -> Option<PartitionId> {
    let (devices, partition) = (cluster.devices(), PartitionId(id.split_once('-')?.0.parse().ok()?));
    let exists =
        partition.0 < devices.partitions() || topics::partitions(cluster).any(|other| other == partition);
    exists.then_some(partition)
}

pub(crate) fn partition_of(devices: &dyn DeviceHub, device: &str) -> PartitionId {
    partition_of_key(device.as_bytes(), devices.partitions())
}

/// Asks the monitor of a partition.
pub(crate) async fn call(
    cluster: &dyn Cluster,
    partition: PartitionId,
    request: Request,
) -> Result<Reply, HubError> {
    let (home, request) =
        (topics::home_of(partition, cluster.devices().partitions()), (partition.0, request));
    let mut retry = Retry::every(RETRY_DELAY).within(RETRY_TIME);
    loop {
        let answer = CALL.call_leader(cluster, home, &request, TIMEOUT).await;
        match answer.and_then(|answer| answer.map_err(HubError::from)) {
            Err(HubError::Unavailable(_) | HubError::Busy { .. }) if !retry.is_expired() => {}
            Err(HubError::Unknown(_)) if !request.1.is_change() => {
                return Err(Failure::Busy(format!(
                    "the monitor of partition {} has not answered",
                    partition.0
                ))
                .into());
            }
            other => return other,
        }
        retry.wait().await;
    }
}
