//! Measures the memory of the process, and slows producers and consumers down while it is close to the limit.
//!
//! Front ends react to the same signal (`fleetline_hub::budgets`).
//!
//! Invariant: every kind of request still makes progress under pressure, because the allocator may keep freed memory for long.

use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use fleetline_hub::budgets;
use fleetline_hub::stream::HubError;

use super::sizes::Sizes;

/// The time between two reads of partitions under pressure.
const READ_INTERVAL: Duration = Duration::from_millis(5);
/// When a refused producer should try again.
const RETRY_AFTER_MS: u64 = 200;

/// Measures until the future is dropped. It uses a thread, because tasks are late exactly when a burst arrives.
pub(crate) async fn watch(sizes: Sizes) {
    let Some(limit) = sizes.limit() else { return };
    metrics::gauge!("fleetline_memory_bytes_max").set(limit as f64);
    let (_running, stopped) = mpsc::channel::<()>();
    let measure = move || {
        loop {
            let headroom = sizes.pressure().saturating_sub(used_bytes().unwrap_or(0));
            budgets::set_pressure(headroom == 0);
            // A burst allocates less than a MiB per millisecond.
            let pause = Duration::from_millis((headroom >> 20).clamp(10, 1000));
            if stopped.recv_timeout(pause) != Err(RecvTimeoutError::Timeout) {
                break;
            }
        }
        budgets::set_pressure(false);
    };
    match std::thread::Builder::new().name("memory".to_owned()).spawn(measure) {
        Ok(_) => std::future::pending().await,
        Err(error) => tracing::warn!(%error, "the memory usage can't be watched"),
    }
}

/// Sets the gauges; called before metrics are rendered.
pub(crate) fn record() {
    metrics::gauge!("fleetline_memory_bytes").set(used_bytes().unwrap_or(0) as f64);
    metrics::gauge!("fleetline_memory_input_bytes").set(budgets::INPUT.used() as f64);
    metrics::gauge!("fleetline_memory_output_bytes").set(budgets::OUTPUT.used() as f64);
    metrics::gauge!("fleetline_memory_pressure").set(f64::from(u8::from(budgets::is_under_pressure())));
}

/// The resident memory without mapped files, which the kernel can reclaim.
fn used_bytes() -> Option<u64> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let size = status.lines().find_map(|line| line.strip_prefix("RssAnon:"))?;
    Some(size.trim().strip_suffix("kB")?.trim().parse::<u64>().ok()? << 10)
}

/// Admits the appends and reads of this node's partitions.
pub(crate) struct Throttle {
    read_bytes_max: u64,
    append_bytes_max: usize,
    /// The bytes in flight of the appends that began under pressure.
    append_bytes: AtomicUsize,
    read_turn: tokio::sync::Mutex<()>,
}

/// Counts an append until it is dropped.
pub(crate) struct Appending<'a> {
    all: &'a AtomicUsize,
    bytes: usize,
}

impl Drop for Appending<'_> {
    fn drop(&mut self) {
        self.all.fetch_sub(self.bytes, Relaxed);
    }
}

impl Throttle {
    pub(crate) fn new(sizes: Sizes) -> Throttle {
        Throttle {
            read_bytes_max: sizes.read(),
            append_bytes_max: sizes.appends(),
            append_bytes: AtomicUsize::new(0),
            read_turn: tokio::sync::Mutex::new(()),
        }
    }

    /// Admits a producer's batch, or answers `Busy`.
    pub(crate) fn append(&self, bytes: usize) -> Result<Option<Appending<'_>>, HubError> {
        if !budgets::is_under_pressure() {
            return Ok(None);
        }
        let before = self.append_bytes.fetch_add(bytes, Relaxed);
        let appending = Appending { all: &self.append_bytes, bytes };
        if before >= self.append_bytes_max {
            budgets::report_shed("a producer was told to try again");
            let reason = "the node is short of memory".to_owned();
            return Err(HubError::Busy { reason, retry_after_ms: RETRY_AFTER_MS });
        }
        Ok(Some(appending))
    }

    /// Waits until a read may start, and returns how many of the `wanted` bytes it may ask for.
    pub(crate) async fn read(&self, wanted: u64) -> u64 {
        if budgets::is_under_pressure() {
            let _turn = self.read_turn.lock().await;
            if budgets::is_under_pressure() {
                tokio::time::sleep(READ_INTERVAL).await;
            }
        }
        wanted.min(self.read_bytes_max)
    }
}
