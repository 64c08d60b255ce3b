//! Detaches the links of devices, and closes their sessions.
//!
//! A network failure can end all multiplexed connections of a node at once. A request for each of their devices would take the
//! node's memory and CPU time, and most would time out. So the devices of an ended connection wait in queues, and each queue closes
//! one session at a time. A waiting device has no request and no timeout, and stays registered.
//!
//! Partitions don't share a queue, so a partition without a leader doesn't delay the others.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use fleetline_amqp::{Error, LinkId, condition};
use fleetline_devices::DisconnectReason;
use fleetline_hub::devices::hub::DeviceHub;
use fleetline_hub::session::{self, Ending};
use fleetline_types::PartitionId;
use futures::FutureExt;

use super::DeviceSessions;
use crate::links::device::Device;
use crate::links::shared::Shared;
use crate::links::{Done, Nodes};

/// The queues of an ended connection. The number is rounded up to a multiple of the number of partitions.
const QUEUES: u32 = 32;

type Queue = VecDeque<Box<Device>>;

impl DeviceSessions {
    /// The client has detached a link. Makes the response wait for the leader, if that is necessary.
    pub(crate) fn begin_detach(&mut self, shared: &mut Shared, id: u64, link: LinkId) {
        if self.by_id.get_mut(&id).is_some_and(|device| device.begin_detach(link)) {
            shared.requests.begin(link);
        }
    }

    /// A link is about to end with an error. If it is the device's last link, that error ends the session.
    pub(crate) fn on_link_failed(&self, id: u64) {
        if let Some(device) = self.by_id.get(&id)
            && device.links.len() + device.waiting.len() == 1
        {
            device.link().ends_because(DisconnectReason::ProtocolError);
        }
    }

    /// A link has ended. The device's session is closed with its last link.
    pub(crate) fn on_detached(&mut self, shared: &mut Shared, id: u64, link: LinkId) {
        if let Some(device) = self.by_id.get_mut(&id) {
            device.detached(link);
        }
        self.close_if_idle(shared, id, DisconnectReason::ClientDisconnect);
    }

    /// Ends one link of a device with an error.
    pub(super) fn detach_link(
        &mut self,
        shared: &mut Shared,
        nodes: &mut Nodes,
        id: u64,
        link: LinkId,
        error: &Error,
    ) {
        shared.detach(link, error);
        self.on_link_failed(id);
        nodes.remove(&link);
        self.on_detached(shared, id, link);
        shared.send_queue.unblock();
    }

    /// Ends all links of a device with an error, and closes its session.
    pub(crate) fn disconnect(
        &mut self,
        shared: &mut Shared,
        nodes: &mut Nodes,
        id: u64,
        error: &Error,
        reason: DisconnectReason,
    ) {
        let Some(device) = self.by_id.get_mut(&id) else { return };
        // A session that is still opening is closed later.
        device.link().ends_because(reason);
        device.is_taken_over = error.condition == condition::LINK_CREATION_CONFLICT;
        let attached = device.links.iter().map(|link| link.id);
        let waiting = device.waiting.iter().map(|waiting| waiting.id);
        let links: Vec<LinkId> = attached.chain(waiting).collect();
        for link in links {
            device.detached(link);
            nodes.remove(&link);
            shared.engine.detach(link, Some(error));
        }
        shared.send_queue.unblock();
        self.close_if_idle(shared, id, reason);
    }

    /// Closes a device that has no links.
    pub(super) fn close_if_idle(&mut self, shared: &mut Shared, id: u64, reason: DisconnectReason) {
        if self.by_id.get(&id).is_none_or(|device| device.has_links() || !device.is_open) {
            return;
        }
        let Some(device) = self.remove(id) else { return };
        device.link().ends_because(reason);
        close_in_order(shared, Queue::from([device]));
    }

    pub(super) fn remove(&mut self, id: u64) -> Option<Box<Device>> {
        let device = self.by_id.remove(&id)?;
        if self.by_key.get(device.key()) == Some(&id) {
            self.by_key.remove(device.key());
        }
        Some(device)
    }

    /// Closes the devices of a connection that has ended. `may_be_crash` says that neither side has planned the end.
    pub(crate) fn close_all(&mut self, shared: &mut Shared, may_be_crash: bool) {
        self.connection_ended.send_replace(true);
        self.telemetry.drop_parked();
        let reason = *shared.end_reason.get_or_insert(DisconnectReason::ConnectionLost);
        let mut open = Vec::new();
        for (id, device) in &mut self.by_id {
            // A device that is opening is closed when it is open, or abandoned if that takes long.
            device.waiting.clear();
            if device.is_open {
                open.push(*id);
            }
        }
        let per_partition = u64::from(QUEUES.div_ceil(shared.hub().partitions().max(1)));
        let mut queues: BTreeMap<(PartitionId, u64), Queue> = BTreeMap::new();
        for id in open {
            let Some(mut device) = self.remove(id) else { continue };
            device.link().ends_because(reason);
            device.release_commands(may_be_crash);
            if device.has_unsaved_outcomes() {
                // Its settlements would be lost if it reconnected while it waits.
                close_in_order(shared, Queue::from([device]));
            } else {
                queues.entry((device.partition, id % per_partition)).or_default().push_back(device);
            }
        }
        for queue in queues.into_values() {
            close_in_order(shared, queue);
        }
    }
}

fn close_in_order(shared: &mut Shared, mut queue: Queue) {
    for device in &mut queue {
        device.drop_methods();
        device.link().refuse_methods();
    }
    let hub = shared.hub().clone();
    shared.requests.must_finish.push(Box::pin(async move {
        let mut detaching: Vec<LinkId> = Vec::new();
        while let Some(mut device) = queue.pop_front() {
            close(hub.clone(), &mut device).await;
            detaching.append(&mut device.detaching);
        }
        Done::CleanedUp(detaching)
    }));
}

/// Stores a device's settlements, and then ends its session after its last record.
async fn close(hub: Arc<dyn DeviceHub>, device: &mut Device) {
    let ending = Ending {
        // An error also means that it has ended.
        running: device.running.take().map(|running| running.map(drop).boxed()),
        duties: device.take_unsaved_outcomes(),
        sent: device.sent,
        graceful: true,
    };
    let link = device.link().clone();
    session::close(hub, device.partition, &link, ending).await;
}
