//! Checks of released API that the generated checks of the newest release don't imply.

use std::sync::Arc;

use fleetline_access::peer::PeerInfo;
use fleetline_hub::mount::{Body, HttpMount};
use futures::future::BoxFuture;
use http::{Method, Request, Response};
use hyper::body::Incoming;

use crate::support::any;

/// Programs can implement `HttpMount` since 0.2.0. The generator implements no trait that has a blanket implementation.
struct Mount;

impl HttpMount for Mount {
    fn answer(self: Arc<Self>, _: Request<Incoming>, _: PeerInfo) -> BoxFuture<'static, Response<Body>> {
        any()
    }

    fn claims(&self, _: &Method, _: &str) -> bool {
        any()
    }

    fn kind(&self) -> &'static str {
        any()
    }
}
