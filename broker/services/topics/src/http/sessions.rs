//! The routes below `/hub/mqtt/sessions`. The caller's permission is checked before.

use std::collections::BTreeMap;
use std::io;
use std::mem::replace;
use std::sync::Arc;

use bytes::Bytes;
use fleetline_hub::http::reply::{self, JSON, empty};
use fleetline_hub::http::rest::{RestError, RestRequest, RestResult};
use fleetline_hub::stream::HubError;
use futures::future::try_join_all;
use futures::stream;
use http::StatusCode;
use serde_json::{Value, json};

use super::{ROWS_MAX, failure, json_in_pieces, nothing, reserve_for_list};
use crate::backlog::count::{Count, Waiting};
use crate::backlog::rows::Owner;
use crate::backlog::waiter::Waiter;
use crate::broker::Broker;
use crate::service::Topics;
use crate::sessions::store::OrderedSessions;
use crate::sessions::suspension::suspended_filters;
use crate::sessions::{Sessions, StoredSession};

/// Filters that a list shows of one session.
const FILTERS_MAX: usize = 1000;
/// Bytes of those filters.
const FILTERS_BYTES_MAX: usize = 512 << 10;
/// Sessions whose subscriptions are read at the same time.
const READS_AT_ONCE: usize = 16;
/// A piece of a list ends when the filters of its rows take this much memory.
const PIECE_BYTES: usize = 1 << 20;
/// The approximate memory of a filter in a row, beside its text.
const FILTER_BYTES: usize = 64;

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
        Err(RestError::not_found(format!("the client id {client:?} has no {missing}")))
    }

    /// A list of several pieces is streamed. If a later piece fails, the response is aborted.
    pub(super) async fn list_sessions(self: Arc<Self>, request: RestRequest) -> RestResult {
        let mut listing = Listing::new(request.query.get("from").unwrap_or_default());
        let Some(open) = self.opened() else { return Ok(nothing()) };
        let first = listing.next_piece(open).await.map_err(|error| failure(&error.into()))?;
        if listing.is_complete() {
            return Ok(reply::text(StatusCode::OK, JSON, first));
        }
        let rest = stream::try_unfold((self, listing), |(topics, mut listing)| async move {
            let Some(open) = topics.opened().filter(|_| !listing.is_complete()) else { return Ok(None) };
            let piece = listing.next_piece(open).await.map_err(io::Error::other)?;
            Ok::<_, io::Error>(Some((piece, (topics, listing))))
        });
        Ok(json_in_pieces(first, rest))
    }
}

/// The list of the sessions from a client ID on. It is a JSON array, which is built in pieces of limited size.
///
/// If more sessions follow, the last row has the client ID of the next session in its field `continuation`.
pub(crate) struct Listing {
    from: String,
    rows_left: usize,
    has_begun: bool,
}

impl Listing {
    pub(crate) fn new(from: &str) -> Listing {
        Listing { from: from.to_owned(), rows_left: ROWS_MAX, has_begun: false }
    }

    fn is_complete(&self) -> bool {
        self.rows_left == 0
    }

    /// The next piece of the text, which counts in the memory pool until it is dropped. An error ends the listing.
    pub(crate) async fn next_piece(&mut self, broker: &Broker) -> Result<Bytes, HubError> {
        let memory = reserve_for_list(broker).await?;
        let rows = self.next_rows(broker).await?;
        let is_first = !replace(&mut self.has_begun, true);
        let mut text = String::from(if is_first { "[" } else { "" });
        for (number, row) in rows.into_iter().enumerate() {
            if number > 0 || !is_first {
                text.push(',');
            }
            text.push_str(&row.to_string());
        }
        if self.is_complete() {
            text.push(']');
        }
        Ok(memory.account().charge_buffer(text.into_bytes()))
    }

    async fn next_rows(&mut self, broker: &Broker) -> Result<Vec<Value>, HubError> {
        let mut scan = broker.sessions.scan_in_order(&self.from);
        let now_ms = broker.devices.now_ms();
        let mut count = Count::new(&broker.backlogs);
        let mut rows = Vec::new();
        let mut bytes = 0;
        while !self.is_complete() && bytes < PIECE_BYTES {
            let sessions = next_group(&mut scan, self.rows_left.min(READS_AT_ONCE)).await?;
            let Some(last) = sessions.last() else {
                self.rows_left = 0;
                break;
            };
            self.from = format!("{}\0", last.client);
            self.rows_left -= sessions.len();
            let reads: Vec<_> =
                sessions.into_iter().map(|stored| shown(&broker.sessions, stored, now_ms)).collect();
            for (row, waiters) in try_join_all(reads).await? {
                count.add(waiters).await?;
                for share in &row.shares {
                    count.add_share(share).await?;
                }
                bytes += row.filter_bytes;
                rows.push(row);
            }
        }
        if self.is_complete()
            && let Some(last) = rows.last_mut()
            && let Some(next) = scan.next_session().await?
        {
            last.fields["continuation"] = next.client.into();
        }
        let counted = count.finish().await?;
        Ok(rows.into_iter().map(|row| row.with_backlog(&counted)).collect())
    }
}

/// Up to `count` sessions to read at the same time. Only the last may have so many subscriptions that it has segments.
async fn next_group(scan: &mut OrderedSessions<'_>, count: usize) -> Result<Vec<StoredSession>, HubError> {
    let mut group: Vec<StoredSession> = Vec::new();
    while group.len() < count
        && group.last().is_none_or(|last| last.extension.segments().is_empty())
        && let Some(stored) = scan.next_session().await?
    {
        group.push(stored);
    }
    Ok(group)
}

/// A row of the list, before its backlog is counted.
struct Row {
    fields: Value,
    session: Owner,
    shares: Vec<Owner>,
    /// The memory of its filters and shares.
    filter_bytes: usize,
}

impl Row {
    fn with_backlog(mut self, counted: &BTreeMap<Owner, Waiting>) -> Value {
        let waiting_for = |owner: &Owner| counted.get(owner).copied().unwrap_or_default();
        let mut shared = Waiting::default();
        self.shares.iter().for_each(|share| shared.add(waiting_for(share)));
        let mut all = waiting_for(&self.session);
        all.add(shared);
        self.fields["behind"] = all.messages.into();
        self.fields["behindShared"] = shared.messages.into();
        self.fields["behindIncomplete"] = all.is_incomplete.into();
        self.fields["lostMessages"] = all.has_lost.into();
        self.fields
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

/// A session's row, and what the session waits for.
async fn shown(
    sessions: &Sessions,
    mut stored: StoredSession,
    now_ms: u64,
) -> Result<(Row, Vec<Waiter>), HubError> {
    let is_complete =
        sessions.read_segments(&stored.client, &mut stored.row, &stored.extension).await?.is_some();
    let waiters = Waiter::of_session(&stored);
    let StoredSession { client, row, extension, .. } = stored;
    let suspended = suspended_filters(sessions, &client, &row, &extension).await?;
    let suspended = first_filters(suspended.into_iter());
    let filters = row.subscriptions.iter().map(|subscription| subscription.filter.as_str());
    let shares = filters.clone().filter_map(|filter| filter.strip_prefix("$share/"));
    let filters = first_filters(filters);
    let texts = filters.iter().chain(&suspended).copied().chain(shares.clone());
    let filter_bytes = texts.map(|text| FILTER_BYTES + text.len()).sum();
    let shares = shares.map(|share| Owner::Share(share.into())).collect();
    let fields = json!({
        "client": client,
        "login": row.login,
        "node": row.owner.as_ref().map(|place| place.node),
        "endedMs": (row.ended_ms > 0).then_some(row.ended_ms),
        "subscriptions": filters,
        "suspended": suspended,
        "subscriptionCount": is_complete.then_some(row.subscriptions.len()),
        "contestedBy": row.contest.as_ref().filter(|contest| contest.is_conflict(now_ms)).map(|contest| &contest.addresses),
    });
    Ok((Row { fields, session: Owner::Session(client.into()), shares, filter_bytes }, waiters))
}

#[cfg(test)]
mod tests {
    use fleetline_hub::devices::connections::Connections;
    use fleetline_hub::memory::{MemoryHub, MemoryOptions};
    use fleetline_hub::memory_pool::Purpose;
    use fleetline_runtime::{Codec, Table};
    use fleetline_topics::partitioning::PARTITIONS_SETTING;

    use super::*;
    use crate::service::TopicsOptions;
    use crate::sessions::rows::{Extension, SESSION, encode};
    use crate::sessions::{NEVER_EXPIRES, SessionRow, SubscriptionRow};

    const SESSIONS: Table<Bytes> = Table::new(SESSION, Codec::RAW);

    /// The client IDs of a list, the number of its pieces, and its continuation.
    async fn listed(broker: &Broker, from: &str) -> (Vec<String>, usize, Value) {
        let account = broker.devices.memory_pool().account(Purpose::Queries);
        let mut listing = Listing::new(from);
        let (mut text, mut pieces) = (Vec::new(), 0);
        while !listing.is_complete() {
            let piece = listing.next_piece(broker).await.unwrap();
            assert!(piece.len() < PIECE_BYTES * 3 / 2 && account.used() >= piece.len());
            text.extend_from_slice(&piece);
            pieces += 1;
        }
        assert_eq!(account.used(), 0);
        let rows: Vec<Value> = serde_json::from_slice(&text).unwrap();
        let continuation = rows.last().map_or(Value::Null, |row| row["continuation"].clone());
        (rows.iter().map(|row| row["client"].as_str().unwrap().to_owned()).collect(), pieces, continuation)
    }

    #[tokio::test(start_paused = true)]
    async fn a_list_merges_the_partitions_in_pieces_that_count_in_the_pool() {
        let hub = MemoryHub::new(MemoryOptions { partitions: 1, topics: 3, ..MemoryOptions::default() });
        hub.put(PARTITIONS_SETTING, "3".to_owned());
        let topics = Topics::new(hub.node(1), Connections::new(1), TopicsOptions::default());
        let broker = topics.opened().unwrap();
        assert_eq!(listed(broker, "").await, (Vec::new(), 1, Value::Null));

        let subscriptions = vec![SubscriptionRow { filter: "a".repeat(2000), ..SubscriptionRow::default() }];
        let row = SessionRow { expiry_secs: NEVER_EXPIRES, subscriptions, ..SessionRow::default() };
        let value = encode(&row, &Extension { login_is_identity: true, ..Extension::default() });
        let clients: Vec<String> = (0..ROWS_MAX + 50).map(|number| format!("pump-{number:04}")).collect();
        for client in &clients {
            broker.documents.put(SESSIONS, client, 0, &value).await.unwrap();
        }
        let (first, pieces, continuation) = listed(broker, "").await;
        assert_eq!(first, clients[..ROWS_MAX]);
        assert!(pieces > 1);
        assert_eq!(continuation, clients[ROWS_MAX]);
        assert_eq!(listed(broker, &clients[50]).await.2, Value::Null, "a full page can be the last page");
        assert_eq!(listed(broker, &clients[ROWS_MAX]).await.0, clients[ROWS_MAX..]);

        let pool = broker.devices.memory_pool();
        pool.set_limit(Purpose::Queries, 1);
        let _other_list = pool.account(Purpose::Queries).charge(1);
        assert!(matches!(Listing::new("").next_piece(broker).await, Err(HubError::Busy { .. })));
    }
}
