//! Connections of standard MQTT clients, for which the hub is a broker: every login that is not a device's.
//!
//! ```text
//! packets ─► inbound ─► log of the topic                     acknowledged when a majority of replicas has the message
//! mailbox, retained messages, shares, log ─► outbound ─► packets     as many as the client's window allows
//! ```
//!
//! `connect` creates a `connection`, `event_loop` and `packets` drive it, and `disconnect` ends it. Its parts are:
//!
//! | Part | Job |
//! |---|---|
//! | `client` | Who is connected, and what was negotiated |
//! | `keep_alive_and_expiry` | When the connection has to end |
//! | `open_session` | When the session has to be saved |
//! | `publisher` | Which way each published message takes |
//! | `subscriber` | Starting and ending subscriptions |
//! | `delivery` | Which message is sent to the client next |
//! | `sys_topics` | The periodic `$SYS` messages |
//!
//! Deliberately not met: after a node failure, a client may get QoS 1 messages again with new packet IDs (`[MQTT-4.4.0-1]`).

pub(crate) mod authentication;
mod client;
pub(crate) mod connect;
mod connect_refusals;
mod connection;
mod delivery;
mod disconnect;
pub(crate) mod event_loop;
mod gained_permissions;
mod inbound;
mod keep_alive_and_expiry;
mod limits;
mod open_session;
mod outbound;
mod packets;
mod pending_calls;
mod persistent_session;
mod publisher;
mod retained_backlog;
mod retained_quota;
mod revocation;
mod shared_subscriptions;
mod subscriber;
mod subscriptions;
mod sys_topics;
mod tls_records;
mod token_auth;
mod will;
mod withheld;
