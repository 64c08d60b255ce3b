//! Rewrites the selected values that PostgreSQL would misread or needlessly refuse for the type of their column (P43). It also
//! refuses invalid numbers, because the server's error wouldn't name the column.
//!
//! Not here: all other conversions, which the server makes from the value's text.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use fleetline_routes::{JsonText, Output};
use fleetline_values::{Decimal, parse_float, parse_integer};
use tokio_postgres::Client;
use tokio_postgres::types::{ToSql, Type};

use super::times::{TimeColumn, Times};

/// The type of each column, and the types that it is a domain over or an array of.
const TYPES: &str = "WITH RECURSIVE typed (name, type, is_array) AS (\
    SELECT attname, atttypid, false FROM pg_attribute WHERE attrelid = $1::regclass AND attnum > 0 \
    UNION ALL SELECT name, CASE typtype WHEN 'd' THEN typbasetype ELSE typelem END, is_array OR typtype <> 'd' \
    FROM typed JOIN pg_type ON pg_type.oid = type WHERE typtype = 'd' OR typcategory = 'A') \
    SELECT name::text, type, is_array FROM typed";

// These reasons have the codes with which the server would refuse the value.
const NO_NUMBER: &str = "it is not a number (SQLSTATE 22P02)";
const NO_INTEGER: &str = "it is not a whole number of 64 bits (SQLSTATE 22P02)";
const TOO_LARGE: &str = "the number is too large for the column's type (SQLSTATE 22003)";

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    /// With its number of bits.
    Integer(u32),
    Float,
    Numeric,
    Time(TimeColumn),
    Bytes,
}

/// How values are written to the columns of a table.
#[derive(Default)]
pub(super) struct Columns {
    /// The columns of numbers, times and bytes, each with whether it is an array.
    kinds: BTreeMap<String, (Kind, bool)>,
    pub(super) times: Times,
}

impl Columns {
    pub(super) fn new(times: Times) -> Columns {
        Columns { kinds: BTreeMap::new(), times }
    }

    /// Reads the catalog. Each transaction does this, because a table can be altered at any time. `table` must be quoted.
    pub(super) async fn read(&mut self, client: &Client, table: &str) -> Result<(), tokio_postgres::Error> {
        let parameters: [(&(dyn ToSql + Sync), Type); 1] = [(&table, Type::TEXT)];
        for row in client.query_typed(TYPES, &parameters).await? {
            self.add(row.try_get(0)?, row.try_get(1)?, row.try_get(2)?);
        }
        self.times.read_session(client).await
    }

    pub(super) fn add(&mut self, name: String, type_oid: u32, is_array: bool) {
        let is_one_of = |types: &[Type]| types.iter().any(|known| known.oid() == type_oid);
        let integers = [(Type::INT2, 16), (Type::INT4, 32), (Type::INT8, 64)];
        let kind = if let Some((_, bits)) = integers.iter().find(|(known, _)| known.oid() == type_oid) {
            Kind::Integer(*bits)
        } else if is_one_of(&[Type::FLOAT4, Type::FLOAT8]) && !is_array {
            Kind::Float
        } else if type_oid == Type::NUMERIC.oid() && !is_array {
            Kind::Numeric
        } else if type_oid == Type::TIMESTAMPTZ.oid() {
            Kind::Time(TimeColumn::Timestamptz)
        } else if type_oid == Type::TIMESTAMP.oid() {
            Kind::Time(TimeColumn::Timestamp)
        } else if type_oid == Type::DATE.oid() {
            Kind::Time(TimeColumn::Date)
        } else if type_oid == Type::BYTEA.oid() {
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
            (Kind::Integer(_) | Kind::Numeric, false) => Some(format!("{value}::numeric")),
            (Kind::Float, false) => Some(format!("{value}::float8::numeric")),
            (Kind::Time(_), false) => Some(format!("extract(epoch FROM {value})::numeric")),
            _ => None,
        }
    }

    /// Like [`Columns::as_numeric`], in seconds since 1970. A number counts as a Unix time, whose size tells its unit.
    pub(super) fn as_seconds(&self, name: &str, value: &str) -> Option<String> {
        let number = self.as_numeric(name, value)?;
        if matches!(self.kinds.get(name)?, (Kind::Time(_), _)) {
            return Some(number);
        }
        // Unix times end in the year 2262, in each unit.
        let units =
            [0, 3, 6, 9].map(|power| format!("WHEN {number} < 9223372036e{power} THEN {number} / 1e{power}"));
        Some(format!("CASE {} END", units.join(" ")))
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
            None => Ok(None),
            Some((kind, is_array)) => self.rewrite_as(kind, is_array, value, output),
        };
        rewritten.map_err(|reason| format!("the column {name:?} can't hold its value: {reason}"))
    }

    fn rewrite_as(
        &self,
        kind: Kind,
        is_array: bool,
        value: &JsonText,
        output: &Output,
    ) -> Result<Option<String>, &'static str> {
        if is_array && let Some(elements) = value.elements() {
            let mut rewritten = Vec::new();
            for element in elements {
                rewritten.push(
                    self.rewrite_as(kind, is_array, element, output)?
                        .unwrap_or_else(|| element.as_str().to_owned()),
                );
            }
            return Ok(Some(format!("[{}]", rewritten.join(","))));
        }
        // A text in braces is an array in PostgreSQL's own syntax.
        let Some(text) = value.unquoted().filter(|text| !(is_array && text.starts_with('{'))) else {
            return match kind {
                _ if value.is_null() || value.is_string() => Ok(None),
                Kind::Bytes if !is_array => Ok(Some(hex(value.as_str().as_bytes()))),
                _ => Err("it is an object or an array"),
            };
        };
        Ok(match kind {
            Kind::Integer(bits) => {
                let integer = parse_integer(&text).ok_or(NO_INTEGER)?;
                if !matches!(integer >> (bits - 1), -1 | 0) {
                    return Err(TOO_LARGE);
                }
                (value.is_string() || text.contains(['.', 'e', 'E'])).then(|| integer.to_string())
            }
            Kind::Float if parse_float(&text).is_none() && !is_non_finite(&text) => return Err(NO_NUMBER),
            Kind::Numeric if Decimal::parse(&text).is_none() && !is_non_finite(&text) => {
                return Err(NO_NUMBER);
            }
            Kind::Time(column) => Some(self.times.json(column, &text, output)?),
            // The server would take the backslashes of any other text for escapes.
            Kind::Bytes if !text.starts_with("\\x") => Some(hex(text.as_bytes())),
            _ => None,
        })
    }
}

/// Whether the server reads this text as NaN or as an infinity.
fn is_non_finite(text: &str) -> bool {
    let word = text.trim().trim_start_matches(['+', '-']);
    ["nan", "inf", "infinity"].iter().any(|known| known.eq_ignore_ascii_case(word))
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
