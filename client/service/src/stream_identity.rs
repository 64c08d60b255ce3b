//! Keeps the requests for a named stream from reaching another stream with the same number.
//!
//! Requests address a stream only by its number, and two restores of the same data can issue the same number. A restore or
//! a recovery ends all connections. So `Route` has each connection checked once per stream, against the node's catalog.
//! A node waits for the control group before it sends that. So a hub that was never restored or recovered is recognized by its
//! metadata instead.
//!
//! Invariant: a request travels on the QUIC connection that was checked. Read and overflow connections are checked by themselves,
//! because another hub may have taken over the node's address since the first connection was made.
//!
//! Not here: deleted streams, which the nodes refuse by themselves.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use fleetline_native::model::Report;
use fleetline_native::{HubError, Reply, Request, stream_catalog};
use fleetline_types::streams::{NamedStream, StreamCatalog};
use parking_lot::Mutex;

use crate::frames::StreamEnd;
use crate::node_connection::{CallError, IdentityChecks, NewStream, NodeConnection, answer_within};

/// Longer than a node waits for the control group, before it answers with its own copy of the catalog.
const CATALOG_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Clone, PartialEq, Eq)]
struct Identity {
    name: String,
    /// See [`StreamCatalog::origin_of`].
    origin: u64,
}

impl Identity {
    fn of(stream: &NamedStream, catalog: &StreamCatalog) -> Identity {
        Identity { name: stream.name.clone(), origin: catalog.origin_of(stream.number) }
    }

    /// Whether the catalog has this stream under `number`. Fails if the number belongs to another stream, or to a later restore.
    fn is_in(&self, catalog: &StreamCatalog, number: u32) -> Result<bool, CallError> {
        match catalog.by_number(number) {
            Some(stream) if Identity::of(stream, catalog) == *self => Ok(true),
            None if catalog.origin_of(number) <= self.origin => Ok(false),
            _ => Err(CallError::Hub(HubError::NotFound(format!(
                "the stream {:?}, which was deleted, or lost in a restore or a recovery,",
                self.name
            )))),
        }
    }
}

#[derive(Clone)]
struct Known {
    identity: Identity,
    /// The hub had never been restored or recovered when the client looked the stream up.
    is_of_first_era: bool,
}

/// The streams that a client has looked up, by number.
#[derive(Default)]
pub(crate) struct KnownStreams(Mutex<BTreeMap<u32, Known>>);

impl KnownStreams {
    /// Remembers a stream of a hub in `era`. Fails if the client knows its number as that of another stream.
    pub(crate) fn add(
        &self,
        stream: &NamedStream,
        catalog: &StreamCatalog,
        era: u32,
    ) -> Result<(), HubError> {
        let identity = Identity::of(stream, catalog);
        let known = Known { identity: identity.clone(), is_of_first_era: era == 0 && !catalog.has_origins() };
        if self.0.lock().entry(stream.number).or_insert(known).identity == identity {
            return Ok(());
        }
        Err(HubError::Invalid(format!(
            "the stream {:?} has the number of a lost stream that this client has used: connect a new client",
            stream.name
        )))
    }

    /// Opens a QUIC stream for a request to the named stream `number`. Fails with `NotFound` if that number means another stream
    /// to the node than to this client.
    ///
    /// A QUIC stream on an unchecked connection is spent on the check. So the check reaches exactly that connection, and never
    /// waits for a second stream there.
    pub(crate) async fn open(
        &self,
        connection: &NodeConnection,
        number: u32,
    ) -> Result<NewStream, CallError> {
        let mut undecided: Vec<Arc<Mutex<IdentityChecks>>> = Vec::new();
        loop {
            let stream = connection.open().await?;
            let checks = stream.checks.clone();
            let is_confirmed = checks.lock().confirmed.contains(&number);
            if is_confirmed || undecided.iter().any(|other| Arc::ptr_eq(other, &checks)) {
                return Ok(stream);
            }
            let Some(known) = self.0.lock().get(&number).cloned() else { return Ok(stream) };
            let asks_for_era = known.is_of_first_era && !checks.lock().is_of_later_era;
            if asks_for_era {
                let reply = answer_within(CATALOG_TIMEOUT, stream.call(Request::Metadata)).await?;
                if matches!(reply, Reply::Metadata(metadata) if metadata.era == 0) {
                    checks.lock().confirmed.insert(number);
                } else {
                    checks.lock().is_of_later_era = true;
                }
            } else if known.identity.is_in(&read_catalog(stream).await?, number)? {
                checks.lock().confirmed.insert(number);
            } else {
                // The stream is gone, or the node lags. The node's answer to the request tells which.
                undecided.push(checks);
            }
        }
    }
}

async fn read_catalog(stream: NewStream) -> Result<StreamCatalog, CallError> {
    let catalog = match answer_within(CATALOG_TIMEOUT, stream.call(Request::Report(Report::Streams))).await? {
        Reply::Report(report) => stream_catalog::from_report(&report),
        _ => None,
    };
    catalog.ok_or_else(|| CallError::Lost(StreamEnd::Lost("the catalog of streams can't be read".to_owned())))
}
