//! Log lines about clients that are refused or disconnected, so that an operator can find out why.
//!
//! Each line names the client id, the login, the address, the topic and the reason. Lines are rate-limited for each client and
//! kind of event. Lost connections have a limit of their own, so that a network outage doesn't hide refusals.
//!
//! Not here: refused logins of devices (`fleetline_hub::devices::refusals`).

use std::net::SocketAddr;

use fleetline_hub::log_limit::LogLimit;

/// Bytes of a client's text in a line. No valid client id or login is longer.
const TEXT_BYTES_MAX: usize = 512;

/// The rate limits of a node.
#[derive(Default)]
pub(crate) struct Reports {
    pub(crate) refusals: LogLimit,
    pub(crate) losses: LogLimit,
}

/// The client that a line is about. Texts that aren't known are empty.
#[derive(Clone, Copy)]
pub(crate) struct Subject<'a> {
    pub(crate) client: &'a str,
    pub(crate) login: &'a str,
    pub(crate) address: SocketAddr,
}

impl Subject<'_> {
    /// A client whose CONNECT couldn't be read.
    pub(crate) fn unknown(address: SocketAddr) -> Subject<'static> {
        Subject { client: "", login: "", address }
    }
}

/// The event that affected the client.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Event {
    ConnectRefused,
    WillRefused,
    PublishRefused,
    SubscriptionRefused,
    SubscriptionSuspended,
    SessionNotKept,
    MessageDropped,
    Disconnected,
}

impl Event {
    pub(crate) fn text(self) -> &'static str {
        match self {
            Event::ConnectRefused => "connection refused",
            Event::WillRefused => "will refused",
            Event::PublishRefused => "publish refused",
            Event::SubscriptionRefused => "subscription refused",
            Event::SubscriptionSuspended => "subscription suspended",
            Event::SessionNotKept => "session not kept",
            Event::MessageDropped => "message not delivered",
            Event::Disconnected => "client disconnected",
        }
    }
}

pub(crate) fn cut(text: &str) -> &str {
    &text[..text.floor_char_boundary(TEXT_BYTES_MAX)]
}

/// A sentence for the label of a refusal in `fleetline_mqtt_refused_total`. A label without a sentence stands for itself.
pub(crate) fn explain(why: &str) -> &str {
    match why {
        "answer_too_large" => "the answer exceeds the maximum packet size that the client asked for",
        "auth" => "the client sent AUTH without an authentication method in its CONNECT",
        "auth_service" => "the authentication service hasn't renewed the login in time",
        "authentication_method" => "the only supported authentication method is OAUTH2-JWT",
        "bad_login" => "the login is unknown or disabled, or its password, certificate or token is wrong",
        "broken" | "peer_closed" => "the connection was lost without a DISCONNECT",
        "client_id" => "the client id is too long",
        "connect_timeout" => "no complete CONNECT arrived in time",
        "connections_max" => "the node has reached its limit of connections",
        "keep_alive" => "nothing arrived for one and a half times the keep-alive",
        "logins_max" => "too many clients are logging in at this node",
        "message_too_large" => "the message is too large",
        "no_local" => "a shared subscription can't have the option No Local",
        "no_session_expiry" => {
            "the client asks to resume its session, but sets no Session Expiry Interval, so it misses all messages while it is \
             offline (a Mosquitto bridge needs `bridge_protocol_version mqttv311`)"
        }
        "not_read" => "the client has stopped reading",
        "other_login" => "the session of this client id belongs to another login",
        "partition_full" => "the topic's partition has accepted no messages for too long",
        "receive_maximum" => "the client sent more unacknowledged messages than the receive maximum allows",
        "session" => "the session can't be saved now",
        "session_expiry" => "DISCONNECT sets a session expiry, but CONNECT had none",
        "session_over" => "another connection took the client id, or the login or its session was changed",
        "operator" => "an operator disconnected the client",
        "settings_changed" => "the login or the hub's settings have changed",
        "shutdown" => "the node is stopping",
        "token_expired" => "the token has expired",
        "topic_alias" => "the topic alias is unknown or out of range",
        "unavailable" => "the cluster doesn't answer now",
        "will_forbidden" => "the login has no permission to publish to this topic",
        "will_properties" => "the will has too many user properties",
        "will_topic" => "the topic is too long, or contains a control character",
        other => other,
    }
}

/// The same for a device that has sent what IoT Hub doesn't accept; `None` for the ordinary ends of a connection.
pub(crate) fn explain_device_fault(why: &str) -> Option<&str> {
    Some(match why {
        "property_bag" => "the properties in the topic are malformed or too many",
        "qos2" | "qos2_packet" => "devices can't use QoS 2",
        "retain" => "devices can't retain messages with MQTT 5",
        "topic" => "the device published to a topic that is not one of its IoT Hub topics",
        "user_properties" => "the message's user properties are not valid IoT Hub properties",
        "auth" | "message_too_large" | "session_expiry" | "topic_alias" => explain(why),
        _ => return None,
    })
}
