//! Runs the searches of queries on blocking threads, and limits how many run at once.
//!
//! Requests that continue a scan run one at a time, in the order of their arrival. Scans therefore take at most one core of a node,
//! and they don't delay queries that an index answers.
//!
//! Users' queries and the hub's own searches have separate limits, so queries can't starve jobs, configurations and rollouts.
//! Listings of documents have a limit too, because services start thousands of them at once.

use std::sync::Arc;

use fleetline_devices::search::{Output, Search};
use fleetline_devices::{DeviceAnswer, ErrorReply};
use fleetline_hub::stream::HubError;
use fleetline_iothub::errors::ErrorCode;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Short searches of one [`Origin`] that run at once.
const SHORT_RUNNING_MAX: usize = 4;
/// Scan requests of one [`Origin`] that run or wait. A query has up to four, so this is room for 16 queries.
const SCANS_MAX: usize = 64;

/// Pages of documents that are read at once. Each takes a thread, which then stays for as long as the pool is in use.
const LISTINGS_MAX: usize = 4;

/// The origin of a search.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Origin {
    Query,
    /// The hub selects devices for its own work.
    Hub,
}

impl Origin {
    /// A user's query never asks for views.
    pub(super) fn of(search: &Search) -> Origin {
        if search.output() == Output::Views { Origin::Hub } else { Origin::Query }
    }
}

pub(super) struct Searches {
    queries: Limits,
    hub: Limits,
    scan: Arc<Semaphore>,
    listings: Arc<Semaphore>,
}

/// The limits of one [`Origin`].
struct Limits {
    short: Arc<Semaphore>,
    places: Arc<Semaphore>,
}

/// A place in the queue of scans.
struct Place {
    origin: Origin,
    _permit: OwnedSemaphorePermit,
}

impl Drop for Place {
    fn drop(&mut self) {
        if self.origin == Origin::Query {
            metrics::gauge!("fleetline_query_scans").decrement(1);
        }
    }
}

impl Searches {
    pub(super) fn new() -> Searches {
        metrics::gauge!("fleetline_query_scans_max").set(SCANS_MAX as f64);
        let permits = |count| Arc::new(Semaphore::new(count));
        let limits = || Limits { short: permits(SHORT_RUNNING_MAX), places: permits(SCANS_MAX) };
        Searches { queries: limits(), hub: limits(), scan: permits(1), listings: permits(LISTINGS_MAX) }
    }

    /// Waits for the turn to read a page of documents.
    pub(super) async fn listing_turn(&self) -> Option<OwnedSemaphorePermit> {
        self.listings.clone().acquire_owned().await.ok()
    }

    /// Runs `search` when its turn comes. A scan is refused if too many wait.
    pub(super) async fn run(
        &self,
        origin: Origin,
        is_scan: bool,
        search: impl FnOnce() -> Result<DeviceAnswer, HubError> + Send + 'static,
    ) -> Result<DeviceAnswer, HubError> {
        let place = if is_scan { self.enqueue(origin) } else { None };
        if is_scan && place.is_none() {
            let text = "too many queries are scanning twins: try again later, or use an indexed condition"
                .to_owned();
            return Ok(DeviceAnswer::refused(ErrorReply {
                code: ErrorCode::ThrottlingException.number(),
                text,
            }));
        }
        let turns = if is_scan { &self.scan } else { &self.limits(origin).short };
        let turn =
            turns.clone().acquire_owned().await.map_err(|error| HubError::Internal(error.to_string()))?;
        // The thread keeps the turn, because it continues if the caller gives up.
        let thread = tokio::task::spawn_blocking(move || {
            let _held = (place, turn);
            search()
        });
        let answer = thread.await.map_err(|error| HubError::Internal(error.to_string()))??;
        let examined = answer.found.as_ref().map_or(0, |found| found.examined);
        metrics::counter!("fleetline_query_rows_examined_total").increment(examined);
        Ok(answer)
    }

    fn limits(&self, origin: Origin) -> &Limits {
        match origin {
            Origin::Query => &self.queries,
            Origin::Hub => &self.hub,
        }
    }

    fn enqueue(&self, origin: Origin) -> Option<Place> {
        let permit = self.limits(origin).places.clone().try_acquire_owned().ok()?;
        if origin == Origin::Query {
            metrics::gauge!("fleetline_query_scans").increment(1);
        }
        Some(Place { origin, _permit: permit })
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use futures::future::join_all;

    use super::*;

    #[tokio::test]
    async fn a_full_queue_refuses_scans_but_not_short_searches() {
        let searches = Searches::new();
        let run = |is_scan| Box::pin(searches.run(Origin::Query, is_scan, || Ok(DeviceAnswer::default())));
        let running = searches.scan.acquire().await.unwrap();
        let mut waiting: Vec<_> = (0..SCANS_MAX).map(|_| run(true)).collect();
        assert!(waiting.iter_mut().all(|scan| scan.now_or_never().is_none()));
        let refusal = run(true).await.unwrap().error.unwrap();
        assert_eq!(refusal.code, ErrorCode::ThrottlingException.number());
        assert_eq!(run(false).await.unwrap().error, None);
        drop(running);
        assert!(join_all(waiting).await.into_iter().all(|answer| answer.unwrap().error.is_none()));
        assert_eq!(run(true).await.unwrap().error, None);
    }

    #[tokio::test]
    async fn queries_cannot_starve_the_searches_of_the_hub() {
        let searches = Searches::new();
        let _running = searches.queries.short.try_acquire_many(SHORT_RUNNING_MAX as u32).unwrap();
        let _waiting = searches.queries.places.try_acquire_many(SCANS_MAX as u32).unwrap();
        let run = |output: Output, is_scan: bool| {
            let origin = Origin::of(&Search { output: output as i32, ..Search::default() });
            searches.run(origin, is_scan, || Ok(DeviceAnswer::default()))
        };
        assert!(run(Output::Selected, false).now_or_never().is_none());
        assert!(run(Output::Count, true).await.unwrap().error.is_some());
        for is_scan in [true, false] {
            assert_eq!(run(Output::Views, is_scan).await.unwrap().error, None);
        }
    }
}
