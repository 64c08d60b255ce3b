//! [`Condition`], the `when` or `clear` of a rule, and what a reading says about it: true, false or nothing.
//!
//! The fields of a condition can arrive in separate messages. So each clause on the body keeps its latest result, and only a
//! reading with a usable value changes that result. The other clauses describe the message or the twin, and are tested each time.
//!
//! Not here: where the results are kept (`evaluator`).

use std::borrow::Cow;
use std::collections::HashMap;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher, Hash};

use fleetline_query::{Clause, Expression, JsonText, Logic, Path, Row};
use fleetline_routes::conditions::is_message_field;
use fleetline_routes::readings::Reading;
use fleetline_types::partition_of_key;
use serde_json::{Map, Value};

/// The latest values of one sender, for the clauses that read several fields.
const LATEST_VALUES_MAX: usize = 1000;
const LATEST_TEXT_BYTES_MAX: usize = 64;
/// The estimated memory of such a value.
const LATEST_VALUE_BYTES: usize = 160;

pub(crate) struct Condition {
    logic: Logic,
    /// One for each clause.
    roles: Vec<Role>,
    /// One for each clause. `None` if its result isn't kept.
    kept: Vec<Option<Kept>>,
    /// The parts of the body and the application properties that it names.
    pub(crate) fields: Vec<Path>,
    /// Whether its result can depend on earlier readings.
    pub(crate) has_memory: bool,
}

/// A clause whose latest result is kept.
#[derive(Clone, Copy)]
struct Kept {
    /// Its stored ID. It is a hash of its syntax tree, so an edit of the rule keeps the results of the other clauses.
    id: u32,
    /// Its result without its fields, as in a route. It counts until a reading has given another.
    initial: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Role {
    /// It tests values of the body.
    Value,
    /// It is the `IS_DEFINED` of a field whose value another clause tests, so it lasts as long as that value.
    Guard,
    /// It tests whether the message has a field.
    Presence,
    /// It tests the properties of the message.
    Context,
    /// It reads nothing but the twin.
    Twin,
}

/// The results of a condition's clauses for one reading.
#[derive(Clone)]
pub(crate) struct Tested {
    clauses: Vec<Option<bool>>,
    /// Whether the reading has a field of the condition. It is true for a condition without fields.
    pub(crate) is_concerned: bool,
    /// Whether such a field has a usable value.
    is_usable: bool,
    /// Whether it has a failed value, and a text that may name that value's sensor.
    names_failed_value: bool,
}

/// The latest values of a sender's fields, by the fingerprint of the rule's conditions, the series and the path. They aren't
/// stored. After a failover, a clause keeps its stored result until all its fields have arrived again.
#[derive(Clone, Default)]
pub(crate) struct LatestValues(HashMap<u64, Value>);

/// The latest values of one rule and series, while a message is read.
pub(crate) struct Latest<'a> {
    pub(crate) known: &'a LatestValues,
    /// Those of the current message.
    pub(crate) added: &'a mut LatestValues,
    pub(crate) scope: u64,
}

/// A hash for keys in memory. It isn't stored.
pub(crate) fn fingerprint(value: impl Hash) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(value)
}

fn has_root(path: &Path, roots: &[&str]) -> bool {
    path.0.first().is_some_and(|root| roots.iter().any(|name| root.eq_ignore_ascii_case(name)))
}

fn body_paths(clause: &Clause) -> impl Iterator<Item = &Path> {
    clause.paths().iter().filter(|path| has_root(path, &["$body", "$item", "$key", "$parent"]))
}

impl Condition {
    pub(crate) fn new(expression: &Expression) -> Condition {
        let logic = expression.logic();
        let is_compared = |path: &Path| {
            logic
                .clauses()
                .iter()
                .any(|other| !other.tests_presence() && body_paths(other).any(|it| it == path))
        };
        let role = |clause: &Clause| match clause.paths() {
            paths if !paths.is_empty() && paths.iter().all(|path| has_root(path, &["$twin"])) => Role::Twin,
            [path] if clause.requires_presence() && is_compared(path) => Role::Guard,
            paths if clause.tests_presence() && paths.iter().any(is_message_field) => Role::Presence,
            _ if body_paths(clause).next().is_some() => Role::Value,
            _ => Role::Context,
        };
        let roles: Vec<Role> = logic.clauses().iter().map(role).collect();
        let mut fields: Vec<Path> = Vec::new();
        for path in expression.paths().all().filter(|path| is_message_field(path)) {
            if !fields.contains(path) {
                fields.push(path.clone());
            }
        }
        let values = roles.iter().filter(|role| **role == Role::Value).count();
        // The elements of an array share their path.
        let has_other_source = fields.len() > 1
            || roles.contains(&Role::Twin)
            || (values > 1 && expression.text().contains('['));
        let has_memory = values > 0 && roles.len() > 1 && has_other_source;
        let keep = |(at, clause): (usize, &Clause)| {
            let id = partition_of_key(format!("{clause:?}").as_bytes(), u32::MAX).0;
            let kept = Kept { id, initial: clause.holds(&Value::Null) };
            matches!(roles[at], Role::Value | Role::Guard).then_some(kept)
        };
        let kept = logic.clauses().iter().enumerate().map(keep).collect();
        Condition { logic, roles, kept, fields, has_memory }
    }

    fn clauses(&self) -> impl Iterator<Item = (&Clause, Role)> {
        self.logic.clauses().iter().zip(self.roles.iter().copied())
    }

    pub(crate) fn reads_twin(&self) -> bool {
        self.roles.contains(&Role::Twin)
    }

    pub(crate) fn reads_only_twin(&self) -> bool {
        self.roles.iter().all(|role| *role == Role::Twin)
    }

    /// Whether a message without its fields can be meant, as with `NOT IS_DEFINED($body.temp)`.
    pub(crate) fn tests_presence(&self) -> bool {
        self.roles.contains(&Role::Presence)
    }

    /// Whether it chooses a module or a component by itself.
    pub(crate) fn names_series(&self) -> bool {
        let mut paths = self.logic.clauses().iter().flat_map(Clause::paths);
        paths.any(|path| has_root(path, &["$dt-subject", "$connectionModuleId"]))
    }

    pub(crate) fn test(&self, reading: &Reading<'_>, latest: &mut Latest<'_>) -> Tested {
        let has = |path: &Path| reading.value(path).is_some();
        let holds = |clause: &Clause| reading.evaluate(|row| clause.holds(row));
        let mut clauses: Vec<Option<bool>> = Vec::with_capacity(self.roles.len());
        for (clause, role) in self.clauses() {
            clauses.push(match role {
                Role::Value if clause.has_default() && self.fields.iter().any(has) => {
                    reading.evaluate(|row| clause.test(row)).flatten()
                }
                Role::Value | Role::Guard if !body_paths(clause).any(has) => None,
                Role::Value => latest.test(clause, reading),
                _ => holds(clause),
            });
        }
        // In `t > 80 OR t = 'error'`, a value that one clause can use contradicts the other clause.
        for (at, (clause, role)) in self.clauses().enumerate() {
            let is_used = |path: &Path| {
                let mut others = self.clauses().zip(&clauses);
                others.any(|((other, role), result)| {
                    role == Role::Value && result.is_some() && other.paths().contains(path)
                }) && reading.value(path).is_some_and(|value| !value.is_array() && !value.is_object())
            };
            if role == Role::Value && clauses[at].is_none() && body_paths(clause).all(is_used) {
                clauses[at] = holds(clause);
            }
        }
        let is_usable = self.clauses().zip(&clauses).any(|((clause, role), result)| match role {
            Role::Value | Role::Presence => result.is_some(),
            Role::Context => clause.paths().iter().any(|path| is_message_field(path) && has(path)),
            Role::Guard | Role::Twin => false,
        });
        let has_value = |result_is_known: bool, is_wanted: fn(&Value) -> bool| {
            let found =
                self.clauses().zip(&clauses).filter(|(_, result)| result.is_some() == result_is_known);
            let mut paths = found.flat_map(|((clause, _), _)| body_paths(clause));
            paths.any(|path| reading.value(path).is_some_and(|value| is_wanted(&value)))
        };
        let names_failed_value = has_value(false, |_| true) && has_value(true, Value::is_string);
        let has_no_fields = self.fields.is_empty();
        Tested {
            clauses,
            names_failed_value,
            is_concerned: has_no_fields || self.fields.iter().any(has),
            is_usable: is_usable || has_no_fields,
        }
    }

    /// Tests only the clauses on the twin. The reading is that of an empty message.
    pub(crate) fn test_twin(&self, reading: &Reading<'_>) -> Tested {
        let result = |(clause, role): (&Clause, Role)| {
            reading.evaluate(|row| clause.holds(row)).filter(|_| role == Role::Twin)
        };
        Tested {
            clauses: self.clauses().map(result).collect(),
            is_concerned: true,
            is_usable: true,
            names_failed_value: false,
        }
    }

    /// The result after a reading. `truths` has the results from before it, if they are known. A reading without a field of the
    /// condition can make it true, but can't contradict it.
    pub(crate) fn result(&self, tested: &Tested, truths: Option<&[u32]>) -> Option<bool> {
        let alone = self.logic.result(|at| tested.clauses[at]);
        if !tested.is_concerned {
            return alone.filter(|is_true| *is_true);
        }
        let earlier = |at: usize| {
            let (kept, truths) = self.kept[at].zip(truths).filter(|_| self.has_memory)?;
            Some(kept.initial != truths.contains(&kept.id))
        };
        let result = self.logic.result(|at| tested.clauses[at].or_else(|| earlier(at)));
        // In `tag = 'a' AND value > 80`, the earlier value belongs to another tag.
        result
            .filter(|is_true| tested.is_usable && !(*is_true && alone.is_none() && tested.names_failed_value))
    }

    /// The IDs of the clauses whose results differ from their initial results after a reading.
    pub(crate) fn truths_after(&self, tested: &Tested, truths: &[u32]) -> Vec<u32> {
        let differs = |(kept, result): (&Option<Kept>, &Option<bool>)| {
            let kept = kept.filter(|_| self.has_memory)?;
            result.map_or(truths.contains(&kept.id), |result| result != kept.initial).then_some(kept.id)
        };
        self.kept.iter().zip(&tested.clauses).filter_map(differs).collect()
    }

    /// The IDs of the kept clauses all of whose fields are wanted.
    pub(crate) fn ids_with(&self, is_wanted: impl Fn(&Path) -> bool) -> Vec<u32> {
        let all = self
            .logic
            .clauses()
            .iter()
            .zip(&self.kept)
            .filter(|(clause, _)| body_paths(clause).all(&is_wanted));
        all.filter_map(|(_, kept)| Some(kept.as_ref()?.id)).collect()
    }

    /// The results for an alarm that has none. The clauses on its values count as true.
    pub(crate) fn truths_of(&self, values: &Map<String, Value>) -> Vec<u32> {
        let mut ids = self.ids_with(|path| values.contains_key(&path.to_string()));
        ids.retain(|id| self.kept.iter().flatten().any(|kept| kept.id == *id && !kept.initial));
        ids
    }
}

impl Tested {
    pub(crate) fn has_true_clause(&self) -> bool {
        self.clauses.contains(&Some(true))
    }
}

impl LatestValues {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The estimated memory.
    pub(crate) fn bytes(&self) -> usize {
        self.0.len() * LATEST_VALUE_BYTES
    }

    /// Takes newer values. Without `has_room`, it takes only those of known fields.
    pub(crate) fn merge(&mut self, newer: LatestValues, has_room: bool) {
        for (key, value) in newer.0 {
            if self.0.contains_key(&key) || (has_room && self.0.len() < LATEST_VALUES_MAX) {
                self.0.insert(key, value);
            }
        }
    }
}

impl Latest<'_> {
    fn key(&self, path: &Path) -> u64 {
        fingerprint((self.scope, &path.0))
    }

    /// Tests a clause on the body. If it reads several fields, their latest values stand in for those that the reading lacks.
    fn test(&mut self, clause: &Clause, reading: &Reading<'_>) -> Option<bool> {
        let result = reading.evaluate(|row| clause.test(row))?;
        if body_paths(clause).count() == 1 {
            return result;
        }
        for path in body_paths(clause) {
            let is_small = |value: &Cow<'_, Value>| {
                value.is_number()
                    || value.is_boolean()
                    || value.as_str().is_some_and(|text| text.len() <= LATEST_TEXT_BYTES_MAX)
            };
            if let Some(value) = reading.value(path).filter(is_small) {
                self.added.0.insert(self.key(path), value.into_owned());
            }
        }
        result.or_else(|| reading.evaluate(|row| clause.test(&Completed { row, latest: self }))?)
    }
}

/// A reading with the latest values of the fields that it lacks.
struct Completed<'a> {
    row: &'a dyn Row,
    latest: &'a Latest<'a>,
}

impl Row for Completed<'_> {
    fn field(&self, path: &Path) -> Option<Cow<'_, Value>> {
        self.row.field(path).or_else(|| {
            let Latest { known, added, .. } = self.latest;
            let key = self.latest.key(path);
            added.0.get(&key).or_else(|| known.0.get(&key)).map(Cow::Borrowed)
        })
    }

    fn indexed_field(&self, path: &Path) -> Option<Cow<'_, Value>> {
        self.row.indexed_field(path)
    }

    fn original(&self, path: &Path) -> Option<&JsonText> {
        self.row.original(path)
    }

    fn ignores_case(&self, path: &Path) -> bool {
        self.row.ignores_case(path)
    }

    fn spend(&self, bytes: usize) -> bool {
        self.row.spend(bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// With other IDs, an upgrade would forget the stored results.
    #[test]
    fn the_ids_of_clauses_are_pinned() {
        let text = "$body.t > 80 AND NOT $body.x[0] IN ['a'] AND ABS($body.a - 1) = ($body.b ?? TO_UNIXTIME($body.c))";
        assert_eq!(
            Condition::new(&Expression::parse(text).unwrap()).ids_with(|_| true),
            [1_630_446_463, 2_353_543_566, 1_871_009_406]
        );
    }
}
