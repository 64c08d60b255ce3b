//! Compares a node's responses to its peers with the contents of its disk.

use std::sync::Arc;

use fleetline_env::memory::MemDisk;
use fleetline_peer::{MessageKind, pb};
use fleetline_raft_transport::{Lane, PeerHandler, PeerMessage, Replier};
use fleetline_types::{GroupId, LogId, NodeId};
use prost::Message;

use super::log::WatchedLog;
use crate::interceptor::Interceptor;
use crate::state::SimState;
use crate::transfer_traps::TransferTraps;

/// A wrapper that checks the driver's handler of peer requests.
pub(crate) struct WatchedPeers {
    pub(crate) inner: Arc<dyn PeerHandler>,
    pub(crate) log: Arc<WatchedLog>,
    pub(crate) interceptor: Arc<Interceptor>,
    pub(crate) traps: Arc<TransferTraps>,
    /// The stores of this process, which the traps strike.
    pub(crate) disk: MemDisk,
    pub(crate) state: Arc<SimState>,
}

impl PeerHandler for WatchedPeers {
    fn on_request(&self, from: NodeId, lane: Lane, message: PeerMessage, replier: Replier) {
        let kind = MessageKind::from_byte(message.kind);
        let Some(replier) = self.interceptor.intercept(from, kind, replier) else { return };
        if let Some(kind) = kind {
            self.traps.spring(kind, &self.disk, &self.state);
        }
        let replier = match kind {
            Some(MessageKind::Vote) => self.vote(&message, replier),
            Some(MessageKind::Append) => self.append(&message, replier),
            Some(kind @ (MessageKind::SnapshotChunk | MessageKind::SnapshotFinish)) => {
                self.transfer(kind, replier)
            }
            _ => replier,
        };
        self.inner.on_request(from, lane, message, replier);
    }

    fn on_peer_up(&self, node: NodeId) {
        self.inner.on_peer_up(node);
    }

    fn on_peer_down(&self, node: NodeId) {
        self.inner.on_peer_down(node);
    }
}

impl WatchedPeers {
    fn vote(&self, message: &PeerMessage, replier: Replier) -> Replier {
        let asked = pb::VoteRequest::decode(message.head.clone()).ok().and_then(|request| request.vote);
        let Some(asked) = asked else { return replier };
        let log = self.log.clone();
        let group = message.group;
        Replier::new(move |answer| {
            let given = pb::VoteResponse::decode(answer.head.clone());
            if given.is_ok_and(|given| given.granted && given.refused.is_empty()) {
                log.has_voted(group, asked.term, NodeId(asked.node));
            }
            replier.reply(answer);
        })
    }

    fn transfer(&self, kind: MessageKind, replier: Replier) -> Replier {
        let watch = self.log.watch.clone();
        Replier::new(move |answer| {
            let head = answer.head.clone();
            let refused = match kind {
                MessageKind::SnapshotChunk => {
                    pb::SnapshotChunkResponse::decode(head).map(|given| given.refused)
                }
                _ => pb::SnapshotFinishResponse::decode(head).map(|given| given.refused),
            };
            if let Some(reason) = refused.ok().filter(|reason| !reason.is_empty()) {
                watch.seen.lock().refused_transfer.get_or_insert(reason);
            }
            replier.reply(answer);
        })
    }

    fn append(&self, message: &PeerMessage, replier: Replier) -> Replier {
        let Ok(request) = pb::AppendRequest::decode(message.head.clone()) else { return replier };
        let log = self.log.clone();
        let group = message.group;
        if let Some(vote) = request.vote.filter(|_| log.is_alive()) {
            log.watch.record_leader(group, vote.term, NodeId(vote.node));
        }
        let Some(last) = request.entries.last().map(|entry| LogId::new(entry.term, entry.index)) else {
            return replier;
        };
        Replier::new(move |answer| {
            let given = pb::AppendResponse::decode(answer.head.clone());
            if given.is_ok_and(|given| given.outcome() == pb::append_response::Outcome::Success) {
                check_acknowledged_entry(&log, group, last);
            }
            replier.reply(answer);
        })
    }
}

fn check_acknowledged_entry(log: &WatchedLog, group: GroupId, last: LogId) {
    if log.is_alive() && !log.has_synced(group, last) {
        let node = log.node;
        log.watch.fail(format!(
            "P1: {node} says that it has entry {last} of group {group}, which isn't on its disk"
        ));
    }
}
