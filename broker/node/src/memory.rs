//! Keeps a node within its memory limit.
//!
//! `broker/server` calls [`fit_to_memory`] while it builds the configuration. From then on the option `memory_limit` holds the
//! limit, and 0 means that there is none.
//!
//! - `cgroup`: reads the limit of the container or service
//! - `sizes`: derives the memory pool and every other cache, queue and window from the limit
//! - `pressure`: measures the usage
//! - `stream_room`: limits the partitions of new streams
//! - `throttle`: slows producers and consumers down near the limit

mod cgroup;
pub(crate) mod pressure;
pub(crate) mod sizes;
pub(crate) mod stream_room;
pub(crate) mod throttle;

use fleetline_config::{ByteSize, Given, NodeConfig};
use fleetline_health::Finding;
use fleetline_types::NodeId;

use crate::error::NodeError;
use sizes::Sizes;

/// Sets `memory_limit` from the control group unless it is set, and derives the sizes that were not `given`.
pub fn fit_to_memory(config: &mut NodeConfig, given: &Given) {
    if config.memory_limit.0 == 0 {
        config.memory_limit = ByteSize(cgroup::memory_limit().unwrap_or(0));
    }
    Sizes::of(config).fit_options(config, given);
}

/// The memory limit of this process's control group, in bytes.
pub fn cgroup_memory_limit() -> Option<u64> {
    cgroup::memory_limit()
}

/// The number of runtime threads, if a memory limit of so many bytes allows fewer than one per core.
pub fn threads_for_memory(limit: u64) -> Option<usize> {
    let allowed = sizes::threads(limit);
    let is_chosen = std::env::var_os("TOKIO_WORKER_THREADS").is_some();
    (!is_chosen && allowed < std::thread::available_parallelism().ok()?.get()).then_some(allowed)
}

/// Checks that a node can work within its memory limit.
///
/// # Errors
/// The limit is below the minimum.
pub fn check_memory(config: &NodeConfig) -> Result<(), NodeError> {
    match config.memory_limit.0 {
        limit @ 1..sizes::LIMIT_MIN => Err(NodeError::Config(format!(
            "the memory limit is {} MiB, but a node needs at least {} MiB, and {} MiB or more is recommended: raise the \
             limit of the container or service, or the option memory_limit if you have set it",
            limit >> 20,
            sizes::LIMIT_MIN >> 20,
            sizes::LIMIT_RECOMMENDED >> 20,
        ))),
        _ => Ok(()),
    }
}

/// Checks and logs the limit. Call it before anything else starts.
pub(crate) fn apply(config: &NodeConfig) -> Result<(), NodeError> {
    check_memory(config)?;
    let sizes = Sizes::of(config);
    if sizes.limit().is_some() {
        let connections = sizes.connections();
        tracing::info!(limit = %config.memory_limit, connections, "caches and queues follow the memory limit");
    }
    if let Some(issue) = health_issue(sizes, NodeId::default(), 0) {
        tracing::warn!("{}; {}", issue.what, issue.todo);
    }
    Ok(())
}

/// The health issue of a node whose limit is tight for its options and its number of replicas.
pub(crate) fn health_issue(sizes: Sizes, node: NodeId, replicas: usize) -> Option<Finding> {
    fleetline_health::memory_tight(node, sizes.limit()?, sizes.recommended(replicas))
}
