//! [`HttpMount`], the interface through which a service answers HTTP requests at its own paths.
//!
//! The HTTP front end accepts connections and parses requests. It passes each request that a mount claims to that
//! mount, and answers the others from its own routes.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use fleetline_access::route::Route;
use futures::future::BoxFuture;
use http::{Method, Request, Response};
use http_body_util::combinators::UnsyncBoxBody;
use hyper::body::Incoming;

pub use fleetline_access::peer::{Chained, PeerInfo};

/// A response body.
pub type Body = UnsyncBoxBody<Bytes, io::Error>;

/// An extension that the front end adds to each request that has arrived without TLS.
#[derive(Clone, Copy, Debug)]
pub struct Unencrypted;

/// A service that answers requests at its own paths on the HTTPS listener.
///
/// The front end has checked the IP rules. The mount authenticates the caller, and limits the size of the request. A response
/// body can be endless, and is dropped when the caller disconnects.
pub trait HttpMount: Send + Sync + 'static {
    /// A name for metrics.
    fn kind(&self) -> &'static str;

    /// Whether the mount owns this host name, and so takes precedence over mounts that claim the path. This is called for every
    /// request.
    fn owns(&self, _host: &str, _path: &str) -> bool {
        false
    }

    /// Whether the mount answers this request.
    fn claims(&self, method: &Method, path: &str) -> bool;

    /// The declarations of its routes. The front end audits requests that the IP rules deny with them.
    fn routes(&self) -> Vec<&'static Route> {
        Vec::new()
    }

    /// Whether devices call this mount with their own credentials, which must work without a lease on the settings. Such a
    /// mount calls [`leased_settings`](crate::confirmed) for other credentials. For all other mounts, the front
    /// end does that.
    fn serves_devices(&self) -> bool {
        false
    }

    /// Answers a request.
    fn answer(
        self: Arc<Self>,
        request: Request<Incoming>,
        peer: PeerInfo,
    ) -> BoxFuture<'static, Response<Body>>;
}
