//! Tells the services of a partition's leader which identities begin to listen for direct methods.
//!
//! Nothing is stored, and a change of leader can lose an announcement. So a receiver also checks its devices from time to time.

use std::collections::BTreeMap;

use fleetline_devices::DeviceKey;
use fleetline_types::PartitionId;
use parking_lot::Mutex;
use tokio::sync::broadcast;

/// How far a receiver can fall behind before it misses announcements.
const WAITING_MAX: usize = 4096;

/// The announcements of one node. A partition without a receiver costs nothing.
#[derive(Debug, Default)]
pub struct Callable(Mutex<BTreeMap<PartitionId, broadcast::Sender<DeviceKey>>>);

impl Callable {
    /// Receives the partition's announcements from now on.
    pub fn subscribe(&self, partition: PartitionId) -> broadcast::Receiver<DeviceKey> {
        self.0.lock().entry(partition).or_insert_with(|| broadcast::Sender::new(WAITING_MAX)).subscribe()
    }

    /// Announces an identity to the partition's receivers.
    pub fn announce(&self, partition: PartitionId, key: DeviceKey) {
        let mut senders = self.0.lock();
        if senders.get(&partition).is_some_and(|sender| sender.send(key).is_err()) {
            senders.remove(&partition);
        }
    }
}
