//! Formats JSON values as tables with aligned columns.

use fleetline_saved::escape;
use serde_json::Value;

/// A JSON value for one line of output.
pub(crate) fn cell(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::String(text) => escape::line(text).into_owned(),
        other => other.to_string(),
    }
}

/// Like [`cell`], with a dash for a missing value.
pub(crate) fn cell_or_dash(value: &Value) -> String {
    if value.is_null() { "-".to_owned() } else { cell(value) }
}

/// The elements of a JSON array. Any other value has none.
pub(crate) fn items(array: &Value) -> impl Iterator<Item = &Value> {
    array.as_array().into_iter().flatten()
}

/// Rows in aligned columns, without a final line break.
pub(crate) fn table<const N: usize>(heads: [&str; N], rows: impl IntoIterator<Item = [String; N]>) -> String {
    let rows: Vec<[String; N]> = std::iter::once(heads.map(str::to_owned)).chain(rows).collect();
    let width = |column: usize| rows.iter().map(|row| row[column].chars().count()).max().unwrap_or(0);
    let widths: [usize; N] = std::array::from_fn(width);
    let line = |row: &[String; N]| {
        let cells: Vec<String> =
            row.iter().zip(widths).map(|(cell, width)| format!("{cell:width$}")).collect();
        cells.join("  ").trim_end().to_owned()
    };
    rows.iter().map(line).collect::<Vec<_>>().join("\n")
}

/// A table of the objects in a JSON array. Each column is a heading and the name of a field.
pub(crate) fn table_of<const N: usize>(array: &Value, columns: [(&str, &str); N]) -> String {
    table(
        columns.map(|(head, _)| head),
        items(array).map(|item| columns.map(|(_, field)| cell(&item[field]))),
    )
}

/// One line for each name and value. Empty values are left out.
pub(crate) fn facts<const N: usize>(facts: [(&str, String); N]) -> String {
    let width = facts.iter().map(|(name, _)| name.len()).max().unwrap_or(0);
    let known = facts.iter().filter(|(_, value)| !value.is_empty());
    known.map(|(name, value)| format!("{name:width$}  {value}")).collect::<Vec<_>>().join("\n")
}
