//! Keeps two hubs from serving as one.
//!
//! An operator's mistake can start a second hub at a member's address: a restore while the other nodes still run, or a start
//! with an empty data directory. The handshakes between the two hubs then keep failing.
//!
//! - `evidence` remembers those handshakes for a few seconds, and `listeners` finds out who answers at an address.
//! - `verdict` decides whether this node refuses clients, and which health issues it has. `first_use` helps it.
//! - `refuse_clients` refuses the clients.
//!
//! Invariants:
//! 1. Only a hub on probation (`storage/probation.rs`) refuses clients. The original hub keeps serving.
//! 2. An unauthenticated caller can hold back only a new hub that was never used.
//! 3. The node serves again by itself when the evidence has expired.

pub(crate) mod evidence;
mod first_use;
mod listeners;
pub(crate) mod refuse_clients;
mod verdict;

use std::sync::Arc;
use std::time::Duration;

use fleetline_config::NodeConfig;
use fleetline_health::Finding;
use fleetline_raft_driver::Driver;
use fleetline_raft_group::Blocking;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};

use self::evidence::{Evidence, Sighting};
use self::listeners::Inspector;
use self::refuse_clients::Gate;
use self::verdict::Situation;
use crate::control_group::Control;
use crate::error::NodeError;
use crate::storage::data_dir::DataDir;
use crate::storage::probation::Probation;

/// The interval between two verdicts without new evidence, and between two inspections of an address.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// How often lasting issues are logged again.
const LOG_INTERVAL: Duration = Duration::from_secs(60);
/// Running nodes call a member that was down within this time, because their backoff is at most 2 seconds.
const FIRST_CALL_WITHIN: Duration = Duration::from_secs(3);

/// The dependencies of [`TwoHubs`].
pub(crate) struct TwoHubsParts {
    pub(crate) driver: Arc<Driver>,
    pub(crate) control: Control,
    pub(crate) data: DataDir,
    pub(crate) cluster: String,
    pub(crate) era: u32,
    /// The TLS configuration of connections to peers.
    pub(crate) tls: Arc<rustls::ClientConfig>,
    pub(crate) evidence: Arc<Evidence>,
}

/// Watches for another hub.
pub(crate) struct TwoHubs {
    parts: TwoHubsParts,
    inspector: Inspector,
    /// Locked during a whole verdict.
    probation: Mutex<Option<Probation>>,
    findings: Mutex<Vec<Finding>>,
    /// Whether this restored node has the address of a former member. A trial copy elsewhere contacts nobody.
    is_in_place: bool,
    pub(crate) gate: Arc<Gate>,
}

impl TwoHubs {
    /// Reaches the first verdict, before the node accepts clients.
    pub(crate) async fn start(parts: TwoHubsParts, config: &NodeConfig) -> Result<Arc<TwoHubs>, NodeError> {
        // A recovery begins another era, and gives up the old nodes.
        let probation = Probation::read(&parts.data)?.filter(|probation| match probation {
            Probation::Restored(former) => former.era == parts.era,
            Probation::Founded | Probation::Called => parts.era == 0,
        });
        let inspector = Inspector::new(parts.tls.clone(), parts.cluster.clone(), config);
        let is_in_place = match &probation {
            Some(Probation::Restored(former)) => inspector.has_own_address(former).await,
            _ => false,
        };
        if waits_for_calls(probation.as_ref(), config, &parts) {
            drop(timeout(FIRST_CALL_WITHIN, parts.evidence.first_foreign_call()).await);
        }
        let gate = Arc::new(Gate::new(probation.is_some()));
        let probation = Mutex::new(probation);
        let this =
            Arc::new(TwoHubs { parts, inspector, probation, findings: Mutex::default(), is_in_place, gate });
        this.find_former_nodes(true).await;
        this.update(false).await;
        Ok(this)
    }

    /// The current health issues.
    pub(crate) fn findings(&self) -> Vec<Finding> {
        self.findings.lock().clone()
    }

    /// Lets the hub serve from now on, whoever calls it.
    pub(crate) async fn end_probation(self: &Arc<Self>) -> Result<(), NodeError> {
        let this = self.clone();
        Blocking::Pool.run(move || this.store(&mut this.probation.lock(), None)).await?;
        self.update(false).await;
        Ok(())
    }

    /// Keeps the verdict up to date until the node stops.
    pub(crate) async fn run(self: Arc<Self>, has_caught_up: impl Fn() -> bool) {
        let decide = async {
            let mut logged = (Vec::new(), Instant::now());
            loop {
                self.log(&mut logged);
                drop(timeout(CHECK_INTERVAL, self.parts.evidence.changed()).await);
                self.update(has_caught_up()).await;
            }
        };
        let inspect = async {
            let mut is_held_since_start = true;
            loop {
                is_held_since_start &= self.gate.is_closed();
                sleep(CHECK_INTERVAL).await;
                self.find_former_nodes(is_held_since_start).await;
                self.inspect_members().await;
            }
        };
        tokio::join!(decide, inspect);
    }

    /// Looks for the original hub at its addresses. Its nodes can't authenticate their calls if they expect another node here.
    ///
    /// After a CA rotation that the backup lacks, their certificates can't be verified either. They then count only with
    /// `accepts_unverified`, which is never set once the node has served.
    async fn find_former_nodes(&self, accepts_unverified: bool) {
        let probation = self.probation.lock().clone().filter(|_| self.is_in_place);
        let Some(Probation::Restored(former)) = probation else { return };
        let state = self.parts.control.view();
        // After a restore in parts, a node without the control state would take the other parts for former nodes.
        if state.nodes.is_empty() {
            return;
        }
        for (node, address) in self.inspector.former_nodes(&former, &state, accepts_unverified).await {
            self.parts.evidence.note(Sighting::FormerNodeAt(node, address));
        }
    }

    /// Finds out who answers for the members that have shown a wrong certificate.
    async fn inspect_members(&self) {
        let TwoHubsParts { driver, control, evidence, .. } = &self.parts;
        let is_up = |node| driver.transport().is_up(node);
        for sighting in evidence.recent() {
            if let Sighting::WrongCertificate(member) = sighting
                && !is_up(member)
                && let Some(hub) = self.inspector.other_hub(member, &control.view(), is_up).await
            {
                evidence.note(Sighting::OtherHub(member, hub));
            }
        }
    }

    async fn update(self: &Arc<Self>, has_caught_up: bool) {
        let this = self.clone();
        Blocking::Pool.run(move || this.decide(has_caught_up)).await;
    }

    /// Reaches a verdict, and puts it into effect. Blocks.
    fn decide(&self, has_caught_up: bool) {
        let TwoHubsParts { driver, control, evidence, .. } = &self.parts;
        let mut probation = self.probation.lock();
        let state = control.view();
        let situation = Situation {
            node: driver.node(),
            state: &state,
            sightings: evidence.recent(),
            has_caught_up,
            is_used: &|| first_use::is_used(&state, driver.store().as_ref()),
            is_up: &|node| driver.transport().is_up(node),
        };
        let next = situation.next_probation(probation.clone());
        if let Err(error) = self.store(&mut probation, next) {
            tracing::warn!(%error, "the state of this new or restored hub could not be stored");
        }
        let findings = situation.findings(probation.as_ref());
        let is_closed = findings.iter().any(Finding::is_beside_old_nodes);
        *self.findings.lock() = findings;
        self.gate.set(is_closed, probation.is_some());
    }

    /// Changes the probation. The change takes effect even if it can't be stored. Blocks.
    fn store(&self, current: &mut Option<Probation>, next: Option<Probation>) -> Result<(), NodeError> {
        if *current == next {
            return Ok(());
        }
        *current = next;
        Probation::store(&self.parts.data, current.as_ref())
    }

    /// Logs the issues when their kinds change, and once a minute. `logged` has the kinds and the time of the last lines.
    fn log(&self, logged: &mut (Vec<(String, String)>, Instant)) {
        let findings = self.findings();
        let kinds: Vec<_> = findings.iter().map(|issue| (issue.id.clone(), issue.subject.clone())).collect();
        if kinds == logged.0 && logged.1.elapsed() < LOG_INTERVAL {
            return;
        }
        for issue in &findings {
            let subject = if issue.node.is_some() { "this node: " } else { "" };
            tracing::warn!(issue = issue.id, "{subject}{}: {}", issue.what, issue.todo);
        }
        if findings.is_empty() && !logged.0.is_empty() {
            tracing::info!("the conflict with another hub has ended");
        }
        *logged = (kinds, Instant::now());
    }
}

/// Whether a new hub waits for the calls of former peers before it accepts clients. An ordinary first start needn't wait,
/// because an empty hub knows no client of the old hub. A hub file or open topics would let those clients in.
fn waits_for_calls(probation: Option<&Probation>, config: &NodeConfig, parts: &TwoHubsParts) -> bool {
    let admits_old_clients =
        !config.apply.as_os_str().is_empty() || config.mqtt_open || !config.mqtt_open_networks.is_empty();
    match probation {
        Some(Probation::Called) => true,
        Some(Probation::Founded) => {
            admits_old_clients
                && config.seeds().is_empty()
                && !first_use::is_used(&parts.control.view(), parts.driver.store().as_ref())
        }
        Some(Probation::Restored(_)) | None => false,
    }
}
