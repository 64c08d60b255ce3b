//! The guides of the manual stay short enough to be read.
//!
//! The words of guides are counted as `wc -w` counts them, so code blocks and tables count too. The reference and the
//! pages for contributors have no budget, because readers only look things up there.

use crate::Problem;

/// The most words that all guides may have together.
pub const WORDS_MAX: usize = 60_000;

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

#[cfg(test)]
mod tests {
    use super::*;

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
