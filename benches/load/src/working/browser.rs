//! A SignalR client that notes each message. The clients of `live` only count messages, so a repeat could hide a loss.

use std::net::SocketAddr;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::readers::{BROWSER, Readers};
use crate::live::websocket::{Opening, frame};
use crate::{Outcome, stamp};

/// The default of SignalR's own clients.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(15);

/// Connects a client to a node's HTTP listener, and adds it to the readers.
pub async fn connect(node: SocketAddr, opening: &Opening, readers: &mut Readers) -> Outcome<()> {
    let mut stream = TcpStream::connect(node).await?;
    opening.open(&mut stream).await?;
    let ping = frame(opening.alive.as_ref().ok_or("a SignalR client needs a ping")?.as_bytes())?;
    let inbox = readers.inbox(BROWSER)?;
    readers.spawn(async move {
        let (mut scanner, mut buffer) = (stamp::Scanner::default(), vec![0; 64 << 10]);
        let mut keep_alive = tokio::time::interval(KEEP_ALIVE_INTERVAL);
        loop {
            tokio::select! {
                read = stream.read(&mut buffer) => match read? {
                    0 => return Err("the hub disconnected a SignalR client".into()),
                    read => scanner.scan(&buffer[..read], |stamp| inbox.note(stamp)),
                },
                _ = keep_alive.tick() => stream.write_all(&ping).await?,
            }
        }
    });
    Ok(())
}
