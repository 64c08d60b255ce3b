//! Measures the memory of the process, and signals when it is close to the limit.
//!
//! `throttle` and the users of the memory pool react to that signal.

use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use fleetline_hub::memory_pool::{MemoryPool, Purpose};

use super::sizes::Sizes;

/// Measures until the future is dropped. It uses a thread, because tasks are late exactly when a burst arrives.
pub(crate) async fn watch(sizes: Sizes, pool: MemoryPool) {
    let Some(limit) = sizes.limit() else { return };
    metrics::gauge!("fleetline_memory_bytes_max").set(limit as f64);
    metrics::gauge!("fleetline_memory_pool_capacity_bytes").set(pool.capacity() as f64);
    let (_running, stopped) = mpsc::channel::<()>();
    let measure = move || {
        loop {
            let headroom = sizes.pressure().saturating_sub(used_bytes().unwrap_or(0));
            pool.set_pressure(headroom == 0);
            // A burst allocates less than a MiB per millisecond.
            let pause = Duration::from_millis((headroom >> 20).clamp(10, 1000));
            if stopped.recv_timeout(pause) != Err(RecvTimeoutError::Timeout) {
                break;
            }
        }
        pool.set_pressure(false);
    };
    match std::thread::Builder::new().name("memory".to_owned()).spawn(measure) {
        Ok(_) => std::future::pending().await,
        Err(error) => tracing::warn!(%error, "the memory usage can't be watched"),
    }
}

/// Sets the gauges; called before metrics are rendered.
pub(crate) fn record(pool: &MemoryPool) {
    metrics::gauge!("fleetline_memory_bytes").set(used_bytes().unwrap_or(0) as f64);
    metrics::gauge!("fleetline_memory_input_bytes").set(pool.account(Purpose::Input).used() as f64);
    metrics::gauge!("fleetline_memory_output_bytes").set(pool.account(Purpose::Output).used() as f64);
    metrics::gauge!("fleetline_memory_pressure").set(f64::from(u8::from(pool.is_under_pressure())));
    for (service, bytes) in pool.used_by_service() {
        metrics::gauge!("fleetline_memory_pool_bytes", "service" => service).set(bytes as f64);
    }
}

/// The resident memory without mapped files, which the kernel can reclaim.
fn used_bytes() -> Option<u64> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let size = status.lines().find_map(|line| line.strip_prefix("RssAnon:"))?;
    Some(size.trim().strip_suffix("kB")?.trim().parse::<u64>().ok()? << 10)
}
