//! The first path segments that are reserved for the hub on its HTTPS listeners.
//!
//! The HTTP front end has routes only below these segments. Function apps choose their own paths (`routePrefix`), so
//! the functions service uses this list too. It never routes a reserved path to an app under the hub's host names, and
//! refuses to deploy an app that asks for such a path.
//!
//! `api` is not reserved, because SignalR and function apps share it.

use fleetline_types::percent;

/// The segments that release 0.2.0 reserves, in lower case. The length is part of the released type.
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

/// The segments that later releases have added, in lower case.
const RESERVED_LATER: &[&str] = &[
    "enrollmentgroups",
    "enrollments",
    "registrations",
    "routing",
    "routingendpointshealth",
    "streams",
    "subscriptions",
    "updates",
];

/// Whether a path or path prefix starts with a reserved segment, ignoring case and percent-encoding.
pub fn is_reserved(path: &str) -> bool {
    let first = path.split('/').find(|part| !part.is_empty()).unwrap_or_default();
    let first = percent::decode(first).unwrap_or_default();
    RESERVED.iter().chain(RESERVED_LATER).any(|word| word.eq_ignore_ascii_case(&first))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn words_in_any_spelling() {
        for path in [
            "devices",
            "/devices",
            "/Devices/d",
            "//twins",
            "/%24iothub/websocket",
            "d%65vices/x",
            "/enrollmentGroups/g",
        ] {
            assert!(is_reserved(path), "{path}");
        }
        for path in ["", "/", "/api/devices", "/device", "/devicesx", "/%zz"] {
            assert!(!is_reserved(path), "{path}");
        }
    }
}
