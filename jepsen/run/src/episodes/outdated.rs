//! The episode in which the control log doesn't reach the leader of all partitions, while settings change.
//!
//! ```text
//!   control leader ──── third node, whose disk keeps stalling ──── outdated leader
//!         └────────────────────────── cut ─────────────────────────────┘
//! ```
//! A cut link alone would move all leaders to the third node within seconds. Its disk prevents that.
//!
//! The retention and the MQTT queue limit are raised, and an alarm rule is added. The outdated leader must not act by the old values.
//!
//! Invariant: the results are checked after the repair, and must hold whichever node has led. If leaders move or the machine is
//! slow, the fault is only not counted.

use std::collections::BTreeSet;
use std::io;
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::time::Duration;

use fleetline_cli::Call;
use fleetline_client::model::ClusterChange;
use fleetline_client::{Client, ClientOptions, NodeId, PartitionId};
use fleetline_mqtt::QoS;
use fleetline_session::{Event, Session};
use http::Method;
use serde_json::{Value, json};
use tokio::runtime::Handle;
use tokio::time::{sleep, timeout};

use super::clients::{LARGE, SMALL};
use super::intercept::Intercept;
use super::ledger::PARTITIONS;
use super::testbed::{Testbed, WAIT_LIMIT, failure};
use crate::clocks::DAY;
use crate::devices::relay::{Relay, relay};
use crate::devices::{Doors, Registry};
use crate::load::device_of;
use crate::read_back::connect;

/// The name of the MQTT client and of the alarm rule.
const NAME: &str = "outdated";
const PASSWORD: &str = "a secret of this episode";
const OLD_RETENTION: usize = 1 << 20;
/// The ledger demands half of this, which the old retention doesn't keep.
const NEW_RETENTION: usize = 4 << 20;
/// So many messages wait for the offline session when retention deletes them. The next message raises the alarm.
const WAITING: u64 = 5;
/// A node gets no leaderships for 20 s after a sync of 2 s.
const STALL: Duration = Duration::from_secs(4);
const BETWEEN_STALLS: Duration = Duration::from_secs(7);
/// Time for two rounds of retention, and for the evaluation of the alarm rule.
const LAST_ROUNDS: Duration = Duration::from_secs(25);
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// The places of the three nodes.
#[derive(Clone, Copy)]
struct Roles {
    control: usize,
    outdated: usize,
    third: usize,
}

/// Causes the fault, repairs it, and checks the session and the alarm. The ledger checks the retention afterwards.
pub(super) fn play(bed: &mut Testbed<'_>) -> io::Result<()> {
    let mut workload = Workload::start(&Doors::of(&mut bed.cluster))?;
    bed.clients.ledger.lock().retention = Some(OLD_RETENTION);
    set_limits(bed, 0, OLD_RETENTION, 1)?;
    let Some(roles) = place_leaders(bed)? else { return Ok(()) };
    // Only the third node will reach all leaders.
    let nodes = vec![bed.cluster.node(roles.third).addresses().https];
    workload.registry = Registry::new(&Doors { nodes, ..Doors::of(&mut bed.cluster) }).or_else(failure)?;

    let disk = bed.intercept(roles.third);
    let (stop, stopped) = channel();
    let stalls = std::thread::spawn(move || keep_stalling(&disk, &stopped));
    let has_held = change_behind_cut(bed, roles, &mut workload);
    drop(stop);
    stalls.join().or_else(|_| failure("the thread that stalls the disk has panicked"))??;
    bed.machine.network.borrow_mut().heal()?;
    if has_held? {
        bed.took_effect("a leader with an outdated control log trims its partition");
    } else {
        eprintln!("            not counted: a leader has moved, or nothing was trimmed in time");
    }
    bed.require_service()?;
    workload.check()
}

fn keep_stalling(disk: &Intercept, stopped: &Receiver<()>) -> io::Result<()> {
    loop {
        disk.delay_syncs(STALL)?;
        std::thread::sleep(STALL);
        disk.delay_syncs(Duration::ZERO)?;
        if stopped.recv_timeout(BETWEEN_STALLS) != Err(RecvTimeoutError::Timeout) {
            return Ok(());
        }
    }
}

/// Pins all partitions to a node that doesn't lead the control group. That includes the topic partitions, whose sessions it must
/// read before a trim. `None` if the leaders don't stay in place.
fn place_leaders(bed: &mut Testbed<'_>) -> io::Result<Option<Roles>> {
    let attempt = |bed: &mut Testbed<'_>| {
        let status = bed.page(0, "/status");
        let control = bed.cluster.place_of(status["control_leader"].as_u64()?)?;
        let roles = Roles { control, outdated: (control + 1) % 3, third: (control + 2) % 3 };
        let node = NodeId(bed.id(roles.outdated));
        let client = Handle::current().block_on(connect(&bed.cluster.context())).ok()?;
        let mut leads_all = true;
        for info in status["partitions"].as_array()? {
            let partition = PartitionId(info["partition"].as_u64()? as u32);
            let pin = ClusterChange::TransferLeader { partition, to: node };
            Handle::current().block_on(client.admin().change(pin)).ok()?;
            leads_all &= info["leader"] == node.0;
        }
        let is_unchanged = bed.page(0, "/status")["control_leader"] == status["control_leader"];
        (leads_all && is_unchanged && status["control_voters"].as_array()?.len() == 3).then_some(roles)
    };
    let mut roles = None;
    bed.wait(WAIT_LIMIT, |bed| {
        std::thread::sleep(RETRY_INTERVAL);
        roles = attempt(bed);
        roles.is_some()
    })?;
    Ok(roles)
}

/// Sets the retention size and the MQTT queue limit through the node at `place`.
fn set_limits(bed: &mut Testbed<'_>, place: usize, retention: usize, queued: usize) -> io::Result<()> {
    let node = bed.cluster.node(place).addresses();
    let options = ClientOptions::from_context(bed.cluster.context()).map_err(io::Error::other)?;
    let options = ClientOptions { endpoints: vec![node.client.to_string()], ..options };
    complete("the retention changes", async {
        loop {
            let change = ClusterChange::Retention {
                time_ms: DAY * 1000,
                bytes: Some(retention as u64),
                is_confirmed: true,
            };
            if let Ok(client) = Client::connect(options.clone()).await
                && client.admin().change(change).await.is_ok()
            {
                return;
            }
            sleep(RETRY_INTERVAL).await;
        }
    })?;
    let limit = format!("maxQueuedMessages={queued}");
    bed.insist(&["hub", "settings", "set", "mqtt", &limit, "--https", &node.https.to_string()])
}

/// Cuts the link, changes the settings, and sends until retention has deleted the waiting messages. Returns whether the outdated
/// leader did that.
fn change_behind_cut(bed: &mut Testbed<'_>, roles: Roles, workload: &mut Workload) -> io::Result<bool> {
    let control = bed.id(roles.control);
    bed.wait(STALL, |_| false)?;
    bed.cut_between(roles.control, roles.outdated)?;
    set_limits(bed, roles.third, NEW_RETENTION, 1000)?;
    workload.add_rule()?;
    (0..WAITING).try_for_each(|number| workload.send(number))?;

    let mut has_held = true;
    let mut watch = |bed: &mut Testbed<'_>| {
        let status = bed.page(roles.outdated, "/status");
        has_held &= status["control_leader"].as_u64().is_none_or(|leader| leader == control)
            && status["partitions"][0]["leader"].as_u64().is_none_or(|leader| status["node"] == leader);
    };
    let end = bed.status_of_first_partition(roles.outdated, "end");
    let ledger = bed.clients.ledger.clone();
    let since = ledger.lock().next();
    bed.clients.send(LARGE);
    // The hub may trim without copies after five minutes, so this wait must be shorter.
    let is_trimmed = bed.wait(WAIT_LIMIT, |bed| {
        watch(bed);
        let is_filled =
            (0..PARTITIONS).all(|id| ledger.lock().stored_bytes_since(since, id) > NEW_RETENTION * 3 / 2);
        if is_filled {
            bed.clients.send(SMALL);
            ledger.lock().retention = Some(NEW_RETENTION);
        }
        is_filled && bed.status_of_first_partition(roles.outdated, "start") > end
    })?;
    bed.clients.send(SMALL);
    workload.send(WAITING)?;
    bed.wait(LAST_ROUNDS, |bed| {
        watch(bed);
        false
    })?;
    Ok(has_held && is_trimmed)
}

/// Waits for something that the product must do.
fn complete<T>(what: &str, work: impl Future<Output = T>) -> io::Result<T> {
    let result = Handle::current().block_on(timeout(WAIT_LIMIT, work));
    result.or_else(|_| failure(format!("not within {} s: {what}", WAIT_LIMIT.as_secs())))
}

/// A device in partition 0, and a persistent session that subscribes to its telemetry.
struct Workload {
    registry: Registry,
    device: String,
    session: Session<Relay>,
}

impl Workload {
    /// Creates both. The session then stays offline until [`Workload::check`].
    fn start(doors: &Doors) -> io::Result<Workload> {
        let device = device_of(PartitionId(0), PARTITIONS, NAME);
        let nodes = Handle::current().block_on(relay(doors.mqtt.clone()))?;
        let mut session = Session::new(NAME.to_owned(), PASSWORD, nodes);
        session.subscribe(&format!("$hub/devices/{device}/messages"), QoS::AtLeastOnce);
        let mut workload = Workload { registry: Registry::new(doors).or_else(failure)?, device, session };
        let client = json!({ "password": PASSWORD, "publish": [], "subscribe": ["$hub/devices/#"] });
        let call = Call::new(Method::PUT, &["hub", "mqtt", "clients", NAME]).json(&client);
        workload.call("an MQTT client is created", call)?;
        complete("a session subscribes to a new device", async {
            while !workload.registry.create(&workload.device).await {
                sleep(RETRY_INTERVAL).await;
            }
            while workload.session.next().await != Event::Subscribed {}
        })?;
        drop(workload.session.lose());
        Ok(workload)
    }

    fn call(&mut self, what: &str, call: Call) -> io::Result<Value> {
        complete(what, self.registry.insist(call))?.map_err(io::Error::other)
    }

    fn add_rule(&mut self) -> io::Result<()> {
        let rules = json!({ NAME: { "when": format!("$body.reading = {WAITING}") } });
        let call = Call::new(Method::PUT, &["hub", "settings", "alarm-rules"]).json(&rules).if_match("*");
        self.call("an alarm rule is added", call.map_err(io::Error::other)?).map(drop)
    }

    fn send(&mut self, number: u64) -> io::Result<()> {
        let call = Call::new(Method::POST, &["devices", &self.device, "messages", "events"]);
        self.call("a message is acknowledged", call.json(&json!({ "reading": number }))).map(drop)
    }

    /// Messages arrive in order, so a message is lost if the last message has overtaken it.
    fn check(&mut self) -> io::Result<()> {
        let mut missing: BTreeSet<u64> = (0..=WAITING).collect();
        complete("the offline session gets its last message", async {
            while missing.contains(&WAITING) {
                if let Event::Came(message) = self.session.next().await {
                    let body: Value = serde_json::from_str(&message.text).unwrap_or_default();
                    missing.retain(|number| body["reading"] != *number);
                }
            }
        })?;
        if !missing.is_empty() {
            return failure(format!(
                "an offline session has lost the messages {missing:?} within its queue limit"
            ));
        }
        let alarms = Call::new(Method::GET, &["hub", "alarms"]).query("state", "all").query("rule", NAME);
        complete("the rule that was added during the cut raises its alarm", async {
            while !self.registry.insist(alarms.clone()).await.is_ok_and(|page| page["alarms"][0].is_object())
            {
                sleep(RETRY_INTERVAL).await;
            }
        })
    }
}
