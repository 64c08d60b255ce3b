//! Bridges to other MQTT brokers, as the setting `mqtt-bridges` defines them.
//!
//! ```text
//! remote broker ─► connection ─► topic partitions                 acknowledged there after it is stored here
//! topic partitions ─► feed ─► exporter ─► link ─► connection      the cursor moves after the remote broker has acknowledged,
//!                                └─► parked messages              or after the message is parked
//! ```
//!
//! The leader of the home partition of a bridge's name runs the bridge.
//!
//! Invariants: a QoS 1 or QoS 2 message arrives at least once and in the order of its topic, even after an outage of either side,
//! as long as its source still has it. The retain flag is forwarded, so deleting a retained message works across the bridge.
//! A message that came over a bridge isn't sent back over it, except to make the retained values of the two brokers agree
//! (`retained_conflicts`, `forwarding::resync`).
//!
//! An export that fails is handled like a message of a route (`exporter`), with its topic as its sender. Only a message that the
//! remote broker keeps refusing can be overtaken by later messages of its topic.
//!
//! A broker that speaks only MQTT 3.1.1 is told by the customary bit that the hub is a bridge. A broker that doesn't know this bit
//! drops the retain flag and echoes the hub's messages, so a bridge to it is refused if its two directions overlap.

pub(crate) mod client_id_and_filters;
mod connection;
pub(crate) mod context;
pub(crate) mod cursors;
mod exporter;
mod feeds;
mod forwarding;
pub(crate) mod health;
pub(crate) mod import_writer;
mod inbound;
mod link;
mod loop_detection;
mod partial_packets;
mod replaced_values;
mod retained_conflicts;
mod retained_copies;
pub(crate) mod retained_deletions;
#[cfg(test)]
mod samples;
mod subscriptions;
pub(crate) mod supervisor;
#[cfg(test)]
mod tests;
