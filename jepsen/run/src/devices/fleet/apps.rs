//! The scenario of function apps that are redeployed, deleted and created again while records wait (P15).
//!
//! Each app counts the records of one partition in its state, and reports to a twin in that partition. So the count, the twin and
//! the checkpoint change together. Without state, each version counts from another number, which shows whose state it has.
//!
//! Checked after each round of changes, when the app's checkpoint has passed the last record:
//! 1. The app has counted every record once, although another app wants the same consumer group.
//! 2. A new version has kept the state and the checkpoint, and a new app has neither from the deleted app.
//!
//! Not here: rollbacks, timers, dead letters and Durable instances.

use std::cell::Cell;
use std::time::{Duration, Instant};

use fleetline_cli::{Call, Hub, Rest, deploy};
use fleetline_client::{Client, PartitionId, Producer, Record};
use futures::future::try_join_all;
use http::Method;
use tokio::task::block_in_place;
use tokio::time::sleep;

use super::retry::until_ok;
use super::{
    Findings, GRACE, NODES, Outcome, PARTITIONS, POLL_INTERVAL, Stage, insist, partition_of_kill, wait_for,
};
use crate::devices::functions::{Counter, count_in};
use crate::devices::{Asker, create};
use crate::load::{device_of, producer};
use crate::read_back::connect;

/// The first two apps generate the same group name, and the other two name the same group.
const APPS: [Counter; 4] = [
    Counter { app: "plant", function: "east-count", group: None },
    Counter { app: "plant-east", function: "count", group: None },
    Counter { app: "left", function: "count", group: Some("shared") },
    Counter { app: "right", function: "count", group: Some("shared") },
];
/// Each app goes through these changes in turn.
const CHANGES: [Change; 3] = [Change::Recreate, Change::Redeploy, Change::RedeployDisabled];
/// The records that arrive between the two steps of a change.
const BACKLOG: u64 = 5;
/// The distance between the initial counts of two rounds. It exceeds the number of records.
const INITIAL_STEP: u64 = 1_000_000;

#[derive(Clone, Copy, Debug)]
enum Change {
    Recreate,
    Redeploy,
    RedeployDisabled,
}

/// The partition of the records. Its leader is killed most often.
fn partition() -> PartitionId {
    PartitionId(partition_of_kill(0))
}

/// The records that were sent so far.
#[derive(Default)]
struct Sent {
    acknowledged: Cell<u64>,
    /// Includes those with an unknown outcome.
    attempted: Cell<u64>,
    /// The offset after the last acknowledged record.
    end: Cell<u64>,
}

impl Sent {
    /// Sends records until `work` is done, and waits for the outcome of the last record.
    async fn send_during<T>(&self, producer: &Producer, work: impl Future<Output = T>) -> T {
        let device = device_of(partition(), PARTITIONS, "sensor");
        let is_done = Cell::new(false);
        let send = async {
            while !is_done.get() {
                self.attempted.set(self.attempted.get() + 1);
                if let Ok(position) = producer.send_wait(Record::new(&device, "{}")).await {
                    self.acknowledged.set(self.acknowledged.get() + 1);
                    self.end.set(position.offset.0 + 1);
                }
                sleep(POLL_INTERVAL).await;
            }
        };
        let work = async {
            let outcome = work.await;
            is_done.set(true);
            outcome
        };
        tokio::join!(work, send).0
    }

    async fn wait_for_backlog(&self) {
        let goal = self.acknowledged.get() + BACKLOG;
        while self.acknowledged.get() < goal {
            sleep(POLL_INTERVAL).await;
        }
    }
}

struct App {
    names: Counter,
    /// The node that gets all changes of this app. No request is abandoned, so none takes effect after a later request.
    node: Hub,
    asker: Asker,
    /// The round in which the app was last created.
    created: u64,
}

impl App {
    fn device(&self) -> String {
        device_of(partition(), PARTITIONS, &format!("{}-{}", self.names.app, self.created))
    }

    /// Makes a change, and waits until the app has reported a count since its creation.
    async fn change(&mut self, change: Change, round: u64, sent: &Sent) -> Outcome<()> {
        eprintln!("round {round}: {change:?} {}", self.names.app);
        match change {
            Change::Recreate => {
                let call = Call::new(Method::DELETE, &["functions", "apps", self.names.app])
                    .hub_waits(GRACE)
                    .confirmed()?;
                until_ok(async || Rest::new(self.node.clone()).find(call.clone()).await).await;
                self.created = round;
                let device = self.device();
                create(&mut self.asker, &device).await;
                sent.wait_for_backlog().await;
                self.deploy(round).await?;
                let has_count = |twin: &serde_json::Value| count_in(twin, partition()).is_some();
                wait_for(&mut self.asker, &["twins", &device], has_count).await?;
            }
            Change::Redeploy => {
                self.deploy(round).await?;
                sent.wait_for_backlog().await;
            }
            Change::RedeployDisabled => {
                self.switch("disable").await;
                sent.wait_for_backlog().await;
                self.deploy(round).await?;
                self.switch("enable").await;
            }
        }
        Ok(())
    }

    async fn switch(&self, action: &str) {
        let path = ["functions", "apps", self.names.app, "functions", self.names.function, action];
        let call = Call::new(Method::POST, &path).hub_waits(GRACE);
        until_ok(async || Rest::new(self.node.clone()).call(call.clone()).await).await;
    }

    async fn deploy(&self, round: u64) -> Outcome<()> {
        let folder = tempfile::tempdir()?;
        self.names
            .write(folder.path(), &self.device(), round * INITIAL_STEP)
            .map_err(|error| error.to_string())?;
        let refusal = until_ok(async || {
            let mut rest = Rest::new(self.node.clone());
            match deploy(&mut rest, self.names.app, folder.path(), false, &[], |_| ()).await {
                Err(error) if error.to_string().contains("WebAssembly runtime is missing") => Ok(Some(error)),
                outcome => outcome.map(|_| None),
            }
        })
        .await;
        refusal.map_or(Ok(()), |error| Err(error.into()))
    }

    /// The app has reported a count, so it reads with the plain group unless its private group has a checkpoint.
    async fn checkpoint(&self, client: &Client) -> u64 {
        let Counter { app, function, group } = self.names;
        let plain = group.map_or_else(|| format!("$fn-{app}-{function}"), str::to_owned);
        for group in [format!("$fn-{app}/{function}/{plain}"), plain] {
            let found = until_ok(async || client.admin().checkpoint(partition(), &group).await).await;
            if let Some(next) = found.next {
                return next.0;
            }
        }
        0
    }

    async fn check(&mut self, client: &Client, sent: &Sent, findings: &mut Findings) -> Outcome<()> {
        while self.checkpoint(client).await < sent.end.get() {
            sleep(POLL_INTERVAL).await;
        }
        let call = Call::new(Method::GET, &["twins", &self.device()]);
        let count = count_in(&insist(&mut self.asker, call).await?, partition()).unwrap_or(0);
        let (app, created) = (self.names.app, self.created);
        let (origin, records) = (count / INITIAL_STEP, count % INITIAL_STEP);
        findings.require(origin == created, || {
            format!("{app} was created in round {created}, but its state began in round {origin}")
        });
        let stored = sent.acknowledged.get()..=sent.attempted.get();
        findings.require(stored.contains(&records), || {
            format!("{app} has counted {records} records, but there are {stored:?}")
        });
        Ok(())
    }
}

async fn run_rounds(stage: &Stage) -> Outcome<Findings> {
    let client = connect(&stage.doors.context).await?;
    let producer = producer(&client)?;
    let mut apps = Vec::new();
    for (index, names) in APPS.into_iter().enumerate() {
        let asker = stage.asker()?;
        apps.push(App { names, node: asker.hubs[index % NODES].clone(), asker, created: 0 });
    }
    let (sent, mut findings) = (Sent::default(), Findings::default());
    let end = Instant::now() + Duration::from_secs(stage.options.seconds.into());
    let mut round = 0;
    while findings.violations.is_empty() && (round <= CHANGES.len() || Instant::now() < end) {
        let changes = apps.iter_mut().enumerate().map(|(index, app)| {
            let change = if round == 0 { Change::Recreate } else { CHANGES[(round + index) % CHANGES.len()] };
            app.change(change, round as u64, &sent)
        });
        sent.send_during(&producer, try_join_all(changes)).await?;
        for app in &mut apps {
            app.check(&client, &sent, &mut findings).await?;
        }
        round += 1;
    }
    findings.add("rounds", round);
    findings.add("records", sent.acknowledged.get() as usize);
    Ok(findings)
}

pub(super) async fn run(stage: &Stage) -> Outcome<Findings> {
    // The apps would also count the records of other scenarios, so they get their own hub.
    let stage = block_in_place(|| Stage::start(stage.options.clone()))?;
    let mut findings = Findings::default();
    let found = stage.while_killing(&mut findings, Box::pin(run_rounds(&stage))).await?;
    findings.counts.extend(found.counts);
    findings.violations.extend(found.violations);
    Ok(findings)
}
