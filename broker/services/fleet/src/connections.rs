//! Tells method jobs which devices of a partition connect, from the events in its stream.
//!
//! Nothing is stored: a job that starts to listen checks its waiting devices once by itself.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use fleetline_batch::RecordView;
use fleetline_devices::DeviceKey;
use fleetline_hub::stream::{Hub, ReadFrom};
use fleetline_runtime::page::Page;
use fleetline_types::{Offset, PartitionId};

use crate::fleet::Fleet;

const READ_BYTES: u64 = 1 << 20;
const READ_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The identity that an event of the hub is about, and the event's `opType`.
pub(crate) fn subject(event: &RecordView) -> Option<(DeviceKey, &str)> {
    let property = |name: &str| {
        let (_, value) = event.property_slices().find(|(found, _)| *found == name.as_bytes())?;
        str::from_utf8(value).ok()
    };
    let key = DeviceKey::module(property("deviceId")?, property("moduleId").unwrap_or_default());
    Some((key, property("opType")?))
}

/// The connections in one partition.
pub(crate) struct Connections {
    hub: Arc<dyn Hub>,
    partition: PartitionId,
    next: Offset,
    /// The rest of the last page.
    connected: VecDeque<DeviceKey>,
}

impl Connections {
    /// Starts at the end of the partition's stream.
    pub(crate) async fn open(fleet: &Fleet, partition: PartitionId) -> Connections {
        let hub = fleet.cluster.hub();
        loop {
            match hub.resolve(partition, ReadFrom::Latest).await {
                Ok(next) => return Connections { hub, partition, next, connected: VecDeque::new() },
                Err(error) => tracing::debug!(%partition, %error, "the end of the stream is not known yet"),
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    /// The next identity that connects, or `None` if events are deleted or lost. Cancel safe.
    pub(crate) async fn next(&mut self) -> Option<DeviceKey> {
        while self.connected.is_empty() {
            let partition = self.partition;
            let page = match Page::read(&*self.hub, partition, self.next, READ_BYTES, READ_TIMEOUT).await {
                Ok(page) => page,
                Err(error) => {
                    tracing::debug!(%partition, %error, "reading connection events failed, and will be retried");
                    tokio::time::sleep(RETRY_DELAY).await;
                    continue;
                }
            };
            self.next = page.next;
            for event in page.events() {
                if let Some((key, "deviceConnected")) = subject(&event.view) {
                    self.connected.push_back(key);
                }
            }
            if page.skipped > 0 {
                return None;
            }
        }
        self.connected.pop_front()
    }
}
