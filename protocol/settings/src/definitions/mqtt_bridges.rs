//! The setting `mqtt-bridges`: bridges to other MQTT brokers. The topics service runs them.

use std::collections::BTreeMap;

use crate::{Schema, Setting, checks, setting_enum, setting_struct};

/// Bridges by name.
pub const MQTT_BRIDGES: Setting<BTreeMap<String, MqttBridge>> = Setting::new(
    "mqtt-bridges",
    "bridges to other MQTT brokers",
    Schema::map("BRIDGE", checks::lowercase_name, &MqttBridge::SCHEMA, 16),
)
.with_remarks(
    "Configure a bridge on one side only, or messages will loop. If the remote broker supports only MQTT 3.1.1 and has no \
     bridge mode, the filters in from and to must not overlap.",
)
.with_example(
    r#"{
  "plant-7": {
    "address": "mqtts://broker.plant-7.example:8883", "username": "fleetline",
    "from": [ { "filter": "sensors/#", "prefix": "plant-7/" } ],
    "to": [ { "filter": "orders/plant-7/#" } ]
  }
}"#,
);

setting_struct! {
    /// A bridge to another broker.
    pub struct MqttBridge {
        /// The remote broker: `mqtts://HOST:PORT`, or `mqtt://HOST:PORT` without TLS.
        pub address: String => Schema::text(checks::broker).required(),
        /// The client ID at the remote broker. The default is `fleetline-`, the bridge's name and a random suffix.
        pub client_id: String => Schema::text(checks::any),
        /// The user name at the remote broker, if it needs one.
        pub username: String => Schema::text(checks::any),
        /// The password at the remote broker.
        pub password: String => Schema::secret(checks::any),
        /// The CA certificate of the remote broker (PEM). The default is the system's CAs.
        pub authority: String => Schema::text(checks::any).pem(),
        /// A client certificate (PEM), if the remote broker needs one.
        pub certificate: String => Schema::text(checks::any).pem(),
        /// The private key of the client certificate (PEM).
        pub key: String => Schema::secret(checks::any).pem(),
        /// Topics to import.
        pub from: Vec<Route> => Schema::list(&Route::SCHEMA, 100),
        /// Topics to export.
        pub to: Vec<Route> => Schema::list(&Route::SCHEMA, 100),
        /// Whether a remote broker that has lost its state gets back the retained messages that were imported from it.
        #[serde(skip_serializing_if = "std::ops::Not::not")]
        pub restore_imports: bool => Schema::BOOLEAN,
        /// The version of MQTT.
        #[serde(skip_serializing_if = "BridgeProtocol::is_auto")]
        pub protocol: BridgeProtocol => BridgeProtocol::SCHEMA,
    }
}

setting_enum! {
    /// The version of MQTT that a bridge speaks.
    pub enum BridgeProtocol {
        /// MQTT 5 if the remote broker supports it. This is the default.
        Auto,
        /// Only MQTT 5.
        Mqtt5,
        /// Only MQTT 3.1.1.
        Mqtt311,
    }
}

impl BridgeProtocol {
    fn is_auto(&self) -> bool {
        *self == BridgeProtocol::Auto
    }
}

setting_struct! {
    /// The topics that a bridge forwards in one direction.
    pub struct Route {
        /// A topic filter, matched at the source.
        pub filter: String => Schema::text(checks::routed_filter).required(),
        /// A prefix that is added to the topic at the destination, such as `plant-7/`.
        pub prefix: String => Schema::text(checks::topic_prefix),
    }
}
