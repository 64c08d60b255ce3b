//! The run and its two phases.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

use fleetline_types::{PartitionId, situation};

use crate::cluster::Cluster;
use crate::devices::Clients;
use crate::fault_record::Done;
use crate::node::clocks;
use crate::options::Options;
use crate::report::Report;
use crate::restore::Backups;
use crate::stream::StreamClients;
use crate::watch::Watch;
use crate::{
    catch_up, compaction, convergence, faults, fleet, impaired, loss, members, one_node, operator, placement,
    quiet, restore, routes, stale, topics, upkeep,
};

/// Situations that a run has reached, and how often. Empty without the feature `zoo`.
pub type Situations = BTreeMap<String, u64>;

/// The result of a run.
#[derive(Debug)]
pub struct Run {
    /// The report, or the violated guarantee, or the state that did not converge.
    pub report: Result<Report, String>,
    /// The situations that the run reached.
    pub situations: Situations,
    /// The faults that were injected.
    pub faults: Vec<Done>,
}

/// Runs a seed.
///
/// # Errors
/// The violated guarantee, or the state that did not converge.
pub fn run(options: &Options) -> Result<Report, String> {
    run_noting(options).report
}

/// Runs a seed, and also returns the reached situations and the injected faults.
pub fn run_noting(options: &Options) -> Run {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    builder.enable_time().start_paused(true);
    // Tokio's random generator, which decides the order in which `watch` wakes its waiters, can be seeded only with
    // this flag.
    #[cfg(tokio_unstable)]
    builder.rng_seed(tokio::runtime::RngSeed::from_bytes(&options.seed.to_le_bytes()));
    let runtime = match builder.build() {
        Ok(runtime) => runtime,
        Err(error) => {
            return Run { report: Err(error.to_string()), situations: Situations::new(), faults: Vec::new() };
        }
    };
    fleetline_raft_group::seed_this_thread(Some(options.seed));
    plant(options.mutant);
    let watch = Arc::new(Watch::default());
    let world = async {
        if options.topics {
            return topics::run(options, &watch).await;
        }
        if options.fleet_services {
            return fleet::run(options, &watch).await;
        }
        if options.routes {
            return routes::run(options, &watch).await;
        }
        let nodes = async {
            if let Some(kind) = options.impairment {
                return impaired::run(options, &watch, kind).await;
            }
            if let Some(kind) = options.staleness {
                return Box::pin(stale::run(options, &watch, kind)).await;
            }
            if options.compaction {
                return Box::pin(compaction::run(options, &watch)).await;
            }
            match options.catch_up {
                Some(scenario) => catch_up::run(options, &watch, scenario).await,
                None if options.one_node => one_node::run(options, &watch).await,
                None => World::run(options.clone(), watch.clone()).await,
            }
        };
        tokio::select! {
            biased;
            violation = watch.wait_for_violation() => Err(violation),
            report = Box::pin(nodes) => watch.violation().map_or(report, Err),
        }
    };
    let report = crate::panics::fail_on_panic(|| tokio::task::LocalSet::new().block_on(&runtime, world));
    drop(runtime);
    plant(None);
    fleetline_raft_group::seed_this_thread(None);
    Run { report, situations: reached(), faults: watch.faults() }
}

#[cfg(feature = "zoo")]
pub(crate) fn plant(mutant: Option<&'static str>) {
    fleetline_types::zoo::plant(mutant);
}

#[cfg(feature = "zoo")]
fn reached() -> Situations {
    fleetline_types::zoo::reached()
}

#[cfg(not(feature = "zoo"))]
pub(crate) fn plant(mutant: Option<&'static str>) {
    assert!(mutant.is_none(), "bugs can only be planted with the feature `zoo`");
}

#[cfg(not(feature = "zoo"))]
fn reached() -> Situations {
    Situations::new()
}

struct World {
    cluster: Rc<Cluster>,
    streams: Vec<StreamClients>,
    devices: Vec<Clients>,
}

impl World {
    async fn run(options: Options, watch: Arc<Watch>) -> Result<Report, String> {
        let cluster = Cluster::bootstrap(options, watch).await?;
        let streams: Vec<_> =
            cluster.partitions().map(|partition| StreamClients::new(&cluster, partition)).collect();
        let devices = cluster.partitions().map(|partition| Clients::new(&cluster, partition)).collect();
        let world = World { cluster, streams, devices };
        let backups = Backups::default();
        if world.cluster.options.restore {
            let backing_up = restore::back_up(world.cluster.clone(), world.streams.clone(), backups.clone());
            tokio::task::spawn_local(backing_up);
        }
        let running = world.start().await;
        let faults = faults::run(&world.cluster).await?;
        world.cluster.stop.set(true);
        for running in world.cluster.nodes.iter().filter_map(|node| node.running()) {
            running.driver.fill_replicas_at(world.cluster.transfer_rate());
        }
        for task in running {
            task.await.map_err(|error| error.to_string())?;
        }
        world.check_healthy_majority().await?;
        convergence::wait(&world.cluster).await?;
        world.check().await?;
        if world.cluster.options.no_copy {
            loss::run(&world.cluster, &world.streams).await?;
        }
        let report = world.report(faults);
        if world.cluster.options.restore {
            restore::run(&world.cluster, &world.streams, backups).await?;
        } else if world.cluster.options.quiet && !world.cluster.options.no_copy {
            quiet::run(&world.cluster, PartitionId(0), &world.cluster.members(PartitionId(0))).await?;
        }
        if clocks::may_step(&world.cluster) {
            clocks::check_lasting_step(&world.cluster).await?;
        }
        Ok(report)
    }

    /// Starts all clients and background tasks.
    async fn start(&self) -> Vec<tokio::task::JoinHandle<()>> {
        let options = &self.cluster.options;
        let mut running = upkeep::start(&self.cluster, &self.streams);
        for stream in &self.streams {
            running.extend(stream.start());
            if options.functions {
                running.extend(stream.start_functions());
            }
        }
        for devices in &self.devices {
            running.extend(devices.start().await);
        }
        running.extend(members::start(&self.cluster, &self.streams));
        if options.moves {
            running.extend(placement::start(&self.cluster));
        }
        if options.operator {
            running.extend(operator::start(&self.cluster));
        }
        running
    }

    /// Heals the network, and sometimes stops one node. The remaining majority must serve. Then all pending moves and
    /// events must complete.
    async fn check_healthy_majority(&self) -> Result<(), String> {
        let cluster = &self.cluster;
        cluster.network.heal_all();
        let mut rng = cluster.rng(3);
        let node_index = rng.below(cluster.count());
        if rng.below(2) == 0 && cluster.can_spare(node_index) {
            situation("a healthy core serves while a node is away");
            cluster.die(node_index, false, rng.next());
            for stream in &self.streams {
                stream.check_accepts_record(0).await?;
            }
            cluster.start(node_index).await?;
        }
        for stream in &self.streams {
            stream.check_accepts_record(1).await?;
            if cluster.options.moves {
                placement::settle(cluster, stream.partition).await?;
            }
            if cluster.options.operator {
                operator::settle(cluster, stream.partition).await?;
            }
        }
        for devices in &self.devices {
            devices.empty_outbox().await?;
        }
        Ok(())
    }

    /// Everything that was acknowledged must be readable on every replica, in order, once.
    async fn check(&self) -> Result<(), String> {
        for (stream, devices) in self.streams.iter().zip(&self.devices) {
            let mut held = Vec::new();
            for node_index in self.cluster.members(stream.partition) {
                held.push((node_index, stream.read_all(node_index).await?));
                self.cluster.note(("read", node_index, held.last().map(|(_, all)| all.len())));
            }
            let end = held.first().map_or(0, |(_, all)| all.len()) as u64;
            stream.journal.borrow_mut().verify(end, self.cluster.options.history.as_deref())?;
            for (node_index, all) in &held {
                let checked =
                    stream.account.borrow().check(all).and_then(|()| devices.check(*node_index, all));
                checked.map_err(|error| format!("{error} (on node {})", node_index + 1))?;
                if self.cluster.options.functions {
                    let events = devices.events(*node_index, all)?;
                    let checkpoint = devices.processed(*node_index)?;
                    stream.check_functions(all, events.into_iter(), checkpoint)?;
                }
            }
        }
        Ok(())
    }

    fn report(&self, faults: u64) -> Report {
        let mut report = Report {
            faults,
            virtual_ms: self.cluster.begun.elapsed().as_millis() as u64,
            trace: self.cluster.trace(),
            ..Report::default()
        };
        for stream in &self.streams {
            report.acknowledged += stream.account.borrow().acknowledged_count();
            report.operations += stream.journal.borrow().len();
            report.epochs += stream.epoch.get();
        }
        for devices in &self.devices {
            let history = devices.history.borrow();
            report.job_changes += history.job_steps;
            report.device_changes += history.changes;
            report.device_records += history.stored.len() as u64;
        }
        report
    }
}
