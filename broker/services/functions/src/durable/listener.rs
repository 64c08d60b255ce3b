//! The loopback port on which workers call the management API of Durable Functions.
//!
//! The client packages use plain HTTP and send no key. Every process on the machine can reach the port, so the base
//! URL `/APP/TOKEN/` contains a token. It is valid for one app, until the node stops.

use std::convert::Infallible;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::{Arc, Weak};
use std::time::Duration;

use fleetline_access::route::Query;
use fleetline_hub::http::body::{self, BodyError};
use fleetline_hub::http::lingering_close;
use fleetline_hub::http::mount::Body;
use fleetline_hub::http::reply::{JSON, full, text};
use http::{Request, Response, StatusCode};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use ring::hmac;
use ring::rand::SystemRandom;
use serde_json::json;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio_util::task::AbortOnDropHandle;

use super::{DURABLE_VALUE_BYTES_MAX, DurableApi, DurableRequest};
use crate::config::route::segments;
use crate::ids::{hex, same_secret};

/// Further connections wait in the kernel's backlog.
const CONNECTIONS_MAX: usize = 512;
/// How long a connection may be idle, and how long a body may take.
const READ_TIMEOUT: Duration = Duration::from_secs(120);
/// The pause after a failed `accept`, for example when the process has no file descriptors left.
const ACCEPT_PAUSE: Duration = Duration::from_secs(1);

/// Listens until it is dropped.
pub(crate) struct Listener {
    address: SocketAddr,
    _task: AbortOnDropHandle<()>,
    server: Arc<Server>,
}

struct Server {
    secret: hmac::Key,
    api: Weak<dyn DurableApi>,
}

impl Listener {
    pub(super) async fn open(api: Weak<dyn DurableApi>) -> io::Result<Listener> {
        let secret = hmac::Key::generate(hmac::HMAC_SHA256, &SystemRandom::new())
            .map_err(|_| io::Error::other("the system's random number generator failed"))?;
        let socket = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let address = socket.local_addr()?;
        tracing::info!(%address, "listening for the Durable Functions clients of this node's workers");
        let server = Arc::new(Server { secret, api });
        let task = tokio::spawn(server.clone().accept(socket));
        Ok(Listener { address, _task: AbortOnDropHandle::new(task), server })
    }

    pub(super) fn port(&self) -> u16 {
        self.address.port()
    }

    /// The base URL for the workers of an app.
    pub(super) fn url(&self, app: &str) -> String {
        format!("http://{}/{app}/{}/", self.address, self.server.token(app))
    }
}

impl Server {
    fn token(&self, app: &str) -> String {
        hex(hmac::sign(&self.secret, app.as_bytes()).as_ref())
    }

    async fn accept(self: Arc<Self>, socket: TcpListener) {
        let mut connections = JoinSet::new();
        loop {
            tokio::select! {
                Some(_) = connections.join_next() => {}
                accepted = socket.accept(), if connections.len() < CONNECTIONS_MAX => match accepted {
                    Ok((stream, _)) => drop(connections.spawn(self.clone().serve(stream))),
                    Err(error) => {
                        tracing::warn!(%error, "a connection of a Durable Functions client can't be accepted");
                        tokio::time::sleep(ACCEPT_PAUSE).await;
                    }
                },
            }
        }
    }

    async fn serve(self: Arc<Self>, stream: TcpStream) {
        let (stream, unread) = lingering_close::wrap(stream);
        let service = service_fn(move |request| {
            let (server, unread) = (self.clone(), unread.clone());
            async move {
                let (response, was_read) = body::was_read_by(std::pin::pin!(server.answer(request))).await;
                unread.set(!was_read);
                Ok::<_, Infallible>(response)
            }
        });
        let mut builder = http1::Builder::new();
        builder.timer(TokioTimer::new()).header_read_timeout(READ_TIMEOUT);
        if let Err(error) = builder.serve_connection(TokioIo::new(stream), service).await {
            tracing::debug!(%error, "a connection of a Durable Functions client ended");
        }
    }

    async fn answer(&self, request: Request<Incoming>) -> Response<Body> {
        let refuse = |status, message: &str| text(status, JSON, json!({ "Message": message }).to_string());
        let (head, mut incoming) = request.into_parts();
        let path = segments(head.uri.path()).unwrap_or_default();
        let (app, path) = match path.as_slice() {
            [app, token, path @ ..] if same_secret(token, &self.token(app)) => (app.clone(), path.to_vec()),
            _ => return refuse(StatusCode::UNAUTHORIZED, "use the URL of the durableClient binding"),
        };
        let body = match body::read(&mut incoming, DURABLE_VALUE_BYTES_MAX, READ_TIMEOUT).await {
            Ok(body) => body,
            Err(BodyError::TimedOut) => {
                return refuse(StatusCode::REQUEST_TIMEOUT, "the request body didn't arrive in time");
            }
            Err(_) => {
                let message =
                    format!("the body is incomplete, or larger than {DURABLE_VALUE_BYTES_MAX} bytes");
                return refuse(StatusCode::PAYLOAD_TOO_LARGE, &message);
            }
        };
        let Some(api) = self.api.upgrade() else {
            return refuse(StatusCode::SERVICE_UNAVAILABLE, "the node is stopping");
        };
        let query = Query::parse(head.uri.query().unwrap_or_default()).to_pairs();
        let request = DurableRequest {
            app,
            origin: None,
            method: head.method,
            path,
            query,
            headers: head.headers,
            body,
        };
        api.answer(request).await.map(full)
    }
}
