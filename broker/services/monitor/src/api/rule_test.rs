//! `POST /hub/alarm-rules/test`: runs the evaluator with one unsaved rule over stored messages, and discards its changes.
//!
//! A trial uses today's tags and twins. It knows no outages, and only the devices that have sent in its period.
//!
//! Invariant: its messages, bytes, memory and time are limited, and the response says whether a limit has ended it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use fleetline_access::{Action, Resource};
use fleetline_hub::cluster::Cluster;
use fleetline_hub::devices::hub::AskError;
use fleetline_hub::http::rest::{RestError, RestRequest, RestResult, from_json, json_response};
use fleetline_hub::memory_pool::Purpose;
use fleetline_hub::stream::ReadFrom;
use fleetline_hub::viewer::Viewer;
use fleetline_iothub::names::check_device_id;
use fleetline_runtime::page::Page;
use fleetline_settings::definitions::alarm_rules::{ALARM_RULES, AlarmRule};
use fleetline_types::{PartitionId, TimestampMs};
use http::StatusCode;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::sync::Semaphore;
use tokio::task::coop::consume_budget;
use tokio::time::{Instant, timeout_at};

use super::lists::{parse_since, partitions_of};
use super::rules::warnings;
use crate::alarm::Alarm;
use crate::alarm_filter::{Selection, States};
use crate::calls::partition_of;
use crate::evaluator::{Evaluator, Ledger, Limits};
use crate::rules::{Count, Reach, Rules};
use crate::sources::{self, LOOKUPS_MAX, PAGE_BYTES, Sent};
use crate::timeline::Timeline;
use crate::topics;

const BODY_BYTES_MAX: usize = 64 << 10;
/// The limits of a whole trial. Its partitions get equal shares of the messages and the bytes.
const MESSAGES_MAX: u64 = 200_000;
const BYTES_MAX: u64 = 256 << 20;
const TIME_MAX: Duration = Duration::from_secs(20);
/// A trial gets this fraction of the memory of the node's monitors.
const MEMORY_DIVISOR: usize = 4;
/// The alarms in a response.
const ALARMS_MAX: usize = 100;
/// The name of the rule in errors and alarms.
const NAME: &str = "rule";

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct Question {
    rule: Value,
    since: Option<String>,
    device_id: Option<String>,
}

struct Trial<'a> {
    cluster: &'a dyn Cluster,
    rules: BTreeMap<String, AlarmRule>,
    since_ms: u64,
    device: Option<String>,
    viewer: Viewer,
    /// The number of partitions that share the limits.
    shares: u64,
    selection: Selection,
    alarms: Vec<Alarm>,
    total: u64,
    messages: u64,
    count: Count,
    is_complete: bool,
}

pub(super) async fn run(cluster: &dyn Cluster, turns: &Semaphore, mut request: RestRequest) -> RestResult {
    let body = request.read_body(BODY_BYTES_MAX).await?;
    let question: Question =
        from_json(&body).map_err(|error| RestError::invalid(format!("the body is invalid: {error}")))?;
    let rules = parse_rule(question.rule)?;
    let has_decoder = rules.values().any(|rule| rule.decode.is_some());
    if has_decoder && !Viewer::of(&request.principal).sees_secrets() {
        // Secrets can't be hidden in an encoded body.
        return Err(RestError::unauthorized());
    }
    let since_ms = parse_since(question.since.as_deref().unwrap_or("1h"), request.hub().now_ms())?;
    if let Some(id) = &question.device_id {
        check_device_id(id).map_err(|error| RestError::invalid(format!("deviceId: {error}")))?;
        let devices = cluster.devices();
        if sources::look_up(&*devices, partition_of(&*devices, id), id).await?.is_none() {
            return Err(RestError::not_found(format!("device {id} does not exist")));
        }
    }
    let _turn =
        turns.try_acquire().map_err(|_| RestError::too_many_requests("this node is trying another rule"))?;
    let rule = rules.get(NAME).cloned().unwrap_or_default();
    let mut partitions = partitions_of(cluster, question.device_id.as_deref());
    let may_read_topics =
        question.device_id.is_none() && request.principal.may(Action::ListenMqtt, Resource::Hub);
    if !rule.topic.is_empty() {
        if question.device_id.is_some() {
            return Err(RestError::invalid("deviceId: a rule with topic reads no device"));
        }
        if !may_read_topics {
            return Err(RestError::unauthorized());
        }
        partitions.clear();
    }
    partitions
        .extend(topics::partitions(cluster).filter(|_| may_read_topics && rule.topic_filter().is_some()));
    let mut trial = Trial {
        cluster,
        rules,
        since_ms,
        device: question.device_id,
        viewer: Viewer::of(&request.principal),
        shares: partitions.len().max(1) as u64,
        selection: Selection { states: States::All, limit: ALARMS_MAX, ..Selection::default() },
        alarms: Vec::new(),
        total: 0,
        messages: 0,
        count: Count::default(),
        is_complete: true,
    };
    let deadline = Instant::now() + TIME_MAX;
    let mut missing = Vec::new();
    for partition in partitions {
        if Instant::now() >= deadline
            || !matches!(timeout_at(deadline, trial.read(partition)).await, Ok(Ok(())))
        {
            missing.push(partition.0);
        }
    }
    let unsaved = |alarm: &Alarm| {
        let mut json = alarm.to_json();
        json["id"] = Value::Null;
        json
    };
    let alarms: Vec<Value> = trial.alarms.iter().map(unsaved).collect();
    let body = json!({
        "alarms": alarms,
        "total": trial.total,
        "messages": trial.messages,
        "skipped": trial.count.skipped,
        "warnings": warnings(&rule, trial.count),
        "isComplete": trial.is_complete && missing.is_empty(),
        "missingPartitions": missing,
    });
    Ok(json_response(StatusCode::OK, &body))
}

/// Validates a rule as the setting does.
fn parse_rule(rule: Value) -> Result<BTreeMap<String, AlarmRule>, RestError> {
    let mut rules = Value::Object([(NAME.to_owned(), rule)].into_iter().collect());
    ALARM_RULES.parse_texts(&mut rules);
    let problems: Vec<String> =
        ALARM_RULES.new_problems(&rules, &Value::Null).iter().map(ToString::to_string).collect();
    if !problems.is_empty() {
        return Err(RestError::invalid(problems.join("; ")));
    }
    serde_json::from_value(ALARM_RULES.to_stored(rules, &Value::Null))
        .map_err(|error| RestError::invalid(error.to_string()))
}

impl Trial<'_> {
    /// Evaluates a partition up to its present end, or until its share is used.
    async fn read(&mut self, partition: PartitionId) -> Result<(), AskError> {
        let (hub, devices) = (self.cluster.hub(), self.cluster.devices());
        let pool = devices.memory_pool();
        let limits = Limits {
            bytes_max: pool.account(Purpose::Monitors).limit() / MEMORY_DIVISOR,
            reserved_bytes: 0,
            cleared_bytes_max: usize::MAX,
            parse_bytes_max: pool.parse_limit(),
            has_documents: true,
        };
        let reach = if partition.is_of_devices() { Reach::Devices } else { Reach::Topics };
        let rules = Rules::new(&self.rules, &BTreeMap::new(), 0, reach);
        let mut evaluator = Evaluator::new(rules, Timeline::default(), Ledger::new(partition, 0), limits);
        let now_ms = devices.now_ms();
        let end = hub.resolve(partition, ReadFrom::Latest).await?;
        let mut next = hub.resolve(partition, ReadFrom::Time(TimestampMs(self.since_ms))).await?;
        let (mut messages, mut bytes) = (0, 0);
        let mut known: BTreeSet<Arc<str>> = BTreeSet::new();
        let mut is_complete = true;
        while next < end {
            if messages >= MESSAGES_MAX / self.shares
                || bytes >= BYTES_MAX / self.shares
                || evaluator.shortage().is_some()
            {
                is_complete = false;
                break;
            }
            let page = Page::read(&*hub, partition, next, PAGE_BYTES, Duration::from_secs(1)).await?;
            let mut sent = match reach {
                Reach::Topics => sources::topic_messages(&page, |topic| evaluator.rules().read_topic(topic)),
                _ => sources::messages(&page),
            };
            sent.retain(|sent| self.device.as_deref().is_none_or(|device| device == sent.device()));
            let new = if reach == Reach::Topics { Vec::new() } else { new_senders(&sent, &mut known) };
            for ids in new.chunks(LOOKUPS_MAX) {
                let views = sources::look_up_all(&*devices, partition, ids).await?;
                for (id, view) in ids.iter().zip(views) {
                    let facts = view.map(|view| evaluator.rules().trial_facts(view, self.viewer));
                    let at_ms = sent.first().map_or(now_ms, |first| first.message.enqueued.0);
                    evaluator.set_facts(id, facts, at_ms);
                    finish(&mut evaluator, |evaluator| evaluator.apply_facts(id, at_ms));
                }
            }
            for sent in &mut sent {
                self.viewer.redact(&mut sent.message.record);
                let (id, at_ms) = (sent.device(), sent.message.enqueued.0);
                advance(&mut evaluator, at_ms);
                if let Some(mut progress) = evaluator.read(id, &sent.message) {
                    finish(&mut evaluator, |evaluator| evaluator.on_message(id, at_ms, &mut progress));
                }
                consume_budget().await;
            }
            messages += sent.len() as u64;
            bytes += page.batches.iter().map(|stored| stored.batch.len() as u64).sum::<u64>();
            if page.next <= next {
                break;
            }
            next = page.next;
        }
        if is_complete {
            advance(&mut evaluator, now_ms);
        }
        let (alarms, total) = self.selection.page(evaluator.ledger().all());
        self.alarms = self.selection.page(self.alarms.iter().chain(&alarms)).0;
        self.total += total;
        self.messages += messages;
        for count in evaluator.counts().values() {
            self.count.evaluated += count.evaluated;
            self.count.skipped += count.skipped;
        }
        self.is_complete &= is_complete && evaluator.shortage().is_none();
        Ok(())
    }
}

fn new_senders(sent: &[Sent], known: &mut BTreeSet<Arc<str>>) -> Vec<Arc<str>> {
    let mut new = Vec::new();
    for sent in sent {
        if !known.contains(sent.device()) {
            let id: Arc<str> = sent.device().into();
            known.insert(id.clone());
            new.push(id);
        }
    }
    new
}

/// Repeats a step until it is done, and discards its changes.
fn finish(evaluator: &mut Evaluator, mut step: impl FnMut(&mut Evaluator) -> bool) {
    while !step(evaluator) {
        evaluator.take_changes();
    }
}

/// Fires each timer right after its deadline. No gap counts as an outage.
fn advance(evaluator: &mut Evaluator, to_ms: u64) {
    loop {
        let step_ms = evaluator.next_wake_ms().map_or(to_ms, |wake_ms| to_ms.min(wake_ms.saturating_add(1)));
        evaluator.timeline.has_heartbeat = false;
        evaluator.advance(step_ms);
        for id in evaluator.due(usize::MAX) {
            finish(evaluator, |evaluator| evaluator.fire(&id));
        }
        evaluator.take_changes();
        if step_ms == to_ms || evaluator.shortage().is_some() {
            return;
        }
    }
}
