//! An incarnation identifies a node's data directory and process start. The node sends it to its peers in the hello.
//!
//! ```text
//!  <disk>/<start>/<nonce>     the start's number, and what only this start has
//! ```
//!
//! [`crate::starts`] creates and validates it.

use std::fmt;

/// Which start of which data directory a node is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Incarnation {
    /// Random id of the folder.
    pub disk: String,
    /// The number and nonce of the start. `None` if the text has another format.
    pub start: Option<(u64, String)>,
}

impl Incarnation {
    /// Parses a peer's incarnation. Text in any other format is treated as a bare disk id.
    pub fn parse(text: &str) -> Incarnation {
        let start = text.split_once('/').and_then(|(disk, start)| {
            let (number, nonce) = start.split_once('/')?;
            Some((disk, number.parse().ok()?, nonce))
        });
        match start {
            Some((disk, number, nonce)) => {
                Incarnation { disk: disk.to_owned(), start: Some((number, nonce.to_owned())) }
            }
            None => Incarnation { disk: text.to_owned(), start: None },
        }
    }

    /// Whether this is a different start than `other`, as far as both values show.
    pub(crate) fn is_other_start(&self, other: &Incarnation) -> bool {
        self.start.is_some() && other.start.is_some() && self.start != other.start
    }
}

impl fmt::Display for Incarnation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.start {
            Some((number, nonce)) => write!(f, "{}/{number}/{nonce}", self.disk),
            None => f.write_str(&self.disk),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn texts_round_trip() {
        for text in ["d", "d/7/ab", "d/x/ab", "d/7"] {
            assert_eq!(Incarnation::parse(text).to_string(), text);
        }
    }
}
