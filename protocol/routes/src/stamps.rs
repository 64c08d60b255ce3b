//! Reads the system properties (stamps) that the hub adds to the records of devices.
//!
//! Producers choose their keys freely, so a key doesn't identify a sender. Only the stamps do, because no client can set them.

use bytes::Bytes;
use fleetline_batch::RecordView;
use fleetline_iothub::bag::SystemProperty;

/// The message source of records that were copied from MQTT topics. Their key is the topic.
pub const TOPICS_SOURCE: &str = "Topics";
/// The message source of the hub's events about alarms.
pub const ALARM_SOURCE: &str = "alarmEvents";

/// The device that sent a record, or that a record of the hub or of a function is about. Returns `None` for other
/// producers, whatever the key is.
///
/// Everything that shows a sender uses this: routes, functions, the console, bridges and AMQP readers.
pub fn sender(record: &RecordView) -> Option<Bytes> {
    let mut is_stamped = false;
    for (number, value) in record.system_slices() {
        match SystemProperty::from_number(number) {
            Some(SystemProperty::ConnectionDeviceId) => {
                // The key is usually the same ID, and sharing it allocates nothing.
                let id = if record.device == value {
                    record.device.clone()
                } else {
                    Bytes::copy_from_slice(value)
                };
                return Some(id).filter(|id| !id.is_empty());
            }
            Some(SystemProperty::MessageSource) if value == TOPICS_SOURCE.as_bytes() => return None,
            Some(SystemProperty::ConnectionAuthMethod | SystemProperty::MessageSource) => is_stamped = true,
            _ => {}
        }
    }
    // A function's record about no device has the function's path as its key. No device ID contains a slash.
    let is_id = !record.device.is_empty() && !record.device.contains(&b'/');
    (is_stamped && is_id).then(|| record.device.clone())
}

/// Expands the stored authentication method into the JSON that Azure IoT Hub reports.
pub fn auth_method(stored: &str, is_module: bool) -> String {
    let scope = if is_module { "module" } else { "device" };
    let (scope, kind, issuer) = match stored {
        "s" => (scope, "sas", "iothub"),
        "p" => ("hub", "sas", "iothub"),
        "x" => (scope, "x509Certificate", "external"),
        other => return other.to_owned(),
    };
    format!(r#"{{"scope":"{scope}","type":"{kind}","issuer":"{issuer}","acceptingIpFilterRule":null}}"#)
}
