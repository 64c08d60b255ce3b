//! Decides whether a connection string and a context directory name the same hub, by asking both for the hub's ID.
//!
//! Invariant: another hub has another CA, so the HTTPS certificate is not verified, and the request has no secret. The result
//! guards against mistakes, and authenticates nobody.

use std::sync::{Arc, mpsc};
use std::time::Duration;

use fleetline_client::ClientContext;
use fleetline_client::model::Report;
use fleetline_client::rest::{Credential, Request, RestClient, RestOptions, tls_config};
use http::Method;
use serde::Deserialize;
use tokio_rustls::rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use tokio_rustls::rustls::{DigitallySignedStruct, Error, RootCertStore, SignatureScheme};

use crate::hub::{HTTPS_PORT, HubArgs, parse, split_port};
use crate::{CliError, ContextArgs};

/// Covers both connections and their requests.
const TIMEOUT: Duration = Duration::from_secs(3);
/// The REST client signs every request, although `GET /hub/id` needs no credential.
const PLACEHOLDER: &str = "HostName=none;SharedAccessKeyName=none;SharedAccessKey=none";

/// The response of `GET /hub/id`.
#[derive(Deserialize)]
struct HubId {
    cluster: String,
    /// Differs between a restored copy and its original.
    era: u32,
    /// Differs between hubs that were founded with the same cluster key.
    origin: Option<String>,
}

impl HubArgs {
    /// Whether these arguments name the hub of the context. `None` if either side doesn't report its ID within three seconds.
    /// Blocks the thread.
    ///
    /// # Errors
    /// The connection string or the address is malformed.
    pub fn is_hub_of(&self, context: &ContextArgs) -> Result<Option<bool>, CliError> {
        if self.connection_string.is_none() && self.https.is_none() {
            return Ok(Some(true));
        }
        let https = self.unverified_options(context)?;
        let Ok(native) = ClientContext::read(&context.context) else { return Ok(None) };
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let (sender, receiver) = mpsc::sync_channel(1);
        // The caller may or may not be in a runtime.
        std::thread::spawn(move || sender.send(runtime.block_on(have_same_id(https, native))));
        Ok(receiver.recv_timeout(TIMEOUT).ok().flatten())
    }

    /// The address that a REST command would use. Unlike [`HubArgs::find`], it needs neither a CA nor `hub.json`.
    fn unverified_options(&self, context: &ContextArgs) -> Result<RestOptions, CliError> {
        let named = self.text(&context.context).ok().map(|text| parse(&text)).transpose()?;
        let (host, port) = split_port(self.https.as_deref().unwrap_or_default())?;
        let (name, named_port) = split_port(named.as_ref().map_or(&host, |named| &named.host_name))?;
        let host = if host.is_empty() { &name } else { &host };
        let address = format!("{host}:{}", port.or(named_port).unwrap_or(HTTPS_PORT));

        let mut tls = Arc::unwrap_or_clone(tls_config(RootCertStore::empty()));
        let schemes = tls.crypto_provider().signature_verification_algorithms.supported_schemes();
        tls.dangerous().set_certificate_verifier(Arc::new(AnyCertificate { schemes }));
        let mut options = RestOptions::from_parts(name, Arc::new(tls), Credential::of_policy(PLACEHOLDER)?);
        options.addresses = vec![address];
        Ok(options)
    }
}

async fn have_same_id(https: RestOptions, native: ClientContext) -> Option<bool> {
    let response = RestClient::new(https).call_once(&Request::new(Method::GET, &["hub", "id"])).await;
    let named: HubId = serde_json::from_slice(&response.ok()?.body).ok()?;
    let client = native.connect().await.ok()?;
    let own = client.metadata();
    if own.cluster != named.cluster || own.era != named.era {
        return Some(false);
    }
    // Only an administrator can read the origin, and only from the control group's leader.
    let has_leader = own.control_leader.is_some();
    let report = if has_leader { client.admin().report(Report::Origin).await.ok() } else { None };
    let origin: Option<String> = report.and_then(|text| serde_json::from_str(&text).ok());
    Some(origin.zip(named.origin).is_none_or(|(own, named)| own == named))
}

#[derive(Debug)]
struct AnyCertificate {
    schemes: Vec<SignatureScheme>,
}

impl ServerCertVerifier for AnyCertificate {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.schemes.clone()
    }
}
