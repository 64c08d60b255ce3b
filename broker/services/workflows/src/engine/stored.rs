//! The engine's stored forms, which `fleetline_runs` treats as bytes.
//!
//! ```text
//! a turn's events   version u8 = 1 | length u32 LE | LZ4 block of StoredTurn     (no bytes for an empty turn)
//! a plan            version u8 = 1 | length u32 LE | LZ4 block of Plan::to_bytes
//! a head's detail   Detail
//! a trigger state   Triggers
//! ```

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use fleetline_devices::DeviceReply;
use fleetline_runs::{RunHead, RunId, TurnRow};
use fleetline_workflow::Plan;
use prost::Message;

pub(super) use crate::trigger_state::Triggers;

const VERSION: u8 = 1;
/// More than any turn or plan has. It keeps a damaged length from being allocated.
const UNPACKED_BYTES_MAX: usize = 64 << 20;

/// The workflow row whose trigger state holds [`Triggers::history_clock_s`].
pub(super) const CLOCK_ROW: &str = "$clock";

/// Whether a workflow's runs belong to the `Decider` instead of a deployed app.
pub(super) fn has_own_decider(workflow: &str) -> bool {
    workflow.starts_with('$')
}

/// The details of a run that the engine needs without reading its journal.
#[derive(Clone, PartialEq, Message)]
pub(super) struct Detail {
    /// The version of the app that started the run.
    #[prost(uint64, tag = "1")]
    pub(super) version: u64,
    /// The run leaves no history if it succeeds.
    #[prost(bool, tag = "2")]
    pub(super) discards_success: bool,
    /// The run's key prevents repeated starts, so retention must keep the run for a while.
    #[prost(bool, tag = "3")]
    pub(super) keeps_key: bool,
    /// The concurrency limit under which the run was started, or 0.
    #[prost(uint32, tag = "4")]
    pub(super) concurrency: u32,
    #[prost(message, optional, tag = "5")]
    pub(super) parent: Option<RunId>,
    /// The number of the run's ancestors.
    #[prost(uint32, tag = "6")]
    pub(super) depth: u32,
    #[prost(bool, tag = "7")]
    pub(super) has_responded: bool,
    /// The history clock at the run's end.
    #[prost(uint64, tag = "8")]
    pub(super) ended_s: u64,
    /// Why the engine has failed the run.
    #[prost(string, optional, tag = "9")]
    pub(super) error: Option<String>,
    /// The incarnation of the workflow that started the run.
    #[prost(uint32, tag = "10")]
    pub(super) incarnation: u32,
    /// The run's size in memory after its last turn. The size of the compressed journal says little about it.
    #[prost(uint64, tag = "11")]
    pub(super) memory_bytes: u64,
    /// Alarms have started the run, and show its failure.
    #[prost(bool, tag = "12")]
    pub(super) is_of_alarms: bool,
    /// The run repeats a run of alarms, so its success removes their notes.
    #[prost(bool, tag = "13")]
    pub(super) removes_notes: bool,
    /// The open calls that certainly haven't been made.
    #[prost(uint64, repeated, tag = "14")]
    pub(super) unsent_calls: Vec<u64>,
    /// The run's own definition has ended it as cancelled.
    #[prost(bool, tag = "15")]
    pub(super) has_cancelled_itself: bool,
    /// For a successor: the newest run that had followed from its predecessor before.
    #[prost(message, optional, tag = "16")]
    pub(super) earlier_attempt: Option<RunId>,
    /// For a successor: the `Workflow` actions whose results it has kept.
    #[prost(string, repeated, tag = "17")]
    pub(super) kept_child_calls: Vec<String>,
}

/// The memory to reserve before a run's journal is read.
pub(crate) fn loaded_bytes(head: &RunHead) -> usize {
    Detail::of(head).memory_bytes.max(head.bytes) as usize
}

impl Detail {
    pub(super) fn of(head: &RunHead) -> Detail {
        Detail::decode(&head.detail[..]).unwrap_or_default()
    }
}

#[derive(Clone, PartialEq, Message)]
struct StoredTurn {
    #[prost(bytes = "bytes", tag = "1")]
    events: Bytes,
    /// The call that has made each of the turn's device changes.
    #[prost(uint64, repeated, tag = "2")]
    change_calls: Vec<u64>,
}

/// A decoded journal.
#[derive(Default)]
pub(super) struct Turns {
    /// The events of each turn that has any.
    pub(super) events: Vec<Bytes>,
    /// The replies to device changes, by call.
    pub(super) replies: BTreeMap<u64, Vec<DeviceReply>>,
    /// The uncompressed size of all events.
    pub(super) bytes: usize,
}

pub(super) fn encode_turn(events: Vec<u8>, change_calls: Vec<u64>) -> Bytes {
    if events.is_empty() && change_calls.is_empty() {
        return Bytes::new();
    }
    pack(&StoredTurn { events: events.into(), change_calls }.encode_to_vec())
}

pub(super) fn decode_turns(rows: Vec<TurnRow>) -> Result<Turns, String> {
    let mut turns = Turns::default();
    for row in rows.into_iter().filter(|row| !row.events.is_empty()) {
        let turn = StoredTurn::decode(unpack(&row.events)?).map_err(damaged)?;
        turns.replies.extend(replies_by_call(&turn.change_calls, row.replies));
        turns.bytes += turn.events.len();
        if !turn.events.is_empty() {
            turns.events.push(turn.events);
        }
    }
    Ok(turns)
}

/// Groups a turn's replies. `calls` has the call of each reply.
pub(super) fn replies_by_call(calls: &[u64], replies: Vec<DeviceReply>) -> BTreeMap<u64, Vec<DeviceReply>> {
    let mut grouped: BTreeMap<u64, Vec<DeviceReply>> = BTreeMap::new();
    for (call, reply) in calls.iter().zip(replies) {
        grouped.entry(*call).or_default().push(reply);
    }
    grouped
}

pub(super) fn encode_plan(plan: &Plan) -> fleetline_runs::Plan {
    let bytes = plan.to_bytes();
    let digest = ring::digest::digest(&ring::digest::SHA256, &bytes);
    fleetline_runs::Plan { hash: Bytes::copy_from_slice(digest.as_ref()), content: pack(&bytes) }
}

pub(super) fn decode_plan(content: &[u8]) -> Result<Arc<Plan>, String> {
    Plan::from_bytes(&unpack(content)?).map(Arc::new).map_err(damaged)
}

pub(super) fn pack(bytes: &[u8]) -> Bytes {
    [&[VERSION][..], &lz4_flex::block::compress_prepend_size(bytes)].concat().into()
}

pub(super) fn unpack(packed: &[u8]) -> Result<Bytes, String> {
    let Some((&VERSION, sized)) = packed.split_first() else {
        return Err(damaged("its version is unknown to this release"));
    };
    let (length, block) = lz4_flex::block::uncompressed_size(sized).map_err(damaged)?;
    if length > UNPACKED_BYTES_MAX {
        return Err(damaged(format!("it claims to have {length} bytes")));
    }
    lz4_flex::block::decompress(block, length).map(Bytes::from).map_err(damaged)
}

pub(super) fn damaged(reason: impl std::fmt::Display) -> String {
    format!("the stored run can't be read: {reason}")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::trigger_state::{Collection, RecordMark};

    #[test]
    fn the_stored_forms_are_pinned() {
        let turn: &[u8] = b"\x01\x08\0\0\0\x80\x0a\x02[]\x12\x02\x07\x07";
        assert_eq!(encode_turn(b"[]".to_vec(), vec![7, 7]), turn);
        let row = TurnRow { events: turn.into(), replies: vec![DeviceReply::default(); 2] };
        let turns = decode_turns(vec![TurnRow::default(), row]).unwrap();
        assert_eq!(turns.events, ["[]"]);
        assert_eq!(turns.replies[&7].len(), 2);

        let detail = Detail {
            version: 2,
            discards_success: true,
            keeps_key: true,
            concurrency: 3,
            parent: Some(RunId { started_ms: 4, ..RunId::default() }),
            depth: 5,
            has_responded: true,
            ended_s: 6,
            error: Some("x".to_owned()),
            incarnation: 7,
            memory_bytes: 8,
            is_of_alarms: true,
            removes_notes: true,
            unsent_calls: vec![9],
            has_cancelled_itself: true,
            earlier_attempt: Some(RunId { started_ms: 10, ..RunId::default() }),
            kept_child_calls: vec!["c".to_owned()],
        };
        assert_eq!(
            detail.encode_to_vec(),
            b"\x08\x02\x10\x01\x18\x01\x20\x03\x2a\x02\x08\x04\x30\x05\x38\x01\x40\x06\x4a\x01x\x50\x07\x58\x08\x60\x01\x68\x01\x72\x01\x09\x78\x01\x82\x01\x02\x08\x0a\x8a\x01\x01c"
        );
        let triggers = Triggers {
            stream_since_ms: Some(1),
            ticks: [("t".to_owned(), 2)].into(),
            history_clock_s: 3,
            incarnations: vec![4],
            ..Triggers::default()
        };
        assert_eq!(triggers.encode_to_vec(), b"\x08\x01\x12\x05\x0a\x01t\x10\x02\x18\x03\x22\x01\x04");
        let last_records = [(4, RecordMark { since_ms: 5, offset: 6, enqueued_ms: 7 })].into();
        let collection =
            Some(Collection { opened_ms: 1, count: 2, listed: 3, list: "x".into(), last_records });
        assert_eq!(
            Triggers { collection, failed_ms: Some(8), ..Triggers::default() }.encode_to_vec(),
            b"\x2a\x15\x08\x01\x10\x02\x18\x03\x22\x01x\x2a\x0a\x08\x04\x12\x06\x08\x05\x10\x06\x18\x07\x30\x08"
        );
    }

    #[test]
    fn damaged_bytes_are_rejected() {
        for packed in [&b"\x02\0\0\0\0\0"[..], b"\x01\0", b"\x01\xff\xff\xff\xff\0", b"\x01\x08\0\0\0\x80a"] {
            assert!(unpack(packed).is_err(), "{packed:?}");
        }
    }
}
