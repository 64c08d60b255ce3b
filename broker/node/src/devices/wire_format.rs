//! The encoding of batches and responses between nodes. A response is a result or an error.

use bytes::Bytes;
use fleetline_devices::{DeviceAnswer, DeviceRequest};
use fleetline_hub::stream::{Appended, HubError};
use fleetline_native::{error_map, proto};
use fleetline_runs::RunAnswer;
use fleetline_types::{Offset, TimestampMs};
use prost::Message;

/// An error as it is sent between nodes.
#[derive(Clone, PartialEq, Eq, Message)]
struct ErrorRow {
    /// Its code in `fleetline_native::error_map`.
    #[prost(uint32, tag = "1")]
    kind: u32,
    #[prost(string, tag = "2")]
    text: String,
    #[prost(uint64, tag = "3")]
    first: u64,
    #[prost(uint64, tag = "4")]
    second: u64,
}

#[derive(Clone, PartialEq, Message)]
struct AnswerRow {
    #[prost(message, optional, tag = "1")]
    error: Option<ErrorRow>,
    #[prost(message, optional, tag = "2")]
    answer: Option<DeviceAnswer>,
}

#[derive(Clone, PartialEq, Eq, Message)]
struct AppendedRow {
    #[prost(message, optional, tag = "1")]
    error: Option<ErrorRow>,
    #[prost(uint64, tag = "2")]
    base_offset: u64,
    #[prost(uint64, tag = "3")]
    enqueued: u64,
    #[prost(bool, tag = "4")]
    duplicate: bool,
    #[prost(uint32, tag = "5")]
    fence: u32,
}

#[derive(Clone, PartialEq, Message)]
struct RunsRow {
    #[prost(message, optional, tag = "1")]
    error: Option<ErrorRow>,
    #[prost(message, optional, tag = "2")]
    answer: Option<RunAnswer>,
}

/// Several requests for one partition.
#[derive(Clone, PartialEq, Message)]
pub(super) struct BatchRequest {
    #[prost(message, repeated, tag = "1")]
    pub(super) requests: Vec<DeviceRequest>,
}

/// The response to one request of a batch.
#[derive(Clone, PartialEq, Message)]
pub(super) struct BatchedAnswer {
    /// `None` if the leader has skipped the request.
    #[prost(message, optional, boxed, tag = "1")]
    pub(super) answer: Option<Box<DeviceAnswer>>,
    /// For a login: the device's command queue was empty after the session had opened.
    #[prost(bool, tag = "2")]
    pub(super) has_no_commands: bool,
}

#[derive(Clone, PartialEq, Message)]
struct BatchRow {
    #[prost(message, optional, tag = "1")]
    error: Option<ErrorRow>,
    #[prost(message, repeated, tag = "2")]
    answers: Vec<BatchedAnswer>,
}

pub(super) fn write_batch(answers: Result<Vec<BatchedAnswer>, HubError>) -> Bytes {
    let error = answers.as_ref().err().map(error_row);
    BatchRow { error, answers: answers.unwrap_or_default() }.encode_to_vec().into()
}

pub(super) fn read_batch(bytes: &[u8]) -> Result<Vec<BatchedAnswer>, HubError> {
    let row = BatchRow::decode(bytes).map_err(|error| HubError::Unknown(error.to_string()))?;
    check(row.error)?;
    Ok(row.answers)
}

pub(super) fn write_runs(answer: Result<RunAnswer, HubError>) -> Bytes {
    RunsRow { error: answer.as_ref().err().map(error_row), answer: answer.ok() }.encode_to_vec().into()
}

pub(super) fn read_runs(bytes: &[u8]) -> Result<RunAnswer, HubError> {
    let row = RunsRow::decode(bytes).map_err(|error| HubError::Unknown(error.to_string()))?;
    check(row.error)?;
    Ok(row.answer.unwrap_or_default())
}

pub(super) fn write_answer(answer: Result<DeviceAnswer, HubError>) -> Bytes {
    AnswerRow { error: answer.as_ref().err().map(error_row), answer: answer.ok() }.encode_to_vec().into()
}

pub(super) fn read_answer(bytes: &[u8]) -> Result<DeviceAnswer, HubError> {
    let row = AnswerRow::decode(bytes).map_err(|error| HubError::Unknown(error.to_string()))?;
    check(row.error)?;
    Ok(row.answer.unwrap_or_default())
}

pub(super) fn write_appended(appended: Result<(Appended, u32), HubError>) -> Bytes {
    let row = match appended {
        Ok((appended, fence)) => AppendedRow {
            error: None,
            base_offset: appended.base_offset.0,
            enqueued: appended.enqueued.0,
            duplicate: appended.duplicate,
            fence,
        },
        Err(error) => AppendedRow { error: Some(error_row(&error)), ..AppendedRow::default() },
    };
    row.encode_to_vec().into()
}

pub(super) fn read_appended(bytes: &[u8]) -> Result<(Appended, u32), HubError> {
    let row = AppendedRow::decode(bytes).map_err(|error| HubError::Unknown(error.to_string()))?;
    check(row.error)?;
    let appended = Appended {
        base_offset: Offset(row.base_offset),
        enqueued: TimestampMs(row.enqueued),
        duplicate: row.duplicate,
    };
    Ok((appended, row.fence))
}

/// Uses the error table of the native protocol. The leader's id goes into the field that holds a number for other errors.
fn error_row(error: &HubError) -> ErrorRow {
    let proto::Error { code, text, node, first, second, .. } = error_map::to_wire(error);
    ErrorRow { kind: code, text, first: node.unwrap_or(first), second }
}

/// Fails with the error of a response, if it has one.
fn check(error: Option<ErrorRow>) -> Result<(), HubError> {
    let Some(ErrorRow { kind: code, text, first, second }) = error else { return Ok(()) };
    let node = (first != 0).then_some(first);
    Err(error_map::from_wire(proto::Error { code, text, node, first, second, ..Default::default() }))
}

#[cfg(test)]
mod tests {
    use fleetline_types::NodeId;

    use super::*;

    /// Every error survives a round trip. Undecodable bytes mean that the outcome is unknown.
    #[test]
    fn errors_round_trip() {
        let text = || "t".to_owned();
        let errors = [
            HubError::NotLeader { what: text(), leader: Some(NodeId(3)) },
            HubError::NotLeader { what: text(), leader: None },
            HubError::Unavailable(text()),
            HubError::Busy { reason: text(), retry_after_ms: 7 },
            HubError::DiskFull(text()),
            HubError::Unknown(text()),
            HubError::NotFound(text()),
            HubError::OffsetGone { asked: Offset(1), start: Offset(2) },
            HubError::OffsetBeyondEnd { asked: Offset(1), end: Offset(2) },
            HubError::Fenced { what: text(), current: 2, given: 1 },
            HubError::OutOfSequence { expected: 2, given: 1 },
            HubError::Invalid(text()),
            HubError::Forbidden(text()),
            HubError::Internal(text()),
            HubError::Damaged(text()),
        ];
        for error in errors {
            assert_eq!(read_answer(&write_answer(Err(error.clone()))), Err(error.clone()));
            assert_eq!(read_batch(&write_batch(Err(error.clone()))), Err(error.clone()));
            assert_eq!(read_appended(&write_appended(Err(error.clone()))), Err(error));
        }
        // The bytes that every release writes.
        let fenced = HubError::Fenced { what: text(), current: 2, given: 1 };
        assert_eq!(&write_answer(Err(fenced))[..], b"\x0a\x09\x08\x09\x12\x01t\x18\x02\x20\x01");
        let led = HubError::NotLeader { what: text(), leader: Some(NodeId(3)) };
        assert_eq!(&write_answer(Err(led))[..], b"\x0a\x07\x08\x01\x12\x01t\x18\x03");
        assert!(matches!(read_answer(b"\xff\xff"), Err(HubError::Unknown(_))));
        let appended = Appended { base_offset: Offset(9), enqueued: TimestampMs(8), duplicate: true };
        assert_eq!(read_appended(&write_appended(Ok((appended, 4)))), Ok((appended, 4)));
    }
}
