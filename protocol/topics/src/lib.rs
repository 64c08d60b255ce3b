//! The pure rules and formats of standard MQTT topics, as opposed to the IoT Hub topics of devices.
//!
//! - [`index`]: finds the filters that match a topic.
//! - [`matching`]: whether a filter matches a topic, or is covered by another filter.
//! - [`names`]: which topics the hub accepts, and which texts all clients accept.
//! - [`partitioning`]: the partition of a topic, and the partitions that a filter can match.
//! - [`rules`]: topic rules, which spread a tree with one prefix over the partitions.
//! - [`quota`]: the limits of retained messages, and how much of them a partition has used.
//! - [`backlog`]: the documents that keep waiting messages beyond retention, and their counters.
//! - [`message`]: a message as a record of a batch, and names of documents that belong to topics.
//! - [`stream_copy`]: where the copy of a message in a stream has its topic.
//!
//! Called by `broker/state/partition` (which retained messages an entry changes), `broker/services/topics` and `broker/frontends/mqtt`.
//! Topics and filters that come here are valid: `protocol/mqtt` has checked them.
//!
//! Not here: authorization, sessions and I/O.
#![deny(missing_docs)]

pub mod backlog;
pub mod index;
pub mod matching;
pub mod message;
pub mod names;
pub mod partitioning;
pub mod quota;
pub mod rules;
pub mod sparkplug;
pub mod stream_copy;

pub use message::Message;
