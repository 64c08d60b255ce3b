//! Delivers routed messages to their endpoints.
//!
//! ```text
//! log ──► shared reader ──► selection (routes, twins) ──► follower ──► courier ──► scheduler ──► destination
//!                                                            ▲            │           ▲
//!                                                        checkpoint     parked ───────┘
//! ```
//!
//! The log is the queue. The leader of each partition runs one follower for each endpoint, and that follower stores only a
//! checkpoint. One reader serves all followers that are up to date, and a follower that is behind reads by itself.
//! Each kind of endpoint is a module of `endpoints`, and implements a trait of `destination`.
//!
//! Invariants:
//! 1. A checkpoint passes a record only after each of its outputs was delivered, parked or counted, or after retention deleted it.
//! 2. A destination that stores positions gets an output only after all earlier outputs are delivered, parked or counted.
//! 3. A follower holds no records while it waits for a failing endpoint.
//! 4. A sender's messages wait apart from the others only after the destination has refused one of them, or has accepted a
//!    message of another sender. A message is set aside only after a later message was accepted.
//! 5. All endpoints evaluate a record with the same routes (`route_versions`), the same twin and the same Sparkplug birth
//!    message (`sparkplug_births`), however late they read it.
//! 6. The result of a window is an output of its sender's first message in that window, and is recomputed from the log
//!    (`window_scan`). So windows have no stored state, and the other invariants hold for their results.
//!
//! Not here: the setting `routing`, and the evaluation of routes (`protocol/routes`).
#![deny(missing_docs)]

mod active_endpoint;
mod api;
mod cleanup;
mod courier;
mod destination;
mod discards;
mod documents;
mod endpoints;
mod failure;
mod follower;
mod guarded_write;
mod handover;
mod health_issues;
mod limit;
mod outbox;
mod outlet;
mod outputs;
mod owner;
mod owner_kind;
mod owner_name;
mod parked;
mod partitions;
mod pause;
mod progress;
mod readers;
mod records;
mod route_matching;
mod route_owner;
mod route_versions;
mod scheduler;
mod service;
mod shared_folder;
mod shared_reader;
mod source;
mod sparkplug_births;
#[cfg(test)]
mod testkit;
#[cfg(test)]
mod tests;
mod threads;
mod window_cache;
mod window_scan;

/// What another service needs to give its messages the retries, dead letters, commands and health issues of routes.
pub mod owners {
    pub use fleetline_routes::{Message, Origin, Output};

    pub use crate::courier::{Courier, Turn, Wait};
    pub use crate::destination::{Batch, Destination, Limits};
    pub use crate::failure::{Failure, Unfit};
    pub use crate::outbox::Outbox;
    pub use crate::outlet::Outlet;
    pub use crate::outputs::Outputs;
    pub use crate::owner::{Owner, SendersBefore};
    pub use crate::owner_kind::{OwnerKind, OwnerNames};
    pub use crate::parked::owner_access::ParkedMessages;
}

pub use destination::{DeliveryOptions, TopicPartitions};
pub use documents::DOCUMENTS;
pub use service::Delivery;
