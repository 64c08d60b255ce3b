//! The documents that hold the copies of audit logs. A *log* is one set of files of one data directory.
//!
//! ```text
//! audit/logs/ID              the node and the name of the set
//! audit/chunks/ID/POSITION   bytes of the files; POSITION is inverted, so that a scan starts with the newest chunk
//! ```
//!
//! Invariant: a chunk is created only at the end of its copy, and never changed. So a repeated write adds nothing.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use bytes::Bytes;
use fleetline_access::audit::{Chunk, Found, Matches, Search, time_of};
use fleetline_devices::after_restore::documents::{AfterRestore, DocumentKind};
use fleetline_devices::{Condition, Op};
use fleetline_hub::devices::hub::{AskError, DeviceHub};
use fleetline_types::{NodeId, PartitionId};
use serde::{Deserialize, Serialize};

use crate::codec::Codec;
use crate::documents::{Entry, Scan, Table};

/// The partition that stores all copies.
pub(super) const PARTITION: PartitionId = PartitionId(0);
/// The logs that are kept besides those of the members. A node has up to two logs.
const FORMER_LOGS_MAX: usize = 32;
/// Bytes of the lines that a query takes from one copy.
const READ_BYTES_MAX: usize = 1 << 20;
/// How often a query repeats a request, for example during an election.
const READ_RETRIES: u32 = 3;

const LOGS: Table<Log> = Table::new("audit/logs/", Codec::json());
const CHUNKS: Table<Bytes> = Table::new("audit/chunks/", Codec::RAW);

/// All kinds of documents of the audit log.
pub const DOCUMENTS: &[DocumentKind] =
    &[LOGS.after_restore(AfterRestore::Keep), CHUNKS.after_restore(AfterRestore::Keep)];

/// The owner of a log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Log {
    pub(super) node: u64,
    pub(super) set: String,
}

fn chunk_key(id: &str, position: u64) -> String {
    format!("{id}/{:016x}", !position)
}

fn chunks<'a>(devices: &'a dyn DeviceHub, id: &str) -> Scan<'a, Bytes> {
    CHUNKS.scan(devices, PARTITION, &format!("{id}/"))
}

/// All logs, by ID.
pub(super) async fn logs(devices: &dyn DeviceHub) -> Result<Vec<Entry<Log>>, AskError> {
    LOGS.scan(devices, PARTITION, "").retries(READ_RETRIES).all().await
}

/// Lists a log. This must precede its first chunk.
pub(super) async fn register(devices: &dyn DeviceHub, id: &str, log: &Log) -> Result<(), AskError> {
    LOGS.upsert(devices, PARTITION, id, log).await
}

/// Adds a chunk. Returns `false` if the copy already has a chunk at that position.
pub(super) async fn append(devices: &dyn DeviceHub, id: &str, chunk: &Chunk) -> Result<bool, AskError> {
    let key = chunk_key(id, chunk.position);
    Ok(CHUNKS.write(devices, PARTITION, &key, Condition::absent(), Some(&chunk.bytes)).await?.is_some())
}

async fn newest(devices: &dyn DeviceHub, id: &str) -> Result<Option<Entry<Bytes>>, AskError> {
    Ok(chunks(devices, id).page_size(1).next_page().await?.and_then(|mut page| page.pop()))
}

/// The end of a copy.
pub(super) async fn last_chunk(devices: &dyn DeviceHub, id: &str) -> Result<Option<Chunk>, AskError> {
    Ok(newest(devices, id).await?.and_then(|entry| {
        let inverted = u64::from_str_radix(entry.key.rsplit_once('/')?.1, 16).ok()?;
        Some(Chunk { position: !inverted, bytes: entry.value })
    }))
}

/// The newest lines of a copy that match.
pub(super) async fn search(devices: &dyn DeviceHub, id: &str, search: &Search) -> Result<Found, AskError> {
    let mut scan = chunks(devices, id).retries(READ_RETRIES);
    let mut matches = Matches::new(search.clone(), READ_BYTES_MAX);
    while let Some(page) = scan.next_page().await? {
        // Times are only roughly in order, so a single old line doesn't end the search.
        let mut is_too_old = true;
        for chunk in page {
            for line in String::from_utf8_lossy(&chunk.value).lines().rev() {
                is_too_old &= time_of(line).is_none_or(|time| matches.is_too_old(time));
                matches.add((), line);
            }
            tokio::task::yield_now().await;
        }
        if is_too_old {
            break;
        }
    }
    Ok(matches.finish())
}

/// Deletes the chunks of a copy that start before a position.
pub(super) async fn delete_before(devices: &dyn DeviceHub, id: &str, position: u64) -> Result<(), AskError> {
    let Some(last) = position.checked_sub(1) else { return Ok(()) };
    let mut scan = chunks(devices, id).starting_at(&chunk_key(id, last));
    while let Some(page) = scan.next_page().await? {
        let delete = |chunk: &Entry<Bytes>| CHUNKS.operation(&chunk.key, Condition::upsert(), None);
        devices.change(PARTITION, Op::bulk(page.iter().map(delete).map(Op::PutDocument))).await?;
    }
    Ok(())
}

/// Deletes the logs of former nodes that are beyond the limit, starting with the log whose last chunk is the oldest.
pub(super) async fn delete_former_logs(devices: &dyn DeviceHub, members: &[NodeId]) -> Result<(), AskError> {
    let mut logs = logs(devices).await?;
    // A member's current log is the log that it has registered last.
    logs.sort_by_key(|log| Reverse(log.version));
    let mut current = BTreeSet::new();
    logs.retain(|Entry { value: log, .. }| {
        !(members.contains(&NodeId(log.node)) && current.insert((log.node, log.set.clone())))
    });
    if logs.len() <= FORMER_LOGS_MAX {
        return Ok(());
    }
    let mut by_last_write = Vec::new();
    for log in logs {
        let version = newest(devices, &log.key).await?.map_or(log.version, |chunk| chunk.version);
        by_last_write.push((Reverse(version), log.key));
    }
    by_last_write.sort();
    for (_, id) in by_last_write.split_off(FORMER_LOGS_MAX) {
        delete_before(devices, &id, u64::MAX).await?;
        LOGS.delete(devices, PARTITION, &id).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use fleetline_hub::memory::{MemoryHub, MemoryOptions};

    use fleetline_types::utc::format_time;

    use super::*;
    use crate::audit::samples;

    async fn lines(
        devices: &dyn DeviceHub,
        id: &str,
        since_ms: u64,
        limit: usize,
    ) -> Result<Vec<String>, AskError> {
        Ok(search(devices, id, &Search { since_ms, limit, ..Search::default() }).await?.lines)
    }

    fn chunk(position: u64) -> Chunk {
        Chunk { position, bytes: format!("{{\"time\":\"{}\"}}\n", format_time(position)).into() }
    }

    #[test]
    fn the_stored_form_is_pinned() {
        let id = "0123456789abcdef0123456789abcdef";
        let log = LOGS.operation(id, Condition::upsert(), Some(&Log { node: 2, set: "hub".to_owned() }));
        assert_eq!((log.name.as_str(), std::str::from_utf8(&log.value).unwrap()), samples::DOCUMENTS[0]);
        assert_eq!(CHUNKS.name(&chunk_key(id, 1 << 32)), samples::DOCUMENTS[1].0);
        assert!(time_of(samples::DOCUMENTS[1].1).is_some());
    }

    #[tokio::test]
    async fn a_copy_is_read_from_its_end_and_trimmed_from_its_start() {
        let node = MemoryHub::new(MemoryOptions::default()).node(1);
        for position in 0..600 {
            assert!(append(&*node, "a", &chunk(position)).await.unwrap());
        }
        assert!(!append(&*node, "a", &chunk(599)).await.unwrap());
        assert_eq!(last_chunk(&*node, "a").await.unwrap(), Some(chunk(599)));
        let newest = lines(&*node, "a", 0, 2).await.unwrap();
        assert_eq!((newest.join("\n") + "\n").into_bytes(), [chunk(598).bytes, chunk(599).bytes].concat());
        assert_eq!(lines(&*node, "a", 100, 1000).await.unwrap().len(), 500);
        delete_before(&*node, "a", 400).await.unwrap();
        assert_eq!(lines(&*node, "a", 0, 1000).await.unwrap().len(), 200);
    }

    #[tokio::test]
    async fn only_the_former_logs_that_were_written_last_are_kept() {
        let node = MemoryHub::new(MemoryOptions::default()).node(1);
        for number in 1..=FORMER_LOGS_MAX as u64 + 2 {
            let id = number.to_string();
            register(&*node, &id, &Log { node: number, set: "hub".to_owned() }).await.unwrap();
            append(&*node, &id, &chunk(0)).await.unwrap();
        }
        append(&*node, "2", &chunk(1)).await.unwrap();
        delete_former_logs(&*node, &[NodeId(1)]).await.unwrap();
        let kept = logs(&*node).await.unwrap();
        assert_eq!(kept.len(), FORMER_LOGS_MAX + 1);
        assert!(kept.iter().all(|log| log.key != "3"));
        assert_eq!(last_chunk(&*node, "3").await.unwrap(), None);
    }
}
