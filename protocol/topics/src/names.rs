//! Which topics the hub accepts, and which texts it may send to clients.
//!
//! MQTT lets a receiver treat a string with a control character or a noncharacter as malformed (MQTT 3.1.1 section 1.5.3), and
//! libmosquitto and Paho for Java do. Such a subscriber disconnects, and gets the same message again when it returns.
//!
//! Called wherever a message enters a topic, and before it is sent to a client.

use crate::message::LONG_TOPIC_BYTES_MAX;

/// Why the hub doesn't accept a topic or a filter.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum InvalidTopic {
    /// It is empty.
    #[error("a topic must not be empty")]
    Empty,
    /// It exceeds [`LONG_TOPIC_BYTES_MAX`].
    #[error("a topic has at most {LONG_TOPIC_BYTES_MAX} bytes")]
    TooLong,
    /// It contains `+` or `#`.
    #[error("a topic must not contain + or #")]
    Wildcard,
    /// It isn't [portable](is_portable).
    #[error("a topic must not contain a control character or a Unicode noncharacter")]
    ControlCharacter,
}

/// Whether all clients accept this text in a packet.
#[inline]
pub fn is_portable(text: &str) -> bool {
    let is_rejected = |char: char| {
        char.is_control() || matches!(char, '\u{fdd0}'..='\u{fdef}') || u32::from(char) & 0xfffe == 0xfffe
    };
    // No early exit, so that the compiler may look at many bytes at once.
    let is_printable_ascii = text.bytes().fold(true, |all, byte| all & matches!(byte, b' '..=b'~'));
    is_printable_ascii || !text.contains(is_rejected)
}

/// Checks the length of a topic or a filter.
///
/// # Errors
/// When it is empty or too long.
#[inline]
pub fn check_length(text: &str) -> Result<(), InvalidTopic> {
    match text.len() {
        0 => Err(InvalidTopic::Empty),
        1..=LONG_TOPIC_BYTES_MAX => Ok(()),
        _ => Err(InvalidTopic::TooLong),
    }
}

/// Checks the topic of a new message.
///
/// # Errors
/// When the hub can't store it, or some subscribers would reject it.
#[inline]
pub fn check_topic(topic: &str) -> Result<(), InvalidTopic> {
    check_length(topic)?;
    if topic.bytes().fold(false, |any, byte| any | matches!(byte, b'+' | b'#')) {
        return Err(InvalidTopic::Wildcard);
    }
    if is_portable(topic) { Ok(()) } else { Err(InvalidTopic::ControlCharacter) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn topics_are_checked() {
        let long = "t".repeat(LONG_TOPIC_BYTES_MAX + 1);
        for (topic, expected) in [
            ("", Err(InvalidTopic::Empty)),
            ("a/b#", Err(InvalidTopic::Wildcard)),
            ("é /\u{feff}/\u{fffd}/\u{1f600}", Ok(())),
            (&long[1..], Ok(())),
            (&long[..], Err(InvalidTopic::TooLong)),
        ] {
            assert_eq!(check_topic(topic), expected, "{} bytes", topic.len());
        }
        for odd in ['\0', '\r', '\x7f', '\u{85}', '\u{fdd0}', '\u{ffff}', '\u{1fffe}'] {
            assert_eq!(check_topic(&format!("a/{odd}")), Err(InvalidTopic::ControlCharacter), "{odd:?}");
        }
    }
}
