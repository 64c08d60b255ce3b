//! The query route. `fleetline_hub::search` runs the query.
//!
//! A continuation token names the first row of the next page and its query, so any node can continue.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use fleetline_access::Action;
use fleetline_hub::http::rest::RestError;
use fleetline_hub::memory_pool::Purpose;
use fleetline_hub::search::{self, PAGE_ROWS_DEFAULT, PAGE_ROWS_MAX, PageOptions, Position, QueryPage};
use fleetline_hub::twin_secrets;
use fleetline_hub::viewer::Viewer;
use fleetline_iothub::errors::ErrorCode;
use fleetline_twins::query::{Statement, Table};
use http::StatusCode;
use ring::digest;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::call::{Call, hex};
use crate::reply::{self, Answer};

const CONTINUATION: &str = "x-ms-continuation";
/// The header with the plans is cut to this many characters.
const PLAN_CHARS_MAX: usize = 512;

/// Go's client capitalizes the field.
#[derive(Deserialize)]
struct Body {
    #[serde(alias = "Query")]
    query: String,
}

/// The contents of a continuation token.
#[derive(Serialize, Deserialize)]
struct Token {
    /// A hash of the query's text.
    q: String,
    /// The partition.
    p: u32,
    /// The key, in Base64.
    k: String,
    /// The number of rows on earlier pages.
    #[serde(default)]
    n: u64,
}

/// POST `/devices/query`.
pub(super) async fn run(call: &mut Call) -> Answer {
    let body: Body = call.service_object("query").await?;
    let hash = hash(&body.query);
    let options = options(call, &hash)?;
    let started = Instant::now();
    let statement = Statement::parse(&body.query).map_err(|error| RestError::invalid(error.to_string()))?;
    let viewer = Viewer::of(&call.principal);
    if !viewer.sees_secrets() && statement.paths().iter().any(|path| twin_secrets::is_secret_path(&path.0)) {
        let text =
            "a query of registry credentials or firmware URLs needs the action devices/read or twins/write";
        return Err(RestError::coded(ErrorCode::IotHubUnauthorized, text));
    }
    if statement.table() == Table::Jobs && !call.principal.may_for_own_devices(Action::ReadJobs) {
        return Err(RestError::coded(
            ErrorCode::IotHubUnauthorized,
            "a query of jobs needs the action jobs/read",
        ));
    }
    let mut page = search::page(call.hub().as_ref(), &statement, &options).await?;
    page.rows.iter_mut().for_each(|row| viewer.redact_json_text(row));
    let plan = if page.plans.contains("scan") { "scan" } else { "index" };
    metrics::histogram!("fleetline_query_seconds", "plan" => plan).record(started.elapsed());

    let text = call.hub().memory_pool().account(Purpose::Queries).charge_buffer(json_array(&page));
    let mut response = reply::text(StatusCode::OK, reply::JSON, text);
    reply::put(&mut response, "x-ms-item-type", item_type(&statement));
    if let Some(next) = &page.next {
        reply::put(&mut response, CONTINUATION, &token(next, hash)?);
    }
    // An index also proposes devices that a limited policy may not read, so the statistics would reveal their values.
    if options.devices.is_empty() {
        reply::put(&mut response, "x-fleetline-plan", &plans(&page));
        reply::put(&mut response, "x-fleetline-examined", &page.examined.to_string());
    }
    Ok(response)
}

fn options(call: &Call, hash: &str) -> Result<PageOptions, RestError> {
    let size = call.header("x-ms-max-item-count").and_then(|size| size.parse::<usize>().ok());
    let token = call.header(CONTINUATION).filter(|token| !token.is_empty());
    Ok(PageOptions {
        size: size.filter(|size| *size > 0).unwrap_or(PAGE_ROWS_DEFAULT).min(PAGE_ROWS_MAX),
        from: token.map(|token| position(token, hash)).transpose()?.unwrap_or_default(),
        devices: call.principal.devices(Action::QueryTwins),
        skip_barrier: call.header("x-fleetline-read") == Some("applied"),
    })
}

/// Some SDKs compare this value case-sensitively.
fn item_type(statement: &Statement) -> &'static str {
    match statement.table() {
        _ if !statement.selects_all() => "Raw",
        Table::Jobs => "DeviceJob",
        Table::Devices | Table::Modules => "Twin",
    }
}

fn json_array(page: &QueryPage) -> Vec<u8> {
    let mut array = Vec::with_capacity(page.rows.iter().map(|row| row.len() + 1).sum::<usize>() + 2);
    array.push(b'[');
    for row in &page.rows {
        if array.len() > 1 {
            array.push(b',');
        }
        array.extend_from_slice(row);
    }
    array.push(b']');
    array
}

/// The plans as the value of a header, which must be ASCII.
fn plans(page: &QueryPage) -> String {
    let plans = page.plans.iter().map(String::as_str).collect::<Vec<_>>().join(", ");
    plans.escape_default().take(PLAN_CHARS_MAX).collect()
}

fn hash(text: &str) -> String {
    hex(&digest::digest(&digest::SHA256, text.as_bytes()).as_ref()[..8])
}

fn token(position: &Position, hash: String) -> Result<String, RestError> {
    let token =
        Token { q: hash, p: position.partition, k: STANDARD.encode(&position.key), n: position.returned };
    let text = serde_json::to_vec(&token).map_err(|error| RestError::internal(error.to_string()))?;
    Ok(STANDARD.encode(text))
}

fn position(token: &str, hash: &str) -> Result<Position, RestError> {
    let wrong = || RestError::invalid("the continuation token does not belong to this query");
    let text = STANDARD.decode(token).map_err(|_| wrong())?;
    let token: Token = serde_json::from_slice(&text).map_err(|_| wrong())?;
    let key = STANDARD.decode(&token.k).map_err(|_| wrong())?;
    if token.q == hash {
        Ok(Position { partition: token.p, key: key.into(), returned: token.n })
    } else {
        Err(wrong())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A continuation leads back to its place, for its own query only.
    #[test]
    fn continuations() {
        let there = Position { partition: 3, key: vec![1, 0, 255].into(), returned: 7 };
        let query = hash("SELECT * FROM devices");
        let token = token(&there, query.clone()).unwrap();
        assert_eq!(position(&token, &query), Ok(there));
        assert!(position(&token, &hash("SELECT * FROM devices.modules")).is_err());
        for bad in ["", "x", "e30=", "W10="] {
            assert!(position(bad, &query).is_err(), "{bad}");
        }
    }
}
