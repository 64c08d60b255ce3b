//! A development hub's additions to its HTTP listeners: `GET /ca.pem`, and a check of the `Host` header.
//!
//! The hub's keys are public. Without the check, a web site could point its own name at 127.0.0.1 (DNS rebinding), and use
//! the developer's browser to deploy a function.

use std::path::PathBuf;
use std::sync::Arc;

use fleetline_hub::devices::hub::DeviceHub;
use fleetline_hub::http::mount::{Body, HttpMount, PeerInfo};
use fleetline_hub::http::reply;
use fleetline_raft_group::Blocking;
use futures::future::BoxFuture;
use http::uri::Authority;
use http::{Method, Request, Response, StatusCode, header};
use hyper::body::Incoming;

/// Top-level domains in which nobody can register a public name.
const PRIVATE_DOMAINS: [&str; 4] = ["localhost", "internal", "local", "svc"];

/// It must be the first mount.
pub(super) struct DevelopmentHttp {
    pub(super) hub: Arc<dyn DeviceHub>,
    /// The file with the CA that devices trust.
    pub(super) ca_file: PathBuf,
}

impl DevelopmentHttp {
    /// Whether a `Host` header has a name that a public web site could own.
    fn is_foreign(&self, header: &str) -> bool {
        let Ok(authority) = header.parse::<Authority>() else { return !header.is_empty() };
        let host = authority.host().to_ascii_lowercase();
        let Some((_, parent)) = host.split_once('.') else { return false };
        let settings = self.hub.settings();
        let is_private = host.rsplit('.').next().is_some_and(|domain| PRIVATE_DOMAINS.contains(&domain));
        // Function apps have names below the hub's names. A single label may also be a public domain, such as `dev`.
        let is_app = parent.contains('.') && settings.is_host(parent);
        !(is_private || is_app || settings.is_host(&host))
    }
}

impl HttpMount for DevelopmentHttp {
    fn kind(&self) -> &'static str {
        "development"
    }

    fn owns(&self, host: &str, _path: &str) -> bool {
        self.is_foreign(host)
    }

    fn claims(&self, method: &Method, path: &str) -> bool {
        path == "/ca.pem" && (method == Method::GET || method == Method::HEAD)
    }

    fn answer(
        self: Arc<Self>,
        request: Request<Incoming>,
        _: PeerInfo,
    ) -> BoxFuture<'static, Response<Body>> {
        let host = request.headers().get(header::HOST).and_then(|host| host.to_str().ok());
        let is_foreign = self.is_foreign(host.unwrap_or_default());
        Box::pin(async move {
            if is_foreign {
                let text =
                    "this development hub doesn't know that host name: add it to the option host_names\n";
                return reply::text(StatusCode::MISDIRECTED_REQUEST, "text/plain", text);
            }
            match Blocking::Pool.run(move || std::fs::read(&self.ca_file)).await {
                Ok(pem) => reply::text(StatusCode::OK, "application/x-pem-file", pem),
                Err(error) => {
                    let text = format!("the hub is still starting, or uses front_certificate: {error}\n");
                    reply::text(StatusCode::SERVICE_UNAVAILABLE, "text/plain", text)
                }
            }
        })
    }
}
