//! The code map of `docs/contributing/code-map.md` has every crate of the workspace, and nothing else.

use std::collections::BTreeSet;

use crate::Problem;

/// The document with the map.
pub const PATH: &str = "docs/contributing/code-map.md";
/// The heading above it ends so.
const HEADING: &str = "Code map";

/// Compares the map with the folders of the crates.
pub fn check(text: &str, crates: &[String]) -> Vec<Problem> {
    let lines = || (1..).zip(text.lines());
    let Some((begin, _)) = lines().find(|(_, line)| line.starts_with('#') && line.ends_with(HEADING)) else {
        return vec![Problem::new(PATH, 0, format!("no section {HEADING}"))];
    };
    let map = lines().skip(begin).take_while(|(_, line)| !line.starts_with('#'));
    let mut missing: BTreeSet<&str> = crates.iter().map(String::as_str).collect();
    let mut problems = Vec::new();
    for (number, line) in map {
        let Some(cell) = line.strip_prefix("| `").and_then(|line| line.split(" | ").next()) else { continue };
        for folder in cell.split('`').filter(|part| part.contains('/')) {
            if !missing.remove(folder) {
                problems.push(Problem::new(
                    PATH,
                    number,
                    format!("{folder} is no crate, or stands here twice"),
                ));
            }
        }
    }
    let absent =
        |folder: &str| Problem::new(PATH, begin, format!("{folder} isn't in the code map: say what it is"));
    problems.extend(missing.into_iter().map(absent));
    problems
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn map_and_workspace_agree() {
        let crates = ["a/b".to_owned(), "a/c".to_owned()];
        let lines = |map: &str| -> Vec<usize> {
            let text = format!(
                "| `x/y` | before |\n\n## 4. Code map\n\n| crate | what |\n|---|---|\n{map}\n# Next\n| `x/z` | |\n"
            );
            check(&text, &crates).iter().map(|problem| problem.line).collect()
        };
        assert_eq!(lines("| `a/b`, `a/c` | both, see `a/d` |"), [0; 0]);
        assert_eq!(lines("| `a/b` | one |"), [3]);
        assert_eq!(lines("| `a/b` | |\n| `a/c` | |\n| `a/d` | gone |\n| `a/b` | |"), [9, 10]);
        assert_eq!(check("", &crates).len(), 1);
    }
}
