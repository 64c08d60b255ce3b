//! Turns outputs into JSON arrays of rows, and into the statements that insert them.
//!
//! A statement names only the columns that its rows have, so a missing field gets its column's default. Rows with other
//! columns need another statement. Invariant: the rows of one sender, or of one key in an upsert, are stored in their order.

use std::borrow::Cow;
use std::collections::{BTreeMap, HashMap};
use std::sync::LazyLock;

use fleetline_routes::setting::VERSION_COLUMN;
use fleetline_routes::{JsonText, Output};
use fleetline_types::utc::format_time;
use serde::Serialize;
use serde_json::Value;

use super::columns::Columns;
use super::quote;
use super::upsert::{Upsert, version};
use crate::endpoints::json::Body;

/// The columns of [`MessageRow`].
const MESSAGE_COLUMNS: [&str; 4] = ["body", "properties", "sender", "time"];
static QUOTED_MESSAGE_COLUMNS: LazyLock<[String; 4]> = LazyLock::new(|| MESSAGE_COLUMNS.map(quote));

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

/// Rows that have the same columns.
pub(super) struct Rows {
    /// The quoted names.
    columns: Vec<String>,
    /// A JSON array without its closing bracket.
    json: String,
}

/// The row of one output.
struct Row<'a> {
    /// The quoted names.
    columns: Cow<'static, [String]>,
    json: Cow<'a, str>,
    /// Rows with the same value keep their order.
    sequence: Cow<'a, [u8]>,
}

impl Rows {
    /// The statement whose only parameter is [`Rows::into_json`]. `table` must be quoted.
    ///
    /// The base record is a row of nulls. With a null record, the server would check the domains of unselected columns.
    pub(super) fn statement(&self, table: &str, upsert: Option<&Upsert>) -> String {
        let source = format!("json_populate_recordset(ROW((NULL::{table}).*)::{table}, $1::json)");
        if let Some(upsert) = upsert {
            return upsert.statement(table, &self.columns, &source);
        }
        let columns = self.columns.join(", ");
        format!("INSERT INTO {table} ({columns}) SELECT {columns} FROM {source}")
    }

    pub(super) fn into_json(self) -> String {
        self.json + "]"
    }
}

/// Groups outputs by their columns. Insert the groups in the order in which they are returned.
///
/// # Errors
/// The index of an output that makes no row, and the reason.
pub(super) fn group(
    outputs: &[Output],
    types: &Columns,
    upsert: Option<&Upsert>,
) -> Result<Vec<Rows>, (usize, String)> {
    let mut groups: Vec<Rows> = Vec::new();
    let mut last_groups: HashMap<Cow<'_, [u8]>, usize> = HashMap::new();
    for (index, output) in outputs.iter().enumerate() {
        let Row { columns, json, sequence } = row(output, types, upsert).map_err(|reason| (index, reason))?;
        let earliest = last_groups.entry(sequence).or_insert(0);
        match groups[*earliest..].iter().position(|rows| rows.columns[..] == columns[..]) {
            Some(distance) => {
                *earliest += distance;
                let rows = &mut groups[*earliest];
                rows.json.push(',');
                rows.json.push_str(&json);
            }
            None => {
                *earliest = groups.len();
                groups.push(Rows { columns: columns.into_owned(), json: format!("[{json}") });
            }
        }
    }
    Ok(groups)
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
    let sequence = match upsert {
        Some(upsert) => Cow::Owned(upsert.key_of(object)?.into_bytes()),
        None => Cow::Borrowed(&output.message.key()[..]),
    };
    let Some(selected) = &output.selected else {
        let body = Body::of(output);
        let mut properties = output.text_properties();
        if let Some(encoding) = body.encoding(types.data_rules) {
            properties.insert(ENCODING_PROPERTY.into(), encoding.into());
        }
        let row = MessageRow {
            time: format_time(output.message.enqueued.0),
            sender: String::from_utf8_lossy(output.message.key()),
            properties,
            body,
        };
        let json = serde_json::to_string(&row).map_err(|error| error.to_string())?;
        return Ok(Row {
            columns: Cow::Borrowed(&QUOTED_MESSAGE_COLUMNS[..]),
            json: Cow::Owned(json),
            sequence,
        });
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
    let names = fields.iter().map(|(name, _)| name.as_str()).chain(upsert.map(|_| VERSION_COLUMN));
    let columns: Vec<String> = names.map(quote).collect();
    Ok(Row { columns: Cow::Owned(columns), json, sequence })
}
