//! The messages of the routing workload. Everything about a message follows from its number, so the checks need no history.

use std::ops::Range;

use fleetline_devices::{EventRow, endpoints};
use serde_json::json;

use crate::service_cluster::Cluster;

/// The endpoint that gets one output for each item of a message.
pub(super) const ITEMS: &str = "items";
/// The endpoint whose rule changes. It always matches messages of the kind 0, and sometimes those of the kind 1.
pub(super) const CHANGING: &str = "changing";
/// The endpoint that is deleted and recreated with its stream. It gets all messages.
pub(super) const RECREATED: &str = "recreated";
pub(super) const DEVICES: u64 = 7;
/// The size of the field `padding` of a refused message. Its dead letter can still hold it.
const PADDING_BYTES: usize = 30_000;
/// With this many copies of that field, an output exceeds its limit of 1 MiB.
const PADDING_COPIES: usize = 36;

/// The `select` of [`ITEMS`].
pub(super) fn items_select() -> String {
    let copies = (0..PADDING_COPIES).map(|copy| format!("$body.padding AS p{copy}"));
    format!("$body.n AS n, $item AS item, {}", copies.collect::<Vec<_>>().join(", "))
}

pub(super) fn device_of(number: u64) -> u64 {
    number % DEVICES
}

pub(super) fn kind_of(number: u64) -> u64 {
    number % 3
}

/// Whether a message has too large an output, which makes it a dead letter of [`ITEMS`].
pub(super) fn is_refused(number: u64) -> bool {
    number % 20 == 19
}

pub(super) fn items_of(number: u64) -> Range<u64> {
    0..1 + number % 2
}

/// Stores messages directly in their partitions. Other workloads test how devices get them there.
#[derive(Default)]
pub(super) struct Sender {
    /// The number of the next message.
    pub(super) sent: u64,
}

impl Sender {
    pub(super) fn send(&mut self, cluster: &Cluster, count: u64) {
        for number in self.sent..self.sent + count {
            let device = format!("d{}", device_of(number));
            let mut body = json!({ "n": number, "kind": kind_of(number), "items": items_of(number).collect::<Vec<_>>() });
            if is_refused(number) {
                body["padding"] = json!("x".repeat(PADDING_BYTES));
            }
            let partition = cluster.hub.partition_of(&device);
            let record = EventRow {
                device,
                time_ms: cluster.hub.now_ms(),
                body: body.to_string().into(),
                endpoints: endpoints::TELEMETRY,
                ..EventRow::default()
            };
            cluster.hub.store_records(partition, &[record]);
        }
        self.sent += count;
    }
}
