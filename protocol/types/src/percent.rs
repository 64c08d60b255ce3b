//! Percent encoding: paths and queries of URLs, tokens, user names, property bags.
//!
//! A literal `+` stays a `+`, and [`crate::query_string`] reads form data. Decoding is done once, and borrows
//! when there is nothing to decode. Encoding escapes everything but the unreserved characters of RFC 3986 §2.3, with
//! upper-case digits, so the result contains no separator.

use std::borrow::Cow;
use std::fmt;

use percent_encoding::{
    AsciiSet, NON_ALPHANUMERIC, percent_decode_str, percent_encode_byte, utf8_percent_encode,
};

/// Everything but the unreserved characters.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

/// The text has an invalid percent escape.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PercentError {
    /// A `%` isn't followed by two hex digits.
    BadEscape {
        /// Where the `%` is, in bytes.
        at: usize,
    },
    /// The decoded bytes aren't UTF-8.
    NotUtf8,
}

impl fmt::Display for PercentError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            PercentError::BadEscape { at } => write!(f, "broken percent escape at byte {at}"),
            PercentError::NotUtf8 => f.write_str("percent escapes decode to bytes that are not utf-8"),
        }
    }
}

impl std::error::Error for PercentError {}

/// Decodes, and refuses what isn't sound.
///
/// # Errors
/// An escape is broken, or the escapes don't make UTF-8.
pub fn decode(text: &str) -> Result<Cow<'_, str>, PercentError> {
    // `percent_encoding` reports no invalid escape, and allocates several times. This runs for the properties of each message.
    let Some(mut at) = text.find('%') else { return Ok(Cow::Borrowed(text)) };
    let bytes = text.as_bytes();
    let mut out = Vec::with_capacity(bytes.len());
    out.extend_from_slice(&bytes[..at]);
    while let Some(&byte) = bytes.get(at) {
        if byte == b'%' {
            out.push(escaped(&bytes[at + 1..]).ok_or(PercentError::BadEscape { at })?);
            at += 3;
        } else {
            out.push(byte);
            at += 1;
        }
    }
    String::from_utf8(out).map(Cow::Owned).map_err(|_| PercentError::NotUtf8)
}

/// Decodes to bytes. A `%` that starts no valid escape is kept, as in browsers and ASP.NET Core.
pub fn decode_lenient(text: &str) -> Cow<'_, [u8]> {
    percent_decode_str(text).into()
}

/// Like [`decode_lenient`], to text. Bytes that aren't UTF-8 become U+FFFD.
pub fn decode_lossy(text: &str) -> Cow<'_, str> {
    percent_decode_str(text).decode_utf8_lossy()
}

/// The byte that the two digits after a `%` encode.
pub fn escaped(digits: &[u8]) -> Option<u8> {
    let hex = |at: usize| char::from(*digits.get(at)?).to_digit(16);
    Some((hex(0)? << 4 | hex(1)?) as u8)
}

/// Whether RFC 3986 §2.3 calls the character unreserved.
pub fn is_unreserved(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'.' | b'_' | b'~')
}

/// Appends `text` with everything escaped that isn't unreserved.
pub fn encode_into(out: &mut String, text: &str) {
    out.extend(utf8_percent_encode(text, ESCAPED));
}

/// Appends one byte, escaped if it isn't unreserved.
pub fn push(out: &mut String, byte: u8) {
    if is_unreserved(byte) {
        out.push(char::from(byte));
    } else {
        out.push_str(percent_encode_byte(byte));
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn decodes_once_and_borrows_plain_text() {
        assert!(matches!(decode("a+b c/d").unwrap(), Cow::Borrowed("a+b c/d")));
        assert_eq!(decode("a%2Fb%2fc").unwrap(), "a/b/c");
        assert_eq!(decode("a%252Fb").unwrap(), "a%2Fb");
        assert_eq!(decode("%C3%A9").unwrap(), "é");
    }

    #[test]
    fn refuses_broken_escapes() {
        for (text, at) in [("%", 0), ("a%2", 1), ("%zz", 0), ("ok%20%G0", 5), ("%2é", 0)] {
            assert_eq!(decode(text), Err(PercentError::BadEscape { at }), "{text}");
        }
        assert_eq!(decode("%ff"), Err(PercentError::NotUtf8));
        assert_eq!(decode("%c3"), Err(PercentError::NotUtf8));
    }

    #[test]
    fn lenient() {
        assert!(matches!(decode_lenient("a+b"), Cow::Borrowed(b"a+b")));
        for text in ["%", "a%2", "%zz", "a%G0"] {
            assert_eq!(decode_lenient(text), text.as_bytes());
        }
        assert_eq!(*decode_lenient("%ff%41%"), *b"\xffA%");
    }

    #[test]
    fn only_unreserved_characters_stay() {
        for byte in 0..128_u8 {
            let text = char::from(byte).to_string();
            let expected = if is_unreserved(byte) { text.clone() } else { format!("%{byte:02X}") };
            let (mut encoded, mut pushed) = (String::new(), String::new());
            encode_into(&mut encoded, &text);
            push(&mut pushed, byte);
            assert_eq!((&encoded, &pushed), (&expected, &expected));
        }
    }

    proptest! {
        #[test]
        fn any_text_survives(text in any::<String>()) {
            let mut encoded = String::new();
            encode_into(&mut encoded, &text);
            prop_assert!(encoded.bytes().all(|byte| is_unreserved(byte) || byte == b'%'));
            prop_assert_eq!(decode(&encoded).unwrap(), text);
        }
    }
}
