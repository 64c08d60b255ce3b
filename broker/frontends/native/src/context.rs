//! The context that the streams of one connection share.

use std::net::IpAddr;
use std::sync::Arc;

use crate::Shared;
use crate::access::Caller;
use crate::forward::Upstream;

/// The context of a stream's loop.
pub(super) struct StreamContext {
    pub shared: Arc<Shared>,
    pub caller: Caller,
    /// Where the connection began, and its number.
    pub peer: (IpAddr, usize),
    /// Set if the client has asked for another node.
    pub upstream: Option<Upstream>,
}
