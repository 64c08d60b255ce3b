//! The task of a client's connection, which runs until the connection ends.
//!
//! Each turn handles the received packets, sends what the client's window allows, saves the session if necessary, and writes once.
//! A packet that needs the cluster holds up the packets behind it. Only QoS 2 messages are stored concurrently.

use std::convert::Infallible;
use std::future::poll_fn;
use std::mem::{replace, take};
use std::pin::{Pin, pin};
use std::task::{Context, Poll};

use fleetline_hub::memory_pool::input::InputShare;
use fleetline_hub::memory_pool::output::{batch_bytes, unless_stalled};
use fleetline_hub::socket_io::{self, Stream};
use fleetline_mqtt::reason;
use futures::future::BoxFuture;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::task::coop::cooperative;
use tokio::time::{Instant, Sleep, sleep_until, timeout};

use super::connection::Connection;
use super::tls_records::split_off_last_packet;
use super::{disconnect, gained_permissions, persistent_session, revocation};
use crate::close_reason::{Close, broken, taken_over};

/// Serves a client whose session is open, until its connection ends. Rare steps are boxed, so that the future stays small.
pub(crate) async fn serve<IO: Stream>(
    mut connection: Box<Connection>,
    mut io: IO,
    share: InputShare,
    mut input: Vec<u8>,
    is_tls: bool,
) {
    let Err(close) = connection.run(&mut io, share, &mut input, is_tls).await;
    let ending: BoxFuture<'_, ()> = Box::pin(disconnect::finish(connection, io, close));
    ending.await;
}

/// Writes as much as the socket takes now. Returns where the rest begins; `None` if everything is written and flushed.
fn write_now<IO: AsyncWrite + Unpin>(
    io: &mut IO,
    output: &[u8],
    cx: &mut Context<'_>,
) -> Result<Option<usize>, Close> {
    let mut written = 0;
    while written < output.len() {
        match Pin::new(&mut *io).poll_write(cx, &output[written..]).map_err(broken)? {
            Poll::Ready(0) | Poll::Pending => return Ok(Some(written)),
            Poll::Ready(count) => written += count,
        }
    }
    Ok(Pin::new(io).poll_flush(cx).map_err(broken)?.is_pending().then_some(written))
}

impl Connection {
    async fn run<IO: Stream>(
        &mut self,
        io: &mut IO,
        mut share: InputShare,
        input: &mut Vec<u8>,
        is_tls: bool,
    ) -> Result<Infallible, Close> {
        let mut timer = pin!(sleep_until(self.deadline()));
        loop {
            let mut output = socket_io::buffer();
            if !input.is_empty() && revocation::has_stale_permissions(&self.client) {
                share.pause_during(Box::pin(self.confirm_rights())).await?;
            }
            let hands_over = self.lifetime.check_link(&self.client)?;
            if self.lifetime.has_gained {
                share.pause_during(Box::pin(self.apply_gained_permissions())).await?;
                // That may have taken long enough for a revocation.
                continue;
            }
            self.publisher.inbound.failed()?;
            if let Some(wait) = self.handle_input(input, &mut output)? {
                share.pause_during(Box::pin(self.wait_and_handle_input(wait, input, &mut output))).await?;
            }
            socket_io::trim_within(share.pool(), input);
            share.hold(input.len());
            self.publisher.inbound.flush(self.client.version, &mut output);
            self.delivery.batch_bytes = batch_bytes(share.pool());
            if !hands_over && self.delivery.send(&self.client, &mut self.session, &mut output) {
                share.pause_during(Box::pin(self.read_and_send(&mut output))).await?;
            }
            let traffic = &self.client.topics.traffic;
            traffic.count(take(&mut self.publisher.inbound.count), take(&mut self.delivery.outbound.count));
            if self.sys_topics.is_due(&self.delivery.subscriber.subscriptions) {
                share.pause_during(Box::pin(self.send_sys_topics(&mut output))).await;
            }
            // The output may depend on the saved session.
            if self.session.is_save_due() {
                share.pause_during(Box::pin(self.save())).await?;
            }
            if !output.is_empty() {
                if revocation::has_stale_permissions(&self.client) {
                    share.pause_during(Box::pin(self.confirm_rights())).await?;
                }
                let last_packet = if is_tls { split_off_last_packet(&output)[1].len() } else { 0 };
                let mut start = 0;
                for later in [last_packet, 0] {
                    let part = &output[start..output.len() - later];
                    if part.is_empty() {
                        continue;
                    }
                    match poll_fn(|cx| Poll::Ready(write_now(io, part, cx))).await {
                        Ok(None) => {}
                        Ok(Some(written)) => {
                            // A blocked connection keeps only its unwritten bytes.
                            let rest = output[start + written..].to_vec();
                            socket_io::give_back(replace(&mut output, rest));
                            Box::pin(self.write_rest(io, &output, later, &mut share)).await?;
                        }
                        Err(broken) => {
                            share.pause_during(Box::pin(self.handle_remaining_input(input))).await?;
                            return Err(broken);
                        }
                    }
                    start = output.len() - later;
                }
            }
            socket_io::give_back(output);
            if !hands_over {
                self.delivery.call_shares();
            }
            if !input.is_empty()
                && self.publisher.inbound.has_room()
                && self.client.first_packet(input)?.is_some()
            {
                continue;
            }
            self.publisher.inbound.release_memory();
            self.delivery.release_memory();
            // A later deadline is noticed when the timer fires. So a busy client doesn't reset the timer for each packet.
            let deadline = self.deadline();
            if deadline < timer.deadline() || timer.is_elapsed() {
                timer.as_mut().reset(deadline);
            }
            // A connection that is always busy must still yield to other tasks.
            cooperative(poll_fn(|cx| self.poll_next(io, input, &mut share, timer.as_mut(), cx))).await?;
        }
    }

    /// Ready when there is something to do.
    fn poll_next<IO: AsyncRead + Unpin>(
        &mut self,
        io: &mut IO,
        input: &mut Vec<u8>,
        share: &mut InputShare,
        timer: Pin<&mut Sleep>,
        cx: &mut Context<'_>,
    ) -> Poll<Result<(), Close>> {
        // Poll the client first. While the connection catches up, something else is always ready.
        if !self.publisher.inbound.has_room() {
            share.pause(cx).map_err(|error| self.client.unreadable(error))?;
        } else if let Poll::Ready(read) =
            socket_io::poll_within(share, io, input, cx).map_err(|error| self.client.unreadable(error))?
        {
            self.lifetime.note_activity();
            return Poll::Ready(match read {
                0 => Err(Close::error(reason::SUCCESS, "peer_closed")),
                // The token of a client that never pauses must expire too.
                _ if timer.is_elapsed() => self.on_timer(),
                _ => Ok(()),
            });
        }
        let sessions = &self.client.broker.sessions;
        let has_changed = self.publisher.inbound.poll_changed(sessions, &self.session.stored, cx).is_ready()
            || !self.lifetime.hands_over() && self.delivery.poll_changed(cx).is_ready()
            || self.client.registered.link.poll_changed(cx, u64::MAX).is_ready()
            || self.lifetime.has_gained;
        if has_changed { Poll::Ready(Ok(())) } else { timer.poll(cx).map(|()| self.on_timer()) }
    }

    /// Writes `rest` except for its last `later` bytes, unless the client reads nothing for too long, or the connection has to end.
    async fn write_rest<IO: AsyncWrite + Unpin>(
        &mut self,
        io: &mut IO,
        rest: &[u8],
        later: usize,
        share: &mut InputShare,
    ) -> Result<(), Close> {
        self.is_torn = true;
        let idle_timeout = self.lifetime.idle_timeout();
        let written = async {
            // Each write offers all that is left, because QUIC needs whole packets to choose their streams.
            let mut left = &rest[..rest.len() - later];
            while !left.is_empty() {
                match timeout(idle_timeout, io.write(left)).await? {
                    Ok(0) => return Ok(Err(std::io::ErrorKind::WriteZero.into())),
                    Ok(count) => left = &left[count..],
                    Err(error) => return Ok(Err(error)),
                }
            }
            timeout(idle_timeout, io.flush()).await
        };
        let pool = share.pool().clone();
        let written = unless_stalled(&pool, rest.len(), written);
        let (client, lifetime) = (&self.client, &mut self.lifetime);
        let ended = poll_fn(move |cx| {
            if share.pause(cx).is_err() {
                return Poll::Ready(Close::error(reason::SUCCESS, "not_read"));
            }
            while client.registered.link.poll_changed(cx, u64::MAX).is_ready() {
                if let Err(close) = lifetime.check_link(client) {
                    return Poll::Ready(close);
                }
            }
            if lifetime.hands_over() { Poll::Ready(taken_over()) } else { Poll::Pending }
        });
        tokio::select! {
            biased;
            written = written => {
                let written = written.and_then(Result::ok);
                written.ok_or_else(|| Close::error(reason::SUCCESS, "not_read"))?.map_err(broken)?;
            }
            close = ended => return Err(close),
        }
        self.is_torn = false;
        Ok(())
    }

    async fn confirm_rights(&mut self) -> Result<(), Close> {
        revocation::confirm_rights(&mut self.client, &mut self.lifetime).await
    }

    async fn apply_gained_permissions(&mut self) -> Result<(), Close> {
        self.lifetime.has_gained = false;
        self.sys_topics.send_soon();
        gained_permissions::apply(&mut self.client, &mut self.session, &mut self.delivery).await
    }

    async fn read_and_send(&mut self, output: &mut Vec<u8>) -> Result<(), Close> {
        self.delivery.read_and_send(&self.client, &mut self.session, output).await
    }

    async fn send_sys_topics(&mut self, output: &mut Vec<u8>) {
        let subscriptions = &self.delivery.subscriber.subscriptions;
        self.sys_topics.send(&self.client, subscriptions, &self.delivery.outbound, output).await;
    }

    async fn save(&mut self) -> Result<(), Close> {
        persistent_session::update_row(&self.client, &mut self.session, &mut self.delivery);
        self.session.save(&self.client.broker.sessions).await
    }

    /// The earliest deadline of the connection's parts.
    fn deadline(&self) -> Instant {
        let earlier = |next: Instant, other: Option<Instant>| other.map_or(next, |other| next.min(other));
        let next = earlier(self.lifetime.deadline(), self.session.deadline());
        let next = earlier(next, self.delivery.deadline());
        earlier(next, self.sys_topics.deadline(&self.delivery.subscriber.subscriptions))
    }

    fn on_timer(&mut self) -> Result<(), Close> {
        self.delivery.on_timer();
        self.lifetime.check_deadlines(self.publisher.inbound.has_room())?;
        self.lifetime.check_handover()
    }
}
