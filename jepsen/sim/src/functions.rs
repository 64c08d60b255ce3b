//! Functions on one partition. Workers compete for the partition, process the producers' records, and commit one event
//! per record together with the checkpoint. Each record must get exactly one event (P15), despite unknown outcomes and
//! retries.

use std::collections::BTreeMap;
use std::time::Duration;

use fleetline_checker::{Kind, Record};
use fleetline_devices::{Bulk, BulkItem, Commit, Emit, EventRow, Op};
use fleetline_native::HubError;
use fleetline_types::{MemberId, situation};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use crate::account::{DEVICE_PREFIX, Stored, is_workload_device};
use crate::owners::{Ended, Owner};
use crate::rng::Rng;
use crate::stream::{REQUEST_TIMEOUT, Read, StreamClients};

/// The number of competing workers.
const WORKERS: u64 = 2;
/// The workers' consumer group.
pub(crate) const GROUP: &str = "function";

/// How a commit ended.
enum Committed {
    /// The worker continues at this offset.
    Next(u64),
    /// Another worker has the partition.
    Fenced,
}

impl StreamClients {
    pub(crate) fn start_functions(&self) -> Vec<JoinHandle<()>> {
        (0..WORKERS).map(|number| tokio::task::spawn_local(self.clone().work(number))).collect()
    }

    async fn work(self, number: u64) {
        let mut rng = self.rng(6000 + number);
        while !self.stopped() {
            let process = self.journal.borrow_mut().process();
            let owner = Owner { group: GROUP, process, epoch: self.next_epoch() };
            if let Some(next) = self.claim(&mut rng, owner, MemberId(100 + number)).await {
                self.process(&mut rng, owner, next).await;
            }
            sleep(Duration::from_millis(rng.below(1500))).await;
        }
    }

    async fn process(&self, rng: &mut Rng, owner: Owner, mut next: u64) {
        self.journal.borrow_mut().seek(owner.process, next);
        for _ in 0..rng.below(40) {
            if self.stopped() {
                return;
            }
            let node_index = rng.below(self.cluster.count());
            match self.read(owner.process, node_index, next).await {
                Read::Records(records, next_offset) if next_offset > next => {
                    match self.commit(rng, owner, (next, next_offset), &records).await {
                        Committed::Next(at) => {
                            if at != next_offset {
                                self.journal.borrow_mut().seek(owner.process, at);
                            }
                            next = at;
                        }
                        Committed::Fenced => return,
                    }
                }
                Read::Gone(start) => {
                    situation("retention overtakes a function");
                    self.skipped_ranges.borrow_mut().push((next, start));
                    self.journal.borrow_mut().seek(owner.process, start);
                    next = start;
                }
                Read::Records(..) | Read::Failed => {}
            }
            sleep(Duration::from_millis(1 + rng.below(60))).await;
        }
    }

    /// Sends the same commit to the nodes in turn, until a response is definite.
    async fn commit(
        &self,
        rng: &mut Rng,
        owner: Owner,
        (first, next): (u64, u64),
        records: &[Stored],
    ) -> Committed {
        let ops = records
            .iter()
            .filter(|record| has_event(record))
            .map(|record| BulkItem { op: Some(event(record)) });
        let changes = Bulk { ops: ops.collect() };
        let commit =
            Commit { group: GROUP.to_owned(), epoch: owner.epoch, first, next, changes, ..Commit::default() };
        let begin = rng.below(self.cluster.count());
        for node_index in begin..begin + 3 * self.cluster.count() {
            if let Some(partition) = self.cluster.replica(node_index, self.partition) {
                let invoke = self.journal.borrow_mut().now();
                // Some workers lose their connection before the response arrives.
                let time_limit =
                    if rng.below(8) == 0 { Duration::from_millis(rng.below(60)) } else { REQUEST_TIMEOUT };
                let answer = timeout(time_limit, partition.commit(commit.clone())).await;
                let known = match &answer {
                    Ok(Err(HubError::OutOfSequence { expected, .. })) => Some(*expected),
                    _ => None,
                };
                let ended = Ended::of(answer);
                let stored = self.record(Kind::Checkpoint, owner, Some(next));
                self.journal.borrow_mut().ended(invoke, Record { outcome: ended.outcome(), ..stored });
                match ended {
                    Ended::Done(_) => {
                        self.cluster.note(("commit", owner.epoch, next));
                        return Committed::Next(next);
                    }
                    Ended::Fenced => return Committed::Fenced,
                    // An earlier attempt with an unknown outcome has succeeded.
                    Ended::Refused if known.is_some() => {
                        situation("a commit comes again");
                        return Committed::Next(known.unwrap_or(next));
                    }
                    Ended::Refused | Ended::Unknown => {}
                }
            }
            sleep(Duration::from_millis(5 + rng.below(60))).await;
        }
        // The next claim returns the stored checkpoint.
        Committed::Fenced
    }

    /// P15: `events` holds one event for each record that was processed before `checkpoint`.
    pub(crate) fn check_functions(
        &self,
        all: &[Stored],
        events: impl Iterator<Item = String>,
        checkpoint: u64,
    ) -> Result<(), String> {
        let mut counts_of: BTreeMap<u64, u64> = BTreeMap::new();
        for offset in events.filter_map(|body| body.strip_prefix("fn/")?.parse().ok()) {
            *counts_of.entry(offset).or_default() += 1;
        }
        let skipped_ranges = self.skipped_ranges.borrow();
        for record in all {
            let found = counts_of.remove(&record.offset).unwrap_or(0);
            let may_miss = skipped_ranges.iter().any(|(from, to)| (*from..*to).contains(&record.offset));
            let expected = u64::from(has_event(record) && record.offset < checkpoint);
            if found != expected && !(found == 0 && may_miss) {
                let offset = record.offset;
                return Err(format!(
                    "P15: record {offset} was processed {found} times, the checkpoint is {checkpoint}"
                ));
            }
        }
        match counts_of.first_key_value() {
            Some((offset, _)) => Err(format!("P15: record {offset} was processed and isn't there")),
            None => Ok(()),
        }
    }
}

/// Whether a record must get an event. Producers' records do, and the events themselves don't.
fn has_event(record: &Stored) -> bool {
    !is_workload_device(&record.device)
}

fn event(record: &Stored) -> Op {
    let body = format!("fn/{}", record.offset).into_bytes().into();
    Op::Emit(Emit { event: EventRow { device: format!("{DEVICE_PREFIX}fn"), body, ..EventRow::default() } })
}
