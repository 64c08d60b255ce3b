//! Digests of a replica's rows at a given entry, used to verify that replicas agree.
//!
//! The leader writes a mark into the log (`StreamCommand::Mark`). The mark ends its apply round, so each replica can
//! keep a view of its rows at exactly that entry. The comparing node then requests a digest from each replica.
//!
//! Invariant: equal logs give equal digests, however the replicas grouped the entries into rounds. The digest
//! therefore omits the stream index, which has one row per round, and the row with the applied index.
//!
//! Not here: requesting and comparing digests (`broker/node`).

use std::time::{Duration, Instant};

use fleetline_native::HubError;
use fleetline_state::{KeyKind, StateError, StateSnapshot};
use fleetline_streams::StreamCommand;
use fleetline_types::LogId;
use parking_lot::Mutex;
use ring::digest::{Context, SHA256};

use crate::partition::{Partition, state_error};

/// Bytes of rows that are read at a time.
const PIECE_BYTES: usize = 1 << 20;
/// The pause between two chunks. A digest is not urgent, and other work needs the disk.
const CHUNK_DELAY: Duration = Duration::from_millis(10);
/// Kinds of rows that differ between healthy replicas.
const OF_ROUNDS: [KeyKind; 2] = [KeyKind::Applied, KeyKind::StreamIndex];

/// A digest of all rows of a replica.
pub type RowsDigest = [u8; 32];

struct Marked {
    at: LogId,
    since: Instant,
    rows: Box<dyn StateSnapshot>,
}

/// The view of the rows at the last mark, kept until its digest is requested.
#[derive(Default, derive_more::Debug)]
#[debug("Marks({:?})", self.last())]
pub struct Marks(Mutex<Option<Marked>>);

impl Marks {
    pub(crate) fn keep(&self, at: LogId, rows: Box<dyn StateSnapshot>) {
        *self.0.lock() = Some(Marked { at, since: Instant::now(), rows });
    }

    fn last(&self) -> Option<LogId> {
        self.0.lock().as_ref().map(|marked| marked.at)
    }

    fn take(&self, at: LogId) -> Option<Box<dyn StateSnapshot>> {
        self.0.lock().take_if(|marked| marked.at == at).map(|marked| marked.rows)
    }
}

/// Adds rows; gives whether there are more.
fn add(digest: &mut Context, rows: &mut dyn StateSnapshot) -> Result<bool, StateError> {
    let found = rows.next_rows(PIECE_BYTES)?;
    for (kind, key, row) in found.iter().filter(|(kind, ..)| !OF_ROUNDS.contains(kind)) {
        // Lengths first: no two lists of rows look the same.
        digest.update(&[*kind as u8]);
        digest.update(&(key.len() as u64).to_be_bytes());
        digest.update(&(row.len() as u64).to_be_bytes());
        digest.update(key);
        digest.update(row);
    }
    Ok(!found.is_empty())
}

impl Partition {
    /// On the leader: writes a mark into the log. Returns its place, or `None` if this replica could not keep a view of its rows.
    ///
    /// # Errors
    /// Those of a proposal.
    pub async fn mark(&self) -> Result<Option<LogId>, HubError> {
        self.command(&StreamCommand::Mark).await?;
        Ok(self.parts.published.marks.last())
    }

    /// A digest of the rows here as of a mark; `None` when that isn't known here (any more).
    ///
    /// # Errors
    /// When rows can't be read.
    pub async fn digest_at(&self, mark: LogId) -> Result<Option<RowsDigest>, HubError> {
        let Some(mut rows) = self.parts.published.marks.take(mark) else { return Ok(None) };
        let mut digest = Context::new(&SHA256);
        loop {
            let piece = move || {
                let more = add(&mut digest, rows.as_mut());
                (digest, rows, more)
            };
            let more;
            (digest, rows, more) = self.parts.blocking.run(piece).await;
            if !more.map_err(state_error)? {
                break;
            }
            tokio::time::sleep(CHUNK_DELAY).await;
        }
        Ok(digest.finish().as_ref().try_into().ok())
    }

    /// Releases a view whose digest was not requested within `after`, because the view pins data in the store.
    pub fn forget_mark(&self, after: Duration) {
        drop(self.parts.published.marks.0.lock().take_if(|marked| marked.since.elapsed() >= after));
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use bytes::Bytes;
    use fleetline_raft_group::{Command, Machine};
    use fleetline_state::memory::MemState;
    use fleetline_state::{StateBatch, StateStore};
    use fleetline_streams::StreamLimits;
    use fleetline_types::{GroupId, PartitionId, TimestampMs};

    use super::*;
    use crate::machine::PartitionMachine;

    /// The digest of a replica that has applied these commands, so many a round, with one row more.
    fn digest(commands: &[StreamCommand], round: usize, more: Option<KeyKind>) -> Option<RowsDigest> {
        let store = Arc::new(MemState::new());
        let partition = PartitionId(0);
        let (mut machine, published) =
            PartitionMachine::new(partition, 1, StreamLimits::default(), store.clone());
        machine.load(store.as_ref()).unwrap();
        if let Some(kind) = more {
            let mut batch = StateBatch::default();
            batch.put(GroupId::of_partition(partition), kind, "more", "1");
            store.write(batch).unwrap();
        }
        let all: Vec<(u64, &StreamCommand)> = (1..).zip(commands).collect();
        for entries in all.chunks(round) {
            let mut out = StateBatch::default();
            for (index, command) in entries {
                let command = Command { head: command.encode(), body: Bytes::new() };
                machine.apply(LogId::new(1, *index), &command, &mut out).unwrap();
                let is_last = *index == entries.last().unwrap().0;
                assert!(is_last || !machine.ends_round(&command), "the round goes on behind a mark");
            }
            machine.end_of_round(&mut out).unwrap();
            store.write(out).unwrap();
            machine.published(LogId::new(1, entries.last().unwrap().0));
        }
        let mut rows = published.marks.take(LogId::new(1, commands.len() as u64))?;
        let mut digest = Context::new(&SHA256);
        while add(&mut digest, rows.as_mut()).unwrap() {}
        digest.finish().as_ref().try_into().ok()
    }

    /// Rounds don't show in a digest, a row that only one replica has does. Without a mark there is none.
    #[test]
    fn equal_logs_have_equal_digests() {
        let join = |name: &str| crate::consumer_groups::joining(name, None, "c", Duration::from_secs(9));
        let commands = [join("a"), join("b"), StreamCommand::Mark];
        let one = digest(&commands, 1, None);
        assert!(one.is_some());
        assert_eq!(one, digest(&commands, 3, None));
        assert_eq!(one, digest(&commands, 3, Some(KeyKind::StreamIndex)));
        assert_ne!(one, digest(&commands, 3, Some(KeyKind::Twin)));
        let append = StreamCommand::Append { time: TimestampMs(1) };
        assert_eq!(digest(&[append], 1, None), None);
    }
}
