//! The options of function apps, and all limits with their reasons.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

/// The options of the functions service on a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FunctionsOptions {
    /// The directory where apps are unpacked, by the hash of their archive. It is only a cache.
    pub scratch: PathBuf,
    /// Bytes of an archive. Default 1 GiB, as in Azure. An archive is streamed through a temporary file.
    pub archive_bytes_max: usize,
    /// Bytes of an app's unpacked files. Default 4 GiB, so that a small archive can't fill the disk.
    pub unpacked_bytes_max: u64,
    /// Files and folders of an app. Default 200,000: a folder of packages of Node has tens of thousands.
    pub unpacked_files_max: usize,
    /// Versions of an app that are kept, the active one included. Default 5.
    pub versions_kept: usize,
    /// Apps of a cluster. Default 64: each is a setting of the hub, which every node holds.
    pub apps_max: usize,
    /// The timeout of an invocation if `host.json` sets none. Default 5 minutes.
    pub function_timeout: Duration,
    /// The longest timeout that `host.json` may set. Default 30 minutes, because a partition
    /// waits for its invocation.
    pub function_timeout_max: Duration,
    /// Records of one invocation when `host.json` doesn't say. Default 100.
    pub event_batch: usize,
    /// Bytes of the records of one invocation; one record always fits. Default 1 MiB.
    pub batch_bytes: usize,
    /// Bytes that are read from a partition at once. Default 1 MiB.
    pub read_bytes: u64,
    /// How long a read waits for a record. Default 20 s.
    pub read_wait: Duration,
    /// Invocations of one function at a time on this node, unless its app sets a limit. Default 64, and half for an activity.
    pub concurrency: usize,
    /// HTTP requests of one function that run or wait on this node; beyond it they get 429. Default 200.
    pub http_outstanding: usize,
    /// Bytes of an HTTP request's body. Default 8 MiB.
    pub http_body_max: usize,
    /// The total bytes of one app's request bodies, beyond which requests get 429. Default 128 MiB. Anyone can call an
    /// anonymous function.
    pub http_bodies_max: usize,
    /// How long an HTTP body may take, and how long the upload of an archive may stall. Default 60 s.
    pub http_body_timeout: Duration,
    /// How long a worker lives without an invocation. Default 5 minutes.
    pub idle_stop: Duration,
    /// The margin after a drain's time limit, in which the last invocations may deliver their results. Default 5 s.
    pub stop_grace: Duration,
    /// How often a worker may crash during one batch before that counts as a failure. Default 3.
    pub crashes_max: u32,
    /// How long a failed record waits for a record of another sender, before its own sender's next record is tried. For the same
    /// time after a recovery, an outage counts as flapping. Default 30 s.
    pub witness_wait: Duration,
    /// The shortest and the longest wait before something that failed is tried again. Default 200 ms, 30 s.
    pub backoff: (Duration, Duration),
    /// How long a running tick may go without renewal, beyond its function's timeout, before another node takes it.
    /// Default 30 s.
    pub timer_grace: Duration,
    /// How long a member of a consumer group may be silent. Default 10 s.
    pub session_timeout: Duration,
    /// How long triggers may finish when their app is deleted or the node shuts down, and stream triggers when it is replaced.
    /// Default 30 s. In all other cases, they have the function's timeout.
    pub revoke_grace: Duration,
    /// How often the lag is measured. Default 5 s.
    pub scale_interval: Duration,
    /// Skipped records after which a checkpoint is stored although no function ran. Default 10,000.
    pub skip_checkpoint: u64,
    /// How long skipped records may go without a checkpoint. Default 5 s, because they look like lag to other nodes.
    pub skip_interval: Duration,
    /// Lines of a function's log that a node keeps. Default 1,000.
    pub log_lines: usize,
    /// Bytes of a line. Default 4 KiB.
    pub log_line_bytes: usize,
    /// How long other nodes may take to answer. Default 5 s.
    pub peer_timeout: Duration,
}

impl FunctionsOptions {
    /// The defaults, with apps unpacked in `scratch`.
    pub fn new(scratch: impl Into<PathBuf>) -> FunctionsOptions {
        FunctionsOptions {
            scratch: scratch.into(),
            archive_bytes_max: 1 << 30,
            unpacked_bytes_max: 4 << 30,
            unpacked_files_max: 200_000,
            versions_kept: 5,
            apps_max: 64,
            function_timeout: Duration::from_secs(5 * 60),
            function_timeout_max: Duration::from_secs(30 * 60),
            event_batch: 100,
            batch_bytes: 1 << 20,
            read_bytes: 1 << 20,
            read_wait: Duration::from_secs(20),
            concurrency: 64,
            http_outstanding: 200,
            http_body_max: 8 << 20,
            http_bodies_max: 128 << 20,
            http_body_timeout: Duration::from_secs(60),
            idle_stop: Duration::from_secs(5 * 60),
            stop_grace: Duration::from_secs(5),
            crashes_max: 3,
            witness_wait: Duration::from_secs(30),
            backoff: (Duration::from_millis(200), Duration::from_secs(30)),
            timer_grace: Duration::from_secs(30),
            session_timeout: Duration::from_secs(10),
            revoke_grace: Duration::from_secs(30),
            scale_interval: Duration::from_secs(5),
            skip_checkpoint: 10_000,
            skip_interval: Duration::from_secs(5),
            log_lines: 1_000,
            log_line_bytes: 4 << 10,
            peer_timeout: Duration::from_secs(5),
        }
    }
}

/// How the app under local development runs.
#[derive(Clone, Default)]
pub struct LocalOptions {
    /// The `site-packages` directory of the developer's virtual environment.
    pub python_packages: Option<PathBuf>,
    /// App settings that override those in `local.settings.json`.
    pub settings: BTreeMap<String, String>,
    /// Whether invocations may pause in a debugger, even if no setting starts one.
    pub is_debugged: bool,
    /// Whether the developer's own programs and pages need no key. Set it only if the port without TLS listens on loopback.
    pub is_key_optional: bool,
    /// The URL of the port without TLS. With it, the URLs of HTTP functions are logged.
    pub origin: Option<String>,
}

fleetline_types::debug_without_secrets!(LocalOptions {
    python_packages,
    is_debugged,
    is_key_optional,
    origin
});

/// How long the app under local development may finish its stream invocations at a reload, and its other invocations at the end.
pub(crate) const LOCAL_GRACE: Duration = Duration::from_secs(1);
/// The time limit of an invocation that may pause in a debugger.
pub(crate) const DEBUGGED_TIMEOUT: Duration = Duration::from_secs(24 * 3600);
/// The app setting with the limit for each function's concurrent invocations. With `__FUNCTION` appended, it is for one function.
pub(crate) const CONCURRENCY: &str = "FLEETLINE_MAX_CONCURRENCY";
/// The invocations of all functions of an app at a time. A worker process has a thread for each of them.
pub(crate) const WORKER_PLACES: usize = 256;
/// The replaced revisions of an app that may drain on a node. Each has its own workers. A further revision waits.
pub(crate) const DRAINING_MAX: usize = 8;
/// The most records of one invocation that `host.json` may ask for: a batch is held in memory, and its
/// metadata is an object per record.
pub(crate) const EVENT_BATCH_MAX: usize = 5_000;
/// How often an idempotent request is repeated, which lasts through a leader election.
pub(crate) const REQUEST_RETRIES: u32 = 20;
/// Keys of a function's state in one partition, as components see it (`broker/services/wasm`).
pub(crate) const STATE_KEYS_MAX: usize = 64;
/// Bytes of such a key.
pub(crate) const STATE_KEY_BYTES_MAX: usize = 256;
/// Bytes of such a value.
pub(crate) const STATE_VALUE_BYTES_MAX: usize = 64 << 10;
/// Settings of an app, and their bytes together: all of an app is one setting of the hub (48 KiB).
pub(crate) const APP_SETTINGS_MAX: usize = 256;
/// See [`APP_SETTINGS_MAX`].
pub(crate) const APP_SETTINGS_BYTES_MAX: usize = 24 << 10;
/// Keys of one app, for the same reason.
pub(crate) const APP_KEYS_MAX: usize = 128;
/// Functions of an app.
pub(crate) const FUNCTIONS_MAX: usize = 200;
/// Bytes of what the hub stores about an app's functions.
pub(crate) const METADATA_BYTES_MAX: usize = 1 << 20;
/// The app setting with the web origins that may call the app.
pub(crate) const CORS_ORIGINS: &str = "CORS_ALLOWED_ORIGINS";
/// The app setting that allows those origins to send credentials.
pub(crate) const CORS_CREDENTIALS: &str = "CORS_SUPPORT_CREDENTIALS";
/// The environment variable with the app's path under the hub's own host name, for web frameworks.
pub(crate) const PATH_PREFIX: &str = "FLEETLINE_PATH_PREFIX";
