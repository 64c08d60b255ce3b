//! Why a query is refused.

use thiserror::Error;

/// A query can't be answered. `at` is the place in the text in bytes.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum QueryError {
    /// The text is longer than queries may be.
    #[error("the query is {found} bytes, at most {limit} are allowed")]
    TooLong {
        /// Its length.
        found: usize,
        /// The limit.
        limit: usize,
    },
    /// Parentheses and NOTs are nested too deep.
    #[error("the query is nested deeper than {limit} levels at {at}")]
    TooDeep {
        /// Where the limit was passed.
        at: usize,
        /// The limit.
        limit: usize,
    },
    /// The text isn't a query.
    #[error("expected {expected} at {at}, found {found}")]
    Syntax {
        /// Where.
        at: usize,
        /// The expected tokens.
        expected: &'static str,
        /// The text that was found, shortened.
        found: String,
    },
    /// A string, number, quoted name or comment is malformed.
    #[error("{what} at {at} {reason}")]
    BadToken {
        /// Where it begins.
        at: usize,
        /// The apparent kind of token.
        what: &'static str,
        /// The reason why the token is invalid.
        reason: &'static str,
    },
    /// The language has it, but this hub doesn't answer it.
    #[error("{what} at {at} is not supported")]
    Unsupported {
        /// Where.
        at: usize,
        /// The unsupported feature, by its name in the language.
        what: String,
    },
}

impl QueryError {
    /// The error number of the answer.
    pub fn code(&self) -> u32 {
        match self {
            QueryError::Unsupported { .. } => 404_013,
            _ => 400_004,
        }
    }

    /// The name of [`QueryError::code`].
    pub fn name(&self) -> &'static str {
        match self {
            QueryError::Unsupported { .. } => "FeatureNotSupported",
            _ => "ArgumentInvalid",
        }
    }
}

/// A query or condition is invalid. Lines and columns count from 1, and columns count characters.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error("line {line}, column {column}: {message}")]
pub struct InvalidQuery {
    /// The line of the mistake.
    pub line: usize,
    /// The column of the mistake.
    pub column: usize,
    /// A description of the problem.
    pub message: String,
}

impl InvalidQuery {
    /// An error at the byte offset `at` of `text`.
    pub(crate) fn at(text: &str, at: usize, message: impl Into<String>) -> InvalidQuery {
        let before = text.get(..at).unwrap_or(text).trim_start_matches('\u{feff}');
        let line = before.matches('\n').count() + 1;
        let column = before.chars().rev().take_while(|c| *c != '\n').count() + 1;
        InvalidQuery { line, column, message: message.into() }
    }

    pub(crate) fn from_parser(text: &str, error: &QueryError) -> InvalidQuery {
        let (at, message) = match error {
            QueryError::TooLong { .. } => (0, error.to_string()),
            QueryError::TooDeep { at, limit } => {
                (*at, format!("the query is nested deeper than {limit} levels"))
            }
            QueryError::Syntax { at, expected, found } => {
                (*at, format!("expected {expected}, found {found}"))
            }
            QueryError::BadToken { at, what, reason } => (*at, format!("{what} {reason}")),
            QueryError::Unsupported { at, what } => (*at, format!("{what} is not supported")),
        };
        InvalidQuery::at(text, at, message)
    }
}
