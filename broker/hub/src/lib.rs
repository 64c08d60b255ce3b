//! The interfaces from a node's protocol front ends and services to the cluster, with the ingest and the device sessions that the
//! front ends share.
//!
//! ```text
//! front ends  mqtt, http, amqp, native ──┐
//!                                        ├──► Hub, DeviceHub, Cluster ──► broker/node ──► leaders
//! services    topics, realtime,       ───┘
//!             functions, console
//! ```
//!
//! | Module | Contents |
//! |---|---|
//! | [`stream`] | [`stream::Hub`]: partitions, consumer groups and cluster administration |
//! | [`named_streams`] | finding, creating and deleting named streams |
//! | [`devices`] | [`devices::hub::DeviceHub`]: the leaders of devices. Also open connections, rate limits and the ingest |
//! | [`cluster`] | [`cluster::Cluster`]: stored settings, and calls between the services of nodes |
//! | [`http`](mod@http) | the request type, the error type and the dispatcher for HTTP, and [`http::mount::HttpMount`] for services |
//! | [`provisioning`] | [`provisioning::Registrar`]: how front ends register devices |
//! | [`visible`], [`grid`] | which records readers see, and the hub's events in Event Grid's schema |
//! | [`alarm_events`] | the hub's events about alarms |
//! | [`amqp_event`] | a record as the AMQP message for Event Hubs consumers |
//! | [`search`] | queries across partitions |
//! | [`settings`], [`confirmed`] | a node's snapshot of the hub settings, and the reads that confirm it |
//! | [`session`], [`socket_io`] | a device's session and socket, for MQTT and AMQP |
//! | [`viewer`], [`twin_secrets`] | a record or a twin as a caller may see it |
//! | [`memory_pool`] | how much memory front ends and services may use |
//! | [`open_calls`] | the calls that a planned stop or leader transfer waits for |
//! | [`periodic`] | timers for background loops, which share their wake-ups |
//! | [`retry`] | the policy of retry loops |
//! | `memory` | an in-memory hub for tests (feature `testkit`) |
//!
//! Invariant: this crate has no durable state. Everything durable is behind the traits, which `broker/node` implements.
//!
//! This crate decodes no wire protocol, and doesn't decide who leads a partition. Authentication and authorization are in
//! `broker/access`.
#![deny(missing_docs)]

pub mod alarm_events;
pub mod amqp_event;
pub mod cluster;
pub mod confirmed;
pub mod devices;
pub mod edge_gateways;
pub mod grid;
pub mod http;
pub mod log_limit;
#[cfg(feature = "testkit")]
pub mod manual;
#[cfg(feature = "testkit")]
pub mod memory;
pub mod memory_pool;
pub mod named_streams;
pub mod open_calls;
pub mod outbound;
pub mod periodic;
pub mod provisioning;
pub mod retry;
pub mod search;
pub mod session;
pub mod settings;
pub mod socket_io;
pub mod stream;
pub mod traces;
pub mod twin_secrets;
pub mod viewer;
pub mod visible;
