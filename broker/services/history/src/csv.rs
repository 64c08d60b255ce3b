//! Writes the cells and lines of CSV, so that a spreadsheet takes no text for a formula.
//!
//! A spreadsheet that splits at semicolons or tabs doesn't see the quotes around a cell. Each part of the cell then becomes a
//! cell or a row of its own. So every such part that starts like a formula gets a leading apostrophe, unless it is numbers.

use fleetline_values::parse_float;

const FORMULA_STARTS: [char; 8] = ['=', '+', '-', '@', '＝', '＋', '－', '＠'];

pub(crate) fn line(cells: impl Iterator<Item = String>) -> String {
    cells.collect::<Vec<_>>().join(",") + "\r\n"
}

/// A cell of RFC 4180.
pub(crate) fn cell(text: &str) -> String {
    let is_negative_number = text.starts_with('-') && text.trim() == text && parse_float(text).is_some();
    let is_formula = text.starts_with(['\t', '\r']) || text.trim_start().starts_with(FORMULA_STARTS);
    let prefix = if is_formula && !is_negative_number { "'" } else { "" };
    if !text.bytes().any(|byte| matches!(byte, b',' | b'"') || is_break(byte)) {
        return [prefix, text].concat();
    }
    let mut cell = ["\"", prefix].concat();
    let ends = text.bytes().enumerate().filter(|(_, byte)| is_break(*byte)).map(|(at, _)| at + 1);
    let mut start = 0;
    for end in ends.chain([text.len()]) {
        if start > 0 && is_inner_formula(&text[start..end]) {
            cell.push('\'');
        }
        cell.push_str(&text[start..end].replace('"', "\"\""));
        start = end;
    }
    cell + "\""
}

/// Whether a spreadsheet can split a quoted cell after this byte.
fn is_break(byte: u8) -> bool {
    matches!(byte, b';' | b'\t' | b'\r' | b'\n')
}

/// Payloads such as `21.5;-3.2`, and JSON with a negative number at the start of a line, keep their text.
fn is_inner_formula(part: &str) -> bool {
    let text = part.trim_start_matches(|c: char| c.is_whitespace() || c == '"');
    let is_numbers = || {
        let mut words = text.split([',', ';', ']', '}', '"']).map(str::trim);
        text.starts_with('-') && words.all(|word| word.is_empty() || parse_float(word).is_some())
    };
    text.starts_with(FORMULA_STARTS) && !is_numbers()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cells_are_quoted_and_never_formulas() {
        for (text, expected) in [
            ("plain", "plain"),
            ("-1.50", "-1.50"),
            ("a,b", "\"a,b\""),
            ("a \"b\"\nc", "\"a \"\"b\"\"\nc\""),
            ("=1+1", "'=1+1"),
            ("-1+1", "'-1+1"),
            ("-inf", "'-inf"),
            ("+1", "'+1"),
            ("@A1", "'@A1"),
            (" =A1", "' =A1"),
            ("＝A1", "'＝A1"),
            ("\tx", "\"'\tx\""),
            ("=SUM(1,2)", "\"'=SUM(1,2)\""),
            ("a;b", "\"a;b\""),
            ("a;=1+1;b", "\"a;'=1+1;b\""),
            ("a\n=1+1\t@A1;-1+A1", "\"a\n'=1+1\t'@A1;'-1+A1\""),
            ("a; \"=1+1\"", "\"a;' \"\"=1+1\"\"\""),
            ("21.5;-3.2;-7", "\"21.5;-3.2;-7\""),
            ("[\n -1,\n -2, -3]", "\"[\n -1,\n -2, -3]\""),
        ] {
            assert_eq!(cell(text), expected);
        }
    }
}
