//! Coalesces the heartbeats of all groups to one peer into one frame.
//!
//! Each group's leader has its own heartbeat timer. A heartbeat waits a few milliseconds for others to the same peer,
//! and one frame carries all their responses. A node that leads hundreds of idle groups therefore sends only a few
//! small frames per second to each peer.
//!
//! A heartbeat also confirms the leader for a linearizable read. Such a heartbeat waits only until the previous frame is answered.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use fleetline_peer::MessageKind;
use fleetline_peer::pb;
use fleetline_raft_transport::{Lane, PeerTransport, TransportError};
use fleetline_types::{GroupId, NodeId};
use futures::future::{BoxFuture, join, join_all};
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};

use crate::messages;

type Answer = Result<pb::AppendResponse, TransportError>;

/// A beat that waits to travel.
struct Beat {
    group: GroupId,
    append: pb::AppendRequest,
    answer: oneshot::Sender<Answer>,
}

/// Everything that leaves for one peer together.
#[derive(Default)]
struct Waiting {
    beats: Vec<Beat>,
    notices: Vec<BoxFuture<'static, ()>>,
    /// A read waits for one of the beats.
    has_read: bool,
    /// Ends the wait for company.
    hurry: Arc<Notify>,
}

#[derive(Default)]
struct Peers {
    /// The heartbeats that are being collected for each peer. An entry exists while a frame is scheduled.
    waiting: BTreeMap<NodeId, Waiting>,
    /// The peers that haven't answered since their last frame left.
    unanswered: BTreeSet<NodeId>,
}

impl Peers {
    fn hurry_reads(&self, peer: NodeId) {
        if let Some(waiting) = self.waiting.get(&peer)
            && waiting.has_read
            && !self.unanswered.contains(&peer)
        {
            waiting.hurry.notify_one();
        }
    }
}

/// Collects and sends the heartbeats of a node.
pub(crate) struct Heartbeats {
    transport: Arc<dyn PeerTransport>,
    linger: Duration,
    peers: Mutex<Peers>,
}

impl Heartbeats {
    /// `linger` is how long a beat waits for company; well below the heartbeat interval.
    pub(crate) fn new(transport: Arc<dyn PeerTransport>, linger: Duration) -> Arc<Heartbeats> {
        Arc::new(Heartbeats { transport, linger, peers: Mutex::default() })
    }

    /// Sends one group's beat to `peer` with those of other groups, and waits for its answer.
    pub(crate) async fn beat(
        self: &Arc<Self>,
        peer: NodeId,
        group: GroupId,
        append: pb::AppendRequest,
        has_read: bool,
    ) -> Answer {
        let (answer, receiver) = oneshot::channel();
        self.add(peer, |waiting| {
            // A frame has at most one heartbeat of a group, so this one replaces an older one.
            waiting.beats.retain(|beat| beat.group != group);
            waiting.beats.push(Beat { group, append, answer });
            waiting.has_read |= has_read;
        });
        receiver.await.unwrap_or(Err(TransportError::Broken(peer)))
    }

    /// Starts `notice` when the next beats leave for `peer`, so that both frames share a write and wake the peer once. They
    /// can't be one frame, because a peer ignores the beats in a frame that names quiescent groups.
    pub(crate) fn send_with_beats(self: &Arc<Self>, peer: NodeId, notice: BoxFuture<'static, ()>) {
        self.add(peer, |waiting| waiting.notices.push(notice));
    }

    fn add(self: &Arc<Self>, peer: NodeId, change: impl FnOnce(&mut Waiting)) {
        let mut peers = self.peers.lock();
        let is_first = !peers.waiting.contains_key(&peer);
        let waiting = peers.waiting.entry(peer).or_default();
        change(waiting);
        let hurry = is_first.then(|| waiting.hurry.clone());
        peers.hurry_reads(peer);
        drop(peers);
        if let Some(hurry) = hurry {
            tokio::spawn(self.clone().send_waiting(peer, hurry));
        }
    }

    /// Waits for company, then sends what has come together.
    async fn send_waiting(self: Arc<Self>, peer: NodeId, hurry: Arc<Notify>) {
        drop(tokio::time::timeout(self.linger, hurry.notified()).await);
        let Waiting { beats, notices, .. } = self.peers.lock().waiting.remove(&peer).unwrap_or_default();
        join(self.send_frame(peer, beats), join_all(notices)).await;
    }

    /// Sends the beats and hands out the answers.
    async fn send_frame(&self, peer: NodeId, beats: Vec<Beat>) {
        if beats.is_empty() {
            return;
        }
        let mut waiters = BTreeMap::new();
        let mut frame = pb::Heartbeats::default();
        for Beat { group, append, answer } in beats {
            frame.groups.push(pb::GroupAppend { group: group.0, append: Some(append) });
            waiters.insert(group, answer);
        }
        self.peers.lock().unanswered.insert(peer);
        match self.exchange(peer, &frame).await {
            Ok(response) => {
                let mut peers = self.peers.lock();
                peers.unanswered.remove(&peer);
                peers.hurry_reads(peer);
                drop(peers);
                for pb::GroupAppendResponse { group, append } in response.groups {
                    if let (Some(answer), Some(append)) = (waiters.remove(&GroupId(group)), append) {
                        // The waiter may have timed out.
                        drop(answer.send(Ok(append)));
                    }
                }
            }
            Err(error) => {
                for answer in waiters.into_values() {
                    drop(answer.send(Err(error.clone())));
                }
            }
        }
    }

    /// Sends a frame, and gives the answer.
    pub(crate) async fn exchange(
        &self,
        peer: NodeId,
        frame: &pb::Heartbeats,
    ) -> Result<pb::HeartbeatsResponse, TransportError> {
        let message = messages::head_message(GroupId::CONTROL, MessageKind::Heartbeats, frame);
        let answer = self.transport.send(peer, Lane::Control, message).await?.await?;
        messages::decode(&answer).map_err(|error| {
            tracing::warn!(%peer, %error, "heartbeat answer is malformed");
            TransportError::Broken(peer)
        })
    }

    /// Probes the peer's process: whether it answers an empty frame within `limit`. A peer that is about to stop
    /// sends a non-empty response.
    pub(crate) async fn probe(&self, peer: NodeId, limit: Duration) -> bool {
        let frame = pb::Heartbeats::default();
        let answer = tokio::time::timeout(limit, self.exchange(peer, &frame)).await;
        matches!(answer, Ok(Ok(answer)) if answer.groups.is_empty())
    }
}
