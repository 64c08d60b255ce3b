//! The services of fleet management under faults: jobs, configurations, rollouts and provisioning.
//!
//! Nodes run the real services over an in-memory hub, and operators use their REST APIs. Nodes die, freeze and lose their
//! links, leaders change, and calls to partitions fail or arrive late (`crate::memory_faults`). Each run ends with a restore.
//!
//! Each workload has its own devices, and checks them in the partitions' rows. Its module says what it checks.
//!
//! Not here: consensus. `devices/fleet.rs` tests the replicated state on real Raft groups.

mod cluster;
mod configurations;
mod jobs;
mod registrations;
mod rollouts;

use std::time::Duration;

use fleetline_checker::hash_bytes;
use fleetline_state::StateError;
use prost::Message;
use tokio::time::sleep;

use crate::memory_faults::{self, MemoryCluster};
use crate::options::Options;
use crate::report::Report;
use crate::watch::Watch;
use cluster::Cluster;

/// Work that wrongly resumes after a restore would change a device within this time.
const RESUME_TIME: Duration = Duration::from_secs(20);

/// Runs the workloads and the faults, restores the hub, and checks both hubs.
pub(crate) async fn run(options: &Options, watch: &Watch) -> Result<Report, String> {
    let cluster = cluster::start(options);
    rollouts::add_update(&cluster).await?;
    registrations::enroll(&cluster).await?;
    let faults = async {
        let faults = memory_faults::run(&cluster, options, watch).await;
        cluster.heal();
        cluster.is_calm.set(true);
        Ok(faults)
    };
    let (faults, job_changes, (), (), acknowledged) = tokio::try_join!(
        faults,
        jobs::run(&cluster),
        configurations::run(&cluster),
        rollouts::run(&cluster),
        registrations::run(&cluster),
    )?;

    jobs::start_slow_job(&cluster).await?;
    let restored = cluster.restore(options)?;
    let reached = jobs::reached_by_slow_job(&restored);
    rollouts::add_late_devices(&restored);
    sleep(RESUME_TIME).await;
    jobs::check_restored(&restored, &reached).await?;
    rollouts::check_restored(&restored).await?;
    configurations::check(&restored).await?;

    let trace = hash_twins(&restored).map_err(|error| error.to_string())?;
    let virtual_ms = cluster.begun.elapsed().as_millis() as u64;
    Ok(Report { acknowledged, job_changes, faults, virtual_ms, trace, ..Report::default() })
}

/// Twins contain the time of each change, so equal hashes show that a run has repeated.
fn hash_twins(cluster: &Cluster) -> Result<u64, StateError> {
    let mut twins = Vec::new();
    for partition in cluster.partitions() {
        let query = cluster.hub.devices(partition);
        for device in query.devices(b"", usize::MAX)?.rows {
            twins.extend(query.twin(&device.key)?.unwrap_or_default().encode_to_vec());
        }
    }
    Ok(hash_bytes(&twins))
}
