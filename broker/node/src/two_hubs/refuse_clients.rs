//! Refuses devices and data clients while the node is held back. An operator can still see why, and manage the cluster.
//! Backups and revocations are refused too, because the operator may mean the other hub.
//!
//! | Protocol | While the gate is closed |
//! |---|---|
//! | MQTT, AMQP, Kafka | New connections are closed at once, and open connections end. |
//! | HTTP | Requests get status 503, except for the console, and for reads of the registry and the settings. |
//! | Native | Appends, reads and consumer groups get a retryable error. Backups and revocations fail. |

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use fleetline_access::audit::Audit;
use fleetline_hub::http::mount::{Body, HttpMount, PeerInfo};
use fleetline_hub::http::reply;
use fleetline_hub::memory_pool::MemoryPool;
use fleetline_hub::stream::{Appended, ClusterChange, Hub, HubError, Metadata, ReadReply, Reply, Request};
use fleetline_listener::listen::ConnectionLimits;
use fleetline_types::streams::StreamCatalog;
use fleetline_types::{Offset, PartitionId};
use futures::future::{BoxFuture, Either};
use http::{Method, Response, StatusCode};
use hyper::body::Incoming;
use tokio::sync::watch;

/// The reason that clients get.
const REFUSAL: &str = "this node refuses clients while the nodes of another hub expect it as a member; see `fleetline cluster health`";

/// Whether clients are refused.
#[derive(Debug)]
pub(crate) struct Gate {
    is_closed: watch::Sender<bool>,
    /// Once this is false, it stays false.
    may_close: AtomicBool,
}

impl Gate {
    pub(super) fn new(may_close: bool) -> Gate {
        Gate { is_closed: watch::Sender::new(false), may_close: AtomicBool::new(may_close) }
    }

    pub(crate) fn always_open() -> Arc<Gate> {
        Arc::new(Gate::new(false))
    }

    pub(super) fn set(&self, is_closed: bool, may_close: bool) {
        self.is_closed.send_if_modified(|current| std::mem::replace(current, is_closed) != is_closed);
        self.may_close.store(may_close, Ordering::Relaxed);
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.may_close.load(Ordering::Relaxed) && *self.is_closed.borrow()
    }

    /// Serves a connection until the gate closes. The connections of an established hub don't watch the gate.
    pub(crate) fn guard<F>(&self, serving: F) -> Either<F, BoxFuture<'static, ()>>
    where
        F: Future<Output = ()> + Send + 'static,
    {
        if !self.may_close.load(Ordering::Relaxed) {
            return Either::Left(serving);
        }
        let (mut is_closed, serving) = (self.is_closed.subscribe(), Box::pin(serving));
        Either::Right(Box::pin(async move {
            tokio::select! {
                biased;
                true = async { is_closed.wait_for(|is_closed| *is_closed).await.is_ok() } => {}
                () = serving => {}
            }
        }))
    }

    /// Makes the listeners refuse connections before TLS while the gate is closed. Some clients never reconnect if their
    /// connection ends right after the handshake.
    pub(crate) async fn control_listeners(self: Arc<Self>, limits: Arc<ConnectionLimits>) {
        let mut is_closed = self.is_closed.subscribe();
        loop {
            limits.admit_only_http(*is_closed.borrow_and_update());
            if is_closed.changed().await.is_err() {
                return;
            }
        }
    }

    fn check(&self) -> Result<(), HubError> {
        if self.is_closed() {
            Err(HubError::Busy { reason: REFUSAL.to_owned(), retry_after_ms: 1000 })
        } else {
            Ok(())
        }
    }
}

/// Whether the CLI or the console manages the hub at this path.
fn is_administration(path: &str) -> bool {
    let segments: Vec<&str> = path.trim_matches('/').split('/').collect();
    match segments[..] {
        ["hub", "mqtt", "publish", ..] => false,
        ["hub" | "console" | "configurations" | "statistics" | "twins", ..] => true,
        ["devices"] | ["devices", _] | ["devices", _, "modules"] | ["devices", _, "modules", _] => true,
        _ => false,
    }
}

/// Whether a request may change the registry or the settings. The console needs its own routes to sign in.
fn is_change(method: &Method, path: &str) -> bool {
    !method.is_safe() && !path.starts_with("/console/") && path != "/devices/query"
}

/// It must precede the mounts of the services.
impl HttpMount for Gate {
    fn kind(&self) -> &'static str {
        "held-back"
    }

    fn owns(&self, _host: &str, path: &str) -> bool {
        self.is_closed() && !is_administration(path)
    }

    fn claims(&self, method: &Method, path: &str) -> bool {
        self.is_closed() && is_change(method, path)
    }

    fn answer(
        self: Arc<Self>,
        _: http::Request<Incoming>,
        _: PeerInfo,
    ) -> BoxFuture<'static, Response<Body>> {
        let body = serde_json::json!({ "Message": REFUSAL }).to_string();
        Box::pin(async move { reply::text(StatusCode::SERVICE_UNAVAILABLE, "application/json", body) })
    }
}

/// The hub of the native protocol, behind the gate.
pub(crate) struct GatedHub {
    pub(crate) inner: Arc<dyn Hub>,
    pub(crate) gate: Arc<Gate>,
}

#[async_trait]
impl Hub for GatedHub {
    // An `async fn` would allocate a second future for each batch.
    fn append<'hub, 'call>(
        &'hub self,
        partition: PartitionId,
        batch: Bytes,
    ) -> BoxFuture<'call, Result<Appended, HubError>>
    where
        'hub: 'call,
        Self: 'call,
    {
        match self.gate.check() {
            Ok(()) => self.inner.append(partition, batch),
            Err(refusal) => Box::pin(std::future::ready(Err(refusal))),
        }
    }

    async fn read(
        &self,
        id: PartitionId,
        from: Offset,
        max: u64,
        wait: Duration,
    ) -> Result<ReadReply, HubError> {
        self.gate.check()?;
        self.inner.read(id, from, max, wait).await
    }

    async fn call(&self, request: Request) -> Result<Reply, HubError> {
        match request {
            Request::GroupJoin { .. } | Request::Claim { .. } | Request::Checkpoint { .. } => {
                self.gate.check()?
            }
            Request::Archive(_)
            | Request::RecoverPartitions { .. }
            | Request::Change(
                ClusterChange::Expel(_) | ClusterChange::RevokeCertificate(_) | ClusterChange::RevokeToken(_),
            ) if self.gate.is_closed() => return Err(HubError::Invalid(REFUSAL.to_owned())),
            _ => {}
        }
        self.inner.call(request).await
    }

    async fn delete_records(&self, id: PartitionId, before: Option<Offset>) -> Result<Offset, HubError> {
        self.inner.delete_records(id, before).await
    }

    fn metadata(&self) -> Metadata {
        self.inner.metadata()
    }

    fn streams(&self) -> Arc<StreamCatalog> {
        self.inner.streams()
    }

    fn audit(&self) -> Arc<Audit> {
        self.inner.audit()
    }

    fn memory_pool(&self) -> MemoryPool {
        self.inner.memory_pool()
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[test]
    fn a_closed_gate_ends_connections_and_refuses_data_requests_and_changes() {
        let gate = Gate::new(true);
        let refuses = |method: Method, path| gate.owns("hub", path) || gate.claims(&method, path);
        let mut connection = gate.guard(std::future::pending());
        assert!(
            (&mut connection).now_or_never().is_none()
                && !refuses(Method::POST, "/devices/d/messages/events")
        );
        gate.set(true, true);
        assert!(connection.now_or_never().is_some());
        for path in
            ["/devices/d/messages/events", "/twins/d", "/hub/mqtt/publish", "/api/function", "/client/"]
        {
            assert!(refuses(Method::POST, path), "{path}");
        }
        for path in ["/devices", "/devices/d", "/twins/d", "/hub/settings/access", "/console/"] {
            assert!(!refuses(Method::GET, path), "{path}");
            assert_eq!(refuses(Method::PUT, path), path != "/console/", "{path}");
        }
        assert!(refuses(Method::DELETE, "/devices/d") && !refuses(Method::POST, "/devices/query"));
    }
}
