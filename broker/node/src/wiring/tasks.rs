//! Starts the background tasks of a node. Devices and services start their own tasks.
//!
//! Invariant: no task of [`start_basic`] proposes to a partition, because that would raise the partition above a hub that is still
//! in its first phase.

use std::net::SocketAddr;
use std::sync::Arc;

use fleetline_hub::cluster::Cluster;
use tokio::task::JoinSet;

use crate::addresses::peer_address;
use crate::health::catch_up::CatchUp;
use crate::health::readiness;
use crate::hub::NodeHub;
use crate::maintenance::holds::{self, RetentionHolds};
use crate::maintenance::replica_supervisor::{self, Supervisor};
use crate::maintenance::{compaction, log_cache, log_checkpoints, retained_messages, retention};
use crate::membership::peer_addresses::{self, SeedSearch};
use crate::membership::{advertised_address, removed_node};
use crate::memory::sizes::Sizes;
use crate::pki::certificates;
use crate::placement::disk_space::SpaceMeter;
use crate::placement::planner::Planner;
use crate::placement::reconcile::Reconciler;
use crate::placement::step_down;
use crate::recovery;
use crate::repair::scrub::Scrubber;
use crate::services::NodeServices;
use crate::storage::data_dir::FrontPorts;
use crate::wiring::client_context::ClientContext;
use crate::wiring::node_announcement::Registration;
use crate::wiring::replication::Replication;

/// The tasks that keep the Raft groups running, follow the peers, and report the node's health. They run at any feature level,
/// until the returned set is dropped.
pub(super) fn start_basic(node: &Replication, hub: &Arc<NodeHub>) -> JoinSet<()> {
    let Replication { config, data, identity, driver, control, hosting, .. } = node;
    let admin = &hub.admin;
    let mut tasks = JoinSet::new();

    let supervisor = Supervisor {
        driver: driver.clone(),
        control: control.clone(),
        hosting: hosting.clone(),
        recovery: node.recovery.clone(),
        failed: node.failed.clone(),
    };
    let sizes = Sizes::of(config);
    tasks.spawn(crate::memory::pressure::watch(sizes, node.pool.clone()));
    supervisor.start(config.flush_every.duration(), sizes.unflushed_log(), &mut tasks);
    tasks.spawn(log_cache::run(node.segments.clone(), hosting.clone()));
    tasks.spawn(log_checkpoints::run(node.segments.clone(), config.flush_every.duration()));

    let conditions = &admin.readiness.conditions;
    let test_file = data.path("disk-test");
    let state_size = admin.health.state_size.clone();
    let meter = SpaceMeter {
        log: node.segments.clone(),
        hosting: hosting.clone(),
        state_bytes: Box::new(move || state_size.last().bytes),
        reserve_bytes: config.disk_reserve.0,
    };
    tasks.spawn(conditions.disk.clone().run(
        node.segments.clone(),
        driver.state_writes().clone(),
        meter,
        test_file,
    ));
    tasks.spawn(conditions.clone().run());

    tasks.spawn(node.lease.clone().run());
    tasks.spawn(node.rights.clone().enforce(driver.clone()));
    tasks.spawn(certificates::refresh::run(node.certs.clone(), control.clone()));

    let membership = admin.readiness.membership.clone();
    tasks.spawn(membership.watch(
        node.clock.clone(),
        identity.clone(),
        config.instance_id.clone(),
        node.memory.clone(),
        node.failed.clone(),
    ));
    tasks.spawn(peer_addresses::save(driver.clone(), data.clone()));
    let seeds = SeedSearch {
        driver: driver.clone(),
        config: config.clone(),
        identity: identity.clone(),
        era: node.memory.era(),
        certificates: node.certs.clone(),
    };
    tasks.spawn(seeds.run());
    let address = peer_address(config);
    let previous = identity.peers.get(&identity.node).filter(|_| node.memory.starts() > 1);
    let waits_for_dns = advertised_address::waits_for_dns(&address, previous.map(String::as_str));
    let advertised = admin.readiness.advertised.clone();
    tasks.spawn(advertised.check(driver.clone(), conditions.clone(), address, waits_for_dns));

    let progress = admin.readiness.clone();
    tasks.spawn(node.two_hubs.clone().run(move || progress.check_caught_up().is_ok()));
    let store = driver.store().clone();
    tasks.spawn(admin.health.state_size.clone().watch(move || store.stats()));
    tasks.spawn(admin.health.clone().watch(hub.clone()));
    tasks
}

/// Adds the tasks of a node that serves clients.
pub(super) fn start_serving(
    node: &Replication,
    hub: &Arc<NodeHub>,
    cluster: Arc<dyn Cluster>,
    services: &NodeServices,
    ports: FrontPorts,
    operations: SocketAddr,
    tasks: &mut JoinSet<()>,
) {
    let Replication { config, data, identity, driver, control, hosting, .. } = node;
    let (admin, open_calls) = (&hub.admin, cluster.open_calls());

    tasks.spawn(replica_supervisor::expire_consumers(hosting.clone()));
    let is_short = holds::short_disks(control.clone(), admin.readiness.conditions.clone());
    let holds = RetentionHolds::new(services.holds(), is_short);
    let retention = retention::Retention {
        driver: driver.clone(),
        control: control.clone(),
        lease: node.lease.clone(),
        hosting: hosting.clone(),
        cluster: cluster.clone(),
        topics: services.topics(),
        holds: holds.clone(),
        reserve_bytes: config.disk_reserve.0,
    };
    tasks.spawn(retention.run());
    tasks.spawn(node.record_ages.clone().run());
    tasks.spawn(compaction::run(control.clone(), node.lease.clone(), hosting.clone(), holds));
    tasks.spawn(retained_messages::run(control.clone(), cluster.clone(), hosting.clone()));

    let conditions = &admin.readiness.conditions;
    tasks.spawn(step_down::run(driver.clone(), control.clone(), conditions.clone(), open_calls.clone()));
    let reconciler = Arc::new(Reconciler::new(
        driver.clone(),
        control.clone(),
        hosting.clone(),
        admin.moves.newcomers.clone(),
        conditions.clone(),
        open_calls,
    ));
    let planner = Planner {
        driver: driver.clone(),
        control: control.clone(),
        clock: node.clock.clone(),
        reconciler: reconciler.clone(),
        conditions: conditions.clone(),
        dead_after: config.dead_after.duration(),
        upgrade_after: config.upgrade_after.duration(),
    };
    tasks.spawn(planner.run());
    tasks.spawn(reconciler.run());
    tasks.spawn(hosting.clone().follow_remote_leaders(control.clone()));

    tasks.spawn(recovery::finish::run(driver.clone(), control.clone(), data.clone()));
    tasks.spawn(recovery::online::settle::run(control.clone(), node.memory.era()));
    tasks.spawn(node.spare_keeper.clone().run(driver.clone()));
    tasks.spawn(Scrubber::new(driver.clone()).run());
    tasks.spawn(admin.compare.clone().run());

    let former = removed_node::former_data(data, &identity.cluster, node.memory.era());
    tasks.spawn(removed_node::delete_when_replicated(former, driver.clone(), control.clone()));
    let files = ClientContext {
        config: config.clone(),
        data: data.clone(),
        identity: identity.clone(),
        control: control.clone(),
        hosting: hosting.clone(),
        certificates: node.certs.clone(),
        clock: node.clock.clone(),
        ports,
        operations,
    };
    tasks.spawn(Registration::of(node, admin.readiness.clone()).run(files, cluster));

    tasks.spawn(readiness::track(admin.readiness.clone(), driver.clone(), catch_up(node)));
    let cluster_key = admin.health.cluster_key.clone();
    tasks.spawn(cluster_key.watch(config.cluster_key.clone(), control.clone(), identity.node));
    tasks.spawn(admin.health.short_keys.clone().watch(hosting.clone()));
}

/// The progress of a node that has just started towards being ready.
pub(super) fn catch_up(node: &Replication) -> CatchUp {
    let history = node.memory.clone();
    let has_met = Box::new(move |peer| history.has_met(peer));
    CatchUp::new(node.driver.clone(), node.control.clone(), node.hosting.clone(), &node.config, has_met)
}
