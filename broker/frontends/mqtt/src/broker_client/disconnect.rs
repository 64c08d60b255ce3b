//! Ends a client's connection: the last packets, its subscriptions, and its session.

use fleetline_hub::socket_io::Stream;
use fleetline_mqtt::{Version, encode, reason};
use tokio::io::{AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::time::timeout;

use super::connection::Connection;
use super::limits::{CLOSE_TIMEOUT, SESSION_EXPIRY_MAX_SECS};
use super::{persistent_session, will};
use crate::close_reason::{Close, REVOKED, refused};

pub(super) async fn finish<IO: Stream>(connection: Box<Connection>, mut io: IO, close: Close) {
    let is_ended_by_hub = connection.client.version == Version::V5 && close.reason != reason::SUCCESS;
    connection.end(&mut io, close).await;
    if is_ended_by_hub {
        // Closing a socket with unread data resets the connection, and the client could lose the last packets.
        let mut rest = [0; 1024];
        let read = async { while let Ok(1..) = io.read(&mut rest).await {} };
        drop(timeout(CLOSE_TIMEOUT, read).await);
    }
}

impl Connection {
    /// Withdraws the will without reporting a revocation.
    pub(super) fn cancel_will(&mut self) {
        if self.session.stored.row.will.take().is_some() {
            self.client.registered.link.withdraw_will();
        }
    }

    /// Records on the link what this end means for the will. A takeover asks the link, so nothing may be awaited before this.
    fn mark_will(&mut self, close: Close) {
        if close.graceful {
            self.cancel_will();
        }
        let Some(will) = &mut self.session.stored.row.will else { return };
        let link = &self.client.registered.link;
        if let Some(max) = self.client.rights.will_delay_max_secs() {
            will.delay_secs = will.delay_secs.min(max);
            link.set_will_in_doubt(close.why == REVOKED);
        } else {
            link.withdraw_will();
        }
    }

    /// Tells an MQTT 5 client why the connection ends, unless the cause is temporary, and releases the session.
    pub(super) async fn end<IO: AsyncWrite + Unpin>(mut self: Box<Self>, io: &mut IO, close: Close) {
        self.mark_will(close);
        self.client.registered.link.ends_because(close.disconnect_reason());
        refused(close.why);
        self.client.context.report_close(self.client.subject(), close);
        tracing::debug!(client = ?self.client.id, why = close.why, "connection ends");
        let mut output = Vec::new();
        self.publisher.inbound.wake(&self.client.topics);
        self.client.topics.traffic.count(self.publisher.inbound.count, self.delivery.outbound.count);
        // Acknowledge the messages that are stored by now.
        self.publisher.inbound.flush(self.client.version, &mut output);
        // Some clients never reconnect after any DISCONNECT.
        let is_temporary = close.is_temporary() || self.client.registered.link.is_interrupted();
        if self.client.version == Version::V5 && close.reason != reason::SUCCESS && !is_temporary {
            encode::disconnect(&mut output, Version::V5, close.reason);
        }
        let last = async {
            io.write_all(&output).await?;
            // After a normal DISCONNECT, the socket is closed only when the will can no longer be published.
            if close.graceful { Ok(()) } else { io.shutdown().await }
        };
        if !self.is_torn {
            drop(timeout(CLOSE_TIMEOUT, last).await);
        }
        persistent_session::update_row(&self.client, &mut self.session, &mut self.delivery);
        let expiry_secs = close.expiry_secs.map(|seconds| seconds.min(SESSION_EXPIRY_MAX_SECS));
        self.delivery.subscriber.stop_all(&self.client.broker, &mut self.session, expiry_secs).await;
        let link = &self.client.registered.link;
        if let Some(will) = &self.session.stored.row.will
            && link.is_will_in_doubt()
        {
            Box::pin(will::review(&self.client, will)).await;
        }
        if let Some(seconds) = expiry_secs {
            self.session.stored.row.expiry_secs = seconds;
        }
        let sessions = &self.client.broker.sessions;
        let later = if link.is_will_withdrawn() {
            // The link may be over already: an operator's request ends it before a write that can fail.
            sessions.close_without_will(self.session.stored, self.session.journal).await;
            None
        } else if link.is_over() {
            // Another connection has the session, and has dealt with the will.
            return;
        } else {
            if self.session.stored.row.will.is_some() {
                // The will "offline" must not overtake the message "online".
                self.publisher.drain(&self.client.broker, &self.session.stored).await;
            }
            sessions.close(self.session.stored, self.session.journal).await
        };
        if close.graceful {
            drop(timeout(CLOSE_TIMEOUT, io.shutdown()).await);
        }
        if let Some((delay, version)) = later {
            will::schedule(&self.client.broker, self.client.id.clone(), delay, version);
        }
    }
}
