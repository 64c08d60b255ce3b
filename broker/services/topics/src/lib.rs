//! The MQTT broker of a node: topics, sessions and permissions for standard MQTT clients.
//!
//! ```text
//! publisher ─► ingest ─► log of the topic's partition ─► tail (one per node and partition) ─► mailbox ─► subscriber
//!                             │                                                                            ▲
//!                             └─ a subscriber that is behind reads the log itself ─────────────────────────┘
//! ```
//!
//! [`Topics`] is the service. It starts the [`Broker`] once the hub has topic partitions (`partition_creation`). A module imports
//! only modules of its own row and the rows below it:
//!
//! | Layer | Modules |
//! |---|---|
//! | HTTP routes | `http`, `http_subscribe`, `admin` |
//! | Wiring | `service`, `documents`, `cleanup`, `topic_rule_change`, `broker` |
//! | Consumers of the log | `shared_subscriptions`, `backlog`, `bridges`, `topic_streams` |
//! | Subscribers | `subscriptions`, `qos0`, `retained`, `delivery` |
//! | Stored state | [`sessions`], [`clients`], `topic_rules` |
//! | Foundations | `document_store`, `positions`, `batch_writer`, `rpc`, `limits`, `sys_counters`, `tasks`, [`wire`], `error` |
//!
//! Invariants:
//! 1. A message is in the log before it is acknowledged or delivered, unless it is a QoS 0 message that bypasses the log.
//! 2. After a subscription is acknowledged, it misses no message.
//! 3. A node holds no state that matters: a client that loses its node continues at another node, from its stored session.
//!
//! Not here: MQTT connections (`broker/frontends/mqtt`), and the matching of filters (`protocol/topics`).
#![deny(missing_docs)]

mod admin;
mod backlog;
mod batch_writer;
mod bridges;
mod broker;
mod cleanup;
pub mod clients;
mod control_characters;
mod declared;
mod delivery;
mod document_store;
mod documents;
mod error;
mod first_cursors;
mod http;
mod http_subscribe;
mod limits;
mod partition_creation;
mod positions;
mod qos0;
mod readers;
mod retained;
mod rpc;
mod service;
pub mod sessions;
mod shared_subscriptions;
mod subscriptions;
mod sys_counters;
mod tasks;
mod topic_rule_change;
mod topic_rules;
mod topic_streams;
pub mod wire;

/// The calls of a shared subscription's members.
pub mod shares {
    pub use crate::positions::PositionRow;
    pub use crate::shared_subscriptions::coordinator::{HEARTBEAT_INTERVAL, SharedSubscriptions};
    pub use crate::shared_subscriptions::rows::ShareCall;
}

pub use backlog::forbidden::report_forbidden;
pub use broker::Broker;
pub use delivery::mailbox::{Delivery, Mailbox, Matched};
pub use delivery::records::messages;
pub use delivery::tail::Subscriber;
pub use delivery::topic_index::Page;
pub use documents::DOCUMENTS;
pub use error::TopicsError;
pub use qos0::fast_path::{EarlierMessages, FastPath, PendingWakeups};
pub use retained::cursor::RetainedCursor;
pub use retained::quota::RetainedQuota;
pub use retained::reader::RetainedReader;
pub use service::{Topics, TopicsOptions};
pub use sessions::fencing::connection_key;
pub use sessions::takeover_backoff::TakeoverRow;
pub use subscriptions::{Joined, Subscriptions};
pub use sys_counters::{Counts, Traffic};
pub use topic_rules::placement::SETTING as RULES_SETTING;
pub use topic_rules::restore::rules_at;
