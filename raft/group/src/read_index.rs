//! Shares one ReadIndex round to the followers among concurrent linearizable reads.
//!
//! One round runs at a time. A read starts a round if none is running. Reads that arrive during a round wait together
//! for the next round. A read is therefore served only by a round that started after it, and waits for at most two
//! rounds.
//!
//! A round runs in its own task, so a cancelled reader does not affect the other readers.
//!
//! A round ends only when [`Confirmations`] shows that a majority has answered requests that were sent after its start.

use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::sync::Arc;

use fleetline_types::{NodeId, Term};
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::Instant;

/// The term and the send time of the latest request for which each peer has accepted this replica as its leader.
///
/// openraft 0.10.0-alpha.37 takes an answer to an append for an answer to later commit-only appends too, because they end at the
/// same entry. Answers that were delayed across an election would therefore let the deposed leader serve a stale read.
#[derive(Debug, Default)]
pub(crate) struct Confirmations(Mutex<BTreeMap<u64, (Term, Instant)>>);

impl Confirmations {
    pub(crate) fn note(&self, peer: NodeId, term: Term, sent: Instant) {
        let mut peers = self.0.lock();
        let known = peers.entry(peer.0).or_insert((term, sent));
        *known = (*known).max((term, sent));
    }

    /// Whether a majority of `voters` has accepted `leader` in `term`, at or after `since`.
    pub(crate) fn has_majority(
        &self,
        voters: &BTreeSet<u64>,
        leader: NodeId,
        term: Term,
        since: Instant,
    ) -> bool {
        let peers = self.0.lock();
        let has_answered =
            |voter: &u64| peers.get(voter).is_some_and(|known| known.0 == term && known.1 >= since);
        voters.iter().filter(|voter| **voter == leader.0 || has_answered(voter)).count() * 2 > voters.len()
    }
}

/// The read rounds of one group. `T` is the result of a round.
#[derive(Debug)]
pub(crate) struct ReadRounds<T> {
    state: Mutex<State<T>>,
}

#[derive(Debug)]
struct State<T> {
    running: bool,
    /// Reads for the next round.
    waiting: Vec<oneshot::Sender<T>>,
}

impl<T: Clone + Send + 'static> ReadRounds<T> {
    pub(crate) fn new() -> Arc<ReadRounds<T>> {
        Arc::new(ReadRounds { state: Mutex::new(State { running: false, waiting: Vec::new() }) })
    }

    pub(crate) fn is_running(&self) -> bool {
        self.state.lock().running
    }

    /// The result of a round that begins after this call; `round` makes one. `None` when it ended without
    /// one, as when the runtime stops.
    pub(crate) async fn next<F>(self: &Arc<Self>, round: impl Fn() -> F + Send + 'static) -> Option<T>
    where
        F: Future<Output = T> + Send,
    {
        let (sender, receiver) = oneshot::channel();
        let first = {
            let mut state = self.state.lock();
            debug_assert!(
                state.running || state.waiting.is_empty(),
                "invariant: a task serves every read that waits"
            );
            state.waiting.push(sender);
            !std::mem::replace(&mut state.running, true)
        };
        if first {
            let mut running = Running { rounds: self.clone(), ended: false };
            tokio::spawn(async move {
                while let Some(waiting) = running.begin() {
                    let result = round().await;
                    for reader in waiting {
                        // It may have given up.
                        drop(reader.send(result.clone()));
                    }
                }
            });
        }
        receiver.await.ok()
    }
}

/// Held while rounds run. If they end abnormally, for example by a panic, it releases all waiting readers.
struct Running<T> {
    rounds: Arc<ReadRounds<T>>,
    ended: bool,
}

impl<T> Running<T> {
    /// Takes the readers for the next round. Returns `None` and ends the loop if no reader is waiting.
    fn begin(&mut self) -> Option<Vec<oneshot::Sender<T>>> {
        let mut state = self.rounds.state.lock();
        debug_assert!(state.running, "invariant: one task at a time runs the read rounds");
        state.running = !state.waiting.is_empty();
        self.ended = !state.running;
        state.running.then(|| std::mem::take(&mut state.waiting))
    }
}

impl<T> Drop for Running<T> {
    fn drop(&mut self) {
        if !self.ended {
            let mut state = self.rounds.state.lock();
            state.running = false;
            state.waiting.clear();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};

    use futures::FutureExt;
    use futures::future::join_all;
    use tokio::sync::Semaphore;

    use super::*;

    /// Rounds that end when they are let, numbered as they begin.
    #[derive(Clone)]
    struct Rounds {
        begun: Arc<AtomicU64>,
        let_end: Arc<Semaphore>,
        shared: Arc<ReadRounds<u64>>,
    }

    impl Rounds {
        fn new() -> Rounds {
            let begun = Arc::default();
            let let_end = Arc::new(Semaphore::new(0));
            Rounds { begun, let_end, shared: ReadRounds::new() }
        }

        async fn read(&self) -> Option<u64> {
            let this = self.clone();
            let round = move || {
                let number = this.begun.fetch_add(1, Ordering::SeqCst) + 1;
                let let_end = this.let_end.clone();
                async move {
                    let_end.acquire().await.unwrap().forget();
                    number
                }
            };
            self.shared.next(round).await
        }

        /// Lets everything run that can.
        async fn settle(&self) -> u64 {
            for _ in 0..50 {
                tokio::task::yield_now().await;
            }
            self.begun.load(Ordering::SeqCst)
        }
    }

    /// Reads during a round share the next one, never the one that runs, also when those that asked
    /// first have given up.
    #[tokio::test]
    async fn reads_share_the_next_round() {
        let rounds = Rounds::new();
        let mut first = Box::pin(rounds.read());
        assert!(first.as_mut().now_or_never().is_none());
        assert_eq!(rounds.settle().await, 1);
        let mut given_up = Box::pin(rounds.read());
        assert!(given_up.as_mut().now_or_never().is_none());
        drop(given_up);
        let mut later = Box::pin(join_all((0..20).map(|_| rounds.read())));
        assert!(later.as_mut().now_or_never().is_none());
        assert_eq!(rounds.settle().await, 1);
        rounds.let_end.add_permits(1);
        assert_eq!(first.await, Some(1));
        assert_eq!(rounds.settle().await, 2);
        let mut last = Box::pin(rounds.read());
        assert!(last.as_mut().now_or_never().is_none());
        rounds.let_end.add_permits(2);
        assert_eq!(later.await, vec![Some(2); 20]);
        assert_eq!(last.await, Some(3));
        rounds.let_end.add_permits(1);
        assert_eq!(rounds.read().await, Some(4));
    }

    /// A round that panics leaves nobody waiting, and the next read starts a new round.
    #[tokio::test]
    async fn a_panic_ends_the_wait() {
        let shared: Arc<ReadRounds<u64>> = ReadRounds::new();
        let broken = || async { panic!("a round that panics, as this test wants it") };
        assert_eq!(shared.next(broken).await, None);
        assert_eq!(shared.next(|| async { 7 }).await, Some(7));
    }
}
