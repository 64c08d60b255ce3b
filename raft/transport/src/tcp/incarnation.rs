//! An incarnation identifies a node's data directory and process start. The node sends it to its peers in the hello.
//!
//! ```text
//!  <disk>                     release 0.1.0: nothing is known of its starts
//!  <disk>/<start>/<nonce>     the start's number, and what only this start has
//! ```
//!
//! [`crate::starts`] creates and validates it. Release 0.1.0 compares only the whole text, and only with open
//! connections. Releases 0.2.0 and 0.3.0 compare the numbers: a smaller number marks an old copy, and equal numbers
//! with different nonces mark two clones.

use std::fmt;

/// Which start of which data directory a node is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Incarnation {
    /// Random id of the folder.
    pub disk: String,
    /// The number and nonce of the start. `None` if the node's release does not send them.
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

    /// Whether `self` has forgotten what happened up to `newest`: it comes from an older copy of the folder, or from
    /// another copy of the same.
    pub fn is_behind(&self, newest: &Incarnation) -> bool {
        match (&self.start, &newest.start) {
            (Some((number, _)), Some((known, _))) => {
                self.disk == newest.disk && number <= known && self.start != newest.start
            }
            _ => false,
        }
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

    /// An incarnation's text round-trips; a release that sends only its disk ID is neither behind nor ahead of any
    /// other.
    #[test]
    fn texts_and_order() {
        for text in ["d", "d/7/ab", "d/x/ab", "d/7"] {
            assert_eq!(Incarnation::parse(text).to_string(), text);
        }
        let table = [
            ("d/7/a", "d/7/a", false),
            ("d/8/b", "d/7/a", false),
            ("d/7/b", "d/7/a", true),
            ("d/6/c", "d/7/a", true),
            ("e/6/c", "d/7/a", false),
            ("d", "d/7/a", false),
            ("d/7/a", "d", false),
        ];
        for (one, newest, behind) in table {
            assert_eq!(
                Incarnation::parse(one).is_behind(&Incarnation::parse(newest)),
                behind,
                "{one} {newest}"
            );
        }
    }
}
