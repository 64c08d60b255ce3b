//! [`RecentValues`], which refuses a point that would overwrite a value of another message.
//!
//! A gateway can send one message for each of its sensors, all with the same time. Only `tags` can say which field names the
//! sensor. Without them, the hub can't tell another sensor's reading from a correction.
//!
//! Invariant: a message never conflicts with itself, so a repeated or resent output replaces its own point.
//!
//! Not here: stored state. A node forgets the values at a restart, and after a change or a pause of the endpoint.

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};

use fleetline_routes::Message;
use parking_lot::Mutex;

/// At least this many values are remembered, and at most twice as many.
const VALUES_MIN: usize = 100_000;
/// The most fields that a refusal names.
const NAMES_MAX: usize = 5;

/// The hashes of a value and of the position of its message.
#[derive(Clone, Copy)]
struct Written {
    value: u32,
    position: u32,
}

/// The latest values of one endpoint, by a hash of their series, time and field.
#[derive(Default)]
pub(super) struct RecentValues {
    hasher: RandomState,
    /// The current generation and the previous generation.
    values: Mutex<[HashMap<u64, Written>; 2]>,
}

impl RecentValues {
    /// Remembers the fields of a point. `place` is its series and its time.
    ///
    /// # Errors
    /// The reason of a dead letter, if another message has written another value to one of the fields.
    pub(super) fn claim<'a>(
        &self,
        place: (&str, i64),
        fields: impl Iterator<Item = (&'a str, &'a str)>,
        message: &Message,
    ) -> Result<(), String> {
        let position = self.hasher.hash_one((message.partition.0, message.offset.0)) as u32;
        let place = self.hasher.hash_one(place);
        let fields: Vec<(&str, u64, Written)> = fields
            .map(|(name, value)| {
                let written = Written { value: self.hasher.hash_one(value) as u32, position };
                (name, self.hasher.hash_one((place, name)), written)
            })
            .collect();

        let mut values = self.values.lock();
        let conflicts = fields.iter().filter(|(_, id, own)| {
            let known = values.iter().find_map(|generation| generation.get(id));
            known.is_some_and(|known| known.position != position && known.value != own.value)
        });
        let names: Vec<String> = conflicts.take(NAMES_MAX).map(|(name, ..)| format!("{name:?}")).collect();
        if !names.is_empty() {
            return Err(format!(
                "the point would overwrite {} of another message with the same time: \
                 list the field that names the sensor in the endpoint's tags, and replay into a new measurement; \
                 if a device corrects its own readings, list \"sender\" there, and resend",
                names.join(", ")
            ));
        }
        if values[0].len() >= VALUES_MIN {
            values[1] = std::mem::take(&mut values[0]);
        }
        values[0].extend(fields.into_iter().map(|(_, id, own)| (id, own)));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testkit::output;

    #[test]
    fn the_memory_is_bounded_and_keeps_the_latest_values() {
        let recent = RecentValues::default();
        let (first, second) = (output(1, "a", "{}").message, output(2, "a", "{}").message);
        let claim = |time: usize, value: &str, message: &Message| {
            recent.claim(("power", time as i64), [("kw", value)].into_iter(), message).is_ok()
        };
        let count = 2 * VALUES_MIN + 10;
        assert!((0..count).all(|time| claim(time, "1", &first)));
        assert!(!claim(count - VALUES_MIN, "2", &second));
        assert!(claim(0, "2", &second));
    }
}
