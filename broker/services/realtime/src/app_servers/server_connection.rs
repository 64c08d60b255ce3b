//! One connection of an app server as the rest of its node sees it: its identity and its send queue.
//!
//! Its task (`socket.rs`) writes the queue. Clients wait while the queue is busy. Other messages can't wait, so the
//! connection ends when the queue reaches its maximum.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU32};

use fleetline_realtime_protocol::app_server::ServiceMessage;
use fleetline_realtime_protocol::names::HubName;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

use crate::limits::{Load, SERVER_QUEUE};
use crate::revocation::Admission;
use crate::settings::Live;

/// An authenticated app server.
pub(crate) struct Identity {
    pub(crate) hub: HubName,
    /// The ID that all connections of the app server's process share.
    pub(crate) server: String,
    pub(crate) address: SocketAddr,
    pub(crate) admission: Admission,
}

/// The messages that wait to be written.
#[derive(Default)]
pub(super) struct Queue {
    pub(super) bytes: Vec<u8>,
    messages: usize,
    /// The payload of the latest unanswered WebSocket ping.
    pub(super) pong: Option<Vec<u8>>,
}

impl Queue {
    fn load(&self) -> Load {
        Load { bytes: self.bytes.len(), items: self.messages }
    }
}

/// A server connection after its handshake.
pub(super) struct ServerConnection {
    pub(super) identity: Identity,
    /// It only sends, and gets no clients.
    pub(super) is_weak: bool,
    /// Its app server is shutting down, and gets no new clients.
    pub(super) is_draining: AtomicBool,
    /// Its app server has missed pings. It gets new clients only if no other connection can take them.
    pub(super) is_silent: AtomicBool,
    /// The number of its clients, which the pool maintains.
    pub(super) clients: AtomicU32,
    queue: Mutex<Queue>,
    filled: Notify,
    end: watch::Sender<Option<&'static str>>,
}

impl ServerConnection {
    pub(super) fn new(identity: Identity, is_weak: bool) -> ServerConnection {
        ServerConnection {
            identity,
            is_weak,
            is_draining: AtomicBool::new(false),
            is_silent: AtomicBool::new(false),
            clients: AtomicU32::new(0),
            queue: Mutex::default(),
            filled: Notify::new(),
            end: watch::Sender::new(None),
        }
    }

    pub(super) fn hub(&self) -> &str {
        self.identity.hub.as_str()
    }

    pub(super) fn send(&self, message: &ServiceMessage<'_>) {
        self.append(|bytes| message.write(bytes));
    }

    pub(super) fn send_encoded(&self, message: &[u8]) {
        self.append(|bytes| bytes.extend_from_slice(message));
    }

    fn append(&self, write: impl FnOnce(&mut Vec<u8>)) {
        let mut queue = self.queue.lock();
        if queue.load().reaches(SERVER_QUEUE.max) {
            return self.end("the app server does not read fast enough");
        }
        write(&mut queue.bytes);
        queue.messages += 1;
        drop(queue);
        self.filled.notify_one();
    }

    pub(super) fn send_pong(&self, payload: Vec<u8>) {
        self.queue.lock().pong = Some(payload);
        self.filled.notify_one();
    }

    /// Whether clients must wait.
    pub(super) fn is_busy(&self) -> bool {
        self.queue.lock().load().reaches(SERVER_QUEUE.busy)
    }

    pub(super) fn queued_bytes(&self) -> usize {
        self.queue.lock().bytes.len()
    }

    /// Waits until something was queued, and takes it. This is cancel-safe.
    pub(super) async fn take(&self) -> Queue {
        self.filled.notified().await;
        std::mem::take(&mut *self.queue.lock())
    }

    /// Ends the connection unless the settings allow it.
    pub(super) fn enforce(&self, settings: &Live) {
        if let Err(reason) = self.identity.admission.check(settings) {
            self.end(reason);
        } else if !self.is_weak && !settings.now().is_default_mode(self.hub()) {
            self.end("the hub is no longer in default mode");
        }
    }

    /// Asks the connection's task to end.
    pub(super) fn end(&self, reason: &'static str) {
        self.end.send_modify(|end| *end = end.or(Some(reason)));
    }

    /// Waits for [`ServerConnection::end`], and returns the first reason.
    pub(super) async fn ended(&self) -> &'static str {
        let mut end = self.end.subscribe();
        end.wait_for(Option::is_some).await.ok().and_then(|reason| *reason).unwrap_or_default()
    }
}
