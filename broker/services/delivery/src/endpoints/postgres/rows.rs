//! Turns outputs into JSON arrays of rows, and into the statements that insert them.
//!
//! A missing field gets its column's default. Rows with different fields share a statement, as far as the [`Defaults`] of the
//! differing columns are known. Invariant: the rows of one sender are inserted in their order. An upsert needs no order.

use std::borrow::Cow;
use std::collections::{BTreeMap, HashMap};
use std::sync::LazyLock;

use fleetline_routes::setting::VERSION_COLUMN;
use fleetline_routes::{JsonText, Output};
use fleetline_types::utc::format_time;
use serde::Serialize;
use serde_json::Value;

use super::columns::Columns;
use super::defaults::Defaults;
use super::quote;
use super::upsert::{Upsert, version};
use crate::endpoints::json::Body;

/// The columns of [`MessageRow`].
static MESSAGE_COLUMNS: LazyLock<[String; 4]> =
    LazyLock::new(|| ["body", "properties", "sender", "time"].map(str::to_owned));

/// The property that marks the row of a message without `select` whose body is in Base64.
const ENCODING_PROPERTY: &str = "$bodyEncoding";

/// The row of a message without `select`.
#[derive(Serialize)]
struct MessageRow<'a> {
    time: String,
    sender: Cow<'a, str>,
    properties: BTreeMap<Cow<'a, str>, Cow<'a, str>>,
    body: Body<'a>,
}

/// The rows of one statement.
pub(super) struct Rows {
    /// The columns without a known default, which all rows have.
    required: Vec<String>,
    /// Each column of any row, and how many rows have it.
    columns: BTreeMap<String, usize>,
    count: usize,
    /// A JSON array without its closing bracket.
    json: String,
}

/// The row of one output.
pub(super) struct Row<'a> {
    /// Sorted, and without the version of an upsert.
    columns: Cow<'static, [String]>,
    json: Cow<'a, str>,
    /// Rows of the same sender keep their order. `None` in an upsert.
    sender: Option<&'a [u8]>,
}

impl Rows {
    fn push(&mut self, row: &Row<'_>) {
        self.json.push(if self.count == 0 { '[' } else { ',' });
        self.json.push_str(&row.json);
        self.count += 1;
        for name in row.columns.iter() {
            match self.columns.get_mut(name) {
                Some(count) => *count += 1,
                None => drop(self.columns.insert(name.clone(), 1)),
            }
        }
    }

    /// The statement that inserts the rows. Its only parameter is [`Rows::into_json`]. `table` must be quoted.
    pub(super) fn insert_statement(&self, table: &str, defaults: &Defaults) -> String {
        let (mut names, mut values) = (Vec::new(), Vec::new());
        for (name, count) in &self.columns {
            let column = quote(name);
            values.push(match defaults.expression(name).filter(|_| *count < self.count) {
                Some(default) => {
                    let key = name.replace('\\', "\\\\").replace('\'', "''");
                    format!("CASE WHEN fleetline_row -> E'{key}' IS NULL THEN {default} ELSE {column} END")
                }
                None => column.clone(),
            });
            names.push(column);
        }
        let mut source = records(table);
        if values != names {
            source = format!("ROWS FROM (json_array_elements($1::json), {source}) AS sent (fleetline_row)");
        }
        format!("INSERT INTO {table} ({}) SELECT {} FROM {source}", names.join(", "), values.join(", "))
    }

    /// Like [`Rows::insert_statement`], for an upsert.
    pub(super) fn upsert_statement(&self, table: &str, upsert: &Upsert, types: &Columns) -> String {
        upsert.statement(table, &self.required, types, &records(table))
    }

    pub(super) fn into_json(self) -> String {
        self.json + "]"
    }
}

/// The rows in the parameter. The base record is a row of nulls. With a null record, the server would check the domains of
/// unselected columns.
fn records(table: &str) -> String {
    format!("json_populate_recordset(ROW((NULL::{table}).*)::{table}, $1::json)")
}

/// The row of each output.
///
/// # Errors
/// The index of an output that makes no row, and the reason.
pub(super) fn make<'a>(
    outputs: &'a [Output],
    types: &Columns,
    upsert: Option<&Upsert>,
) -> Result<Vec<Row<'a>>, (usize, String)> {
    let made = outputs.iter().map(|output| row(output, types, upsert));
    made.enumerate().map(|(index, row)| row.map_err(|reason| (index, reason))).collect()
}

/// Whether some rows lack fields that others have.
pub(super) fn differ(rows: &[Row<'_>]) -> bool {
    rows.iter().any(|row| row.columns != rows[0].columns)
}

/// Divides rows among statements. Run those in the order in which they are returned.
pub(super) fn group(rows: Vec<Row<'_>>, defaults: &Defaults) -> Vec<Rows> {
    let mut groups: Vec<Rows> = Vec::new();
    let mut last_groups: HashMap<&[u8], usize> = HashMap::new();
    for row in rows {
        let required = || row.columns.iter().filter(|name| !defaults.is_known(name));
        let mut unordered = 0;
        let place = row.sender.map_or(&mut unordered, |sender| last_groups.entry(sender).or_insert(0));
        let distance = groups[*place..].iter().position(|rows| rows.required.iter().eq(required()));
        *place = distance.map_or(groups.len(), |distance| *place + distance);
        if distance.is_none() {
            let required = required().cloned().collect();
            groups.push(Rows { required, columns: BTreeMap::new(), count: 0, json: String::new() });
        }
        groups[*place].push(&row);
    }
    groups
}

fn row<'a>(output: &'a Output, types: &Columns, upsert: Option<&Upsert>) -> Result<Row<'a>, String> {
    if output.selected.is_some() && types.has_arrays() {
        return output.with_fields(|object| row_of(output, object, types, upsert))?;
    }
    // This splits only the selected object itself, whose members the route lists.
    row_of(output, output.selected.as_ref().and_then(JsonText::parse).as_ref(), types, upsert)
}

fn row_of<'a>(
    output: &'a Output,
    object: Option<&JsonText>,
    types: &Columns,
    upsert: Option<&Upsert>,
) -> Result<Row<'a>, String> {
    upsert.map(|upsert| upsert.check_row(object, &types.times, output)).transpose()?;
    let sender = upsert.is_none().then(|| &output.message.key()[..]);
    let Some(selected) = &output.selected else {
        let body = Body::of(output);
        let mut properties = output.text_properties();
        if let Some(encoding) = body.encoding() {
            properties.insert(ENCODING_PROPERTY.into(), encoding.into());
        }
        let row = MessageRow {
            time: format_time(output.message.enqueued.0),
            sender: String::from_utf8_lossy(output.message.key()),
            properties,
            body,
        };
        let json = serde_json::to_string(&row).map_err(|error| error.to_string())?;
        return Ok(Row { columns: Cow::Borrowed(&MESSAGE_COLUMNS[..]), json: Cow::Owned(json), sender });
    };
    let fields = object.and_then(JsonText::members).unwrap_or_default();
    if fields.is_empty() {
        return Err("the message has none of the selected fields".to_owned());
    }
    let mut rewritten = BTreeMap::new();
    for (name, value) in fields {
        if let Some(json) = types.rewrite(name, value, output)? {
            rewritten.insert(name, json);
        }
    }
    let json = if rewritten.is_empty() && upsert.is_none() {
        Cow::Borrowed(std::str::from_utf8(selected).map_err(|error| error.to_string())?)
    } else {
        let members = fields.iter().map(|(name, value)| {
            let json = rewritten.get(name).map_or(value.as_str(), String::as_str);
            format!("{}:{json}", Value::from(name.as_str()))
        });
        let members = members.chain(upsert.map(|_| format!("\"{VERSION_COLUMN}\":{}", version(output))));
        Cow::Owned(format!("{{{}}}", members.collect::<Vec<_>>().join(",")))
    };
    let columns = fields.iter().map(|(name, _)| name.clone()).collect();
    Ok(Row { columns: Cow::Owned(columns), json, sender })
}
