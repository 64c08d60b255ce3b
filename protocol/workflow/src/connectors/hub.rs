//! The triggers and actions of the built-in connector `iotHub`, which needs no connection.

use super::alarm_filter::{SEVERITIES, TYPES};
use super::field::Field;
use super::field::FieldType::{Any, Array, Boolean, Integer, Object};

/// Whether a `serviceProviderId` names the hub's connector.
pub fn is_hub_provider(id: &str) -> bool {
    id.rsplit('/').next().is_some_and(|name| name.eq_ignore_ascii_case("iotHub"))
}

/// A trigger of the hub's connector.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "camelCase")]
pub enum HubTrigger {
    /// A device has sent a message.
    Telemetry,
    /// A twin has changed.
    TwinChanged,
    /// A device was created or deleted, or has connected or disconnected.
    DeviceEvent,
    /// A message was published to an MQTT topic.
    MqttMessage,
    /// An alarm was raised, acknowledged or cleared.
    Alarm,
}

const DEVICES: Field = Field::text(
    "devices",
    "A pattern for device IDs, in which * matches any text. The default is all devices.",
);
const ONE_RUN: Field =
    Field::new("oneRunPerDevice", Boolean, "Start no run while the device has an active run.");
const DEVICE_FILTER: &[Field] = &[DEVICES, ONE_RUN];
const ALARM_FILTER: &[Field] = &[
    Field::text("rule", "The name of a rule in the hub setting alarm-rules. The default is all alarms."),
    Field::text("type", "What has happened to the alarm. The default is alarmRaised.").one_of(TYPES),
    Field::text("severity", "The alarm's severity. The default is all severities.").one_of(SEVERITIES),
    DEVICES,
    ONE_RUN,
    Field::text("collectFor", "A duration such as PT1M. One run gets all alarms of this period as a list."),
];
const TOPIC_FILTER: &[Field] = &[
    Field::text("topic", "An MQTT topic filter.").required(),
    Field::new("oneRunPerDevice", Boolean, "Start no run while the topic has an active run."),
];

impl HubTrigger {
    /// All triggers.
    pub const ALL: [HubTrigger; 5] =
        [Self::Telemetry, Self::TwinChanged, Self::DeviceEvent, Self::MqttMessage, Self::Alarm];

    /// The trigger with this `operationId`, in any case.
    pub fn parse(name: &str) -> Option<HubTrigger> {
        Self::ALL.into_iter().find(|trigger| trigger.name().eq_ignore_ascii_case(name))
    }

    /// The `operationId`.
    pub fn name(self) -> &'static str {
        self.into()
    }

    /// A title for the editor.
    pub fn description(self) -> &'static str {
        match self {
            Self::Telemetry => "When a device sends telemetry",
            Self::TwinChanged => "When a twin changes",
            Self::DeviceEvent => "When a device is created or deleted, connects or disconnects",
            Self::MqttMessage => "When an MQTT message is published",
            Self::Alarm => "When an alarm is raised, acknowledged or cleared",
        }
    }

    /// The keys of `inputs.parameters`.
    pub fn parameters(self) -> &'static [Field] {
        match self {
            Self::Telemetry | Self::TwinChanged | Self::DeviceEvent => DEVICE_FILTER,
            Self::MqttMessage => TOPIC_FILTER,
            Self::Alarm => ALARM_FILTER,
        }
    }
}

/// An action of the hub's connector.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HubAction {
    /// Reads a twin.
    GetTwin,
    /// Runs a twin query.
    QueryTwins,
    /// Changes tags or desired properties.
    UpdateTwin,
    /// Sends a cloud-to-device message.
    SendCommand,
    /// Calls a direct method, at most once.
    InvokeMethod,
    /// Appends a record to the hub's stream or to a named stream.
    SendEvent,
    /// Publishes an MQTT message.
    PublishMqtt,
    /// Sends a SignalR message.
    SendRealtime,
    /// Raises a named alarm for a device, unless it is active.
    RaiseAlarm,
}

const DEVICE: Field = Field::text("deviceId", "The device.").required();
const MODULE: Field = Field::text("moduleId", "A module of the device.");
const BODY: Field =
    Field::new("body", Any, "Text and binary content are sent as they are, other values as JSON.");
const BODY_BASE64: Field = Field::text("bodyBase64", "The body in Base64, instead of body.");
const PROPERTIES: Field = Field::new("properties", Object, "Application properties.");
const CONTENT_TYPE: Field = Field::text("contentType", "The content type of the body.");

const GET_TWIN: &[Field] = &[DEVICE, MODULE];
const QUERY_TWINS: &[Field] = &[
    Field::text("query", "A twin query, such as SELECT deviceId FROM devices.").required(),
    Field::new("maxItemCount", Integer, "The most results of one page, from 1 to 1000. The default is 100."),
    Field::text("continuationToken", "The continuation token of the previous page."),
];
const UPDATE_TWIN: &[Field] = &[
    DEVICE,
    MODULE,
    Field::new("tags", Object, "A patch for the tags."),
    Field::new("desired", Object, "A patch for the desired properties."),
    Field::new("properties", Object, "An object with the key desired, instead of the parameter desired."),
    Field::new("replace", Boolean, "Replace instead of merging."),
];
const SEND_COMMAND: &[Field] = &[
    DEVICE,
    MODULE,
    BODY,
    BODY_BASE64,
    PROPERTIES,
    Field::text("messageId", "The message ID. The default is derived from the step's tracking ID."),
    Field::text("correlationId", "The correlation ID."),
    CONTENT_TYPE,
    Field::text("contentEncoding", "The content encoding of the body."),
    Field::new("ttlSeconds", Integer, "The time after which the message expires."),
    Field::text("ack", "The feedback to request.").one_of(&["none", "positive", "negative", "full"]),
];
const INVOKE_METHOD: &[Field] = &[
    DEVICE,
    MODULE,
    Field::text("methodName", "The direct method.").required(),
    Field::new("payload", Any, "The JSON payload."),
    Field::new("responseTimeoutInSeconds", Integer, "How long the device may take to answer."),
    Field::new("connectTimeoutInSeconds", Integer, "How long to wait for an offline device."),
];
const SEND_EVENT: &[Field] = &[
    BODY,
    BODY_BASE64,
    Field::text("eventHubName", "A named stream. The default is the hub's stream."),
    Field::text("deviceId", "The device that the record belongs to."),
    Field::text("partitionKey", "Selects the partition of a record without a device."),
    PROPERTIES,
    CONTENT_TYPE,
];
const PUBLISH_MQTT: &[Field] = &[
    Field::text("topic", "The MQTT topic.").required(),
    Field::new("payload", Any, BODY.description),
    Field::text("payloadBase64", "The payload in Base64, instead of payload."),
    Field::new("retain", Boolean, "Store the message as the topic's retained message."),
];
const SEND_REALTIME: &[Field] = &[
    Field::text("hubName", "The SignalR hub.").required(),
    Field::text("target", "The client method to call.").required(),
    Field::new("arguments", Array, "The arguments of the client method."),
    Field::text("userId", "Send only to this user."),
    Field::text("groupName", "Send only to this group."),
    Field::text("connectionId", "Send only to this connection."),
];
const RAISE_ALARM: &[Field] = &[
    DEVICE,
    Field::text("name", "The alarm's name. A device has at most one active alarm of each name.").required(),
    Field::text("severity", "The alarm's severity. The default is warning.").one_of(SEVERITIES),
    Field::text("description", "A text of at most 1 KiB."),
];

impl HubAction {
    /// All actions.
    pub const ALL: [HubAction; 9] = [
        Self::GetTwin,
        Self::QueryTwins,
        Self::UpdateTwin,
        Self::SendCommand,
        Self::InvokeMethod,
        Self::SendEvent,
        Self::PublishMqtt,
        Self::SendRealtime,
        Self::RaiseAlarm,
    ];

    /// The action with this `operationId`, in any case.
    pub fn parse(name: &str) -> Option<HubAction> {
        Self::ALL.into_iter().find(|action| action.name().eq_ignore_ascii_case(name))
    }

    /// The `operationId`.
    pub fn name(self) -> &'static str {
        self.row().0
    }

    /// A title for the editor.
    pub fn description(self) -> &'static str {
        self.row().1
    }

    /// The keys of `inputs.parameters`.
    pub fn parameters(self) -> &'static [Field] {
        self.row().2
    }

    /// Whether the action must not be repeated when its outcome is unknown.
    pub fn is_at_most_once(self) -> bool {
        self == Self::InvokeMethod
    }

    fn row(self) -> (&'static str, &'static str, &'static [Field]) {
        match self {
            Self::GetTwin => ("getTwin", "Read a twin", GET_TWIN),
            Self::QueryTwins => ("queryTwins", "Query twins", QUERY_TWINS),
            Self::UpdateTwin => ("updateTwin", "Update a twin", UPDATE_TWIN),
            Self::SendCommand => ("sendCommand", "Send a cloud-to-device message", SEND_COMMAND),
            Self::InvokeMethod => ("invokeMethod", "Call a direct method", INVOKE_METHOD),
            Self::SendEvent => ("sendEvent", "Append a record to a stream", SEND_EVENT),
            Self::PublishMqtt => ("publishMqtt", "Publish an MQTT message", PUBLISH_MQTT),
            Self::SendRealtime => ("sendRealtime", "Send a SignalR message", SEND_REALTIME),
            Self::RaiseAlarm => ("raiseAlarm", "Raise an alarm for a device", RAISE_ALARM),
        }
    }
}
