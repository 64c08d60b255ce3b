//! Wraps a partition's state machine, and checks that all replicas get the same results from the same entries.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;

use fleetline_log::NodeLog;
use fleetline_raft_group::{Command, Machine, MachineError, Reply};
use fleetline_state::{StateBatch, StateStore};
use fleetline_types::{GroupId, LogId};

use super::fleet;
use super::log::WatchedLog;

/// The real machine, whose entries and answers are compared with those of the other replicas.
pub(crate) struct WatchedMachine<M> {
    pub(crate) inner: M,
    pub(crate) group: GroupId,
    pub(crate) log: Arc<WatchedLog>,
    pub(crate) store: Arc<dyn StateStore>,
    /// Whether indexes and counts must be checked once the round is stored.
    pub(crate) fleet_changed: bool,
}

impl<M: Machine> Machine for WatchedMachine<M> {
    fn load(&mut self, store: &dyn StateStore) -> Result<(), MachineError> {
        self.fleet_changed = true;
        self.inner.load(store)
    }

    fn apply(&mut self, id: LogId, command: &Command, out: &mut StateBatch) -> Result<Reply, MachineError> {
        let reply = self.inner.apply(id, command, out)?;
        if self.log.is_alive() {
            let mut hasher = DefaultHasher::new();
            (&command.head, &command.body, &reply.0).hash(&mut hasher);
            self.log.watch.record_applied(self.group, self.log.node, id, hasher.finish());
        }
        Ok(reply)
    }

    fn end_of_round(&mut self, out: &mut StateBatch) -> Result<(), MachineError> {
        self.fleet_changed |= fleet::writes_fleet_rows(out);
        self.inner.end_of_round(out)
    }

    fn published(&mut self, id: LogId) {
        let state = self.log.state(self.group);
        let covered = state.durable.max(state.purged.map(|purged| purged.index));
        // If the log has lost its tail, the state may be ahead of it.
        if self.log.is_alive() && !state.amnesia && covered < Some(id.index) {
            let node = self.log.node;
            let group = self.group;
            let text =
                format!("P1: {node} has applied entry {id} of group {group}, on its disk is {covered:?}");
            self.log.watch.fail(text);
        }
        if std::mem::take(&mut self.fleet_changed)
            && self.log.is_alive()
            && let Some(partition) = self.group.partition()
            && let Err(error) = fleet::check(self.store.as_ref(), partition)
        {
            self.log.watch.fail(format!("{} after entry {id} of {partition}: {error}", self.log.node));
        }
        self.inner.published(id);
    }
}
