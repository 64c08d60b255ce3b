//! Preserves the parts of a producer's AMQP message that a record's text properties cannot represent.
//!
//! A record holds text properties and bytes, which functions, browsers and all protocols can read. An Event Hubs
//! event may also have typed properties, custom annotations, AMQP fields, or a body that is not a single data
//! section. [`keep`] stores these parts in an additional system property, and `fleetline_hub::amqp_event` gives AMQP receivers the
//! event as it was sent. Other messages, including all device messages, store nothing extra.
//!
//! ```text
//! 1 u8 · list { header, annotations, head, body }
//!   header       binary: the section as it came, or null
//!   annotations  map: those that the hub doesn't make itself, or null
//!   head         binary: the sections of properties and application properties, or null
//!   body         list { binary, ulong, … }: bytes that come before the next so many of the record's body, in turn;
//!                null: the record's body is the one data section
//! ```
//!
//! The data may exceed the size of a property, and is then split over several properties with the same number.

use std::borrow::Cow;

use fleetline_amqp::message::{Body, Message, MessageWriter, Properties, Section, SectionKind, sections};
use fleetline_amqp::value::Value;
use fleetline_amqp::{DecodeError, Writer};
use fleetline_batch::limits::{PROPERTIES_MAX, PROPERTY_BYTES_MAX};
use fleetline_hub::amqp_event::{ORIGINAL_VERSION, write_pairs};
use fleetline_iothub::bag::is_stamped_name;

use crate::incoming::known_property;
use crate::{idempotent, value_text};

/// Which values of an event also get a text, for readers that don't speak AMQP.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Texts {
    /// Every value that has a text.
    All,
    /// Only values that were sent as text. Texts of numbers and structures can be many times larger than the event.
    Given,
}

/// The handling of application properties that have the name of a stamp, such as `iothub-connection-device-id`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StampNames {
    /// They are dropped, so that no event in the device stream seems to come from a device.
    Dropped,
    /// They are kept. Programs that forward telemetry to a named stream copy them.
    Kept,
}

impl StampNames {
    /// Whether the application property with this name is dropped.
    pub(crate) fn drops(self, name: &str) -> bool {
        self == StampNames::Dropped && is_stamped_name(name)
    }
}

/// Whether an annotation belongs to the hub or to the protocol, so that a producer's value isn't stored.
fn is_of_hub(name: &Value<'_>) -> bool {
    let own = ["x-opt-sequence-number", "x-opt-offset", "x-opt-enqueued-time", "x-opt-partition-key"];
    name.as_text().is_some_and(|name| {
        own.contains(&name) || idempotent::FIELDS.contains(&name) || is_stamped_name(name)
    })
}

/// Whether readers get the same event from the record's texts.
fn record_suffices(message: &Message<'_>) -> Result<bool, DecodeError> {
    let own = message.properties()?;
    let fits = |text: &str| (1..=PROPERTY_BYTES_MAX).contains(&text.len());
    let is_text = |id: Value<'_>| id.is_null() || matches!(id, Value::String(text) if fits(text));
    let are_texts = is_text(own.message_id)
        && is_text(own.correlation_id)
        && own.user_id.is_none_or(|user| std::str::from_utf8(user).is_ok_and(fits))
        && [own.content_type, own.content_encoding].into_iter().flatten().all(fits);
    let others = Properties {
        message_id: Value::Null,
        correlation_id: Value::Null,
        user_id: None,
        content_type: None,
        content_encoding: None,
        ..own
    };
    let mut properties = message.application_properties.iter();
    Ok(are_texts
        && others == Properties::default()
        && !message.has_header()
        && message.footer.is_empty()
        && is_one_piece(message)
        && message.message_annotations.iter().all(|(name, _)| is_of_hub(&name))
        && message.application_properties.len() <= PROPERTIES_MAX
        && properties.all(|(name, value)| match (name, value) {
            (Value::String(name), Value::String(text)) => {
                fits(name) && text.len() <= PROPERTY_BYTES_MAX && known_property(name).is_none()
            }
            _ => false,
        }))
}

/// Whether the record's body is the body, but for the head of its section.
fn is_one_piece(message: &Message<'_>) -> bool {
    match message.body {
        Body::None => true,
        Body::Data(data) => data.sections().nth(1).is_none(),
        _ => false,
    }
}

/// Encodes the parts of a message that its text form loses. Empty if nothing is lost.
///
/// # Errors
/// [`DecodeError`] when a property of AMQP has a wrong type.
pub(crate) fn keep(
    payload: &[u8],
    message: &Message<'_>,
    texts: Texts,
    stamps: StampNames,
) -> Result<Vec<u8>, DecodeError> {
    if record_suffices(message)? {
        return Ok(Vec::new());
    }
    let mut header = None;
    let mut head = Vec::new();
    let mut pieces = Vec::new();
    let has_text = structure(payload, message, texts).is_some();
    // Readers get the standard's order of sections and types of properties, whatever the producer has sent.
    let mut sections: Vec<Section<'_>> = sections(payload).collect();
    sections.sort_by_key(|section| section.kind as u8);
    for section in sections {
        match section.kind {
            SectionKind::Header => header = (!section.value.is_null()).then_some(section.raw),
            SectionKind::DeliveryAnnotations | SectionKind::MessageAnnotations => {}
            SectionKind::Properties => {
                MessageWriter::new(&mut head).properties(&message.properties()?);
            }
            SectionKind::ApplicationProperties => {
                let is_own = |name: &Value<'_>| !name.as_text().is_some_and(|name| stamps.drops(name));
                let pairs = message.application_properties;
                MessageWriter::new(&mut head).application_properties(|w| write_pairs(w, pairs, is_own));
            }
            SectionKind::Footer => pieces.push((section.raw, 0)),
            SectionKind::Data | SectionKind::Sequence | SectionKind::Value => {
                pieces.push(cut(&section, has_text));
            }
        }
    }
    let mut kept = vec![ORIGINAL_VERSION];
    Writer::new(&mut kept).list(|w| {
        w.opt_binary(header);
        if message.message_annotations.iter().all(|(name, _)| is_of_hub(&name)) {
            w.skip()
        } else {
            w.map(|w| write_pairs(w, message.message_annotations, |name| !is_of_hub(name)))
        }
        w.opt_binary(Some(head.as_slice()).filter(|head| !head.is_empty()));
        if !is_one_piece(message) || !message.footer.is_empty() {
            w.list(|w| {
                for (before, count) in pieces {
                    w.binary(before);
                    w.ulong(count as u64);
                }
            });
        }
    });
    Ok(kept)
}

/// Splits a body section into the bytes that are not in the record's body, and the number of body bytes that follow
/// them. Data and strings are at the end of the section.
fn cut<'a>(section: &Section<'a>, has_text: bool) -> (&'a [u8], usize) {
    let count = match section.value {
        Value::Binary(bytes) => bytes.len(),
        Value::String(text) => text.len(),
        Value::Null => 0,
        _ if has_text => 0,
        _ => section.raw.len(),
    };
    (&section.raw[..section.raw.len() - count], count)
}

/// The record's body. Data and strings are unchanged. Structures and numbers become text, or keep their encoded bytes
/// if the text would be too long.
pub(crate) fn body<'a>(payload: &'a [u8], message: &Message<'a>, texts: Texts) -> Cow<'a, [u8]> {
    match message.body {
        Body::None | Body::Value(Value::Null) => Cow::Borrowed(&[]),
        Body::Data(data) => data.joined(),
        Body::Value(Value::Binary(bytes)) => Cow::Borrowed(bytes),
        Body::Value(Value::String(text)) => Cow::Borrowed(text.as_bytes()),
        Body::Value(_) | Body::Sequence => Cow::Owned(match structure(payload, message, texts) {
            Some(text) => text.into_bytes(),
            None => {
                let is_body = |kind| matches!(kind, SectionKind::Sequence | SectionKind::Value);
                let parts = sections(payload).filter(|section| is_body(section.kind));
                parts.flat_map(|section| section.raw.iter().copied()).collect()
            }
        }),
    }
}

/// The text form of a body that is neither data nor a string. Several lists become a list of lists.
fn structure(payload: &[u8], message: &Message<'_>, wanted: Texts) -> Option<String> {
    match message.body {
        _ if wanted == Texts::Given => None,
        Body::Value(value) => value_text::any(&value).map(Cow::into_owned),
        Body::Sequence => {
            let lists = sections(payload).filter(|section| section.kind == SectionKind::Sequence);
            let lists: Vec<_> = lists.map(|list| value_text::any(&list.value)).collect::<Option<_>>()?;
            Some(if let [one] = &lists[..] { one.to_string() } else { format!("[{}]", lists.join(",")) })
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use fleetline_hub::amqp_event::Original;

    use super::*;

    /// The stored form, which is empty for the messages of simple producers.
    #[test]
    fn kept() {
        let written = |write: &dyn Fn(&mut MessageWriter<'_>)| {
            let mut out = Vec::new();
            write(&mut MessageWriter::new(&mut out));
            let message = Message::parse(&out).unwrap();
            keep(&out, &message, Texts::All, StampNames::Dropped).unwrap()
        };
        let plain = written(&|w| {
            w.message_annotations(|w| {
                w.symbol("x-opt-partition-key");
                w.string("key");
            })
            .properties(&Properties {
                message_id: Value::String("m/1"),
                user_id: Some(b"me"),
                content_type: Some("application/json"),
                ..Properties::default()
            })
            .application_properties(|w| {
                w.string("a");
                w.string("1");
            })
            .data(b"x");
        });
        assert!(plain.is_empty());
        let golden = written(&|w| {
            w.application_properties(|w| {
                w.string("n");
                w.int(42);
            })
            .data(b"x");
        });
        let head = [0x00, 0x53, 0x74, 0xc1, 6, 2, 0xa1, 1, b'n', 0x54, 42];
        assert_eq!(golden, [&[1, 0xc0, 16, 3, 0x40, 0x40, 0xa0, 11][..], &head].concat());
        assert!(Original::of(vec![2, 0x45]).is_none());
    }
}
