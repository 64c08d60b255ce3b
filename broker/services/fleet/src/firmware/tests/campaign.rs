//! A seeded campaign: 500 devices sleep, are reset, fall back and are replaced, during rollouts, jobs and rolling restarts.
//!
//! Checked:
//! 1. Every healthy device ends at the wanted version.
//! 2. No device starts a cancelled update, once the leaders have had a minute to withdraw it.
//! 3. No device gets an offer or a method call that was meant for its predecessor.
//! 4. A device that always falls back installs the last update three times.

use std::sync::Arc;
use std::time::Duration;

use fleetline_devices::DeviceKey;
use fleetline_hub::devices::hub::MethodAnswer;
use fleetline_runtime::Service;
use serde_json::{Value, json};

use super::kit::{Cluster, IMAGE, Node};
use crate::jobs::Jobs;
use crate::testkit::{connect_for_methods, create, memory_hub};

const DEVICES: usize = 500;
/// The first devices fall back after each installation.
const UNSTABLE: usize = 10;
/// The last devices are tagged for the job that wipes them.
const RETIRED: usize = 40;
const NODES: u64 = 3;
const TICK: Duration = Duration::from_secs(10);
/// The ticks at which something happens.
const BAD_STARTS: u32 = 150;
const BAD_IS_CANCELLED: u32 = 162;
const LAST_STARTS: u32 = 240;
const FAULTS_END: u32 = 450;
const END: u32 = 570;
const MINUTE: u32 = 6;
const FACTORY: &str = "1";
const BAD: &str = "3";
const LAST: &str = "4";

/// SplitMix64.
struct Dice(u64);

impl Dice {
    fn one_in(&mut self, sides: u64) -> bool {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (mixed ^ (mixed >> 31)).is_multiple_of(sides)
    }
}

/// A device that follows the manual's protocol.
#[derive(Default)]
struct Board {
    firmware: String,
    known_id: Option<u64>,
    installing: Option<String>,
    installed_at: u32,
    /// Its resets and fallbacks, and its installations of the last update.
    faults: u32,
    installations: u32,
    is_retired: bool,
}

struct Campaign {
    cluster: Cluster,
    dice: Dice,
    /// Whether plans have the condition `installed`. Otherwise, a device that falls back removes its report.
    states_version: bool,
    boards: Vec<Board>,
    tick: u32,
    wiped: usize,
}

fn id_of(number: usize) -> String {
    format!("d{number}")
}

fn with_jobs(mut node: Node) -> Node {
    let jobs: Arc<dyn Service> = Jobs::new(&node.context.fleet);
    node.tasks.spawn(jobs.clone().run());
    node.services.add(jobs);
    node
}

impl Campaign {
    fn new(seed: u64) -> Campaign {
        let hub = memory_hub(NODES, 6);
        let mut cluster = Cluster::on(hub, NODES);
        cluster.nodes = cluster.nodes.into_iter().map(|(id, node)| (id, with_jobs(node))).collect();
        let states_version = seed.is_multiple_of(2);
        let mut campaign =
            Campaign { cluster, dice: Dice(seed), states_version, boards: Vec::new(), tick: 0, wiped: 0 };
        campaign.boards =
            (0..DEVICES).map(|number| campaign.new_board(number, number >= DEVICES - RETIRED)).collect();
        campaign
    }

    fn new_board(&self, number: usize, is_retired: bool) -> Board {
        let tags = json!({ "model": "t7", "retired": is_retired });
        create(&self.cluster.hub, &DeviceKey::device(id_of(number)), &tags.to_string());
        self.cluster.patch_reported(&id_of(number), json!({ "firmware": FACTORY }));
        Board { firmware: FACTORY.to_owned(), is_retired, ..Board::default() }
    }

    async fn roll_out(&self, version: &str, stages: Value) {
        let mut plan = json!({ "within": "5min", "stages": stages, "stop": { "failedPercent": 50 } });
        if self.states_version {
            plan["installed"] = format!("properties.reported.firmware = '{version}'").into();
        }
        self.cluster.start(version, plan).await;
    }

    async fn start_job(&self, name: &str, job: Value) {
        let answer = self.cluster.send(&format!("PUT /jobs/v2/{name}"), &[], job.to_string()).await;
        assert_eq!(answer.status, 200, "{:?}", answer.body);
    }

    async fn operate(&mut self) {
        let staged = json!([{ "percent": 20 }, { "percent": 100 }]);
        match self.tick {
            0 => {
                self.roll_out("2", staged).await;
                let answer = MethodAnswer { outcome: MethodAnswer::DONE, status: 200, payload: "{}".into() };
                self.cluster.hub.method_answers.lock().extend(vec![Ok(answer); DEVICES]);
                let wipe = json!({
                    "type": "scheduleDeviceMethod", "queryCondition": "tags.retired = true",
                    "cloudToDeviceMethod": { "methodName": "wipe" }, "maxExecutionTimeInSeconds": 86_400,
                });
                self.start_job("wipe", wipe).await;
            }
            BAD_STARTS => self.roll_out(BAD, json!([{ "percent": 100 }])).await,
            BAD_IS_CANCELLED => drop(self.cluster.call(&format!("POST /hub/rollouts/{BAD}/cancel")).await),
            LAST_STARTS => {
                self.roll_out(LAST, staged).await;
                let twin = json!({ "etag": "*", "properties": { "desired": { "interval": 60 } } });
                let job = json!({ "type": "scheduleUpdateTwin", "queryCondition": "*", "updateTwin": twin });
                self.start_job("interval", job).await;
            }
            _ if self.tick < FAULTS_END && self.dice.one_in(15) => self.restart_a_node(),
            _ => {}
        }
    }

    /// The node's partitions get a new leader, and the node keeps its files.
    fn restart_a_node(&mut self) {
        let Cluster { hub, nodes } = &mut self.cluster;
        let id = 1 + u64::from(self.tick) % NODES;
        let store = nodes.remove(&id).unwrap().store;
        hub.lose(id);
        for partition in hub.partition_ids() {
            if hub.leader(partition).is_some_and(|leader| leader.0 == id) {
                hub.lead(partition, Some(1 + (id + u64::from(partition.0 % 2)) % NODES));
            }
        }
        hub.start(id);
        nodes.insert(id, with_jobs(Node::start(hub, id, store)));
    }

    fn suffer(&mut self, number: usize) {
        let (id, is_unstable) = (id_of(number), number < UNSTABLE);
        let board = &mut self.boards[number];
        let is_settled = board.firmware != FACTORY
            && board.installing.is_none()
            && self.tick > board.installed_at + MINUTE;
        let is_at_risk = !is_unstable && self.tick < FAULTS_END && board.faults < 2;
        let is_reset = is_at_risk && self.dice.one_in(100);
        if is_reset || (is_settled && (is_unstable || (is_at_risk && self.dice.one_in(100)))) {
            board.faults += 1;
            FACTORY.clone_into(&mut board.firmware);
            let mut patch = json!({ "firmware": FACTORY });
            if is_reset || !self.states_version {
                (board.known_id, board.installing, patch["update"]) = (None, None, Value::Null);
            }
            self.cluster.patch_reported(&id, patch);
        } else if is_at_risk
            && self.tick > MINUTE
            && self.dice.one_in(if board.is_retired { 10 } else { 200 })
        {
            self.cluster.delete(&id);
            self.boards[number] = self.new_board(number, false);
            connect_for_methods(&self.cluster.hub, &id);
        } else if board.is_retired && self.dice.one_in(10) {
            connect_for_methods(&self.cluster.hub, &id);
        }
    }

    /// The device reads its twin once, takes one step, and sleeps again.
    async fn wake(&mut self, number: usize) {
        let (id, cluster, board) = (id_of(number), &self.cluster, &mut self.boards[number]);
        let offer = cluster.offer(&id);
        let offered_id = offer["id"].as_u64();
        if let Some(version) = board.installing.take() {
            let state = if offered_id == board.known_id { "done" } else { "failed" };
            if state == "done" {
                board.installations += u32::from(version == LAST);
                (board.firmware, board.installed_at) = (version, self.tick);
            }
            let update = json!({ "id": board.known_id, "state": state });
            cluster.patch_reported(&id, json!({ "firmware": board.firmware, "update": update }));
        } else if let Some(offered_id) = offered_id.filter(|offered| Some(*offered) != board.known_id) {
            let (version, url) = (offer["version"].as_str().unwrap(), offer["url"].as_str().unwrap());
            assert!(
                version != BAD || self.tick < BAD_IS_CANCELLED + MINUTE,
                "{id} starts the cancelled update"
            );
            let generation = cluster.hub.view(&DeviceKey::device(&id)).device.generation;
            assert!(url.contains(&format!("?sig={generation}.")), "{id} has its predecessor's offer");
            cluster.report(&id, offered_id, "started");
            (board.known_id, board.installing) = (Some(offered_id), Some(version.to_owned()));
            let file = cluster.connect().await.send(&format!("GET {url}"), &[], "").await;
            assert!(file.body == IMAGE || cluster.offer(&id) != offer, "{id}: {:?}", file.body);
        }
    }

    fn check_calls(&mut self) {
        for call in self.cluster.hub.method_calls.lock().drain(..) {
            let number: usize = call.key.device[1..].parse().unwrap();
            assert!(self.boards[number].is_retired, "{} gets its predecessor's job", call.key.device);
            self.wiped += 1;
        }
    }

    async fn run(mut self) {
        while self.tick < END {
            self.operate().await;
            for number in 0..DEVICES {
                if self.dice.one_in(MINUTE.into()) {
                    self.suffer(number);
                }
                if self.dice.one_in(MINUTE.into()) {
                    self.wake(number).await;
                }
                self.check_calls();
            }
            tokio::time::sleep(TICK).await;
            self.check_calls();
            self.tick += 1;
        }
        let rollout = self.cluster.rollout(LAST).await;
        for (number, board) in self.boards.iter().enumerate() {
            if number < UNSTABLE {
                assert_eq!(board.installations, 3, "d{number} in {rollout}");
            } else {
                assert_eq!(board.firmware, LAST, "d{number} in {rollout}");
            }
        }
        // An unstable device is `unhealthy`, or `failed` if it had started again when it lost its offer.
        let failures = rollout["failures"].as_array().unwrap().iter();
        let mut failed: Vec<_> = failures.map(|failure| failure["deviceId"].as_str().unwrap()).collect();
        failed.sort_unstable();
        assert_eq!(failed, (0..UNSTABLE).map(id_of).collect::<Vec<_>>(), "{rollout}");
        let repeated = self.boards[UNSTABLE..].iter().filter(|board| board.installations > 1).count();
        assert!(repeated > 20 && self.wiped > 5, "too little has happened: {repeated}, {}", self.wiped);
    }
}

#[tokio::test(start_paused = true)]
async fn devices_that_state_their_version_end_at_the_wanted_version() {
    Campaign::new(2).run().await;
}

#[tokio::test(start_paused = true)]
async fn devices_that_only_report_on_offers_end_at_the_wanted_version() {
    Campaign::new(1).run().await;
}
