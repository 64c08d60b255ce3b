//! The limits of the console, with their reasons.

use std::time::Duration;

pub use fleetline_access::console_token::{CLOCK_SKEW, TOKEN_BYTES_MAX, TOKEN_TTL_MAX};

/// The lifetime of the token with which the page calls the hub's REST API. The page renews it.
pub const HUB_TOKEN_TTL: Duration = Duration::from_secs(300);

/// The longest time that a connection to the live feed lasts. The page then asks for a new one.
pub const FEED_CONNECTION_TTL: Duration = Duration::from_secs(600);

/// Failed sign-ins from one address before the address is throttled. An IPv6 /64 network counts as one address.
pub const FAILURES_MAX: u32 = 10;

/// The period in which failed sign-ins are counted.
pub const FAILURES_WINDOW: Duration = Duration::from_secs(60);

/// Addresses whose failures are remembered, at about 100 bytes each. Beyond this, the oldest are dropped.
pub const FAILURES_ADDRESSES_MAX: usize = 10_000;

/// Concurrent OIDC sign-ins. Each makes a request to the identity provider.
pub const CODES_MAX: usize = 16;

/// The size of a request body. A change of desired properties has at most 32 KiB.
pub const BODY_BYTES_MAX: usize = 64 << 10;

/// The timeout for reading a request body.
pub const BODY_TIME: Duration = Duration::from_secs(10);

/// Devices in one page of the list.
pub const PAGE_MAX: usize = 200;

/// Devices in one page if the request has no `limit`.
pub const PAGE_DEFAULT: usize = 50;

/// Identities that one request for the device list reads. A search over more devices takes several requests.
pub const LIST_SCAN_MAX: usize = 4_000;

/// Identities that are requested from one leader at a time. With full twins they take some megabytes.
pub const LIST_ASK: u32 = 200;

/// The size of a search text.
pub const SEARCH_BYTES_MAX: usize = 128;

/// Modules of a device that are shown.
pub const MODULES_MAX: u32 = 50;

/// Records in one answer.
pub const TELEMETRY_MAX: usize = 500;

/// Records in one answer if the request has no `limit`.
pub const TELEMETRY_DEFAULT: usize = 100;

/// Records that one scan reads.
pub const SCAN_RECORDS_MAX: u64 = 65_536;

/// Bytes that one scan reads.
pub const SCAN_BYTES_MAX: u64 = 16 << 20;

/// Concurrent scans. Each can hold `SCAN_BYTES_MAX` in memory.
pub const SCANS_MAX: usize = 2;

/// The size up to which a record's body is shown in full. A longer body is truncated and marked.
pub const BODY_SHOWN_MAX: usize = 16 << 10;

/// Properties of a record that are shown.
pub const PROPERTIES_SHOWN_MAX: usize = 32;

/// Consumer groups whose lag is shown.
pub const GROUPS_MAX: usize = 20;

/// How long the device counts are cached. Reading them costs a request to every leader.
pub const COUNTS_TTL: Duration = Duration::from_secs(2);

/// The timeout for collecting values from all leaders. Late values are left out of the answer.
pub const COUNTS_WAIT: Duration = Duration::from_secs(2);

/// Concurrent requests to leaders for one answer.
pub const COUNTS_AT_ONCE: usize = 16;

/// The interval at which the live feed publishes.
pub const TICK: Duration = Duration::from_millis(500);

/// Bytes that a tick reads from all partitions. Records beyond this are counted but not read.
pub const TICK_BYTES_MAX: u64 = 2 << 20;

/// The smallest read from one partition in a tick.
pub const TICK_PARTITION_BYTES_MIN: u64 = 64 << 10;

/// The lag in records at which the feed skips to the end of a partition.
pub const FEED_LAG_MAX: u64 = 8_192;

/// How many records before the end of a partition the feed starts, so that a new page isn't empty.
pub const FEED_TAIL_RECORDS: u64 = 2_048;

/// Device positions in one tick.
pub const POSITIONS_MAX: usize = 500;

/// Devices whose last position is remembered for pages that open later.
pub const POSITIONS_KEPT_MAX: usize = 5_000;

/// The largest body that is searched for a position.
pub const POSITION_BODY_MAX: usize = 8 << 10;

/// Sample records in one tick.
pub const SAMPLE_MAX: usize = 20;

/// Characters of a sampled record's body.
pub const SAMPLE_TEXT_MAX: usize = 400;

/// Partitions that one tick reports.
pub const TICK_PARTITIONS_MAX: usize = 256;
