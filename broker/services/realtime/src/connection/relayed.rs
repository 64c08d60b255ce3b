//! The part of a [`Core`] for a client in default mode, whose bytes pass unchanged to and from an app server.
//!
//! The app answers the handshake, sends pings and enforces its own limits. The protocol session is never fed. It only
//! supplies the handshake's deadline and reports the loss of the transport.
//!
//! The connection stays in [`Phase::Handshake`] until the app has accepted it, which holds back its outbox. The SDK often
//! sends the messages of `OnConnectedAsync` before the handshake response.

use std::task::{Context, Poll};

use bytes::Bytes;
use fleetline_realtime_protocol::app_server::hub_stream;
use fleetline_realtime_protocol::negotiate::Transport;
use fleetline_realtime_protocol::session::CloseReason;
use fleetline_realtime_protocol::{Message, Protocol};
use futures::future::BoxFuture;

use super::{Core, Phase};
use crate::client_queue::End;
use crate::log;

/// The bytes that are forwarded at a time. The client isn't read while as many are waiting.
const CHUNK_BYTES: usize = 64 << 10;

/// The direction from the client to its app server.
#[derive(Default)]
pub(super) struct Relay {
    input: Vec<u8>,
    /// Opens the tunnel, or forwards a chunk.
    work: Option<BoxFuture<'static, Result<(), &'static str>>>,
    /// A chunk may have been lost, so nothing may follow.
    has_failed: bool,
    /// Why this node has closed the connection, for the app.
    error: String,
}

impl Relay {
    pub(super) fn receive(&mut self, payload: Bytes) {
        if self.input.is_empty() {
            self.input = payload.into();
        } else {
            self.input.extend_from_slice(&payload);
        }
    }

    pub(super) fn is_full(&self) -> bool {
        self.input.len() >= CHUNK_BYTES
    }
}

impl Core {
    pub(super) fn step_relayed(&mut self, cx: &mut Context<'_>, now: u64) -> bool {
        // Read first: this registers the waker, and a response that came before the end is then seen below.
        let (end, _) = self.member.outbox.ended(cx.waker());
        let mut moved = self.read_handshake() | self.poll_forwarding(cx) | self.take_response();
        if self.phase == Phase::Handshake {
            self.session.on_deadline(now);
        }
        while self.ended.is_none()
            && let Some(output) = self.session.poll(now)
        {
            self.on_output(output, now);
            moved = true;
        }
        moved | (end.is_some() && self.look_for_end(cx, now))
    }

    /// Starts opening the tunnel once the handshake request names the protocol. The request stays in the input.
    fn read_handshake(&mut self) -> bool {
        let (Some(relay), None) = (&mut self.relay, self.protocol) else { return false };
        let is_text_only = self.member.transport == Transport::ServerSentEvents;
        let error = match hub_stream::requested_protocol(&relay.input) {
            Ok(None) => return false,
            Err(error) => error.to_string(),
            Ok(Some(name)) if is_text_only && hub_stream::framing(&name) != Protocol::Json => {
                "server-sent events carry text only".to_owned()
            }
            Ok(Some(name)) => {
                self.protocol = Some(hub_stream::framing(&name));
                let (shared, member) = (self.shared.clone(), self.member.clone());
                relay.work = Some(Box::pin(async move {
                    let joined = shared.presence.join_hub(&member).await;
                    joined.map_err(|_| "the connection can't join its hub now, try again")?;
                    shared.app_servers.open(&member, &name).await
                }));
                return true;
            }
        };
        log::client_refused(&self.member, &error);
        self.close_relayed(Some(error), false);
        true
    }

    /// Forwards input until it must wait. Returns whether it made progress.
    fn poll_forwarding(&mut self, cx: &mut Context<'_>) -> bool {
        let (Some(relay), Some(_)) = (&mut self.relay, self.protocol) else { return false };
        let mut moved = false;
        loop {
            if let Some(work) = &mut relay.work {
                let Poll::Ready(done) = work.as_mut().poll(cx) else { return moved };
                relay.work = None;
                moved = true;
                if let Err(reason) = done {
                    relay.has_failed = true;
                    self.member.outbox.end(End::Retry(reason));
                }
            }
            if relay.has_failed || relay.input.is_empty() {
                return moved;
            }
            let mut input = Bytes::from(std::mem::take(&mut relay.input));
            let (shared, member) = (self.shared.clone(), self.member.clone());
            relay.work = Some(Box::pin(async move {
                while !input.is_empty() {
                    let chunk = input.split_to(input.len().min(CHUNK_BYTES));
                    shared.app_servers.forward(&member, chunk).await?;
                }
                Ok(())
            }));
            moved = true;
        }
    }

    fn take_response(&mut self) -> bool {
        let tunnel = self.member.tunnel.as_ref().filter(|_| self.phase == Phase::Handshake);
        let Some(response) = tunnel.and_then(|tunnel| tunnel.response.get()).cloned() else { return false };
        if hub_stream::is_accepted(&response) {
            self.phase = Phase::Open;
        } else {
            log::client_refused(&self.member, &"the app server has refused the handshake");
            self.ended = Some(CloseReason::ServerClosed);
        }
        self.put_out(response);
        true
    }

    /// Tells the client why the connection ends, in a close message or in place of the handshake response.
    pub(super) fn close_relayed(&mut self, error: Option<String>, allow_reconnect: bool) {
        if let (Some(relay), Some(error)) = (&mut self.relay, &error) {
            relay.error.clone_from(error);
        }
        if self.phase == Phase::Handshake {
            self.put_out(hub_stream::refusal(error.as_deref().unwrap_or("the connection was closed")));
        } else if let Ok(close) = (Message::Close { error, allow_reconnect }).to_bytes(self.protocol()) {
            self.put_out(close);
        }
        self.ended = Some(CloseReason::ServerClosed);
    }

    /// Forwards the client's remaining input, and then tells the app that the client has gone.
    pub(super) async fn finish_relayed(&mut self) {
        std::future::poll_fn(|cx| {
            self.poll_forwarding(cx);
            if self.relay.as_ref().is_some_and(|relay| relay.work.is_some()) {
                Poll::Pending
            } else {
                Poll::Ready(())
            }
        })
        .await;
        let error = self.relay.take().map(|relay| relay.error).unwrap_or_default();
        self.shared.app_servers.close(&self.member, error);
    }
}
