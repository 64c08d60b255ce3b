//! Hands one mail to an SMTP server, at an address that the node's address rule allows.
//!
//! Encryption is never optional: with `starttls`, a server that doesn't offer it gets neither the password nor the mail.

use std::net::Ipv4Addr;
use std::time::Duration;

use fleetline_outbound::{AddressRule, Scope};
use fleetline_workflow::connectors::{Smtp, SmtpSecurity};
use lettre::Message;
use lettre::transport::smtp::Error;
use lettre::transport::smtp::authentication::{Credentials, DEFAULT_MECHANISMS};
use lettre::transport::smtp::client::{AsyncSmtpConnection, Certificate, CertificateStore, TlsParameters};
use lettre::transport::smtp::extension::ClientId;
use tokio::time::timeout;

use super::outcome::{Failure, Outcome, done};
use super::web::TIMEOUT;
use crate::connections::smtp_port;

/// After this time the server's next address is tried.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(20);
const QUIT_TIMEOUT: Duration = Duration::from_secs(1);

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
    let implicit_tls = if server.security == SmtpSecurity::Tls { Some(tls(server).await?) } else { None };
    let mut connection = AsyncSmtpConnection::connect_tokio1(
        addresses.as_slice(),
        Some(CONNECT_TIMEOUT),
        &hello,
        implicit_tls,
        None,
    )
    .await?;
    if server.security == SmtpSecurity::StartTls {
        connection.starttls(tls(server).await?, &hello).await?;
    }
    if !server.username.is_empty() {
        connection
            .auth(DEFAULT_MECHANISMS, &Credentials::new(server.username.clone(), server.password.clone()))
            .await?;
    }
    Ok(connection)
}

async fn tls(server: &Smtp) -> Result<TlsParameters, Failure> {
    let mut builder = TlsParameters::builder(server.host.clone());
    if !server.authority.is_empty() {
        let authority = Certificate::from_pem(server.authority.as_bytes())?;
        builder = builder.certificate_store(CertificateStore::None).add_root_certificate(authority);
    }
    // This reads the system's CAs from the disk.
    let built = tokio::task::spawn_blocking(|| builder.build_rustls()).await;
    Ok(built.map_err(|error| Failure::transient("ConnectionFailed", error))??)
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
