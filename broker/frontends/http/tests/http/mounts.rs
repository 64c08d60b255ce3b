//! Requests that services of the node answer.

use std::sync::Arc;

use fleetline_hub::devices::hub::LeaseState;
use fleetline_hub::http::mount::{Body, HttpMount, PeerInfo};
use fleetline_hub::http::reply::text;
use futures::FutureExt;
use futures::future::BoxFuture;
use http::{Method, Request, Response, StatusCode};
use hyper::body::Incoming;

use crate::integration::world::World;

struct Mount {
    kind: &'static str,
    owns: &'static [&'static str],
    claims: &'static [&'static str],
}

impl HttpMount for Mount {
    fn kind(&self) -> &'static str {
        self.kind
    }

    fn owns(&self, host: &str, path: &str) -> bool {
        host == "hub.example:8443" && self.owns.contains(&path)
    }

    fn claims(&self, _method: &Method, path: &str) -> bool {
        self.claims.contains(&path)
    }

    fn answer(self: Arc<Self>, _: Request<Incoming>, _: PeerInfo) -> BoxFuture<'static, Response<Body>> {
        async move { text(StatusCode::OK, "text/plain", self.kind) }.boxed()
    }
}

/// The service that owns the host is asked before those that claim the path.
#[tokio::test]
async fn the_host_decides_first() {
    let mut world = World::new();
    let mounts: [Arc<dyn HttpMount>; 2] = [
        Arc::new(Mount { kind: "first", owns: &[], claims: &["/a", "/b"] }),
        Arc::new(Mount { kind: "second", owns: &["/b"], claims: &["/a", "/c"] }),
    ];
    Arc::get_mut(&mut world.context).unwrap().mounts.extend(mounts);
    for (path, kind) in [("/a", "first"), ("/b", "second"), ("/c", "second")] {
        let reply = world.connect().call("GET", path, &[], b"").await;
        assert_eq!(reply.body, kind.as_bytes(), "{path}");
    }
}

/// A client must not reuse a connection that the hub closes because it answered before the body arrived.
#[tokio::test(start_paused = true)]
async fn an_early_response_announces_the_close() {
    let mut world = World::new();
    let mount = Arc::new(Mount { kind: "first", owns: &[], claims: &["/a"] });
    Arc::get_mut(&mut world.context).unwrap().mounts.push(mount);
    for framing in ["content-length: 2", "content-length: 2000000", "transfer-encoding: chunked"] {
        let head = format!("POST /a HTTP/1.1\r\nhost: h\r\n{framing}\r\n\r\n");
        let reply = world.connect().raw(head.as_bytes()).await.to_lowercase();
        assert!(reply.contains("\r\nconnection: close\r\n"), "{framing}: {reply}");
    }
    let complete = "POST /a HTTP/1.1\r\nhost: h\r\ncontent-length: 2\r\n\r\n{}";
    let replies = world.connect().raw(complete.repeat(2).as_bytes()).await;
    assert_eq!(replies.matches("HTTP/1.1 200").count(), 2, "{replies}");
}

/// A service may check keys that the settings hold, and need not know about their lease.
#[tokio::test]
async fn no_service_is_called_without_a_lease() {
    let mut world = World::new();
    let mount = Arc::new(Mount { kind: "keys", owns: &[], claims: &["/a"] });
    Arc::get_mut(&mut world.context).unwrap().mounts.push(mount);
    for (lease, status) in [(LeaseState::Lost, 503), (LeaseState::Expired, 200)] {
        world.node.set_lease(lease);
        assert_eq!(world.connect().call("GET", "/a", &[], b"").await.status, status);
    }
}
