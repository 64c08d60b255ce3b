//! The table of a pool's accounts: what each is for, the service that it belongs to, and its size.
//!
//! The limits add up to more than the pool's capacity, because no workload fills all accounts.
//! `docs/reference/deployment.md#the-memory-pool` lists them.

const KIB: u64 = 1 << 10;
const MIB: u64 = 1 << 20;

/// Declares [`Purpose`]. Each row has the service, the limit at the smallest memory limit, and whether the account is elastic.
macro_rules! purposes {
    ($($(#[$doc:meta])* $name:ident: $service:literal, $limit:expr, $is_elastic:expr;)*) => {
        /// The purpose of reserved memory.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        #[non_exhaustive]
        pub enum Purpose {
            $($(#[$doc])* $name,)*
        }

        impl Purpose {
            pub(super) const ALL: [Purpose; [$(Purpose::$name),*].len()] = [$(Purpose::$name),*];

            fn row(self) -> (&'static str, u64, bool) {
                match self {
                    $(Purpose::$name => ($service, $limit, $is_elastic),)*
                }
            }
        }
    };
}

/// A quarter of the limit is guaranteed.
const ELASTIC: bool = true;
/// The whole limit is guaranteed.
const FIXED: bool = false;

purposes! {
    /// Large messages that are being received, or that wait for their partition.
    Input: "connections", 4 * MIB, FIXED;
    /// Output that clients haven't read yet. Beyond the limit, connections write in small batches.
    Output: "connections", 8 * MIB, FIXED;
    /// Messages that wait for stalled subscribers and AMQP receivers. Beyond the limit, they are read from the log again later.
    ReadAhead: "connections", 8 * MIB, ELASTIC;
    /// Output that QUIC clients haven't acknowledged yet. Beyond the limit, each connection gets a small send window.
    QuicOutput: "connections", 16 * MIB, ELASTIC;
    /// The telemetry batches of one partition, in a hub of up to 32 partitions. They are sized by the limit, and not counted.
    Ingest: "connections", 192 * KIB, FIXED;
    /// The batches of native clients that were admitted under pressure.
    NativeAppends: "producers", 2 * MIB, FIXED;
    /// The same for the node's other front ends and its services.
    OwnAppends: "producers", 2 * MIB, FIXED;
    /// The same for batches that other nodes forward. With one account for both, two nodes could block each other.
    PeerAppends: "producers", 2 * MIB, FIXED;
    /// Large Kafka requests that are arriving or being handled.
    KafkaRequests: "kafka", 4 * MIB, ELASTIC;
    /// Converted Kafka batches that are being appended.
    KafkaBatches: "kafka", 4 * MIB, ELASTIC;
    /// Kafka responses that are being built or sent.
    KafkaResponses: "kafka", 4 * MIB, ELASTIC;
    /// Messages that are being delivered to endpoints.
    Deliveries: "routing", 8 * MIB, ELASTIC;
    /// The text of the large bodies that routes are parsing. It takes a hundred times as much memory, but only for a moment.
    RouteBodies: "routing", 72 * KIB, FIXED;
    /// The aggregates of the windows that routes are computing or delivering.
    RouteWindows: "routing", 8 * MIB, ELASTIC;
    /// The devices and the alarms that monitors keep. Beyond the limit, further devices and incidents are not watched.
    Monitors: "alarms", 24 * MIB, FIXED;
    /// The rows that queries have collected for their pages, until the client has read them.
    Queries: "queries", 8 * MIB, ELASTIC;
    /// Workflow runs in memory.
    WorkflowRuns: "workflows", 8 * MIB, ELASTIC;
    /// The turn of the one large run, or of its history, that may be in memory. Any reservation fills this account.
    WorkflowLargeRun: "workflows", KIB, FIXED;
    /// Open requests to the workflow engine.
    WorkflowRequests: "workflows", 8 * MIB, ELASTIC;
    /// The parsed inputs of those requests.
    WorkflowInputs: "workflows", 8 * MIB, ELASTIC;
    /// The requests that steps are sending. One slow host can take a quarter.
    WorkflowCalls: "workflows", 8 * MIB, FIXED;
    /// Large responses to steps, until they are parsed.
    WorkflowResponses: "workflows", 8 * MIB, ELASTIC;
    /// Parsed responses, until their runs have stored them.
    WorkflowResults: "workflows", 8 * MIB, ELASTIC;
    /// The histories of runs that are being shown.
    WorkflowHistories: "workflows", 8 * MIB, ELASTIC;
    /// Large responses to `callHttp` of Durable Functions, while they are read.
    DurableResponses: "workflows", 8 * MIB, ELASTIC;
    /// The external inputs of function invocations.
    FunctionInputs: "functions", 8 * MIB, ELASTIC;
    /// The bodies of HTTP requests to functions.
    FunctionRequests: "functions", 16 * MIB, ELASTIC;
    /// Published SignalR messages that are queued for clients.
    RealtimeQueues: "signalr", 8 * MIB, ELASTIC;
    /// SignalR messages for nodes that are slow. The limit applies to each such node.
    RealtimeBacklogs: "signalr", 8 * MIB, FIXED;
    /// The long queues of SignalR clients.
    RealtimeClients: "signalr", 16 * MIB, ELASTIC;
    /// The index of topics, for subscribers that are behind.
    TopicIndex: "topics", 8 * MIB, ELASTIC;
    /// Cached pages of retained messages.
    RetainedMessages: "topics", 8 * MIB, ELASTIC;
    /// The unfinished messages of shared subscriptions.
    SharedSubscriptions: "topics", 8 * MIB, ELASTIC;
    /// The sessions whose waiting messages are being copied from the log, or counted.
    Backlogs: "topics", 8 * MIB, ELASTIC;
    /// Cached batches of subscribers. The limit applies to each partition, and also to the look-ahead of a route.
    PartitionCache: "topics", 256 * KIB, FIXED;
}

impl Purpose {
    /// The label in metrics.
    pub(super) fn service(self) -> &'static str {
        self.row().0
    }

    pub(super) fn limit(self) -> u64 {
        self.row().1
    }

    pub(super) fn is_elastic(self) -> bool {
        self.row().2
    }
}
