//! The totals of a run. Each workload adds its own.

/// The totals of a run.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Report {
    /// Records acknowledged.
    pub acknowledged: u64,
    /// Operations in the histories of the streams.
    pub operations: u64,
    /// The number of epochs that owners received.
    pub epochs: u64,
    /// Changes of devices acknowledged.
    pub device_changes: u64,
    /// Records of devices acknowledged.
    pub device_records: u64,
    /// Devices that jobs have changed.
    pub job_changes: u64,
    /// Records that compaction had processed when the faults ended.
    pub compacted: u64,
    /// Injected faults.
    pub faults: u64,
    /// The duration of the run, in virtual milliseconds.
    pub virtual_ms: u64,
    /// A hash of all recorded events and their virtual times.
    pub trace: u64,
}
