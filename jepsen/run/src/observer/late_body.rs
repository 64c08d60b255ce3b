//! An HTTPS request that a node has authorized, and whose body is held back. `credentials` revokes its key meanwhile.

use std::io;

use fleetline_cli::Hub;
use fleetline_local_cluster::NodeAddresses;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_rustls::rustls::pki_types::ServerName;

use super::requests::other;

/// A POST without its body. The caller limits the time of both steps.
pub(super) struct LateBody {
    stream: TlsStream<TcpStream>,
    body: &'static [u8],
}

impl LateBody {
    /// Sends the head. Succeeds when the node asks for the body.
    pub(super) async fn begin(
        hub: &Hub,
        node: NodeAddresses,
        path: &str,
        token: &str,
        body: &'static [u8],
    ) -> io::Result<LateBody> {
        let name = ServerName::try_from(hub.name.clone()).map_err(other)?;
        let socket = TcpStream::connect(node.https).await?;
        let stream = TlsConnector::from(hub.tls.clone()).connect(name, socket).await?;
        let head = format!(
            "POST {path}?api-version=2021-04-12 HTTP/1.1\r\nhost: {}\r\nauthorization: {token}\r\n\
             content-type: application/json\r\ncontent-length: {}\r\nexpect: 100-continue\r\n\r\n",
            hub.name,
            body.len()
        );
        let mut request = LateBody { stream, body };
        request.exchange(head.as_bytes(), b"HTTP/1.1 100").await?;
        Ok(request)
    }

    /// Sends the body. Succeeds if the node accepts the request.
    pub(super) async fn finish(mut self) -> io::Result<()> {
        let body = self.body;
        self.exchange(body, b"HTTP/1.1 2").await
    }

    /// Sends `bytes`, and reads the head of a response, which must start with `expected`.
    async fn exchange(&mut self, bytes: &[u8], expected: &[u8]) -> io::Result<()> {
        self.stream.write_all(bytes).await?;
        self.stream.flush().await?;
        let mut head = Vec::new();
        while !head.ends_with(b"\r\n\r\n") {
            head.push(self.stream.read_u8().await?);
        }
        if head.starts_with(expected) { Ok(()) } else { Err(other(String::from_utf8_lossy(&head))) }
    }
}
