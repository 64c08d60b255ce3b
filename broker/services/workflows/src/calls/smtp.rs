//! Hands one mail to an SMTP server, at an address that the node's address rule allows.
//!
//! Encryption is never optional: with `starttls`, a server that doesn't offer it gets neither the password nor the mail.
//! lettre can't use the node's TLS configuration, so this module encrypts the connection and then gives it to lettre.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use fleetline_outbound::{AddressRule, Scope, tls_config};
use fleetline_workflow::connectors::{Smtp, SmtpSecurity};
use lettre::Message;
use lettre::transport::smtp::Error;
use lettre::transport::smtp::authentication::{Credentials, DEFAULT_MECHANISMS};
use lettre::transport::smtp::client::{AsyncSmtpConnection, AsyncTokioStream};
use lettre::transport::smtp::commands::Starttls;
use lettre::transport::smtp::extension::ClientId;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_rustls::rustls::pki_types::ServerName;

use super::outcome::{Failure, Outcome, done};
use super::web::TIMEOUT;
use crate::connections::smtp_port;

/// After this time the server's next address is tried.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(20);
const QUIT_TIMEOUT: Duration = Duration::from_secs(1);
/// lettre waits for a greeting on a new connection, but a server sends none after STARTTLS.
const GREETING: &[u8] = b"220 ready\r\n";

/// Sends a mail. `own_name` is the hub's host name, for the greeting.
pub(super) async fn send(rule: &AddressRule, server: &Smtp, own_name: &str, message: Message) -> Outcome {
    let conversation = async {
        let mut connection = connect(rule, server, own_name).await?;
        connection.send(message.envelope(), &message.formatted()).await?;
        Ok::<_, Failure>(connection)
    };
    let silent = |_| Failure::transient("ConnectionFailed", "the mail server did not answer in time");
    let mut connection = timeout(TIMEOUT, conversation).await.map_err(silent)??;
    // The server has accepted the mail, so a failure from here on must not cause a retry.
    drop(timeout(QUIT_TIMEOUT, connection.quit()).await);
    Ok(done())
}

async fn connect(rule: &AddressRule, server: &Smtp, own_name: &str) -> Result<AsyncSmtpConnection, Failure> {
    let addresses = rule.resolve(&server.host, smtp_port(server), Scope::Standard).await?;
    let hello =
        own_name.parse::<Ipv4Addr>().map_or_else(|_| ClientId::Domain(own_name.to_owned()), ClientId::Ipv4);
    let socket = open(&addresses).await.map_err(connection_failed)?;
    let transport: Box<dyn AsyncTokioStream> = match server.security {
        SmtpSecurity::None => Box::new(socket),
        SmtpSecurity::Tls => Box::new(Encrypted { greeting: &[], stream: handshake(server, socket).await? }),
        SmtpSecurity::StartTls => {
            let socket = request_tls(socket, &hello).await?;
            Box::new(Encrypted { greeting: GREETING, stream: handshake(server, socket).await? })
        }
    };
    let mut connection = AsyncSmtpConnection::connect_with_transport(transport, &hello).await?;
    if !server.username.is_empty() {
        connection
            .auth(DEFAULT_MECHANISMS, &Credentials::new(server.username.clone(), server.password.clone()))
            .await?;
    }
    Ok(connection)
}

/// Connects to the first address that answers.
async fn open(addresses: &[SocketAddr]) -> io::Result<TcpStream> {
    let mut failure = io::Error::from(io::ErrorKind::AddrNotAvailable);
    for &address in addresses {
        match timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await {
            Ok(Ok(socket)) => return Ok(socket),
            Ok(Err(error)) => failure = error,
            Err(elapsed) => failure = elapsed.into(),
        }
    }
    Err(failure)
}

/// Sends STARTTLS, and returns the socket for the handshake. Plain text that lettre has read beyond the reply is discarded, so
/// it can't pass for an encrypted reply.
async fn request_tls(socket: TcpStream, hello: &ClientId) -> Result<TcpStream, Failure> {
    // lettre doesn't give a socket back, so it gets a duplicate.
    let socket = socket.into_std().map_err(connection_failed)?;
    let duplicate = socket.try_clone().and_then(TcpStream::from_std).map_err(connection_failed)?;
    let mut plain = AsyncSmtpConnection::connect_with_transport(Box::new(duplicate), hello).await?;
    if !plain.can_starttls() {
        return Err(Failure::permanent(
            "ConnectionFailed",
            "cannot send the mail: the server doesn't offer STARTTLS",
        ));
    }
    plain.command(Starttls).await?;
    drop(plain);
    TcpStream::from_std(socket).map_err(connection_failed)
}

async fn handshake(server: &Smtp, socket: TcpStream) -> Result<TlsStream<TcpStream>, Failure> {
    let authority = Some(server.authority.as_str()).filter(|authority| !authority.is_empty());
    let connector = TlsConnector::from(Arc::new(tls_config(authority)?));
    let name = ServerName::try_from(server.host.clone()).map_err(Failure::invalid)?;
    connector.connect(name, socket).await.map_err(connection_failed)
}

fn connection_failed(error: io::Error) -> Failure {
    Failure::transient("ConnectionFailed", format!("cannot send the mail: {error}"))
}

/// An encrypted connection, from which `greeting` is read first.
#[derive(Debug)]
struct Encrypted {
    greeting: &'static [u8],
    stream: TlsStream<TcpStream>,
}

impl AsyncTokioStream for Encrypted {
    fn peer_addr(&self) -> io::Result<SocketAddr> {
        self.stream.get_ref().0.peer_addr()
    }
}

impl AsyncRead for Encrypted {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.greeting.is_empty() {
            Pin::new(&mut self.stream).poll_read(context, buffer)
        } else {
            Pin::new(&mut self.greeting).poll_read(context, buffer)
        }
    }
}

impl AsyncWrite for Encrypted {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Failure {
        Failure {
            code: if error.status().is_some() { "MailRejected" } else { "ConnectionFailed" },
            message: format!("cannot send the mail: {error}"),
            is_transient: !(error.is_permanent() || error.is_client()),
        }
    }
}
