//! A connection to an SMTP server, at an address that the node's address rule allows.
//!
//! Encryption is never optional: with `starttls`, a server that doesn't offer it gets neither the password nor the mail.
//! lettre can't use the node's TLS configuration, so this module encrypts the connection and then gives it to lettre.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use fleetline_outbound::{AddressRule, tls_config};
use fleetline_workflow::connectors::{Smtp, SmtpSecurity};
use lettre::Address;
use lettre::message::Mailbox;
use lettre::transport::smtp::authentication::{Credentials, DEFAULT_MECHANISMS, Mechanism};
use lettre::transport::smtp::client::{AsyncSmtpConnection, AsyncTokioStream};
use lettre::transport::smtp::commands::{Auth, Data, Mail, Rcpt, Rset, Starttls};
use lettre::transport::smtp::extension::{ClientId, Extension, MailBodyParameter, MailParameter};
use lettre::transport::smtp::response::{Response, Severity};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_rustls::rustls::pki_types::ServerName;

use super::http_action::TIMEOUT;
use super::mail_error::{Cause, MailError, Stage};
use super::outcome::Failure;
use crate::connections::smtp_port;

const QUIT_TIMEOUT: Duration = Duration::from_secs(1);
/// lettre waits for a greeting on a new connection, but a server sends none after STARTTLS.
const GREETING: &[u8] = b"220 ready\r\n";

/// What a server has done with a mail. A recipient that is in neither list was not tried.
#[derive(Default)]
pub(super) struct Receipt {
    pub(super) accepted: Vec<Address>,
    /// A transient failure means that a later attempt may reach the recipient.
    pub(super) rejected: Vec<(Address, MailError)>,
}

/// A connection that is ready for mails.
pub(super) struct Session {
    connection: AsyncSmtpConnection,
    /// A transaction has begun, and the server has not accepted its mail.
    needs_reset: bool,
    /// The server has answered an earlier transaction, and may have ended the session since.
    pub(super) is_used: bool,
}

impl Session {
    /// Connects and logs in, with the OAuth token if there is one. `own_name` is the hub's host name, for the greeting.
    pub(super) async fn open(
        rule: &AddressRule,
        server: &Smtp,
        token: Option<&str>,
        own_name: &str,
    ) -> Result<Session, MailError> {
        in_time(async {
            let connection = connect(rule, server, own_name).await?;
            let mut session = Session { connection, needs_reset: false, is_used: false };
            match token {
                Some(token) => session.log_in_with_token(server, token).await?,
                None if server.username.is_empty() => {}
                None => session.log_in_with_password(server).await?,
            }
            Ok(session)
        })
        .await
    }

    async fn log_in_with_password(&mut self, server: &Smtp) -> Result<(), MailError> {
        let offer = self.connection.server_info();
        if offer.get_auth_mechanism(DEFAULT_MECHANISMS).is_none() {
            let mut error = lacks("AUTH PLAIN or LOGIN");
            if offer.supports_auth_mechanism(Mechanism::Xoauth2) {
                error.cause = Cause::PasswordLogin;
            }
            return Err(error);
        }
        let credentials = Credentials::new(server.username.clone(), server.password.clone());
        let login = self.connection.auth(DEFAULT_MECHANISMS, &credentials).await;
        login.map(drop).map_err(|error| MailError::of(Stage::Login, &error))
    }

    async fn log_in_with_token(&mut self, server: &Smtp, token: &str) -> Result<(), MailError> {
        if !self.connection.server_info().supports_auth_mechanism(Mechanism::Xoauth2) {
            return Err(lacks("AUTH XOAUTH2"));
        }
        let user = match default_sender(server) {
            Some(sender) if server.username.is_empty() => sender.to_string(),
            _ => server.username.clone(),
        };
        let login = Auth::new(Mechanism::Xoauth2, Credentials::new(user, token.to_owned()), None);
        let login = login.map_err(|error| MailError::of(Stage::Login, &error))?;
        let mut response = self.command(Stage::Login, login).await?;
        // Gmail refuses a token with a challenge, and sends the error after an empty line.
        if response.has_code(334) {
            response = self.command(Stage::Login, "\r\n").await?;
        }
        expect(&response, Severity::PositiveCompletion)
    }

    /// Begins a transaction, and names its recipients. Nobody has the mail before [`Session::transfer`].
    ///
    /// # Errors
    /// The connection has failed, or the server takes this mail for nobody. The session can't be used again.
    pub(super) async fn address(
        &mut self,
        sender: Option<&Address>,
        recipients: &[Address],
        content: &[u8],
    ) -> Result<Receipt, MailError> {
        in_time(async {
            if std::mem::replace(&mut self.needs_reset, true) {
                self.command(Stage::Greeting, Rset).await?;
            }
            let is_ascii = |address: &Address| address.user().is_ascii() && address.domain().is_ascii();
            let has_utf8 = self.connection.server_info().supports_feature(Extension::SmtpUtfEight);
            let mut parameters = Vec::new();
            if has_utf8 && !recipients.iter().chain(sender).all(is_ascii) {
                parameters.push(MailParameter::SmtpUtfEight);
            } else if !sender.is_none_or(is_ascii) {
                return Err(cannot_carry("SMTPUTF8"));
            }
            if !content.is_ascii() {
                if !self.connection.server_info().supports_feature(Extension::EightBitMime) {
                    return Err(cannot_carry("8BITMIME"));
                }
                parameters.push(MailParameter::Body(MailBodyParameter::EightBitMime));
            }
            self.command(Stage::Sender, Mail::new(sender.cloned(), parameters)).await?;
            let mut receipt = Receipt::default();
            for recipient in recipients.iter().cloned() {
                if !has_utf8 && !is_ascii(&recipient) {
                    receipt.rejected.push((recipient, cannot_carry("SMTPUTF8")));
                    continue;
                }
                match self.command(Stage::Recipient, Rcpt::new(recipient.clone(), Vec::new())).await {
                    Ok(_) => receipt.accepted.push(recipient),
                    Err(error) if error.is_reply() => receipt.rejected.push((recipient, error)),
                    Err(error) => return Err(error),
                }
            }
            self.is_used = true;
            Ok(receipt)
        })
        .await
    }

    /// Sends the mail to the recipients that the server has accepted.
    ///
    /// # Errors
    /// The session can be used again only if the error [is a reply](MailError::is_reply).
    pub(super) async fn transfer(&mut self, content: &[u8]) -> Result<(), MailError> {
        in_time(async {
            expect(&self.command(Stage::Content, Data).await?, Severity::PositiveIntermediate)?;
            let response = self.connection.message(content).await;
            let response = response.map_err(|error| MailError::of(Stage::Content, &error))?;
            expect(&response, Severity::PositiveCompletion)?;
            self.needs_reset = false;
            Ok(())
        })
        .await
    }

    /// Says goodbye. A failure doesn't matter, because the server has answered every mail.
    pub(super) async fn close(&mut self) {
        drop(timeout(QUIT_TIMEOUT, self.connection.quit()).await);
    }

    async fn command(
        &mut self,
        stage: Stage,
        command: impl std::fmt::Display,
    ) -> Result<Response, MailError> {
        self.connection.command(command).await.map_err(|error| MailError::of(stage, &error))
    }
}

fn expect(response: &Response, severity: Severity) -> Result<(), MailError> {
    if response.code().severity == severity {
        return Ok(());
    }
    Err(Failure::transient("ConnectionFailed", "the mail server gave an unexpected reply").into())
}

async fn in_time<T>(work: impl Future<Output = Result<T, MailError>>) -> Result<T, MailError> {
    let silent = |_| Failure::transient("ConnectionFailed", "the mail server did not answer in time");
    timeout(TIMEOUT, work).await.map_err(silent)?
}

/// The server lacks something that the connection needs. The operator of either side can correct that.
fn lacks(extension: &'static str) -> MailError {
    let message = format!("cannot send the mail: the server doesn't offer {extension}");
    MailError::new(Cause::Lacks(extension), Failure::transient("ConnectionFailed", message))
}

/// The server lacks something that an address or the content needs.
fn cannot_carry(extension: &'static str) -> MailError {
    let mut error = lacks(extension);
    error.failure.is_transient = false;
    error
}

fn default_sender(server: &Smtp) -> Option<Address> {
    server.from.parse::<Mailbox>().ok().map(|mailbox| mailbox.email)
}

/// The name in EHLO. Servers refuse anything but a full domain name or an address (RFC 5321 §4.1.4), and many refuse
/// loopback too. So the sender's domain stands in for such a hub name, and the socket's address is the last choice.
fn greeting_name(own_name: &str, server: &Smtp, local: IpAddr) -> ClientId {
    let literal = |address: IpAddr| match address {
        IpAddr::V4(address) => ClientId::Ipv4(address),
        IpAddr::V6(address) => ClientId::Ipv6(address),
    };
    let valid = |name: &str| {
        if let Ok(address) = name.trim_matches(['[', ']']).parse::<IpAddr>() {
            return (!address.is_loopback() && !address.is_unspecified()).then(|| literal(address));
        }
        let Ok(url::Host::Domain(name)) = url::Host::parse(name.trim_end_matches('.')) else { return None };
        let is_label = |label: &str| {
            !matches!(label, "" | "localhost")
                && label.bytes().all(|c| c.is_ascii_alphanumeric() || c == b'-')
        };
        (name.contains('.') && name.split('.').all(is_label)).then_some(ClientId::Domain(name))
    };
    valid(own_name).or_else(|| valid(default_sender(server)?.domain())).unwrap_or_else(|| literal(local))
}

async fn connect(
    rule: &AddressRule,
    server: &Smtp,
    own_name: &str,
) -> Result<AsyncSmtpConnection, MailError> {
    let socket = rule.connect(&server.host, smtp_port(server)).await.map_err(Failure::from)?;
    let hello = greeting_name(own_name, server, socket.local_addr().map_err(connection_failed)?.ip());
    let transport: Box<dyn AsyncTokioStream> = match server.security {
        SmtpSecurity::None => Box::new(socket),
        SmtpSecurity::Tls => Box::new(Encrypted { greeting: &[], stream: handshake(server, socket).await? }),
        SmtpSecurity::StartTls => {
            let socket = request_tls(socket, &hello).await?;
            Box::new(Encrypted { greeting: GREETING, stream: handshake(server, socket).await? })
        }
    };
    greet(transport, &hello).await
}

async fn greet(
    transport: Box<dyn AsyncTokioStream>,
    hello: &ClientId,
) -> Result<AsyncSmtpConnection, MailError> {
    let greeted = AsyncSmtpConnection::connect_with_transport(transport, hello).await;
    greeted.map_err(|error| MailError::of(Stage::Greeting, &error))
}

/// Sends STARTTLS, and returns the socket for the handshake. Plain text that lettre has read beyond the reply is discarded, so
/// it can't pass for an encrypted reply.
async fn request_tls(socket: TcpStream, hello: &ClientId) -> Result<TcpStream, MailError> {
    // lettre doesn't give a socket back, so it gets a duplicate.
    let socket = socket.into_std().map_err(connection_failed)?;
    let duplicate = socket.try_clone().and_then(TcpStream::from_std).map_err(connection_failed)?;
    let mut plain = greet(Box::new(duplicate), hello).await?;
    if !plain.can_starttls() {
        return Err(lacks("STARTTLS"));
    }
    plain.command(Starttls).await.map_err(|error| MailError::of(Stage::Greeting, &error))?;
    drop(plain);
    Ok(TcpStream::from_std(socket).map_err(connection_failed)?)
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_greeting_has_a_full_name_or_an_address() {
        for (own_name, from, expected) in [
            ("hub.example.com.", "a@plant.example", "hub.example.com"),
            ("192.0.2.7", "a@plant.example", "[192.0.2.7]"),
            ("2001:db8::7", "a@plant.example", "[IPv6:2001:db8::7]"),
            ("localhost", "Plant <a@plant.example>", "plant.example"),
            ("localhost.localdomain", "a@plant.example", "plant.example"),
            ("127.0.0.1", "a@plant.example", "plant.example"),
            ("my_hub.example.com", "a@plant.example", "plant.example"),
            ("hub", "a@mühle.example", "xn--mhle-0ra.example"),
            ("hub", "a@plant", "[192.0.2.9]"),
        ] {
            let server = Smtp { from: from.to_owned(), ..Smtp::default() };
            assert_eq!(greeting_name(own_name, &server, [192, 0, 2, 9].into()).to_string(), expected);
        }
    }
}
