//! The named streams of a restored hub: those that the restored control state lists, and whose partitions the backups have.

use bytes::Bytes;
use fleetline_cluster::ControlState;
use fleetline_cluster::after_restore::{replace_setting, upgrade_to};
use fleetline_types::streams::{CATALOG_SETTING, StreamCatalog, number_after_loss};
use fleetline_types::{Feature, PartitionId};

/// Updates the catalog in `state` at the time `now_ms`. `later` is the control state of a later backup. Returns the changed
/// rows, and notes for the operator.
///
/// It also raises a hub that is below the level of [`Feature::StableOffsets`]. There, a new stream with the name of a lost
/// stream would start at offset 0, and the lost stream's consumers would skip its records. The hub rises to the level of
/// [`Feature::CompatibilityOptions`], because it would lose the behavior of its release at the level in between.
pub(crate) fn renew_streams(
    state: &mut ControlState,
    later: Option<&ControlState>,
    is_in_backup: impl Fn(PartitionId) -> bool,
    now_ms: u64,
) -> (Vec<(Vec<u8>, Bytes)>, Vec<String>) {
    let before = state.streams();
    let mut catalog = before.clone();
    let mut notes = Vec::new();
    let (old_level, level) = (state.settings.feature_level, Feature::CompatibilityOptions.level());
    let mut rows = Vec::new();
    if !Feature::StableOffsets.is_enabled_at(old_level) {
        rows = upgrade_to(state, level);
        notes.push(format!(
            "the feature level rises from {old_level} to {level}, so that consumers keep their positions. Release 0.4.0 and \
             earlier releases can't run this hub: to roll back, restore with that release"
        ));
    }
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
    rows.push(replace_setting(state, CATALOG_SETTING, catalog.encode().into()));
    (rows, notes)
}

#[cfg(test)]
mod tests {
    use fleetline_hub::named_streams::first_offset;
    use fleetline_settings::definitions::routing::{DataRules, ROUTING};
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
        state.settings.feature_level = Feature::NamedStreams.level();
        let (rows, notes) = renew_streams(&mut state, None, |_| false, 1_800_000_000_000);
        assert!(notes[0].starts_with("the feature level rises from 3 to 5"), "{notes:?}");
        let (store, mut batch) = (MemState::new(), StateBatch::default());
        for (key, row) in rows {
            batch.put(GroupId::CONTROL, KeyKind::Setting, key, row);
        }
        store.write(batch).unwrap();
        let stored = ControlState::load(&store).unwrap();
        assert_eq!(stored.settings.feature_level, Feature::CompatibilityOptions.level());
        let mut catalog = stored.streams();
        let new = catalog.add("lost", 1, StreamRetention::default()).unwrap();
        assert!(first_offset(&catalog, PartitionId::of_stream(new.number, 0)) > Gaps::LOWEST_END);
    }

    #[test]
    fn a_restored_endpoint_keeps_the_data_rules_of_its_level() {
        for (level, expected) in [(3, DataRules::Lenient), (4, DataRules::Strict)] {
            let mut state = ControlState::default();
            state.settings.feature_level = level;
            replace_setting(&mut state, ROUTING.name, r#"{"endpoints":{"db":{"kind":"influxdb"}}}"#.into());
            let (rows, _) = renew_streams(&mut state, None, |_| false, 0);
            let routing = ROUTING.decode(&state.hub_value(ROUTING.name)).unwrap();
            assert_eq!(routing.data_rules("db"), expected);
            assert_eq!(rows.iter().any(|(key, _)| key.ends_with(ROUTING.name.as_bytes())), level == 3);
        }
    }

    #[test]
    fn two_restores_that_choose_the_same_number_have_different_origins() {
        let restore = |now_ms| {
            let mut state = ControlState::default();
            state.settings.feature_level = Feature::StreamOrigins.level();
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
