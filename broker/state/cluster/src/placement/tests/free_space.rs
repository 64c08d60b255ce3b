//! Plans for disks of limited size.

use super::*;

const RESERVE: u64 = 160;

/// A cluster whose replicas have sizes.
struct Hub {
    state: ControlState,
    /// The size of each partition.
    sizes: Vec<u64>,
    /// The space above the reserve on each node, from node 1 on.
    disks: Vec<u64>,
    /// The nodes that have the data of each partition.
    copies: BTreeMap<PartitionId, Vec<NodeId>>,
    lost: BTreeSet<NodeId>,
}

impl Hub {
    fn new(sizes: &[u64], disks: &[u64]) -> Hub {
        let mut state = cluster(sizes.len() as u32, 3, &vec![""; disks.len()]);
        settle(&mut state, &BTreeSet::new());
        let (copies, lost) = Default::default();
        let mut hub = Hub { state, sizes: sizes.to_vec(), disks: disks.to_vec(), copies, lost };
        hub.finish_copies();
        hub
    }

    fn add_node(&mut self, disk: u64) {
        self.state.apply(&add(&format!("added-{}", self.disks.len())), &mut StateBatch::default());
        self.disks.push(disk);
    }

    fn finish_copies(&mut self) {
        reach_all(&mut self.state);
        self.copies =
            self.state.placements.iter().map(|(id, placed)| (*id, placed.replicas.clone())).collect();
    }

    fn logs(&self, node: u64) -> BTreeMap<PartitionId, u64> {
        let held = self.copies.iter().filter(|(_, holders)| holders.contains(&NodeId(node)));
        held.map(|(partition, _)| (*partition, self.sizes[partition.0 as usize])).collect()
    }

    fn used(&self, node: u64) -> u64 {
        self.logs(node).values().sum()
    }

    fn seen(&self) -> Observations {
        let space = |(node, disk): (u64, &u64)| {
            let free_bytes = (RESERVE + disk).saturating_sub(self.used(node));
            (
                NodeId(node),
                NodeSpace { free_bytes, reserve_bytes: RESERVE, state_bytes: 0, log_bytes: self.logs(node) },
            )
        };
        let spaces =
            (1..).zip(&self.disks).map(space).filter(|(node, _)| !self.lost.contains(node)).collect();
        Observations { lost: self.lost.clone(), down: self.lost.clone(), spaces }
    }

    /// Plans several times before any data arrives, and repeats that until nothing changes. No copy may use a node's headroom.
    fn settle(&mut self) -> SpaceShortage {
        for _ in 0..1000 {
            let (before, seen) = (self.copies.clone(), self.seen());
            for _ in 0..3 {
                let changes = plan(&self.state, &seen, 2);
                place(&mut self.state, changes);
            }
            self.finish_copies();
            for (node, disk) in (1..).zip(&self.disks) {
                let has_gained = self.logs(node).keys().any(|id| !before[id].contains(&NodeId(node)));
                assert!(
                    !has_gained || self.used(node) <= disk - disk / 8,
                    "node {node}: {:?}",
                    self.logs(node)
                );
            }
            if self.copies == before {
                return space_shortage(&self.state, &seen);
            }
        }
        panic!("placement does not settle");
    }
}

fn waiting(shortage: &SpaceShortage) -> Vec<(Option<u64>, usize)> {
    shortage.waiting.iter().map(|(node, partitions)| (node.map(|node| node.0), partitions.len())).collect()
}

#[test]
fn a_rebuild_copies_what_fits_and_continues_when_there_is_room() {
    let remedies: [fn(&mut Hub); 4] = [
        |hub| hub.add_node(850),
        |hub| hub.disks.fill(1000),
        |hub| hub.sizes.fill(80),
        |hub| hub.lost.clear(),
    ];
    for remedy in remedies {
        let mut hub = Hub::new(&[100; 8], &[850; 4]);
        assert_eq!(hub.settle().irreplaceable, [1, 2, 3, 4].map(NodeId));
        hub.lost = nodes(&[4]);
        assert_eq!(waiting(&hub.settle()), [(Some(4), 3)]);
        assert_eq!([1, 2, 3].map(|node| hub.used(node)), [700; 3]);
        remedy(&mut hub);
        assert_eq!(waiting(&hub.settle()), []);
        check(&hub.state, &hub.lost);
    }
}

#[test]
fn a_rebuild_goes_to_the_running_node_that_has_room() {
    let mut hub = Hub::new(&[100], &[1000; 3]);
    [100, 1000, 1000].into_iter().for_each(|disk| hub.add_node(disk));
    hub.lost = nodes(&[3]);
    let seen = Observations { down: nodes(&[3, 5]), ..hub.seen() };
    assert_eq!(BTreeSet::from_iter(plan(&hub.state, &seen, 4).remove(0).replicas), nodes(&[1, 2, 6]));
}

#[test]
fn a_drain_and_a_higher_factor_wait_for_room() {
    let mut hub = Hub::new(&[100; 8], &[750; 4]);
    drain(&mut hub.state, 2);
    assert_eq!(waiting(&hub.settle()), [(Some(2), 6)]);

    let mut hub = Hub::new(&[100; 5], &[400; 5]);
    hub.state.settings.replicas = 5;
    assert_eq!(waiting(&hub.settle()), [(None, 5)]);
    hub.disks.fill(600);
    assert_eq!(waiting(&hub.settle()), []);
    check(&hub.state, &hub.lost);
}

#[test]
fn new_nodes_relieve_full_disks_as_far_as_they_have_room() {
    let mut hub = Hub::new(&[100; 8], &[800; 3]);
    hub.add_node(400);
    hub.settle();
    assert_eq!([1, 2, 3, 4].map(|node| hub.used(node)), [700, 700, 700, 300]);
}

#[test]
fn a_replacement_needs_room_for_all_replicas() {
    let mut hub = Hub::new(&[100; 8], &[1000; 3]);
    [900, 1000].into_iter().for_each(|disk| hub.add_node(disk));
    hub.lost = nodes(&[3]);
    let fits = [4, 5].map(|new| has_room_to_replace(&hub.state, &hub.seen(), NodeId(3), NodeId(new)));
    assert_eq!(fits, [false, true]);
}

#[test]
fn the_state_counts_and_a_node_without_a_report_is_not_limited() {
    let mut hub = Hub::new(&[100], &[1000; 3]);
    hub.add_node(400);
    hub.lost = nodes(&[3]);
    let is_rebuilt = |seen: &Observations| {
        plan(&hub.state, seen, 4).iter().any(|change| change.replicas.contains(&NodeId(4)))
    };
    let mut seen = hub.seen();
    assert!(is_rebuilt(&seen));
    seen.spaces.values_mut().take(2).for_each(|space| space.state_bytes = 300);
    assert!(!is_rebuilt(&seen));
    seen.spaces.remove(&NodeId(4));
    assert!(is_rebuilt(&seen));
}

#[test]
fn space_is_not_blamed_if_nothing_would_be_rebuilt_anyway() {
    assert_eq!(Hub::new(&[100; 8], &[1000; 4]).settle(), SpaceShortage::default());
    let mut three = Hub::new(&[100; 8], &[800; 3]);
    assert_eq!(three.settle(), SpaceShortage::default());
    three.lost = nodes(&[3]);
    assert_eq!(three.settle(), SpaceShortage::default());

    three.add_node(50);
    assert_eq!(waiting(&three.settle()), [(Some(3), 8)]);
    three.lost = nodes(&[2, 3]);
    assert_eq!(three.settle(), SpaceShortage::default(), "no partition has a majority");
}

proptest! {
    /// After any events, no copy uses headroom and no partition loses a replica. With room, all rules hold again.
    #[test]
    fn copies_never_fill_a_disk(
        sizes in prop::collection::vec(1u64..300, 1..12),
        disks in prop::collection::vec(200u64..2000, 4..7),
        events in prop::collection::vec((0..4, 1u64..5, 100u64..2000), 1..5),
    ) {
        let mut hub = Hub::new(&sizes, &disks);
        for (event, node, disk) in events {
            match event {
                0 => hub.lost = nodes(&[node]),
                1 => hub.add_node(disk),
                2 if staying(&hub.state) > 5 => drain(&mut hub.state, node),
                _ if staying(&hub.state) >= 5 => hub.state.settings.replicas = 5,
                _ => hub.lost.clear(),
            }
            let before = hub.copies.clone();
            hub.settle();
            prop_assert!(hub.copies.iter().all(|(id, holders)| holders.len() >= before[id].len()));
        }
        hub.disks.fill(10_000);
        hub.lost.clear();
        prop_assert_eq!(hub.settle(), SpaceShortage::default());
        check(&hub.state, &hub.lost);
    }
}
