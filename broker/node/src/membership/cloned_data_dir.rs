//! Handles permanent rejections by peers, such as those of a copied data directory.
//!
//! A node can't tell by itself that its directory is a copy. Its peers can (see `starts` in `raft/transport`), and the
//! transport reports their reason:
//!
//! - The directory is an old copy. The node records that and stops. After the next start its replicas are rebuilt before
//!   they vote.
//! - The cluster was recovered without this node. The node records that, stops, and never starts again.
//! - The node was removed while it was away. `membership_check` decides when it stops.
//! - Another process runs with a copy of the directory. The node stops if this lasts longer than a restart, because peers
//!   may still consider the previous process alive right after a crash. A process that has just started is the copy, and
//!   doesn't start again by itself: it would take the original's place when that restarts.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use fleetline_env::Clock;
use fleetline_env::real::RealClock;
use fleetline_raft_transport::RefusedReason;
use fleetline_raft_transport::tcp::Refused;
use fleetline_types::NodeId;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::storage::incarnation::{DUPLICATE_TEXT, GIVEN_UP_ADVICE, HistoryFiles};

/// How long a node that was running before must be rejected as a duplicate before it stops.
const DUPLICATE_CONFIRM_TIME: Duration = Duration::from_secs(10);
/// The same for a node that has just started. It gives way first.
const NEWCOMER_CONFIRM_TIME: Duration = Duration::from_secs(3);
/// A node that is first rejected within this time after its start has just started.
const NEWCOMER_AGE_MAX: Duration = Duration::from_secs(10);
/// After rejections for this long, an old copy counts as a clone of a running node.
const RIVAL_TIME: Duration = Duration::from_secs(1);
/// Rejections that are further apart than this are unrelated.
const REJECTION_GAP_MAX: Duration = Duration::from_secs(5);

/// The conclusion from a rejection as a duplicate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Duplicate {
    /// The peer may still be connected to this node's previous process.
    Unlikely,
    /// This node has just started, and another process seems to run.
    Suspected,
    /// This node has just started, and another process runs.
    Newcomer,
    /// Another process has taken this node's place.
    Displaced,
}

/// The rejections of this node as a duplicate.
#[derive(Debug)]
struct DuplicateRejections {
    started: Instant,
    /// How long peers consider a dead process alive.
    silence: Duration,
    /// The first and the last rejection.
    series: Option<(Instant, Instant)>,
}

impl DuplicateRejections {
    fn new(started: Instant, silence: Duration) -> DuplicateRejections {
        DuplicateRejections { started, silence, series: None }
    }

    /// Records a rejection.
    fn refused(&mut self, now: Instant) -> Duplicate {
        let first = match self.series {
            Some((first, last)) if now - last <= REJECTION_GAP_MAX => first,
            _ => now,
        };
        self.series = Some((first, now));
        let lasts = |time: Duration| now - first >= time.max(2 * self.silence);
        if first - self.started > NEWCOMER_AGE_MAX {
            if lasts(DUPLICATE_CONFIRM_TIME) { Duplicate::Displaced } else { Duplicate::Unlikely }
        } else if lasts(NEWCOMER_CONFIRM_TIME) {
            Duplicate::Newcomer
        } else if now - first >= RIVAL_TIME {
            Duplicate::Suspected
        } else {
            Duplicate::Unlikely
        }
    }
}

/// The peers that reject this node because it was removed. None of them needs its vote in any group.
#[derive(Debug, Default)]
pub(crate) struct RejectingPeers(Mutex<BTreeSet<NodeId>>);

impl RejectingPeers {
    /// Whether any peer rejects this node. A removal is final, so one peer is enough.
    pub(crate) fn any(&self) -> bool {
        !self.0.lock().is_empty()
    }

    /// Whether a majority of `voters` rejects this node.
    pub(crate) fn most(&self, voters: &BTreeSet<NodeId>) -> bool {
        let refusing = self.0.lock();
        voters.iter().filter(|voter| refusing.contains(voter)).count() * 2 > voters.len()
    }
}

/// Handles rejections by peers. Sends to `failed` when the node must stop. Peers consider a process dead after `silence`.
pub(crate) fn listen(
    memory: Arc<HistoryFiles>,
    refusing: Arc<RejectingPeers>,
    failed: watch::Sender<Option<String>>,
    silence: Duration,
) -> Refused {
    let twin = Mutex::new(DuplicateRejections::new(Instant::now(), silence));
    let has_rival = AtomicBool::new(false);
    let is_copy = AtomicBool::new(false);
    let given_up = AtomicBool::new(false);
    Arc::new(move |peer: NodeId, reason, text: &str| {
        let stop_as_copy = |has_rival: bool| {
            // Several connections are rejected at the same time.
            if is_copy.swap(true, Ordering::Relaxed) {
                return;
            }
            tracing::error!(%peer, text, "this data directory is an old copy or a clone");
            let memory = memory.clone();
            let failed = failed.clone();
            tokio::task::spawn_blocking(move || {
                failed.send_replace(Some(memory.note_copy(has_rival).unwrap_or_else(|error| {
                    format!(
                        "this data directory is an old copy or a clone. This could not be recorded: {error}"
                    )
                })));
            });
        };
        match reason {
            RefusedReason::OldCopy => stop_as_copy(has_rival.load(Ordering::Relaxed)),
            RefusedReason::GivenUp if !given_up.swap(true, Ordering::Relaxed) => {
                tracing::error!(%peer, text, "the cluster was recovered without this node");
                let memory = memory.clone();
                let failed = failed.clone();
                let mut reason = format!("{text}, after it had lost a majority. {GIVEN_UP_ADVICE}");
                tokio::task::spawn_blocking(move || {
                    if let Err(error) = memory.note_given_up(RealClock::new().wall()) {
                        reason += &format!(
                            ". This could not be recorded ({error}), so don't start this node again"
                        );
                    }
                    failed.send_replace(Some(reason));
                });
            }
            RefusedReason::Removed if refusing.0.lock().insert(peer) => {
                tracing::warn!(%peer, text, "a peer rejects this node");
            }
            RefusedReason::Twin => match twin.lock().refused(Instant::now()) {
                Duplicate::Suspected if !has_rival.swap(true, Ordering::Relaxed) => {
                    let memory = memory.clone();
                    tokio::task::spawn_blocking(move || {
                        if let Err(error) = memory.note_rival() {
                            tracing::warn!(%error, "could not record that another process runs as this node");
                        }
                    });
                }
                Duplicate::Unlikely | Duplicate::Suspected => {}
                Duplicate::Newcomer => stop_as_copy(true),
                Duplicate::Displaced => {
                    tracing::error!(%peer, text, "another process runs with a copy of this data directory");
                    failed.send_replace(Some(DUPLICATE_TEXT.to_owned()));
                }
            },
            _ => {}
        }
    })
}

#[cfg(test)]
mod tests {
    use fleetline_env::memory::SeededEntropy;

    use super::*;
    use crate::storage::data_dir::{DataDir, Identity};
    use crate::storage::incarnation::{History, check_not_duplicate};

    /// The rejection is on disk before the node stops. Only a recovery of this directory lets it start again.
    #[tokio::test]
    async fn a_given_up_node_does_not_start_again() {
        let folder = tempfile::tempdir().unwrap();
        let entropy = SeededEntropy::new(1);
        let data = DataDir::open(folder.path(), &entropy).unwrap();
        let identity = Identity { format: 1, cluster: "c".into(), node: 2, partitions: 1, peers: [].into() };
        let memory = HistoryFiles::begin(&data, History::default(), &entropy).unwrap();
        History::read(&data).unwrap().check_start(&identity).unwrap();

        let (failing, mut failed) = watch::channel(None);
        let refused = listen(memory, Arc::default(), failing, Duration::from_secs(1));
        refused(NodeId(3), RefusedReason::GivenUp, "given up");
        failed.changed().await.unwrap();
        let life = History::read(&data).unwrap();
        let error = life.check_start(&identity).unwrap_err().to_string();
        assert!(error.contains("cluster c was recovered without node 2"), "{error}");
        life.check_member(&identity).unwrap();
        History { era: life.era + 1, ..life }.check_start(&identity).unwrap();
    }

    /// One peer is enough to learn of a removal. Stopping needs a majority of the voters of each group.
    #[test]
    fn most_refuse() {
        let refusing = RejectingPeers::default();
        let ids = |nodes: &[u64]| nodes.iter().copied().map(NodeId).collect();
        assert!(!refusing.any() && !refusing.most(&ids(&[])));
        refusing.0.lock().insert(NodeId(1));
        assert!(refusing.any() && refusing.most(&ids(&[1])) && !refusing.most(&ids(&[1, 2, 3])));
        refusing.0.lock().insert(NodeId(2));
        assert!(refusing.most(&ids(&[1, 2, 3])) && !refusing.most(&ids(&[1, 2, 3, 4, 5])));
    }

    /// A restarted node may be rejected briefly. Only a lasting rejection stops it.
    #[tokio::test(start_paused = true)]
    async fn only_a_lasting_rejection_stops_the_node() {
        let begun = Instant::now();
        let mut twin = DuplicateRejections::new(begun, Duration::from_secs(1));
        let steps = [(0, false), (2, false), (30, false), (33, false), (37, false), (40, true), (60, false)];
        for (second, believed) in steps {
            let verdict = twin.refused(begun + Duration::from_secs(second));
            assert_eq!(
                matches!(verdict, Duplicate::Newcomer | Duplicate::Displaced),
                believed,
                "second {second}"
            );
            assert_ne!(verdict, Duplicate::Newcomer, "it was running before");
        }
    }

    /// A clone stays stopped, whether the original keeps running or restarts meanwhile. A brief rejection leaves no mark.
    #[tokio::test(start_paused = true)]
    async fn a_refused_clone_does_not_start_again() {
        for (rejections, is_clone) in [(1, false), (2, true), (4, true)] {
            let folder = tempfile::tempdir().unwrap();
            let entropy = SeededEntropy::new(1);
            let data = DataDir::open(folder.path(), &entropy).unwrap();
            let memory = HistoryFiles::begin(&data, History::default(), &entropy).unwrap();
            let (failing, mut failed) = watch::channel(None);
            let refused = listen(memory, Arc::default(), failing, Duration::from_secs(1));
            for _ in 0..rejections {
                refused(NodeId(3), RefusedReason::Twin, "it runs");
                tokio::time::advance(Duration::from_secs(1)).await;
            }
            if rejections < 4 {
                refused(NodeId(3), RefusedReason::OldCopy, "it is old");
            }
            failed.changed().await.unwrap();
            assert_eq!(check_not_duplicate(&data).is_err(), is_clone);
            assert!(History::read(&data).unwrap().forgotten);
        }
    }
}
