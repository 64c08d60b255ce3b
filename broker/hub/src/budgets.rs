//! The memory budgets of front ends and services, and whether the process is short of memory.
//!
//! A memory limit applies to a whole process, so these values are global. `broker/node` derives them from its limit, and sets
//! them before it starts the front ends and services. Without a limit nothing is set, and every part uses its own default.
//!
//! [`input`] limits the messages that are being received, and [`output`] the bytes that wait for slow readers.

pub mod input;
pub mod output;

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};

/// Large messages that are being received, or that wait for their partition.
pub static INPUT: Budget = Budget::new();
/// Output that clients haven't read yet.
pub static OUTPUT: Budget = Budget::new();
/// The open batch and the batches in flight of one partition's ingest.
pub static INGEST: Budget = Budget::new();
/// Each window for the batches that producers have in flight under pressure.
pub static APPENDS: Budget = Budget::new();
/// Each kind of buffer of all Kafka connections.
pub static KAFKA: Budget = Budget::new();
/// Each node-wide cache or queue of a service.
pub static SERVICE: Budget = Budget::new();
/// Each cache or look-ahead that a service has per partition.
pub static PARTITION_CACHE: Budget = Budget::new();

static PRESSURE: AtomicBool = AtomicBool::new(false);

/// Whether the process is close to its memory limit.
pub fn is_under_pressure() -> bool {
    PRESSURE.load(Relaxed)
}

/// Records whether the process is close to its memory limit.
pub fn set_pressure(is_high: bool) {
    PRESSURE.store(is_high, Relaxed);
}

/// A number of bytes, which is unlimited until it is set.
#[derive(Debug)]
pub struct Budget {
    bytes: AtomicUsize,
    /// The sum of all [`Charge`]s.
    used: AtomicUsize,
}

impl Budget {
    const fn new() -> Budget {
        Budget { bytes: AtomicUsize::new(usize::MAX), used: AtomicUsize::new(0) }
    }

    /// Sets the size. Parts that have already started may keep their old size.
    pub fn set(&self, bytes: usize) {
        self.bytes.store(bytes, Relaxed);
    }

    /// `default`, or this budget if that is smaller.
    pub fn cap(&self, default: usize) -> usize {
        default.min(self.bytes.load(Relaxed))
    }

    /// The bytes in use. Only [`INPUT`] and [`OUTPUT`] count them.
    pub fn used(&self) -> usize {
        self.used.load(Relaxed)
    }

    pub(crate) fn is_set(&self) -> bool {
        self.bytes.load(Relaxed) < usize::MAX
    }

    fn is_exceeded(&self) -> bool {
        self.used() > self.bytes.load(Relaxed)
    }

    fn charge(&'static self, bytes: usize) -> Charge {
        self.used.fetch_add(bytes, Relaxed);
        Charge { budget: self, bytes }
    }
}

/// Counts bytes as used until it is dropped.
#[derive(Debug)]
struct Charge {
    budget: &'static Budget,
    bytes: usize,
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.budget.used.fetch_sub(self.bytes, Relaxed);
    }
}

/// Counts and logs that a client was turned away to save memory.
pub fn report_shed(what: &'static str) {
    static LOG: crate::log_limit::LogLimit = crate::log_limit::LogLimit::new();
    metrics::counter!("fleetline_memory_shed_total").increment(1);
    if let Some(suppressed) = LOG.allow(what) {
        tracing::warn!(suppressed, "the node is short of memory: {what}");
    }
}
