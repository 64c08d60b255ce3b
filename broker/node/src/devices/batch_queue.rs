//! Queues that combine concurrent requests into batches. `session_batches` defines the requests and sends the batches.
//!
//! Invariants:
//! 1. A queue has one batch in flight, and keeps the order of its requests. No request waits for a batch to fill.
//! 2. All queues share a [`Window`], so a burst makes the batches larger and leaves the node time for other work.
//! 3. A request whose caller has left isn't sent. So the callers limit a queue's length: a session has one request in
//!    flight, and `login_limit` limits the logins.

use std::collections::{BTreeMap, VecDeque};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use fleetline_hub::stream::HubError;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, oneshot};

/// The maximum number of requests in a batch.
pub(super) const BATCH_MAX: usize = 128;
/// The maximum number of reads in all batches in flight.
pub(super) const READS_WINDOW: usize = 2048;
/// The same for session changes. Telemetry waits while replicas apply them. A busy node must finish this many within
/// [`WINDOW_TIME_MAX`], or the window no longer limits them.
pub(super) const CHANGES_WINDOW: usize = 512;
/// Slower work leaves the window, so that an unavailable partition doesn't block the others.
const WINDOW_TIME_MAX: Duration = Duration::from_secs(1);

/// Limits the work in flight. Callers take turns in the order of their arrival.
struct Window(Semaphore);

impl Window {
    /// Runs `work` when there is room for a full batch. `requests` then tells how much of that room the work needs.
    async fn run<T>(&self, requests: impl FnOnce() -> usize, work: impl Future<Output = T>) -> T {
        let room = self.0.acquire_many(BATCH_MAX as u32).await.ok();
        let room = room.and_then(|mut room| room.split(requests().min(BATCH_MAX)));
        let mut work = pin!(work);
        if let Ok(done) = tokio::time::timeout(WINDOW_TIME_MAX, work.as_mut()).await {
            return done;
        }
        drop(room);
        work.await
    }
}

/// Sends a batch to a destination, and returns one response for each request.
type SendBatch<K, T, R> =
    Box<dyn Fn(K, Vec<T>) -> BoxFuture<'static, Result<Vec<R>, HubError>> + Send + Sync>;
type Caller<R> = oneshot::Sender<Result<R, HubError>>;
type Queue<T, R> = VecDeque<(T, Caller<R>)>;

/// One queue for each destination `K`, with requests `T` and responses `R`.
pub(super) struct BatchQueues<K, T, R> {
    /// Each queue in this map has a task that sends it.
    queues: Mutex<BTreeMap<K, Queue<T, R>>>,
    window: Window,
    send: SendBatch<K, T, R>,
}

impl<K: Copy + Ord + Send + Sync + 'static, T: Send + 'static, R: Send + 'static> BatchQueues<K, T, R> {
    /// `window` limits the requests in flight. It must be at least [`BATCH_MAX`].
    pub(super) fn new(
        window: usize,
        send: impl Fn(K, Vec<T>) -> BoxFuture<'static, Result<Vec<R>, HubError>> + Send + Sync + 'static,
    ) -> Arc<Self> {
        let window = Window(Semaphore::new(window));
        Arc::new(BatchQueues { queues: Mutex::default(), window, send: Box::new(send) })
    }

    /// Sends a request in one of the next batches, and waits for its response.
    pub(super) async fn ask(self: &Arc<Self>, to: K, request: T) -> Result<R, HubError> {
        let (caller, response) = oneshot::channel();
        if self.push(to, request, caller) {
            tokio::spawn(self.clone().send_all(to));
        }
        response.await.unwrap_or_else(|_| Err(HubError::Unknown("the request got no response".to_owned())))
    }

    /// Returns whether the queue is new.
    fn push(&self, to: K, request: T, caller: Caller<R>) -> bool {
        let mut queues = self.queues.lock();
        let is_new = !queues.contains_key(&to);
        let queue = queues.entry(to).or_default();
        if queue.len() == queue.capacity() {
            queue.retain(|(_, caller)| !caller.is_closed());
            queue.reserve(queue.len());
        }
        queue.push_back((request, caller));
        is_new
    }

    /// Returns whether the queue was empty.
    fn remove_if_empty(&self, to: K) -> bool {
        let mut queues = self.queues.lock();
        let is_empty = queues.get(&to).is_none_or(VecDeque::is_empty);
        if is_empty {
            queues.remove(&to);
        }
        is_empty
    }

    fn take(&self, to: K, count: usize) -> (Vec<T>, Vec<Caller<R>>) {
        let mut queues = self.queues.lock();
        let waiting = std::iter::from_fn(|| queues.get_mut(&to)?.pop_front());
        waiting.filter(|(_, caller)| !caller.is_closed()).take(count).unzip()
    }

    async fn send_all(self: Arc<Self>, to: K) {
        while !self.remove_if_empty(to) {
            let waiting = || self.queues.lock().get(&to).map_or(0, VecDeque::len);
            self.window.run(waiting, self.send_next(to)).await;
        }
    }

    async fn send_next(&self, to: K) {
        let (requests, mut callers) = self.take(to, BATCH_MAX);
        if requests.is_empty() {
            return;
        }
        let all_left = async {
            for caller in &mut callers {
                caller.closed().await;
            }
        };
        let outcome = tokio::select! {
            biased;
            outcome = (self.send)(to, requests) => outcome,
            () = all_left => return,
        };
        match outcome {
            Ok(responses) => {
                for (caller, response) in callers.into_iter().zip(responses) {
                    drop(caller.send(Ok(response)));
                }
            }
            Err(error) => {
                // The queued requests would fail in the same way, after one timeout for each batch.
                let (_, unsent) = self.take(to, usize::MAX);
                fail(callers, &error);
                match error {
                    HubError::Unknown(reason) => {
                        fail(unsent, &HubError::Unavailable(format!("the partition ({reason})")))
                    }
                    other => fail(unsent, &other),
                }
            }
        }
    }
}

fn fail<R>(callers: Vec<Caller<R>>, error: &HubError) {
    for caller in callers {
        drop(caller.send(Err(error.clone())));
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use futures::future::join_all;
    use tokio::time::{sleep, timeout};

    use super::*;

    const ROUND_TRIP: Duration = Duration::from_millis(100);
    /// A destination whose responses are lost.
    const BROKEN: usize = 99;
    /// Destinations from this number on never answer.
    const FROZEN: usize = 100;

    type Sent = Arc<Mutex<Vec<Vec<usize>>>>;
    type Queues = Arc<BatchQueues<usize, usize, usize>>;

    /// Queues whose destinations echo the requests, and the batches that were sent.
    fn echo() -> (Queues, Sent) {
        let sent = Sent::default();
        let batches = sent.clone();
        let queues = BatchQueues::new(READS_WINDOW, move |to: usize, requests: Vec<usize>| {
            batches.lock().push(requests.clone());
            async move {
                sleep(ROUND_TRIP).await;
                match to {
                    BROKEN => Err(HubError::Unknown("lost".to_owned())),
                    FROZEN.. => std::future::pending().await,
                    _ => Ok(requests),
                }
            }
            .boxed()
        });
        (queues, sent)
    }

    async fn ask_all(queues: Queues, to: usize, count: usize) -> Vec<Result<usize, HubError>> {
        let asked: Vec<_> = (0..count).map(|request| queues.ask(to, request)).collect();
        tokio::task::unconstrained(join_all(asked)).await
    }

    #[tokio::test(start_paused = true)]
    async fn concurrent_requests_share_batches_in_order() {
        let (queues, sent) = echo();
        let responses: Vec<usize> = ask_all(queues, 0, 300).await.into_iter().map(Result::unwrap).collect();
        assert_eq!(responses, Vec::from_iter(0..300_usize));
        assert_eq!(sent.lock().concat(), responses);
        assert_eq!(sent.lock().len(), 3);
    }

    /// The replicas apply entries in the order of their arrival, and need a simulated millisecond for each login.
    #[tokio::test(start_paused = true)]
    async fn a_storm_of_logins_delays_telemetry_by_less_than_a_second() {
        let replicas = Arc::new(Semaphore::new(1));
        let shared = replicas.clone();
        let queues: Queues = BatchQueues::new(CHANGES_WINDOW, move |_: usize, logins: Vec<usize>| {
            let replicas = shared.clone();
            async move {
                let _applying = replicas.acquire().await.unwrap();
                sleep(Duration::from_millis(logins.len() as u64)).await;
                Ok(logins)
            }
            .boxed()
        });
        let storm: Vec<_> = (0..32).map(|to| tokio::spawn(ask_all(queues.clone(), to, BATCH_MAX))).collect();
        while !storm.iter().all(|partition| partition.is_finished()) {
            sleep(ROUND_TRIP).await;
            assert!(timeout(Duration::from_secs(1), replicas.acquire()).await.is_ok());
        }
        for partition in storm {
            assert!(partition.await.unwrap().iter().all(Result::is_ok));
        }
    }

    /// An abandoned login must not take the session of the device's next connection.
    #[tokio::test(start_paused = true)]
    async fn an_abandoned_request_is_not_sent() {
        let (queues, sent) = echo();
        assert!(queues.ask(0, 1).now_or_never().is_none());
        assert_eq!(queues.ask(0, 2).await, Ok(2));
        assert_eq!(sent.lock().concat(), [2]);
    }

    #[tokio::test(start_paused = true)]
    async fn only_requests_that_were_sent_have_an_unknown_outcome() {
        let outcomes = ask_all(echo().0, BROKEN, 200).await;
        let (sent, unsent) = outcomes.split_at(BATCH_MAX);
        assert!(sent.iter().all(|outcome| matches!(outcome, Err(HubError::Unknown(_)))));
        assert!(unsent.iter().all(|outcome| matches!(outcome, Err(HubError::Unavailable(_)))));
    }

    #[tokio::test(start_paused = true)]
    async fn frozen_destinations_fill_the_window_only_for_a_while() {
        let (queues, sent) = echo();
        let mut callers = tokio::task::JoinSet::new();
        for to in FROZEN..=FROZEN + READS_WINDOW / BATCH_MAX {
            callers.spawn(ask_all(queues.clone(), to, BATCH_MAX));
        }
        sleep(ROUND_TRIP).await;
        assert_eq!(sent.lock().concat().len(), READS_WINDOW);
        assert_eq!(timeout(2 * WINDOW_TIME_MAX, queues.ask(0, 7)).await.unwrap(), Ok(7));
        callers.shutdown().await;
        sleep(ROUND_TRIP).await;
        assert!(queues.queues.lock().is_empty(), "a batch ends when its callers have left");
    }
}
