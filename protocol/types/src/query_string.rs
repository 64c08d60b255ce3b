//! The one parser for the query strings of HTTP requests.
//!
//! [`pairs`] reads form data, in which `+` stands for a space. An invalid escape is kept as it is, as in browsers and ASP.NET
//! Core, so parsing never fails. `fleetline_access::route::Query` adds look-ups by name and typed values.

use std::borrow::Cow;

use crate::percent;

/// The names and values of a query without its `?`, not decoded. A name without `=` has no value.
pub fn split(raw: &str) -> impl Iterator<Item = (&str, Option<&str>)> {
    let parts = raw.split('&').filter(|part| !part.is_empty());
    parts.map(|part| part.split_once('=').map_or((part, None), |(name, value)| (name, Some(value))))
}

/// Decodes a name or a value in which `+` is a plus sign. A text whose escapes aren't UTF-8 is kept as it is.
pub fn decode(text: &str) -> Cow<'_, str> {
    let Cow::Owned(bytes) = percent::decode_lenient(text) else { return Cow::Borrowed(text) };
    String::from_utf8(bytes).map_or(Cow::Borrowed(text), Cow::Owned)
}

/// Like [`decode`], but `+` is a space.
pub fn decode_form(text: &str) -> Cow<'_, str> {
    if text.contains('+') { decode(&text.replace('+', " ")).into_owned().into() } else { decode(text) }
}

/// The decoded names and values of a query without its `?`.
pub fn pairs(raw: &str) -> impl Iterator<Item = (Cow<'_, str>, Cow<'_, str>)> {
    split(raw).map(|(name, value)| (decode_form(name), decode_form(value.unwrap_or_default())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pairs_are_decoded_once() {
        let found: Vec<_> = pairs("a=1&b&&c=x+y%2B&%61=%2561&d==&e=%C3%BC%zz").collect();
        let found: Vec<_> = found.iter().map(|(name, value)| (&**name, &**value)).collect();
        assert_eq!(found, [("a", "1"), ("b", ""), ("c", "x y+"), ("a", "%61"), ("d", "="), ("e", "ü%zz")]);
        assert_eq!(pairs("n=M%FCller").next(), Some(("n".into(), "M%FCller".into())));
    }
}
