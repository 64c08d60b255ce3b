//! The named streams of a restored hub: those that the restored control state lists, and whose partitions the backups have.

use bytes::Bytes;
use fleetline_cluster::ControlState;
use fleetline_cluster::after_restore::replace_setting;
use fleetline_types::PartitionId;
use fleetline_types::streams::{CATALOG_SETTING, StreamCatalog, number_after_loss};

/// Updates the catalog in `state` at the time `now_ms`. `later` is the control state of a later backup. Returns the changed
/// rows, and notes for the operator.
///
/// The catalog gets an origin at any feature level, because a restored hub creates no stream before it has risen.
pub(crate) fn renew_streams(
    state: &mut ControlState,
    later: Option<&ControlState>,
    is_in_backup: impl Fn(PartitionId) -> bool,
    now_ms: u64,
) -> (Vec<(Vec<u8>, Bytes)>, Vec<String>) {
    let before = state.streams();
    let mut catalog = before.clone();
    let mut notes = Vec::new();
    for stream in before.iter().filter(|stream| !stream.partition_ids().all(&is_in_backup)) {
        if catalog.remove(&stream.name).is_ok() {
            notes.push(format!(
                "stream {}: not restored, because no backup has all of its partitions as they were then",
                stream.name
            ));
        }
    }
    let later: StreamCatalog = later.map(ControlState::streams).unwrap_or_default();
    for stream in later.iter().filter(|stream| stream.number >= before.next_number()) {
        notes.push(format!("stream {}: not restored, because it was created later", stream.name));
    }
    // Running clients, and documents in other partitions, can refer to lost streams by number.
    catalog.skip_to(number_after_loss(before.next_number().max(later.next_number()), now_ms));
    catalog.begin_origin(now_ms);
    (vec![replace_setting(state, CATALOG_SETTING, catalog.encode().into())], notes)
}

#[cfg(test)]
mod tests {
    use fleetline_hub::named_streams::first_offset;
    use fleetline_state::memory::MemState;
    use fleetline_state::{KeyKind, StateBatch, StateStore};
    use fleetline_types::streams::StreamRetention;
    use fleetline_types::{FEATURE_LEVEL, Gaps, GroupId};

    use super::*;

    fn with_streams(names: &[&str]) -> ControlState {
        let mut catalog = StreamCatalog::default();
        for name in names {
            catalog.add(name, 2, StreamRetention::default()).unwrap();
        }
        let mut state = ControlState::default();
        state.settings.feature_level = FEATURE_LEVEL;
        replace_setting(&mut state, CATALOG_SETTING, catalog.encode().into());
        state
    }

    #[test]
    fn streams_that_the_backup_lacks_are_named_and_their_numbers_stay_unused() {
        let mut state = with_streams(&["whole", "partial"]);
        let later = with_streams(&["whole", "partial", "new"]);
        let (_, notes) = renew_streams(&mut state, Some(&later), |id| id != PartitionId::of_stream(1, 1), 0);
        let catalog = state.streams();
        assert!(catalog.iter().map(|stream| stream.name.as_str()).eq(["whole"]));
        assert_eq!((catalog.next_number(), notes.len()), (number_after_loss(3, 0), 2));
        assert!(notes[0].starts_with("stream partial:") && notes[1].starts_with("stream new:"), "{notes:?}");
    }

    #[test]
    fn a_stream_starts_above_lost_offsets_after_the_restore_of_an_earlier_level() {
        let mut state = ControlState::default();
        state.settings.feature_level = 3;
        let (rows, _) = renew_streams(&mut state, None, |_| false, 1_800_000_000_000);
        let (store, mut batch) = (MemState::new(), StateBatch::default());
        for (key, row) in rows {
            batch.put(GroupId::CONTROL, KeyKind::Setting, key, row);
        }
        store.write(batch).unwrap();
        let stored = ControlState::load(&store).unwrap();
        let mut catalog = stored.streams();
        let new = catalog.add("lost", 1, StreamRetention::default()).unwrap();
        assert!(first_offset(&catalog, PartitionId::of_stream(new.number, 0)) > Gaps::LOWEST_END);
    }

    #[test]
    fn two_restores_that_choose_the_same_number_have_different_origins() {
        let restore = |now_ms| {
            let mut state = ControlState::default();
            renew_streams(&mut state, None, |_| false, now_ms);
            let catalog = state.streams();
            (catalog.next_number(), catalog.origin_of(catalog.next_number()))
        };
        let (first, second) = (restore(1000), restore(4_097_000));
        assert!(first.0 == second.0 && first.1 != second.1, "{first:?} and {second:?}");
    }

    #[test]
    fn the_first_stream_after_the_backup_counts_as_deleted() {
        let mut state = ControlState::default();
        renew_streams(&mut state, None, |_| false, 0);
        assert!(state.streams().is_deleted(0));
    }
}
