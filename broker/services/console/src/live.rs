//! The interfaces through which the console uses the node's other services.

use async_trait::async_trait;
use serde_json::{Map, Value};

/// The SignalR hub `console`.
///
/// The page connects with the public SignalR client. Targets that it listens to:
///
/// - `tick`, `positions`, `records`: by the console's feed (the crate's `live_feed` module says what is in them);
/// - `alarm`: by functions, one argument `{device, text, value?, level?, at?}`; `level` is `info`,
///   `warning` (default) or `critical`, `at` milliseconds since 1970. The node also stores it as an alarm of the device.
pub trait Live: Send + Sync + 'static {
    /// Sends an invocation to all open consoles. `arguments` is an array. Must not block, and drops a message that
    /// can't be sent.
    fn publish(&self, target: &str, arguments: Value);

    /// The number of open consoles, as far as it is known. It covers all nodes for [`FeedScope::Led`].
    fn watchers(&self) -> usize;

    /// The URL of the hub and an access token for `user`. The connection ends together with the user's session, at
    /// `expires` (seconds since 1970). A URL that begins with a slash has the page's origin. Another origin must be listed in
    /// [`ConsoleParts::connect_sources`](crate::ConsoleParts).
    fn negotiate(&self, user: &str, expires: u64) -> (String, String);
}

/// The status of the functions in the cluster.
#[async_trait]
pub trait FunctionsView: Send + Sync + 'static {
    /// `{"functions": [{…}]}`, each with `name`, and these optional fields: `app`, `kind` (`wasm`,
    /// `python`, `node`), `trigger`, `state` (`running`, `starting`, `stopped`, `failed`), `invocations`,
    /// `failures`, `durationMs` (`{mean, p99}`), `lag` (records), `error` (the last one), `logs`
    /// (`[{at, level, text}]`, oldest first, some dozens at the most).
    async fn status(&self) -> Value;
}

/// The consoles of the other nodes. Each feed covers only the partitions that its node leads.
#[async_trait]
pub trait OtherFeeds: Send + Sync + 'static {
    /// [`Console::positions`](crate::Console::positions) of each node that answers in time.
    async fn positions(&self) -> Vec<Value>;

    /// [`Console::node_report`](crate::Console::node_report) of each node that answers in time.
    async fn node_reports(&self) -> Vec<Value> {
        Vec::new()
    }
}

/// Counters since the node's start, for rates.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counters {
    /// Connections of devices and services to this node, now.
    pub connections: u64,
    /// Messages sent to stream readers, MQTT clients and SignalR clients; `None` if not measured.
    pub records_out: Option<u64>,
    /// Bytes sent to stream readers and SignalR clients; `None` if not measured.
    pub bytes_out: Option<u64>,
}

/// The resources of a node; `None` if not measured.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Machine {
    /// Free bytes of the disk that the log is on.
    pub free_bytes: Option<u64>,
    /// The resident memory of the node's process.
    pub memory_bytes: Option<u64>,
}

/// This node's counters.
pub trait Meters: Send + Sync + 'static {
    /// The current counters.
    fn read(&self) -> Counters;
    /// The current resources.
    fn machine(&self) -> Machine {
        Machine::default()
    }
    /// The values for the pages about nodes, SignalR hubs and backups. Each field is optional: `version`, `uptimeMs`,
    /// `cpuMs`, `cpus`, `memoryBytes`, `freeBytes`, `listeners`, `mqtt`, `signalr` and `backup`.
    fn details(&self) -> Map<String, Value> {
        Map::new()
    }
}

/// Which partitions a node's feed follows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum FeedScope {
    /// The partitions that it leads. [`Live::publish`] reaches the consoles on all nodes, and the page adds up the
    /// nodes' values. Nothing is read or sent twice, however many nodes there are.
    #[default]
    Led,
    /// The partitions of which it has a replica. `publish` reaches only the consoles that are connected to this node.
    Held,
}
