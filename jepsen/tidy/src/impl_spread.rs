//! The methods of a type are in few files.
//!
//! A type whose inherent `impl` blocks fill many files has several jobs, and each file can change the state of all the
//! others. Split it into types that own their state. Types are matched by crate and name, and trait implementations don't
//! count.

use std::collections::{BTreeMap, BTreeSet};

use crate::Problem;

/// The most files with inherent `impl` blocks of one type.
const FILES_MAX: usize = 8;

/// Types that exceed the limit and must not grow: the crate, the type, and its number of files.
const EXCEPTIONS: &[(&str, &str, usize)] = &[
    ("broker/config", "NodeConfig", 12),
    ("broker/node", "NodeDevices", 9),
    ("broker/services/provisioning", "Provisioning", 16),
    ("broker/services/topics", "Sessions", 10),
    ("broker/state/cluster", "ControlState", 10),
    ("broker/state/devices", "DeviceState", 17),
    ("broker/state/partition", "Partition", 12),
];

/// Reports each type with methods in too many files. `files` are (path, text).
pub fn check(files: &[(String, String)]) -> Vec<Problem> {
    let mut spread: BTreeMap<(&str, &str), BTreeSet<&str>> = BTreeMap::new();
    for (path, text) in files {
        let Some((folder, _)) = path.split_once("/src/") else { continue };
        for name in text.lines().filter_map(implemented_type) {
            spread.entry((folder, name)).or_default().insert(path.as_str());
        }
    }
    let mut problems = Vec::new();
    for ((folder, name), paths) in spread {
        let exception = EXCEPTIONS.iter().find(|known| (known.0, known.1) == (folder, name));
        let limit = exception.map_or(FILES_MAX, |known| known.2);
        if paths.len() > limit {
            let message = format!(
                "`impl {name}` is in {} files, more than {limit}: move a job and its state into another type",
                paths.len()
            );
            problems.push(Problem::new(folder, 0, message));
        }
    }
    problems
}

/// The type of the inherent `impl` block that starts on this line. It relies on rustfmt's layout.
fn implemented_type(line: &str) -> Option<&str> {
    let rest = line.strip_prefix("impl").filter(|_| !line.contains(" for "))?;
    // The type follows the first space outside the generic parameters.
    let is_outside = |before: &str| {
        before.matches('<').count() + before.matches("->").count() == before.matches('>').count()
    };
    let (at, _) = rest.match_indices(' ').find(|(at, _)| is_outside(&rest[..*at]))?;
    rest[at + 1..].split(['<', ' ']).next()?.rsplit("::").next()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn inherent_blocks_are_recognized() {
        for line in
            ["impl A {", "impl super::A {", "impl<'a, T: B<u8> + Fn() -> u8> A<'a, T> {", "impl<T> A<T>"]
        {
            assert_eq!(implemented_type(line), Some("A"), "{line}");
        }
        for line in ["impl B for A {", "impl<T> B<T> for A {", "    impl Fn(),", "// impl A {"] {
            assert_eq!(implemented_type(line), None, "{line}");
        }
    }

    #[test]
    fn files_are_counted_in_each_crate() {
        let files = |folder: &str, count: usize| -> Vec<(String, String)> {
            (0..count)
                .map(|n| (format!("{folder}/src/{n}.rs"), "impl A {}\nimpl A {}\n".to_owned()))
                .collect()
        };
        assert_eq!(check(&[files("a", FILES_MAX), files("b", FILES_MAX)].concat()), []);
        assert_eq!(check(&files("a", FILES_MAX + 1)).len(), 1);
    }
}
