//! Results of the cases that measure something other than a message rate. `report` prints them.

use std::time::Duration;

/// The cost of idle connections.
#[derive(Clone, Copy, Debug)]
pub struct Held {
    /// Connections that were open.
    pub connections: usize,
    /// Client processes that held them.
    pub processes: usize,
    /// Resident memory of all servers that each connection added.
    pub kib_per_connection: f64,
    /// Server CPU seconds per second while nobody sent.
    pub idle_cpu: f64,
    /// Resident memory of all servers with all connections.
    pub rss_mib: u64,
    /// New connections per second while they were opened, without a closed one in between.
    pub connects_per_s: f64,
}

/// The cost of waiting workflow runs.
#[derive(Clone, Copy, Debug, serde::Serialize)]
pub struct WaitingRuns {
    /// The runs that waited.
    pub runs: u32,
    /// The most resident memory that they added to a node.
    pub added_rss_mib: u64,
    /// The same for the second half of the runs.
    pub second_half_rss_mib: u64,
    /// The time from the new leaders' first acknowledgements until every partition had executed a run.
    pub resumed_ms: u64,
}

/// Data that went from one place to another.
#[derive(Clone, Copy, Debug, Default)]
pub struct Moved {
    /// So many bytes.
    pub bytes: u64,
    /// So many devices, where it is about them.
    pub devices: usize,
    /// In that time.
    pub took: Duration,
    /// The raw read rate of the disk, in MiB per second.
    pub disk_mib_per_s: Option<f64>,
    /// From the start of a restored node to its first device.
    pub first_device: Option<Duration>,
    /// The 99th percentile of publishing meanwhile and before, in milliseconds.
    pub publishing: Option<(f64, f64)>,
}

/// The effect of killing a node on the clients.
#[derive(Debug, Default, PartialEq)]
pub struct Noticed {
    /// Messages that were acknowledged, each once.
    pub acknowledged: u64,
    /// Of these, counted for each reader: what has never come.
    pub lost: u64,
    /// Of QoS 2: what has come more than once.
    pub doubled: u64,
    /// The longest time in which a publisher got no acknowledgement.
    pub gap: Duration,
    /// How long all of it took.
    pub took: Duration,
}
