//! Only the code that reads stored data asks for a feature that every running hub has.
//!
//! A hub serves at `LEVEL_MIN` or higher. Elsewhere, such a question always has the same answer, and its other branch is dead.

use crate::Problem;

/// The file that declares the features and their levels.
pub const PATH: &str = "protocol/types/src/feature_level.rs";

/// The code that applies old log entries, or reads and converts old data (path prefixes).
const READERS_OF_OLD_DATA: &[&str] =
    &[PATH, "broker/state/", "broker/backup/src/manifest.rs", "protocol/settings/src/migration", "jepsen/"];

/// The names of the features up to `LEVEL_MIN`, from the text of the file at [`PATH`].
pub fn of_every_hub(declarations: &str) -> Vec<String> {
    let number = |text: &str| text.split([';', ',']).next()?.trim().parse::<u32>().ok();
    let floor = declarations.split_once("LEVEL_MIN: u32 =").and_then(|(_, rest)| number(rest));
    let arms = declarations.split_once("match self {").map_or("", |(_, rest)| rest);
    let arms = arms.split_once('}').map_or(arms, |(arms, _)| arms).split(',');
    let arms = arms.filter_map(|arm| arm.split_once("=>")).filter(|(_, level)| number(level) <= floor);
    arms.flat_map(|(pattern, _)| names(pattern)).map(str::to_owned).collect()
}

/// Reports each use of one of `features` in the Rust file at `path`.
pub fn check(path: &str, text: &str, features: &[String]) -> Vec<Problem> {
    if READERS_OF_OLD_DATA.iter().any(|start| path.starts_with(start)) {
        return Vec::new();
    }
    let uses = (1..).zip(text.lines()).flat_map(|(number, line)| names(line).map(move |name| (number, name)));
    uses.filter(|(_, name)| features.iter().any(|feature| feature == name))
        .map(|(number, name)| {
            Problem::new(path, number, format!("every running hub has {name}: remove the gate"))
        })
        .collect()
}

/// The variants of `Feature` that a text names.
fn names(text: &str) -> impl Iterator<Item = &str> {
    text.split("Feature::").skip(1).filter_map(|rest| rest.split(|c: char| !c.is_alphanumeric()).next())
}

#[test]
fn features_up_to_the_floor_are_reported_outside_apply() {
    let declarations = "LEVEL_MIN: u32 = 5;\nmatch self {\nFeature::A\n| Feature::B => 2,\nFeature::C => 5,\nFeature::D => 6,\n}";
    let features = of_every_hub(declarations);
    assert_eq!(features, ["A", "B", "C"]);
    let text = "supports(Feature::D)\nsupports(Feature::C)\nFeature::Ab";
    let lines = |path| check(path, text, &features).iter().map(|problem| problem.line).collect::<Vec<_>>();
    assert_eq!(lines("broker/hub/src/a.rs"), [2]);
    assert_eq!(lines("broker/state/devices/src/apply.rs"), [0; 0]);
}
