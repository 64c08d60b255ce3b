//! Whether this node is ready, for `/readyz`, systemd and `fleetline cluster rolling-restart`.
//!
//! Ready has two meanings. Load balancers may send clients here, and a rolling restart may stop the next node.
//!
//! ```text
//!  start ──► first phase, if needed ──► catching up (`catch_up`) ──► ready ──► no group has a reachable leader ──► catching up
//! ```
//!
//! A node is also not ready while its disk is stalled or full and other nodes can take over (`leadership`), and while
//! it refuses clients because of another hub (`two_hubs`).
//!
//! Invariant: a ready node with a working disk stays ready while any of its groups works. A partition without a leader is a
//! problem on all of its nodes at once, and taking them out of the load balancer would cut off the other partitions too.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use fleetline_health::{Finding, State};
use fleetline_hub::devices::connections::Connections;
use fleetline_hub::stream::HubError;
use fleetline_raft_driver::Driver;
use fleetline_types::LEVEL_MIN;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use crate::control_group::Control;
use crate::health::catch_up::{CatchUp, is_reachable, reaches_majority};
use crate::health::leadership;
use crate::health::probes::{NOTICE_TIME, Probes};
use crate::membership::advertised_address::AdvertisedAddress;
use crate::membership::membership_check::MembershipCheck;
use crate::placement::node_conditions::NodeConditions;
use crate::two_hubs::TwoHubs;

/// The shortest and the longest pause between two attempts to catch up.
const RETRY_BACKOFF: (Duration, Duration) = (Duration::from_millis(20), Duration::from_secs(1));
/// How often a ready node checks that it reaches a leader.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// So many checks in a row must fail. Checks are counted instead of seconds, because a process that gets no CPU has not
/// heard its peers either.
const FAILED_CHECKS_MAX: u32 = 5;
/// A node that takes longer than this to catch up logs what it waits for, at most this often.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// What a node waits for until its first attempt to catch up has ended.
const CONTACTING: &str = "the node is contacting its peers";

/// The readiness of this node.
pub(crate) struct Readiness {
    /// The number of starts of this data directory.
    starts: u64,
    control: Control,
    connections: Arc<Connections>,
    pub(crate) membership: Arc<MembershipCheck>,
    pub(crate) conditions: Arc<NodeConditions>,
    pub(crate) two_hubs: Arc<TwoHubs>,
    pub(crate) advertised: Arc<AdvertisedAddress>,
    /// The node hasn't applied the rise to [`LEVEL_MIN`] yet (`wiring/first_phase.rs`).
    is_in_first_phase: AtomicBool,
    /// The cluster knows this node's addresses, and the files for local clients are written.
    registered: AtomicBool,
    /// The condition that the node waits for; `None` when it has caught up.
    waiting_for: Mutex<Option<String>>,
    /// Why the node is not ready although it works: its hub file is not applied yet.
    pub(crate) held: Mutex<Option<String>>,
    probes: Probes,
    /// The node still serves clients, but load balancers must stop sending them.
    is_stopping: AtomicBool,
}

impl Readiness {
    pub(crate) fn new(
        starts: u64,
        control: Control,
        connections: Arc<Connections>,
        membership: Arc<MembershipCheck>,
        conditions: Arc<NodeConditions>,
        two_hubs: Arc<TwoHubs>,
    ) -> Readiness {
        let waiting_for = Mutex::new(Some(CONTACTING.to_owned()));
        Readiness {
            is_in_first_phase: AtomicBool::new(control.view().settings.feature_level < LEVEL_MIN),
            starts,
            control,
            connections,
            membership,
            conditions,
            two_hubs,
            advertised: Arc::default(),
            registered: AtomicBool::new(false),
            waiting_for,
            held: Mutex::new(None),
            probes: Probes::default(),
            is_stopping: AtomicBool::new(false),
        }
    }

    pub(crate) fn is_in_first_phase(&self) -> bool {
        self.is_in_first_phase.load(Ordering::Relaxed)
    }

    /// The node catches up again afterward, because its progress so far ignores what the rise has changed.
    pub(crate) fn end_first_phase(&self) {
        *self.waiting_for.lock() = Some(CONTACTING.to_owned());
        self.is_in_first_phase.store(false, Ordering::Relaxed);
    }

    /// The health issue of a node whose hub is below the lowest supported level. A node without control state can't tell.
    pub(crate) fn level_issue(&self) -> Option<Finding> {
        let state = self.control.view();
        let level = state.settings.feature_level;
        let is_low = self.is_in_first_phase() && level < LEVEL_MIN && !state.nodes.is_empty();
        is_low.then(|| fleetline_health::level_too_low(self.conditions.node(), level))
    }

    /// Refuses a request during the first phase.
    pub(crate) fn check_serves(&self) -> Result<(), HubError> {
        if !self.is_in_first_phase() {
            return Ok(());
        }
        let reason = self
            .level_issue()
            .map_or_else(|| "the control state has not arrived yet".to_owned(), |issue| issue.what);
        Err(HubError::Unavailable(format!("node {} ({reason})", self.conditions.node().0)))
    }

    pub(crate) fn set_registered(&self) {
        self.registered.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_registered(&self) -> bool {
        self.registered.load(Ordering::Relaxed)
    }

    /// Answers `/readyz`.
    pub(crate) fn answer_probe(&self) -> Result<(), String> {
        self.check_ready().inspect(|()| self.probes.succeeded())
    }

    /// If a load balancer checks this node, makes `/readyz` fail, and returns when the load balancer has had the time to notice.
    pub(crate) async fn leave_load_balancers(&self) {
        if self.probes.are_regular() {
            self.is_stopping.store(true, Ordering::Relaxed);
            tracing::info!(seconds = NOTICE_TIME.as_secs(), "waiting for load balancers to notice the stop");
            sleep(NOTICE_TIME).await;
        }
    }

    /// Succeeds if the node is ready.
    ///
    /// # Errors
    /// The reason why the node isn't ready.
    pub(crate) fn check_ready(&self) -> Result<(), String> {
        self.check_working().map_err(|reason| self.advertised.explain(reason))?;
        let nodes = &self.conditions;
        leadership::not_ready(&nodes.current(), nodes.node(), &nodes.members()).map_or(Ok(()), Err)?;
        self.held.lock().clone().map_or(Ok(()), Err)
    }

    /// Like [`Readiness::check_ready`], but ignores the hub file and the disk.
    pub(crate) fn check_working(&self) -> Result<(), String> {
        let issues = self.two_hubs.findings();
        let describe = |issue: &Finding| format!("{}: {}", issue.what, issue.todo);
        if let Some(issue) = issues.iter().find(|issue| issue.is_beside_old_nodes()) {
            return Err(describe(issue));
        }
        let displaced = issues.iter().filter(|issue| issue.displaced_node().is_some());
        self.check_caught_up()
            .map_err(|reason| displaced.fold(reason, |all, issue| all + "; " + &describe(issue)))
    }

    /// Like [`Readiness::check_working`], but ignores other hubs.
    pub(crate) fn check_caught_up(&self) -> Result<(), String> {
        if self.is_stopping.load(Ordering::Relaxed) || self.connections.closing().is_shut() {
            return Err("the node is stopping".to_owned());
        }
        if self.membership.was_removed() {
            return Err("the cluster has removed this node".to_owned());
        }
        if let Some(issue) = self.level_issue() {
            return Err(format!("{}: {}", issue.what, issue.todo));
        }
        let waiting_for = self.waiting_for.lock().clone();
        if waiting_for.is_some() && self.control.leader().is_none() {
            return Err("the control group has no leader that this node knows".to_owned());
        }
        if let Some(reason) = waiting_for {
            return Err(reason);
        }
        if !self.is_registered() {
            return Err("the cluster does not know this node's addresses yet".to_owned());
        }
        Ok(())
    }

    /// The health issue of a node that isn't ready. A stalled or full disk and another hub have their own issues.
    pub(crate) fn finding(&self) -> Option<Finding> {
        if let Some(issue) = self.level_issue() {
            return Some(issue);
        }
        let waits_for_file = || self.held.lock().clone().filter(|_| !self.two_hubs.gate.is_closed());
        let reason = self.check_caught_up().err().or_else(waits_for_file)?;
        let what = format!("it is not ready, so load balancers send it no clients: {reason}");
        let todo = "wait if the node has just started; otherwise resolve the other health issues, and read the node's log";
        let node = Some(self.conditions.node().0);
        Some(Finding { node, ..Finding::new("node-not-ready", State::Degraded, what, todo) })
    }

    /// The answer to `Report::Readiness`.
    pub(crate) fn report(&self) -> Value {
        let state = self.control.view();
        let maintenance: Vec<u64> = state.nodes_in_maintenance().iter().map(|node| node.0).collect();
        let pins = state.pinned_leaders().into_iter();
        let pins: Value = pins.map(|(partition, node)| (partition.0.to_string(), node.0)).collect();
        json!({
            "starts": self.starts, "notReady": self.check_ready().err(),
            "maintenance": maintenance, "pinnedLeaders": pins,
        })
    }
}

/// Keeps the node's readiness up to date for as long as it runs.
pub(crate) async fn track(readiness: Arc<Readiness>, driver: Arc<Driver>, mut catch_up: CatchUp) {
    let set = |reason: Option<String>| *readiness.waiting_for.lock() = reason;
    loop {
        let begun = Instant::now();
        let mut logged = begun;
        while let Err(reason) = catch_up.attempt().await {
            if logged.elapsed() >= LOG_INTERVAL {
                tracing::info!(reason, "this node is not ready yet");
                logged = Instant::now();
            }
            set(Some(reason));
            sleep((begun.elapsed() / 20).clamp(RETRY_BACKOFF.0, RETRY_BACKOFF.1)).await;
        }
        set(None);
        until_cut_off(&driver).await;
        tracing::warn!("this node reaches no leader, and is not ready until it has caught up again");
        set(Some("this node reaches no leader of any group".to_owned()));
        catch_up.start_over();
    }
}

async fn until_cut_off(driver: &Driver) {
    let mut failed = 0;
    while failed < FAILED_CHECKS_MAX {
        sleep(CHECK_INTERVAL).await;
        failed = if has_working_group(driver) { 0 } else { failed + 1 };
    }
}

/// Whether some group on this node follows a reachable leader, or leads a reachable majority.
pub(crate) fn has_working_group(driver: &Driver) -> bool {
    driver.groups().iter().any(|group| match group.leader().0 {
        Some(leader) if leader == driver.node() => reaches_majority(driver, &group.status().voters),
        Some(leader) => is_reachable(driver, leader),
        None => false,
    })
}
