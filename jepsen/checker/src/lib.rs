//! History checkers: did the cluster keep its promises?
//!
//! A *history* is what clients saw from outside: every operation with the time it was invoked, the
//! time it completed, and what it answered. The simulator and the runs against real processes
//! record one with a [`Recorder`]; nothing else here knows how it came about. [`check_all`] runs what fits:
//!
//! - [`check_stream`]: the log of each partition (promises P1 to P5 and P7).
//! - [`check_checkpoints`]: a checkpoint is a linearizable register that only grows (P8).
//! - [`check_ownership`]: one valid owner of a partition in a consumer group at a time (P8).
//! - [`check_registers`]: twins, identities and other objects are linearizable (P9, P10).
//! - [`check_sessions`]: one live session a device, and none without permissions (P11, P12).
//! - [`check_commands`]: a command ends once, and is delivered until then (P13).
//! - [`check_methods`]: a call reaches its device once at the most, and gets its own answer (P14).
//! - [`check_functions`]: a function counts every record once (P15).
//! - [`check_topics`]: published messages reach all subscribers (P6, P22, P23, P25).
//! - [`check_availability`]: how long nothing was acknowledged (P17).
//!
//! The binary `fleetline-checker` does the same for a file; `docs/contributing/history-format.md` describes it.
//! For runs whose history is too long to keep, [`streaming`] checks a partition while it is written.
//! [`operations`] checks availability, health, revocations, copies and connected devices on what a campaign's probes have observed.
//! [`groups`] accounts for every record that a consumer group is owed.
//!
//! Invariants:
//! 1. A checker never answers [`Verdict::Valid`] for a history in which it could not look at what it
//!    promises to check: that is [`Verdict::Unknown`] or [`Verdict::Vacuous`], and counts as failure.
//! 2. Every check of a history sorts and scans: O(n log n) time, and at most about 200 bytes of memory an operation. The
//!    one exception is an object without a witness of its order, which needs a search with a budget.
//! 3. The same history gives the same verdict, byte for byte: ties are broken by the order of recording.
//!
//! A million operations take from 0.1 s (availability) to 0.45 s (streams) on one core of a small server, and an
//! object that needs a search 0.3 s with five conditional changes open at a time: `examples/measure.rs`.
//!
//! All clients of one history must share one monotonic clock; real-time checks rest on that.
//!
//! Not here: clients and faults.
#![deny(missing_docs)]

mod availability;
mod checkpoint;
mod command;
mod function;
pub mod groups;
mod history;
mod json_lines;
mod method;
pub mod operations;
mod ownership;
mod recorder;
mod register;
mod report;
mod session;
mod sort;
mod stream;
pub mod streaming;
mod topic;
mod verdict;

pub use availability::{
    Availability, AvailabilityRules, Gap, Recovery, check_availability, longest_gaps, measure_availability,
};
pub use checkpoint::{CheckpointRules, check_checkpoints, checkpoint_violations};
pub use command::{CommandRules, check_commands, command_violations};
pub use function::{FunctionRules, check_functions, function_violations};
pub use history::{Ended, History, Kind, Outcome, Record, hash_bytes};
pub use json_lines::{HistoryError, read_line, write_line};
pub use method::{MethodRules, check_methods, method_violations};
pub use ownership::{OwnershipRules, check_ownership, ownership_violations};
pub use recorder::Recorder;
pub use register::{RegisterRules, check_registers, register_violations};
pub use report::{Report, check_all};
pub use session::{SessionRules, check_sessions, session_violations};
pub use stream::{StreamRules, check_stream, stream_violations};
pub use topic::{TopicRules, check_topics, topic_violations};
pub use verdict::{Verdict, Violation, ViolationKind};
