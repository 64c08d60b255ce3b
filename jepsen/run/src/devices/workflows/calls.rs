//! The web server that the campaign's runs call. It finds lost, doubled and stuck runs without asking the hub.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::io;
use std::net::Ipv4Addr;
use std::sync::Arc;

use http::{Request, Response};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use serde::Serialize;
use tokio::net::TcpListener;
use tokio::task::JoinSet;

/// The calls with one number.
#[derive(Default)]
struct Seen {
    /// The run's id together with its GUID. A second value comes from a second run, or from a step that ran twice.
    identities: BTreeSet<String>,
    first: u64,
    last: u64,
}

/// The calls by their number. A call without a number has `u64::MAX`.
#[derive(Default)]
struct Calls(BTreeMap<u64, Seen>);

/// The counts of runs that the calls show.
#[derive(Debug, Default, PartialEq, Eq, Serialize)]
pub(super) struct Counts {
    /// Runs that made both calls.
    pub(super) completed: u64,
    /// Runs that made no call.
    lost: u64,
    /// Runs that made only one of their calls.
    stuck: u64,
    /// Numbers with more than one identity.
    doubled: u64,
    /// Numbers that were never sent.
    phantom: u64,
    /// Calls are made at least once, so a fault may repeat them.
    repeated_calls: u64,
}

impl Counts {
    pub(super) fn is_exact(&self) -> bool {
        self.lost + self.stuck + self.doubled + self.phantom == 0
    }
}

impl Calls {
    fn note<B>(&mut self, request: &Request<B>) {
        let header = |name: &str| {
            request.headers().get(name).and_then(|value| value.to_str().ok()).unwrap_or_default()
        };
        let seen = self.0.entry(header("x-number").parse().unwrap_or(u64::MAX)).or_default();
        seen.identities.insert(header("x-identity").to_owned());
        seen.first += u64::from(request.uri().path() == "/first");
        seen.last += u64::from(request.uri().path() == "/last");
    }

    fn count(&self, runs: u64) -> Counts {
        let mut counts =
            Counts { lost: runs, phantom: self.0.range(runs..).count() as u64, ..Counts::default() };
        for (_, seen) in self.0.range(..runs) {
            let is_complete = seen.first > 0 && seen.last > 0;
            counts.lost -= 1;
            counts.completed += u64::from(is_complete);
            counts.stuck += u64::from(!is_complete);
            counts.doubled += u64::from(seen.identities.len() > 1);
            counts.repeated_calls += seen.first.saturating_sub(1) + seen.last.saturating_sub(1);
        }
        counts
    }
}

/// The server. It stops when it is dropped.
pub(super) struct Receiver {
    pub(super) url: String,
    calls: Arc<Mutex<Calls>>,
    _task: JoinSet<()>,
}

impl Receiver {
    pub(super) async fn start(address: Ipv4Addr) -> io::Result<Receiver> {
        let listener = TcpListener::bind((address, 0)).await?;
        let url = format!("http://{}", listener.local_addr()?);
        let calls = Arc::<Mutex<Calls>>::default();
        let mut task = JoinSet::new();
        task.spawn(serve(listener, calls.clone()));
        Ok(Receiver { url, calls, _task: task })
    }

    /// Compares the calls so far with the runs `0..runs`.
    pub(super) fn count(&self, runs: u64) -> Counts {
        self.calls.lock().count(runs)
    }
}

async fn serve(listener: TcpListener, calls: Arc<Mutex<Calls>>) {
    let mut connections = JoinSet::new();
    while let Ok((stream, _)) =
        listener.accept().await.inspect_err(|error| eprintln!("the web server has stopped: {error}"))
    {
        while connections.try_join_next().is_some() {}
        let calls = calls.clone();
        let service = service_fn(move |request| {
            calls.lock().note(&request);
            std::future::ready(Ok::<_, Infallible>(Response::new(String::new())))
        });
        connections.spawn(http1::Builder::new().serve_connection(TokioIo::new(stream), service));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn count(calls: &[(&str, &str, &str)]) -> Counts {
        let mut seen = Calls::default();
        for &(path, number, identity) in calls {
            seen.note(
                &Request::post(path)
                    .header("x-number", number)
                    .header("x-identity", identity)
                    .body(())
                    .unwrap(),
            );
        }
        seen.count(1)
    }

    #[test]
    fn only_repeated_calls_are_tolerated() {
        let first = ("/first", "0", "a");
        let last = ("/last", "0", "a");
        let repeated = count(&[first, first, last]);
        assert!(repeated.is_exact() && repeated.repeated_calls == 1);
        let faults = [
            (count(&[]), Counts { lost: 1, ..Counts::default() }),
            (count(&[first]), Counts { stuck: 1, ..Counts::default() }),
            (count(&[first, ("/last", "0", "b")]), Counts { completed: 1, doubled: 1, ..Counts::default() }),
            (
                count(&[first, last, ("/first", "", "b")]),
                Counts { completed: 1, phantom: 1, ..Counts::default() },
            ),
        ];
        for (found, expected) in faults {
            assert!(!found.is_exact());
            assert_eq!(found, expected);
        }
    }
}
