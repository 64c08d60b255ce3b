//! Makes the allocator return freed memory immediately when the memory limit is small.
//!
//! By default mimalloc keeps freed pages for a second, and a burst frees tens of MiB in that time. Without unsafe code, only
//! a variable changes that. mimalloc reads it before `main`, so the process executes itself again.

use std::env;

use crate::environment;

const PURGE_DELAY: &str = "MIMALLOC_PURGE_DELAY";
/// From this limit on, the delay is worth its memory, because it saves page faults.
const AMPLE_BYTES: u64 = 512 << 20;

/// Must be called before the process reads input or starts threads.
pub fn fit_to_memory_limit() {
    let is_small = fleetline_node::cgroup_memory_limit().is_some_and(|limit| limit < AMPLE_BYTES);
    if !is_small || env::var_os(PURGE_DELAY).is_some() {
        return;
    }
    let error = environment::restart_with(&[(PURGE_DELAY.to_owned(), Some("0".to_owned()))]);
    eprintln!("warning: the node can't restart with {PURGE_DELAY}=0, so it needs more memory: {error}");
}
