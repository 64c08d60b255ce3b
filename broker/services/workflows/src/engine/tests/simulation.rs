//! A seeded simulation: random workflows run through failovers, crashes, lost and late commits, full disks, clock jumps
//! and the pause after a restore. At the end, the stored runs must explain everything that the outside world has seen.
//!
//! `WORKFLOW_SEEDS=150` runs more seeds. Not simulated: Raft and the disk, which `jepsen/sim` covers.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use fleetline_hub::devices::runs::Runs;
use fleetline_hub::memory::Fate;
use fleetline_hub::outbound::PAUSED_SETTING;
use fleetline_hub::stream::HubError;
use fleetline_runs::{RunId, RunStatus};
use fleetline_runtime::leader::leader_of;
use fleetline_types::PartitionId;
use fleetline_workflow::Status;
use futures::future::join_all;
use serde_json::{Value as Json, json};
use tokio::time::sleep;

use super::kit::*;
use crate::engine::limits::Limits;
use crate::engine::planted_bugs::{Bug, PLANTED};

/// The number of records, and of requests.
const INPUTS: u64 = 12;
const SEEDS: u64 = 6;
const FAULTS: u64 = 50;
const WORKFLOWS: [&str; 5] = ["record", "request", "tick", "child", "stateless"];

/// A linear congruential generator, so that no update of a library changes what a seed means.
struct Random(u64);

impl Random {
    fn below(&mut self, limit: u64) -> u64 {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) % limit
    }

    fn action(&mut self) -> Json {
        match self.below(6) {
            0 => http(self.below(400)),
            1 => {
                let mut call = http(self.below(400));
                call["inputs"]["retryPolicy"] = json!({"type": "none"});
                call
            }
            2 => wait(1 + self.below(15)),
            3 => child("child"),
            4 => for_each(2, &format!("inner{}", self.below(1 << 30)), http(self.below(200))),
            _ => emit("@guid()"),
        }
    }

    fn workflow(&mut self, trigger: Json) -> Json {
        let trigger = if self.below(3) == 0 { limited(trigger, 2, 50) } else { trigger };
        chain(trigger, (0..4).map(|_| self.action()))
    }
}

fn ensure(holds: bool, violation: &str) -> Result<(), String> {
    if holds { Ok(()) } else { Err(violation.to_owned()) }
}

/// Returns a trace of the outside world's calls, or the first violation.
fn simulate(seed: u64, bug: Option<Bug>) -> Result<Vec<String>, String> {
    PLANTED.set(bug);
    let mut builder = tokio::runtime::Builder::new_current_thread();
    // This decides the order in which a `watch` wakes its waiters.
    #[cfg(tokio_unstable)]
    builder.rng_seed(tokio::runtime::RngSeed::from_bytes(&seed.to_le_bytes()));
    let runtime = builder.enable_time().start_paused(true).build().unwrap();
    let mut random = Random(seed);
    let result = runtime.block_on(async {
        let world = new_world(&mut random).await;
        let acknowledged = disturb(&world, &mut random).await?;
        settle(&world, &mut random, acknowledged).await
    });
    PLANTED.set(None);
    result
}

async fn new_world(random: &mut Random) -> World {
    let workflows = [
        ("record", random.workflow(telemetry())),
        ("request", random.workflow(request())),
        ("tick", chain(schedule("Recurrence", 1), [])),
        ("child", chain(request(), [wait(1 + random.below(4)), respond("done")])),
        ("stateless", chain(telemetry(), [emit("stateless-@{triggerBody()['body']}")])),
    ];
    let limits = if random.below(3) == 0 {
        Limits { memory_bytes: 100 << 10, ..Limits::DEFAULT }
    } else {
        Limits::DEFAULT
    };
    let world = World::new(2, limits, &workflows).await;
    *world.hub.asks.delay_max.lock() = Duration::from_millis(60);
    *world.hub.questions.delay_max.lock() = Duration::from_millis(4);
    world
}

/// Sends the inputs during faults, and leaves the hub paused. Returns the acknowledged runs.
async fn disturb(world: &World, random: &mut Random) -> Result<BTreeSet<RunId>, String> {
    let inputs = join_all((0..INPUTS).map(|number| input(world, number, random.below(10_000))));
    let (acknowledged, ()) = futures::future::join(inputs, faults(world, random)).await;
    world.hub.asks.clear();
    pause(world).await?;
    world.enable("tick", false, None).await;
    pass(1).await;
    Ok(acknowledged.into_iter().flatten().collect())
}

/// Lets all runs end, and checks them.
async fn settle(
    world: &World,
    random: &mut Random,
    acknowledged: BTreeSet<RunId>,
) -> Result<Vec<String>, String> {
    world.hub.put(PAUSED_SETTING, "");
    while world.hub.asks.deliver_stray(0) {}
    for _ in 0..30 {
        pass(20).await;
        if world.handle.status().await.workflows.values().all(|status| status.live + status.lag == 0) {
            break;
        }
    }
    check(world, acknowledged).await?;
    outlive_version(world, random).await?;
    Ok(world.outside.calls.lock().iter().map(|(run, call)| format!("{run} {}", call.inputs)).collect())
}

/// Sends a record and a request. A request with a key is sent twice at once. Returns the acknowledged runs.
async fn input(world: &World, number: u64, at_ms: u64) -> Vec<RunId> {
    sleep(Duration::from_millis(at_ms)).await;
    world.send(&format!("dev-{number}"), json!(number));
    let key = number.is_multiple_of(2).then(|| number.to_string());
    let copies = (0..=key.iter().len()).map(|_| world.request("request", json!(number), key.as_deref(), 0));
    join_all(copies).await.into_iter().flatten().flat_map(|started| started.runs).collect()
}

async fn faults(world: &World, random: &mut Random) {
    let hub = &world.hub;
    for _ in 0..FAULTS {
        sleep(Duration::from_millis(random.below(500))).await;
        let partition = PartitionId(random.below(2) as u32);
        let (leader, term) = leader_of(&*hub.node(1), partition).unwrap();
        match random.below(11) {
            0..=2 => hub.lead(partition, Some(1 + random.below(3))),
            3 => world.crash(leader.0),
            4 => hub.asks.next(Fate::unheard()),
            5 => hub.asks.next(Fate::lost()),
            6 => hub.asks.next(Fate::stray()),
            7 => while hub.asks.deliver_stray(0) {},
            8 => (0..3).for_each(|_| hub.asks.next(Fate::refused(HubError::DiskFull(String::new())))),
            9 => hub.advance(random.below(3000)),
            // The engine is fenced without being told, as a deposed leader is.
            _ => drop(Runs::local(hub.node(leader.0), partition).claim(term).await),
        }
    }
}

/// Restarts all nodes with the setting that a restore leaves.
async fn pause(world: &World) -> Result<(), String> {
    world.hub.put(PAUSED_SETTING, "2030-01-01T00:00:00Z");
    (1..=3).for_each(|node| world.crash(node));
    pass(1).await;
    let progress = async || (world.call_count(), join_all(WORKFLOWS.map(|name| world.runs(name))).await);
    let before = progress().await;
    pass(5).await;
    ensure(progress().await == before, "a run continued after a restore")?;
    Ok(())
}

/// A run waits while its version is replaced and the version's other run is deleted. Then all nodes restart.
async fn outlive_version(world: &World, random: &mut Random) -> Result<(), String> {
    // The concurrency limit keeps all runs in one partition.
    let version = |seconds| [("w", chain(limited(request(), 9, 9), [wait(seconds)]))];
    world.deploy(&version(7200 + random.below(3600))).await;
    let (ended, waiting) = (world.start("w").await, world.start("w").await);
    world.deploy(&version(1)).await;
    world.start("w").await;
    world.handle.cancel(ended).await.unwrap();
    world.handle.purge(ended).await.unwrap();
    world.hub.advance(3 * 3_600_000);
    (1..=3).for_each(|node| world.crash(node));
    pass(20).await;
    ensure(
        world.handle.head(waiting).await.unwrap().status() == RunStatus::Succeeded,
        "a run lost its plan",
    )?;
    world.hub.check_runs().map_err(|error| error.to_string())
}

async fn check(world: &World, mut acknowledged: BTreeSet<RunId>) -> Result<(), String> {
    world.hub.check_runs().map_err(|error| error.to_string())?;
    let mut triggers: BTreeMap<&str, BTreeSet<String>> = BTreeMap::new();
    let mut recorded_calls = BTreeMap::new();
    let mut children = BTreeSet::new();
    let mut changes: Vec<String> = (0..INPUTS).map(|number| format!("stateless-{number}")).collect();
    for workflow in WORKFLOWS {
        let seen = triggers.entry(workflow).or_default();
        for head in world.runs(workflow).await {
            ensure(head.status().has_ended(), "a run is stuck")?;
            ensure(workflow != "stateless", "a stateless run left history")?;
            acknowledged.remove(&head.id);
            let history = world.history(head.id).await;
            ensure(history.status.has_ended(), "the engine failed a run")?;
            let outputs = history.trigger.outputs.unwrap();
            ensure(
                seen.insert(outputs.get("body").unwrap_or(&outputs).to_json()),
                &format!("a {workflow} started two runs"),
            )?;
            for step in history.steps {
                let inputs = step.inputs.unwrap_or_default();
                let is_unknown = step.error.is_some_and(|error| error.code == "OutcomeUnknown");
                ensure(step.status == Status::Succeeded || is_unknown, "a step failed")?;
                match step.type_name.as_str() {
                    "Http" => recorded_calls.extend([((head.id, inputs["body"].to_json()), is_unknown)]),
                    "Workflow" => children.extend([inputs["body"].to_json()]),
                    "ServiceProvider" => changes.push(inputs["parameters"]["body"].to_text().into_owned()),
                    _ => {}
                }
            }
        }
    }
    ensure(acknowledged.is_empty(), "an acknowledged run is lost")?;
    ensure(triggers["record"].len() as u64 == INPUTS, "a record started no run")?;
    ensure(!triggers["tick"].is_empty() && !triggers["request"].is_empty(), "a trigger never fired")?;

    let mut made = BTreeSet::new();
    for (run, call) in world.outside.calls.lock().iter() {
        let key = (*run, call.inputs["body"].to_json());
        ensure(recorded_calls.contains_key(&key), "a call is not in the journal")?;
        ensure(made.insert(key) || !call.at_most_once, "a call without retries was made twice")?;
    }
    ensure(
        recorded_calls.iter().all(|(key, is_unknown)| *is_unknown || made.contains(key)),
        "a call was not made",
    )?;
    ensure(triggers["child"] == children, "the child runs differ from their parents' steps")?;
    let mut emitted = world.emitted();
    emitted.sort();
    changes.sort();
    ensure(emitted == changes, "a change did not happen exactly once")
}

#[test]
fn runs_survive_faults() {
    let seeds = std::env::var("WORKFLOW_SEEDS").map_or(SEEDS, |seeds| seeds.parse().unwrap());
    for seed in 1..=seeds {
        assert_eq!(simulate(seed, None).err(), None, "seed {seed}");
    }
}

#[test]
fn a_seed_repeats_exactly() {
    let trace = simulate(1, None).unwrap();
    assert!(!trace.is_empty());
    assert_eq!(simulate(1, None).unwrap(), trace);
}

#[test]
fn planted_bugs_are_found() {
    for (bug, violation) in [
        (Bug::OldEpochCounts, "an acknowledged run is lost"),
        (Bug::CursorMovesWithoutRun, "a record started no run"),
        (Bug::CallLeavesBeforeCommit, "a call is not in the journal"),
        (Bug::ChangeIsRepeated, "a change did not happen exactly once"),
        (Bug::DueRowIsLost, "a run is stuck"),
        (Bug::MethodIsSentTwice, "a call without retries was made twice"),
        (Bug::TickStartsTwoRuns, "a tick started two runs"),
        (Bug::RetentionTakesLiveRun, "a run is stuck"),
        (Bug::RetentionTakesPlan, "a run lost its plan"),
        (Bug::RestoredRunContinues, "a run continued after a restore"),
    ] {
        let seed = (1..=30).find(|seed| simulate(*seed, Some(bug)).is_err_and(|found| found == violation));
        let seed = seed.unwrap_or_else(|| panic!("{bug:?} was not found"));
        // `runs_survive_faults` shows that the first seeds pass without a bug.
        assert!(seed <= SEEDS || simulate(seed, None).is_ok(), "seed {seed}");
    }
}
