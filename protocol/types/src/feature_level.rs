//! The feature levels, and the [`Feature`]s that each level adds.
//!
//! A cluster uses a feature only when all its nodes know it, so that the previous release can read everything until the level
//! rises. Ask [`Feature::is_enabled_at`], and never compare a level with a number. Services and front ends ask through
//! `DeviceHub::supports` and `DeviceHub::require` in `fleetline-hub`.
//!
//! Invariant: the level of a released feature never changes, because replicas must apply old entries in the same way.
//!
//! Not here: when a cluster's level rises (`level_rise` in `fleetline-cluster`), and how a partition follows it (`level` in
//! `fleetline-partition`).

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
    /// Nodes can be backed up.
    Backups,
    /// Partitions forget the fences of ended sessions.
    ForgottenFences,
    /// Each node connects to every member.
    FullMesh,
    /// Nodes report their health issues.
    HealthReports,
    /// Hub settings of more than the original size limit, which have their own kind of command.
    LargeSettings,
    /// The command that marks the log position at which replicas compare their state.
    ReplicaMarks,
    /// MQTT topics and their partitions.
    Topics,

    // Level 3
    /// An MQTT bridge stores the filters that it has subscribed to.
    BridgeFilters,
    /// Partitions store the orchestrations of Durable Functions.
    DurableFunctions,
    /// A trim may remove the newest batch too, and leave the stream empty.
    EmptyTrim,
    /// The hub setting with the options for Event Hubs.
    EventHubsOptions,
    /// Bindings of functions for external services.
    ExternalBindings,
    /// Fleet management, with its indexes, queries, jobs and guarded changes.
    Fleet,
    /// Function apps as zip files, in a wrapping directory, or as large archives.
    FunctionArchives,
    /// The entry that appends records only if its conditions hold.
    GuardedAppend,
    /// Hub files can be applied.
    HubFile,
    /// A new hub draws an origin, and a hub records its last backup.
    HubOrigin,
    /// Kafka clients and their consumer groups.
    Kafka,
    /// Large MQTT messages and wills.
    LargeMqttMessages,
    /// A function app may use Java, C# or a custom handler.
    MoreWorkerLanguages,
    /// Deny rules, anonymous MQTT clients and all formats of password hashes.
    MqttAccessRules,
    /// The hub setting with the options of the MQTT broker.
    MqttOptions,
    /// Further state in the documents of MQTT sessions and shared subscriptions, such as parked topics.
    MqttSessionState,
    /// Named streams, and policies that are restricted to streams.
    NamedStreams,
    /// Each function has its own consumer group.
    PrivateFunctionGroups,
    /// Enrollments, registrations, issuers and linked hubs.
    Provisioning,
    /// Message routes.
    Routes,
    /// Gateways send the requests of device sessions to leaders in batches.
    SessionBatches,
    /// SignalR hubs with app servers.
    SignalrDefaultMode,
    /// The signed URL of an upload has the version of the device's credentials.
    SignedUrlVersions,
    /// The documents of topic partitions are counted separately for each kind.
    TopicQuotas,
    /// Rules that assign MQTT topics to partitions.
    TopicRules,
    /// Workflow apps and their runs.
    Workflows,

    // Level 4
    /// Routes and workflows can read the events of alarms, and workflows can raise alarms.
    AlarmEvents,
    /// Alarm rules, the documents of monitors and incidents, and guarded bulks that need room for new documents.
    Alarms,
    /// Function apps can sign their users in, and a forwarded request can have a user.
    AppSignIn,
    /// The audit log is replicated.
    AuditReplication,
    /// An MQTT bridge stores its client ID, the start of each filter, its last import and the deletions that outlast the log.
    BridgeState,
    /// The command that drains a node only if enough nodes stay, or if the operator accepts fewer copies.
    CheckedDrains,
    /// Named streams can be compacted, and their records can be deleted up to an offset.
    Compaction,
    /// The command that notes the delivery of a cloud-to-device message. An expired lock counts as a delivery too.
    DeliveryCounts,
    /// Partitions store the time of each device's last message, and sessions have an address and a disconnect reason.
    DeviceActivity,
    /// A device moves between hubs with all its data, and a registration record can have such a move.
    DeviceMoves,
    /// A full partition accepts the hub's own documents, and commits follow the separate limits of a topic partition.
    DocumentRoom,
    /// An IoT Edge gateway opens sessions for the identities in its scope, and its revocations are recorded.
    EdgeGateways,
    /// Entries of the control group have a time.
    EntryTimes,
    /// A replacement's patch has its removals, a new session gets the desired names, and reports count in the twin's version.
    ExactTwins,
    /// A function app records which named streams its triggers first read.
    FirstStreams,
    /// The control group records the voters with which a new partition starts.
    FirstVoters,
    /// A version of a function app records that it follows Azure's current rules, and which settings its deployment changed.
    FunctionRules,
    /// Unused consumer groups can expire.
    GroupExpiry,
    /// Documents reserve the names of consumer groups for function apps.
    GroupReservations,
    /// Documents record the entries and values that hub files list without owning them.
    HubFileListings,
    /// Kafka's flexible versions between nodes, topic configs, long headers and partitioner, and the continuation of a
    /// forgotten producer.
    KafkaExtensions,
    /// The twin in a device's lifecycle event has its `status`.
    LifecycleStatus,
    /// MQTT topics and filters of more than 448 bytes, in the keys of records and in the names of documents.
    LongMqttTopics,
    /// Commands see all cloud-to-device messages of a queue that exceeds its limit.
    LongQueues,
    /// A directory of uploads stores a segment of a name that is too long for the file system as nested directories.
    LongUploadNames,
    /// A run's journal records the recipients that have a mail, and approval links are signed for a recipient and an option.
    MailRecipients,
    /// Maintenance mode, pinned leaders, and the reports of a node's condition.
    MaintenanceMode,
    /// A workflow records when its schedules were changed, apart from the start of its stream triggers.
    MovedSchedules,
    /// An HTTP service authenticates MQTT clients, and their sessions record what it has granted.
    MqttAuthService,
    /// Documents keep the waiting messages of MQTT sessions and shared subscriptions beyond retention.
    MqttBacklogs,
    /// The copy of an MQTT message in a named stream keeps its client, its response topic, its QoS and its retain flag.
    MqttCopies,
    /// Documents keep the results of registrations for polls, and the storage root keys that TPMs have sent.
    RegistrationResults,
    /// The replication factor can be changed, and a removal keeps an even number of copies.
    ReplicationFactor,
    /// Twins record their installed update, rollouts can be retried and cancelled, and devices can have imported hawkBit tokens.
    RolloutOperations,
    /// Routes can decode bodies, and topic partitions record the Sparkplug birth messages for them.
    RouteDecoders,
    /// Partitions keep the earlier versions of routes and twins, and endpoints can be paused.
    RouteHistory,
    /// Expressions of routes with `??`, `||`, conversions, wildcards and names that begin with a digit.
    RouteSyntax,
    /// Routes can aggregate the messages of a tumbling window.
    RouteWindows,
    /// The hub's own consumer groups are counted separately.
    SeparateGroupRoom,
    /// Closing a session can leave a fence.
    SessionFences,
    /// Nodes grant leases on the settings.
    SettingsLease,
    /// All receivers of file notifications respect the locks in one document.
    SharedNotificationLocks,
    /// A workflow's version and plan record that histories show the responses of calls with a secret login or address.
    ShownResponses,
    /// Records keep their offsets after a restore or a recovery, and a gap separates them from later records.
    StableOffsets,
    /// The hub records which restore or recovery has issued each stream number.
    StreamOrigins,
    /// A subscription that has lost its permission keeps the position of its backlog, and a session lists the messages
    /// that wait for a part of a permission.
    SuspendedSubscriptions,
    /// PostgreSQL endpoints can update rows, and Parquet columns have types.
    TableOptions,
    /// ETags of identities never repeat, sessions record their credential, and an update can leave fields unchanged.
    UniqueEtags,
    /// Documents record the open uploads, and where uploaded files are.
    UploadDocuments,
    /// The messages of a failing sender wait in documents, while an endpoint gets those of other senders. MQTT bridges
    /// have such documents too, and dead letters.
    WaitingSenders,
    /// Webhooks have templates for their body and their URL.
    WebhookTemplates,
    /// A workflow records the start of each source of records that was added to it.
    WorkflowSources,
    /// A workflow's connection names the stream that its triggers read.
    WorkflowStreams,

    // Level 5
    /// Alarm rules read series, device times and MQTT topics, and keep the latest results of their clauses. Alarms can be muted
    /// and acknowledged in bulk, and workflows can collect them. History queries have the options of readings.
    AlarmReadings,
    /// A bridge's cursors have the recently replaced values of its two-way topics.
    BridgeReplacedValues,
    /// A command that a function returns becomes a dead letter if its device's queue has no room.
    CommandDeadLetters,
    /// Apps, endpoints, streams and hub settings have options that keep the behavior of an earlier release.
    CompatibilityOptions,
    /// A cluster of five or more nodes has five control voters.
    FiveControlVoters,
    /// A node without workers forwards an invocation of any trigger to another node.
    ForwardedInvocations,
    /// A Kafka group records the retention time that a commit has asked for.
    KafkaOffsetRetention,
    /// At a device's limit of open uploads, a new upload replaces the oldest upload of the same file.
    ReplacedUploads,
    /// A hub can have more than 16 topic partitions.
    ManyTopicPartitions,
    /// The rules of an authentication service can depend on QoS and the retain flag, and it can be asked only at login.
    MqttAuthOptions,
    /// A partition without a majority can be recovered while the hub runs.
    PartitionRecovery,
    /// More than 16 policies, the action `audit/read`, OIDC claims that map to policies, and `refuseEmptyLists`. Certificates are
    /// listed with their permissions, and administrators can search the audit log and change the IP rules over QUIC.
    PolicyOptions,
    /// A rollout repeats its update for a device that has fallen back, and keeps the verdicts of deleted devices. Its changes
    /// name the identity's generation, and its plan can have the condition `installed`.
    RepeatedUpdates,
    /// Endpoints have `timeRules`, and windows can have `groupBy`, `each` and Sparkplug.
    RouteValues,
    /// A resubmitted run and its successor name each other, and a run can continue with a corrected definition. Events
    /// have keys by content. Runs record unsent and interrupted calls, and routes record deliveries beyond their checkpoint.
    RunRepairs,
    /// Cloud-to-device messages have configurable lifetimes, and their outcomes are events. Job results record the identity's
    /// generation, and a method job can repeat unanswered calls.
    WaitingWork,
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
            Feature::Backups
            | Feature::ForgottenFences
            | Feature::FullMesh
            | Feature::HealthReports
            | Feature::LargeSettings
            | Feature::ReplicaMarks
            | Feature::Topics => 2,
            Feature::BridgeFilters
            | Feature::DurableFunctions
            | Feature::EmptyTrim
            | Feature::EventHubsOptions
            | Feature::ExternalBindings
            | Feature::Fleet
            | Feature::FunctionArchives
            | Feature::GuardedAppend
            | Feature::HubFile
            | Feature::HubOrigin
            | Feature::Kafka
            | Feature::LargeMqttMessages
            | Feature::MoreWorkerLanguages
            | Feature::MqttAccessRules
            | Feature::MqttOptions
            | Feature::MqttSessionState
            | Feature::NamedStreams
            | Feature::PrivateFunctionGroups
            | Feature::Provisioning
            | Feature::Routes
            | Feature::SessionBatches
            | Feature::SignalrDefaultMode
            | Feature::SignedUrlVersions
            | Feature::TopicQuotas
            | Feature::TopicRules
            | Feature::Workflows => 3,
            Feature::AlarmEvents
            | Feature::Alarms
            | Feature::AppSignIn
            | Feature::AuditReplication
            | Feature::BridgeState
            | Feature::CheckedDrains
            | Feature::Compaction
            | Feature::DeliveryCounts
            | Feature::DeviceActivity
            | Feature::DeviceMoves
            | Feature::DocumentRoom
            | Feature::EdgeGateways
            | Feature::EntryTimes
            | Feature::ExactTwins
            | Feature::FirstStreams
            | Feature::FirstVoters
            | Feature::FunctionRules
            | Feature::GroupExpiry
            | Feature::GroupReservations
            | Feature::HubFileListings
            | Feature::KafkaExtensions
            | Feature::LifecycleStatus
            | Feature::LongMqttTopics
            | Feature::LongQueues
            | Feature::LongUploadNames
            | Feature::MailRecipients
            | Feature::MaintenanceMode
            | Feature::MovedSchedules
            | Feature::MqttAuthService
            | Feature::MqttBacklogs
            | Feature::MqttCopies
            | Feature::RegistrationResults
            | Feature::ReplicationFactor
            | Feature::RolloutOperations
            | Feature::RouteDecoders
            | Feature::RouteHistory
            | Feature::RouteSyntax
            | Feature::RouteWindows
            | Feature::SeparateGroupRoom
            | Feature::SessionFences
            | Feature::SettingsLease
            | Feature::SharedNotificationLocks
            | Feature::ShownResponses
            | Feature::StableOffsets
            | Feature::StreamOrigins
            | Feature::SuspendedSubscriptions
            | Feature::TableOptions
            | Feature::UniqueEtags
            | Feature::UploadDocuments
            | Feature::WaitingSenders
            | Feature::WebhookTemplates
            | Feature::WorkflowSources
            | Feature::WorkflowStreams => 4,
            Feature::AlarmReadings
            | Feature::BridgeReplacedValues
            | Feature::CommandDeadLetters
            | Feature::CompatibilityOptions
            | Feature::FiveControlVoters
            | Feature::ForwardedInvocations
            | Feature::KafkaOffsetRetention
            | Feature::ReplacedUploads
            | Feature::ManyTopicPartitions
            | Feature::MqttAuthOptions
            | Feature::PartitionRecovery
            | Feature::PolicyOptions
            | Feature::RepeatedUpdates
            | Feature::RouteValues
            | Feature::RunRepairs
            | Feature::WaitingWork => 5,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_feature_is_enabled_from_its_level_on() {
        assert_eq!([2, 3, 4].map(|level| Feature::Routes.is_enabled_at(level)), [false, true, true]);
    }
}
