//! Messages of QoS 0 that bypass the log.

pub(crate) mod fast_path;
pub(crate) mod forwarding;
pub(crate) mod stored_filters;
