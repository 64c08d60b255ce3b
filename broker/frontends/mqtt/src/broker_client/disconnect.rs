//! Ends a client's connection: the last packets, its subscriptions, and its session.

use fleetline_mqtt::{Version, encode, reason};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::time::timeout;

use super::connection::{CLOSE_TIMEOUT, Connection, REVOKED};
use super::limits::SESSION_EXPIRY_MAX_SECS;
use super::will;
use crate::close::{Close, refused};

pub(super) async fn finish<IO>(connection: Box<Connection>, mut io: IO, close: Close)
where
    IO: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let was_told = connection.version == Version::V5 && close.reason != reason::SUCCESS;
    connection.end(&mut io, close).await;
    if was_told {
        // Closing a socket with unread data resets the connection, and the client could lose the DISCONNECT.
        let mut rest = [0; 1024];
        let read = async { while let Ok(1..) = io.read(&mut rest).await {} };
        drop(timeout(CLOSE_TIMEOUT, read).await);
    }
}

impl Connection {
    /// Tells the client why the connection ends, if its protocol version can, and releases the session.
    pub(super) async fn end<IO: AsyncWrite + Unpin>(mut self: Box<Self>, io: &mut IO, close: Close) {
        refused(close.why);
        self.context.report_close(self.subject(), close);
        tracing::debug!(client = ?self.session.client, why = close.why, "connection ends");
        let mut output = Vec::new();
        self.inbound.wake(&self.topics);
        self.topics.traffic.count(self.inbound.count, self.outbound.count);
        // Acknowledge the messages that are stored by now.
        self.inbound.flush(self.version, &mut output);
        if self.version == Version::V5 && close.reason != reason::SUCCESS {
            // Some clients never reconnect after a takeover.
            let code = if self.registered.link.is_interrupted() { reason::SERVER_BUSY } else { close.reason };
            encode::disconnect(&mut output, Version::V5, code);
        }
        let last = async {
            io.write_all(&output).await?;
            // After a normal DISCONNECT, the socket is closed only when the will can no longer be published.
            if close.graceful { Ok(()) } else { io.shutdown().await }
        };
        if !self.is_torn {
            drop(timeout(CLOSE_TIMEOUT, last).await);
        }
        self.update_session_row();
        self.shared.end(close.expiry_secs.map(|seconds| seconds.min(SESSION_EXPIRY_MAX_SECS))).await;
        self.leave_all();
        if self.registered.link.is_over() {
            // Another connection has the session, and has dealt with the will.
            return;
        }
        // The permission to publish the will has ended with the login.
        if close.graceful || close.why == REVOKED {
            self.session.row.will = None;
        }
        self.wait_before_will().await;
        if let Some(seconds) = close.expiry_secs {
            self.session.row.expiry_secs = seconds.min(SESSION_EXPIRY_MAX_SECS);
        }
        let client = self.session.client.clone();
        let later = self.broker.sessions.close_with(self.session, self.journal).await;
        if close.graceful {
            drop(timeout(CLOSE_TIMEOUT, io.shutdown()).await);
        }
        if let Some((delay, version)) = later {
            will::schedule(&self.broker, client, delay, version);
        }
    }
}
