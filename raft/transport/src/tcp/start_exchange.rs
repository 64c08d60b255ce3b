//! Runs the steps of [`crate::starts`] on a new connection, and stores their results before the connection is used.
//!
//! ```text
//!  requester                              answerer
//!     │ ── hello ─────────────────────────► │
//!     │ ◄─ hello, sightings ─────────────── │
//!     │ ── sightings, claim ──────────────► │  each side stores its history before it sends a claim,
//!     │ ◄─ claim ────────────────────────── │  and before it uses the connection
//! ```
//!
//! Called by `handshake`. Each message is a request frame whose head is JSON, and a refusal may replace it.
//!
//! The body of a frame with a claim holds the sender's [`Announcement`], also as JSON. Release 0.4.0 sends no body, and is
//! refused for that.

use std::io;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use fleetline_types::{GroupId, NodeId};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::Shared;
use super::addresses::Announcement;
use super::handshake::{Refusal, Stream, read_frame, refusal, too_old, write};
use crate::frame::{Frame, put_message};
use crate::starts::{Claim, Outdated, Sighting, StartHistory};
use crate::{PeerMessage, RefusedReason};

/// The limit of one message. A claim has at most 256 sightings, and its announcement at most 128 nodes.
const MESSAGE_BYTES_MAX: usize = 128 * 1024;

/// Keeps the history of starts in a node's data directory.
pub trait HistoryStore: Send + Sync {
    /// Calls `change` once with the history, and makes any change durable before it returns. May block.
    ///
    /// # Errors
    /// If the change can't be stored. The history is then as before.
    fn update(&self, change: &mut dyn FnMut(&mut StartHistory)) -> io::Result<()>;
}

/// A history that is only in memory.
impl HistoryStore for parking_lot::Mutex<StartHistory> {
    fn update(&self, change: &mut dyn FnMut(&mut StartHistory)) -> io::Result<()> {
        change(&mut self.lock());
        Ok(())
    }
}

/// The history of a running transport.
pub(crate) struct Starts {
    /// Handshakes queue at this lock, so a stalled disk blocks only one thread.
    store: Arc<tokio::sync::Mutex<Arc<dyn HistoryStore>>>,
}

impl Starts {
    pub(crate) fn new(store: Arc<dyn HistoryStore>) -> Starts {
        Starts { store: Arc::new(tokio::sync::Mutex::new(store)) }
    }

    /// The starts that `peer` must have in its history.
    pub(crate) async fn sightings_of(&self, shared: &Shared, peer: NodeId) -> Result<Vec<Sighting>, Refusal> {
        self.update(shared, move |history| history.sightings_of(peer)).await
    }

    /// This node's answer to the sightings that `peer` has of it.
    pub(crate) async fn claim(
        &self,
        shared: &Shared,
        peer: NodeId,
        sightings: Vec<Sighting>,
    ) -> Result<Claim, Refusal> {
        let claim = self.update(shared, move |history| history.claim(peer, &sightings)).await?;
        claim.map_err(|Outdated| own_copy(shared, peer))
    }

    /// Remembers the start that `peer` claims.
    pub(crate) async fn admit(&self, shared: &Shared, peer: NodeId, claim: Claim) -> Result<(), Refusal> {
        let is_removed = shared.is_removed.clone();
        let admit = move |history: &mut StartHistory| {
            let is_admitted = history.admit(peer, &claim);
            history.forget_removed(&*is_removed);
            is_admitted
        };
        if self.update(shared, admit).await? {
            return Ok(());
        }
        let text = format!("another start of node {peer} became known during the handshake");
        Err(refusal(RefusedReason::DiskIncarnation, text))
    }

    async fn update<T: Send + 'static>(
        &self,
        shared: &Shared,
        mut change: impl FnMut(&mut StartHistory) -> T + Send + 'static,
    ) -> Result<T, Refusal> {
        let store = self.store.clone().lock_owned().await;
        // Shutdown waits for the write, which could otherwise overwrite the history of the next start.
        let alive = shared.alive();
        let updated = tokio::task::spawn_blocking(move || {
            let _alive = alive.ok_or_else(|| io::Error::other("it is shutting down"))?;
            let mut result = None;
            store.update(&mut |history| result = Some(change(history)))?;
            result.ok_or_else(|| io::Error::other("its store has no history"))
        });
        updated.await.unwrap_or_else(|error| Err(io::Error::other(error))).map_err(|error| {
            let text = format!("node {} can't record the starts of its peers: {error}", shared.node);
            refusal(RefusedReason::DiskIncarnation, text)
        })
    }
}

/// Tells this node that its directory is a copy. The refusal has another reason, because the peer's directory is not.
fn own_copy(shared: &Shared, peer: NodeId) -> Refusal {
    let text = format!(
        "node {} connects with an old copy of its data directory, which lacks later data",
        shared.node
    );
    (shared.on_refused)(peer, RefusedReason::OldCopy, &text);
    refusal(RefusedReason::DiskIncarnation, text)
}

pub(crate) async fn send(
    stream: &mut Stream,
    message: &impl Serialize,
    announcement: Option<Announcement>,
) -> Result<(), Refusal> {
    let head = serde_json::to_vec(message).map_err(malformed)?.into();
    let body = announcement.as_ref().map(serde_json::to_vec).transpose().map_err(malformed)?;
    let message =
        PeerMessage { group: GroupId(0), kind: 0, head, body: Vec::from_iter(body.map(Bytes::from)) };
    let mut frame = BytesMut::new();
    put_message(&mut frame, 0, false, &message);
    message.body.iter().for_each(|part| frame.extend_from_slice(part));
    write(stream, &frame).await
}

pub(crate) async fn receive_sightings(
    stream: &mut Stream,
    buf: &mut BytesMut,
) -> Result<Vec<Sighting>, Refusal> {
    serde_json::from_slice(&receive(stream, buf).await?.head).map_err(malformed)
}

/// Reads the message with the claim of `peer`.
pub(crate) async fn receive_claim<T: DeserializeOwned>(
    stream: &mut Stream,
    buf: &mut BytesMut,
    peer: NodeId,
) -> Result<(T, Announcement), Refusal> {
    let message = receive(stream, buf).await?;
    let body = message.body.iter().find(|part| !part.is_empty());
    let body = body.ok_or_else(|| too_old(format_args!("node {}", peer.0)))?;
    let announcement = serde_json::from_slice(body).map_err(malformed)?;
    Ok((serde_json::from_slice(&message.head).map_err(malformed)?, announcement))
}

async fn receive(stream: &mut Stream, buf: &mut BytesMut) -> Result<PeerMessage, Refusal> {
    match read_frame(stream, buf, MESSAGE_BYTES_MAX).await? {
        Frame::Request { message, .. } => Ok(message),
        _ => Err(refusal(RefusedReason::Malformed, "peer doesn't send its history of starts".into())),
    }
}

fn malformed(error: serde_json::Error) -> Refusal {
    refusal(RefusedReason::Malformed, format!("history of starts: {error}"))
}
