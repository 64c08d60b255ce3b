//! Delivers an invocation's outputs to external services, at least once each.
//!
//! Writes to the same blob, queue, row or document keep their order, and the others run concurrently. During an outage
//! only the failed write is repeated, not the function. A rejected write doesn't prevent the other writes.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use fleetline_azure::BlobPath;
use futures::StreamExt;
use futures::stream::FuturesUnordered;

use crate::bindings::caller::Caller;
use crate::config::external_binding::ExternalBinding;
use crate::external::cosmos::{Container, Documents};
use crate::external::event_grid::GridEvent;
use crate::external::queues::Queue;
use crate::external::tables::{Row, Table};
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
            Action::Row { row, .. } => (&row.partition_key, &row.row_key),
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
            Action::Event(event) => external.publish(connection, event).await,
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

/// Delivers writes one after the other, and returns the reason of the first rejection.
async fn in_order(
    caller: Caller<'_>,
    writes: Vec<&Write>,
    must_stop: &(dyn Fn() -> bool + Send + Sync),
) -> Result<Option<String>, ExternalError> {
    let mut rejection = None;
    for write in writes {
        let binding = &write.output.binding;
        let Err(error) = caller.until_answered(&binding.name, must_stop, || write.send(caller)).await else {
            continue;
        };
        let reason = format!("output {} ({}): {error}", binding.name, binding.kind);
        if matches!(error, ExternalError::Unavailable(_)) {
            return Err(ExternalError::Unavailable(reason));
        }
        caller.core.stats(caller.app, &caller.spec.name).effects_refused(1);
        rejection.get_or_insert(reason);
    }
    Ok(rejection)
}
