//! The limits of queries, and the sizes of index files.

use std::time::Duration;

/// The queries that a node runs at a time.
pub(crate) const RUNNING_MAX: usize = 4;
/// The queries that a node runs or queues.
pub(crate) const ADMITTED_MAX: usize = RUNNING_MAX + 64;
/// The fields that a query can select.
pub(crate) const FIELDS_MAX: usize = 32;
/// The bytes of a field's name.
pub(crate) const FIELD_BYTES_MAX: usize = 256;
/// The rows of a response.
pub(crate) const ROWS_MAX: usize = 10_000;
/// How long a response waits for memory.
pub(crate) const MEMORY_WAIT: Duration = Duration::from_secs(20);
/// How long a query reads the log.
pub(crate) const READING_TIME: Duration = Duration::from_secs(20);

/// The limit that has ended a page.
#[derive(Clone, Copy)]
pub(crate) enum Limit {
    Rows,
    ResponseBytes,
    Reading,
    /// The message with this enqueue time has too many readings, or too large ones.
    Message(u64),
}

/// The sizes that tests reduce, to reach them with few records.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Limits {
    /// The bytes of a response's rows. A single row may have twice as many.
    pub(crate) response_bytes: usize,
    /// The bytes of the log that a query scans. The batches that the index names don't count, because their size depends on the
    /// load from other devices.
    pub(crate) scan_bytes: u64,
    /// The bytes of one read of the log.
    pub(crate) read_bytes: u64,
    /// A file is written when it has this many entries.
    pub(crate) file_entries: usize,
    /// A file is also written when it covers this many bytes of the log.
    pub(crate) file_log_bytes: u64,
    /// The number of files that merge into one file.
    pub(crate) merged_files: usize,
    /// The bits of a hash that the index keeps.
    pub(crate) hash_mask: u32,
}

impl Default for Limits {
    fn default() -> Limits {
        Limits {
            // The rest of 4 MiB is for the other members of the response.
            response_bytes: (4 << 20) - 4096,
            scan_bytes: 256 << 20,
            read_bytes: 256 << 10,
            file_entries: 16_384,
            file_log_bytes: 16 << 20,
            merged_files: 64,
            hash_mask: u32::MAX,
        }
    }
}
