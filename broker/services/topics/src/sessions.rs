//! MQTT sessions. Each session is a document in the home partition of its client ID.
//!
//! ```text
//! CONNECT ─► Sessions::open     closes the previous owner, and makes the new connection the owner
//!         ─► Sessions::save     subscriptions, cursors and in-flight messages, if the connection is still the owner
//!         ─► Sessions::close    publishes the will, and starts the expiry interval
//! ```
//!
//! Invariants: a session has one connection at a time, because each write is a compare-and-set. It belongs to the login that
//! created it.
//!
//! A connection's number is the version that the document had when the connection began. That is a position in the partition's
//! log, so later connections have larger numbers, whatever the clocks say.

mod deduplication;
mod eviction;
pub(crate) mod expiry;
pub(crate) mod fencing;
pub(crate) mod lost_nodes;
pub(crate) mod open;
pub(crate) mod ownership;
pub(crate) mod rows;
mod save;
pub(crate) mod scopes;
pub(crate) mod store;
pub(crate) mod subscription_journal;
pub(crate) mod suspension;
pub(crate) mod takeover;
pub(crate) mod takeover_backoff;
#[cfg(test)]
mod tests;
mod wills;

pub use self::expiry::NEVER_EXPIRES;
pub use self::open::{OpenRequest, Opened};
pub(crate) use self::rows::StoredSession;
pub use self::rows::{InFlightRow, RetainedRow, ScopeRow, SessionRow, SubscriptionRow, WillRow, WithheldRow};
pub use self::store::{Session, Sessions};
pub use self::subscription_journal::Journal;
pub use self::suspension::follow_permissions;
pub use crate::positions::CursorRow;
