//! Applies the option `allowControlCharacters` of the setting `mqtt`, for clients, bridges and other publishers.
//!
//! Invariant: no option allows U+0000, because no MQTT packet may contain it.

use fleetline_hub::devices::hub::DeviceHub;
use fleetline_settings::definitions::mqtt::MQTT;
use fleetline_topics::names::{self, InvalidTopic, is_portable};

/// Whether the option is on.
pub(crate) fn are_allowed(devices: &dyn DeviceHub) -> bool {
    devices.settings().get(&MQTT).allow_control_characters
}

/// Whether a text may be in a packet. `are_allowed` gives the option, and is called only for a text that needs it.
#[inline]
pub(crate) fn is_sendable(text: &str, are_allowed: impl FnOnce() -> bool) -> bool {
    is_portable(text) || (!text.contains('\0') && are_allowed())
}

/// Checks the topic of a new message.
#[inline]
pub(crate) fn check_topic(devices: &dyn DeviceHub, topic: &str) -> Result<(), InvalidTopic> {
    match names::check_topic(topic) {
        Err(InvalidTopic::ControlCharacter) if is_sendable(topic, || are_allowed(devices)) => Ok(()),
        checked => checked,
    }
}
