//! Named streams in the control state. Their catalog is a hub setting, and their partitions are placed like all others.
//!
//! Invariant: only the partitions of a stream in the catalog have a placement.

use bytes::Bytes;
use fleetline_state::{KeyKind, StateBatch};
use fleetline_types::streams::{CATALOG_SETTING, StreamCatalog};
use fleetline_types::{Feature, GroupId, PartitionId};

use super::{ControlState, refused};
use crate::reply::ControlError;

impl ControlState {
    /// The named streams. This decodes the catalog, so keep the result instead of calling it for each request.
    pub fn streams(&self) -> StreamCatalog {
        let stored = self.hub.get(CATALOG_SETTING);
        stored.and_then(|setting| StreamCatalog::decode(&setting.value)).unwrap_or_default()
    }

    /// The version of the catalog of named streams. It is 0 until the catalog is first stored.
    pub fn streams_version(&self) -> u64 {
        self.hub_version(CATALOG_SETTING)
    }

    /// Refuses a new catalog that would reuse a stream's number or change a stream's partitions.
    pub(super) fn check_catalog(&self, value: &Bytes) -> Result<(), ControlError> {
        let knows_origins = Feature::StreamOrigins.is_enabled_at(self.settings.feature_level);
        let knows_configs = Feature::KafkaExtensions.is_enabled_at(self.settings.feature_level);
        let decoded = StreamCatalog::decode(value).filter(|catalog| knows_configs || !catalog.has_configs());
        match decoded.filter(|catalog| knows_origins || !catalog.has_origins()) {
            Some(catalog) if catalog.may_follow(&self.streams()) => Ok(()),
            _ => {
                Err(refused("the catalog of named streams is malformed, or contradicts the current catalog"))
            }
        }
    }

    /// Removes the placements of streams that the catalog no longer lists.
    pub(super) fn unplace_deleted_streams(&mut self, out: &mut StateBatch) {
        let catalog = self.streams();
        let is_deleted = |id: PartitionId| id.stream_number().is_some() && catalog.of_partition(id).is_none();
        let deleted: Vec<PartitionId> =
            self.placements.keys().copied().filter(|id| is_deleted(*id)).collect();
        for partition in deleted {
            self.forget_first_voters(partition, out);
            out.delete(GroupId::CONTROL, KeyKind::Placement, u64::from(partition.0).to_be_bytes().to_vec());
        }
        self.placements.retain(|id, _| !is_deleted(*id));
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use fleetline_state::StateStore;
    use fleetline_state::memory::MemState;
    use fleetline_topics::partitioning::PARTITIONS_SETTING;
    use fleetline_types::NodeId;
    use fleetline_types::streams::StreamRetention;

    use super::*;
    use crate::command::ControlCommand;
    use crate::command::tests::{add, bootstrap};
    use crate::placement::PlacementChange;
    use crate::placement::tests::plan_without;
    use crate::reply::ControlReply;

    struct Hub {
        state: ControlState,
        store: MemState,
    }

    impl Hub {
        /// Three nodes with three placed device partitions.
        fn new() -> Hub {
            let mut hub = Hub { state: ControlState::default(), store: MemState::new() };
            for command in [bootstrap(3, 3), add("a"), add("b"), add("c")] {
                hub.apply(&command);
            }
            hub.state.settings.feature_level = Feature::NamedStreams.level();
            hub.place();
            hub
        }

        fn apply(&mut self, command: &ControlCommand) -> ControlReply {
            let mut out = StateBatch::default();
            let reply = self.state.apply(command, &mut out);
            self.store.write(out).unwrap();
            reply
        }

        fn put(&mut self, catalog: &StreamCatalog) -> bool {
            let name = CATALOG_SETTING.to_owned();
            let expected_version = self.state.streams_version();
            let value = catalog.encode().into();
            self.apply(&ControlCommand::PutHubSetting { name, value, expected_version }) == ControlReply::Done
        }

        /// Carries out one plan, and returns its changes.
        fn place(&mut self) -> Vec<PlacementChange> {
            let changes = plan_without(&self.state, &BTreeSet::new(), 100);
            for PlacementChange { partition, replicas, expected_epoch } in changes.iter().cloned() {
                let placed =
                    self.apply(&ControlCommand::SetPlacement { partition, replicas, expected_epoch });
                assert_eq!(placed, ControlReply::Done);
                self.apply(&ControlCommand::PlacementReached { partition, epoch: expected_epoch + 1 });
            }
            changes
        }
    }

    fn with_stream(partitions: u32) -> StreamCatalog {
        let mut catalog = StreamCatalog::default();
        catalog.add("alarms", partitions, StreamRetention::default()).unwrap();
        catalog
    }

    #[test]
    fn origins_need_feature_level_4() {
        let (mut hub, mut catalog) = (Hub::new(), StreamCatalog::default());
        catalog.begin_origin(7);
        assert!(!hub.put(&catalog));
        hub.state.settings.feature_level = Feature::StreamOrigins.level();
        assert!(hub.put(&catalog));
    }

    #[test]
    fn a_new_stream_spreads_its_leaders_and_moves_no_other_partition() {
        let mut hub = Hub::new();
        let catalog = with_stream(6);
        assert!(hub.put(&catalog));
        let changes = hub.place();
        assert!(changes.iter().map(|change| change.partition).eq(catalog.partitions()));
        for node in [1, 2, 3].map(NodeId) {
            assert_eq!(changes.iter().filter(|change| change.replicas[0] == node).count(), 2);
        }
    }

    #[test]
    fn a_lost_node_does_not_lower_the_replicas_of_new_streams_and_topics() {
        let mut hub = Hub::new();
        let name = PARTITIONS_SETTING.to_owned();
        hub.apply(&ControlCommand::PutHubSetting { name, value: "3".into(), expected_version: 0 });
        assert!(hub.put(&with_stream(4)));
        let mut changes = plan_without(&hub.state, &BTreeSet::from([NodeId(1)]), 100);
        changes.retain(|change| !change.partition.is_of_devices());
        assert_eq!(changes.len(), 7);
        for PlacementChange { replicas, .. } in changes {
            assert!(replicas.len() == 3 && replicas[0] != NodeId(1), "{replicas:?}");
        }
    }

    #[test]
    fn a_stream_that_is_deleted_during_its_creation_leaves_no_first_voters() {
        let mut hub = Hub::new();
        hub.state.settings.feature_level = Feature::StreamOrigins.level();
        let mut catalog = with_stream(1);
        assert!(hub.put(&catalog));
        let (partition, replicas) = (PartitionId::of_stream(0, 0), vec![NodeId(1), NodeId(2), NodeId(3)]);
        hub.apply(&ControlCommand::SetPlacement { partition, replicas, expected_epoch: 0 });
        assert_eq!(hub.state.first_voters.len(), 1);
        catalog.remove("alarms").unwrap();
        assert!(hub.put(&catalog));
        assert!(ControlState::load(&hub.store).unwrap().first_voters.is_empty());
    }

    #[test]
    fn a_deleted_stream_loses_its_placements_and_never_comes_back() {
        let mut hub = Hub::new();
        let created = with_stream(2);
        assert!(hub.put(&created));
        hub.place();
        assert_eq!(hub.state.placements.len(), 5);
        let mut deleted = created.clone();
        deleted.remove("alarms").unwrap();
        assert!(hub.put(&deleted));
        assert_eq!(hub.state.placements.len(), 3);
        assert_eq!(ControlState::load(&hub.store).unwrap().placements, hub.state.placements);

        let partition = PartitionId::of_stream(0, 0);
        let late = ControlCommand::SetPlacement { partition, replicas: vec![NodeId(1)], expected_epoch: 0 };
        assert!(matches!(hub.apply(&late), ControlReply::Refused(ControlError::NotFound(_))));
        assert!(!hub.put(&created) && !hub.put(&StreamCatalog::default()));
    }
}
