//! The hub settings, each declared in its own file.

pub mod access;
pub mod alarm_rules;
pub mod app_sign_in;
pub mod authorities;
pub mod cloud_to_device;
mod date_orders;
pub mod event_hubs;
pub mod fleet;
pub mod group_expiry;
pub mod issuers;
pub mod kafka;
pub mod limits;
pub mod linked_hubs;
pub mod mqtt;
pub mod mqtt_anonymous;
pub mod mqtt_auth_service;
pub mod mqtt_bridges;
pub mod mqtt_groups;
pub mod oidc;
pub mod policies;
pub mod provisioning;
pub mod readings;
pub mod retention;
pub mod routing;
pub mod signalr;
pub mod topic_streams;
pub mod workflows;

use crate::setting::Setting;

/// All settings that users can read and change, in the order in which tools list them.
pub const SETTINGS: &[Setting] = &[
    policies::POLICIES.untyped(),
    access::ACCESS.untyped(),
    authorities::AUTHORITIES.untyped(),
    issuers::ISSUERS.untyped(),
    linked_hubs::LINKED_HUBS.untyped(),
    signalr::SIGNALR.untyped(),
    limits::LIMITS.untyped(),
    retention::RETENTION.untyped(),
    cloud_to_device::CLOUD_TO_DEVICE.untyped(),
    fleet::FLEET.untyped(),
    routing::ROUTING.untyped(),
    alarm_rules::ALARM_RULES.untyped(),
    event_hubs::EVENT_HUBS.untyped(),
    kafka::KAFKA.untyped(),
    group_expiry::GROUP_EXPIRY.untyped(),
    topic_streams::TOPIC_STREAMS.untyped(),
    mqtt::MQTT.untyped(),
    mqtt_groups::MQTT_GROUPS.untyped(),
    mqtt_anonymous::MQTT_ANONYMOUS.untyped(),
    mqtt_auth_service::MQTT_AUTH_SERVICE.untyped(),
    mqtt_bridges::MQTT_BRIDGES.untyped(),
    provisioning::PROVISIONING.untyped(),
    workflows::WORKFLOWS.untyped(),
    oidc::OIDC.untyped(),
    app_sign_in::APP_SIGN_IN.untyped(),
];

/// The setting with this stored or documented name.
pub fn find(name: &str) -> Option<&'static Setting> {
    SETTINGS.iter().find(|setting| setting.name == name || setting.documented_name() == name)
}
