//! How a session reaches its worker: over the worker's gRPC stream, or by HTTP requests to a custom handler.
//!
//! Callers use an [`Outbox`]. The session's task owns the [`Channel`]. Dropping it ends the stream or all requests.

use std::sync::Arc;

use fleetline_worker::rpc::StreamingMessage;
use fleetline_worker::{Invocation, InvocationResult};
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use tokio::sync::mpsc;

use crate::custom_handler::Handler;
use crate::grpc_server::Link;
use crate::worker::WorkerError;

pub(crate) enum Channel {
    Grpc(Box<Link>),
    Http(Requests),
}

pub(crate) enum Outbox {
    Grpc(mpsc::WeakSender<StreamingMessage>),
    Http(mpsc::Sender<Invocation>),
}

pub(crate) enum Received {
    Message(Box<StreamingMessage>),
    /// The result of the invocation with this id.
    Result(String, Result<InvocationResult, WorkerError>),
}

/// The requests to a handler. The session limits their number.
pub(crate) struct Requests {
    handler: Arc<Handler>,
    sender: mpsc::Sender<Invocation>,
    queue: mpsc::Receiver<Invocation>,
    running: FuturesUnordered<BoxFuture<'static, Received>>,
}

impl Channel {
    pub(crate) fn to_handler(handler: Handler, in_flight: usize) -> Self {
        let (sender, queue) = mpsc::channel(in_flight.max(1));
        Self::Http(Requests { handler: Arc::new(handler), sender, queue, running: FuturesUnordered::new() })
    }

    pub(crate) fn outbox(&self) -> Outbox {
        match self {
            Self::Grpc(link) => Outbox::Grpc(link.outbound.downgrade()),
            Self::Http(requests) => Outbox::Http(requests.sender.clone()),
        }
    }

    /// Returns `None` when nothing more can come. May be dropped and called again.
    pub(crate) async fn receive(&mut self, has_exited: bool) -> Option<Received> {
        match self {
            Self::Grpc(link) => Some(Received::Message(Box::new(link.inbound.message().await.ok()??))),
            Self::Http(requests) => requests.receive(has_exited).await,
        }
    }
}

impl Requests {
    async fn receive(&mut self, has_exited: bool) -> Option<Received> {
        loop {
            tokio::select! {
                Some(invocation) = self.queue.recv(), if !has_exited => self.start(invocation),
                Some(received) = self.running.next() => match received {
                    // The session fails this invocation with the exit status and the last output.
                    Received::Result(_, Err(WorkerError::Exited { .. })) if has_exited => {}
                    received => return Some(received),
                },
                else => return None,
            }
        }
    }

    fn start(&mut self, invocation: Invocation) {
        let handler = Arc::clone(&self.handler);
        let request = async move {
            let result = handler.invoke(&invocation).await;
            Received::Result(invocation.id, result)
        };
        self.running.push(request.boxed());
    }
}
