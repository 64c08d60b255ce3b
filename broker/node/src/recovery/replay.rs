//! Applies the log of a stopped node.
//!
//! After a crash the stored state can be far behind the log. A recovery keeps every readable entry, so it must decide by the
//! state that these entries lead to. `fleetline_partition::Salvage` applies the entries of partitions.

use std::sync::Arc;

use fleetline_cluster::ControlState;
use fleetline_cluster::after_restore::raise_versions;
use fleetline_log::NodeLog;
use fleetline_partition::{Replayed, Salvage};
use fleetline_raft_group::{Remains, Replay};
use fleetline_settings::definitions::mqtt_bridges::MQTT_BRIDGES;
use fleetline_settings::definitions::routing::ROUTING;
use fleetline_state::memory::MemState;
use fleetline_state::{KeyKind, StateBatch, StateStore};
use fleetline_streams::after_restore::MovingRecords;
use fleetline_streams::{StreamQuery, is_compacted_record};
use fleetline_types::streams::CATALOG_SETTING;
use fleetline_types::{GroupId, LogId};

use crate::backup::after_restore::copy_rows;
use crate::control_group::ControlMachine;
use crate::error::NodeError;
use crate::storage::stores::ReplicaStores;

/// Bytes of rows that are read at a time.
const READ_BYTES: usize = 1 << 20;
/// The settings whose versions outlast a recovery: in the documents of partitions, or in the decoded catalog of a running node.
/// Their very first change may be among the lost entries.
const KNOWN_BY_VERSION: [&str; 3] = [ROUTING.name, MQTT_BRIDGES.name, CATALOG_SETTING];

/// Applies the readable entries of the control group up to `last` to `store`. `false` if the state is lost and the log no
/// longer has the entries to rebuild it.
pub(super) fn apply_control(
    log: &dyn NodeLog,
    store: Arc<dyn StateStore>,
    last: Option<LogId>,
) -> Result<bool, NodeError> {
    let mut replay = Replay::begin(GroupId::CONTROL, Box::new(ControlMachine::new().0), store)?;
    if !replay.is_continued_by(log) {
        return Ok(false);
    }
    if !replay.apply_intact(log, last)? {
        replay.apply_after_loss(log, last)?;
    }
    Ok(true)
}

/// Moves the applied control state past the indexes and the versions of settings that `count` lost entries may have used.
pub(super) fn skip_control_entries(store: Arc<dyn StateStore>, count: u64) -> Result<(), NodeError> {
    let mut state = ControlState::load(store.as_ref())?;
    let mut batch = StateBatch::default();
    for (key, row) in raise_versions(&mut state, count, &KNOWN_BY_VERSION) {
        batch.put(GroupId::CONTROL, KeyKind::Setting, key, row);
    }
    store.write(batch)?;
    Ok(Replay::begin(GroupId::CONTROL, Box::new(ControlMachine::new().0), store)?.skip(count)?)
}

/// A copy in memory of the rows that applying entries needs.
fn copy_of(store: &dyn StateStore, group: GroupId) -> Result<Arc<MemState>, NodeError> {
    let copy = Arc::new(MemState::new());
    let mut snapshot = store.snapshot(group)?;
    loop {
        let mut rows = snapshot.next_rows(READ_BYTES)?;
        if rows.is_empty() {
            return Ok(copy);
        }
        rows.retain(|(kind, key, _)| *kind != KeyKind::StreamIndex && !is_compacted_record(*kind, key));
        let mut batch = StateBatch::default();
        copy_rows(group, rows, &mut batch);
        copy.write(batch)?;
    }
}

/// The records of a partition that would move if this node's copy were chosen. Changes nothing.
pub(super) fn preview_partition(
    storage: &ReplicaStores,
    partitions: u32,
    cluster_level: u32,
    remains: &Remains,
) -> Result<Option<MovingRecords>, NodeError> {
    let Some(partition) = remains.group.partition() else { return Ok(None) };
    let store = copy_of(storage.store.as_ref(), remains.group)?;
    let committed = StreamQuery::new(store.as_ref(), partition).head()?.next;
    let spares = storage.spares.of_group(remains.group);
    let salvage = Salvage {
        log: storage.log.as_ref(),
        store,
        partition,
        partitions,
        last: remains.last,
        spares,
        cluster_level,
    };
    match salvage.apply_intact()? {
        Replayed::Completely(_) => {}
        Replayed::UpToDamage(offset) => {
            salvage.apply_after_loss(offset)?;
        }
        Replayed::StateLost => return Ok(None),
    }
    Ok(Some(MovingRecords::find(salvage.store.as_ref(), partition, committed)?))
}

/// The control state after all readable entries, as far as it can be rebuilt. Changes nothing.
pub(super) fn preview_control(storage: &ReplicaStores, control: &Remains) -> Result<ControlState, NodeError> {
    if control.last.is_none() {
        return Ok(ControlState::default());
    }
    let copy = copy_of(storage.store.as_ref(), GroupId::CONTROL)?;
    apply_control(storage.log.as_ref(), copy.clone(), control.last)?;
    Ok(ControlState::load(copy.as_ref())?)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use fleetline_cluster::ControlCommand;

    use super::*;

    fn put_routes(state: &mut ControlState, value: &'static str) -> StateBatch {
        let name = ROUTING.name.to_owned();
        let expected_version = state.hub.get(&name).map_or(0, |setting| setting.version);
        let value = Bytes::from_static(value.as_bytes());
        let mut batch = StateBatch::default();
        state.apply(&ControlCommand::PutHubSetting { name, value, expected_version }, &mut batch);
        batch
    }

    /// The records of a compacted stream can be larger than the memory.
    #[test]
    fn a_preview_copies_only_the_summary_of_compacted_records() {
        let (store, group, kind) = (MemState::new(), GroupId(1), KeyKind::CompactedRecord);
        let mut batch = StateBatch::default();
        for key in [b'k', b'r', b't', 0xff] {
            batch.put(group, kind, vec![key], "row");
        }
        store.write(batch).unwrap();
        let rows = copy_of(&store, group).unwrap().scan(group, kind, b"", 9).unwrap();
        assert_eq!(rows, [(Bytes::from_static(&[0xff]), Bytes::from_static(b"row"))]);
    }

    /// A partition that keeps running has recorded the lost version, and follows only higher versions.
    #[test]
    fn the_version_of_a_lost_change_of_routes_is_not_used_again() {
        for kept in ["", "kept"] {
            let store = Arc::new(MemState::new());
            let mut state = ControlState::default();
            if !kept.is_empty() {
                store.write(put_routes(&mut state, kept)).unwrap();
            }
            put_routes(&mut state, "lost");
            skip_control_entries(store.clone(), 10).unwrap();
            let recovered = ControlState::load(store.as_ref()).unwrap();
            assert!(recovered.hub[ROUTING.name].version > state.hub[ROUTING.name].version);
            assert_eq!(recovered.hub[ROUTING.name].value, kept);
        }
    }

    /// A learner that keeps running has the lost catalog, and takes another catalog of that version for the same.
    #[test]
    fn the_version_of_a_lost_first_catalog_is_not_used_again() {
        let store = Arc::new(MemState::new());
        skip_control_entries(store.clone(), 10).unwrap();
        let recovered = ControlState::load(store.as_ref()).unwrap();
        assert_eq!(recovered.streams_version(), 10);
        assert!(recovered.streams().is_empty());
    }
}
