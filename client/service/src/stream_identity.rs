//! Keeps the requests for a named stream from reaching another stream with the same number.
//!
//! Requests address a stream only by its number, and two restores of the same data can issue the same number. A restore or
//! a recovery ends all connections. So `Route` has each connection checked once per stream, against the node's catalog.
//! A node waits for the control group before it sends that. So a hub that was never restored or recovered is recognized by its
//! metadata instead.
//!
//! Not here: deleted streams, which the nodes refuse by themselves.

use std::collections::BTreeMap;
use std::time::Duration;

use fleetline_native::model::Report;
use fleetline_native::{HubError, Reply, Request, stream_catalog};
use fleetline_types::streams::{NamedStream, StreamCatalog};
use parking_lot::Mutex;

use crate::frames::StreamEnd;
use crate::node_connection::{CallError, NodeConnection};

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

    /// Fails with `NotFound` if `number` means another stream to the node than to this client.
    pub(crate) async fn check(&self, connection: &NodeConnection, number: u32) -> Result<(), CallError> {
        if connection.checked_streams.lock().contains(&number) {
            return Ok(());
        }
        let Some(Known { identity: known, is_of_first_era }) = self.0.lock().get(&number).cloned() else {
            return Ok(());
        };
        if is_of_first_era {
            let reply = connection.call(Request::Metadata, CATALOG_TIMEOUT).await?;
            if matches!(reply, Reply::Metadata(metadata) if metadata.era == 0) {
                connection.checked_streams.lock().insert(number);
                return Ok(());
            }
        }
        let catalog = match connection.call(Request::Report(Report::Streams), CATALOG_TIMEOUT).await? {
            Reply::Report(report) => stream_catalog::from_report(&report),
            _ => None,
        };
        let malformed =
            || CallError::Lost(StreamEnd::Lost("the catalog of streams can't be read".to_owned()));
        let catalog = catalog.ok_or_else(malformed)?;
        match catalog.by_number(number) {
            Some(stream) if Identity::of(stream, &catalog) == known => {
                connection.checked_streams.lock().insert(number);
                Ok(())
            }
            // The stream is gone, or the node lags. The node's answer to the request tells which.
            None if catalog.origin_of(number) <= known.origin => Ok(()),
            _ => Err(CallError::Hub(HubError::NotFound(format!(
                "the stream {:?}, which was deleted, or lost in a restore or a recovery,",
                known.name
            )))),
        }
    }
}
