//! The scenario of stored alarms. Devices follow scripts, round by round, while an operator acknowledges alarms.
//!
//! ```text
//! round   0 1 2 3 4        5                 6   7 8
//! faults  killed leaders       no node runs      killed leaders
//! ```
//!
//! One more device in each partition, its *marker*, fixes the times that a client can't know. Its first alarm shows that the
//! rules are in force. It is silent after the outage, so its silence alarm shows when the monitor has resumed. Its last message
//! clears the first alarm, and everything before that message is then checked.
//!
//! Not here: the messages (`scripts`), the rules (`model`), reading the results (`evidence`), and comparing them (`checker`).

mod checker;
mod evidence;
mod model;
mod scripts;

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::{Duration, SystemTime};

use fleetline_cli::Call;
use fleetline_iothub::time::format_time;
use futures::future::{try_join, try_join_all};
use http::{HeaderName, Method, StatusCode};
use serde_json::{Value, json};
use tokio::task::block_in_place;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use self::checker::Run;
use self::evidence::{MARKER_RULE, alarm_list, partition_of, time_of};
use self::model::{CLOCK_DELAY_MS, GAP_MS_MAX, Rules};
use self::scripts::{Buffer, ROUNDS, SCRIPTS};
use super::{Findings, GRACE, NODES, Outcome, PARTITIONS, POLL_INTERVAL, Stage, insist};
use crate::devices::{Answer, Asker};

/// The age of a buffer's first reading.
const BUFFER_AGE_MS: u64 = 6 * 60 * 60 * 1000;
/// The connections that the devices share.
const CONNECTIONS: usize = 64;
/// A shorter round would make a silence of every failover.
const HALF_ROUND_SECONDS_MIN: u64 = 3;
/// The shortest time that a monitor must take for an outage.
const OUTAGE: Duration = Duration::from_millis(GAP_MS_MAX + CLOCK_DELAY_MS + 1000);
const ACKNOWLEDGEMENTS_PER_ROUND: u32 = 20;
/// The devices whose histories are read.
const HISTORIES: usize = 2 * SCRIPTS.len();

fn now_ms() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64
}

/// A connection that sends for several devices, as a gateway does.
struct Sender {
    asker: Asker,
    attempts: u64,
    /// The device and the number of each acknowledged message, with the time of the acknowledgement.
    acknowledged: Vec<((String, u64), u64)>,
}

impl Sender {
    /// Sends until a message is acknowledged. Each attempt has its own number.
    async fn send(&mut self, device: &str, mut body: Value) -> Outcome<()> {
        loop {
            self.attempts += 1;
            body["n"] = self.attempts.into();
            let mut call = Call::new(Method::POST, &["devices", device, "messages", "events"]).json(&body);
            if let Some(component) = body["component"].as_str() {
                call = call.header(HeaderName::from_static("dt-subject"), component)?;
            }
            if let Some(created_ms) = body["createdMs"].as_u64() {
                call = call
                    .header(HeaderName::from_static("iothub-creation-time-utc"), &format_time(created_ms))?;
            }
            match self.asker.ask(call).await {
                Answer::Done(_) => break,
                Answer::Refused(status)
                    if status.is_client_error() && status != StatusCode::TOO_MANY_REQUESTS =>
                {
                    return Err(format!("the hub answered {status} to {device}").into());
                }
                Answer::Refused(_) | Answer::Unknown => sleep(POLL_INTERVAL).await,
            }
        }
        self.acknowledged.push(((device.to_owned(), self.attempts), now_ms()));
        Ok(())
    }
}

struct Operator {
    asker: Asker,
    /// The alarms that it has acknowledged, each with the time that the hub has answered.
    acknowledged: BTreeMap<String, u64>,
}

impl Operator {
    /// Acknowledges some alarms, spread over this time.
    async fn work(&mut self, time: Duration) -> Outcome<()> {
        let limit = ACKNOWLEDGEMENTS_PER_ROUND.to_string();
        let page =
            insist(&mut self.asker, alarm_list().query("acknowledged", "false").query("limit", &limit))
                .await?;
        for id in page["alarms"].as_array().into_iter().flatten().filter_map(|alarm| alarm["id"].as_str()) {
            let call =
                Call::new(Method::POST, &["hub", "alarms", id, "ack"]).json(&json!({ "note": "seen" }));
            let alarm = insist(&mut self.asker, call).await?;
            let at_ms =
                time_of(&alarm["acknowledgedAt"]).ok_or_else(|| format!("not acknowledged: {alarm}"))?;
            self.acknowledged.entry(id.to_owned()).or_insert(at_ms);
            sleep(time / ACKNOWLEDGEMENTS_PER_ROUND).await;
        }
        Ok(())
    }
}

struct Clients {
    ids: Vec<String>,
    /// By partition.
    markers: Vec<String>,
    round: Duration,
    buffer: Buffer,
    senders: Vec<Sender>,
    operator: Operator,
}

impl Clients {
    fn create(stage: &Stage, round: Duration) -> Outcome<Clients> {
        let ids = stage.create("watched", stage.options.devices)?;
        let candidates = stage.create("marker", 10 * PARTITIONS)?;
        let marker = |partition| candidates.iter().find(|id| partition_of(id) == partition).cloned();
        let markers: Option<Vec<String>> = (0..PARTITIONS as usize).map(marker).collect();
        let mut senders = Vec::new();
        for number in 0..CONNECTIONS {
            senders.push(Sender {
                asker: Asker::new(&stage.doors, None, number)?,
                attempts: 0,
                acknowledged: Vec::new(),
            });
        }
        let operator = Operator { asker: stage.asker()?, acknowledged: BTreeMap::new() };
        let buffer = Buffer { first_ms: now_ms() - BUFFER_AGE_MS, step_ms: round.as_millis() as u64 / 2 };
        Ok(Clients {
            ids,
            markers: markers.ok_or("a partition has no marker")?,
            round,
            buffer,
            senders,
            operator,
        })
    }

    /// Saves the rules, and waits until every partition evaluates them.
    async fn begin(&mut self, rules: &Rules) -> Outcome<()> {
        let mut setting = rules.setting();
        setting[MARKER_RULE] = json!({ "when": "$body.marker = 'running'" });
        let call =
            Call::new(Method::PUT, &["hub", "settings", "alarm-rules"]).json(&setting).if_match("*")?;
        insist(&mut self.operator.asker, call).await?;
        let raised = alarm_list().query("rule", MARKER_RULE);
        while insist(&mut self.operator.asker, raised.clone()).await?["total"].as_u64()
            < Some(PARTITIONS.into())
        {
            self.mark("running").await?;
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    async fn mark(&mut self, text: &str) -> Outcome<()> {
        for marker in &self.markers {
            self.senders[0].send(marker, json!({ "marker": text })).await?;
        }
        Ok(())
    }

    /// The devices take turns evenly in each round.
    async fn play(&mut self, rounds: Range<usize>) -> Outcome<()> {
        let (ids, length, buffer) = (&self.ids, self.round, self.buffer);
        for round in rounds {
            eprintln!("  round {round}");
            let begun = Instant::now();
            let sending = self.senders.iter_mut().enumerate().map(|(first, sender)| async move {
                for number in (first..ids.len()).step_by(CONNECTIONS) {
                    sleep_until(begun + length.mul_f64(number as f64 / ids.len() as f64)).await;
                    for body in scripts::bodies(SCRIPTS[number % SCRIPTS.len()], round, buffer) {
                        sender.send(&ids[number], body).await?;
                    }
                }
                Outcome::Ok(())
            });
            try_join(try_join_all(sending), self.operator.work(length / 2)).await?;
            sleep_until(begun + length).await;
        }
        Ok(())
    }
}

/// Kills all nodes, and starts them again. Returns a time in which no node has run.
fn interrupt_hub(stage: &Stage) -> Outcome<Range<u64>> {
    eprintln!("  outage");
    let mut cluster = stage.cluster.lock();
    (0..NODES).try_for_each(|place| cluster.node(place).kill())?;
    let killed_ms = now_ms();
    std::thread::sleep(OUTAGE);
    let started_ms = now_ms();
    (0..NODES).try_for_each(|place| cluster.node(place).start(&[]))?;
    (0..NODES).try_for_each(|place| cluster.node(place).wait_ready())?;
    Ok(killed_ms..started_ms)
}

async fn in_time<T>(work: impl Future<Output = Outcome<T>>) -> Outcome<T> {
    timeout(GRACE, work).await.map_err(|_| "the hub is stuck, or too slow for a verdict")?
}

pub(super) async fn run(stage: &Stage) -> Outcome<Findings> {
    let half_round = scripts::busiest_round(stage.options.devices)
        .div_ceil(2 * stage.options.rate)
        .max(HALF_ROUND_SECONDS_MIN);
    let rules = Rules::new(half_round * 1000);
    let mut clients = Clients::create(stage, Duration::from_secs(2 * half_round))?;
    let mut findings = Findings::default();

    in_time(clients.begin(&rules)).await?;
    stage.while_killing(&mut findings, clients.play(0..5)).await?;
    in_time(clients.play(5..6)).await?;
    in_time(clients.mark("running")).await?;
    let down = block_in_place(|| interrupt_hub(stage))?;
    in_time(clients.play(6..7)).await?;
    stage.while_killing(&mut findings, clients.play(7..ROUNDS)).await?;
    in_time(clients.mark("over")).await?;

    let Clients { ids, markers, senders, operator, .. } = clients;
    let partitions = in_time(evidence::collect(stage, &markers, &ids[..HISTORIES])).await?;
    let sent = senders.into_iter().flat_map(|sender| sender.acknowledged).collect();
    let run = Run { rules, down, sent, acknowledgements: operator.acknowledged, partitions };
    run.check(&mut findings);
    findings.counts.insert("devices", ids.len());
    Ok(findings)
}
