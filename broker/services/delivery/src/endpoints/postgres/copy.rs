//! Stores a large batch with `COPY`, which takes about half of the server's CPU time for the same `INSERT`.
//!
//! Invariant: `COPY` is used only where it stores the same rows as the `INSERT` of `rows`. Any other batch is left to that
//! module, including a batch with an output that the hub refuses.

use std::collections::BTreeMap;
use std::pin::pin;

use bytes::Bytes;
use fleetline_routes::{JsonText, Output};
use futures::SinkExt as _;
use tokio_postgres::Client;
use tokio_postgres::types::{ToSql, Type};

use super::columns::Columns;
use super::quote;

/// `COPY` needs two more round trips, which only a batch of this size makes up for.
pub(super) const ROWS_MIN: usize = 500;
/// The server starts on the first chunk while the others are sent.
const CHUNK_BYTES: usize = 64 << 10;

/// The columns that `COPY` fills like `INSERT`. It ignores rules, overrides identity columns, and refuses views and row
/// security. Before PostgreSQL 17, it doesn't check the domains of omitted columns.
const COPYABLE: &str = "SELECT attname::text, atttypid = 'jsonb'::regtype \
    FROM pg_attribute JOIN pg_class ON pg_class.oid = attrelid \
    WHERE attrelid = $1::regclass AND attnum > 0 AND attidentity = '' \
    AND relkind IN ('r', 'p') AND NOT relrowsecurity AND NOT relhasrules \
    AND atttypid = ANY ('{bool,int2,int4,int8,float4,float8,numeric,text,varchar,bpchar,uuid,bytea,\
    date,timestamp,timestamptz,jsonb}'::regtype[]::oid[]) \
    AND NOT EXISTS (SELECT 1 FROM pg_attribute AS other JOIN pg_type ON pg_type.oid = other.atttypid \
    WHERE other.attrelid = $1::regclass AND typtype = 'd')";

/// The columns that `COPY` may fill, each with whether it has the type `jsonb`.
#[derive(Default)]
pub(super) struct Copyable(BTreeMap<String, bool>);

/// The rows of one `COPY`.
pub(super) struct CopyRows {
    /// The quoted names, separated by commas.
    columns: String,
    /// In the text format of `COPY`.
    text: String,
}

impl Copyable {
    /// Reads the catalog. `table` must be quoted.
    pub(super) async fn read(client: &Client, table: &str) -> Result<Copyable, tokio_postgres::Error> {
        let parameters: [(&(dyn ToSql + Sync), Type); 1] = [(&table, Type::TEXT)];
        let mut columns = BTreeMap::new();
        for row in client.query_typed(COPYABLE, &parameters).await? {
            columns.insert(row.try_get(0)?, row.try_get(1)?);
        }
        Ok(Copyable(columns))
    }

    /// `None` unless all outputs have the same selected fields, and `COPY` can store each value.
    pub(super) fn rows(&self, outputs: &[Output], types: &Columns) -> Option<CopyRows> {
        let parse = |output: &Output| JsonText::parse(output.selected.as_ref()?);
        let first = parse(outputs.first().filter(|_| !self.0.is_empty())?)?;
        let names = first.members().filter(|members| !members.is_empty())?.iter().map(|(name, _)| name);
        let columns: Vec<(&String, &bool)> =
            names.map(|name| self.0.get_key_value(name)).collect::<Option<_>>()?;
        let mut text = String::new();
        for output in outputs {
            let object = parse(output)?;
            let fields = object.members().filter(|fields| fields.len() == columns.len())?;
            for ((name, value), (column, is_json)) in fields.iter().zip(&columns) {
                if name != *column {
                    return None;
                }
                match types.rewrite(name, value, output).ok()? {
                    Some(json) => push_value(&JsonText::parse(&Bytes::from(json))?, **is_json, &mut text)?,
                    None => push_value(value, **is_json, &mut text)?,
                }
                text.push('\t');
            }
            text.pop();
            text.push('\n');
        }
        let names: Vec<String> = columns.iter().map(|(name, _)| quote(name)).collect();
        Some(CopyRows { columns: names.join(", "), text })
    }
}

impl CopyRows {
    /// Returns the number of stored rows. `table` must be quoted.
    pub(super) async fn store(self, client: &Client, table: &str) -> Result<u64, tokio_postgres::Error> {
        let statement = format!("COPY {table} ({}) FROM STDIN", self.columns);
        let mut sink = pin!(client.copy_in::<_, Bytes>(statement.as_str()).await?);
        let mut rest = Bytes::from(self.text);
        while !rest.is_empty() {
            let chunk = rest.split_to(rest.len().min(CHUNK_BYTES));
            sink.feed(chunk).await?;
        }
        sink.finish().await
    }
}

/// Appends a value, whose text can't end its field or its row.
fn push_value(value: &JsonText, is_json: bool, out: &mut String) -> Option<()> {
    if value.is_null() {
        out.push_str("\\N");
        return Some(());
    }
    let text = if is_json { value.as_str().into() } else { value.unquoted()? };
    if !text.bytes().any(|byte| byte == b'\\' || byte < b' ') {
        out.push_str(&text);
        return Some(());
    }
    for character in text.chars() {
        match character {
            '\0' => return None,
            '\\' => out.push_str("\\\\"),
            '\t' => out.push_str("\\t"),
            '\n' => out.push_str("\\n"),
            '\r' => out.push_str("\\r"),
            other => out.push(other),
        }
    }
    Some(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testkit::output;

    fn copied(rows: &[&'static str]) -> Option<(String, String)> {
        let copyable = Copyable(
            [("j", true), ("n", false), ("t", false)]
                .map(|(name, is_json)| (name.to_owned(), is_json))
                .into(),
        );
        let mut types = Columns::default();
        types.add("n".to_owned(), Type::INT4.oid(), false);
        let selected =
            |row: &&'static str| Output { selected: Some(Bytes::from(*row)), ..output(0, "a", "") };
        let outputs: Vec<Output> = rows.iter().map(selected).collect();
        copyable.rows(&outputs, &types).map(|rows| (rows.columns, rows.text))
    }

    #[test]
    fn values_are_converted_and_escaped() {
        let rows = [r#"{"t":"a\tb\r\n\\.\n","n":1.0,"j":"\""}"#, r#"{"j":[1.10],"n":null,"t":"\\N"}"#];
        let text = [r#""\\"""#, "\t1\t", r"a\tb\r\n\\.\n", "\n[1.10]\t\\N\t", r"\\N", "\n"].concat();
        assert_eq!(copied(&rows), Some((r#""j", "n", "t""#.to_owned(), text)));
    }

    #[test]
    fn other_batches_are_left_to_insert() {
        assert!(copied(&[r#"{"n":1}"#, r#"{"n":2}"#]).is_some());
        for rows in [
            &["{}"][..],
            &[r#"{"other":1}"#],
            &[r#"{"n":1}"#, r#"{"t":1}"#],
            &[r#"{"n":1}"#, r#"{"n":1,"t":1}"#],
            &[r#"{"n":1.5}"#],
            &[r#"{"t":[1]}"#],
            &[r#"{"t":"\u0000"}"#],
        ] {
            assert_eq!(copied(rows), None, "{rows:?}");
        }
    }
}
