//! The list of stored forms that a release can read: its feature level, and then a line for each command and kind of row.
//!
//! Releases from 0.3.0 on have this list beside their data. Fields and limits are not listed.

use fleetline_state::KeyKind;
use fleetline_types::FEATURE_LEVEL;

use crate::script;

/// The name of the list in a release's folder.
pub(crate) const FILE: &str = "forms.txt";

/// The list for today's code.
pub(crate) fn current() -> String {
    let commands = script::commands().into_iter().map(|name| format!("command {name}\n"));
    let kinds = KeyKind::ALL.into_iter().map(|kind| format!("kind {}\n", kind as u8));
    std::iter::once(format!("level {FEATURE_LEVEL}\n")).chain(commands).chain(kinds).collect()
}

/// The forms that `current` has and `released` lacks, if both lists have the same level.
pub(crate) fn added_at_same_level<'a>(released: &str, current: &'a str) -> Vec<&'a str> {
    if released.lines().next() != current.lines().next() {
        return Vec::new();
    }
    current.lines().filter(|form| !released.lines().any(|known| known == *form)).collect()
}

#[test]
fn an_addition_is_reported_until_the_level_rises() {
    let released = "level 3\nkind 1\n";
    assert_eq!(added_at_same_level(released, released), [""; 0]);
    assert_eq!(added_at_same_level(released, "level 3\nkind 1\nkind 10\n"), ["kind 10"]);
    assert_eq!(added_at_same_level(released, "level 4\nkind 1\nkind 10\n"), [""; 0]);
}
