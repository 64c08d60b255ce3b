//! The building blocks that every service of a node shares.
//!
//! | Module | Use it to |
//! |---|---|
//! | [`service`] | have the node start, mount and stop a service |
//! | [`leader`] | run a task while this node leads a partition |
//! | [`open_calls`] | have a planned stop or leader transfer wait for a call and its result |
//! | [`follower`] | process a partition's records at least once, from a stored [`cursor`] |
//! | [`read_interval`] | read new records on a timer, while the log still has them in memory |
//! | [`commit`] | store the changes that records cause in the same log entry as the follower's checkpoint |
//! | [`readers`] | declare the hub's own readers, whose [`holds`] make retention by time wait |
//! | [`losses`] | store the records that such a reader has missed, until an operator acknowledges them |
//! | [`discards`] | refuse a change that would discard data, unless its request confirms that |
//! | [`lag`] | measure how far a reader is behind |
//! | [`documents`] | keep small replicated values, with compare-and-set |
//! | [`consumer_groups`] | list, reset and delete the consumer groups of applications |
//! | [`rpc`] | call the same service on other nodes |
//! | [`retry`] | repeat a failed request, with backoff and a deadline |
//! | [`settings`] | follow a hub setting |
//! | [`resources`] | offer a section of the hub file, whose entries [`ownership`] tracks |
//! | [`scheme`] | write links with the scheme that an HTTP client has used |
//! | [`health`] | report a health issue, or work that keeps failing |
//! | [`audit`] | read the replicated audit log |
//! | [`outbound`] | call systems outside the hub |
//! | [`trouble`] | read the refused logins and abnormal disconnects of all nodes |
//! | [`visible_start`] | learn where the deleted records of a Kafka topic or an event hub end |
//!
//! Everything here is written against the traits of `fleetline_hub`, so it runs unchanged on a real node and on the
//! in-memory hub. Only [`ownership`], [`audit`], [`consumer_groups`], [`losses`] and [`visible_start`] define stored formats:
//! each service names its own with a [`Codec`].
//!
//! Not here: authorization (`fleetline_access`), and the logic of any service.
#![deny(missing_docs)]

// The tests include the example, which uses this crate by its name.
#[cfg(test)]
extern crate self as fleetline_runtime;

pub mod audit;
pub mod codec;
pub mod commit;
pub mod consumer_groups;
pub mod cursor;
pub mod discards;
pub mod documents;
pub mod follower;
pub mod health;
pub mod holds;
pub mod lag;
pub mod leader;
pub mod losses;
pub mod outbound;
pub mod ownership;
pub mod page;
pub mod read_interval;
pub mod readers;
pub mod resources;
pub mod retry;
pub mod rpc;
pub mod save_schedule;
pub mod scheme;
pub mod service;
pub mod settings;
#[cfg(test)]
mod tests;
pub mod trouble;
pub mod visible_start;

pub use codec::Codec;
pub use documents::Table;
pub use fleetline_hub::open_calls;
pub use service::{Service, ServiceMetrics, Services};
