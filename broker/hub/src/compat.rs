//! The paths that releases 0.1.0 and 0.2.0 have published, for programs that were written against them.

pub use fleetline_access::{audit, networks, oidc as people};

pub use crate::devices::feedback;
pub use crate::http::{mount, reply, reserved_paths as paths};
pub use crate::memory_pool::compat as budgets;

pub mod conversation {
    pub use crate::session::{DeviceSession as Conversation, *};
}

pub mod tiers {
    pub use crate::cluster::{ServiceCallHandler as TierService, *};
}

pub mod wire {
    pub use crate::socket_io::{InputHandler as Listener, *};
}
