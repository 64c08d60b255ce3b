//! Finds the nodes that have a key's members or a connection.
//!
//! ```text
//!   a key          the leader of its partition knows which nodes have members (directory.rs), as far as
//!                  they have told it (interest.rs); what it doesn't know may be anywhere
//!   a connection   the node that its id names has it, or knows who has (relocated.rs);
//!                  when that has forgotten, or is gone, all nodes are asked
//! ```
//!
//! Code that sends to members or changes them asks here first. Requests of other nodes arrive through
//! `peer_handler.rs` at the functions that start with `on_`. Nothing here changes a membership (`presence.rs`).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use fleetline_hub::stream::HubError;
use fleetline_realtime_protocol::connection_id::ConnectionId;
use fleetline_types::{NodeId, PartitionId, Term};
use futures::StreamExt;
use futures::stream::FuturesUnordered;

use crate::clock::Clock;
use crate::key::Key;
use crate::key_directory::{Directory, Noted};
use crate::membership_expiry::ClosedIds;
use crate::peer_messages::{Adopt, Answer, Ask, Forget, InterestUpdate, Look, Targets};
use crate::peers::Peers;
use crate::registry::Registry;
use crate::relocated::Relocations;

/// This node's knowledge of where members are, and the calls that find out the rest.
pub(crate) struct Lookup {
    peers: Peers,
    registry: Arc<Registry>,
    clock: Clock,
    directory: Directory,
    adopted: Relocations,
    buried: ClosedIds,
}

impl Lookup {
    /// `expiry` is how long a node's registration lasts without a refresh.
    pub(crate) fn new(peers: Peers, registry: Arc<Registry>, clock: Clock, expiry: Duration) -> Lookup {
        let directory = Directory::new(registry.partitions(), expiry);
        Lookup {
            peers,
            registry,
            clock,
            directory,
            adopted: Relocations::default(),
            buried: ClosedIds::default(),
        }
    }

    /// Forgets disconnected nodes, and connections that closed long ago.
    pub(crate) fn forget_old(&self) {
        let alive = self.peers.alive();
        self.directory.keep_only(&alive);
        self.adopted.keep_only(&alive);
        self.buried.forget(self.clock.now_ms());
    }

    /// The number of keys that other nodes have registered here.
    pub(crate) fn directory_keys(&self) -> usize {
        self.directory.keys()
    }
}

/// Members of keys.
impl Lookup {
    /// As the leader of a partition in this term: whether a node may have members of a key.
    pub(crate) fn as_leader(&self, partition: PartitionId, term: Term) -> impl Fn(NodeId, &str) -> bool {
        let now = self.clock.now_ms();
        move |node, key| {
            if node == self.peers.me {
                Key::parse(key).is_some_and(|key| self.registry.has(&key))
            } else {
                self.directory.may_have(node, partition, term, key, now)
            }
        }
    }

    /// As the leader of the key's partition: the nodes that may have members, and all nodes that the leader knows.
    fn targets(&self, key: &Key) -> Option<(Vec<NodeId>, Vec<NodeId>)> {
        let partition = key.partition(self.registry.partitions());
        let may_have = self.as_leader(partition, self.peers.leads(partition)?);
        let alive = self.peers.alive();
        // A node that is left out may miss a change of groups. Having to register again tells it so (`group_repair.rs`).
        self.directory.keep_only_in(partition, &alive);
        Some((alive.iter().copied().filter(|node| may_have(*node, key.as_str())).collect(), alive))
    }

    /// Nodes that may have members of a key.
    pub(crate) async fn nodes_of(&self, key: &Key) -> BTreeSet<NodeId> {
        let (nodes, covered) = match self.peers.leader(key.partition(self.registry.partitions())).0 {
            Some(leader) if leader == self.peers.me => self.targets(key).unwrap_or_default(),
            Some(leader) if self.peers.alive().contains(&leader) => {
                let ask = Ask::Targets(Targets { key: key.as_str().to_owned() });
                match self.peers.call(leader, ask).await {
                    Ok(answer) if answer.is_done() => (
                        answer.nodes.into_iter().map(NodeId).collect(),
                        answer.covered.into_iter().map(NodeId).collect(),
                    ),
                    _ => Default::default(),
                }
            }
            _ => Default::default(),
        };
        // A node that the leader isn't connected to may have members.
        let unknown = self.peers.alive().into_iter().filter(|node| !covered.contains(node));
        nodes.iter().copied().chain(unknown).collect()
    }

    /// Whether a hub, user or group has a connection anywhere.
    pub(crate) async fn has_members(&self, key: &Key) -> Result<bool, HubError> {
        if self.registry.has(key) {
            return Ok(true);
        }
        let look = Look { key: key.as_str().to_owned(), ..Look::default() };
        Ok(self.find(self.nodes_of(key).await, look).await?.is_some())
    }

    /// Whether a user has a connection in a group, on any node.
    pub(crate) async fn is_in_group(&self, hub: &str, user: &str, group: &str) -> Result<bool, HubError> {
        let nodes = self.nodes_of(&Key::user(hub, user)).await;
        let hub = hub.to_owned();
        let user = user.to_owned();
        let group = group.to_owned();
        Ok(self.find(nodes, Look { hub, user, group, ..Look::default() }).await?.is_some())
    }

    /// Whether a key has no members, as far as this is known without asking other nodes.
    pub(crate) fn is_deserted(&self, key: &Key) -> bool {
        self.peers.is_alone() && !self.registry.has(key)
    }

    /// Handles a node's registration of its keys in a partition.
    pub(crate) fn on_interest(&self, from: NodeId, update: &InterestUpdate) -> Answer {
        let term = Term(update.term);
        if self.peers.leads(PartitionId(update.partition)) != Some(term) {
            return Answer::not_done(Answer::NOT_LEADER);
        }
        match self.directory.note(from, term, update, self.clock.now_ms()) {
            Noted::Done => Answer::done(),
            Noted::Again => Answer::not_done(Answer::AGAIN),
        }
    }

    /// Handles a node's notice that it now registers with another leader.
    pub(crate) fn on_forget(&self, from: NodeId, ask: &Forget) -> Answer {
        self.directory.forget(from, PartitionId(ask.partition));
        Answer::done()
    }

    /// Handles a query for the nodes with members of a key, in a partition that this node leads.
    pub(crate) fn on_targets(&self, ask: &Targets) -> Answer {
        let numbers = |nodes: Vec<NodeId>| nodes.into_iter().map(|node| node.0).collect();
        match Key::parse(&ask.key).and_then(|key| self.targets(&key)) {
            Some((nodes, covered)) => {
                Answer { nodes: numbers(nodes), covered: numbers(covered), ..Answer::done() }
            }
            None => Answer::not_done(Answer::NOT_LEADER),
        }
    }
}

/// Connections.
impl Lookup {
    /// The node that has a connection, found by asking.
    pub(crate) async fn node_of(&self, hub: &str, connection: &str) -> Result<Option<NodeId>, HubError> {
        if self.registry.connection_of(hub, connection).is_some() {
            return Ok(Some(self.peers.me));
        }
        if ConnectionId::parse(connection).is_err() {
            return Ok(None);
        }
        let others = self.peers.alive().into_iter().filter(|node| *node != self.peers.me);
        let hub = hub.to_owned();
        let connection = connection.to_owned();
        self.find(others, Look { hub, connection, ..Look::default() }).await
    }

    /// Whether a connection isn't there, as far as this is known without asking other nodes.
    pub(crate) fn is_gone(&self, hub: &str, connection: &str) -> bool {
        self.peers.is_alone() && self.registry.connection_of(hub, connection).is_none()
    }

    /// The node that has adopted a connection whose ID names this node.
    pub(crate) fn elsewhere(&self, connection: &str) -> Option<NodeId> {
        self.adopted.node_of(connection)
    }

    /// Whether a connection ID belongs to a closed connection or to another node, so that no connection may start with
    /// it.
    pub(crate) fn is_used_up(&self, connection: &str) -> bool {
        self.buried.has(connection) || self.elsewhere(connection).is_some()
    }

    /// Remembers that a connection has closed, so that its client isn't taken for a new client.
    pub(crate) fn bury(&self, connection: &ConnectionId) {
        self.buried.add(connection.as_str(), self.clock.now_ms());
    }

    /// The connections that have closed on this node.
    pub(crate) fn closed(&self) -> &ClosedIds {
        &self.buried
    }

    /// Tells the node that an ID names that the connection is here. Returns `false` if the connection is elsewhere or
    /// closed.
    pub(crate) async fn adopt(&self, connection: &ConnectionId) -> bool {
        let adopt = Adopt { connection: connection.to_string(), is_over: false };
        let is_known = matches!(self.tell_owner(connection, adopt).await, Some(answer) if answer.found);
        !is_known
    }

    /// Tells the node that the ID names, in the background, that a connection has left this node.
    pub(crate) fn on_left(self: &Arc<Self>, connection: &ConnectionId) {
        if connection.node() != self.peers.me {
            let lookup = self.clone();
            let connection = connection.clone();
            tokio::spawn(async move { lookup.disown(&connection).await });
        }
    }

    /// Tells the node that an id names that its connection isn't here any more.
    pub(crate) async fn disown(&self, connection: &ConnectionId) {
        // If this fails, messages for the connection keep coming here in vain until this node disconnects.
        let adopt = Adopt { connection: connection.to_string(), is_over: true };
        self.tell_owner(connection, adopt).await;
    }

    /// `None` if there is no other node to tell, or it doesn't answer. Senders then ask all nodes for the connection.
    async fn tell_owner(&self, connection: &ConnectionId, adopt: Adopt) -> Option<Answer> {
        let owner = connection.node();
        if owner == self.peers.me || !self.peers.alive().contains(&owner) {
            return None;
        }
        self.peers.call(owner, Ask::Adopt(adopt)).await.ok()
    }

    /// Handles another node's adoption of a connection. The answer says whether a third node has it or it is closed.
    pub(crate) fn on_adopt(&self, from: NodeId, adopt: &Adopt) -> Answer {
        if adopt.is_over {
            self.adopted.forget(&adopt.connection, from);
            return Answer::done();
        }
        let is_taken = self.registry.connection(&adopt.connection).is_some()
            || self.buried.has(&adopt.connection)
            || self.adopted.note(&adopt.connection, from).is_some();
        Answer::found(is_taken)
    }
}

impl Lookup {
    /// The first of these nodes that reports a match, without waiting for the others. Fails only if no node has a
    /// match and some node doesn't answer.
    async fn find(
        &self,
        nodes: impl IntoIterator<Item = NodeId>,
        look: Look,
    ) -> Result<Option<NodeId>, HubError> {
        let asks = nodes.into_iter().map(|node| {
            let look = look.clone();
            async move {
                let is_here = node == self.peers.me;
                let answer = if is_here {
                    Ok(self.on_look(&look))
                } else {
                    self.peers.call(node, Ask::Look(look)).await
                };
                (node, answer)
            }
        });
        let mut asks: FuturesUnordered<_> = asks.collect();
        let mut silent = None;
        while let Some((node, answer)) = asks.next().await {
            match answer {
                Ok(answer) if answer.found => return Ok(Some(node)),
                Ok(_) => {}
                Err(error) => silent = silent.or(Some(error)),
            }
        }
        silent.map_or(Ok(None), Err)
    }

    /// Handles a query whether this node has a key, a connection or a user.
    pub(crate) fn on_look(&self, look: &Look) -> Answer {
        if !look.connection.is_empty() {
            return Answer::found(self.registry.connection_of(&look.hub, &look.connection).is_some());
        }
        if !look.user.is_empty() {
            let group = Key::group(&look.hub, &look.group);
            let members = self.registry.members(&Key::user(&look.hub, &look.user));
            return Answer::found(members.is_some_and(|set| set.all().iter().any(|one| one.is_in(&group))));
        }
        Answer::found(Key::parse(&look.key).is_some_and(|key| self.registry.has(&key)))
    }
}
