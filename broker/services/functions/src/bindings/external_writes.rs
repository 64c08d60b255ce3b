//! Delivers an invocation's outputs to external services, at least once each.
//!
//! Writes to the same blob, queue, table partition, document or topic keep their order, and the others run concurrently.
//! During an outage only the failed write is repeated, not the function. A rejected write doesn't prevent the other writes.
//!
//! Rows and events are sent in batches. If a batch fails for any reason, its writes are sent one by one.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use fleetline_azure::BlobPath;
use futures::StreamExt;
use futures::stream::FuturesUnordered;

use crate::bindings::caller::Caller;
use crate::config::external_binding::ExternalBinding;
use crate::external::cosmos::{Container, Documents};
use crate::external::event_grid::{self, GridEvent};
use crate::external::queues::Queue;
use crate::external::tables::{self, Row, Table};
use crate::external::{ExternalError, REQUESTS_AT_ONCE};

/// One element of an output.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Write {
    pub(crate) output: Arc<ExternalBinding>,
    pub(crate) action: Action,
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Action {
    Blob { path: BlobPath, content: Bytes },
    Message { queue: String, body: Bytes },
    Row { table: String, row: Row },
    Document { container: Container, id: String, document: Bytes },
    Event(GridEvent),
}

impl Write {
    /// Writes with the same key are sequential.
    fn order_key(&self) -> (&str, &str) {
        match &self.action {
            Action::Blob { path, .. } => (&path.container, &path.name),
            Action::Message { queue, .. } => (queue, ""),
            Action::Row { table, row } => (table, &row.partition_key),
            Action::Document { container, id, .. } => (&container.name, id),
            Action::Event(_) => (&self.output.binding.name, ""),
        }
    }

    async fn send(&self, caller: Caller<'_>) -> Result<(), ExternalError> {
        let external = &caller.core.external;
        let connection = &self.output.connection;
        match &self.action {
            Action::Blob { path, content } => external.blobs(connection).put(path, content.clone()).await,
            Action::Message { queue, body } => {
                let text = caller.queue_encoding.encode(body).map_err(ExternalError::Rejected)?;
                Queue { external, connection, name: queue }.send(&text).await
            }
            Action::Row { table, row } => Table { external, connection, name: table }.write(row).await,
            Action::Document { container, document, .. } => {
                Documents { external, connection, container }.upsert(document).await
            }
            Action::Event(event) => external.publish(connection, &[event]).await,
        }
    }
}

/// Delivers all writes.
///
/// # Errors
/// `Unavailable` if `must_stop` ended the wait for a service. `Rejected` after all other writes have been delivered.
pub(crate) async fn deliver(
    caller: Caller<'_>,
    writes: &[Write],
    must_stop: &(dyn Fn() -> bool + Send + Sync),
) -> Result<(), ExternalError> {
    if writes.is_empty() {
        return Ok(());
    }
    let mut sequences: BTreeMap<_, Vec<&Write>> = BTreeMap::new();
    for write in writes {
        sequences.entry(write.order_key()).or_default().push(write);
    }
    let mut running = FuturesUnordered::new();
    let mut rejection = None;
    loop {
        while running.len() < REQUESTS_AT_ONCE
            && let Some((_, sequence)) = sequences.pop_first()
        {
            running.push(in_order(caller, sequence, must_stop));
        }
        match running.next().await {
            Some(outcome) => rejection = rejection.or(outcome?),
            None => return rejection.map_or(Ok(()), |reason| Err(ExternalError::Rejected(reason))),
        }
    }
}

/// The first writes of a sequence, which one request can carry.
enum Batch<'a> {
    Rows(&'a str, Vec<&'a Row>),
    Events(Vec<&'a GridEvent>),
}

impl<'a> Batch<'a> {
    /// `None` unless at least two writes fit together.
    fn at_start(writes: &[&'a Write]) -> Option<Batch<'a>> {
        let first = *writes.first()?;
        let actions = writes
            .iter()
            .copied()
            .take_while(|write| Arc::ptr_eq(&write.output, &first.output))
            .map(|write| &write.action);
        let mut bytes = 0;
        let batch = match &first.action {
            Action::Row { table, .. } => {
                let mut rows: Vec<&Row> = Vec::new();
                for action in actions.take(tables::BATCH_ROWS_MAX) {
                    let Action::Row { row, .. } = action else { break };
                    let Some(size) = row.batch_bytes() else { break };
                    bytes += size;
                    if bytes > tables::BATCH_BYTES_MAX
                        || rows.iter().any(|other| other.row_key == row.row_key)
                    {
                        break;
                    }
                    rows.push(row);
                }
                Batch::Rows(table, rows)
            }
            Action::Event(leading) => {
                let mut events = Vec::new();
                for action in actions.take(event_grid::BATCH_EVENTS_MAX) {
                    let Action::Event(event) = action else { break };
                    bytes += event.body.len();
                    if bytes > event_grid::BATCH_BYTES_MAX || event.is_cloud_event != leading.is_cloud_event {
                        break;
                    }
                    events.push(event);
                }
                Batch::Events(events)
            }
            _ => return None,
        };
        (batch.count() > 1).then_some(batch)
    }

    fn count(&self) -> usize {
        match self {
            Batch::Rows(_, rows) => rows.len(),
            Batch::Events(events) => events.len(),
        }
    }

    /// Makes one attempt, and returns whether the service has taken all writes.
    async fn send(&self, caller: Caller<'_>, output: &ExternalBinding) -> bool {
        let (external, connection) = (&caller.core.external, &output.connection);
        let sent = match self {
            Batch::Rows(name, rows) => Table { external, connection, name }.write_batch(rows).await,
            Batch::Events(events) => external.publish(connection, events).await,
        };
        sent.is_ok() && caller.observed(&output.binding.name, Instant::now(), Duration::ZERO, sent).is_ok()
    }
}

/// Delivers the writes of one sequence, and returns the reason of the first rejection.
async fn in_order(
    caller: Caller<'_>,
    writes: Vec<&Write>,
    must_stop: &(dyn Fn() -> bool + Send + Sync),
) -> Result<Option<String>, ExternalError> {
    let mut rejection = None;
    let mut done = 0;
    while done < writes.len() {
        let batch = Batch::at_start(&writes[done..]);
        let next = &writes[done..done + batch.as_ref().map_or(1, Batch::count)];
        done += next.len();
        if let Some(batch) = &batch
            && batch.send(caller, &next[0].output).await
        {
            continue;
        }
        for &write in next {
            let binding = &write.output.binding;
            let Err(error) = caller.until_answered(&binding.name, must_stop, || write.send(caller)).await
            else {
                continue;
            };
            let reason = format!("output {} ({}): {error}", binding.name, binding.kind);
            if matches!(error, ExternalError::Unavailable(_)) {
                return Err(ExternalError::Unavailable(reason));
            }
            caller.core.stats(caller.app, &caller.spec.name).effects_refused(1);
            rejection.get_or_insert(reason);
        }
    }
    Ok(rejection)
}
