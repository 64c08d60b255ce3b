//! The task of a server connection: its handshake, then reading and writing its WebSocket independently.

use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use bytes::{Buf, Bytes};
use fleetline_realtime_protocol::DecodeError;
use fleetline_realtime_protocol::app_server::{AppMessage, Frames, ServiceMessage, VERSION};
use thiserror::Error;
use tokio::io::{AsyncReadExt, AsyncWriteExt, ReadHalf, WriteHalf};
use tokio::time::{Instant, MissedTickBehavior, interval_at, timeout};

use super::AppServers;
use super::requests::Requests;
use super::server_connection::{Identity, ServerConnection};
use crate::limits::APP_MESSAGE_BYTES_MAX;
use crate::log;
use crate::mailbox::Socket;
use crate::peer_messages::relay::{Item, Kind};
use crate::websocket_frame::{FrameError, FrameReader, Opcode, Piece, close_code, put_head};

const READ_BYTES: usize = 16 << 10;
/// The SDK sends its own keep-alives only in reaction to received data.
const PING_INTERVAL: Duration = Duration::from_secs(5);
/// After this time without data, an app server counts as silent. An idle SDK answers at least every second ping.
const SILENT_AFTER: Duration = Duration::from_secs(12);
/// How long an app server may send nothing, or accept nothing.
const SILENCE_MAX: Duration = Duration::from_secs(60);
const HANDSHAKE_WAIT: Duration = Duration::from_secs(15);
const CLOSE_WAIT: Duration = Duration::from_secs(5);

/// Why a server connection has failed.
#[derive(Debug, Error)]
enum Failure {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Frame(#[from] FrameError),
    #[error(transparent)]
    Decode(#[from] DecodeError),
    #[error("the app server has timed out")]
    Timeout(#[from] tokio::time::error::Elapsed),
    #[error("{0}")]
    Refused(String),
}

struct Reader {
    socket: ReadHalf<Socket>,
    buffer: Vec<u8>,
    websocket: FrameReader,
    frames: Frames,
    /// How the WebSocket has ended. It takes effect after the messages before it.
    end: Option<Result<(), FrameError>>,
}

impl Reader {
    /// Reads into the buffer, and marks `server` as silent while its pings are overdue. Only the time in this function
    /// counts, so an app server isn't blamed while the node doesn't read.
    async fn read(&mut self, server: Option<&ServerConnection>) -> Result<usize, Failure> {
        if let Ok(count) = timeout(SILENT_AFTER, self.socket.read(&mut self.buffer)).await {
            return Ok(count?);
        }
        if let Some(server) = server {
            server.is_silent.store(true, Relaxed);
            log::server_silent(server.hub(), server.identity.address);
        }
        let rest = SILENCE_MAX.saturating_sub(SILENT_AFTER);
        let count = timeout(rest, self.socket.read(&mut self.buffer)).await??;
        if let Some(server) = server {
            server.is_silent.store(false, Relaxed);
        }
        Ok(count)
    }

    /// The next message; `None` once the app server has closed the WebSocket. There is no `server` during the handshake.
    async fn next(&mut self, server: Option<&ServerConnection>) -> Result<Option<Bytes>, Failure> {
        loop {
            if let Some(frame) = self.frames.next_frame()? {
                return Ok(Some(frame));
            }
            if let Some(end) = self.end {
                end?;
                return Ok(None);
            }
            let count = self.read(server).await?;
            if count == 0 {
                return Err(Failure::Io(io::ErrorKind::UnexpectedEof.into()));
            }
            metrics::counter!("fleetline_realtime_server_bytes_in_total").increment(count as u64);
            let mut input = &mut self.buffer[..count];
            let mut data = Vec::with_capacity(count);
            while self.end.is_none()
                && let Some(piece) = self.websocket.next(&mut input).transpose()
            {
                match piece {
                    Ok(Piece::Data(bytes)) => data.extend_from_slice(bytes),
                    Ok(Piece::Ping(payload)) => {
                        if let Some(server) = server {
                            server.send_pong(payload);
                        }
                    }
                    Ok(Piece::Pong) => {}
                    Ok(Piece::Close(_)) => self.end = Some(Ok(())),
                    Err(error) => self.end = Some(Err(error)),
                }
            }
            self.frames.feed(data.into());
        }
    }
}

impl AppServers {
    /// Runs a server connection to its end.
    pub(crate) async fn serve(self: Arc<Self>, identity: Identity, socket: Socket) {
        let (socket, mut writer) = tokio::io::split(socket);
        let frames = Frames::new(APP_MESSAGE_BYTES_MAX);
        let mut reader =
            Reader { socket, buffer: vec![0; READ_BYTES], websocket: FrameReader::new(), frames, end: None };
        let (hub, address) = (identity.hub.clone(), identity.address);
        let report = |failure: Failure| {
            let reason = failure.to_string();
            metrics::counter!("fleetline_realtime_server_failures_total").increment(1);
            log::server_failed(hub.as_str(), address, &reason);
            reason
        };
        let last = match self.handshake(identity, &mut reader).await {
            Err(failure) => ServiceMessage::Handshake(&report(failure)).encode(),
            Ok(server) => {
                let (ended, is_writable) = self.exchange(&server, &mut reader, &mut writer).await;
                let last = ended.err().map(|failure| ServiceMessage::Error(&report(failure)).encode());
                if !is_writable {
                    return;
                }
                last.unwrap_or_default()
            }
        };
        let _ = timeout(CLOSE_WAIT, close(reader, writer, &last)).await;
    }

    async fn handshake(
        &self,
        identity: Identity,
        reader: &mut Reader,
    ) -> Result<Arc<ServerConnection>, Failure> {
        let frame = timeout(HANDSHAKE_WAIT, reader.next(None)).await??.unwrap_or_default();
        let Ok(AppMessage::Handshake { version: VERSION, is_weak }) = AppMessage::decode(&frame) else {
            return Err(Failure::Refused(format!(
                "the first message must be a handshake of version {VERSION}"
            )));
        };
        self.admit(&identity, is_weak).await.map_err(Failure::Refused)?;
        let server = Arc::new(ServerConnection::new(identity, is_weak));
        server.send(&ServiceMessage::Handshake(""));
        self.pool.insert(&server).map_err(Failure::Refused)?;
        // A change of the settings just before the insertion hasn't seen this connection.
        server.enforce(&self.parts.settings);
        Ok(server)
    }

    /// Reads and writes until the connection ends, and disconnects its clients. Also returns whether the writer has
    /// stopped between two frames.
    async fn exchange(
        self: &Arc<Self>,
        server: &Arc<ServerConnection>,
        reader: &mut Reader,
        writer: &mut WriteHalf<Socket>,
    ) -> (Result<(), Failure>, bool) {
        let mut writing = pin!(async {
            let written = write_queue(server, writer).await;
            if matches!(written, Err(Failure::Io(_))) {
                // The app server is gone, but its last messages may still be unread.
                let _ = timeout(CLOSE_WAIT, server.ended()).await;
            }
            written
        });
        let reading = async {
            let mut requests = Requests::new(self.clone(), server.clone());
            while let Some(frame) = reader.next(Some(server.as_ref())).await? {
                requests.execute(&frame).await?;
            }
            Ok(())
        };
        let (ended, is_writing) = tokio::select! {
            biased;
            reason = server.ended() => (Err(Failure::Refused(reason.to_owned())), true),
            written = &mut writing => (written, false),
            read = reading => (read, true),
        };
        for (connection, route) in self.pool.remove(server) {
            self.tell(route.node, Item::about(Kind::ServerGone, &connection));
        }
        server.end("the connection has ended");
        (ended, is_writing && matches!(timeout(CLOSE_WAIT, writing).await, Ok(Ok(()))))
    }
}

async fn write_queue(server: &ServerConnection, writer: &mut WriteHalf<Socket>) -> Result<(), Failure> {
    let mut pings = interval_at(Instant::now() + PING_INTERVAL, PING_INTERVAL);
    pings.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut ended = pin!(server.ended());
    loop {
        tokio::select! {
            biased;
            _ = &mut ended => return Ok(()),
            _ = pings.tick() => server.send(&ServiceMessage::Ping(&[])),
            queue = server.take() => {
                if let Some(payload) = &queue.pong {
                    write_frame(writer, Opcode::Pong, payload).await?;
                }
                if !queue.bytes.is_empty() {
                    write_frame(writer, Opcode::Binary, &queue.bytes).await?;
                }
            }
        }
    }
}

async fn write_frame(writer: &mut WriteHalf<Socket>, opcode: Opcode, payload: &[u8]) -> Result<(), Failure> {
    let mut head = Vec::new();
    put_head(&mut head, opcode, payload.len());
    let mut frame = Buf::chain(head.as_slice(), payload);
    metrics::counter!("fleetline_realtime_server_bytes_out_total").increment(frame.remaining() as u64);
    while frame.has_remaining() {
        if timeout(SILENCE_MAX, writer.write_buf(&mut frame)).await?? == 0 {
            return Err(Failure::Io(io::ErrorKind::WriteZero.into()));
        }
    }
    Ok(timeout(SILENCE_MAX, writer.flush()).await??)
}

/// Sends the last message. Closing with unread input would make the kernel discard it, so this reads to the end.
async fn close(mut reader: Reader, mut writer: WriteHalf<Socket>, last: &[u8]) -> Result<(), Failure> {
    if !last.is_empty() {
        write_frame(&mut writer, Opcode::Binary, last).await?;
    }
    write_frame(&mut writer, Opcode::Close, &close_code::NORMAL.to_be_bytes()).await?;
    writer.shutdown().await?;
    tokio::io::copy(&mut reader.socket, &mut tokio::io::sink()).await?;
    Ok(())
}
