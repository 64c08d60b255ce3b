//! Citations in comments must exist: a document of this tree, a section of it, a promise, a public standard.
//!
//! A document is cited by its path from the root or from the file's folder, a section by its anchor behind a `#`,
//! a promise by its number in `docs/reference/guarantees.md`. A section sign is for public standards, which stand on
//! the same line.

use std::path::Path;

use crate::{Problem, links};

/// Where promises are numbered.
pub const PROMISES: &str = "docs/reference/guarantees.md";

/// Kinds of files that are looked at, and what begins a comment there. Of Python every line counts, as
/// documentation may have any number of them.
pub const KINDS: [(&str, &str); 7] = [
    (".rs", "//"),
    (".js", "//"),
    (".proto", "//"),
    (".wit", "//"),
    (".py", ""),
    (".sh", "#"),
    (".toml", "#"),
];

/// By what a line says that its section sign is a standard's.
const STANDARDS: [&str; 5] = ["RFC ", "MQTT ", "OpenID Connect ", "standard", "specification"];

/// All problems of the file at `path` (relative to `root`); `promises` is the text of [`PROMISES`].
pub fn check(root: &Path, path: &str, text: &str, promises: &str) -> Vec<Problem> {
    let begin = KINDS.iter().find(|(suffix, _)| path.ends_with(suffix)).map_or("", |(_, begin)| begin);
    let comments = (1..).zip(text.lines()).filter_map(|(number, line)| Some((number, after(line, begin)?)));
    let mut problems = Vec::new();
    for (number, comment) in comments {
        let mut wrong = |message: String| problems.push(Problem::new(path, number, message));
        if comment.contains('§') && !STANDARDS.iter().any(|standard| comment.contains(standard)) {
            wrong("a section of what? Say the rule, or name the public standard on this line".to_owned());
        }
        for word in comment.split(|c: char| !(c.is_alphanumeric() || "./-_#*%".contains(c))) {
            let word = word.trim_end_matches(['.', '-']);
            if is_document(word) && !leads_somewhere(root, path, word) {
                wrong(format!("{word} isn't there: say the rule, or cite a page that is"));
            }
            if is_numbered(word) && !promises.contains(&format!("\n## {word} ")) {
                wrong(format!("{word} is no promise of {PROMISES}"));
            }
        }
    }
    problems
}

/// The text after `begin`, unless that is within a string.
fn after<'l>(line: &'l str, begin: &str) -> Option<&'l str> {
    let is_within = |at: usize| line[..at].matches('"').count() % 2 == 1;
    line.find(begin).filter(|at| !is_within(*at)).map(|at| &line[at + begin.len()..])
}

fn is_document(word: &str) -> bool {
    let file = word.split('#').next().unwrap_or_default();
    file.strip_suffix(".md").is_some_and(|name| !name.is_empty() && !name.contains('*'))
}

fn leads_somewhere(root: &Path, path: &str, word: &str) -> bool {
    let (file, section) = word.split_once('#').unwrap_or((word, ""));
    let folder = Path::new(path).parent().unwrap_or(Path::new(""));
    [root.join(file), root.join(folder).join(file)].iter().any(|file| {
        std::fs::read_to_string(file)
            .is_ok_and(|text| section.is_empty() || links::has_section(&text, section))
    })
}

/// A promise's number, or the same with a D, of a list that nobody has.
fn is_numbered(word: &str) -> bool {
    let number = word.strip_prefix(['P', 'D']).unwrap_or_default();
    (1..=2).contains(&number.len()) && number.bytes().all(|byte| byte.is_ascii_digit())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The lines of problems in a file of the folder `a`, which has a document, as the folder `docs` has.
    fn lines(path: &str, text: &str) -> Vec<usize> {
        let dir = tempfile::tempdir().unwrap();
        for (file, text) in [("a/c.md", ""), ("docs/d.md", "# One\n\n## A takeover\n")] {
            let file = dir.path().join(file);
            std::fs::create_dir_all(file.parent().unwrap()).unwrap();
            std::fs::write(file, text).unwrap();
        }
        let promises = "\n## P1 no loss\n\nP2 is only mentioned.\n\n## P12 takeover\n";
        check(dir.path(), path, text, promises).iter().map(|problem| problem.line).collect()
    }

    /// Each line of the first text cites what is there, each of the second what isn't.
    #[test]
    fn citations_are_followed() {
        let good = concat!(
            "// (`docs/d.md`), c.md. docs/d.md#a-takeover\n// P1, (P12).\n// RFC 9110 ",
            "\u{a7}5.1\nx(\"e.md\");\n// *.md, P400, D\n"
        );
        assert_eq!(lines("a/b.rs", good), [0; 0]);
        let bad = "// e.md\n/// docs/d.md#b\n// (P2)\n//! design D7\n// (\u{a7}5)\n";
        assert_eq!(lines("a/b.rs", bad), [1, 2, 3, 4, 5]);
        assert_eq!(lines("a/b.py", "\"\"\"As e.md has it\"\"\"\n"), [1]);
        assert_eq!(lines("a/b.sh", "cat e.md # e.md\n"), [1]);
    }
}
