//! The feature levels, and the [`Feature`]s that depend on them.
//!
//! A cluster uses a new stored form or rule of apply only when all its nodes know it, so that the previous release can read
//! everything until the level rises. A serving hub is at [`LEVEL_MIN`] or higher, so there are two kinds of features:
//!
//! - A feature up to [`LEVEL_MIN`] is always on for new work. It is listed only because the replay of old log entries, or a
//!   decoder of stored data, depends on it. No other code may ask for it.
//! - A feature above [`LEVEL_MIN`] waits for the cluster's level. Services and front ends ask through `DeviceHub::supports` and
//!   `DeviceHub::require` in `fleetline-hub`.
//!
//! Ask [`Feature::is_enabled_at`], and never compare a level with a number.
//!
//! Invariant: the level of a released feature never changes, because replicas must apply old entries in the same way.
//!
//! Not here: when a cluster's level rises (`level_rise` in `fleetline-cluster`), and how a partition follows it (`feature_level`
//! in `fleetline-partition`).

/// The highest feature level that this release knows. Level 1 is that of release 0.1.0, level 2 that of 0.2.0,
/// and so on. A released level gains no feature.
pub const FEATURE_LEVEL: u32 = 6;

/// The lowest feature level at which a hub serves clients. A hub with older data raises its level before it starts its services.
pub const LEVEL_MIN: u32 = 5;

/// A stored form, a message between nodes or a rule of apply that earlier releases don't know.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Feature {
    // Level 2
    /// Partitions forget the fences of ended sessions.
    ForgottenFences,
    /// Hub settings may exceed the original size limit.
    LargeSettings,

    // Level 3
    /// A trim may remove the newest batch too, and leave the stream empty.
    EmptyTrim,
    /// Fleet management, with its indexes, queries, jobs and guarded changes.
    Fleet,
    /// A new hub draws an origin, and its backups record that origin.
    HubOrigin,
    /// The control group checks changes of the catalog of named streams.
    NamedStreams,
    /// A partition has room for 20 million documents.
    Provisioning,
    /// The documents of topic partitions are counted separately for each kind.
    TopicQuotas,
    /// Partitions store workflow runs.
    Workflows,

    // Level 4
    /// A guarded bulk can require room for new documents.
    Alarms,
    /// Named streams can be compacted, and their records can be deleted up to an offset.
    Compaction,
    /// The command that notes the delivery of a cloud-to-device message. An expired lock counts as a delivery too.
    DeliveryCounts,
    /// Partitions store the time of each device's last message, and sessions have an address and a disconnect reason.
    DeviceActivity,
    /// A device moves between hubs with all its data.
    DeviceMoves,
    /// A full partition accepts the hub's own documents, and commits follow the separate limits of a topic partition.
    DocumentRoom,
    /// An IoT Edge gateway opens sessions for the identities in its scope, and its revocations are recorded.
    EdgeGateways,
    /// A replacement's patch has its removals, a new session gets the desired names, and reports count in the twin's version.
    ExactTwins,
    /// The control group records the voters with which a new partition starts.
    FirstVoters,
    /// Named streams have configs, and a partition accepts the continuation of a producer that it has forgotten.
    KafkaExtensions,
    /// The twin in a device's lifecycle event has its `status`.
    LifecycleStatus,
    /// MQTT topics and filters of more than 448 bytes, in the keys of records and in the names of documents.
    LongMqttTopics,
    /// Commands see all cloud-to-device messages of a queue that exceeds its limit.
    LongQueues,
    /// Documents keep the waiting messages of MQTT sessions and shared subscriptions beyond retention.
    MqttBacklogs,
    /// Twins record their installed update, and devices can have imported hawkBit tokens.
    RolloutOperations,
    /// Partitions keep the earlier versions of the twin paths that routes read.
    RouteHistory,
    /// The hub's own consumer groups are counted separately.
    SeparateGroupRoom,
    /// Closing a session can leave a fence.
    SessionFences,
    /// A stream can start at an offset above 0.
    StableOffsets,
    /// The hub records which restore or recovery has issued each stream number.
    StreamOrigins,
    /// ETags of identities never repeat, sessions record their credential, and an update can leave fields unchanged.
    UniqueEtags,
    /// Endpoints are stored with their `dataRules`.
    WaitingSenders,

    // Level 5
    /// The rise to this level gives existing endpoints the options that keep their behavior.
    CompatibilityOptions,
    /// At a device's limit of open uploads, a new upload replaces the oldest upload of the same file.
    ReplacedUploads,
    /// A rollout repeats its update for a device that has fallen back, and keeps the verdicts of deleted devices. Its changes
    /// name the identity's generation, and its plan can have the condition `installed`.
    RepeatedUpdates,
    /// Endpoints are stored with their `timeRules`.
    RouteValues,
    /// A resubmitted run and its successor name each other.
    RunRepairs,
    /// Cloud-to-device messages have longer lifetimes, and their outcomes are events. Job results record the identity's generation.
    WaitingWork,

    // Level 6
    /// A route's windows can follow the device's time.
    DeviceTimeWindows,
    /// `{$body.NAME}` in the binding expressions of functions.
    BodyExpressions,
    /// A disabled workflow keeps its checkpoints.
    WorkflowPositions,
    /// A function that stops leaves the results of the records that ran ahead of its checkpoint in a document.
    FunctionResults,
    /// The hub records digests of the values that hub files have applied.
    HubFileDigests,
    /// Documents count the records that the hub's own readers have missed. A full partition accepts them.
    StoredLosses,
    /// A single cloud-to-device message can be withdrawn. Deleting an identity purges its messages, and keeps its feedback.
    CommandWithdrawal,
    /// The retention is a hub setting whose size can follow the disks. A stream with its own time but without its own size refuses
    /// appends at the hub's size.
    RetentionSetting,
    /// The stored form of policies, IP rules and device CAs in which an omission grants nothing.
    ExplicitAccess,
    /// Dead letters keep large messages and leave the room of other documents alone, and a resend records its progress.
    WholeDeadLetters,
    /// `TO_UTC` can have a date order.
    DateOrders,
    /// Routing endpoints can have any value of the options that replace `dataRules` and `timeRules`, such as `timeZone`.
    EndpointOptions,
    /// A workflow's `smtp` connection can log in with OAuth, and an `oauth` connection can have a refresh token.
    MailOAuth,
    /// The key of an uploaded file has the characters outside ASCII unencoded.
    UnicodeFileKeys,
    /// One node paces the calls that all nodes make to an endpoint.
    SharedEndpointRates,
}

impl Feature {
    /// Whether a cluster, a partition or a node at `level` has this feature.
    #[inline]
    pub const fn is_enabled_at(self, level: u32) -> bool {
        level >= self.level()
    }

    /// The first feature level with this feature.
    pub const fn level(self) -> u32 {
        match self {
            Feature::ForgottenFences | Feature::LargeSettings => 2,
            Feature::EmptyTrim
            | Feature::Fleet
            | Feature::HubOrigin
            | Feature::NamedStreams
            | Feature::Provisioning
            | Feature::TopicQuotas
            | Feature::Workflows => 3,
            Feature::Alarms
            | Feature::Compaction
            | Feature::DeliveryCounts
            | Feature::DeviceActivity
            | Feature::DeviceMoves
            | Feature::DocumentRoom
            | Feature::EdgeGateways
            | Feature::ExactTwins
            | Feature::FirstVoters
            | Feature::KafkaExtensions
            | Feature::LifecycleStatus
            | Feature::LongMqttTopics
            | Feature::LongQueues
            | Feature::MqttBacklogs
            | Feature::RolloutOperations
            | Feature::RouteHistory
            | Feature::SeparateGroupRoom
            | Feature::SessionFences
            | Feature::StableOffsets
            | Feature::StreamOrigins
            | Feature::UniqueEtags
            | Feature::WaitingSenders => 4,
            Feature::CompatibilityOptions
            | Feature::ReplacedUploads
            | Feature::RepeatedUpdates
            | Feature::RouteValues
            | Feature::RunRepairs
            | Feature::WaitingWork => 5,
            Feature::CommandWithdrawal
            | Feature::DeviceTimeWindows
            | Feature::RetentionSetting
            | Feature::BodyExpressions
            | Feature::WorkflowPositions
            | Feature::HubFileDigests
            | Feature::FunctionResults
            | Feature::StoredLosses
            | Feature::ExplicitAccess
            | Feature::EndpointOptions
            | Feature::MailOAuth
            | Feature::UnicodeFileKeys
            | Feature::SharedEndpointRates
            | Feature::DateOrders
            | Feature::WholeDeadLetters => 6,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_feature_is_enabled_from_its_level_on() {
        assert_eq!([2, 3, 4].map(|level| Feature::Fleet.is_enabled_at(level)), [false, true, true]);
    }
}
