//! The guides of the manual and the releases in the changelog stay short enough to be read.
//!
//! The words of guides are counted as `wc -w` counts them, so code blocks and tables count too. The reference and the
//! pages for contributors have no budget, because readers only look things up there.

use crate::Problem;

/// The most words that all guides may have together.
pub const WORDS_MAX: usize = 60_000;
/// The most words that the changelog may have for one release.
pub const RELEASE_WORDS_MAX: usize = 600;

const EXEMPT: [&str; 2] = ["docs/reference/", "docs/contributing/"];

/// Reports it if the guides among `documents`, which are paths and texts, have more than `words_max` words.
pub fn check(documents: &[(String, String)], words_max: usize) -> Vec<Problem> {
    let is_guide =
        |path: &str| path.starts_with("docs/") && !EXEMPT.iter().any(|folder| path.starts_with(folder));
    let mut guides: Vec<(usize, &str)> = documents
        .iter()
        .filter(|(path, _)| is_guide(path))
        .map(|(path, text)| (text.split_whitespace().count(), path.as_str()))
        .collect();
    let total: usize = guides.iter().map(|(words, _)| words).sum();
    if total <= words_max {
        return Vec::new();
    }
    guides.sort_unstable();
    let longest: Vec<String> =
        guides.iter().rev().take(3).map(|(words, path)| format!("{path} ({words})")).collect();
    let longest = longest.join(", ");
    let message = format!("the guides have {total} words, more than {words_max}; the longest are {longest}");
    vec![Problem::new("docs", 0, message)]
}

/// Reports each release in a changelog that has more than `words_max` words below its `##` heading.
///
/// The marks of list items and headings are not words.
pub fn check_changelog(path: &str, text: &str, words_max: usize) -> Vec<Problem> {
    let is_mark = |word: &&str| word.chars().all(|c| "-*+#".contains(c));
    let mut releases: Vec<(usize, &str, usize)> = Vec::new();
    for (number, line) in (1..).zip(text.lines()) {
        if let Some(name) = line.strip_prefix("## ") {
            releases.push((number, name, 0));
        } else if let Some((_, _, words)) = releases.last_mut() {
            *words += line.split_whitespace().skip_while(is_mark).count();
        }
    }
    if releases.is_empty() {
        return vec![Problem::new(path, 0, "no release was found: start each with a ## heading")];
    }
    releases
        .into_iter()
        .filter(|(_, _, words)| *words > words_max)
        .map(|(number, name, words)| {
            Problem::new(path, number, format!("{name} has {words} words, more than {words_max}"))
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_release_has_its_own_budget() {
        let text =
            "# Changelog\na b c d e\n## 0.2.0\n- one two\n## 0.1.0\n### Added\n- one\n  two\n  * three\n";
        assert_eq!(check_changelog("c.md", text, 4), []);
        assert_eq!(
            check_changelog("c.md", text, 3),
            [Problem::new("c.md", 5, "0.1.0 has 4 words, more than 3")]
        );
        assert_eq!(check_changelog("c.md", "# Changelog\n", 3).len(), 1);
    }

    #[test]
    fn only_the_guides_count() {
        let documents = [
            ("docs/README.md", "one two"),
            ("docs/start/a.md", "one\ntwo  three"),
            ("docs/reference/b.md", "one"),
            ("docs/contributing/c.md", "one"),
            ("README.md", "one"),
        ]
        .map(|(path, text)| (path.to_owned(), text.to_owned()));
        assert_eq!(check(&documents, 5), []);
        assert_eq!(
            check(&documents, 4)[0].message,
            "the guides have 5 words, more than 4; the longest are docs/start/a.md (3), docs/README.md (2)"
        );
    }
}
