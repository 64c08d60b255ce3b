//! Backlogs: the QoS 1 and 2 messages that wait for a session or a shared subscription, and that the log no longer has.
//!
//! ```text
//! retention is due ─► keep     copies the waiting messages into documents, and lists them in each waiter's queue
//!                  ─► trim     only after that has succeeded
//! a reader finds its offset deleted ─► store    gives it the messages of its queue, and then it continues in the log
//! every few seconds ─► review  deletes unneeded messages, and finds the health issues
//! every minute ─► forecast warns of limits that the messages in the log would reach
//!              ─► missed   finds the offline sessions whose messages were deleted without a copy
//! ```
//!
//! A copy keeps its offset, so cursors, packet IDs and the order of delivery don't depend on where a message is stored. Copies
//! and queues are documents of the message's own partition, so replication, snapshots and backups keep them in step with its log.
//! That can be a device partition (`telemetry`). Publishing and live delivery do nothing for backlogs.
//!
//! Invariants:
//! 1. A copy is written before a queue lists it, and a queue is written before the trim.
//! 2. A copy is deleted only if it was before the log's start when the search for queues that list it began. `save_before_retention` handles only
//!    later offsets, so the two need no lock, not even between an old and a new leader.
//! 3. The stored state of a waiter is never ahead of its client. So it lists at least the messages that the client needs, and the
//!    reader still checks each message's filters, permissions and expiry.
//!
//! Not here: the cursors of bridges and of `topic-streams`.

pub(crate) mod count;
pub(crate) mod forbidden;
pub(crate) mod limit_warnings;
mod matcher;
mod missed;
pub(crate) mod rows;
#[cfg(test)]
mod samples;
pub(crate) mod save_before_retention;
mod scan;
pub(crate) mod store;
pub(crate) mod telemetry;
#[cfg(test)]
mod tests;
pub(crate) mod trim;
pub(crate) mod waiter;
