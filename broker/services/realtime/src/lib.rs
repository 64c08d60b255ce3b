//! SignalR hubs, compatible with Azure SignalR Service in serverless and default mode. Connected clients get messages
//! by hub, user, group or connection.
//!
//! ```text
//!   clients ───► http ───────► connection (one task each) ──► events: functions, upstreams
//!   back ends ─► http/rest ──► publish ──► directory of the key ──► nodes with members
//!   bridge ──────────────────────┘                                     │
//!                                               outboxes ◄── fanout ◄──┘
//! ```
//!
//! A node constructs one [`Realtime`] and runs it as a service. It calls the same service on other nodes
//! (`peer_messages`).
//!
//! The modules form layers. Each uses only the layers below it:
//!
//! ```text
//!   http                                              routes for clients and back ends
//!   service                                           the API for this node; constructs the parts
//!   peer_handler                                      the API for other nodes
//!   clients, invoke, bridge                           operations across all nodes
//!   connection                                        a client's session, one task each
//!   app_servers                                       default mode: server connections and tunnels
//!   groups, group_listing, group_repair               groups across all nodes
//!   publish, presence                                 routing of messages; joins and leaves
//!   lookup, interest, fanout, peer_backlog, events    finding members, and delivering to them
//!   registry, directory, peers                        local members, remote members, calls
//!   member, command, peer_messages, settings, tokens  shared types
//! ```
//!
//! Invariants:
//! 1. A message is framed once per protocol, and shared by all sockets of a node. A node with a member gets it once.
//! 2. No client can make another client wait: outboxes have limits, and a client that doesn't read is dropped
//!    (`client_queue.rs`).
//! 3. The commands of one publishing node for one key reach each member in order, and at most once.
//! 4. Once a client knows that its connection is open, or a group change has returned, later messages reach the member
//!    (`key_registration.rs`, `key_directory.rs`).
//! 5. Members on healthy nodes don't wait for a silent node (`peer_backlog.rs`).
//! 6. No node has all the state. A member is known where its socket is, and the leader of a key's partition knows
//!    which nodes have members of that key.
//! 7. A connection ends when its access key, its address or its user's session is revoked (`revocation.rs`).
//!
//! Not here: the protocol's encoding (`fleetline-signalr`), and TLS and listeners (`fleetline-gateway`). The only
//! durable state is the modes of hubs, the groups of users and the checkpoints of bridges.
#![deny(missing_docs)]

mod app_servers;
mod bridge;
mod bridge_rule;
mod client_events;
mod client_queue;
mod clients;
mod clock;
mod command;
mod connection;
mod console_hub;
mod dedup;
mod documents;
mod fanout;
mod framed_message;
mod group_listing;
mod group_repair;
mod groups;
mod http;
mod invoke;
mod key;
mod key_directory;
mod key_registration;
mod limits;
mod log;
mod lookup;
mod mailbox;
mod member;
mod membership_expiry;
mod peer_backlog;
mod peer_handler;
mod peer_messages;
mod peers;
mod pending_invocations;
mod presence;
mod publish;
mod queue_budget;
mod registry;
mod relocated;
mod revocation;
mod service;
mod settings;
mod stats;
#[cfg(test)]
mod testkit;
mod tokens;
mod tunnel;
mod upstream;
mod user_groups;
mod websocket_frame;

pub use client_events::{ClientEvent, ClientEventKind, ClientEvents, EventAnswer};
pub use console_hub::CONSOLE_HUB;
pub use documents::DOCUMENTS;
pub use fleetline_realtime_protocol::Encoded;
pub use groups::{GroupAction, GroupError};
pub use invoke::InvokeError;
pub use key::Destination;
pub use limits::{RealtimeLimits, RealtimeOptions};
pub use publish::PublishError;
pub use service::Realtime;
pub use settings::{HubOptions, SETTING};
pub use stats::RealtimeStats;

#[cfg(test)]
extern crate self as fleetline_realtime;
#[cfg(test)]
#[path = "../tests/realtime/main.rs"]
mod integration;
