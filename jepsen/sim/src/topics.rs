//! MQTT topics under faults. MQTT clients of every kind use the real front end, services and state machines, on nodes
//! that fail.
//!
//! ```text
//! publishers, states, wills ─► gateway of a node ─► partitions of topics ─► gateway of another ─► readers, shares, visitors
//!            (`clients`)          (`cluster`)       (a hub in memory)                                  (`clients`)
//! ```
//!
//! Other runs test consensus. Here, each partition is a single copy that never fails. Calls to a partition can be slow,
//! fail, take effect without a response, or arrive after their timeout (`crate::memory_faults`).
//!
//! The history checkers (`seen`) verify that:
//! - Each acknowledged message reaches each subscribed session, and exactly once with QoS 2.
//! - Messages arrive in their publisher's order, regardless of their QoS.
//! - Wills are published if they are due.
//! - A retained message behaves as a register.
//!
//! Each run ends with a frozen node (`frozen`), a restore from a backup (`restore`), and a routed topic (`routed`). A
//! run with [`Options::scenario`] follows a script instead (`scenarios`).

mod clients;
mod cluster;
mod frozen;
mod idle_member;
mod restore;
mod routed;
mod scenarios;
mod seen;
mod wills;

use std::sync::Arc;
use std::time::Duration;

use fleetline_checker::hash_bytes;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use crate::memory_faults::{self, MemoryCluster};
use crate::options::Options;
use crate::report::Report;
use crate::rng::Rng;
use crate::watch::Watch;
use cluster::Cluster;
use seen::Observations;

/// Every sent message must be acknowledged within this time after the last fault.
const LIVENESS_TIMEOUT: Duration = Duration::from_secs(120);
/// No message arrives after this much idle time. The sweep for orphaned connections runs every ten seconds, a dead node
/// gets fifteen seconds, and wills wait for five.
const QUIET: Duration = Duration::from_secs(60);

/// The state that every client of a run has.
#[derive(Clone)]
struct RunContext {
    cluster: Arc<Cluster>,
    seen: Arc<Observations>,
    seed: u64,
    /// When this is `true`, clients start no new operations.
    stop: watch::Receiver<bool>,
    /// When this is `true`, readers stop.
    done: watch::Receiver<bool>,
}

impl RunContext {
    fn rng(&self, name: u64) -> Rng {
        Rng::new(self.seed, name)
    }

    fn stopped(&self) -> bool {
        *self.stop.borrow()
    }
}

/// Runs clients and faults, and checks the result.
pub(crate) async fn run(options: &Options, watch: &Watch) -> Result<Report, String> {
    if let Some(scenario) = options.scenario {
        return scenarios::run(scenario, options).await;
    }
    let cluster = Cluster::start(options);
    let (stop, stopping) = watch::channel(false);
    let (done, is_done) = watch::channel(false);
    let seen = Arc::new(Observations::new(cluster.begun));
    let run_context = RunContext {
        cluster: cluster.clone(),
        seen: seen.clone(),
        seed: options.seed,
        stop: stopping,
        done: is_done,
    };
    clients::fill(&run_context).await?;
    let readers = clients::readers(&run_context).await?;
    let idle_member = idle_member::start(&run_context).await?;
    let mut writers = clients::writers(&run_context);
    writers.extend(wills::start(&run_context));
    let faults = memory_faults::run(&*cluster, options, watch).await;
    cluster.heal();
    stop.send_replace(true);
    ended(writers, "a published message is never acknowledged").await?;
    sleep(QUIET).await;
    clients::read_all_retained(&run_context).await;
    done.send_replace(true);
    ended(readers, "a reader never ends").await?;
    let history = seen.history();
    if let Some(path) = &options.history {
        history.save(path).map_err(|error| error.to_string())?;
    }
    let report = fleetline_checker::check_all(&history);
    if !report.passed() {
        return Err(report.worst().to_string());
    }
    idle_member.verify(&history).await?;
    frozen::check(&run_context).await?;
    restore::check(&run_context, options).await?;
    routed::check(options).await?;
    let mut trace = 0;
    for record in history.records() {
        trace = hash_bytes(format!("{trace} {record:?}").as_bytes());
    }
    Ok(Report {
        acknowledged: seen.acknowledged(),
        operations: history.len() as u64,
        faults,
        virtual_ms: cluster.begun.elapsed().as_millis() as u64,
        trace,
        ..Report::default()
    })
}

async fn ended(tasks: Vec<JoinHandle<()>>, otherwise: &str) -> Result<(), String> {
    for task in tasks {
        match timeout(LIVENESS_TIMEOUT, task).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => return Err(error.to_string()),
            Err(_) => return Err(format!("liveness: two minutes after the last fault {otherwise}")),
        }
    }
    Ok(())
}
