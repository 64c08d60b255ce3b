//! Reads of indexes, counts and job results.
//!
//! A page is not a snapshot. An identity that changes during the read can be missing from the page.

use std::collections::BTreeMap;

use bytes::Bytes;
use fleetline_state::{KeyKind, Row, StateError};

use super::{DeviceQuery, Page, after};
use crate::index::{IndexesRow, assignment_prefix};
use crate::request::{Count, JobResult};
use crate::rows::{CountRow, Counted, DeviceKey, JobResultRow, count_prefix, result_key};
use crate::state::{decode, scan_prefix};

/// The results that a page reads at least when it looks for one state.
const FILTERED_READ_MIN: usize = 1000;

/// An identity in the index of assignments.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Assigned {
    /// The identity.
    pub key: DeviceKey,
    /// The assignment's state.
    pub state: u32,
    /// When the state last changed.
    pub since_ms: u64,
}

impl DeviceQuery<'_> {
    /// The partition's indexes. Below feature level 3, no index is complete.
    pub fn indexes(&self) -> Result<IndexesRow, StateError> {
        Ok(self.row(KeyKind::Index, b"")?.unwrap_or_default())
    }

    /// The row keys that an index has under `prefix`, in order, from the row key `from` on.
    pub fn indexed(&self, prefix: &[u8], from: &[u8], limit: usize) -> Result<Vec<Bytes>, StateError> {
        Ok(self.below(KeyKind::Index, prefix, from, limit)?.into_iter().map(|(key, _)| key).collect())
    }

    /// The counts of these jobs, configurations or rollouts. Without numbers, all counts of that kind.
    pub fn counts(&self, of: Counted, numbers: &[u64]) -> Result<Vec<Count>, StateError> {
        let mut prefixes: Vec<_> = numbers.iter().map(|number| count_prefix(of, *number)).collect();
        if prefixes.is_empty() {
            prefixes.push(vec![of as u8]);
        }
        let mut counts =
            if of == Counted::Rollout { self.counts(Counted::Assignment, numbers)? } else { Vec::new() };
        for prefix in prefixes {
            for (key, row) in
                scan_prefix(self.store, self.group, KeyKind::Count, &prefix, &prefix, usize::MAX)?
            {
                let [_, number @ .., state] = sized::<10>(KeyKind::Count, &key)?;
                let CountRow { devices } = decode(KeyKind::Count, &row)?;
                counts.push(Count { number: u64::from_be_bytes(number), state: state.into(), devices });
            }
        }
        Ok(counts)
    }

    /// A job's result for one identity.
    pub fn job_result(&self, job: u64, key: &DeviceKey) -> Result<Option<JobResultRow>, StateError> {
        self.row(KeyKind::JobResult, &result_key(job, key))
    }

    /// A job's results from the row key `from` on. If `state` isn't 0, only results in that state are returned, and a page
    /// can be empty although more pages follow.
    pub fn job_results(
        &self,
        job: u64,
        state: u32,
        from: &[u8],
        limit: usize,
    ) -> Result<Page<JobResult>, StateError> {
        let read_max = if state == 0 { limit.saturating_add(1) } else { limit.max(FILTERED_READ_MIN) };
        let found = self.below(KeyKind::JobResult, &job.to_be_bytes(), from, read_max)?;
        let next = found.last().filter(|_| found.len() == read_max).map(|(key, _)| after(key));
        let mut rows = Vec::new();
        for (row_key, row) in found {
            let row: JobResultRow = decode(KeyKind::JobResult, &row)?;
            if state != 0 && row.state != state {
                continue;
            }
            if rows.len() == limit {
                return Ok(Page { rows, next: Some(row_key) });
            }
            rows.extend(DeviceKey::from_row_key(&row_key).map(|key| JobResult { job, key, row }));
        }
        Ok(Page { rows, next })
    }

    /// The identities whose assignment `number` has one of `states`, or any state if the list is empty.
    ///
    /// With `until_ms`, only states that began at or before that time are returned. A page can then be empty although more pages
    /// follow.
    pub fn assigned(
        &self,
        number: u64,
        states: &[u32],
        until_ms: Option<u64>,
        from: &[u8],
        limit: usize,
    ) -> Result<Page<Assigned>, StateError> {
        let counts = self.counts(Counted::Assignment, &[number])?;
        let in_use = counts.into_iter().map(|count| count.state);
        let mut found = BTreeMap::new();
        for state in in_use.filter(|state| states.is_empty() || states.contains(state)) {
            let prefix = assignment_prefix(number, state);
            for (key, since) in self.below(KeyKind::Index, &prefix, from, limit.saturating_add(1))? {
                found.insert(key, (state, u64::from_be_bytes(sized(KeyKind::Index, &since)?)));
            }
        }
        let next = found.keys().nth(limit).cloned();
        let rows = found.into_iter().take(limit).filter_map(|(key, (state, since_ms))| {
            let key = DeviceKey::from_row_key(&key)?;
            until_ms.is_none_or(|until_ms| since_ms <= until_ms).then_some(Assigned { key, state, since_ms })
        });
        Ok(Page { rows: rows.collect(), next })
    }

    /// The rows under `prefix`. Both `from` and the returned keys are without the prefix.
    fn below(&self, kind: KeyKind, prefix: &[u8], from: &[u8], limit: usize) -> Result<Vec<Row>, StateError> {
        let rows = scan_prefix(self.store, self.group, kind, &[prefix, from].concat(), prefix, limit)?;
        Ok(rows.into_iter().map(|(key, row)| (key.slice(prefix.len()..), row)).collect())
    }
}

fn sized<const N: usize>(kind: KeyKind, bytes: &[u8]) -> Result<[u8; N], StateError> {
    let reason = || format!("{} bytes instead of {N}", bytes.len());
    bytes.try_into().map_err(|_| StateError::Malformed { kind: kind as u8, reason: reason() })
}
