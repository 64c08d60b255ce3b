//! A device or module on a connection: its session, its links, and its pending messages in both directions.
//!
//! ```text
//!  first attach ─► opening ─leader accepts─► open ─last link detached, or session over─► closed after its
//!                                                                                        last record is stored
//! ```
//!
//! Each of its nodes has a module: `telemetry`, `cloud_to_device`, `twin` and `methods`. The device decides which request is due, and
//! `device_sessions` performs it. A device has at most one request in flight to its leader.

mod cloud_to_device;
mod methods;
mod telemetry;
mod twin;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use fleetline_amqp::{LinkId, Receipt, SentId};
use fleetline_devices::{DeviceKey, SessionOpened, SubscriptionRow};
use fleetline_hub::devices::connections::{Link, Registered};
use fleetline_hub::devices::record_origin::Stamps;
use fleetline_hub::session::{self, DeviceSession};
use fleetline_iothub::topics::METHODS_FILTER;
use fleetline_types::PartitionId;
use tokio::sync::oneshot;

use super::REQUEST_BYTES_MAX;
use super::shared::Shared;
use crate::address::DeviceNode;
use crate::tokens::Auth;
use crate::wakers::Flag;
use cloud_to_device::Commands;
use methods::Methods;
pub(crate) use telemetry::{Progress, Telemetry};
use twin::{Twin, TwinRequest};

/// The maximum size of a telemetry delivery. SDKs expect four times the logical limit.
const TELEMETRY_BYTES_MAX: u64 = 1 << 20;
/// The maximum number of requests that wait for the leader. The links' credit windows normally keep the number lower.
const WORK_MAX: usize = 256;

/// A request to a device's leader. The settlement of a cloud-to-device message gets a response unless it was
/// pre-settled.
pub(crate) type Work = session::Work<TwinRequest, LinkChange, Option<SentId>>;
/// The result of such a request.
pub(crate) type WorkResult = session::Done<TwinRequest, LinkChange, Option<SentId>>;

/// A link of the device: its purpose, and whether the device receives on it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct DeviceLink {
    pub(crate) id: LinkId,
    pub(crate) node: DeviceNode,
    pub(crate) to_device: bool,
}

impl DeviceLink {
    /// Answers the link's attach.
    pub(crate) fn accept(self, shared: &mut Shared) {
        let limits = &shared.context.limits;
        let (telemetry, requests) = (limits.telemetry_window, limits.requests_window);
        match (self.node, self.to_device) {
            (DeviceNode::Events, false) => shared.accept_incoming(self.id, telemetry, TELEMETRY_BYTES_MAX),
            (_, false) => shared.accept_incoming(self.id, requests, REQUEST_BYTES_MAX),
            (DeviceNode::Commands, true) => shared.accept_outgoing(self.id, false, &[]),
            // All other messages are sent pre-settled.
            (_, true) => shared.accept_outgoing(self.id, true, &[]),
        }
    }
}

/// An attach or a detach that is confirmed once the device's leader has been notified.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LinkChange {
    Attach(DeviceLink),
    Detach(LinkId),
}

/// A device or module.
#[derive(Debug)]
pub(crate) struct Device {
    pub(crate) id: u64,
    pub(crate) partition: PartitionId,
    pub(crate) auth: Auth,
    pub(crate) registered: Registered,
    pub(crate) flag: Arc<Flag>,
    pub(crate) stamps: Stamps,
    pub(crate) is_open: bool,
    /// The device relies on another credential than the leader has recorded.
    pub(crate) has_new_credential: bool,
    /// The session is over, and the links stay attached until the reason is known.
    pub(crate) is_ending: bool,
    /// The session is over because another connection has opened a newer one.
    pub(crate) is_taken_over: bool,
    /// Links whose attach waits for the session.
    pub(crate) waiting: Vec<DeviceLink>,
    pub(crate) links: Vec<DeviceLink>,
    /// Links whose detach waits for the leader, or for the end of the session.
    pub(crate) detaching: Vec<LinkId>,
    /// The number of records that were passed to the ingest.
    pub(crate) sent: u64,
    /// The deliveries that are not stored yet, each with the number of its last record.
    acks: VecDeque<(u64, Receipt)>,
    session: DeviceSession<TwinRequest, LinkChange, Option<SentId>>,
    /// Set while a request is in flight. It resolves when that request ends.
    pub(crate) running: Option<oneshot::Receiver<()>>,
    /// Allocated at the first command.
    commands: Option<Box<Commands>>,
    twin: Twin,
    /// Allocated at the first method call.
    methods: Option<Box<Methods>>,
}

impl Device {
    pub(crate) fn new(
        id: u64,
        partition: PartitionId,
        auth: Auth,
        registered: Registered,
        flag: Arc<Flag>,
        stamps: Stamps,
    ) -> Device {
        Device {
            id,
            partition,
            auth,
            registered,
            flag,
            stamps,
            is_open: false,
            has_new_credential: false,
            is_ending: false,
            is_taken_over: false,
            waiting: Vec::new(),
            links: Vec::new(),
            detaching: Vec::new(),
            sent: 0,
            acks: VecDeque::new(),
            session: DeviceSession::default(),
            running: None,
            commands: None,
            twin: Twin::default(),
            methods: None,
        }
    }

    /// The session is open.
    pub(crate) fn opened(&mut self, opened: &SessionOpened, generation: String) {
        self.registered.link.opened(opened.session.epoch);
        self.stamps.generation = generation;
        self.session.desired.start(opened, false);
        self.is_open = true;
    }

    pub(crate) fn link(&self) -> &Arc<Link> {
        &self.registered.link
    }

    pub(crate) fn key(&self) -> &DeviceKey {
        &self.registered.link.key
    }

    /// The node of an attached link.
    pub(crate) fn node_of(&self, id: LinkId) -> Option<DeviceNode> {
        self.links.iter().find(|link| link.id == id).map(|link| link.node)
    }

    /// Sends the next message on a link. Returns whether it did.
    pub(crate) fn send_next(&mut self, shared: &mut Shared, link: LinkId) -> bool {
        let Some(node) = self.node_of(link) else { return false };
        if !self.has_message_for(node) {
            return false;
        }
        let mut tag = [0; 16];
        shared.hub().random(&mut tag);
        match node {
            DeviceNode::Commands => self.send_command(&mut shared.engine, link, tag),
            DeviceNode::Methods => self.send_call(&mut shared.engine, link, tag),
            DeviceNode::Twin => self.send_twin_message(&mut shared.engine, link, tag),
            DeviceNode::Events => false,
        }
    }

    /// Whether a message waits to be sent on the device's link for this node.
    fn has_message_for(&mut self, node: DeviceNode) -> bool {
        match node {
            DeviceNode::Commands => self.next_command().is_some(),
            DeviceNode::Methods => self.next_call().is_some(),
            DeviceNode::Twin => self.next_reply().is_some(),
            DeviceNode::Events => false,
        }
    }

    /// The link on which the device receives from a node.
    pub(crate) fn receiver(&self, node: DeviceNode) -> Option<LinkId> {
        self.links.iter().find(|link| link.to_device && link.node == node).map(|link| link.id)
    }

    /// Registers an attached link. Returns the link that it replaces.
    pub(crate) fn attached(&mut self, link: DeviceLink) -> Option<LinkId> {
        let former = if link.to_device { self.receiver(link.node) } else { None };
        if let Some(former) = former {
            self.detached(former);
        }
        self.links.reserve_exact(1);
        self.links.push(link);
        if link.to_device && link.node == DeviceNode::Commands {
            self.session.commands.want(true);
        }
        former
    }

    /// Tells the leader that the device listens for method calls on this link. Returns `false` if the queue is full.
    pub(crate) fn listen_for_methods(&mut self, link: DeviceLink) -> bool {
        let add = vec![SubscriptionRow { filter: METHODS_FILTER.to_owned(), qos: 0 }];
        self.push_work(Work::Subscribe { request: LinkChange::Attach(link), add, remove: Vec::new() })
    }

    /// The client detaches a link. Returns whether the answer has to wait for the leader.
    pub(crate) fn begin_detach(&mut self, id: LinkId) -> bool {
        let Some(link) = self.links.iter().find(|link| link.id == id) else { return false };
        let remove = match link.node {
            DeviceNode::Methods if link.to_device => Some(vec![METHODS_FILTER.to_owned()]),
            // This changes nothing, but it is done after the outcomes of the link's commands.
            DeviceNode::Commands => Some(Vec::new()),
            _ => None,
        };
        let ends_session = self.links.len() == 1;
        let work = |remove| Work::Subscribe { request: LinkChange::Detach(id), add: Vec::new(), remove };
        let waits = ends_session || remove.is_some_and(|remove| self.push_work(work(remove)));
        if waits {
            self.detaching.push(id);
        }
        waits
    }

    /// Whether something that the device has sent, or a method call that it has received, still waits for its answer.
    pub(crate) fn owes_answers(&self) -> bool {
        let has_replies = self.next_reply().is_some() && self.receiver(DeviceNode::Twin).is_some();
        !self.is_open
            || !self.acks.is_empty()
            || self.running.is_some()
            || self.session.waiting() > 0
            || has_replies
            || self.methods.iter().flat_map(|methods| methods.open.values()).any(|caller| !caller.is_closed())
    }

    /// A link is gone.
    pub(crate) fn detached(&mut self, id: LinkId) {
        self.waiting.retain(|waiting| waiting.id != id);
        let Some(at) = self.links.iter().position(|link| link.id == id) else { return };
        let link = self.links.swap_remove(at);
        match link.node {
            // A device that has crashed detaches nothing, but its next connection can take the session over.
            DeviceNode::Commands => self.release_commands(self.is_taken_over),
            DeviceNode::Twin if link.to_device => self.twin.detached(),
            DeviceNode::Methods if link.to_device => self.drop_methods(),
            _ => {}
        }
        self.acks.retain(|(_, receipt)| receipt.link != id);
    }

    pub(crate) fn has_links(&self) -> bool {
        !self.links.is_empty() || !self.waiting.is_empty()
    }

    // ---- requests to the leader

    /// Queues a request. Returns `false` if the queue is full.
    fn push_work(&mut self, work: Work) -> bool {
        let has_room = self.session.waiting() < WORK_MAX;
        if has_room {
            self.session.push(work);
        }
        has_room
    }

    /// The next request, if none is in flight. `credit` is that of the link for cloud-to-device messages.
    pub(crate) fn next_work(&mut self, credit: u32, deliveries_max: usize) -> Option<Work> {
        if !self.is_open || self.running.is_some() {
            return None;
        }
        let room = if self.next_command().is_none() {
            deliveries_max.saturating_sub(self.session.commands.held()).min(credit as usize)
        } else {
            0
        };
        let takes_changes = self.takes_changes();
        let work = self.session.next(room, takes_changes);
        if work.is_none() {
            self.session.give_back();
        }
        work
    }

    pub(crate) fn has_unsaved_outcomes(&self) -> bool {
        self.session.has_duties()
    }

    /// Takes the queued settlements, which must be stored before the session ends.
    pub(crate) fn take_unsaved_outcomes(&mut self) -> Vec<Work> {
        self.session.take_duties()
    }
}

/// Takes the first item, and frees the buffer of an empty queue. Most devices are idle most of the time.
fn pop_and_free<T>(queue: &mut VecDeque<T>) -> Option<T> {
    let first = queue.pop_front();
    if queue.is_empty() {
        *queue = VecDeque::new();
    }
    first
}

/// Removes an entry, and frees the node that an empty map would keep.
fn remove_and_free<K: Ord, V>(map: &mut BTreeMap<K, V>, key: &K) -> Option<V> {
    let value = map.remove(key);
    if map.is_empty() {
        *map = BTreeMap::new();
    }
    value
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A multiplexed device has 4 KiB of memory in all, and the allocator rounds a larger size up to 512 bytes.
    #[test]
    fn a_device_is_small() {
        assert!(size_of::<Device>() <= 448, "{} bytes", size_of::<Device>());
    }
}
