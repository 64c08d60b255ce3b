//! A connection to an SMTP server, at an address that the node's address rule allows.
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
use lettre::Address;
use lettre::transport::smtp::Error;
use lettre::transport::smtp::authentication::{Credentials, DEFAULT_MECHANISMS};
use lettre::transport::smtp::client::{AsyncSmtpConnection, AsyncTokioStream};
use lettre::transport::smtp::commands::{Data, Mail, Rcpt, Rset, Starttls};
use lettre::transport::smtp::extension::{ClientId, Extension, MailBodyParameter, MailParameter};
use lettre::transport::smtp::response::Severity;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_rustls::rustls::pki_types::ServerName;

use super::http_action::TIMEOUT;
use super::outcome::Failure;
use crate::connections::smtp_port;

/// After this time the server's next address is tried.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(20);
const QUIT_TIMEOUT: Duration = Duration::from_secs(1);
/// lettre waits for a greeting on a new connection, but a server sends none after STARTTLS.
const GREETING: &[u8] = b"220 ready\r\n";

/// The code of a step whose mail server has answered with an error.
pub(super) const REJECTED: &str = "MailRejected";
/// The start of the message if the server refuses the hub itself, whatever the mail is.
pub(super) const LOGIN_REFUSED: &str = "the mail server refuses the login";
/// The replies of RFC 4954 that ask for another login. A server can give them to any command.
const LOGIN_CODES: [u16; 4] = [530, 534, 535, 538];

/// What a server has done with a mail. A recipient that is in neither list was not tried.
#[derive(Default)]
pub(super) struct Receipt {
    pub(super) accepted: Vec<Address>,
    /// A transient failure means that the server has deferred the recipient.
    pub(super) rejected: Vec<(Address, Failure)>,
}

/// A connection that is ready for mails.
pub(super) struct Session {
    connection: AsyncSmtpConnection,
    /// A transaction has begun, and the server has not accepted its mail.
    needs_reset: bool,
}

impl Session {
    /// Connects and logs in. `own_name` is the hub's host name, for the greeting.
    pub(super) async fn open(rule: &AddressRule, server: &Smtp, own_name: &str) -> Result<Session, Failure> {
        let connection = in_time(connect(rule, server, own_name)).await.map_err(|failure| {
            // The server hasn't seen the mail yet, so no reply is a verdict on it.
            Failure { is_transient: failure.is_transient || failure.code == REJECTED, ..failure }
        })?;
        Ok(Session { connection, needs_reset: false })
    }

    /// Sends a mail to those of the recipients that the server accepts.
    ///
    /// # Errors
    /// The connection has failed, or the server takes this mail for nobody. The session can't be used again.
    pub(super) async fn send(
        &mut self,
        sender: Option<&Address>,
        recipients: &[Address],
        content: &[u8],
    ) -> Result<Receipt, Failure> {
        in_time(async {
            let mut receipt = self.address(sender, recipients, content).await?;
            if !receipt.accepted.is_empty()
                && let Err(failure) = self.transfer(content).await
            {
                if failure.code != REJECTED {
                    return Err(failure);
                }
                receipt.rejected.extend(receipt.accepted.drain(..).map(|address| (address, failure.clone())));
            }
            Ok(receipt)
        })
        .await
    }

    /// Begins a transaction, and names its recipients.
    async fn address(
        &mut self,
        sender: Option<&Address>,
        recipients: &[Address],
        content: &[u8],
    ) -> Result<Receipt, Failure> {
        if std::mem::replace(&mut self.needs_reset, true) {
            self.connection.command(Rset).await?;
        }
        let is_ascii = |address: &Address| address.user().is_ascii() && address.domain().is_ascii();
        let has_utf8 = self.connection.server_info().supports_feature(Extension::SmtpUtfEight);
        let mut parameters = Vec::new();
        if has_utf8 && !recipients.iter().chain(sender).all(is_ascii) {
            parameters.push(MailParameter::SmtpUtfEight);
        } else if !sender.is_none_or(is_ascii) {
            return Err(unsupported("SMTPUTF8"));
        }
        if !content.is_ascii() {
            if !self.connection.server_info().supports_feature(Extension::EightBitMime) {
                return Err(unsupported("8BITMIME"));
            }
            parameters.push(MailParameter::Body(MailBodyParameter::EightBitMime));
        }
        self.connection.command(Mail::new(sender.cloned(), parameters)).await?;
        let mut receipt = Receipt::default();
        for recipient in recipients.iter().cloned() {
            if !has_utf8 && !is_ascii(&recipient) {
                receipt.rejected.push((recipient, unsupported("SMTPUTF8")));
                continue;
            }
            match self.connection.command(Rcpt::new(recipient.clone(), Vec::new())).await {
                Ok(_) => receipt.accepted.push(recipient),
                Err(error) if error.status().is_some() => receipt.rejected.push((recipient, error.into())),
                Err(error) => return Err(error.into()),
            }
        }
        Ok(receipt)
    }

    async fn transfer(&mut self, content: &[u8]) -> Result<(), Failure> {
        if self.connection.command(Data).await?.code().severity != Severity::PositiveIntermediate
            || self.connection.message(content).await?.code().severity != Severity::PositiveCompletion
        {
            return Err(Failure::transient("ConnectionFailed", "the mail server gave an unexpected reply"));
        }
        self.needs_reset = false;
        Ok(())
    }

    /// Says goodbye. A failure doesn't matter, because the server has answered every mail.
    pub(super) async fn close(mut self) {
        drop(timeout(QUIT_TIMEOUT, self.connection.quit()).await);
    }
}

async fn in_time<T>(work: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
    let silent = |_| Failure::transient("ConnectionFailed", "the mail server did not answer in time");
    timeout(TIMEOUT, work).await.map_err(silent)?
}

fn unsupported(extension: &str) -> Failure {
    Failure::permanent(
        "ConnectionFailed",
        format!("cannot send the mail: the server doesn't offer {extension}"),
    )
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
        return Err(unsupported("STARTTLS"));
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
        if error.status().is_some_and(|code| LOGIN_CODES.contains(&code.into())) {
            return Failure::transient(REJECTED, format!("{LOGIN_REFUSED}: {error}"));
        }
        Failure {
            code: if error.status().is_some() { REJECTED } else { "ConnectionFailed" },
            message: format!("cannot send the mail: {error}"),
            is_transient: !(error.is_permanent() || error.is_client()),
        }
    }
}
