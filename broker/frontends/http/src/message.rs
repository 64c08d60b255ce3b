//! A message as HTTP carries it: properties in headers (or in a batch's JSON), the payload as the body.

use std::borrow::Cow;

use bytes::Bytes;
use fleetline_hub::http::rest::RestError;
use fleetline_iothub::bag::{SystemProperty, is_stamped_name};
use fleetline_iothub::errors::ErrorCode;
use fleetline_iothub::limits::PROPERTIES_MAX;
use fleetline_iothub::names::check_message_id;
use http::HeaderValue;

use crate::request_header_case::APPLICATION_PREFIX;

/// A message.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Message {
    /// System properties, each at most once, without those that only the hub may set.
    pub(super) system: Vec<(SystemProperty, String)>,
    /// Application properties, each name once.
    pub(super) properties: Vec<(String, String)>,
    /// The payload.
    pub(super) body: Bytes,
}

impl Message {
    /// The message in a request. Unrelated headers are ignored.
    pub(super) fn from_headers(headers: &[(&str, &HeaderValue)], body: Bytes) -> Result<Message, RestError> {
        let mut message = Message { body, ..Message::default() };
        for (name, value) in headers {
            if application_name(name).is_some() || SystemProperty::from_http_header(name).is_some() {
                message.put(name, &header_text(value))?;
            }
        }
        message.checked()
    }

    /// Adds a property by its HTTP name. The first value of a name wins. An unknown name becomes an application property.
    pub(super) fn put(&mut self, name: &str, value: &str) -> Result<(), RestError> {
        if let Some(property) = SystemProperty::from_http_header(name) {
            if !property.is_server_stamped() && self.value(property).is_none() {
                self.system.push((property, value.to_owned()));
            }
            return Ok(());
        }
        let name = application_name(name).unwrap_or(name);
        if name.is_empty() {
            return Err(RestError::invalid("an application property has no name"));
        }
        if !is_stamped_name(name) && !self.properties.iter().any(|(found, _)| found == name) {
            self.properties.push((name.to_owned(), value.to_owned()));
        }
        Ok(())
    }

    /// Checks what doesn't depend on the direction.
    pub(super) fn checked(self) -> Result<Message, RestError> {
        if self.system.len() + self.properties.len() > PROPERTIES_MAX {
            return Err(RestError::invalid(format!("a message has at most {PROPERTIES_MAX} properties")));
        }
        if let Some(id) = self.value(SystemProperty::MessageId).filter(|id| !id.is_empty()) {
            check_message_id(id).map_err(|error| RestError::invalid(error.to_string()))?;
        }
        Ok(self)
    }

    /// A system property's value.
    pub(super) fn value(&self, property: SystemProperty) -> Option<&str> {
        self.system.iter().find(|(found, _)| *found == property).map(|(_, value)| value.as_str())
    }

    /// Bytes as the limit counts them: body, values of system properties, names and values of application
    /// properties.
    pub(super) fn size(&self) -> usize {
        let system: usize = self.system.iter().map(|(_, value)| value.len()).sum();
        let properties: usize = self.properties.iter().map(|(name, value)| name.len() + value.len()).sum();
        self.body.len() + system + properties
    }
}

/// The name of the application property that a header carries.
fn application_name(header: &str) -> Option<&str> {
    let (prefix, name) = header.split_at_checked(APPLICATION_PREFIX.len())?;
    prefix.eq_ignore_ascii_case(APPLICATION_PREFIX).then_some(name)
}

/// A header's value as UTF-8, or else as Latin-1, which the HTTP clients of Python and Node send.
pub(super) fn header_text(value: &HeaderValue) -> Cow<'_, str> {
    let bytes = value.as_bytes();
    std::str::from_utf8(bytes).map_or_else(|_| bytes.iter().copied().map(char::from).collect(), Cow::Borrowed)
}

/// Refuses messages that are together larger than `limit`.
pub(super) fn check_size(messages: &[Message], limit: usize) -> Result<(), RestError> {
    let size: usize = messages.iter().map(Message::size).sum();
    if size > limit {
        let text = format!("{size} bytes, at most {limit} are allowed");
        Err(RestError::coded(ErrorCode::MessageTooLarge, text))
    } else {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn message(headers: &[(&str, &str)]) -> Result<Message, RestError> {
        let values: Vec<HeaderValue> = headers.iter().map(|(_, value)| value.parse().unwrap()).collect();
        let headers: Vec<_> = headers.iter().map(|(name, _)| *name).zip(&values).collect();
        Message::from_headers(&headers, Bytes::from_static(b"body"))
    }

    /// Properties that only the hub may set are dropped, however they are sent.
    #[test]
    fn headers_become_properties() {
        let read = message(&[
            ("IoTHub-MessageId", "m1"),
            ("iothub-contenttype", "application/json"),
            ("iothub-app-Room", "4"),
            ("iothub-enqueuedtime", "2020-01-01T00:00:00Z"),
            ("iothub-app-iothub-connection-device-id", "other"),
            ("user-agent", "x"),
            ("authorization", "secret"),
        ])
        .unwrap();
        assert_eq!(read.system.len(), 2);
        assert_eq!(read.value(SystemProperty::MessageId), Some("m1"));
        assert_eq!(read.properties, [("Room".to_owned(), "4".to_owned())]);
        assert_eq!(read.size(), 4 + 2 + 16 + 4 + 1);
    }

    #[test]
    fn wrong_headers_are_refused() {
        for header in [("iothub-app-", "x"), ("iothub-messageid", "a b")] {
            assert!(message(&[header]).is_err(), "{header:?}");
        }
    }

    #[test]
    fn values_are_utf_8_or_latin_1() {
        for bytes in ["Zürich".as_bytes(), b"Z\xfcrich"] {
            assert_eq!(header_text(&HeaderValue::from_bytes(bytes).unwrap()), "Zürich");
        }
    }
}
