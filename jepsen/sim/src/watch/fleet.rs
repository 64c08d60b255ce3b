//! Checks a replica's indexes and counts against its twins and job results.

use bytes::Bytes;
use fleetline_devices::{DeviceQuery, TwinRow, check_derived_rows};
use fleetline_state::{KeyKind, StateBatch, StateOp, StateStore};
use fleetline_twins::Section;
use fleetline_types::{GroupId, PartitionId};
use prost::Message;
use serde_json::{Value, json};

/// The paths for which the workload declares indexes.
pub(crate) const DECLARED: [[&str; 3]; 2] =
    [["properties", "desired", "job"], ["properties", "reported", "fw"]];
/// The workload's tags and properties are numbers below this.
pub(crate) const VALUES: u64 = 3;

/// Whether a round writes index, result or count rows.
pub(super) fn writes_fleet_rows(round: &StateBatch) -> bool {
    round.ops.iter().any(|op| match op {
        StateOp::Put(row, _) | StateOp::Delete(row) => row.kind >= KeyKind::Index,
        StateOp::DeleteRange { kind, .. } => *kind >= KeyKind::Index,
        StateOp::DeleteGroup(_) => false,
    })
}

/// Checks the rows of a partition. Rows that a fault has made unreadable aren't checked.
pub(super) fn check(store: &dyn StateStore, partition: PartitionId) -> Result<(), String> {
    let mut rows = Vec::new();
    for kind in [KeyKind::Index, KeyKind::Device, KeyKind::Twin, KeyKind::JobResult, KeyKind::Count] {
        let Ok(found) = store.scan(GroupId::of_partition(partition), kind, b"", usize::MAX) else {
            return Ok(());
        };
        rows.extend(found.into_iter().map(|(key, row)| (kind, key, row)));
        if rows.is_empty() {
            // A new partition has no index rows before its first rise.
            return Ok(());
        }
    }
    check_derived_rows(&rows)?;
    let twins = rows.iter().filter(|(kind, ..)| *kind == KeyKind::Twin);
    let twins: Vec<_> = twins.filter_map(|(_, key, row)| Some((key, to_json(row)?))).collect();
    check_lookups(DeviceQuery::new(store, partition), &twins)
}

/// Each index that a query may use must list the twins that a scan finds.
fn check_lookups(query: DeviceQuery<'_>, twins: &[(&Bytes, Value)]) -> Result<(), String> {
    let indexes = query.indexes().map_err(|error| error.to_string())?;
    for path in [&["tags", "site"][..], &DECLARED[0], &DECLARED[1]] {
        let pointer = format!("/{}", path.join("/"));
        for value in (0..VALUES).map(Value::from) {
            let Some(prefix) = indexes.prefix(path, &value) else { continue };
            let listed = query.indexed(&prefix, b"", usize::MAX).map_err(|error| error.to_string())?;
            let scanned = twins.iter().filter(|(_, twin)| twin.pointer(&pointer) == Some(&value));
            let scanned: Vec<Bytes> = scanned.map(|(key, _)| Bytes::clone(key)).collect();
            if listed != scanned {
                return Err(format!(
                    "for {pointer} = {value}, the index lists {listed:?} and a scan finds {scanned:?}"
                ));
            }
        }
    }
    Ok(())
}

fn to_json(row: &[u8]) -> Option<Value> {
    let twin = TwinRow::decode(row).ok()?;
    let tags: Value = serde_json::from_slice(&twin.tags).ok()?;
    let (desired, reported) = (Section::decode(&twin.desired).ok()?, Section::decode(&twin.reported).ok()?);
    Some(
        json!({ "tags": tags, "properties": { "desired": desired.document, "reported": reported.document } }),
    )
}
