//! Reads of a partition's runs, as of the last stored round.
//!
//! Rounds are stored while a read is in progress. A run that an index names may therefore have changed or be gone.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use fleetline_state::{Row, StateError, StateStore};
use fleetline_types::{GroupId, PartitionId};
use prost::Message;

use crate::id::RunId;
use crate::keys;
use crate::request::{AskDue, AskEnded, AskJournal, Due, PAGE_MAX, Question, RunAnswer, RunFilter};
use crate::rows::{ROW_KIND, RunHead, RunStatus, TurnRow, decode, malformed};

/// A page of a journal or of a list ends when it has this many bytes.
const PAGE_BYTES: usize = 1 << 20;
/// The minimum number of index entries that a list reads at a time.
const SCAN_MIN: usize = 64;

/// Reads the runs of one partition.
#[derive(Clone, Copy)]
pub struct RunQuery<'a> {
    store: &'a dyn StateStore,
    group: GroupId,
}

impl<'a> RunQuery<'a> {
    /// Reads the runs of `partition` from `store`.
    pub fn new(store: &'a dyn StateStore, partition: PartitionId) -> RunQuery<'a> {
        RunQuery { store, group: GroupId::of_partition(partition) }
    }

    /// Answers a question.
    ///
    /// # Errors
    /// A row can't be read.
    pub fn answer(&self, question: &Question) -> Result<RunAnswer, StateError> {
        let mut answer = RunAnswer::default();
        match question {
            Question::Summary(prefix) => {
                answer.engine = self.row(&[keys::ENGINE])?.unwrap_or_default();
                let from = keys::in_table(keys::WORKFLOW, prefix);
                let rows = self.scan(&from, &[&from[..], &[0xff]].concat(), usize::MAX)?;
                answer.workflows = rows.iter().map(|(_, row)| decode(row)).collect::<Result<_, _>>()?;
            }
            Question::Head(run) => answer.heads.extend(self.head(*run)?),
            Question::Journal(ask) => return self.journal(*ask),
            Question::Plan(hash) => answer.plan = self.row(&keys::in_table(keys::PLAN, hash))?,
            Question::Key(ask) => {
                if let Some(run) = self.row(&keys::by_key(&ask.workflow, &ask.key))? {
                    answer.heads.extend(self.head(run)?);
                }
            }
            Question::Due(ask) => answer.due = self.due(*ask)?,
            Question::List(filter) => return self.list(filter),
            Question::Ended(ask) => answer.heads = self.ended(ask)?,
        }
        Ok(answer)
    }

    fn row<M: Message + Default>(&self, key: &[u8]) -> Result<Option<M>, StateError> {
        self.store.get(self.group, ROW_KIND, key)?.map(|row| decode(&row)).transpose()
    }

    fn scan(&self, from: &[u8], to: &[u8], limit: usize) -> Result<Vec<Row>, StateError> {
        if from < to { self.store.scan_to(self.group, ROW_KIND, from, to, limit) } else { Ok(Vec::new()) }
    }

    fn head(&self, run: RunId) -> Result<Option<RunHead>, StateError> {
        self.row(&keys::head(run))
    }

    fn journal(&self, AskJournal { run, from }: AskJournal) -> Result<RunAnswer, StateError> {
        let mut previous = None;
        while let Some(head) = self.head(run)? {
            let first = from.max(head.first_turn);
            let turns = if first < head.turns { self.turns(run, first, head.turns)? } else { Vec::new() };
            if first >= head.turns || !turns.is_empty() {
                return Ok(RunAnswer { heads: vec![head], turns, ..RunAnswer::default() });
            }
            // The run has restarted or was deleted after its head was read.
            if previous.replace(head.first_turn) == Some(head.first_turn) {
                return Err(malformed(format!("turn {first} of run {run} is missing")));
            }
        }
        Ok(RunAnswer::default())
    }

    /// A page of consecutive turns in `first..end`.
    fn turns(&self, run: RunId, first: u64, end: u64) -> Result<Vec<TurnRow>, StateError> {
        let mut turns = Vec::new();
        let mut bytes = 0;
        self.store.visit(
            self.group,
            ROW_KIND,
            &keys::turn(run, first),
            &keys::turn(run, end),
            &mut |key, row| {
                if !key.ends_with(&(first + turns.len() as u64).to_be_bytes()) {
                    return Ok(ControlFlow::Break(()));
                }
                turns.push(decode(row)?);
                bytes += key.len() + row.len();
                Ok(if bytes < PAGE_BYTES { ControlFlow::Continue(()) } else { ControlFlow::Break(()) })
            },
        )?;
        Ok(turns)
    }

    fn due(&self, ask: AskDue) -> Result<Vec<Due>, StateError> {
        let from = ask.after.map_or_else(|| vec![keys::DUE], |due| keys::after(keys::due(due)));
        let last = RunId::new(PartitionId(u32::MAX), u64::MAX, u64::MAX);
        let to = keys::after(keys::due(Due { due_ms: ask.until_ms, run: last }));
        self.scan(&from, &to, page_size(ask.limit))?.iter().map(|(key, _)| keys::due_of(key)).collect()
    }

    fn ended(&self, ask: &AskEnded) -> Result<Vec<RunHead>, StateError> {
        let at = |end_number| keys::end_prefix(&ask.workflow, ask.succeeded, end_number);
        let mut heads = Vec::new();
        for (key, _) in self.scan(&at(ask.after.saturating_add(1)), &at(u64::MAX), page_size(ask.limit))? {
            heads.extend(self.head(keys::run_of(&key)?)?);
        }
        Ok(heads)
    }

    /// Examines about [`PAGE_MAX`] runs at most, so a filter that rarely matches can give a short page.
    fn list(&self, filter: &RunFilter) -> Result<RunAnswer, StateError> {
        let limit = page_size(filter.limit);
        let step = SCAN_MIN.max(limit + 1);
        let prefixes = index_prefixes(filter);
        let mut answer = RunAnswer { next: filter.before, ..RunAnswer::default() };
        let mut bytes = 0;
        for _ in 0..(PAGE_MAX as usize).div_ceil(step) {
            let candidates = self.newest(&prefixes, answer.next, filter.since_ms, step)?;
            for run in &candidates {
                if answer.heads.len() == limit || bytes >= PAGE_BYTES {
                    return Ok(answer);
                }
                if let Some(head) = self.head(*run)?.filter(|head| matches(filter, head)) {
                    bytes += head.encoded_len();
                    answer.heads.push(head);
                }
                answer.next = Some(*run);
            }
            if candidates.len() < step {
                answer.next = None;
                break;
            }
        }
        Ok(answer)
    }

    /// The newest runs of several indexes together.
    fn newest(
        &self,
        prefixes: &[Vec<u8>],
        before: Option<RunId>,
        since_ms: u64,
        limit: usize,
    ) -> Result<Vec<RunId>, StateError> {
        let mut runs = BTreeSet::new();
        for prefix in prefixes {
            let after = |run| keys::after(keys::newest_first(prefix, run));
            let from = before.map_or_else(|| prefix.clone(), after);
            for (key, _) in self.scan(&from, &after(RunId::new(PartitionId(0), since_ms, 0)), limit)? {
                runs.insert(keys::inverted_run_of(&key)?);
            }
        }
        Ok(runs.into_iter().rev().take(limit).collect())
    }
}

fn page_size(limit: u32) -> usize {
    limit.clamp(1, PAGE_MAX) as usize
}

/// The narrowest indexes that contain all runs of a filter.
fn index_prefixes(filter: &RunFilter) -> Vec<Vec<u8>> {
    if !filter.device.is_empty() {
        return vec![keys::device_prefix(&filter.device)];
    }
    if filter.workflow.is_empty() {
        return vec![vec![keys::HEAD]];
    }
    // A run can start or end between two scans. It is found anyway, because the scans follow its progress.
    let statuses = RunStatus::LIVE.into_iter().rev().chain(RunStatus::ENDED).map(i32::from);
    statuses
        .filter(|status| has_status(filter, *status))
        .map(|status| keys::status_prefix(&filter.workflow, status))
        .collect()
}

fn has_status(filter: &RunFilter, status: i32) -> bool {
    filter.statuses.is_empty() || filter.statuses.contains(&status)
}

fn matches(filter: &RunFilter, head: &RunHead) -> bool {
    let allows = |wanted: &str, found: &str| wanted.is_empty() || wanted == found;
    allows(&filter.workflow, &head.workflow)
        && allows(&filter.device, &head.device)
        && allows(&filter.tracking_id, &head.tracking_id)
        && head.workflow.starts_with(&filter.workflow_prefix)
        && has_status(filter, head.status)
        && filter.has_successor.is_none_or(|wanted| wanted == head.successor.is_some())
        && (filter.ended_since_ms == 0
            || (head.status().has_ended() && head.updated_ms >= filter.ended_since_ms))
}
