//! The routes below `/hub/mqtt/sessions`. The caller's permission is checked before.

use std::collections::HashMap;
use std::sync::Arc;

use fleetline_hub::http::reply::empty;
use fleetline_hub::http::rest::{RestError, RestRequest, RestResult, json_response};
use fleetline_hub::stream::{HubError, ReadFrom};
use futures::{StreamExt, TryStreamExt, stream};
use http::StatusCode;
use serde_json::{Value, json};

use super::{ROWS_MAX, failure, nothing};
use crate::service::Topics;
use crate::sessions::{Sessions, StoredSession};

/// Filters that a list shows of one session.
const FILTERS_MAX: usize = 1000;
/// Bytes of those filters.
const FILTERS_BYTES_MAX: usize = 512 << 10;
/// Sessions whose subscriptions are read at the same time.
const READS_AT_ONCE: usize = 16;

impl Topics {
    /// Closes a client's connection. With `deletes`, it also deletes the session.
    pub(super) async fn end_session(self: Arc<Self>, request: RestRequest, deletes: bool) -> RestResult {
        let client = request.params.get("client");
        let was_there = match self.opened() {
            None => Ok(false),
            Some(open) if deletes => open.sessions.delete(client).await,
            Some(open) => open.sessions.disconnect(client).await,
        };
        if was_there.map_err(|error| failure(&error))? {
            return Ok(empty(StatusCode::NO_CONTENT));
        }
        let missing = if deletes { "session" } else { "connection" };
        Err(RestError::new(StatusCode::NOT_FOUND, format!("the client id {client:?} has no {missing}")))
    }

    pub(super) async fn list_sessions(self: Arc<Self>, request: RestRequest) -> RestResult {
        let from = request.query.get("from").unwrap_or_default();
        let Some(open) = self.opened() else { return Ok(nothing()) };
        let mut sessions = Vec::new();
        let mut ends = HashMap::new();
        for partition in open.partitions() {
            let found = open.sessions.list(partition, from, ROWS_MAX).await;
            sessions.extend(found.map_err(|error| failure(&error.into()))?);
            let end = self.cluster.hub().resolve(partition, ReadFrom::Latest).await;
            ends.insert(partition.0, end.map_err(|error| failure(&error.into()))?.0);
        }
        sessions.sort_by(|one, other| one.client.cmp(&other.client));
        sessions.truncate(ROWS_MAX);
        let now_ms = self.devices.now_ms();
        let rows: Vec<_> =
            sessions.into_iter().map(|stored| shown(&open.sessions, stored, &ends, now_ms)).collect();
        let rows: Result<Vec<Value>, _> = stream::iter(rows).buffered(READS_AT_ONCE).try_collect().await;
        let rows = rows.map_err(|error| failure(&error.into()))?;
        Ok(json_response(StatusCode::OK, &rows.into()))
    }
}

/// As many filters as a row of the list shows.
fn first_filters<'a>(filters: impl Iterator<Item = &'a str>) -> Vec<&'a str> {
    let mut bytes = 0;
    let fitting = filters.take(FILTERS_MAX).take_while(|filter| {
        bytes += filter.len();
        bytes <= FILTERS_BYTES_MAX
    });
    fitting.collect()
}

/// A row of the list. `ends` has the end of each partition.
async fn shown(
    sessions: &Sessions,
    stored: StoredSession,
    ends: &HashMap<u32, u64>,
    now_ms: u64,
) -> Result<Value, HubError> {
    let StoredSession { client, mut row, extension, .. } = stored;
    let is_complete = sessions.read_segments(&client, &mut row, &extension).await?.is_some();
    // Messages of its partitions from the first one that it hasn't acknowledged, whether it wants them or not.
    let behind = row.cursors.iter().filter_map(|cursor| {
        let open = row.open.iter().filter(|open| open.partition == cursor.partition);
        let open = open.filter(|open| open.retained == 0 && !open.shared && !open.received);
        let next = open.map(|open| open.offset).fold(cursor.next, u64::min);
        Some(ends.get(&cursor.partition)?.saturating_sub(next))
    });
    let behind: u64 = behind.sum();
    let suspended = sessions.suspended_filters(&client, &row, &extension).await?;
    let suspended = first_filters(suspended.into_iter());
    let filters = row.subscriptions.iter().map(|subscription| subscription.filter.as_str());
    Ok(json!({
        "client": client,
        "login": row.login,
        "node": row.owner.map(|place| place.node),
        "endedMs": (row.ended_ms > 0).then_some(row.ended_ms),
        "behind": behind,
        "subscriptions": first_filters(filters),
        "suspended": suspended,
        "subscriptionCount": is_complete.then_some(row.subscriptions.len()),
        "contestedBy": row.contest.filter(|contest| contest.is_conflict(now_ms)).map(|contest| contest.addresses),
    }))
}
