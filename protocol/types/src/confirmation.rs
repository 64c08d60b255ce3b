//! How a client confirms a change that discards data, and how it recognizes the hub's refusal of such a change.

use crate::cause::Cause;

/// The HTTP header that confirms a request.
pub const HEADER: &str = "fleetline-confirm";
/// Its value.
pub const DISCARD: &str = "discard";
/// The start of the refusal's text. The amounts follow.
pub const REFUSAL: &str = "this change would discard ";
/// The end of that text in an HTTP response.
pub const HTTP_HINT: &str = "; to confirm, repeat the request with the header `fleetline-confirm: discard`";

/// The refusal inside an error's text, without the hint for HTTP. `None` for any other error.
pub fn refusal_in(text: &str) -> Option<&str> {
    let refusal = &text[text.find(REFUSAL)?..];
    Some(refusal.split_once(HTTP_HINT).map_or(refusal, |(refusal, _)| refusal))
}

/// The cause of the refusal.
pub const CAUSE: Cause = Cause::WouldDiscard;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_is_found_without_its_wrapping() {
        let refusal = format!("{REFUSAL}3 records of the stream a");
        assert!(CAUSE.is_in(&refusal));
        assert!(HTTP_HINT.contains(&format!("{HEADER}: {DISCARD}")));
        for text in [format!("invalid request: {refusal}"), format!("{refusal}{HTTP_HINT} (Conflict)")] {
            assert_eq!(refusal_in(&text), Some(refusal.as_str()));
        }
        assert_eq!(refusal_in("the stream exists"), None);
    }
}
