//! AMQP 1.0: values, frames, performatives, messages, and the engine of one connection.
//!
//! The AMQP front end passes socket input to [`Engine`] and writes its output. The engine maintains the connection,
//! sessions and links according to the standard and within [`Limits`]. It reports attaches, deliveries, outcomes and
//! credit as [`Event`]s. It is always the server side, and never begins sessions or links. It uses no sockets and no
//! clock (the caller passes the time in milliseconds), and does not interpret addresses.
//!
//! ```text
//!  value, write ── types ↔ bytes          message ── sections ↔ bytes
//!       │                                     │
//!  performative, sasl, terminus, state     (payload of transfers: opaque to the engine)
//!       │
//!  engine ── connection: headers, SASL, open, close, silence
//!            session: windows, transfer numbers, deliveries of ours without an outcome
//!            link: attach, credit, deliveries that come in parts, detach
//! ```
//!
//! Invariants:
//! 1. Any bytes give events, an error to the peer and the end of the connection, session or link that
//!    it concerns, never a panic; what a length or a count claims is never allocated before it is there.
//! 2. A payload that comes in one frame is lent from the input; the engine copies only deliveries that
//!    come in parts, up to [`Limits::partial_bytes_max`] a connection.
//! 3. One link's error ends that link; one session's error ends that session.
//! 4. Each loop over what a peer has numbered (a range of deliveries) is bounded by what exists.
//!
//! Comments cite the standard where it applies ("2.6.7" is a section of part 2). Deliberately not supported:
//! transactions (the front end refuses a coordinator), resuming the deliveries of an interrupted link (the standard
//! lets a peer forget them), dynamic nodes, and TLS negotiated inside the protocol.
#![deny(missing_docs)]

pub mod condition;
mod engine;
mod error;
mod fields;
pub mod frame;
mod limits;
pub mod message;
pub mod performative;
pub mod sasl;
mod state;
pub mod terminus;
pub mod value;
mod write;

pub use engine::{
    Accept, Blocked, Engine, EngineOptions, Event, LinkId, OpenInfo, Receipt, Received, Refusal, Send, SentId,
};
pub use error::{DecodeError, Error, FrameError, Info};
pub use limits::Limits;
pub use state::{DeliveryState, Outcome, PeerOutcome};
pub use write::Writer;

#[cfg(test)]
extern crate self as fleetline_amqp;
#[cfg(test)]
#[path = "../tests/it/main.rs"]
mod integration;
