//! Tracks which peers are connected in either direction, with which incarnation, and when they last sent data.
//!
//! A connection registers after its handshake and deregisters when it ends. The handler is notified of a peer's first
//! connection and of its last disconnection.
//!
//! Invariants:
//! 1. A peer's up and down events alternate, and the handler receives them in order, because `telling` is held from
//!    the change until the call returns.
//! 2. All live connections of a peer have the same disk: a second process with the same node id and another
//!    disk is refused while the first is connected.
//! 3. A second process with a clone of the same disk is also refused while the first process is responsive.
//!
//! A frozen process keeps its connections open for a long time, so a peer counts as up only while it sends data. On
//! [`Lane::Control`], an idle side sends a keep-alive every [`Silence::pulse`].

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use fleetline_types::NodeId;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::handshake::{Refusal, refusal};
use super::incarnation::Incarnation;
use crate::{Lane, PeerHandler, RefusedReason};

/// The timing that distinguishes a silent peer from an idle peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Silence {
    /// The keep-alive interval of an idle side on the control lane.
    pub pulse: Duration,
    /// A peer that sends nothing for this long counts as down. It is several times `pulse`.
    pub limit: Duration,
}

pub(crate) struct Presence {
    handler: Arc<dyn PeerHandler>,
    silence: Silence,
    telling: Mutex<()>,
    peers: Mutex<BTreeMap<NodeId, Present>>,
}

struct Present {
    connections: usize,
    /// Those of them that are never silent.
    pulsing: usize,
    incarnation: Incarnation,
    heard: Arc<Heard>,
}

/// When something last came from a peer.
#[derive(Debug)]
pub(crate) struct Heard {
    origin: Instant,
    at_ms: AtomicU64,
}

impl Heard {
    fn new(origin: Instant) -> Heard {
        Heard { origin, at_ms: AtomicU64::new(0) }
    }

    /// Something came.
    pub(crate) fn touch(&self, now: Instant) {
        self.at_ms.fetch_max(now.duration_since(self.origin).as_millis() as u64, Ordering::Relaxed);
    }

    fn silent_for(&self) -> Duration {
        self.origin.elapsed().saturating_sub(Duration::from_millis(self.at_ms.load(Ordering::Relaxed)))
    }
}

impl Present {
    fn is_up(&self, limit: Duration) -> bool {
        self.pulsing == 0 || self.heard.silent_for() < limit
    }
}

impl Presence {
    pub(crate) fn new(handler: Arc<dyn PeerHandler>, silence: Silence) -> Presence {
        Presence { handler, silence, telling: Mutex::new(()), peers: Mutex::new(BTreeMap::new()) }
    }

    /// Refuses an incarnation while another process is connected as this node.
    pub(crate) fn check_rival(&self, node: NodeId, claimed: &str) -> Result<(), Refusal> {
        let peers = self.peers.lock();
        peers
            .get(&node)
            .map_or(Ok(()), |present| self.check_present(node, present, &Incarnation::parse(claimed)))
    }

    /// Counts a connection until the returned guard is dropped.
    ///
    /// # Errors
    /// If another process is connected as this node.
    pub(crate) fn join(self: &Arc<Self>, node: NodeId, lane: Lane, claimed: &str) -> Result<Joined, Refusal> {
        let incarnation = Incarnation::parse(claimed);
        let telling = self.telling.lock();
        let (first, heard) = {
            let mut peers = self.peers.lock();
            if let Some(present) = peers.get(&node) {
                self.check_present(node, present, &incarnation)?;
            }
            let present = peers.entry(node).or_insert_with(|| Present {
                connections: 0,
                pulsing: 0,
                incarnation: incarnation.clone(),
                heard: Arc::new(Heard::new(Instant::now())),
            });
            present.connections += 1;
            present.pulsing += usize::from(lane == Lane::Control);
            present.incarnation = incarnation;
            present.heard.touch(Instant::now());
            (present.connections == 1, present.heard.clone())
        };
        if first {
            self.handler.on_peer_up(node);
        }
        drop(telling);
        Ok(Joined { presence: self.clone(), node, lane, heard })
    }

    fn check_present(
        &self,
        node: NodeId,
        present: &Present,
        incarnation: &Incarnation,
    ) -> Result<(), Refusal> {
        let here = &present.incarnation;
        let calls = incarnation;
        if here.disk != calls.disk {
            let text = format!(
                "node {node} is connected with disk {:?}, and now connects with {:?}",
                here.disk, calls.disk
            );
            return Err(refusal(RefusedReason::DiskIncarnation, text));
        }
        if here.is_other_start(calls) && present.heard.silent_for() < self.silence.limit {
            let text = format!(
                "node {node} is already running, and a second process connects with a copy of its data directory"
            );
            return Err(refusal(RefusedReason::Twin, text));
        }
        Ok(())
    }

    /// Whether a peer is connected and has sent data recently.
    pub(crate) fn is_up(&self, node: NodeId) -> bool {
        self.peers.lock().get(&node).is_some_and(|present| present.is_up(self.silence.limit))
    }

    fn leave(&self, node: NodeId, lane: Lane) {
        let _telling = self.telling.lock();
        let last = {
            let mut peers = self.peers.lock();
            let Some(present) = peers.get_mut(&node) else { return };
            present.connections -= 1;
            present.pulsing -= usize::from(lane == Lane::Control);
            let last = present.connections == 0;
            if last {
                peers.remove(&node);
            }
            last
        };
        if last {
            self.handler.on_peer_down(node);
        }
    }
}

/// One counted connection.
pub(crate) struct Joined {
    presence: Arc<Presence>,
    node: NodeId,
    lane: Lane,
    heard: Arc<Heard>,
}

impl Joined {
    /// To be touched with whatever comes on the connection.
    pub(crate) fn heard(&self) -> Arc<Heard> {
        self.heard.clone()
    }
}

impl Drop for Joined {
    fn drop(&mut self) {
        self.presence.leave(self.node, self.lane);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{PeerMessage, Replier};

    const NODE: NodeId = NodeId(2);
    const SILENCE: Silence =
        Silence { pulse: Duration::from_millis(150), limit: Duration::from_millis(1000) };

    #[derive(Default)]
    struct Heard(Mutex<Vec<(&'static str, u64)>>);

    impl PeerHandler for Heard {
        fn on_request(&self, _: NodeId, _: Lane, _: PeerMessage, _: Replier) {}
        fn on_peer_up(&self, node: NodeId) {
            self.0.lock().push(("up", node.0));
        }
        fn on_peer_down(&self, node: NodeId) {
            self.0.lock().push(("down", node.0));
        }
    }

    fn presence(handler: Arc<Heard>) -> Arc<Presence> {
        Arc::new(Presence::new(handler, SILENCE))
    }

    fn refused(presence: &Arc<Presence>, claimed: &str) -> Option<RefusedReason> {
        presence.join(NODE, Lane::Control, claimed).err().map(|refusal| refusal.reason)
    }

    /// Only the first join and the last leave are told; another disk is refused meanwhile only.
    #[tokio::test(start_paused = true)]
    async fn first_and_last() {
        let heard = Arc::new(Heard::default());
        let presence = presence(heard.clone());
        let first = presence.join(NODE, Lane::Control, "a").ok().unwrap();
        let second = presence.join(NODE, Lane::Bulk, "a").ok().unwrap();
        assert_eq!(refused(&presence, "b"), Some(RefusedReason::DiskIncarnation));
        drop(first);
        assert!(presence.is_up(NODE));
        drop(second);
        assert!(!presence.is_up(NODE));
        let _third = presence.join(NODE, Lane::Control, "b").ok().unwrap();
        assert_eq!(*heard.0.lock(), [("up", 2), ("down", 2), ("up", 2)]);
    }

    /// A frozen process has standing connections and says nothing: it isn't up. A connection without keep-alives may
    /// just be idle.
    #[tokio::test(start_paused = true)]
    async fn silence_is_no_presence() {
        for (claimed, lane, up) in [("d/1/a", Lane::Control, false), ("d/1/a", Lane::Bulk, true)] {
            let presence = presence(Arc::default());
            let joined = presence.join(NODE, lane, claimed).ok().unwrap();
            tokio::time::advance(Duration::from_millis(900)).await;
            assert!(presence.is_up(NODE));
            tokio::time::advance(Duration::from_millis(200)).await;
            assert_eq!(presence.is_up(NODE), up, "{claimed}");
            joined.heard().touch(Instant::now());
            assert!(presence.is_up(NODE), "it is back");
        }
    }

    /// A second process on a copy of the folder waits until the first has gone or is silent.
    #[tokio::test(start_paused = true)]
    async fn copies_of_a_folder() {
        let presence = presence(Arc::default());
        let _lingers = presence.join(NODE, Lane::Control, "d/7/a").ok().unwrap();
        assert_eq!(refused(&presence, "d/7/b"), Some(RefusedReason::Twin));
        assert_eq!(refused(&presence, "d/8/b"), Some(RefusedReason::Twin));
        assert_eq!(refused(&presence, "d/7/a"), None);
        tokio::time::advance(Duration::from_millis(1100)).await;
        assert_eq!(refused(&presence, "d/8/b"), None);
        assert_eq!(refused(&presence, "d/7/a"), Some(RefusedReason::Twin));
    }
}
