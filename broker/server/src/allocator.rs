//! Makes the allocator return freed memory immediately when the memory limit is small.
//!
//! By default mimalloc keeps freed pages for a second, and a burst frees tens of MiB in that time. Without unsafe code, only
//! a variable changes that. mimalloc reads it before `main`, so the process executes itself again.
//!
//! Each thread also has its own pages. What other threads free there stays in memory until the owner allocates more, or ends.

use std::env;
use std::time::Duration;

use crate::environment;

const PURGE_DELAY: &str = "MIMALLOC_PURGE_DELAY";
/// From this limit on, the delay is worth its memory, because it saves page faults.
const AMPLE_BYTES: u64 = 512 << 20;
/// tokio uses its idle blocking threads in turn. With its default of ten seconds, a few calls per second keep all threads of the
/// largest burst alive, and each of them keeps the buffers of its last reads.
const THREAD_KEEP_ALIVE: Duration = Duration::from_secs(1);
/// That time under a small limit.
const SHORT_KEEP_ALIVE: Duration = Duration::from_millis(20);

fn is_small(limit: Option<u64>) -> bool {
    limit.is_some_and(|limit| limit < AMPLE_BYTES)
}

/// Limits the worker threads, and makes idle blocking threads end soon. A limit on the number of blocking threads would let long
/// calls delay the reads of Raft.
pub fn fit_threads_to_memory_limit(runtime: &mut tokio::runtime::Builder, limit: Option<u64>) {
    if let Some(count) = limit.and_then(fleetline_node::threads_for_memory) {
        runtime.worker_threads(count);
    }
    runtime.thread_keep_alive(if is_small(limit) { SHORT_KEEP_ALIVE } else { THREAD_KEEP_ALIVE });
}

/// Must be called before the process reads input or starts threads.
pub fn fit_to_memory_limit(limit: Option<u64>) {
    if !is_small(limit) || env::var_os(PURGE_DELAY).is_some() {
        return;
    }
    let error = environment::restart_with(&[(PURGE_DELAY.to_owned(), Some("0".to_owned()))]);
    fleetline_cli::output::progress(format!(
        "warning: the node can't restart with {PURGE_DELAY}=0, so it needs more memory: {error}"
    ));
}
