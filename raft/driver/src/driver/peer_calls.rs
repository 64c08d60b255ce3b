//! Carries opaque calls between the brokers of two nodes over the Raft links.
//!
//! `broker/node` registers the service that handles calls, and calls other nodes through [`Driver::call`]. It chooses
//! the node and defines the payloads. This module only transports them, and distinguishes *not sent* from *unknown*.
//!
//! Invariants:
//! 1. On every lane, open calls leave room for Raft's largest frame. Calls may wait for Raft, so Raft must not wait for them.
//! 2. Calls of one peer or lane use nothing of another's limits, and long calls leave room for short calls.

use std::collections::BTreeMap;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use fleetline_peer::MessageKind;
use fleetline_peer::pb;
use fleetline_raft_group::Group;
use fleetline_raft_transport::{Lane, PeerMessage, Replier};
use fleetline_types::cause::Cause;
use fleetline_types::{GroupId, NodeId};
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use parking_lot::Mutex;
use prost::Message;
use thiserror::Error;
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::Driver;
use crate::messages::{self, MessageError};

/// The open calls of one peer on one lane; more are refused. The transport stops reading a connection at 64 MiB of unanswered
/// requests, and adds 128 bytes for each request. This leaves room for a frame of 16 MiB.
const CALLS_MAX: Load = Load { calls: 20_480, bytes: 44 << 20 };
/// The lower limit at which [long calls](PeerService::is_long) are refused.
const LONG_CALLS_MAX: Load = Load { calls: 16_384, bytes: 36 << 20 };
/// The reason for a refusal at these limits. Release 0.5.0 recognizes this text.
pub(super) const BUSY: &str = "too many calls at once";
/// The shortest time between two warnings about one peer and lane.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// Answers the calls of other nodes.
#[async_trait]
pub trait PeerService: Send + Sync + 'static {
    /// Handles one call of the type `operation`. On the append lanes, the future's first poll runs on the
    /// connection's task and the later polls in the task of the group's consensus, so it must not block.
    async fn on_call(
        &self,
        from: NodeId,
        group: GroupId,
        operation: u32,
        body: Bytes,
    ) -> Result<Bytes, String>;

    /// Whether clients can keep many such calls open for a long time. These calls are refused first. It runs on the
    /// connection's task, so it must not block.
    fn is_long(&self, _operation: u32, _body: &Bytes) -> bool {
        false
    }
}

/// Why a call has no answer.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum CallError {
    /// It was not sent, or the other node refused it: nothing has happened.
    #[error("the request could not be sent to node {node}: {reason}")]
    NotSent {
        /// The destination node.
        node: NodeId,
        /// Why.
        reason: String,
    },
    /// It was sent and may have been done.
    #[error("the request was sent to node {node}, but its outcome is unknown: {reason}")]
    Unknown {
        /// The destination node.
        node: NodeId,
        /// Why.
        reason: String,
    },
}

impl CallError {
    /// Whether the node was reached, and refused the call because too many calls are open.
    pub fn is_busy(&self) -> bool {
        matches!(self, CallError::NotSent { reason, .. } if Cause::TooManyCalls.is_in(reason))
    }
}

impl Driver {
    /// Sets who answers the calls of other nodes; the first one stays.
    pub fn set_service(&self, service: Arc<dyn PeerService>) {
        if self.service.set(service).is_err() {
            tracing::error!("peer service was set twice");
        }
    }

    /// Calls another node and waits up to `limit`.
    ///
    /// # Errors
    /// [`CallError`].
    pub async fn call(
        &self,
        node: NodeId,
        lane: Lane,
        group: GroupId,
        operation: u32,
        body: Bytes,
        limit: Duration,
    ) -> Result<Bytes, CallError> {
        let not_sent = |reason: String| CallError::NotSent { node, reason };
        let unknown = |reason: String| CallError::Unknown { node, reason };
        let deadline = Instant::now() + limit;
        let head = pb::Call { operation }.encode_to_vec().into();
        let body = if body.is_empty() { Vec::new() } else { vec![body] };
        let message = PeerMessage { group, kind: MessageKind::Call as u8, head, body };
        let sent = tokio::time::timeout_at(deadline, self.transport().send(node, lane, message)).await;
        let answer = match sent {
            Ok(Ok(answer)) => answer,
            Ok(Err(error)) => return Err(not_sent(error.to_string())),
            Err(_) => return Err(not_sent("its queue stayed full".to_owned())),
        };
        let answer = tokio::time::timeout_at(deadline, answer)
            .await
            .map_err(|_| unknown("no answer in time".to_owned()))?
            .map_err(|error| unknown(error.to_string()))?;
        let head: pb::CallResponse = messages::decode(&answer).map_err(|error| unknown(error.to_string()))?;
        if head.refused.is_empty() {
            Ok(messages::whole_body(answer.body))
        } else {
            Err(not_sent(head.refused))
        }
    }
}

/// Passes a call to the service. Calls on the append lanes are started in the order in which they were sent, so their
/// immediate proposals reach the log in that order. Separately spawned tasks would start in reverse order.
pub(crate) fn on_call(
    driver: &Arc<Driver>,
    from: NodeId,
    lane: Lane,
    message: PeerMessage,
    replier: Replier,
) -> Result<(), MessageError> {
    let group = message.group;
    let head: pb::Call = messages::decode(&message)?;
    let body = messages::whole_body(message.body);
    let answer = move |answer: Result<Bytes, String>| {
        let (refused, body) = match answer {
            Ok(body) => (String::new(), body),
            Err(reason) => (reason, Bytes::new()),
        };
        let mut message = messages::head_message(group, MessageKind::Call, &pb::CallResponse { refused });
        message.body.extend((!body.is_empty()).then_some(body));
        replier.reply(message);
    };
    let Some(service) = driver.service.get().cloned() else {
        answer(Err("node is still starting".to_owned()));
        return Ok(());
    };
    let is_long = || service.is_long(head.operation, &body);
    let Some(permit) = driver.calls.admit(from, lane, body.len(), is_long) else {
        answer(Err(Cause::TooManyCalls.attach(BUSY)));
        return Ok(());
    };
    let mut call = Box::pin(async move {
        answer(service.on_call(from, group, head.operation, body).await);
        drop(permit);
    });
    if !matches!(lane, Lane::Append(_)) {
        tokio::spawn(call);
    } else if tokio::task::unconstrained(call.as_mut()).now_or_never().is_none() {
        match driver.entry(group) {
            Some(entry) => entry.calls.finish(call),
            None => drop(tokio::spawn(call)),
        }
    }
    Ok(())
}

/// Finishes a group's forwarded appends in the task of its consensus. That task runs anyway when an append is proposed and when
/// it is applied, whereas a separate task would wake a second thread both times. [`CALLS_MAX`] limits the queue.
pub(crate) struct OpenCalls(mpsc::UnboundedSender<BoxFuture<'static, ()>>);

impl OpenCalls {
    /// Calls that are open when the result is dropped still run to their end.
    pub(crate) fn start(group: &Group) -> OpenCalls {
        let (sender, mut begun) = mpsc::unbounded_channel::<BoxFuture<'static, ()>>();
        group.spawn(async move {
            let mut open = FuturesUnordered::<BoxFuture<'static, ()>>::new();
            loop {
                tokio::select! {
                    biased;
                    Some(()) = open.next(), if !open.is_empty() => {}
                    Some(call) = begun.recv() => open.push(call),
                    else => break,
                }
            }
        });
        OpenCalls(sender)
    }

    fn finish(&self, call: impl Future<Output = ()> + Send + 'static) {
        // A panic ends only its own call.
        let call = AssertUnwindSafe(call).catch_unwind().map(drop).boxed();
        // This fails only while the runtime shuts down.
        drop(self.0.send(call));
    }
}

/// A number of calls, and the bytes of their requests.
#[derive(Clone, Copy, Debug, Default)]
struct Load {
    calls: usize,
    bytes: usize,
}

impl Load {
    fn exceeds(self, limit: Load) -> bool {
        self.calls > limit.calls || self.bytes > limit.bytes
    }
}

/// The calls of one peer on one lane.
#[derive(Debug, Default)]
struct LaneCalls {
    open: Load,
    warned: Option<Instant>,
}

type SharedLaneCalls = Arc<Mutex<LaneCalls>>;

/// Enforces [`CALLS_MAX`] and [`LONG_CALLS_MAX`], for calls and forwarded proposals.
#[derive(Debug, Default)]
pub(crate) struct CallLimits(Mutex<BTreeMap<(NodeId, Lane), SharedLaneCalls>>);

impl CallLimits {
    /// Counts a call until its permit is dropped, or reports its refusal. `is_long` is asked only near the limit.
    pub(super) fn admit(
        &self,
        from: NodeId,
        lane: Lane,
        bytes: usize,
        is_long: impl FnOnce() -> bool,
    ) -> Option<CallPermit> {
        let shared = self.0.lock().entry((from, lane)).or_default().clone();
        let mut calls = shared.lock();
        let open = Load { calls: calls.open.calls + 1, bytes: calls.open.bytes + bytes };
        if open.exceeds(CALLS_MAX) || (open.exceeds(LONG_CALLS_MAX) && is_long()) {
            metrics::counter!("fleetline_peer_calls_refused_total").increment(1);
            if calls.warned.is_none_or(|warned| warned.elapsed() >= WARNING_INTERVAL) {
                calls.warned = Some(Instant::now());
                tracing::warn!(%from, ?lane, ?open, "refused a call: too many of this peer's calls are open");
            }
            return None;
        }
        calls.open = open;
        drop(calls);
        Some(CallPermit { lane: shared, bytes })
    }
}

/// An open call's part of the limits.
pub(super) struct CallPermit {
    lane: SharedLaneCalls,
    bytes: usize,
}

impl Drop for CallPermit {
    fn drop(&mut self) {
        let mut calls = self.lane.lock();
        calls.open.calls -= 1;
        calls.open.bytes -= self.bytes;
    }
}
