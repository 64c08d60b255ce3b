//! Encodes the rows of a view as the frames of a snapshot.
//!
//! Invariant: a frame depends only on the row before it, and not on how the view splits its reads.

use std::collections::VecDeque;

use bytes::Bytes;
use fleetline_state::{KeyKind, StateSnapshot};

use crate::SnapshotError;
use crate::format::{
    CHUNK_BYTES, FRAME_HEAD_BYTES, FrameKind, ROW_BYTES_MAX, SnapshotRow, frame_head, put_row,
};

/// A position between two rows.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct RowPosition {
    /// The number of rows before it.
    pub(crate) count: u64,
    last: Option<(KeyKind, Bytes)>,
}

/// Reads one view, from any position.
#[derive(Default)]
pub(crate) struct RowFrames {
    /// Rows that were read, but not encoded yet.
    ready: VecDeque<SnapshotRow>,
    /// The position before those rows.
    at: RowPosition,
    /// A read has failed, so the view's position is unknown.
    is_lost: bool,
}

impl RowFrames {
    /// Appends the frame after `position` to `out`, and advances `position`. Returns `false` if no row is left.
    pub(crate) fn append(
        &mut self,
        view: &mut dyn StateSnapshot,
        position: &mut RowPosition,
        out: &mut Vec<u8>,
    ) -> Result<bool, SnapshotError> {
        if std::mem::replace(&mut self.is_lost, true) || self.at != *position {
            view.seek(position.last.clone())?;
            (self.ready, self.at) = (VecDeque::new(), position.clone());
        }
        let payload = out.len() + FRAME_HEAD_BYTES;
        out.resize(payload, 0);
        while out.len() - payload < CHUNK_BYTES {
            if self.ready.is_empty() {
                self.ready = view.next_rows(CHUNK_BYTES)?.into();
            }
            let Some(row) = self.ready.pop_front() else { break };
            let bytes = row.1.len() + row.2.len();
            if bytes > ROW_BYTES_MAX {
                return Err(SnapshotError::OverLimit {
                    what: "row",
                    value: bytes as u64,
                    limit: ROW_BYTES_MAX as u64,
                });
            }
            put_row(out, &row);
            self.at = RowPosition { count: self.at.count + 1, last: Some((row.0, row.1)) };
        }
        self.is_lost = false;
        position.clone_from(&self.at);
        if out.len() == payload {
            out.truncate(payload - FRAME_HEAD_BYTES);
            return Ok(false);
        }
        let head = frame_head(FrameKind::Rows, &out[payload..]);
        out[payload - FRAME_HEAD_BYTES..payload].copy_from_slice(&head);
        Ok(true)
    }
}
