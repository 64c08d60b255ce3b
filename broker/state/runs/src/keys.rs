//! The keys of the rows of runs. The first byte selects the table.
//!
//! ```text
//! 1                                           → EngineRow
//! 2  | workflow                               → WorkflowRow
//! 3  | hash                                   → the plan's content (prost bytes)
//! 4  | hash                                   → the number of the plan's users (prost uint64)
//! 5  | !run                                   → RunHead
//! 6  | run | turn u64                         → TurnRow
//! 7  | due time u64 | run                     → nothing
//! 8  | name(workflow) | status u8 | !run      → nothing
//! 9  | name(device) | !run                    → nothing
//! 10 | name(workflow) | succeeded u8 | end number u64 | run → nothing
//! 11 | name(workflow) | key                   → RunId
//!
//! run = start time u48 | random u64 | partition u32      name(text) = text | 0xff
//! ```
//!
//! Numbers are big-endian. `!run` has all bits inverted, so that the newest run comes first. UTF-8 never contains 0xff.

use fleetline_state::StateError;

use crate::id::RunId;
use crate::request::Due;
use crate::rows::{RunHead, RunStatus, malformed};

pub(crate) const ENGINE: u8 = 1;
pub(crate) const WORKFLOW: u8 = 2;
pub(crate) const PLAN: u8 = 3;
pub(crate) const PLAN_USERS: u8 = 4;
pub(crate) const HEAD: u8 = 5;
pub(crate) const TURN: u8 = 6;
pub(crate) const DUE: u8 = 7;
const BY_STATUS: u8 = 8;
const BY_DEVICE: u8 = 9;
const BY_END: u8 = 10;
pub(crate) const BY_KEY: u8 = 11;

const RUN_BYTES: usize = 18;

fn oldest_first(run: RunId) -> [u8; RUN_BYTES] {
    let mut bytes = [0; RUN_BYTES];
    bytes[..6].copy_from_slice(&run.started_ms.min(RunId::TIME_MAX).to_be_bytes()[2..]);
    bytes[6..14].copy_from_slice(&run.random.to_be_bytes());
    bytes[14..].copy_from_slice(&run.partition.to_be_bytes());
    bytes
}

fn number(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0, |number, byte| (number << 8) | u64::from(*byte))
}

fn read_run(key: &[u8], mask: u8) -> Result<RunId, StateError> {
    let bytes =
        key.last_chunk::<RUN_BYTES>().ok_or_else(|| malformed("a key is too short for a run's id"))?;
    let bytes = bytes.map(|byte| byte ^ mask);
    Ok(RunId {
        started_ms: number(&bytes[..6]),
        random: number(&bytes[6..14]),
        partition: number(&bytes[14..]) as u32,
    })
}

/// Reads the `run` at the end of a key.
pub(crate) fn run_of(key: &[u8]) -> Result<RunId, StateError> {
    read_run(key, 0)
}

/// Reads the `!run` at the end of a key.
pub(crate) fn inverted_run_of(key: &[u8]) -> Result<RunId, StateError> {
    read_run(key, 0xff)
}

/// Appends `!run` to a prefix.
pub(crate) fn newest_first(prefix: &[u8], run: RunId) -> Vec<u8> {
    [prefix, &oldest_first(run).map(|byte| !byte)].concat()
}

pub(crate) fn in_table(table: u8, rest: impl AsRef<[u8]>) -> Vec<u8> {
    [&[table][..], rest.as_ref()].concat()
}

fn named(table: u8, name: &str, rest: &[u8]) -> Vec<u8> {
    [&[table][..], name.as_bytes(), &[0xff], rest].concat()
}

/// The lowest key that is higher than `key`.
pub(crate) fn after(mut key: Vec<u8>) -> Vec<u8> {
    key.push(0);
    key
}

pub(crate) fn head(run: RunId) -> Vec<u8> {
    newest_first(&[HEAD], run)
}

pub(crate) fn turn(run: RunId, number: u64) -> Vec<u8> {
    [&[TURN][..], &oldest_first(run), &number.to_be_bytes()].concat()
}

pub(crate) fn due(due: Due) -> Vec<u8> {
    [&[DUE][..], &due.due_ms.to_be_bytes(), &oldest_first(due.run)].concat()
}

pub(crate) fn due_of(key: &[u8]) -> Result<Due, StateError> {
    let run = run_of(key)?;
    Ok(Due { due_ms: number(&key[1..9]), run })
}

pub(crate) fn status_prefix(workflow: &str, status: i32) -> Vec<u8> {
    named(BY_STATUS, workflow, &[status as u8])
}

pub(crate) fn device_prefix(device: &str) -> Vec<u8> {
    named(BY_DEVICE, device, &[])
}

pub(crate) fn end_prefix(workflow: &str, succeeded: bool, end_number: u64) -> Vec<u8> {
    let mut rest = [u8::from(succeeded); 9];
    rest[1..].copy_from_slice(&end_number.to_be_bytes());
    named(BY_END, workflow, &rest)
}

pub(crate) fn by_key(workflow: &str, key: &str) -> Vec<u8> {
    named(BY_KEY, workflow, key.as_bytes())
}

/// The index entries of a run: by status, by device, and by its due time or its end.
pub(crate) fn index_entries(head: &RunHead) -> [Option<Vec<u8>>; 3] {
    let by_time = if head.status().has_ended() {
        let mut key = end_prefix(&head.workflow, head.status() == RunStatus::Succeeded, head.end_number);
        key.extend_from_slice(&oldest_first(head.id));
        Some(key)
    } else {
        head.due_ms.map(|due_ms| due(Due { due_ms, run: head.id }))
    };
    [
        Some(newest_first(&status_prefix(&head.workflow, head.status), head.id)),
        (!head.device.is_empty()).then(|| newest_first(&device_prefix(&head.device), head.id)),
        by_time,
    ]
}
