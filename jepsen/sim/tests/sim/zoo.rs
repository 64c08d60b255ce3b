//! Compares the list of planted bugs with the code.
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

/// Every planted bug is listed exactly once under its name.
#[test]
fn the_list_of_planted_bugs_matches_the_code() {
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
