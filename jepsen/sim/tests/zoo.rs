//! The bug zoo: its list against the code, and a sample of it. `make mutation-tests` runs all.
#![allow(clippy::unwrap_used)]

use std::collections::BTreeSet;

use fleetline_sim::mutants;
use fleetline_tidy::tree;

/// Names of planted bugs in the files of a folder.
fn planted(folder: &str, names: &mut Vec<String>) {
    for (_, text) in tree::read(&tree::root().join(folder), ".rs").unwrap() {
        let calls = text.split("mutant(").skip(1).filter_map(|call| call.trim_start().strip_prefix('"'));
        names.extend(calls.filter_map(|call| Some(call.split_once('"')?.0.to_owned())));
    }
}

/// Every planted bug is in the zoo, under its name, once.
#[test]
fn the_zoo_is_complete() {
    let mut names = Vec::new();
    for layer in ["storage", "raft", "broker"] {
        planted(layer, &mut names);
    }
    let (all, zoo): (BTreeSet<_>, BTreeSet<_>) =
        (names.iter().map(String::as_str).collect(), mutants().collect());
    assert_eq!(all, zoo);
    assert_eq!((names.len(), mutants().count()), (all.len(), zoo.len()), "a name stands twice");
    assert!(zoo.len() >= 40);
}

/// Each is found within a few short runs, of which one at least holds without the bug.
#[cfg(feature = "zoo")]
fn find(names: &[&str]) {
    use fleetline_sim::{Options, run};
    for name in names {
        let mutant = mutants().find(|mutant| mutant == name);
        let found = (1..=10).any(|seed| {
            let options = Options::hunting(seed, 10, mutant);
            eprintln!("{name}: seed {seed}");
            run(&options).is_err() && run(&Options { mutant: None, ..options }).is_ok()
        });
        assert!(mutant.is_some() && found, "{name}");
    }
}

/// A sample of consensus, streams and devices.
#[cfg(feature = "zoo")]
#[test]
fn a_sample_is_found() {
    find(&[
        "entries are acknowledged before they are on disk",
        "a vote counts before it is on disk",
        "a checkpoint may go back",
        "a takeover doesn't fence the last connection",
        "a living node may be given up",
        "a message of QoS 2 that comes again is stored again",
        "a will is sent although its client is back",
        "a restored reader stays beyond the end of its partition",
    ]);
}

/// Clocks that are far off, damaged state, frozen nodes, the largest twin: what a cluster meets beside crashes.
#[cfg(feature = "zoo")]
#[test]
fn what_befalls_a_cluster_is_found() {
    find(&[
        "retention goes by the leader's wall clock",
        "a quiet partition keeps its log",
        "a clock that jumps is believed at once",
        "a damaged state is opened as empty",
        "a silent leader is never replaced",
        "an event that fits no record stops the partition",
    ]);
}

#[cfg(feature = "zoo")]
#[test]
fn bugs_of_fleet_management_are_found() {
    find(&[
        "an index row outlives its value",
        "an incomplete index is used",
        "a removed assignment stays in the counts",
        "a guarded bulk ignores its guard",
        "a cancelled job goes on",
        "a removed configuration leaves its properties",
        "registration enables a disabled device",
        "silent devices aren't counted",
        "a rollout goes on after a restore",
    ]);
}

#[cfg(feature = "zoo")]
#[test]
fn bugs_of_routing_are_found() {
    find(&[
        "a route's checkpoint passes an undelivered message",
        "a refused guard appends anyway",
        "a refused message isn't parked",
        "a position of an earlier generation is believed",
        "a restored position keeps its old offset",
        "an old Kafka generation may commit",
        "a routed QoS 0 message bypasses the log",
    ]);
}
