//! Everything that a caller can be allowed to do, and the permissions that a policy needs for it.
//!
//! Each HTTP route, AMQP link, MQTT device login and native call names one [`Action`].
//! [`authorize`](crate::authorize) decides it.

use crate::policy::Right::{self, DeviceConnect, Manage, RegistryRead, RegistryWrite, ServiceConnect};

/// One way in which a policy or an OIDC role can allow an action. The policy needs all parts of the rule.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rule {
    /// The permissions.
    pub rights: &'static [Right],
    /// The names that the policy's `actions` must cover. `protocol/settings/src/actions.rs` documents each name.
    pub names: &'static [&'static str],
}

/// Declares the actions. Each row has the action's description, and its alternative rules separated by `or`.
macro_rules! actions {
    ($($action:ident: $description:literal $(, [$($right:ident),*] [$($name:literal),*]
        $(or [$($or_right:ident),*] [$($or_name:literal),*])*)?;)*) => {
        /// Something that a caller can be allowed to do.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        #[non_exhaustive]
        pub enum Action {
            $(#[doc = concat!("The caller may ", $description, ".")] $action,)*
        }

        impl Action {
            /// All actions.
            pub const ALL: &[Action] = &[$(Action::$action),*];

            /// A phrase that completes the sentence "The caller may …".
            pub const fn description(self) -> &'static str {
                match self {
                    $(Action::$action => $description,)*
                }
            }

            /// A policy allows the action if it satisfies any of these rules.
            pub const fn rules(self) -> &'static [Rule] {
                match self {
                    $(Action::$action => &[$(
                        Rule { rights: &[$($right),*], names: &[$($name),*] },
                        $(Rule { rights: &[$($or_right),*], names: &[$($or_name),*] },)*
                    )?],)*
                }
            }
        }
    };
}

actions! {
    SignIn: "sign in to the console", [] [];
    ConnectDevice: "act as this device", [DeviceConnect] [];

    ReadDevices: "read devices and their keys", [RegistryRead] ["devices/read"];
    ViewDevices: "see devices", [RegistryRead] ["devices/read"] or [ServiceConnect] ["twins/read"];
    WriteDevices: "create and change devices", [RegistryWrite] ["devices/write"];
    DeleteDevices: "delete devices", [RegistryWrite] ["devices/delete"];
    ImportDevices: "change devices in bulk", [RegistryWrite] ["devices/write", "devices/delete"];
    ImportFiles: "import devices with their twins", [RegistryWrite] ["devices/write", "devices/delete", "twins/write"];
    ExportDevices: "export devices with their keys and twins", [RegistryRead] ["devices/read", "twins/read"];
    ReadModules: "read modules and their keys", [RegistryRead] ["devices/read"];
    WriteModules: "create and change modules", [RegistryWrite] ["devices/write"];
    DeleteModules: "delete modules", [RegistryWrite] ["devices/delete"];

    ReadTwins: "read twins", [ServiceConnect] ["twins/read"];
    QueryTwins: "query twins", [RegistryRead] ["twins/read"] or [ServiceConnect] ["twins/read"];
    WriteTwins: "change twins", [ServiceConnect] ["twins/write"];
    InvokeMethods: "invoke direct methods", [ServiceConnect] ["directMethods/invoke/action"];
    SendToDevices: "send cloud-to-device messages", [ServiceConnect] ["cloudToDeviceMessages/send/action"];
    PurgeQueues: "purge message queues", [ServiceConnect] ["cloudToDeviceMessages/queue/purge/action"];
    ReceiveFeedback: "receive delivery feedback", [ServiceConnect] ["cloudToDeviceMessages/feedback/action"];

    WriteFiles: "upload this file";
    ReadFiles: "read uploaded files", [ServiceConnect] ["fileUpload/files/read"];
    DeleteFiles: "delete uploaded files", [ServiceConnect] ["fileUpload/files/delete"];
    ReceiveFileNotifications: "receive file notifications", [ServiceConnect] ["fileUpload/notifications/action"];

    ReadEvents: "read telemetry", [ServiceConnect] ["events/read"];
    ReadRoutedTwins: "read the twins in the events that a route copies to a stream",
        [ServiceConnect] ["events/read", "twins/read"];
    SendEvents: "send events", [ServiceConnect] ["events/send/action"];
    DescribeEventHubs: "describe event hubs",
        [ServiceConnect] ["events/read"] or [ServiceConnect] ["events/send/action"];
    WriteConsumerGroups: "change consumer groups", [Manage] ["consumerGroups/write"];
    WriteKafkaGroups: "join, reset and delete the Kafka groups of other policies",
        [ServiceConnect] ["consumerGroups/write", "events/read"];

    ReadRegistryStatistics: "read registry statistics", [RegistryRead] ["statistics/read"];
    ReadServiceStatistics: "read service statistics", [ServiceConnect] ["statistics/read"];
    ReadStatus: "see the hub's status",
        [RegistryRead] ["statistics/read"] or [ServiceConnect] ["statistics/read"];
    ReadSettings: "read hub settings", [Manage] ["settings/read"];
    WriteSettings: "change hub settings", [Manage] ["settings/write"];
    // Needed in addition for the setting `policies`. An OIDC caller has it only through a role.
    AccessPolicies: "access the policies with their keys", [Manage] ["settings/read"] or [Manage] ["settings/write"];
    // An export can contain the secrets of MQTT clients and apps, which only their writers may read.
    ExportHub: "export the hub's description", [Manage]
        ["settings/read", "devices/read", "twins/read", "events/read", "statistics/read", "enrollments/read",
         "configurations/read", "mqtt/read", "mqtt/write", "functions/write", "workflows/write", "workflows/content/read"];
    ReadAuditLog: "read the audit log", [Manage] ["settings/read"] or [] ["audit/read"];

    ReadFunctions: "see function apps", [RegistryRead, ServiceConnect] ["functions/read"] or [Manage] ["functions/read"];
    WriteFunctions: "manage function apps", [Manage] ["functions/write"];

    ReadMqtt: "see MQTT clients and topics", [RegistryRead] ["mqtt/read"];
    WriteMqtt: "manage MQTT clients and topics", [RegistryWrite] ["mqtt/write"];
    PublishMqtt: "publish MQTT messages", [ServiceConnect] ["mqtt/publish"];
    ListenMqtt: "receive MQTT messages", [ServiceConnect] ["mqtt/listen"];

    // The handler of a new job also authorizes what the job does.
    ReadJobs: "see jobs", [RegistryRead] ["jobs/read"] or [ServiceConnect] ["jobs/read"];
    WriteJobs: "create jobs", [RegistryWrite] ["jobs/write"] or [ServiceConnect] ["jobs/write"];
    CancelJobs: "cancel jobs", [RegistryWrite] ["jobs/delete"] or [ServiceConnect] ["jobs/delete"];

    // Configurations and rollouts change twins, and enrollments create devices. They must not bypass an excluded action.
    ReadConfigurations: "see configurations",
        [RegistryRead] ["configurations/read"] or [ServiceConnect] ["configurations/read"];
    WriteConfigurations: "create and change configurations", [ServiceConnect] ["configurations/write", "twins/write"];
    DeleteConfigurations: "delete configurations", [ServiceConnect] ["configurations/delete", "twins/write"];
    ApplyConfiguration: "apply a deployment to an IoT Edge device",
        [ServiceConnect] ["configurations/applyToEdgeDevice/action", "twins/write"];
    TestConfigurationQueries: "test the queries of a configuration",
        [RegistryRead] ["configurations/testQueries/action"] or [ServiceConnect] ["configurations/testQueries/action"];
    ReadRollouts: "see updates and rollouts", [RegistryRead] ["rollouts/read"] or [ServiceConnect] ["rollouts/read"];
    WriteRollouts: "manage updates and rollouts", [RegistryWrite, ServiceConnect] ["rollouts/write", "twins/write"];
    ReadEnrollments: "see enrollments and registrations", [RegistryRead] ["enrollments/read"];
    ReadEnrollmentKeys: "read the keys of enrollments", [RegistryRead] ["enrollments/read", "devices/read"];
    ResetTwins: "make registrations reset twins", [RegistryWrite] ["twins/write"];
    // The handler also authorizes the cloud-to-device messages that a device brings along.
    MoveDevices: "move devices between hubs", [RegistryWrite, ServiceConnect]
        ["devices/read", "devices/write", "devices/delete", "twins/read", "twins/write"];
    WriteEnrollments: "manage enrollments and registrations", [RegistryWrite] ["enrollments/write", "devices/write"];

    // Changing the routes themselves is a change of the setting `routing`.
    ReadRoutes: "see routes and the health of their endpoints", [ServiceConnect] ["routes/read"];
    WriteRoutes: "control endpoints and their dead letters", [Manage] ["routes/write"];
    ReadDeadLetters: "read dead letters", [ServiceConnect] ["routes/read", "events/read"];
    // A tested route can select any part of a message or of its sender's twin.
    TestRoutes: "test routes on stored messages", [ServiceConnect] ["routes/read", "events/read", "twins/read"];
    ReadStreams: "see named streams",
        [ServiceConnect] ["events/read"] or [ServiceConnect] ["events/send/action"] or [ServiceConnect] ["statistics/read"];
    WriteStreams: "create, change and delete named streams", [Manage] ["streams/write"];

    // Each response is the alarm, which has values of messages. Changing the rules is a change of the setting `alarm-rules`.
    OperateAlarms: "raise, acknowledge and clear alarms", [ServiceConnect] ["alarms/operate", "events/read"];

    ReadWorkflows: "see workflows and their runs", [RegistryRead, ServiceConnect] ["workflows/read"] or [Manage] ["workflows/read"];
    // The data of a run can hold any message or twin.
    ReadWorkflowContent: "read workflow definitions and the data of runs",
        [RegistryRead, ServiceConnect] ["workflows/content/read", "events/read", "twins/read"];
    OperateWorkflows: "start and stop workflows and their runs", [Manage] ["workflows/operate"];
    // A workflow can do what a function can do, so a policy that excludes functions also excludes workflows.
    WriteWorkflows: "manage workflow apps", [Manage] ["workflows/write", "functions/write"];

    CallUnsupported: "call an unsupported Azure IoT Hub API",
        [RegistryRead] ["unsupported"] or [ServiceConnect] ["unsupported"];

    // The native protocol. Certificates of the cluster allow these actions, and policies never do.
    JoinCluster: "add a node with a join token";
    ReadClusterMetadata: "read the cluster's metadata";
    ReadStream: "read records";
    AppendStream: "append records";
    UseConsumerGroups: "use consumer groups";
    AdministerCluster: "administer the cluster";
}

impl Action {
    /// Whether a device may do this for itself. IoT Edge devices manage their own modules.
    pub const fn is_allowed_for_device(self) -> bool {
        matches!(
            self,
            Action::ConnectDevice | Action::ReadModules | Action::WriteModules | Action::DeleteModules
        )
    }

    /// Whether any request performs this for single devices. A policy that is limited to devices has no use for the other actions.
    pub const fn applies_to_devices(self) -> bool {
        use Action::*;
        self.is_allowed_for_device()
            || self.is_allowed_for_signed_url()
            || matches!(self, SignIn | ReadDevices | ViewDevices | WriteDevices | DeleteDevices)
            || matches!(
                self,
                ReadTwins | QueryTwins | WriteTwins | ApplyConfiguration | InvokeMethods | ReadJobs
            )
            || matches!(self, SendToDevices | PurgeQueues | DeleteFiles | ReadEvents | OperateAlarms)
    }

    /// Whether any request performs this for single named streams.
    pub const fn applies_to_streams(self) -> bool {
        use Action::*;
        matches!(
            self,
            ReadEvents | ReadRoutedTwins | SendEvents | DescribeEventHubs | ReadStreams | WriteStreams
        )
    }

    /// Whether a response can contain the keys that the hub settings hold.
    pub const fn can_reveal_settings(self) -> bool {
        matches!(
            self,
            Action::ReadSettings | Action::ExportHub | Action::WriteFunctions | Action::WriteWorkflows
        )
    }

    /// Whether the signed URL of a file upload allows this.
    pub const fn is_allowed_for_signed_url(self) -> bool {
        matches!(self, Action::WriteFiles | Action::ReadFiles)
    }
}
