//! Reads public constants and their doc comments out of Rust source, for the tables that `written` generates.
//!
//! It works line by line, and relies on rustfmt to give each attribute and constant its own line.

/// A public constant.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Number {
    pub(crate) meaning: String,
    pub(crate) value: String,
}

/// The public constants of a source text.
///
/// A value that is not a decimal integer is an error, so that no table can lack a row.
pub(crate) fn numbers(text: &str) -> Result<Vec<Number>, String> {
    let mut comment = Vec::new();
    let mut found = Vec::new();
    for line in text.lines().map(str::trim).filter(|line| !line.starts_with("#[")) {
        if let Some(text) = line.strip_prefix("///") {
            comment.push(text.trim().replace("[`", "`").replace("`]", "`"));
            continue;
        }
        let meaning = std::mem::take(&mut comment);
        if !line.starts_with("pub const ") || line.starts_with("pub const fn ") {
            continue;
        }
        let value = line
            .split_once(" = ")
            .and_then(|(_, value)| value.strip_suffix(';')?.replace('_', "").parse::<i64>().ok())
            .ok_or_else(|| format!("`{line}`: write the value as a decimal integer on the same line"))?;
        found.push(Number { meaning: meaning.join(" "), value: grouped(value) });
    }
    Ok(found)
}

/// `262144` as `262,144`.
fn grouped(value: i64) -> String {
    let digits = value.unsigned_abs().to_string();
    let mut out = if value < 0 { "−".to_owned() } else { String::new() };
    for (at, digit) in digits.chars().enumerate() {
        if at > 0 && (digits.len() - at).is_multiple_of(3) {
            out.push(',');
        }
        out.push(digit);
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn constants() {
        let text = "/// Most,\n/// in bytes.\npub const A: usize = 262_144;\nconst B: u8 = 1;\n\
            /// Two.\n#[allow(unused)]\npub const C: u8 = 2;\npub const D: i64 = -4_096;\n\
            pub const fn e() {}\n";
        let found: Vec<_> =
            numbers(text).unwrap().into_iter().map(|number| (number.meaning, number.value)).collect();
        let of = |meaning: &str, value: &str| (meaning.to_owned(), value.to_owned());
        assert_eq!(found, [of("Most, in bytes.", "262,144"), of("Two.", "2"), of("", "−4,096")]);
    }
}
