//! The first path segments that are reserved for the hub on its HTTPS listeners.
//!
//! Function apps choose their own paths (`routePrefix`). The functions service never routes a reserved path to an app
//! under the hub's host names, and refuses to deploy an app that asks for such a path. So the list of reserved segments
//! can't grow without breaking apps. The hub shares its newer segments with apps instead.
//!
//! `api` is not reserved, because SignalR and function apps share it.

use fleetline_types::percent;

/// The reserved segments, in lower case.
pub const RESERVED: [&str; 16] = [
    // The HTTP front end.
    "$iothub",
    "$servicebus",
    "configurations",
    "devices",
    "digitaltwins",
    "hub",
    "jobs",
    "messages",
    "statistics",
    "twins",
    "uploads",
    // Services: SignalR, the console and functions.
    "client",
    "console",
    "apps",
    "functions",
    "runtime",
];

/// The hub's other first segments, in lower case. An app may use them, and its routes then take precedence.
const SHARED: &[&str] = &[
    "enrollmentgroups",
    "enrollments",
    "registrations",
    "routing",
    "routingendpointshealth",
    "streams",
    "subscriptions",
    "updates",
    "workflows",
];

/// Whether a path or path prefix starts with a reserved segment, ignoring case and percent-encoding.
pub fn is_reserved(path: &str) -> bool {
    starts_with_any(path, &RESERVED)
}

/// Whether a path starts with any of the hub's segments, reserved or shared with function apps.
pub fn is_hub_path(path: &str) -> bool {
    is_reserved(path) || starts_with_any(path, SHARED)
}

fn starts_with_any(path: &str, words: &[&str]) -> bool {
    let first = path.split('/').find(|part| !part.is_empty()).unwrap_or_default();
    let first = percent::decode(first).unwrap_or_default();
    words.iter().any(|word| word.eq_ignore_ascii_case(&first))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn words_in_any_spelling() {
        for path in ["devices", "/devices", "/Devices/d", "//twins", "/%24iothub/websocket", "d%65vices/x"] {
            assert!(is_reserved(path), "{path}");
        }
        assert!(is_hub_path("/enrollmentGroups/g") && !is_reserved("/enrollmentGroups/g"));
        for path in ["", "/", "/api/devices", "/device", "/devicesx", "/%zz"] {
            assert!(!is_hub_path(path), "{path}");
        }
    }
}
