//! The options and limits of SignalR hubs, each with its reason.

use std::time::Duration;

use fleetline_realtime_protocol::session::Options as SessionOptions;

/// The options of the service on one node.
#[derive(Clone, Debug)]
pub struct RealtimeOptions {
    /// How clients reach the hub: `https://host` or `https://host:port`, without a path. Stands in the
    /// connection string and in what [`crate::Realtime::negotiate`] answers.
    pub endpoint: String,
    /// How connections behave: time-outs, sizes of messages, what is kept for resuming.
    pub session: SessionOptions,
    /// The limits.
    pub limits: RealtimeLimits,
}

impl RealtimeOptions {
    /// The default options with this endpoint.
    pub fn new(endpoint: impl Into<String>) -> RealtimeOptions {
        RealtimeOptions {
            endpoint: endpoint.into(),
            session: SessionOptions::default(),
            limits: RealtimeLimits::default(),
        }
    }
}

/// The limits of one node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RealtimeLimits {
    /// Connections of the node; more are answered 503. Default 200,000: twice the design target.
    pub connections_max: usize,
    /// Bytes of answers that wait for one client before it isn't read any more. A client is dropped if eight times as many
    /// bytes arrive for it while it accepts none. Default 1 MiB.
    pub queue_bytes_max: usize,
    /// A client is dropped if 32 times as many messages wait for it. Default 4,096.
    pub queue_messages_max: usize,
    /// Groups of one connection. Default 1,000.
    pub groups_max: usize,
    /// Tasks that fan messages out. Default 0: as many as there are processors, at most 8. A hub's
    /// messages go through one of them, in order.
    pub fanout_lanes: usize,
    /// Bytes that wait for one fan-out task, or for one partition's directory; then publishers are told
    /// that the hub is busy. Default 32 MiB: more than one REST body of 1 MiB from each of many callers.
    pub publish_bytes_max: usize,
    /// Bytes that one call to another node carries, unless one message has more. Default 1 MiB of the 4
    /// that a call may have.
    pub batch_bytes_max: usize,
    /// Keys that one call registers with a directory. Default 10,000: about half a megabyte.
    pub interest_keys_max: usize,
    /// How long a connection or a new group member waits until the directory knows of it. Default 10 s.
    pub join_wait: Duration,
    /// How long one call to another node may take. Default 5 s.
    pub call_wait: Duration,
    /// How long the directory believes a node that doesn't refresh. Default 15 s: three refreshes.
    pub interest_expiry: Duration,
    /// How often a node refreshes what it registered. Default 5 s.
    pub interest_refresh: Duration,
    /// The invocations of one client that may wait behind the current invocation before reading stops. Default 16.
    pub backlog_max: usize,
    /// Bytes of the streams that one client sends with its calls, as long as they wait for their end. Default 1 MiB.
    pub upload_bytes_max: usize,
    /// How long a client may take to answer a call of a backend. Default 30 s.
    pub invoke_wait: Duration,
    /// Bytes of a client's POST, unless the largest message needs more. Default 256 KiB.
    pub post_bytes_max: usize,
    /// Events of one hub that upstreams and functions handle at a time. Default 100.
    pub events_per_hub: usize,
    /// How long an upstream may take, the wait for its turn included. Default 30 s.
    pub upstream_wait: Duration,
    /// Bytes of an upstream's answer. Default 4 MiB: enough to return the largest message of a client.
    pub upstream_reply_max: usize,
    /// Connections to one upstream that are kept for the next call. Default 16.
    pub upstream_idle_max: usize,
    /// Bytes that a bridge reads at a time. Default 1 MiB.
    pub bridge_read_bytes: u64,
    /// How often a bridge saves its checkpoint. After a failover, that much may be sent again. Default 1 s.
    pub bridge_note: Duration,
    /// The age beyond which a bridge skips records after a failover. Default 60 s.
    pub bridge_back: Duration,
}

impl Default for RealtimeLimits {
    fn default() -> RealtimeLimits {
        RealtimeLimits {
            connections_max: 200_000,
            queue_bytes_max: 1 << 20,
            queue_messages_max: 4_096,
            groups_max: 1_000,
            fanout_lanes: 0,
            publish_bytes_max: 32 << 20,
            batch_bytes_max: 1 << 20,
            interest_keys_max: 10_000,
            join_wait: Duration::from_secs(10),
            call_wait: Duration::from_secs(5),
            interest_expiry: Duration::from_secs(15),
            interest_refresh: Duration::from_secs(5),
            backlog_max: 16,
            upload_bytes_max: 1 << 20,
            invoke_wait: Duration::from_secs(30),
            post_bytes_max: 256 << 10,
            events_per_hub: 100,
            upstream_wait: Duration::from_secs(30),
            upstream_reply_max: 4 << 20,
            upstream_idle_max: 16,
            bridge_read_bytes: 1 << 20,
            bridge_note: Duration::from_secs(1),
            bridge_back: Duration::from_secs(60),
        }
    }
}

impl RealtimeLimits {
    /// How many fan-out tasks there are.
    pub(crate) fn lanes(&self) -> usize {
        match self.fanout_lanes {
            0 => std::thread::available_parallelism().map_or(1, usize::from).min(8),
            lanes => lanes,
        }
    }
}

/// The content of a queue.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Load {
    pub(crate) bytes: usize,
    pub(crate) items: usize,
}

impl Load {
    /// Counts one more item.
    pub(crate) fn add(&mut self, bytes: usize) {
        self.bytes += bytes;
        self.items += 1;
    }

    pub(crate) fn reaches(self, limit: Load) -> bool {
        self.bytes >= limit.bytes || self.items >= limit.items
    }
}

/// The limits of a queue that many clients in default mode share.
pub(crate) struct QueueLimits {
    /// From here on, senders that can wait do so.
    pub(crate) busy: Load,
    /// Here the queue is given up. There is room for all clients of a node to disconnect at once.
    pub(crate) max: Load,
}

/// The queue of one server connection.
pub(crate) const SERVER_QUEUE: QueueLimits = QueueLimits {
    busy: Load { bytes: 1 << 20, items: 8_192 },
    max: Load { bytes: 32 << 20, items: 262_144 },
};
/// The queue to one other node.
pub(crate) const LINK_QUEUE: QueueLimits = QueueLimits {
    busy: Load { bytes: 8 << 20, items: 32_768 },
    max: Load { bytes: 64 << 20, items: 262_144 },
};
/// The largest message from an app server, in all its protocols together.
pub(crate) const APP_MESSAGE_BYTES_MAX: usize = 16 << 20;
/// How many times `queue_bytes_max` may arrive for a client while it accepts nothing. A slow link accepts bytes only every few
/// seconds, and several of the largest messages must fit in between.
pub(crate) const QUEUE_FACTOR: usize = 8;
/// The same in default mode. The queue also holds the results and streams of the app, which can't be slowed down for one client.
pub(crate) const APP_QUEUE_FACTOR: usize = 16;
/// How many times `queue_messages_max` may wait for a client. The items of a stream are small, and 100,000 of them must fit.
pub(crate) const QUEUE_MESSAGES_FACTOR: usize = 32;
/// How many times `queue_bytes_max` the queues of a node may take together.
pub(crate) const LONG_QUEUES_FACTOR: usize = 512;
/// The request headers of a client in default mode, which are kept while it is connected.
pub(crate) const APP_HEADER_BYTES_MAX: usize = 16 << 10;
/// The server connections of a node. An app server opens five for each hub.
pub(crate) const SERVER_CONNECTIONS_MAX: usize = 4_096;
/// The unanswered requests of a server connection before it isn't read any more.
pub(crate) const SERVER_REQUESTS_MAX: usize = 4_096;
/// The calls from one node that wait for one client's results.
pub(crate) const PENDING_RESULTS_MAX: usize = 1_024;
