//! Documents: small named values that services store in a partition, next to the devices that they concern. Examples
//! are a function's keyed state and the groups of a SignalR user.
//!
//! The value is opaque here. Each name starts with the service's own prefix and a slash, so names cannot collide.
//! Versions increase across the whole partition, so a document that is deleted and recreated never repeats a version.
//!
//! Not here: expiry. A service that needs it stores times in the value.

use bytes::Bytes;
use prost::Message;

use crate::command::Condition;
use crate::error::DeviceError;
use crate::hub_documents::is_undelivered;
use crate::level_limits::{DOCUMENT_BYTES_MAX, DeviceLimits, UNDELIVERED_BYTES_MAX};
use crate::rows::EventRow;

/// The size limit of a document of MQTT backlogs, in every kind of partition.
const BACKLOG_BYTES_MAX: usize = 1 << 20;

/// Creates, updates or deletes a document.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct PutDocument {
    /// Its name.
    #[prost(string, tag = "1")]
    pub name: String,
    /// Its value; ignored when it is deleted.
    #[prost(bytes = "bytes", tag = "2")]
    pub value: Bytes,
    /// The precondition. Its tag is the document's version.
    #[prost(message, required, tag = "3")]
    pub condition: Condition,
    /// Deletes the document. Deleting a missing document succeeds, unless the condition requires that it exists.
    #[prost(bool, tag = "4")]
    pub delete: bool,
}

impl PutDocument {
    /// Whether it belongs to the backlogs of MQTT sessions (`protocol/topics/src/backlog.rs`), which have their own limits.
    pub(crate) fn is_backlog(&self) -> bool {
        self.name.starts_with("mqtt/backlog/")
    }

    /// Whether it stores a dead letter or a waiting message that exceeds the size of other documents.
    pub(crate) fn is_large_message(&self) -> bool {
        self.value.len() > DOCUMENT_BYTES_MAX && is_undelivered(&self.name)
    }

    /// Checks bounds that don't depend on state.
    pub(crate) fn check(&self, limits: &DeviceLimits) -> Result<(), DeviceError> {
        if self.name.is_empty() || self.name.len() > limits.document_name_max {
            let text = format!("a document's name has 1 to {} bytes", limits.document_name_max);
            return Err(DeviceError::invalid(text));
        }
        let bytes_max = if self.is_backlog() {
            BACKLOG_BYTES_MAX
        } else if self.is_large_message() {
            UNDELIVERED_BYTES_MAX
        } else {
            limits.document_bytes_max
        };
        if self.value.len() > bytes_max {
            Err(DeviceError::TooLarge(format!(
                "document {} has {} bytes, at most {} are allowed",
                self.name,
                self.value.len(),
                bytes_max
            )))
        } else {
            Ok(())
        }
    }
}

/// Puts an event into the outbox: it becomes a record of the partition's stream, exactly once.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Emit {
    /// The event; its time is that of the command when it has none.
    #[prost(message, required, tag = "1")]
    pub event: EventRow,
}

impl Emit {
    /// Checks bounds that don't depend on state.
    pub(crate) fn check(&self, limits: &DeviceLimits) -> Result<(), DeviceError> {
        let EventRow { device, system, properties, body, .. } = &self.event;
        let system_bytes: usize = system.iter().map(|row| row.value.len()).sum();
        let property_bytes: usize = properties.iter().map(|row| row.name.len() + row.value.len()).sum();
        let bytes = body.len() + system_bytes + property_bytes;
        if device.len() > limits.text_bytes_max || system.len().max(properties.len()) > limits.properties_max
        {
            return Err(DeviceError::TooLarge("an event's device id or properties".to_owned()));
        }
        if bytes > limits.message_max {
            let text = format!("an event has {bytes} bytes, at most {} are allowed", limits.message_max);
            Err(DeviceError::TooLarge(text))
        } else {
            Ok(())
        }
    }
}
