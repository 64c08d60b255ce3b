//! Queries and paths of URLs.
//!
//! A query is a form: `+` stands for a space in it, in a path it stands for itself. A broken escape is kept
//! as it is, as browsers and ASP.NET Core do.

use fleetline_types::percent;
pub(crate) use fleetline_types::percent::{decode_lossy as decode, encode_into};
pub use fleetline_types::query_string::pairs;

/// The path with needless escapes decoded and the others in capitals, so that two ways to write one path
/// are equal, and `%2F` stays apart from `/` (RFC 3986 §6.2.2).
pub(crate) fn normal_path(path: &str) -> String {
    let mut out = String::with_capacity(path.len());
    let mut rest = path.as_bytes();
    while let Some((&first, behind)) = rest.split_first() {
        rest = behind;
        match (first, percent::escaped(behind)) {
            (b'%', Some(byte)) => {
                percent::push(&mut out, byte);
                rest = &behind[2..];
            }
            // Written without an escape, though outside of ASCII, or a percent sign that escapes nothing.
            (first, _) if !first.is_ascii() || first == b'%' => percent::push(&mut out, first),
            (first, _) => out.push(char::from(first)),
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn broken_escapes_stay() {
        for text in ["%", "%2", "%zz", "a%G0"] {
            assert_eq!(decode(text), text);
        }
        assert_eq!(decode("%ff%41"), "\u{fffd}A");
    }

    #[test]
    fn one_path_has_one_form() {
        assert_eq!(normal_path("/users/a%20b%2fé/%7Ex"), "/users/a%20b%2F%C3%A9/~x");
        assert_ne!(normal_path("/a%2Fb"), normal_path("/a/b"));
        assert_eq!(normal_path("/50%"), normal_path("/50%25"));
    }

    proptest! {
        #[test]
        fn any_text_survives(text in any::<String>()) {
            let mut encoded = String::new();
            encode_into(&mut encoded, &text);
            prop_assert_eq!(decode(&encoded), text);
            prop_assert_eq!(normal_path(&encoded), encoded);
        }

        #[test]
        fn no_text_panics(text in any::<String>()) {
            let once = normal_path(&text);
            prop_assert_eq!(normal_path(&once), once);
            pairs(&text).for_each(drop);
        }
    }
}
