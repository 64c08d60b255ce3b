//! Parses the JSON files of a function app: `host.json`, `function.json` and `local.settings.json`.
//!
//! The Azure Functions host accepts comments and trailing commas in these files, and Windows tools save them with a byte
//! order mark or as UTF-16. Comments and trailing commas are replaced by spaces, so an error keeps its line and column.

use serde_json::Value as Json;

/// Parses the content of an app's JSON file.
///
/// # Errors
/// A message with the cause and its line.
pub fn app_json(content: &[u8]) -> Result<Json, String> {
    let mut text = fleetline_saved::text(content)?.into_bytes();
    blank_extensions(&mut text);
    serde_json::from_slice(&text).map_err(|error| error.to_string())
}

fn blank_extensions(text: &mut [u8]) {
    // The position of the last token before `at`.
    let mut previous: Option<usize> = None;
    let mut at = 0;
    while at < text.len() {
        if let Some(length) = comment_length(&text[at..]) {
            text[at..at + length].iter_mut().filter(|byte| **byte != b'\n').for_each(|byte| *byte = b' ');
            at += length;
            continue;
        }
        if let Some(previous) = previous
            && matches!((text[previous], text[at]), (b',', b'}' | b']'))
        {
            text[previous] = b' ';
        }
        if !text[at].is_ascii_whitespace() {
            previous = Some(at);
        }
        at += if text[at] == b'"' { string_length(&text[at..]) } else { 1 };
    }
}

/// The length of the comment at the start of `text`. A comment that isn't closed lasts until the end.
fn comment_length(text: &[u8]) -> Option<usize> {
    let length = match text {
        [b'/', b'/', ..] => text.iter().position(|byte| matches!(byte, b'\n' | b'\r')),
        [b'/', b'*', rest @ ..] => rest.windows(2).position(|pair| pair == b"*/").map(|end| end + 4),
        _ => return None,
    };
    Some(length.unwrap_or(text.len()))
}

/// The length of the string at the start of `text`, with its quotes.
fn string_length(text: &[u8]) -> usize {
    let mut at = 1;
    while at < text.len() && text[at] != b'"' {
        at += if text[at] == b'\\' { 2 } else { 1 };
    }
    at + 1
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn comments_and_trailing_commas_are_accepted_outside_of_strings() {
        let text = "\u{feff}// \"é\r\n{ \"url\": \"http://a/*\\\",]\\\\\", /* b\n*/ \"list\": [1, /**/ ], // c\r} //";
        let expected = json!({ "url": "http://a/*\",]\\", "list": [1] });
        assert_eq!(app_json(text.as_bytes()), Ok(expected.clone()));
        let utf16: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        assert_eq!(app_json(&utf16), Ok(expected));
    }

    #[test]
    fn errors_keep_their_position() {
        assert!(app_json(b"/* a\nb */ {\n\"a\" 1}").unwrap_err().ends_with("line 3 column 5"));
        for text in ["{ /* }", "[1,,]", "\"a\\", "[1/**/2]", ""] {
            assert!(app_json(text.as_bytes()).is_err(), "{text}");
        }
    }
}
