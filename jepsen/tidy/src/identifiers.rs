//! Identifiers in product code use standard terms, not words that only this project uses.
//!
//! Comments and string literals are skipped, so stored names can stay in attributes.

use crate::Problem;

/// Directories of product code.
const PRODUCT: &[&str] = &["broker/", "client/", "protocol/", "raft/", "storage/"];

/// Words to avoid, in lower case, and what to write instead. A word also matches with a trailing `s` or `d`.
const AVOIDED: &[(&str, &str)] = &[
    ("told", "reported, announced, or the name of the value"),
    ("said", "response, output, or the name of the value"),
    ("tier", "service"),
    ("judge", "validate, check, or classify"),
    ("patience", "timeout, or delay"),
    ("heir", "successor"),
];

/// Names that a public protocol dictates.
const PROTOCOL_NAMES: &[&str] = &["OperationNotAvailableInCurrentTier"];

/// Reports each identifier with an avoided word in the Rust file at `path`.
pub fn check(path: &str, text: &str) -> Vec<Problem> {
    let is_product = PRODUCT.iter().any(|folder| path.starts_with(folder)) && !path.contains("/tests");
    if !is_product {
        return Vec::new();
    }
    let mut problems = Vec::new();
    let (mut rest, mut line) = (text, 1);
    while !rest.is_empty() {
        let (token, after) = rest.split_at(token_length(rest));
        if token.chars().all(is_name)
            && let Some((word, instead)) = avoided_word(token)
            && !PROTOCOL_NAMES.contains(&token)
        {
            let message = format!("`{token}`: instead of {word:?}, write: {instead}");
            problems.push(Problem::new(path, line, message));
        }
        line += token.matches('\n').count();
        rest = after;
    }
    problems
}

/// The entry of [`AVOIDED`] for a word of `name`, which may be in snake case or camel case.
fn avoided_word(name: &str) -> Option<(&'static str, &'static str)> {
    let mut snake_case = String::new();
    let mut follows_lowercase = false;
    for c in name.chars() {
        if follows_lowercase && c.is_uppercase() {
            snake_case.push('_');
        }
        snake_case.push(c.to_ascii_lowercase());
        follows_lowercase = c.is_lowercase();
    }
    snake_case.split('_').find_map(|part| {
        AVOIDED.iter().copied().find(|(word, _)| matches!(part.strip_prefix(*word), Some("" | "s" | "d")))
    })
}

fn is_name(c: char) -> bool {
    c.is_alphanumeric() || c == '_'
}

/// The length in bytes of the comment, literal, name or single character at the start of `text`.
fn token_length(text: &str) -> usize {
    let through = |from: usize, end: &str| {
        text.get(from..).and_then(|rest| rest.find(end)).map_or(text.len(), |at| from + at + end.len())
    };
    if let Some(raw) = text.strip_prefix("br").or_else(|| text.strip_prefix('r'))
        && let Some(body) = raw.trim_start_matches('#').strip_prefix('"')
    {
        let hashes = &raw[..raw.len() - body.len() - 1];
        return through(text.len() - body.len(), &format!("\"{hashes}"));
    }
    match text.as_bytes() {
        [b'/', b'/', ..] => through(2, "\n"),
        [b'/', b'*', ..] => through(2, "*/"),
        [b'\'', b'\\', ..] => through(3, "'"),
        [b'\'', b'"', b'\'', ..] => 3,
        [b'"', ..] => string_length(text),
        _ if text.starts_with(is_name) => text.find(|c: char| !is_name(c)).unwrap_or(text.len()),
        _ => text.chars().next().map_or(0, char::len_utf8),
    }
}

/// The length in bytes of the string literal at the start of `text`, with both quotes.
fn string_length(text: &str) -> usize {
    let mut is_escaped = false;
    for (at, byte) in text.bytes().enumerate().skip(1) {
        if byte == b'"' && !is_escaped {
            return at + 1;
        }
        is_escaped = byte == b'\\' && !is_escaped;
    }
    text.len()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lines(path: &str, text: &str) -> Vec<usize> {
        check(path, text).iter().map(|problem| problem.line).collect()
    }

    #[test]
    fn words_are_found_in_compound_names() {
        let text = "let told = 1;\nREAD_PATIENCE\nstruct FirstHeir;\njoin_judged(tiers)\ntheir(frontier)\n";
        assert_eq!(lines("raft/a/src/b.rs", text), [1, 2, 3, 4, 4]);
    }

    #[test]
    fn comments_and_literals_are_skipped() {
        for skipped in [
            "// told \"",
            "/* told */",
            r#""a \" told \\""#,
            r##"br#"a " told \"#"##,
            r#"('"', '\'', '\"', &'a ä)"#,
        ] {
            assert_eq!(lines("raft/a/src/b.rs", &format!("{skipped}\nsaid\n")), [2], "{skipped}");
        }
    }

    #[test]
    fn tests_and_names_of_protocols_are_exempt() {
        assert_eq!(lines("protocol/a/src/b.rs", "OperationNotAvailableInCurrentTier\nCurrentTier\n"), [2]);
        for path in ["broker/hub/tests/a.rs", "jepsen/a/src/b.rs"] {
            assert_eq!(lines(path, "judge\n"), [0; 0], "{path}");
        }
    }
}
