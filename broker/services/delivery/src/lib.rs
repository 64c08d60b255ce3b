//! Delivers routed messages to their endpoints.
//!
//! ```text
//! log ──► follower ──► selection (routes, twins) ──► attempt ──► destination
//!            ▲                                          │            ▲
//!        checkpoint                                   parked ───► resend
//! ```
//!
//! The log is the queue. The leader of each partition runs one follower for each endpoint, and that follower stores only a
//! checkpoint. Each kind of endpoint is a module of `endpoints`, and implements a trait of `destination`.
//!
//! Invariants:
//! 1. A checkpoint passes a record only after each of its outputs was delivered or parked, or after retention deleted it.
//! 2. In one lane, an output is stored as parked before a later output is delivered. Only the search for a message that causes
//!    server errors deviates from this, and destinations that store positions never start that search.
//! 3. A follower holds no records while it waits for a failing endpoint.
//! 4. All endpoints evaluate a record with the same routes (`history`) and the same twin, however late they read it.
//!
//! Not here: the setting `routing`, and the evaluation of routes (`protocol/routes`).
#![deny(missing_docs)]

mod active;
mod api;
mod attempt;
mod cleanup;
mod destination;
mod documents;
mod endpoints;
mod failure;
mod follower;
mod gate;
mod history;
mod issues;
mod outlet;
mod parked;
mod partitions;
mod pause;
mod progress;
mod resend;
mod selection;
mod service;
mod source;
#[cfg(test)]
mod testkit;
#[cfg(test)]
mod tests;

pub use destination::{DeliveryOptions, TopicPartitions};
pub use documents::DOCUMENTS;
pub use service::Delivery;
