//! The names of owners.
//!
//! An owner that another service runs is named `<kind>:<name>`. The name of an endpoint has no colon, so names never collide.

use fleetline_runtime::readers::{ReaderId, ReaderKind};

/// The kind of an owner and its name within that kind; `None` for an endpoint of routes.
pub(crate) fn split_name(owner: &str) -> Option<(&str, &str)> {
    owner.split_once(':')
}

/// The name under which the losses of an owner are stored. Functions store their losses themselves, under another name.
pub(crate) fn reader_id(owner: &str) -> ReaderId {
    match split_name(owner) {
        Some(("bridge", name)) => ReaderId::new(ReaderKind::Bridge, name),
        _ => ReaderId::new(ReaderKind::Endpoint, owner),
    }
}
