//! One read barrier that is shared by all rejections that wait for it.
//!
//! A barrier costs a round trip of the Raft group, and unauthenticated clients can cause any number of rejections. Callers
//! that arrive while a barrier is in progress share the next one, which starts after all of them have asked. Barriers also
//! keep a minimum interval, so the cost doesn't depend on the number of callers.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use fleetline_hub::stream::HubError;
use fleetline_partition::Partition;
use fleetline_types::PartitionId;
use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until};

/// The minimum interval between the starts of two barriers: at most 50 per second.
const BARRIER_INTERVAL: Duration = Duration::from_millis(20);

type Outcome = Result<(), HubError>;

/// The barriers of all partitions.
#[derive(Default)]
pub(super) struct SharedBarriers(Mutex<BTreeMap<PartitionId, Arc<Round>>>);

impl SharedBarriers {
    /// Waits for a barrier that begins after this call.
    pub(super) async fn barrier(&self, hosted: &Arc<Partition>) -> Outcome {
        let round = self.0.lock().entry(hosted.id()).or_default().clone();
        let hosted = hosted.clone();
        round.join(move || async move { hosted.read_barrier().await }.boxed()).await
    }
}

/// The barriers of one Raft group.
#[derive(Default)]
pub(super) struct Round {
    /// The barrier that hasn't started yet.
    next: Mutex<Option<Shared<BoxFuture<'static, Outcome>>>>,
    /// When the last barrier started. Locked while a barrier is in progress.
    last: tokio::sync::Mutex<Option<Instant>>,
}

impl Round {
    /// Waits for a barrier that begins after this call. `work` is that barrier, unless another caller has supplied it.
    pub(super) async fn join(
        self: Arc<Self>,
        work: impl FnOnce() -> BoxFuture<'static, Outcome> + Send + 'static,
    ) -> Outcome {
        let this = self.clone();
        let begin = move || {
            async move {
                let mut last = this.last.lock().await;
                if let Some(last) = *last {
                    sleep_until(last + BARRIER_INTERVAL).await;
                }
                *last = Some(Instant::now());
                // From now on, callers need a later barrier.
                drop(this.next.lock().take());
                work().await
            }
            .boxed()
            .shared()
        };
        let joined = self.next.lock().get_or_insert_with(begin).clone();
        joined.await
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use tokio::task::JoinSet;
    use tokio::time::sleep;

    use super::*;

    /// 10,000 rejections within a second cost a few barriers, and each rejection gets a barrier that started after it asked.
    #[tokio::test(start_paused = true)]
    async fn refusals_share_rounds() {
        let round = Arc::<Round>::default();
        let begun = Arc::<AtomicUsize>::default();
        let mut asked = JoinSet::new();
        for number in 0..10_000 {
            let round = round.clone();
            let begun = begun.clone();
            asked.spawn(async move {
                sleep(Duration::from_micros(number * 100)).await;
                let before = begun.load(Ordering::Relaxed);
                let counted = begun.clone();
                let work = move || {
                    async move {
                        counted.fetch_add(1, Ordering::Relaxed);
                        sleep(Duration::from_millis(2)).await;
                        Ok(())
                    }
                    .boxed()
                };
                round.join(work).await.unwrap();
                assert!(begun.load(Ordering::Relaxed) > before);
            });
        }
        while let Some(done) = asked.join_next().await {
            done.unwrap();
        }
        assert!((40..=60).contains(&begun.load(Ordering::Relaxed)), "{begun:?}");
    }

    /// A barrier whose callers have all left doesn't block later callers.
    #[tokio::test(start_paused = true)]
    async fn a_cancelled_caller_blocks_nobody() {
        let round = Arc::<Round>::default();
        let never = || std::future::pending().boxed();
        let waited = tokio::time::timeout(BARRIER_INTERVAL, round.clone().join(never)).await;
        assert!(waited.is_err());
        assert_eq!(round.join(|| std::future::ready(Ok(())).boxed()).await, Ok(()));
    }
}
