//! The language over messages, for routes: single expressions, select lists and text templates.
//!
//! The grammar is that of queries, with these differences:
//! - Names keep their spelling, because the [`Row`] decides what they mean.
//! - A hyphen that a letter follows belongs to the name, as in `$dt-subject`.
//! - `sensor-1` is a subtraction. Where that has no value, it is a name.
//! - A name after a dot can begin with a digit.
//! - A name can stand in braces, as Azure IoT Hub writes system properties: `{$contentType}`.
//! - `a || b` joins strings, and binds less tightly than `+`. `a ?? b` is `b` if `a` is undefined, and binds less tightly than `OR`.
//! - A number in a string counts as that number in arithmetic, and in a comparison with a number. `!=` is true between two types.
//! - There are conversions (`conversions`) and `CASE`. The expression of `each` can have wildcards (`each`).

use std::borrow::Cow;
use std::fmt::Write as _;
use std::ops::ControlFlow;

use fleetline_values::time::{InvalidTime, TimeReader};
use serde_json::Value;

use crate::each::{self, EachItem, ItemKey, Level, Wildcard};
use crate::eval::Evaluation;
use crate::expr::Expr;
use crate::parser::{Dialect, Item, Parser};
use crate::statement::{Column, columns, last_name};
use crate::{InvalidQuery, JsonText, Logic, Path, QueryError, Row, Totals, Unconverted, conversions, cost};

/// The length of an expression, a select list or a template in bytes.
const BYTES_MAX: usize = 8 << 10;

/// The paths that a text reads, each up to its first array index.
#[derive(Clone, Debug, PartialEq)]
pub struct Paths {
    text: String,
    /// Each path with its byte offset in `text`.
    found: Vec<(Path, usize)>,
    /// What is read where a subtraction such as `sensor-1` has no value. Checks ignore these, so stored texts stay valid.
    alternatives: Vec<Path>,
}

impl Paths {
    /// Whether a path begins with this name, in any case.
    pub fn has_root(&self, name: &str) -> bool {
        self.found.iter().any(|(path, _)| path.0.first().is_some_and(|root| root.eq_ignore_ascii_case(name)))
    }

    /// The names after the root, of each path that begins with this root in any case. Both readings of `sensor-1` count.
    pub fn below(&self, root: &str) -> Vec<Vec<String>> {
        let split = self.all().filter_map(|path| path.0.split_first());
        split.filter(|(first, _)| first.eq_ignore_ascii_case(root)).map(|(_, rest)| rest.to_vec()).collect()
    }

    /// Every path that can be read, possibly more than once. Both readings of `sensor-1` count.
    pub fn all(&self) -> impl Iterator<Item = &Path> {
        self.found.iter().map(|(path, _)| path).chain(&self.alternatives)
    }

    /// Applies `check` to every path.
    ///
    /// # Errors
    /// The first error of `check`, with the position of its path.
    pub fn check(&self, check: impl Fn(&Path) -> Result<(), String>) -> Result<(), InvalidQuery> {
        let mut paths = self.found.iter();
        paths.try_for_each(|(path, at)| check(path).map_err(|error| InvalidQuery::at(&self.text, *at, error)))
    }
}

fn check_length(text: &str) -> Result<(), InvalidQuery> {
    if text.len() > BYTES_MAX {
        let message = format!("the text has {} bytes, and at most {BYTES_MAX} are allowed", text.len());
        return Err(InvalidQuery::at(text, 0, message));
    }
    Ok(())
}

fn parse<'a, T>(
    text: &'a str,
    rule: impl FnOnce(&mut Parser<'a>) -> Result<T, QueryError>,
) -> Result<(T, Paths), InvalidQuery> {
    check_length(text)?;
    let invalid = |error| InvalidQuery::from_parser(text, &error);
    let mut parser = Parser::new(text, Dialect::Message).map_err(invalid)?;
    let parsed = rule(&mut parser).map_err(invalid)?;
    cost::total(text, &parser.costs)?;
    let Parser { paths: found, alternative_paths: alternatives, .. } = parser;
    Ok((parsed, Paths { text: text.to_owned(), found, alternatives }))
}

/// A condition or another expression over a message.
#[derive(Clone, Debug, PartialEq)]
pub struct Expression {
    expr: Expr,
    /// The wildcards that follow `expr`.
    levels: Vec<Level>,
    paths: Paths,
}

impl Expression {
    /// Parses an expression.
    ///
    /// # Errors
    /// For invalid syntax, a text over 8 KiB, and functions that cost too much for one message.
    pub fn parse(text: &str) -> Result<Expression, InvalidQuery> {
        let (expr, paths) = parse(text, Parser::condition)?;
        Ok(Expression { expr, levels: Vec::new(), paths })
    }

    /// Parses the expression of `each`, which can also be a path with the wildcards `[*]` and `.*`.
    ///
    /// # Errors
    /// As [`Expression::parse`].
    pub fn parse_each(text: &str) -> Result<Expression, InvalidQuery> {
        let parsed = Expression::parse(text);
        if parsed.is_ok() || !(text.contains("[*") || text.contains(".*")) {
            return parsed;
        }
        let ((expr, levels), paths) = parse(text, Parser::wildcard_path)?;
        Ok(Expression { expr, levels, paths })
    }

    /// Whether the expression has wildcards. [`Expression::value`] is then the value before the first wildcard.
    pub fn has_wildcards(&self) -> bool {
        !self.levels.is_empty()
    }

    /// Visits the values that the wildcards reach, or else the elements of the array that the expression is. Returns `false`
    /// if the row has no such array, or nothing for the first wildcard.
    pub fn for_each(&self, row: &dyn Row, mut visit: impl FnMut(&EachItem<'_>) -> ControlFlow<()>) -> bool {
        let Some(value) = self.value(row) else { return false };
        let elements = [Level { wildcard: Wildcard::Elements, steps: Vec::new() }];
        let levels = match self.levels.first() {
            None if value.is_array() => &elements[..],
            Some(first) if first.wildcard.accepts(&value) => &self.levels[..],
            _ => return false,
        };
        let ignores_case = matches!(&self.expr, Expr::Element(path, _) if row.ignores_case(path));
        let whole =
            EachItem { key: ItemKey::Index(0), value: &value, original: self.original(row), parent: None };
        let _ = each::walk(levels, &whole, None, ignores_case, &mut visit);
        true
    }

    /// The paths that the expression reads.
    pub fn paths(&self) -> &Paths {
        &self.paths
    }

    /// The path and its final index, if the expression only reads such a field, as `$topic[1]` does.
    pub fn as_field(&self) -> Option<(&Path, Option<usize>)> {
        self.expr.as_field()
    }

    /// The text that was parsed.
    pub fn text(&self) -> &str {
        &self.paths.text
    }

    /// The value for a row, or `None` if it is undefined.
    pub fn value<'a>(&'a self, row: &'a dyn Row) -> Option<Cow<'a, Value>> {
        Evaluation::of_message(row).value(&self.expr)
    }

    /// Checks that the value doesn't depend on a failed conversion. Call this before a value is delivered.
    ///
    /// # Errors
    /// The first conversion that has failed.
    pub fn check(&self, row: &dyn Row) -> Result<(), Unconverted> {
        let evaluation = Evaluation::of_message(row);
        if !matches!(self.expr, Expr::Field(_) | Expr::Element(..)) {
            evaluation.value(&self.expr);
        }
        evaluation.take_unconverted().map_or(Ok(()), Err)
    }

    /// The value as it was written, if the expression only passes on a value of [`Row::original`].
    pub fn original<'a>(&'a self, row: &'a dyn Row) -> Option<&'a JsonText> {
        Evaluation::of_message(row).original(&self.expr)
    }

    /// Whether the value is `true`.
    pub fn holds(&self, row: &dyn Row) -> bool {
        Evaluation::of_message(row).holds(&self.expr)
    }

    /// The content of a string, or the text of a number or a boolean.
    pub fn plain_text<'a>(&'a self, row: &'a dyn Row) -> Option<Cow<'a, str>> {
        Evaluation::of_message(row).text(&self.expr)
    }

    /// The value as a time in milliseconds since 1970, converted as by `TO_UNIXTIME`. It is `None` if the value is missing or null.
    ///
    /// # Errors
    /// The value isn't a time from 1970 on.
    pub fn time(&self, row: &dyn Row) -> Result<Option<u64>, Unconverted> {
        let evaluation = Evaluation::of_message(row);
        let time_ms = evaluation.value(&self.expr).filter(|value| !value.is_null()).and_then(|value| {
            let text = evaluation.text_of(&self.expr, value).ok_or(InvalidTime::Unknown);
            match text.and_then(|text| conversions::read_time(&text, &TimeReader::default(), &evaluation)) {
                Ok(time) => time.unix_ms().or_else(|| evaluation.fail(&self.expr, "the time is before 1970")),
                Err(error) => evaluation.fail(&self.expr, error.reason()),
            }
        });
        evaluation.take_unconverted().map_or(Ok(time_ms), Err)
    }

    /// Like [`Expression::time`], without the cause.
    pub fn time_ms(&self, row: &dyn Row) -> Option<u64> {
        self.time(row).ok()?
    }

    /// The condition as clauses.
    pub fn logic(&self) -> Logic {
        Logic::new(&self.expr)
    }
}

/// A select list, such as `$body.temp AS celsius, $connectionDeviceId`.
#[derive(Clone, Debug, PartialEq)]
pub struct Projection {
    /// The names are JSON strings with their quotes.
    columns: Vec<Column>,
    /// The byte offset of each column in the text.
    starts: Vec<usize>,
    paths: Paths,
}

impl Projection {
    /// Parses a select list. Without `AS`, a path is named after its last name without a leading `$`.
    ///
    /// # Errors
    /// As [`Expression::parse`], and for a value without a name or a name that is used twice.
    pub fn parse(text: &str) -> Result<Projection, InvalidQuery> {
        let (items, paths) = parse(text, Parser::select_list)?;
        Projection::of_items(text, items, paths)
    }

    /// Parses a select list whose entries can also be `COUNT`, `SUM`, `MIN`, `MAX` or `AVG` of a value.
    ///
    /// # Errors
    /// As [`Projection::parse`].
    pub fn parse_with_aggregates(text: &str) -> Result<Projection, InvalidQuery> {
        let (items, paths) = parse(text, Parser::aggregate_list)?;
        Projection::of_items(text, items, paths)
    }

    fn of_items(text: &str, mut items: Vec<Item>, paths: Paths) -> Result<Projection, InvalidQuery> {
        for item in items.iter_mut().filter(|item| item.alias.is_none()) {
            let Some(name) = last_name(&item.expr).filter(|_| item.aggregate.is_none()) else {
                return Err(InvalidQuery::at(text, item.at, "this value needs a name: add AS and a name"));
            };
            item.alias = Some(name.strip_prefix('$').unwrap_or(name).to_owned());
        }
        let starts = items.iter().map(|item| item.at).collect();
        let mut columns = columns(text, items)?;
        for column in &mut columns {
            column.name = Value::from(column.name.as_str()).to_string();
        }
        Ok(Projection { columns, starts, paths })
    }

    /// The names of the selected values.
    pub fn names(&self) -> impl Iterator<Item = String> {
        self.columns.iter().filter_map(|column| serde_json::from_str(&column.name).ok())
    }

    /// The paths that the list reads.
    pub fn paths(&self) -> &Paths {
        &self.paths
    }

    /// The entries outside aggregates, with their names.
    fn plain_values(&self) -> impl Iterator<Item = (String, &Expr)> {
        let named = self.names().zip(&self.columns);
        named.filter(|(_, column)| column.aggregate.is_none()).map(|(name, column)| (name, &column.expr))
    }

    /// [`Expression::as_field`] of the entry with this name.
    pub fn as_field(&self, name: &str) -> Option<(&Path, Option<usize>)> {
        self.plain_values().find(|(own, _)| own == name)?.1.as_field()
    }

    /// Whether each expression of `key` is selected under one of these names.
    pub fn selects_key(&self, key: &GroupingKey, names: &[String]) -> bool {
        key.values
            .iter()
            .all(|value| self.plain_values().any(|(name, expr)| expr == value && names.contains(&name)))
    }

    /// The names of the entries that read a path which `is_wanted` accepts. A name can be repeated.
    pub fn names_reading(&self, is_wanted: impl Fn(&Path) -> bool) -> Vec<String> {
        let found = self.paths.found.iter().filter(|(path, _)| is_wanted(path));
        found.filter_map(|(_, at)| serde_json::from_str(&self.column_at(*at).name).ok()).collect()
    }

    /// The entry that contains this byte offset of the text.
    fn column_at(&self, at: usize) -> &Column {
        &self.columns[self.starts.partition_point(|start| *start <= at).saturating_sub(1)]
    }

    /// `key` with the entries outside aggregates that read a path which `is_label` accepts. `None` if that has no values.
    pub fn extend_key(
        &self,
        key: Option<GroupingKey>,
        is_label: impl Fn(&Path) -> bool,
    ) -> Option<GroupingKey> {
        let empty = || GroupingKey {
            values: Vec::new(),
            paths: Paths { text: String::new(), found: Vec::new(), alternatives: Vec::new() },
        };
        let mut key = key.unwrap_or_else(empty);
        for (_, at) in self.paths.found.iter().filter(|(path, _)| is_label(path)) {
            let column = self.column_at(*at);
            if column.aggregate.is_none() && !key.values.contains(&column.expr) {
                key.values.push(column.expr.clone());
            }
        }
        (!key.values.is_empty()).then_some(key)
    }

    /// Whether an entry is an aggregate.
    pub fn has_aggregates(&self) -> bool {
        self.columns.iter().any(|column| column.aggregate.is_some())
    }

    /// The aggregates over a single row.
    pub fn totals(&self, row: &dyn Row) -> Totals {
        Totals::of(&self.columns, row)
    }

    /// Adds `other` to `totals`. Both must come from this list.
    pub fn merge(&self, totals: &mut Totals, other: Totals) {
        totals.merge(&self.columns, other);
    }

    /// The selected values as a JSON object, in the order of the list and without undefined values. Returns `None` if the
    /// object has more than `bytes_max` bytes. A value of [`Row::original`] is copied as it was written. A failed
    /// conversion is [noted](Row::note_unconverted).
    pub fn project(&self, row: &dyn Row, bytes_max: usize) -> Option<String> {
        self.project_with(row, None, bytes_max)
    }

    /// Like [`Projection::project`]. The aggregates come from `totals`, and the other values from `row`.
    pub fn project_totals(&self, row: &dyn Row, totals: &Totals, bytes_max: usize) -> Option<String> {
        self.project_with(row, Some(totals), bytes_max)
    }

    fn project_with(&self, row: &dyn Row, totals: Option<&Totals>, bytes_max: usize) -> Option<String> {
        let mut object = String::from("{");
        let mut place = 0;
        let evaluation = Evaluation::of_message(row);
        for column in &self.columns {
            let separator = if object.len() > 1 { "," } else { "" };
            if let Some(aggregate) = column.aggregate {
                if let Some(value) = totals.and_then(|totals| totals.value(place, aggregate)) {
                    write!(object, "{separator}{}:{value}", column.name).ok()?;
                }
                place += 1;
            } else if let Some(original) = evaluation.original(&column.expr) {
                object.extend([separator, column.name.as_str(), ":", original.as_str()]);
            } else if let Some(value) = evaluation.value(&column.expr) {
                write!(object, "{separator}{}:{value}", column.name).ok()?;
            }
            if let Some(cause) = evaluation.take_unconverted() {
                row.note_unconverted(cause.named(&column.name));
            }
            if object.len() >= bytes_max {
                return None;
            }
        }
        object.push('}');
        (object.len() <= bytes_max).then_some(object)
    }
}

/// The values that divide rows into groups, such as `$item.name, $body.unit`.
#[derive(Clone, Debug, PartialEq)]
pub struct GroupingKey {
    values: Vec<Expr>,
    paths: Paths,
}

impl GroupingKey {
    /// Parses a list of expressions.
    ///
    /// # Errors
    /// As [`Expression::parse`].
    pub fn parse(text: &str) -> Result<GroupingKey, InvalidQuery> {
        let (values, paths) = parse(text, Parser::key_list)?;
        Ok(GroupingKey { values, paths })
    }

    /// The paths that the list reads.
    pub fn paths(&self) -> &Paths {
        &self.paths
    }

    /// A text that is the same for the rows of one group. Returns `None` if it has more than `bytes_max` bytes.
    ///
    /// A missing value counts as null. A number counts with its spelling, because parsing would round a long ID.
    pub fn of(&self, row: &dyn Row, bytes_max: usize) -> Option<String> {
        let mut key = String::new();
        let evaluation = Evaluation::of_message(row);
        for value in &self.values {
            match evaluation.original(value).filter(|original| !original.is_string()) {
                Some(original) => write!(key, "{},", original.as_str()).ok()?,
                None => write!(key, "{},", evaluation.value(value).unwrap_or_default()).ok()?,
            }
            if let Some(cause) = evaluation.take_unconverted() {
                row.note_unconverted(cause);
            }
            if key.len() > bytes_max {
                row.spend(key.len());
                return None;
            }
        }
        Some(key)
    }
}

/// A text with expressions in `${…}`, such as `alarms/${site}`.
#[derive(Clone, Debug, PartialEq)]
pub struct TextTemplate {
    parts: Vec<TemplatePart>,
    paths: Paths,
}

/// A piece of a [`TextTemplate`].
#[derive(Clone, Debug, PartialEq)]
pub enum TemplatePart {
    /// Text that is copied.
    Text(String),
    /// An expression whose value is inserted.
    Value(Expression),
}

impl TextTemplate {
    /// Parses a template. An expression ends at the first `}`.
    ///
    /// # Errors
    /// As [`Expression::parse`], and for a `${` without a `}`.
    pub fn parse(text: &str) -> Result<TextTemplate, InvalidQuery> {
        check_length(text)?;
        let mut parts = Vec::new();
        let mut found = Vec::new();
        let mut alternatives = Vec::new();
        let mut rest = text;
        while let Some((before, inside)) = rest.split_once("${") {
            let start = text.len() - inside.len();
            let Some((source, after)) = inside.split_once('}') else {
                return Err(InvalidQuery::at(text, start - 2, "this ${ has no closing }"));
            };
            let expression = Expression::parse(source).map_err(|error| moved(error, text, start))?;
            found.extend(expression.paths.found.iter().map(|(path, at)| (path.clone(), start + at)));
            alternatives.extend_from_slice(&expression.paths.alternatives);
            parts.extend([TemplatePart::Text(before.to_owned()), TemplatePart::Value(expression)]);
            rest = after;
        }
        parts.push(TemplatePart::Text(rest.to_owned()));
        Ok(TextTemplate { parts, paths: Paths { text: text.to_owned(), found, alternatives } })
    }

    /// The pieces in their order.
    pub fn parts(&self) -> &[TemplatePart] {
        &self.parts
    }

    /// The paths that the expressions read.
    pub fn paths(&self) -> &Paths {
        &self.paths
    }
}

/// Converts the position of an error in an expression that begins at the byte offset `start` of `text`.
fn moved(error: InvalidQuery, text: &str, start: usize) -> InvalidQuery {
    let origin = InvalidQuery::at(text, start, error.message);
    let column = if error.line == 1 { origin.column + error.column - 1 } else { error.column };
    InvalidQuery { line: origin.line + error.line - 1, column, message: origin.message }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn names_keep_their_spelling_and_their_hyphens() {
        let row = json!({ "id": "a", "Status": "b", "$dt-subject": "c", "n": 3, "$m": 1 });
        for text in ["id = 'a'", "Status = 'b'", "$dt-subject = 'c'", "n-1 = 2", "n-{$m} = 2", "n - n = 0"] {
            assert!(Expression::parse(text).unwrap().holds(&row), "{text}");
        }
    }

    /// Each text holds for the row.
    fn assert_hold(row: &Value, texts: &[&str]) {
        for text in texts {
            let expression = Expression::parse(text).unwrap_or_else(|error| panic!("{text}: {error}"));
            assert!(expression.holds(row), "{text}");
        }
    }

    #[test]
    fn a_hyphen_before_a_digit_is_part_of_a_name_only_if_the_subtraction_has_no_value() {
        let row =
            json!({ "n": 3, "n-1": 7, "s-1": 9, "s-01": 1, "s-2": { "v": 4 }, "s-3": [5], "s-1-top": 6 });
        let subtractions = ["n-1 = 2", "n-1*2 = 1", "n-0.5 = 2.5", "n-1e+1 = -7", "NOT-1 > n-1"];
        assert_hold(&row, &subtractions);
        let names =
            ["s-1 > 5", "2*s-1 = 18", "ABS(s-1) = 9 AND n-1 = 2", "s-1-top = 6", "NOT IS_DEFINED(s-9)"];
        assert_hold(&row, &names);
        assert_hold(&row, &["s-01 = 1", "(s-2.v + 1) = 5", "s-3[0] = 5 AND n-1 = 2"]);
    }

    #[test]
    fn a_hyphenated_name_precedes_the_subtraction_from_a_string() {
        assert_hold(&json!({ "s": "3", "s-1": 20, "n": "3" }), &["s-1 = 20", "n-1 = 2"]);
    }

    #[test]
    fn a_number_in_a_string_compares_by_its_value_and_other_types_are_unequal() {
        let row = json!({ "t": "95", "n": 17, "s": "ok", "list": ["1"], "none": null });
        assert_hold(
            &row,
            &["t > 80", "100 > t", "t = 95.0", "t IN [95]", "ARRAY_CONTAINS(list, 1)", "t > '100'"],
        );
        assert_hold(
            &row,
            &["n != 'ok'", "s != 0", "n != true", "list != 'ok'", "list NIN ['ok']", "none != 1"],
        );
        assert_hold(
            &row,
            &["NOT t != 95", "NOT s > 0", "NOT s <= 0", "NOT missing != 'ok'", "NOT missing NIN [1]"],
        );
        for condition in
            ["tags.t > 80", "tags.n != 'ok'", "tags.t * 2 = 190", "ABS(tags.t) = 95", "tags.t IN [95]"]
        {
            let query = crate::Statement::parse(&format!("SELECT * FROM devices WHERE {condition}")).unwrap();
            assert!(!query.matches(&json!({ "tags": row })), "{condition}");
        }
    }

    #[test]
    fn the_paths_below_a_root_include_both_readings_of_a_hyphen() {
        let expression = Expression::parse("$twin.tags.line-1 = 'a'").unwrap();
        assert_eq!(expression.paths().below("$twin"), [["tags", "line"], ["tags", "line-1"]]);
    }

    #[test]
    fn names_can_be_numbers_and_azures_operators_are_known() {
        let row = json!({ "a": { "3303": { "0": { "5700": 21, "1st": true } } }, "s": "x", "none": null });
        let texts = [
            "a.3303.0.5700 = 21",
            "a.3303.0.1st",
            "s || '-' || s = 'x-x'",
            "NOT IS_DEFINED(s || missing)",
            "(missing ?? absent ?? 'y') = 'y'",
            "(s ?? 'y') = 'x' AND IS_NULL(none ?? 1)",
            "missing ?? s = 'x'",
        ];
        assert_hold(&row, &texts);
        assert!(TextTemplate::parse("${a.1}/${s}").is_ok());
        assert!(Expression::parse("a = 1 || b = 2").is_err());
        for text in ["tags.a.1 = 1", "tags.a ?? true", "tags.a || 'b' = 'ab'"] {
            assert!(
                crate::Statement::parse(&format!("SELECT * FROM devices WHERE {text}")).is_err(),
                "{text}"
            );
        }
    }

    #[test]
    fn a_projection_names_its_values_and_respects_the_size_limit() {
        let row = json!({ "$a": { "b": 1 }, "count": "x\"y" });
        let projection = Projection::parse("$a.b, missing, count, $a.b + 1 AS [[n\"]], $a").unwrap();
        let expected = r#"{"b":1,"count":"x\"y","n\"":2,"a":{"b":1}}"#;
        assert_eq!(projection.project(&row, expected.len()).as_deref(), Some(expected));
        assert_eq!(projection.project(&row, expected.len() - 1), None);
    }

    #[test]
    fn aggregates_take_numbers_and_have_no_value_without_any() {
        let text = "count, COUNT(*) AS n, count(v) AS given, SUM(v) AS sum, MIN(v) AS low, MAX(v) AS high, AVG(v) AS mean";
        let projection = Projection::parse_with_aggregates(text).unwrap();
        let first = json!({ "count": "a", "v": null });
        let mut totals = projection.totals(&first);
        let object = |totals: &Totals| projection.project_totals(&first, totals, 1000).unwrap();
        assert_eq!(object(&totals), r#"{"count":"a","n":1,"given":0}"#);
        for value in [json!(2), json!("much"), json!(" -0.5"), json!("3")] {
            projection.merge(&mut totals, projection.totals(&json!({ "v": value })));
        }
        assert_eq!(
            object(&totals),
            r#"{"count":"a","n":5,"given":4,"sum":4.5,"low":-0.5,"high":3,"mean":1.5}"#
        );
    }

    #[test]
    fn errors_have_their_position() {
        let projection = |text| Projection::parse(text).unwrap_err().to_string();
        assert_eq!(projection("a,\n 1 + 2"), "line 2, column 2: this value needs a name: add AS and a name");
        assert!(projection("a, b.a").starts_with("line 1, column 4: the name a is selected twice"));
        assert!(projection("COUNT(a) AS n").starts_with("line 1, column 1: the function COUNT"));
        let template = |text| TextTemplate::parse(text).unwrap_err().to_string();
        assert_eq!(template("ab/${c"), "line 1, column 4: this ${ has no closing }");
        assert_eq!(template("${a}/${b +}"), "line 1, column 11: expected a value, found the end");
        assert!(Expression::parse(&"a".repeat(BYTES_MAX + 1)).is_err());
    }
}
