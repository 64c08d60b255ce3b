//! Rewrites the selected values that PostgreSQL would misread or needlessly refuse for the type of their column (P43).
//!
//! Not here: all other conversions, which the server makes from the value's text.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use fleetline_routes::setting::DataRules;
use fleetline_routes::{JsonText, Output};
use fleetline_types::utc::format_time;
use fleetline_values::Decimal;
use serde_json::Value;
use tokio_postgres::Client;
use tokio_postgres::types::{ToSql, Type};

/// The type of each column, and the types that it is a domain over or an array of.
const TYPES: &str = "WITH RECURSIVE typed (name, type, is_array) AS (\
    SELECT attname, atttypid, false FROM pg_attribute WHERE attrelid = $1::regclass AND attnum > 0 \
    UNION ALL SELECT name, CASE typtype WHEN 'd' THEN typbasetype ELSE typelem END, is_array OR typtype <> 'd' \
    FROM typed JOIN pg_type ON pg_type.oid = type WHERE typtype = 'd' OR typcategory = 'A') \
    SELECT name::text, type, is_array FROM typed";

const NANOS_PER_SECOND: u64 = 1_000_000_000;
/// A smaller number is more likely an uptime or a counter than a Unix time.
const YEAR_2000_NANOS: i64 = 946_684_800_000_000_000;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Integer,
    Time,
    Bytes,
}

/// How values are written to the columns of a table.
#[derive(Default)]
pub(super) struct Columns {
    /// The columns whose values can need rewriting, each with whether it is an array.
    kinds: BTreeMap<String, (Kind, bool)>,
    /// Lenient rules leave bytes to the server, and also the numbers that aren't Unix times.
    pub(super) data_rules: DataRules,
}

impl Columns {
    pub(super) fn new(data_rules: DataRules) -> Columns {
        Columns { kinds: BTreeMap::new(), data_rules }
    }

    /// Reads the catalog. Each transaction does this, because a table can be altered at any time. `table` must be quoted.
    pub(super) async fn read(&mut self, client: &Client, table: &str) -> Result<(), tokio_postgres::Error> {
        let parameters: [(&(dyn ToSql + Sync), Type); 1] = [(&table, Type::TEXT)];
        for row in client.query_typed(TYPES, &parameters).await? {
            self.add(row.try_get(0)?, row.try_get(1)?, row.try_get(2)?);
        }
        Ok(())
    }

    pub(super) fn add(&mut self, name: String, type_oid: u32, is_array: bool) {
        let is_one_of = |types: &[Type]| types.iter().any(|known| known.oid() == type_oid);
        let kind = if is_one_of(&[Type::INT2, Type::INT4, Type::INT8]) {
            Kind::Integer
        } else if is_one_of(&[Type::TIMESTAMPTZ, Type::TIMESTAMP, Type::DATE]) {
            Kind::Time
        } else if type_oid == Type::BYTEA.oid() && self.data_rules.is_strict() {
            Kind::Bytes
        } else {
            return;
        };
        self.kinds.insert(name, (kind, is_array));
    }

    /// Whether [`Columns::rewrite`] can take a selected value apart.
    pub(super) fn has_arrays(&self) -> bool {
        self.kinds.values().any(|(_, is_array)| *is_array)
    }

    /// The JSON that replaces a selected value of the output, or `None` if the value stays as it is.
    ///
    /// # Errors
    /// Why the column can't hold the value.
    pub(super) fn rewrite(
        &self,
        name: &str,
        value: &JsonText,
        output: &Output,
    ) -> Result<Option<String>, String> {
        let rewritten = match self.kinds.get(name).copied() {
            Some((Kind::Bytes, false)) if output.is_whole_body(value) => {
                Ok(Some(hex(&output.message.record.body)))
            }
            _ if output.is_binary_body(value) => Err("a binary body needs the type bytea"),
            Some((kind, is_array)) if self.data_rules.is_strict() => rewrite(kind, is_array, value),
            Some((kind, is_array)) => Ok(rewrite(kind, is_array, value).unwrap_or_default()),
            None => Ok(None),
        };
        rewritten.map_err(|reason| format!("the column {name:?} can't hold its value: {reason}"))
    }
}

fn rewrite(kind: Kind, is_array: bool, value: &JsonText) -> Result<Option<String>, &'static str> {
    if is_array && let Some(elements) = value.elements() {
        let mut rewritten = Vec::new();
        for element in elements {
            rewritten.push(rewrite(kind, is_array, element)?.unwrap_or_else(|| element.as_str().to_owned()));
        }
        return Ok(Some(format!("[{}]", rewritten.join(","))));
    }
    // A text in braces is an array in PostgreSQL's own syntax.
    let Some(text) = value.unquoted().filter(|text| !(is_array && text.starts_with('{'))) else {
        let is_structure = kind == Kind::Bytes && !is_array && !value.is_null();
        return Ok(is_structure.then(|| hex(value.as_str().as_bytes())));
    };
    Ok(match kind {
        Kind::Integer if text.contains(['.', 'e', 'E']) => {
            Decimal::parse(&text).and_then(Decimal::to_integer).map(|integer| integer.to_string())
        }
        Kind::Time if !is_compact_date(&text) => Decimal::parse(text.trim()).map(unix_time).transpose()?,
        // The server would take the backslashes of any other text for escapes.
        Kind::Bytes if !text.starts_with("\\x") => Some(hex(text.as_bytes())),
        _ => None,
    })
}

/// Whether the text is a date such as `20260131`.
fn is_compact_date(text: &str) -> bool {
    text.len() == 8 && matches!(text.parse::<u32>(), Ok(19_000_101..=21_991_231))
}

/// A Unix time as a JSON string in ISO 8601. The server would take some Unix times for dates without separators.
fn unix_time(number: Decimal<'_>) -> Result<String, &'static str> {
    let nanos = number.to_unix_nanos().filter(|nanos| *nanos >= YEAR_2000_NANOS);
    let nanos = nanos.ok_or("the number is not a Unix time between the years 2000 and 2262")?.cast_unsigned();
    let time = format_time(nanos / 1_000_000);
    let (seconds, _) = time.split_once('.').unwrap_or_default();
    Ok(Value::from(format!("{seconds}.{:09}Z", nanos % NANOS_PER_SECOND)).to_string())
}

/// Bytes as a JSON string in the hex format of `bytea`.
fn hex(bytes: &[u8]) -> String {
    let mut json = String::with_capacity(2 * bytes.len() + 5);
    json.push_str(r#""\\x"#);
    for byte in bytes {
        // Writing to a string can't fail.
        let _ = write!(json, "{byte:02x}");
    }
    json + "\""
}
