//! [`FieldTypes`], which refuses a value whose type differs from the type that its field has in the database.
//!
//! InfluxDB fixes a field's type with its first value in each shard, which usually covers a week. So a single `"unavailable"` at
//! the start of a shard would make it refuse the numbers of all senders.
//!
//! Invariant: a value is refused only in favor of a type that the database has accepted, and that at least as many senders use.
//! So a wrong first value doesn't keep the right type out.
//!
//! Not here: stored state. A node learns the types again after a restart, and after a change of the endpoint.

use std::collections::{HashMap, HashSet};
use std::hash::{BuildHasher, RandomState};

use parking_lot::Mutex;

/// Further fields aren't checked.
const FIELDS_MAX: usize = 20_000;
/// The most senders that are counted for one type of a field.
const SENDERS_MAX: usize = 16;
/// The most settled fields that a request remembers. They are searched in order.
const SETTLED_MAX: usize = 32;

/// The type of a field that the endpoint doesn't declare.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum FieldType {
    Number,
    Boolean,
    Text,
}

impl FieldType {
    const ALL: [FieldType; 3] = [FieldType::Number, FieldType::Boolean, FieldType::Text];

    fn name(self) -> &'static str {
        match self {
            FieldType::Number => "a number",
            FieldType::Boolean => "a boolean",
            FieldType::Text => "a text",
        }
    }
}

/// The fields in a request.
#[derive(Default)]
pub(super) struct Offered {
    /// The hash of each field, with its type.
    ids: HashSet<(u64, FieldType)>,
    /// Measurements and names with a type that nothing can refuse any more. They need neither hashes nor the lock.
    settled: Vec<(String, String, FieldType)>,
}

/// The use of one type in one field.
#[derive(Default)]
struct Usage {
    is_accepted: bool,
    /// The hashes of the senders that have offered the type.
    senders: Vec<u32>,
}

/// The types in the fields of one endpoint.
#[derive(Default)]
pub(super) struct FieldTypes {
    hasher: RandomState,
    fields: Mutex<HashMap<u64, [Usage; 3]>>,
}

impl FieldTypes {
    /// Checks the type of a sender's value, and adds it to `offered`.
    ///
    /// # Errors
    /// The reason of a dead letter, if the field has another type.
    pub(super) fn offer(
        &self,
        (measurement, name): (&str, &str),
        own: FieldType,
        sender: &[u8],
        offered: &mut Offered,
    ) -> Result<(), String> {
        if offered.settled.iter().any(|known| known.2 == own && known.1 == name && known.0 == measurement) {
            return Ok(());
        }
        let (id, sender) = (self.hasher.hash_one((measurement, name)), self.hasher.hash_one(sender) as u32);
        let mut fields = self.fields.lock();
        if fields.len() >= FIELDS_MAX && !fields.contains_key(&id) {
            return Ok(());
        }
        let usages = fields.entry(id).or_default();
        let usage = &mut usages[own as usize];
        if usage.senders.len() < SENDERS_MAX && !usage.senders.contains(&sender) {
            usage.senders.push(sender);
        }
        if usage.is_accepted && usage.senders.len() == SENDERS_MAX && offered.settled.len() < SETTLED_MAX {
            offered.settled.push((measurement.to_owned(), name.to_owned(), own));
        }
        // An error is usually reported as a text, so a number wins a tie.
        let (count, wins_tie) = (usage.senders.len(), usage.is_accepted || own == FieldType::Number);
        let prevails = |other: &FieldType| {
            let Usage { is_accepted, senders } = &usages[*other as usize];
            *other != own && *is_accepted && (senders.len() > count || (senders.len() == count && !wins_tie))
        };
        if let Some(usual) = FieldType::ALL.into_iter().find(prevails) {
            return Err(format!(
                "field type conflict: {name:?} is {}, but in the database it is {}: to change its type, select it under another name",
                own.name(),
                usual.name()
            ));
        }
        offered.ids.insert((id, own));
        Ok(())
    }

    /// Records that the database has stored these fields.
    pub(super) fn accept(&self, offered: &Offered) {
        let mut fields = self.fields.lock();
        for (id, own) in &offered.ids {
            if let Some(usages) = fields.get_mut(id) {
                usages[*own as usize].is_accepted = true;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::FieldType::{Number, Text};
    use super::*;

    /// Whether each value is passed to a database that accepts everything.
    fn passed(values: &[(&str, FieldType)]) -> Vec<bool> {
        let types = FieldTypes::default();
        let pass = |(sender, own): &(&str, FieldType)| {
            let mut offered = Offered::default();
            let is_passed = types.offer(("power", "kw"), *own, sender.as_bytes(), &mut offered).is_ok();
            types.accept(&offered);
            is_passed
        };
        values.iter().map(pass).collect()
    }

    #[test]
    fn the_odd_type_is_refused_however_often_it_comes() {
        assert_eq!(
            passed(&[("a", Number), ("a", Text), ("a", Text), ("a", Number)]),
            [true, false, false, true]
        );
        assert_eq!(
            passed(&[("a", Text), ("b", Text), ("c", Number), ("c", Number)]),
            [true, true, false, false]
        );
    }

    #[test]
    fn a_settled_field_admits_no_other_type_in_the_same_request() {
        let (types, mut offered) = (FieldTypes::default(), Offered::default());
        for sender in 0..20 {
            types.offer(("power", "kw"), Number, &[sender], &mut offered).unwrap();
            types.accept(&offered);
        }
        assert_eq!(offered.settled.len(), 1);
        assert!(types.offer(("power", "kw"), Text, b"x", &mut offered).is_err());
    }

    #[test]
    fn a_wrong_first_value_does_not_keep_the_right_type_out() {
        assert_eq!(
            passed(&[("x", Text), ("a", Number), ("b", Number), ("x", Text)]),
            [true, true, true, false]
        );
        assert_eq!(
            passed(&[("x", Number), ("a", Text), ("b", Text), ("x", Number)]),
            [true, false, true, false]
        );
    }
}
