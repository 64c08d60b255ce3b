//! Web hook receivers inside the benchmark's process. They parse batches of events, pass each body on, or never answer.

use std::net::Ipv4Addr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use http::{Request, Response};
use http_body_util::{BodyExt, Empty};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use serde_json::Value;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

use crate::Outcome;

/// The messages that a receiver has received.
#[derive(Default)]
pub struct Received {
    /// Connections, for a receiver that never answers.
    pub connections: AtomicU64,
    pub events: AtomicU64,
    /// The first request's body, and the number of its events.
    pub first: OnceLock<(Bytes, u64)>,
}

/// A listener on 127.0.0.1. It closes when it is dropped.
pub struct Receiver {
    pub url: String,
    pub received: Arc<Received>,
    _task: JoinSet<()>,
}

impl Receiver {
    /// Starts a receiver that parses each body as a JSON array, and answers 200.
    pub async fn parsing() -> Outcome<Receiver> {
        Receiver::start(|stream, received| answer(stream, move |body| count(body, &received))).await
    }

    /// Starts a receiver that passes each body to `visit`, and answers 200.
    pub async fn visiting(visit: impl Fn(&[u8]) + Clone + Send + Sync + 'static) -> Outcome<Receiver> {
        let take = move |body: Bytes| {
            visit(&body);
            Ok(())
        };
        Receiver::start(move |stream, _| answer(stream, take.clone())).await
    }

    /// Starts a receiver that reads requests, and never answers.
    pub async fn silent() -> Outcome<Receiver> {
        Receiver::start(|mut stream, _| async move {
            drop(tokio::io::copy(&mut stream, &mut tokio::io::sink()).await);
        })
        .await
    }

    async fn start<F: Future<Output = ()> + Send + 'static>(
        serve: impl Fn(TcpStream, Arc<Received>) -> F + Send + 'static,
    ) -> Outcome<Receiver> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let url = format!("http://{}/", listener.local_addr()?);
        let (received, mut task) = (Arc::new(Received::default()), JoinSet::new());
        let shared = received.clone();
        task.spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((stream, _)) = listener.accept().await {
                shared.connections.fetch_add(1, Ordering::Relaxed);
                connections.spawn(serve(stream, shared.clone()));
            }
        });
        Ok(Receiver { url, received, _task: task })
    }
}

/// Answers the requests of a connection with 200, until `take` refuses a body.
async fn answer(stream: TcpStream, take: impl Fn(Bytes) -> std::io::Result<()> + Send + Sync + 'static) {
    let take = Arc::new(take);
    let service = service_fn(move |request: Request<Incoming>| {
        let take = take.clone();
        async move {
            take(request.into_body().collect().await.map_err(std::io::Error::other)?.to_bytes())?;
            std::io::Result::Ok(Response::new(Empty::<Bytes>::new()))
        }
    });
    // The sender notices a failed connection.
    drop(http1::Builder::new().serve_connection(TokioIo::new(stream), service).await);
}

fn count(body: Bytes, received: &Received) -> std::io::Result<()> {
    let events = serde_json::from_slice::<Vec<Value>>(&body)?.len() as u64;
    received.events.fetch_add(events, Ordering::Relaxed);
    received.first.get_or_init(|| (body, events));
    Ok(())
}
