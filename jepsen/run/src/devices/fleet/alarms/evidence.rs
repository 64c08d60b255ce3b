//! Reads what the hub has stored at the end of the scenario: messages and events from the log, alarms and histories over REST.

use std::collections::BTreeMap;

use fleetline_cli::Call;
use fleetline_client::{Client, PartitionId, ReceivedRecord, partition_of_key};
use fleetline_values::parse_time;
use http::Method;
use serde_json::Value;
use tokio::time::sleep;

use super::model::{Incident, Reading};
use crate::devices::Asker;
use crate::devices::fleet::{Outcome, PARTITIONS, POLL_INTERVAL, Stage, insist};
use crate::read_back::{connect, ends, read_all};

/// The rule whose alarms span the checked time.
pub(super) const MARKER_RULE: &str = "marker";
pub(super) const RAISED: &str = "alarmRaised";
pub(super) const ACKNOWLEDGED: &str = "alarmAcknowledged";
pub(super) const CLEARED: &str = "alarmCleared";

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Message {
    pub(super) device: String,
    pub(super) number: u64,
    pub(super) enqueued_ms: u64,
    /// Empty for the device itself.
    pub(super) component: String,
    pub(super) reading: Reading,
}

#[derive(Clone, Debug)]
pub(super) struct Alarm {
    pub(super) id: String,
    pub(super) device: String,
    pub(super) series: String,
    pub(super) rule: String,
    pub(super) incident: Incident,
    pub(super) acknowledged_ms: Option<u64>,
}

/// The alarm's ID, the type of the event, and the time of the change.
pub(super) type Event = (String, &'static str, u64);

#[derive(Default)]
pub(super) struct Partition {
    pub(super) marker: String,
    /// The time of the marker's last message, or 0. The monitor has made all earlier changes and their events.
    pub(super) end_ms: u64,
    /// In the order of the log.
    pub(super) messages: Vec<Message>,
    pub(super) events: Vec<Event>,
    pub(super) alarms: Vec<Alarm>,
    /// The histories of some devices.
    pub(super) histories: BTreeMap<String, Vec<Message>>,
}

pub(super) fn partition_of(device: &str) -> usize {
    partition_of_key(device.as_bytes(), PARTITIONS).0 as usize
}

pub(super) fn alarm_list() -> Call {
    Call::new(Method::GET, &["hub", "alarms"]).query("state", "all")
}

pub(super) fn time_of(value: &Value) -> Option<u64> {
    parse_time(value.as_str()?).ok()
}

impl Message {
    /// `None` for a message that this scenario hasn't sent.
    fn parse(device: &str, enqueued_ms: u64, body: &[u8]) -> Option<Message> {
        let body: Value = serde_json::from_slice(body).ok()?;
        Some(Message {
            device: device.to_owned(),
            number: body["n"].as_u64()?,
            enqueued_ms,
            component: body["component"].as_str().unwrap_or_default().to_owned(),
            reading: Reading::of(&body),
        })
    }
}

impl Alarm {
    fn parse(alarm: &Value) -> Outcome<Alarm> {
        let invalid = || format!("this is no alarm: {alarm}");
        let text = |name: &str| alarm[name].as_str().map(str::to_owned).ok_or_else(invalid);
        let incident = Incident {
            since_ms: time_of(&alarm["since"]).ok_or_else(invalid)?,
            measured_ms: time_of(&alarm["measuredAt"]),
            raised_ms: time_of(&alarm["raisedAt"]).ok_or_else(invalid)?,
            cleared_ms: time_of(&alarm["clearedAt"]),
        };
        let acknowledged_ms = time_of(&alarm["acknowledgedAt"]);
        Ok(Alarm {
            id: text("id")?,
            device: text("deviceId")?,
            series: text("series").unwrap_or_default(),
            rule: text("rule")?,
            incident,
            acknowledged_ms,
        })
    }

    /// One event for each of its changes.
    pub(super) fn events(&self) -> impl Iterator<Item = Event> {
        let Incident { raised_ms, cleared_ms, .. } = self.incident;
        let changes =
            [(RAISED, Some(raised_ms)), (ACKNOWLEDGED, self.acknowledged_ms), (CLEARED, cleared_ms)];
        changes.into_iter().filter_map(move |(change, at_ms)| Some((self.id.clone(), change, at_ms?)))
    }
}

impl Partition {
    fn add(&mut self, record: &ReceivedRecord) -> Outcome<()> {
        match record.source() {
            "Telemetry" => {
                let device = record.device_id().unwrap_or_default();
                self.messages.extend(Message::parse(device, record.enqueued.0, &record.body));
            }
            "alarmEvents" => {
                let alarm = Alarm::parse(&serde_json::from_slice::<Value>(&record.body)?)?;
                let event = alarm.events().find(|event| record.property("opType") == Some(event.1));
                let event = event.ok_or_else(|| format!("an event reports no change of {alarm:?}"))?;
                if alarm.rule == MARKER_RULE && event.1 == CLEARED && self.end_ms == 0 {
                    self.end_ms = event.2;
                }
                self.events.push(event);
            }
            _ => {}
        }
        Ok(())
    }
}

/// `markers` are in the order of their partitions. The histories of `sampled` are read.
pub(super) async fn collect(
    stage: &Stage,
    markers: &[String],
    sampled: &[String],
) -> Outcome<Vec<Partition>> {
    let (client, mut asker) = (connect(&stage.doors.context).await?, stage.asker()?);
    let mut partitions = Vec::new();
    for marker in markers {
        partitions.push(read_log(&client, marker).await?);
    }
    for alarm in read_alarms(&mut asker).await? {
        partitions[partition_of(&alarm.device)].alarms.push(alarm);
    }
    for device in sampled {
        let history =
            insist(&mut asker, Call::new(Method::GET, &["hub", "devices", device, "history"])).await?;
        let parse =
            |row: &Value| Message::parse(device, time_of(&row["time"])?, row["body"].as_str()?.as_bytes());
        let rows: Option<Vec<Message>> =
            history["rows"].as_array().and_then(|rows| rows.iter().map(parse).collect());
        let rows = rows.ok_or_else(|| format!("this is no history of {device}: {history}"))?;
        partitions[partition_of(device)].histories.insert(device.clone(), rows);
    }
    Ok(partitions)
}

/// Reads a marker's partition until it has the event of the marker's last message.
async fn read_log(client: &Client, marker: &str) -> Outcome<Partition> {
    let number = partition_of(marker);
    loop {
        let mut records: Vec<ReceivedRecord> = Vec::new();
        let end = ends(client).await?[number];
        read_all(client, PartitionId(number as u32), end, |read| records.extend_from_slice(read)).await?;
        let mut partition = Partition { marker: marker.to_owned(), ..Partition::default() };
        records.iter().try_for_each(|record| partition.add(record))?;
        if partition.end_ms > 0 {
            return Ok(partition);
        }
        sleep(3 * POLL_INTERVAL).await;
    }
}

async fn read_alarms(asker: &mut Asker) -> Outcome<Vec<Alarm>> {
    let first = alarm_list().query("limit", "200");
    let (mut call, mut alarms) = (first.clone(), Vec::new());
    loop {
        let page = insist(asker, call.clone()).await?;
        if page["missingPartitions"].as_array().is_some_and(|missing| !missing.is_empty()) {
            sleep(POLL_INTERVAL).await;
            continue;
        }
        for alarm in page["alarms"].as_array().into_iter().flatten() {
            alarms.push(Alarm::parse(alarm)?);
        }
        let Some(next) = page["next"].as_str() else { return Ok(alarms) };
        call = first.clone().query("after", next);
    }
}
