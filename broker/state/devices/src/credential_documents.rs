//! The documents that hold credentials, and how a recovery disables them.
//!
//! Their services own the stored forms. A recovery applies the log without the services, so it knows one field of each form.

use bytes::Bytes;
use serde_json::{Map, Value};

/// The prefix of MQTT clients, which are protobuf messages.
pub(crate) const MQTT_CLIENTS: &str = "mqtt/client/";
/// The prefix of individual enrollments, which are JSON objects.
pub(crate) const ENROLLMENTS: &str = "dps/e/";
/// The field `disabled = true` of an MQTT client. The last occurrence of a field wins.
const CLIENT_DISABLED: [u8; 2] = [2 << 3, 1];

/// The same value, but disabled. `None` if the document holds no credential that its service can read.
pub(crate) fn disabled(name: &str, value: &[u8]) -> Option<Bytes> {
    if name.starts_with(MQTT_CLIENTS) {
        Some([value, &CLIENT_DISABLED[..]].concat().into())
    } else if name.starts_with(ENROLLMENTS) {
        let mut enrollment: Map<String, Value> = serde_json::from_slice(value).ok()?;
        enrollment.insert("provisioningStatus".to_owned(), "disabled".into());
        Some(Value::Object(enrollment).to_string().into())
    } else {
        None
    }
}
