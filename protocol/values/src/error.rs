//! The error of all parsers in this crate.

/// A text that is not a valid value. Its message quotes the text and says what is expected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("`{text}` is not {expected}")]
pub struct InvalidValue {
    text: String,
    expected: &'static str,
}

impl InvalidValue {
    /// The most characters of a text that an error quotes.
    const MAX_QUOTED: usize = 100;

    pub(crate) fn new(text: &str, expected: &'static str) -> Self {
        Self { text: text.chars().take(Self::MAX_QUOTED).collect(), expected }
    }

    /// A description of a valid value, such as "a size such as 512MiB".
    pub fn expected(&self) -> &'static str {
        self.expected
    }
}
