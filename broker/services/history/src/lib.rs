//! The history of one device or MQTT topic: its retained records in a time range, over REST.
//!
//! ```text
//! query ──► a node with a replica ──► index: which batches ──► reader: their records ──► readings ──► rows or steps ──► JSON or CSV
//! ```
//!
//! Every replica builds its own index in the background. The index only saves reads: each record is checked, and ranges without
//! an index are scanned. So nothing here is replicated or backed up.
//!
//! Invariant: a response has the same rows with and without the index.
//!
//! Not here: queries across devices, and any storage of records besides the log.
#![deny(missing_docs)]

mod aggregates;
mod csv;
mod downsampling;
mod execute;
mod extract;
mod index;
mod limits;
mod listing;
mod options;
mod order;
mod query;
mod reader;
mod replicas;
mod rows;
mod service;
mod subject;
mod table;
#[cfg(test)]
mod tests;
mod time_zone;

pub use replicas::{Replica, Replicas};
pub use service::{History, HistoryParts, TopicPartitions};
