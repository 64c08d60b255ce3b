//! [`Groups`], the state of a query with aggregates or `GROUP BY`, and [`Totals`], that of one group of messages.
//!
//! Each partition adds its rows to its own `Groups` and encodes them. The node that runs the query merges them.
//!
//! Invariant: memory is bounded by [`GROUPS_MAX`] and [`GROUP_BYTES_MAX`], whatever the number of rows.

use std::borrow::Cow;
use std::cmp::Ordering;
use std::collections::BTreeMap;

use serde_json::{Value, json};
use thiserror::Error;

use crate::eval::Evaluation;
use crate::expr::Aggregate;
use crate::number::{self, from_float, from_integer};
use crate::statement::Column;
use crate::{Row, Statement};

/// The most groups of a query.
pub const GROUPS_MAX: usize = 10_000;
/// The most bytes that the values of all groups may have, approximately.
pub const GROUP_BYTES_MAX: usize = 4 << 20;
/// The bytes that are counted for a value besides its text.
const VALUE_BYTES: usize = 16;

/// Why groups can't be computed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum GroupError {
    /// The query exceeds a limit.
    #[error(
        "the query has more than {GROUPS_MAX} groups, or their values exceed {} MiB: add a condition, or group by fewer values",
        GROUP_BYTES_MAX >> 20
    )]
    TooMany,
    /// The bytes are not from [`Groups::encode`] for the same query.
    #[error("the partial aggregates of a partition are malformed")]
    Malformed,
}

/// The groups of a query, in the order of their keys.
#[derive(Debug)]
pub struct Groups<'a> {
    statement: &'a Statement,
    aggregates: Vec<Aggregate>,
    groups: BTreeMap<Vec<Sorted>, Vec<Partial>>,
    bytes: usize,
}

impl<'a> Groups<'a> {
    /// No groups yet.
    pub fn new(statement: &'a Statement) -> Groups<'a> {
        let aggregates = statement.columns.iter().filter_map(|column| column.aggregate).collect();
        Groups { statement, aggregates, groups: BTreeMap::new(), bytes: 0 }
    }

    /// Adds a row that fulfils the query's condition.
    ///
    /// # Errors
    /// [`GroupError::TooMany`].
    pub fn add(&mut self, row: &dyn Row) -> Result<(), GroupError> {
        let statement = self.statement;
        let key = statement.group_by.iter().map(|expr| Sorted::new(expr.value(row).map(Cow::into_owned)));
        let partials = statement
            .columns
            .iter()
            .filter_map(|column| Some(Partial::of(column.aggregate?, column.expr.value(row))));
        self.combine(key.collect(), partials)
    }

    fn combine(
        &mut self,
        key: Vec<Sorted>,
        partials: impl Iterator<Item = Partial>,
    ) -> Result<(), GroupError> {
        let count = self.aggregates.len();
        let group = self.groups.entry(key).or_insert_with_key(|key| {
            self.bytes += key.iter().map(Sorted::bytes).sum::<usize>() + count * VALUE_BYTES;
            vec![Partial::default(); count]
        });
        for ((total, aggregate), partial) in group.iter_mut().zip(&self.aggregates).zip(partials) {
            self.bytes -= total.extreme.bytes();
            total.merge(*aggregate, partial);
            self.bytes += total.extreme.bytes();
        }
        if self.groups.len() > GROUPS_MAX || self.bytes > GROUP_BYTES_MAX {
            return Err(GroupError::TooMany);
        }
        Ok(())
    }

    /// Encodes the groups for [`Groups::merge`] on another node.
    pub fn encode(&self) -> String {
        let groups = self.groups.iter().map(|(key, partials)| {
            let key: Value = key.iter().map(Sorted::to_json).collect();
            let partials: Value = partials.iter().map(Partial::to_json).collect();
            json!([key, partials]).to_string()
        });
        groups.collect::<Vec<_>>().join("\n")
    }

    /// Adds groups that [`Groups::encode`] has written for the same query.
    ///
    /// # Errors
    /// [`GroupError`].
    pub fn merge(&mut self, encoded: &str) -> Result<(), GroupError> {
        for line in encoded.lines() {
            let (key, partials): (Vec<Vec<Value>>, Vec<EncodedPartial>) =
                serde_json::from_str(line).map_err(|_| GroupError::Malformed)?;
            if key.len() != self.statement.group_by.len() || partials.len() != self.aggregates.len() {
                return Err(GroupError::Malformed);
            }
            let key = key.into_iter().map(|mut value| Sorted(value.pop())).collect();
            self.combine(key, partials.into_iter().map(Partial::from_json))?;
        }
        Ok(())
    }

    /// The JSON text of each row of the result. Without `GROUP BY` there is exactly one row. `TOP` is applied.
    pub fn into_rows(mut self) -> Vec<String> {
        let statement = self.statement;
        if statement.group_by.is_empty() {
            self.groups.entry(Vec::new()).or_insert_with(|| vec![Partial::default(); self.aggregates.len()]);
        }
        let row = |(key, partials): (Vec<Sorted>, Vec<Partial>)| {
            let mut partials = partials.into_iter();
            statement.object(statement.columns.iter().map(|column| match column.aggregate {
                Some(aggregate) => partials.next()?.finish(aggregate).map(Cow::Owned),
                None => {
                    let place = statement.group_by.iter().position(|expr| *expr == column.expr)?;
                    key[place].0.as_ref().map(Cow::Borrowed)
                }
            }))
        };
        self.groups.into_iter().take(statement.top().unwrap_or(usize::MAX)).map(row).collect()
    }
}

/// The aggregates of a [`Projection`](crate::Projection) over some messages. Its size doesn't depend on the messages.
///
/// As in SQL, `COUNT` ignores null, and the other aggregates have no value without input. They take numbers, also from
/// strings such as `"21.5"`. Any other value is left out, and [noted](Row::note_unconverted).
#[derive(Clone, Debug)]
pub struct Totals(Box<[Partial]>);

impl Totals {
    pub(crate) fn of(columns: &[Column], row: &dyn Row) -> Totals {
        let partials = columns.iter().filter_map(|column| {
            let aggregate = column.aggregate?;
            let evaluation = Evaluation::of_message(row);
            let value = evaluation.value(&column.expr).filter(|value| !value.is_null());
            let value = match aggregate {
                Aggregate::Count => value,
                _ => value.and_then(|value| evaluation.number(&column.expr, value)),
            };
            if let Some(cause) = evaluation.take_unconverted() {
                row.note_unconverted(cause.named(&column.name));
                return Some(Partial::default());
            }
            Some(Partial::of(aggregate, value))
        });
        Totals(partials.collect())
    }

    pub(crate) fn merge(&mut self, columns: &[Column], other: Totals) {
        let aggregates = columns.iter().filter_map(|column| column.aggregate);
        for ((total, aggregate), partial) in self.0.iter_mut().zip(aggregates).zip(other.0.into_vec()) {
            total.merge(aggregate, partial);
        }
    }

    /// The value of the aggregate at this place among the aggregates.
    pub(crate) fn value(&self, place: usize, aggregate: Aggregate) -> Option<Value> {
        let partial =
            self.0.get(place).filter(|partial| partial.count > 0 || aggregate == Aggregate::Count)?;
        partial.clone().finish(aggregate)
    }

    /// The memory that it has allocated.
    pub fn bytes(&self) -> usize {
        self.0.len() * size_of::<Partial>()
    }
}

/// The state of one aggregate over some rows.
#[derive(Clone, Debug, Default)]
struct Partial {
    /// The values that were counted or summed.
    count: u64,
    /// Integers are summed separately, so that their sum is exact.
    integers: i128,
    fractions: f64,
    extreme: Sorted,
}

/// The count, the high and low half of the integers' sum, the bits of the fractions' sum, and the extreme value.
type EncodedPartial = (u64, i64, u64, u64, Vec<Value>);

impl Partial {
    /// The state for a single value. An aggregate ignores values of a type that it can't use.
    fn of(aggregate: Aggregate, value: Option<Cow<'_, Value>>) -> Partial {
        let one = Partial { count: 1, ..Partial::default() };
        match (aggregate, value.as_deref()) {
            (Aggregate::Count, Some(_)) => one,
            (Aggregate::Sum | Aggregate::Average, Some(Value::Number(value))) => match number::integer(value)
            {
                Some(integers) => Partial { integers, ..one },
                None => Partial { fractions: value.as_f64().unwrap_or_default(), ..one },
            },
            (
                Aggregate::Minimum | Aggregate::Maximum,
                Some(value @ (Value::Number(_) | Value::String(_))),
            ) => Partial { extreme: Sorted::new(Some(value.clone())), ..one },
            _ => Partial::default(),
        }
    }

    fn merge(&mut self, aggregate: Aggregate, other: Partial) {
        let better = if aggregate == Aggregate::Minimum { Ordering::Less } else { Ordering::Greater };
        if other.extreme.0.is_some()
            && (self.extreme.0.is_none() || other.extreme.cmp(&self.extreme) == better)
        {
            self.extreme = other.extreme;
        }
        self.count = self.count.saturating_add(other.count);
        self.integers = self.integers.saturating_add(other.integers);
        self.fractions += other.fractions;
    }

    fn finish(self, aggregate: Aggregate) -> Option<Value> {
        let sum = self.integers as f64 + self.fractions;
        match aggregate {
            Aggregate::Count => Some(self.count.into()),
            Aggregate::Sum if self.fractions == 0.0 => from_integer(self.integers),
            Aggregate::Sum => from_float(sum),
            Aggregate::Average => from_float(sum / self.count as f64),
            Aggregate::Minimum | Aggregate::Maximum => self.extreme.0,
        }
    }

    fn to_json(&self) -> Value {
        let (high, low) = ((self.integers >> 64) as i64, self.integers as u64);
        json!([self.count, high, low, self.fractions.to_bits(), self.extreme.to_json()])
    }

    fn from_json((count, high, low, fractions, mut extreme): EncodedPartial) -> Partial {
        let integers = (i128::from(high) << 64) | i128::from(low);
        Partial { count, integers, fractions: f64::from_bits(fractions), extreme: Sorted(extreme.pop()) }
    }
}

/// A value with a total order: undefined, null, booleans, numbers, strings, and then arrays and objects by their text.
#[derive(Clone, Debug, Default)]
struct Sorted(Option<Value>);

impl Sorted {
    /// `1.0` becomes `1`, so that a group's key doesn't depend on which row came first.
    fn new(value: Option<Value>) -> Sorted {
        Sorted(match value {
            Some(Value::Number(number)) if number.is_f64() => number.as_f64().and_then(from_float),
            other => other,
        })
    }

    fn rank(&self) -> u8 {
        match &self.0 {
            None => 0,
            Some(Value::Null) => 1,
            Some(Value::Bool(false)) => 2,
            Some(Value::Bool(true)) => 3,
            Some(Value::Number(_)) => 4,
            Some(Value::String(_)) => 5,
            Some(Value::Array(_) | Value::Object(_)) => 6,
        }
    }

    fn bytes(&self) -> usize {
        match &self.0 {
            None => 0,
            Some(Value::String(text)) => VALUE_BYTES + text.len(),
            // A parsed document needs several times the memory of its text.
            Some(value @ (Value::Array(_) | Value::Object(_))) => VALUE_BYTES + 4 * value.to_string().len(),
            Some(_) => VALUE_BYTES,
        }
    }

    /// An array that holds the value, or is empty if the value is undefined.
    fn to_json(&self) -> Value {
        self.0.iter().cloned().collect()
    }
}

impl Ord for Sorted {
    fn cmp(&self, other: &Sorted) -> Ordering {
        self.rank().cmp(&other.rank()).then_with(|| match (&self.0, &other.0) {
            (Some(Value::Number(left)), Some(Value::Number(right))) => {
                number::order(left, right).unwrap_or(Ordering::Equal)
            }
            (Some(Value::String(left)), Some(Value::String(right))) => left.cmp(right),
            (Some(left), Some(right)) if left != right => left.to_string().cmp(&right.to_string()),
            _ => Ordering::Equal,
        })
    }
}

impl PartialOrd for Sorted {
    fn partial_cmp(&self, other: &Sorted) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Sorted {
    fn eq(&self, other: &Sorted) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for Sorted {}
