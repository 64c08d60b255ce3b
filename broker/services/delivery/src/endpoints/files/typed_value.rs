//! Converts selected values to the types of their Parquet columns.
//!
//! Invariant: a value that doesn't fit its column makes a dead letter. It never becomes null.

use std::borrow::Cow;

use fleetline_routes::setting::{ColumnType, Files};
use fleetline_routes::{JsonText, Output};
use fleetline_values::time::{InvalidTime, TimeReader};
use fleetline_values::{parse_bool, parse_integer};

use crate::endpoints::conversion;

/// A value in the physical type of its column.
pub(super) enum TypedValue<'a> {
    Text(Cow<'a, str>),
    Boolean(bool),
    Integer(i64),
    Double(f64),
}

/// The value of a column in a selected object; `None` for null.
///
/// # Errors
/// The value doesn't fit the column.
pub(super) fn typed_value<'a>(
    selected: Option<&'a JsonText>,
    name: &str,
    column: ColumnType,
    times: &TimeReader,
    output: &Output,
) -> Result<Option<TypedValue<'a>>, String> {
    let found = selected.and_then(|selected| selected.member(name));
    let Some(value) = found.filter(|value| !value.is_null()) else { return Ok(None) };
    let text = || value.unquoted().unwrap_or(Cow::Borrowed(value.as_str()));
    let typed = match column {
        ColumnType::String => Ok(TypedValue::Text(text())),
        ColumnType::Json => Ok(TypedValue::Text(Cow::Borrowed(value.as_str()))),
        ColumnType::Boolean => {
            parse_bool(&text()).map(TypedValue::Boolean).map_err(|_| "it is not a boolean")
        }
        ColumnType::Int64 => {
            parse_integer(&text()).map(TypedValue::Integer).ok_or("it is not a whole number of 64 bits")
        }
        ColumnType::Double => conversion::float(&text()).map(TypedValue::Double).ok_or("it is not a number"),
        // The microseconds of all years with four digits fit into 64 bits.
        ColumnType::Timestamp => times
            .read(&text(), output.message.enqueued.0)
            .map(|time| TypedValue::Integer(time.unix_nanos().div_euclid(1000) as i64))
            .map_err(InvalidTime::reason),
    };
    typed.map(Some).map_err(|cause| format!("the column {name:?} can't hold its value: {cause}"))
}

/// Checks that the selected values of an output fit their columns.
pub(crate) fn check_types(setting: &Files, output: &Output) -> Result<(), String> {
    let types = &setting.column_types;
    let selected = output.selected.as_ref().filter(|_| !types.is_empty()).and_then(JsonText::parse);
    let times = conversion::time_reader(&setting.time_zone, setting.date_order)?;
    types.iter().try_for_each(|(name, column)| {
        typed_value(selected.as_ref(), name, *column, &times, output).map(drop)
    })
}
