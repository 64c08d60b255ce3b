//! Reads rows from RocksDB together with the held rows, so that no read has to write first.

use std::ops::ControlFlow;

use bytes::Bytes;
use rocksdb::DBRawIterator;

use super::split_key;
use crate::{RowKey, StateError};

/// Passes the kind, key and value of each row to `visitor`, in order, until it breaks or fails. A held row replaces the
/// stored row with its key. All rows must be of one group. The caller checks the status of the iterators afterwards.
pub(super) fn visit(
    stored: &mut [DBRawIterator<'_>],
    held: &[(RowKey, Bytes)],
    mut visitor: impl FnMut(u8, &[u8], &[u8]) -> Result<ControlFlow<()>, StateError>,
) -> Result<(), StateError> {
    let mut held = held.iter().map(|(row, value)| ((row.kind as u8, &row.key[..]), &value[..])).peekable();
    while let Some(rows) = stored.iter_mut().filter(|rows| rows.valid()).min_by(|a, b| a.key().cmp(&b.key()))
        && let Some((stored_key, value)) = rows.item()
    {
        let stored_key = split_key(stored_key)?;
        let (key, value) = held.next_if(|(key, _)| *key <= stored_key).unwrap_or((stored_key, value));
        if visitor(key.0, key.1, value)?.is_break() {
            return Ok(());
        }
        if key == stored_key {
            rows.next();
        }
    }
    for ((kind, key), value) in held {
        if visitor(kind, key, value)?.is_break() {
            break;
        }
    }
    Ok(())
}
