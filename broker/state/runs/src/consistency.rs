//! Checks that the journals, indexes, counters and plans of a partition match its runs. For tests and the simulation.

use std::collections::BTreeMap;

use bytes::Bytes;
use fleetline_state::{StateError, StateStore};
use fleetline_types::{GroupId, PartitionId};

use crate::id::RunId;
use crate::keys;
use crate::rows::{ROW_KIND, RunHead, WorkflowRow, decode, malformed};

/// The rows that nothing has accounted for yet.
struct Remaining(BTreeMap<Bytes, Bytes>);

impl Remaining {
    fn take(&mut self, key: &[u8]) -> Result<Bytes, StateError> {
        self.0.remove(key).ok_or_else(|| malformed(format!("the row {} is missing", key.escape_ascii())))
    }

    fn take_table(&mut self, table: u8) -> BTreeMap<Bytes, Bytes> {
        let mut taken = self.0.split_off(&[table][..]);
        self.0.append(&mut taken.split_off(&[table + 1][..]));
        taken
    }
}

/// Reads all rows of a partition's runs into memory, and compares them with each other.
///
/// # Errors
/// Names the first row that is missing, wrong or left over.
pub fn check_rows(store: &dyn StateStore, partition: PartitionId) -> Result<(), StateError> {
    let rows = store.scan(GroupId::of_partition(partition), ROW_KIND, b"", usize::MAX)?;
    let mut rows = Remaining(rows.into_iter().collect());
    let mut counted = BTreeMap::<String, WorkflowRow>::new();
    let mut plan_users = BTreeMap::<Bytes, u64>::new();
    let mut run_keys = BTreeMap::new();
    rows.take_table(keys::ENGINE);
    for row in rows.take_table(keys::HEAD).values() {
        let head: RunHead = decode(row)?;
        let mut bytes = 0;
        for key in (head.first_turn..head.turns).map(|number| keys::turn(head.id, number)) {
            bytes += (key.len() + rows.take(&key)?.len()) as u64;
        }
        if bytes != head.bytes {
            return Err(malformed(format!("the journal of {head:?} has {bytes} bytes")));
        }
        for key in keys::index_entries(&head).into_iter().flatten() {
            rows.take(&key)?;
        }
        counted.entry(head.workflow.clone()).or_default().count(&head, u64::saturating_add);
        run_keys.insert(head.id, keys::by_key(&head.workflow, &head.key));
        *plan_users.entry(head.plan).or_default() += 1;
    }
    for (key, row) in rows.take_table(keys::BY_KEY) {
        if run_keys.get(&decode::<RunId>(&row)?).is_none_or(|expected| *expected != key) {
            return Err(malformed(format!("no run has the key {key:?}")));
        }
    }
    for row in rows.take_table(keys::WORKFLOW).values() {
        let stored: WorkflowRow = decode(row)?;
        let WorkflowRow { workflow, plan, trigger_state, .. } = stored.clone();
        let counts = counted.remove(&workflow).unwrap_or_default();
        let expected = WorkflowRow { workflow, plan, trigger_state, ..counts };
        if stored != expected || stored.is_unused() {
            return Err(malformed(format!("{stored:?} is stored, but the runs give {expected:?}")));
        }
        *plan_users.entry(stored.plan).or_default() += 1;
    }
    if let Some(workflow) = counted.keys().next() {
        return Err(malformed(format!("the workflow {workflow} has runs but no row")));
    }
    for (hash, users) in plan_users.iter().filter(|(hash, _)| !hash.is_empty()) {
        rows.take(&keys::in_table(keys::PLAN, hash))?;
        if decode::<u64>(&rows.take(&keys::in_table(keys::PLAN_USERS, hash))?)? != *users {
            return Err(malformed(format!("the plan {hash:?} has {users} users, but another count")));
        }
    }
    rows.0.keys().next().map_or(Ok(()), |key| Err(malformed(format!("the row {key:?} belongs to no run"))))
}
