//! Scripts and a model test for the history of starts.

use std::collections::BTreeSet;

use proptest::prelude::*;

use super::*;

/// Three nodes that have all met. Node 0 is the one that gets copied.
struct Hub {
    nodes: [StartHistory; 3],
    nonces: u64,
}

impl Hub {
    fn new() -> Hub {
        let mut hub = Hub { nodes: Default::default(), nonces: 0 };
        (0..3).for_each(|node| hub.start(node));
        for (one, other) in [(0, 1), (0, 2), (1, 2)] {
            hub.meet(one, other).unwrap();
        }
        hub
    }

    fn start(&mut self, node: usize) {
        self.nonces += 1;
        self.nodes[node].begin(&format!("disk{node}"), self.nonces);
    }

    fn meet(&mut self, one: usize, other: usize) -> Result<(), usize> {
        let [first, second] = self.nodes.get_disjoint_mut([one, other]).unwrap();
        meet((id(one), first), (id(other), second)).map_err(|node| node.0 as usize)
    }

    /// Copies node 0, restarts it, lets it meet these peers, and puts the copy back.
    fn put_back_after_meeting(&mut self, peers: &[usize]) -> StartHistory {
        let copy = self.nodes[0].clone();
        self.start(0);
        peers.iter().for_each(|peer| self.meet(0, *peer).unwrap());
        std::mem::replace(&mut self.nodes[0], copy)
    }

    fn bytes(&self, node: usize) -> usize {
        serde_json::to_vec(&self.nodes[node]).unwrap().len()
    }
}

fn id(node: usize) -> NodeId {
    NodeId(node as u64)
}

/// Neither starts alone nor starts with a peer that missed the later start help a copy.
#[test]
fn a_copy_is_refused_however_often_it_starts() {
    for (starts, has_company) in [(1, false), (2, false), (100_000, false), (2, true), (1_000, true)] {
        let mut hub = Hub::new();
        hub.put_back_after_meeting(&[1]);
        for _ in 0..starts {
            hub.start(0);
            if has_company {
                hub.meet(0, 2).unwrap();
            }
        }
        assert_eq!(hub.meet(0, 1), Err(0), "after {starts} starts");
        assert_eq!(hub.meet(2, 0), Err(0), "it knows now");
        assert!(hub.bytes(0) < 1_000);
    }
}

/// One peer misses all starts, and the other never gets the claims.
#[test]
fn an_original_is_admitted_however_many_starts_a_peer_misses() {
    let mut hub = Hub::new();
    for _ in 0..1_000 {
        hub.start(0);
        let sightings = hub.nodes[2].sightings_of(id(0));
        hub.nodes[0].claim(id(2), &sightings).unwrap();
    }
    assert!(hub.bytes(0) < 1_000);
    assert_eq!((hub.meet(0, 1), hub.meet(2, 0)), (Ok(()), Ok(())));
}

#[test]
fn a_peer_that_was_down_learns_of_the_start_from_another_peer() {
    let mut hub = Hub::new();
    let original = hub.put_back_after_meeting(&[1]);
    hub.meet(2, 1).unwrap();
    hub.start(0);
    assert_eq!(hub.meet(0, 2), Err(0));
    hub.nodes[0] = original;
    hub.start(0);
    assert_eq!(hub.meet(0, 2), Ok(()));
}

#[test]
fn a_retired_copy_replaces_the_original_at_its_next_start() {
    let mut hub = Hub::new();
    let original = hub.put_back_after_meeting(&[1, 2]);
    hub.start(0);
    assert_eq!(hub.meet(0, 1), Err(0));
    assert_eq!(hub.nodes[0].retire(), Retired::Rebuild);
    assert_eq!(hub.meet(0, 1), Err(0), "this start still has the old log");
    hub.start(0);
    assert_eq!((hub.meet(0, 1), hub.meet(0, 2)), (Ok(()), Ok(())));
    hub.nodes[0] = original;
    hub.start(0);
    assert_eq!(hub.meet(0, 1), Err(0));
}

/// A clone that has met the running original doesn't take its place while it restarts.
#[test]
fn a_clone_leaves_the_original_its_place() {
    let mut hub = Hub::new();
    let original = hub.put_back_after_meeting(&[1, 2]);
    hub.start(0);
    hub.nodes[0].note_rival();
    hub.start(0);
    assert_eq!(hub.meet(0, 1), Err(0));
    assert_eq!(hub.nodes[0].retire(), Retired::Duplicate);
    hub.nodes[0] = original;
    hub.start(0);
    assert_eq!(hub.meet(0, 1), Ok(()));
}

#[test]
fn only_one_of_two_simultaneous_claims_is_admitted() {
    let mut hub = Hub::new();
    let sightings = hub.nodes[1].sightings_of(id(0));
    let admitted = [100, 101].map(|nonce| {
        let mut clone = hub.nodes[0].clone();
        clone.begin("disk0", nonce);
        let claim = clone.claim(id(1), &sightings).unwrap();
        hub.nodes[1].admit(id(0), &claim)
    });
    assert_eq!(admitted, [true, false]);
}

/// Releases up to 0.3.0 stored only the last start of the directory and of each peer.
#[test]
fn an_inherited_history_tells_the_original_from_a_copy() {
    for (number, nonce, expected) in [(7, "a", Ok(())), (6, "z", Err(0)), (7, "b", Err(0))] {
        let mut hub = Hub { nodes: Default::default(), nonces: 0 };
        hub.nodes[0] = StartHistory::inherited(number, nonce, BTreeMap::new());
        hub.nodes[1] = StartHistory::inherited(3, "c", BTreeMap::from([(0, "disk0/7/a".to_owned())]));
        [0, 0, 0, 1].into_iter().for_each(|node| hub.start(node));
        assert_eq!(hub.meet(0, 1), expected, "{number}/{nonce}");
    }
}

#[test]
fn a_recovery_accepts_copies_of_different_ages() {
    let mut hub = Hub::new();
    hub.put_back_after_meeting(&[1]);
    hub.start(0);
    assert_eq!(hub.meet(0, 1), Err(0));
    hub.nodes.iter_mut().for_each(StartHistory::forget_peers);
    hub.start(0);
    assert_eq!(hub.meet(0, 1), Ok(()));
}

/// The original isn't blamed when a peer is put back to a copy, and remembers an early start.
#[test]
fn a_peer_that_goes_back() {
    let mut hub = Hub::new();
    let copy = hub.nodes[1].clone();
    for _ in 0..20 {
        hub.start(1);
        hub.start(0);
        hub.meet(0, 1).unwrap();
    }
    hub.nodes[1] = copy;
    hub.start(1);
    assert_eq!(hub.meet(0, 1), Err(1));
}

#[test]
fn the_number_of_tracked_peers_is_limited() {
    let mut hub = Hub::new();
    for peer in 10..1_000 {
        hub.start(0);
        hub.nodes[0].claim(NodeId(peer), &[]).unwrap();
    }
    assert_eq!(hub.nodes[0].announced.len(), PEERS_MAX);
    assert_eq!(hub.meet(0, 1), Ok(()));
}

#[test]
fn the_stored_form_is_pinned() {
    let stored = r#"{"disk":"d","current":{"number":3,"nonce":"c"},"floor":{"number":1,"nonce":"a"},
        "told":{"2":{"known":{"number":2,"nonce":"b"},"offered":[{"number":3,"nonce":"c"}]}},"overtaken_by":null,
        "has_rival":false,"seen":{"2":"e/1/x"},"reported":{"3":{"witness":2,"incarnation":"f/4/y"}}}"#;
    let mut history: StartHistory = serde_json::from_str(stored).unwrap();
    assert_eq!(serde_json::to_string(&history).unwrap(), stored.split_whitespace().collect::<String>());
    let claim = history.claim(NodeId(2), &[Sighting::direct("d/2/b")]).unwrap();
    let sent = r#"{"incarnation":"d/3/c","follows":[{"witness":null,"incarnation":"d/2/b"}],
        "others":{"3":{"witness":2,"incarnation":"f/4/y"}}}"#;
    assert_eq!(serde_json::to_string(&claim).unwrap(), sent.split_whitespace().collect::<String>());
}

#[derive(Clone, Debug)]
enum Step {
    Copy,
    PutBack(usize),
    Start(usize),
    /// Node 0 connects. The connection may break after the claim was stored, and a refused node may crash at once.
    Connect {
        peer: usize,
        completes: bool,
    },
    PeersMeet,
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let connect = (1..3usize, any::<bool>()).prop_map(|(peer, completes)| Step::Connect { peer, completes });
    let step = prop_oneof![
        1 => Just(Step::Copy),
        1 => (0..8usize).prop_map(Step::PutBack),
        3 => (1..4usize).prop_map(Step::Start),
        6 => connect,
        1 => Just(Step::PeersMeet),
    ];
    prop::collection::vec(step, 0..120)
}

/// The unlimited history of a directory of node 0.
#[derive(Clone, Default)]
struct Truth {
    /// Each start that was claimed, with the peer.
    claims: BTreeSet<(usize, String)>,
    /// How often it was rebuilt, counting the rebuilds of the directories that it replaced.
    generation: u64,
    is_known_copy: bool,
}

impl Truth {
    fn note_claim(&mut self, hub: &Hub, peer: usize) {
        self.claims.insert((peer, hub.nodes[0].incarnation().to_string()));
    }

    fn lacks(&self, peer: usize, seen: &Sighting) -> bool {
        let witness = seen.witness.map_or(peer, |witness| witness as usize);
        !self.claims.contains(&(witness, seen.incarnation.clone()))
            && generation_of(&seen.incarnation) >= self.generation
    }
}

fn generation_of(incarnation: &str) -> u64 {
    Incarnation::parse(incarnation).start.unwrap().0 / GENERATION
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(1_000))]

    /// A directory is refused exactly if a peer knows of a start that the directory has neither claimed nor replaced.
    #[test]
    fn the_limited_history_decides_like_a_complete_history(steps in steps()) {
        let mut hub = Hub::new();
        let mut truth = Truth::default();
        (1..3).for_each(|peer| truth.note_claim(&hub, peer));
        let mut copies = Vec::new();
        for step in steps {
            match step {
                Step::Copy => copies.push((hub.nodes[0].clone(), truth.clone())),
                Step::PutBack(_) if copies.is_empty() => {}
                Step::PutBack(which) => {
                    let which = which % copies.len();
                    std::mem::swap(&mut copies[which].0, &mut hub.nodes[0]);
                    std::mem::swap(&mut copies[which].1, &mut truth);
                    hub.start(0);
                }
                Step::Start(times) => (0..times).for_each(|_| hub.start(0)),
                Step::PeersMeet => prop_assert_eq!(hub.meet(1, 2), Ok(())),
                Step::Connect { peer, completes } => {
                    let sightings = hub.nodes[peer].sightings_of(id(0));
                    truth.is_known_copy |= sightings.iter().any(|seen| truth.lacks(peer, seen));
                    let is_refused = if completes {
                        hub.meet(0, peer).is_err()
                    } else {
                        hub.nodes[0].claim(id(peer), &sightings).is_err()
                    };
                    prop_assert_eq!(is_refused, truth.is_known_copy);
                    if !is_refused {
                        truth.note_claim(&hub, peer);
                    } else if completes {
                        hub.nodes[0].retire();
                        hub.start(0);
                        truth.generation = generation_of(&hub.nodes[0].incarnation().to_string());
                        truth.is_known_copy = false;
                    }
                }
            }
            prop_assert!(hub.bytes(0) < 2_000);
        }
    }
}
