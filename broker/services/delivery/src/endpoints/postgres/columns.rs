//! Rewrites the selected values that PostgreSQL would misread or needlessly refuse for the type of their column (P43).
//!
//! Not here: all other conversions, which the server makes from the value's text.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use fleetline_routes::setting::{DataRules, TimeRules};
use fleetline_routes::{JsonText, Output};
use fleetline_values::Decimal;
use tokio_postgres::Client;
use tokio_postgres::types::{ToSql, Type};

use crate::endpoints::conversion;

/// The type of each column, and the types that it is a domain over or an array of.
const TYPES: &str = "WITH RECURSIVE typed (name, type, is_array) AS (\
    SELECT attname, atttypid, false FROM pg_attribute WHERE attrelid = $1::regclass AND attnum > 0 \
    UNION ALL SELECT name, CASE typtype WHEN 'd' THEN typbasetype ELSE typelem END, is_array OR typtype <> 'd' \
    FROM typed JOIN pg_type ON pg_type.oid = type WHERE typtype = 'd' OR typcategory = 'A') \
    SELECT name::text, type, is_array FROM typed";

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Integer,
    Float,
    Numeric,
    Time,
    Date,
    Bytes,
}

/// How values are written to the columns of a table.
#[derive(Default)]
pub(super) struct Columns {
    /// The columns of numbers, times and bytes, each with whether it is an array.
    kinds: BTreeMap<String, (Kind, bool)>,
    /// Lenient rules leave bytes to the server.
    pub(super) data_rules: DataRules,
    /// Lenient rules leave written times to the server. If both rules are lenient, it also gets numbers that aren't Unix times.
    time_rules: TimeRules,
}

impl Columns {
    pub(super) fn new(data_rules: DataRules, time_rules: TimeRules) -> Columns {
        Columns { kinds: BTreeMap::new(), data_rules, time_rules }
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
        } else if is_one_of(&[Type::FLOAT4, Type::FLOAT8]) && !is_array {
            Kind::Float
        } else if type_oid == Type::NUMERIC.oid() && !is_array {
            Kind::Numeric
        } else if is_one_of(&[Type::TIMESTAMPTZ, Type::TIMESTAMP]) {
            Kind::Time
        } else if type_oid == Type::DATE.oid() {
            Kind::Date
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

    /// An expression of the type `numeric` that has the order of `value`, which is an expression for this column. `None` unless
    /// the column has times or numbers.
    pub(super) fn as_numeric(&self, name: &str, value: &str) -> Option<String> {
        match self.kinds.get(name)? {
            (Kind::Integer | Kind::Numeric, false) => Some(format!("{value}::numeric")),
            (Kind::Float, false) => Some(format!("{value}::float8::numeric")),
            (Kind::Time | Kind::Date, false) => Some(format!("extract(epoch FROM {value})::numeric")),
            _ => None,
        }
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
            Some((Kind::Float | Kind::Numeric, _)) | None => Ok(None),
            Some((kind, is_array)) if self.data_rules.is_strict() || self.time_rules.is_strict() => {
                self.rewrite_as(kind, is_array, value)
            }
            Some((kind, is_array)) => Ok(self.rewrite_as(kind, is_array, value).unwrap_or_default()),
        };
        rewritten.map_err(|reason| format!("the column {name:?} can't hold its value: {reason}"))
    }

    fn rewrite_as(
        &self,
        kind: Kind,
        is_array: bool,
        value: &JsonText,
    ) -> Result<Option<String>, &'static str> {
        if is_array && let Some(elements) = value.elements() {
            let mut rewritten = Vec::new();
            for element in elements {
                rewritten.push(
                    self.rewrite_as(kind, is_array, element)?.unwrap_or_else(|| element.as_str().to_owned()),
                );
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
                conversion::integer(&text).map(|integer| integer.to_string())
            }
            Kind::Time | Kind::Date => self.rewrite_time(kind, &text)?,
            // The server would take the backslashes of any other text for escapes.
            Kind::Bytes if !text.starts_with("\\x") => Some(hex(text.as_bytes())),
            _ => None,
        })
    }

    /// A time as a JSON string in UTC, so that neither the server's date style nor its time zone matters.
    fn rewrite_time(&self, kind: Kind, text: &str) -> Result<Option<String>, &'static str> {
        let is_written = conversion::is_compact_date(text) || Decimal::parse(text.trim()).is_none();
        if is_written && !self.time_rules.is_strict() {
            return Ok(None);
        }
        let time = conversion::time(text, TimeRules::Strict)?;
        let is_in_utc = text.ends_with('Z') && text.as_bytes().get(10) == Some(&b'T');
        // A date column gets the day that the sender has written, which can differ from the day in UTC.
        let stays = is_in_utc || (is_written && kind == Kind::Date);
        Ok((!stays).then(|| format!("\"{time}Z\"")))
    }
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
