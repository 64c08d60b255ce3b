//! The names of owners.
//!
//! An owner that another service runs is named `<kind>:<name>`. The name of an endpoint has no colon, so names never collide.

/// The kind of an owner and its name within that kind; `None` for an endpoint of routes.
pub(crate) fn split_name(owner: &str) -> Option<(&str, &str)> {
    owner.split_once(':')
}
