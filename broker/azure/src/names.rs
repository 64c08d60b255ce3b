//! The names that Azure Storage accepts, and their form in URLs.

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, PercentEncode, utf8_percent_encode};

use crate::ExternalError;

/// All but the unreserved characters of RFC 3986.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

/// Why a name can't be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum InvalidName {
    /// The name of a container or a queue breaks Azure's rules.
    #[error("{name:?} is not a valid {what} name: use 3 to 63 lower-case letters, digits and single dashes")]
    Resource {
        /// `container` or `queue`.
        what: &'static str,
        /// The name.
        name: String,
    },
    /// A blob's name has more than this many characters.
    #[error("the blob name has more than {0} characters")]
    TooLong(usize),
    /// No URL leads to the blob of this name.
    #[error("the blob name {0:?} has a control character or a segment . or ..")]
    Unaddressable(String),
    /// A blob's URL isn't below this endpoint.
    #[error("the blob's URL doesn't begin with {0}")]
    OtherAccount(String),
}

impl From<InvalidName> for ExternalError {
    fn from(error: InvalidName) -> ExternalError {
        ExternalError::Rejected(error.to_string())
    }
}

/// The text as a path segment or a query value.
pub fn escaped(text: &str) -> PercentEncode<'_> {
    utf8_percent_encode(text, ESCAPED)
}

/// Checks the name of a blob container or a queue.
pub fn check_name(what: &'static str, name: &str) -> Result<(), InvalidName> {
    let is_word =
        |word: &str| !word.is_empty() && word.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9'));
    if (3..=63).contains(&name.len()) && name.split('-').all(is_word) {
        return Ok(());
    }
    Err(InvalidName::Resource { what, name: name.to_owned() })
}

/// Whether Azure refuses a URL with this character, even if it is escaped. Its answer would look like an outage.
pub fn is_unprintable(c: char) -> bool {
    c.is_control()
        || matches!(c, '\u{fdd0}'..='\u{fdef}' | '\u{fff0}'..='\u{ffff}')
        || u32::from(c) & 0xfffe == 0xfffe
}
