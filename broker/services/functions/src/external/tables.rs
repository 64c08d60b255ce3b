//! Reads and inserts the rows of storage tables.
//!
//! Invariant: a row replaces another row only on request. Inserting a row that is already stored with the same values
//! succeeds, so that an invocation can be repeated.

use bytes::Bytes;
use fleetline_azure::{StorageRequest, escaped};
use fleetline_values::parse_time;
use http::{Method, StatusCode};
use serde::Deserialize;
use serde_json::{Map, Value as Json, json};

use super::connection::Connection;
use super::{External, ExternalError, count_page, is_key};

/// The suffix of the property that holds another property's type.
const TYPE_SUFFIX: &str = "@odata.type";
const PAGE_ROWS_MAX: usize = 1000;
/// The rows of one transaction.
pub(crate) const BATCH_ROWS_MAX: usize = 100;
/// Their bytes, which leave room for their headers within the service's limit of 4 MiB.
pub(crate) const BATCH_BYTES_MAX: usize = 3 << 20;
const BATCH_CONTENT_TYPE: &str = "multipart/mixed; boundary=batch_fleetline";

pub(crate) type Columns = Map<String, Json>;

/// What happens to a stored row with the same keys.
#[derive(Clone, Debug, PartialEq)]
enum Mode {
    /// It stays.
    Insert,
    /// It is replaced, because the new row's ETag is `*`.
    Upsert,
    /// It must exist with this ETag, and is replaced.
    Replace(String),
}

/// A row to write.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Row {
    pub(crate) partition_key: String,
    pub(crate) row_key: String,
    mode: Mode,
    body: Bytes,
}

impl Row {
    /// Converts a function's object. The keys are the defaults for an object without keys.
    pub(crate) fn new(
        object: Columns,
        mut partition_key: Option<String>,
        mut row_key: Option<String>,
    ) -> Result<Row, String> {
        let text = |value: Json| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
        let mut mode = Mode::Insert;
        let mut columns = Columns::new();
        for (name, value) in object.into_iter().filter(|(_, value)| !value.is_null()) {
            if name.eq_ignore_ascii_case("PartitionKey") {
                partition_key = Some(text(value));
            } else if name.eq_ignore_ascii_case("RowKey") {
                row_key = Some(text(value));
            } else if name == "odata.etag" || name.eq_ignore_ascii_case("ETag") {
                let etag = text(value);
                if etag == "*" {
                    mode = Mode::Upsert;
                } else if !etag.is_empty() && mode == Mode::Insert {
                    mode = Mode::Replace(etag);
                }
            } else if name != "Timestamp" {
                let (value, kind) = match value {
                    Json::Number(number) => match number.as_i64() {
                        Some(whole) if i32::try_from(whole).is_ok() => (Json::from(whole), None),
                        Some(whole) => (whole.to_string().into(), Some("Edm.Int64")),
                        None => (Json::Number(number), Some("Edm.Double")),
                    },
                    Json::Array(_) | Json::Object(_) => (value.to_string().into(), None),
                    other => (other, None),
                };
                if let Some(kind) = kind {
                    columns.entry(format!("{name}{TYPE_SUFFIX}")).or_insert(kind.into());
                }
                columns.insert(name, value);
            }
        }
        let mut add_key = |name: &str, key: Option<String>| {
            let key = key.ok_or_else(|| format!("neither the row nor the binding has a {name}"))?;
            if !is_key(&key) {
                return Err(format!(
                    "the {name} {key:?} is too long, or has one of / \\ # ? or a control character"
                ));
            }
            columns.insert(name.to_owned(), key.as_str().into());
            Ok(key)
        };
        let partition_key = add_key("PartitionKey", partition_key)?;
        let row_key = add_key("RowKey", row_key)?;
        Ok(Row { partition_key, row_key, mode, body: Json::Object(columns).to_string().into() })
    }

    /// The row's size in a transaction; `None` if it has a condition, and is therefore written alone.
    pub(crate) fn batch_bytes(&self) -> Option<usize> {
        (!matches!(self.mode, Mode::Replace(_))).then_some(self.body.len())
    }

    fn equals(&self, mut stored: Columns) -> bool {
        stored.remove("Timestamp");
        let own = plain(serde_json::from_slice(&self.body).unwrap_or_default());
        own.len() == stored.len()
            && own.iter().all(|(name, value)| stored.get(name).is_some_and(|other| is_same(value, other)))
    }
}

/// The service may spell floating-point numbers and times differently.
fn is_same(one: &Json, other: &Json) -> bool {
    let time = |value: &Json| parse_time(value.as_str().filter(|text| text.contains('T'))?).ok();
    match one.as_f64().zip(other.as_f64()) {
        Some((a, b)) if one.is_f64() || other.is_f64() => (a - b).abs() <= a.abs() * 2.0 * f64::EPSILON,
        _ => one == other || time(one).is_some_and(|ms| time(other) == Some(ms)),
    }
}

/// A row without OData's annotations, and with 64-bit integers as numbers.
fn plain(mut columns: Columns) -> Columns {
    let annotations = columns.iter().filter(|(_, kind)| kind.as_str() == Some("Edm.Int64"));
    let numbers: Vec<(String, Json)> = annotations
        .filter_map(|(name, _)| {
            let name = name.strip_suffix(TYPE_SUFFIX)?;
            Some((name.to_owned(), columns.get(name)?.as_str()?.parse::<i64>().ok()?.into()))
        })
        .collect();
    columns.extend(numbers);
    columns.retain(|name, _| !name.starts_with("odata.") && !name.ends_with(TYPE_SUFFIX));
    columns
}

/// Escapes the content of an OData string literal.
pub(crate) fn literal(text: &str) -> String {
    text.replace('\'', "''")
}

/// Checks a table's name.
pub(crate) fn table_name(name: &str) -> Result<String, String> {
    let is_valid = (3..=63).contains(&name.len())
        && name.starts_with(|c: char| c.is_ascii_alphabetic())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric())
        && !name.eq_ignore_ascii_case("Tables");
    let invalid =
        || format!("{name:?} is not a valid table name: use a letter and then 2 to 62 letters and digits");
    is_valid.then(|| name.to_owned()).ok_or_else(invalid)
}

#[derive(Deserialize)]
struct Page {
    value: Vec<Columns>,
}

/// A table with a valid name.
#[derive(Clone, Copy)]
pub(crate) struct Table<'a> {
    pub(crate) external: &'a External,
    pub(crate) connection: &'a Connection,
    pub(crate) name: &'a str,
}

impl Table<'_> {
    fn request<'a>(&'a self, method: Method, path: &'a str) -> StorageRequest<'a> {
        StorageRequest::new(self.connection.storage_account(), method, path)
            .header("accept", "application/json;odata=minimalmetadata")
            .header("dataserviceversion", "3.0")
    }

    fn row_path(&self, partition_key: &str, row_key: &str) -> String {
        let key = |text: &str| escaped(&literal(text)).to_string();
        format!("{}(PartitionKey='{}',RowKey='{}')", self.name, key(partition_key), key(row_key))
    }

    /// Reads a row, if it exists.
    pub(crate) async fn row(
        self,
        partition_key: &str,
        row_key: &str,
    ) -> Result<Option<Columns>, ExternalError> {
        if !is_key(partition_key) || !is_key(row_key) {
            return Ok(None);
        }
        let path = self.row_path(partition_key, row_key);
        let reply = self.request(Method::GET, &path).send(self.external).await?;
        reply.found()?.map(|reply| reply.json().map(plain)).transpose()
    }

    /// The first `take` rows that match an OData filter. A missing table counts as empty.
    pub(crate) async fn query(self, filter: &str, take: usize) -> Result<Vec<Columns>, ExternalError> {
        let path = format!("{}()", self.name);
        let mut rows = Vec::new();
        let mut bytes = 0;
        let mut next = [String::new(), String::new()];
        while rows.len() < take {
            let request = self
                .request(Method::GET, &path)
                .query("$filter", filter)
                .query("$top", PAGE_ROWS_MAX.min(take - rows.len()))
                .query("NextPartitionKey", &next[0])
                .query("NextRowKey", &next[1]);
            let Some(reply) = request.send(self.external).await?.found()? else { break };
            count_page(&reply, &mut bytes)?;
            rows.extend(reply.json::<Page>()?.value.into_iter().map(plain));
            next = ["x-ms-continuation-nextpartitionkey", "x-ms-continuation-nextrowkey"]
                .map(|name| reply.header(name).unwrap_or_default().to_owned());
            if next.iter().all(String::is_empty) {
                break;
            }
        }
        Ok(rows)
    }

    /// The method and the path that write a row.
    fn target(&self, row: &Row) -> (Method, String) {
        match row.mode {
            Mode::Insert => (Method::POST, self.name.to_owned()),
            Mode::Upsert | Mode::Replace(_) => (Method::PUT, self.row_path(&row.partition_key, &row.row_key)),
        }
    }

    /// Writes different rows of one partition in one transaction. After any error, write them one by one: that finds the
    /// row at fault, and accepts the rows that an earlier attempt has stored.
    pub(crate) async fn write_batch(self, rows: &[&Row]) -> Result<(), ExternalError> {
        let mut body =
            "--batch_fleetline\r\ncontent-type: multipart/mixed; boundary=changeset_fleetline\r\n\r\n"
                .to_owned();
        for row in rows {
            let (method, path) = self.target(row);
            // JSON has no line breaks, so no row can contain a boundary.
            body.push_str(&format!(
                "--changeset_fleetline\r\ncontent-type: application/http\r\ncontent-transfer-encoding: binary\r\n\r\n\
                 {method} {}/{path} HTTP/1.1\r\nContent-Type: application/json\r\nAccept: application/json;odata=minimalmetadata\r\n\
                 DataServiceVersion: 3.0\r\nPrefer: return-no-content\r\n\r\n{}\r\n",
                self.connection.base(),
                String::from_utf8_lossy(&row.body),
            ));
        }
        body.push_str("--changeset_fleetline--\r\n--batch_fleetline--\r\n");
        let reply = self
            .request(Method::POST, "$batch")
            .body(BATCH_CONTENT_TYPE, body)
            .send(self.external)
            .await?
            .success()?;
        // The status of the whole response is 202 even if the transaction has failed.
        let text = String::from_utf8_lossy(reply.0.body());
        if text.lines().filter(|line| line.starts_with("HTTP/1.1 2")).count() == rows.len() {
            Ok(())
        } else {
            Err(ExternalError::Rejected("the transaction has failed".to_owned()))
        }
    }

    /// Writes a row. Creates the table if necessary.
    pub(crate) async fn write(self, row: &Row) -> Result<(), ExternalError> {
        let Row { partition_key, row_key, .. } = row;
        let (method, path) = self.target(row);
        let request = self
            .request(method, &path)
            .header("prefer", "return-no-content")
            .body("application/json", row.body.clone());
        if let Mode::Replace(etag) = &row.mode {
            let reply = request.header("if-match", etag).send(self.external).await?;
            if !matches!(reply.0.status().as_u16(), 400 | 404 | 412) {
                return reply.success().map(drop);
            }
            if self.row(partition_key, row_key).await?.is_some_and(|stored| row.equals(stored)) {
                return Ok(());
            }
            return Err(ExternalError::Rejected(format!(
                "table {} has no row with PartitionKey {partition_key:?}, RowKey {row_key:?} and ETag {etag:?}, or refuses its \
                 new values: the service answered {}",
                self.name,
                reply.0.status()
            )));
        }
        let create = || {
            self.request(Method::POST, "Tables")
                .body("application/json", json!({ "TableName": self.name }).to_string())
        };
        let reply = request.send_creating(self.external, create).await?;
        if !reply.is(StatusCode::CONFLICT) {
            return reply.success().map(drop);
        }
        match self.row(partition_key, row_key).await?.map(|stored| row.equals(stored)) {
            Some(true) => Ok(()),
            Some(false) => Err(ExternalError::Rejected(format!(
                "table {} already has a different row with PartitionKey {partition_key:?} and RowKey {row_key:?}; \
                 add \"ETag\": \"*\" to a row that should replace it",
                self.name
            ))),
            None => {
                Err(ExternalError::Unavailable(format!("table {} or its row is being deleted", self.name)))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_etag_decides_how_a_row_is_written() {
        for (name, value, expected) in [
            ("ETag", "*", Mode::Upsert),
            ("eTag", "*", Mode::Upsert),
            ("ETag", "W/1", Mode::Replace("W/1".to_owned())),
            ("etag", "W/1", Mode::Replace("W/1".to_owned())),
            ("ETag", "", Mode::Insert),
        ] {
            let object = Columns::from_iter([(name.to_owned(), Json::from(value))]);
            let row = Row::new(object, Some("p".to_owned()), Some("r".to_owned())).unwrap();
            assert_eq!(row.mode, expected, "{name} {value}");
        }
    }
}
