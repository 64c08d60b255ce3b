//! The hub's addresses, the trusted CAs, and the credential that signs requests.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use fleetline_iothub::connection_string::ConnectionString;
use fleetline_iothub::sas::{SasKey, generate_token};
use futures::future::BoxFuture;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use rustls::{ClientConfig, RootCertStore};
use serde_json::Value;
use tokio::io::DuplexStream;

use super::error::RestError;

const HTTPS_PORT: u16 = 443;
/// How long a token is valid. Each request gets a new token.
const TOKEN_VALID: Duration = Duration::from_secs(3600);

/// How to reach a hub's REST API.
///
/// ```
/// use fleetline_client::rest::RestOptions;
///
/// # let ca_pem = rcgen::generate_simple_self_signed(["hub".to_owned()])?.cert.pem();
/// let connection_string = "HostName=hub.example.com;SharedAccessKeyName=service;SharedAccessKey=a2V5";
/// let mut options = RestOptions::new(connection_string, Some(ca_pem.as_str()))?;
/// assert_eq!(options.addresses, ["hub.example.com:443"]);
/// options.addresses = vec!["node1:8443".into(), "node2:8443".into(), "node3:8443".into()];
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone)]
#[non_exhaustive]
pub struct RestOptions {
    /// The hub's name without a port. The certificate at every address must have it.
    pub host_name: String,
    /// `host:port` of the nodes or of a load balancer. The client uses one address until it fails. Default: the hub's name.
    pub addresses: Vec<String>,
    /// The TLS configuration with the trusted CAs.
    pub tls: Arc<ClientConfig>,
    /// Signs the requests.
    pub credential: Credential,
    /// How long a request is retried after its first transient error. Default 15 s.
    pub retry_time: Duration,
    /// How long one attempt waits for its response. Direct methods and queries add the time that the hub itself may wait. A read
    /// is then retried on the next address, and a change has an unknown outcome. Default 30 s.
    pub request_timeout: Duration,
    /// The header `User-Agent`.
    pub user_agent: String,
    /// Opens a connection to a node in this process, instead of a TLS connection.
    pub in_process: Option<Arc<dyn Fn() -> DuplexStream + Send + Sync>>,
    /// Called when no address answers. If it returns `true`, a node has started meanwhile.
    pub wait_for_start: Option<Arc<dyn Fn() -> BoxFuture<'static, bool> + Send + Sync>>,
}

fleetline_types::debug_without_secrets!(RestOptions {
    host_name,
    addresses,
    retry_time,
    request_timeout,
    user_agent
});

impl RestOptions {
    /// Options for the connection string of a shared access policy. Without `authority_pem`, the system's CAs are trusted.
    ///
    /// # Errors
    /// [`RestError::Invalid`] names the value that is wrong.
    pub fn new(connection_string: &str, authority_pem: Option<&str>) -> Result<RestOptions, RestError> {
        let (host_name, port) = split_port(&parse(connection_string)?.host_name)?;
        let mut roots = RootCertStore::empty();
        if let Some(pem) = authority_pem {
            roots = parse_authorities(pem).map_err(|error| invalid(format!("CA certificate: {error}")))?;
        } else {
            roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
        }
        let addresses = vec![format!("{host_name}:{}", port.unwrap_or(HTTPS_PORT))];
        let credential = Credential::of_policy(connection_string)?;
        Ok(RestOptions { addresses, ..RestOptions::from_parts(host_name, tls_config(roots), credential) })
    }

    /// Options for a policy such as `iothubowner`, from the directory `client` of a node or of `fleetline dev`.
    ///
    /// # Errors
    /// [`RestError::Invalid`] names the file or the policy that is missing.
    pub fn from_context(dir: impl AsRef<Path>, policy: &str) -> Result<RestOptions, RestError> {
        let dir = dir.as_ref();
        let wrong = |name: &str, error: String| invalid(format!("{}: {error}", dir.join(name).display()));
        let read = |name: &str| {
            fleetline_saved::read(dir.join(name)).map_err(|error| wrong(name, error.to_string()))
        };
        let hub: Value =
            serde_json::from_str(&read("hub.json")?).map_err(|error| wrong("hub.json", error.to_string()))?;
        let text = hub["connectionStrings"][policy].as_str();
        let text = text.ok_or_else(|| wrong("hub.json", format!("it has no policy {policy}")))?;
        let authority = hub["authority"].is_string().then(|| read("hub-authority.pem")).transpose()?;
        let mut options = RestOptions::new(text, authority.as_deref())?;
        if let Some(port) = hub["ports"]["https"].as_u64() {
            options.addresses = vec![format!("{}:{port}", options.host_name)];
        }
        Ok(options)
    }

    /// Options with your own TLS configuration.
    pub fn from_parts(host_name: String, tls: Arc<ClientConfig>, credential: Credential) -> RestOptions {
        RestOptions {
            addresses: vec![format!("{host_name}:{HTTPS_PORT}")],
            host_name,
            tls,
            credential,
            retry_time: Duration::from_secs(15),
            request_timeout: Duration::from_secs(30),
            user_agent: concat!("fleetline-client/", env!("CARGO_PKG_VERSION")).to_owned(),
            in_process: None,
            wait_for_start: None,
        }
    }
}

/// Authenticates requests. A key signs a new token for each request, so it never expires.
#[derive(Clone)]
pub struct Credential(Secret);

#[derive(Clone)]
enum Secret {
    Key { key: SasKey, policy: Option<String>, resource: String },
    Token(String),
}

fleetline_types::debug_without_secrets!(Credential {});

impl Credential {
    /// The key or the token in the connection string of a shared access policy.
    ///
    /// # Errors
    /// [`RestError::Invalid`] if it is malformed, or belongs to a device.
    pub fn of_policy(connection_string: &str) -> Result<Credential, RestError> {
        let parsed = parse(connection_string)?;
        if parsed.device_id.is_some() {
            return Err(invalid(
                "this is a device's connection string, but a policy's connection string is needed",
            ));
        }
        if let Some(token) = parsed.shared_access_signature {
            return Ok(Credential(Secret::Token(token)));
        }
        let (Some(policy), Some(key)) = (parsed.shared_access_key_name, parsed.shared_access_key) else {
            return Err(invalid("the connection string has no SharedAccessKeyName or no SharedAccessKey"));
        };
        let key = SasKey::from_base64(&key).map_err(invalid)?;
        Ok(Credential(Secret::Key { key, policy: Some(policy), resource: split_port(&parsed.host_name)?.0 }))
    }

    /// The key of a device, for the device API.
    ///
    /// # Errors
    /// [`RestError::Invalid`] if the key is not Base64.
    pub fn of_device(host_name: &str, device: &str, key: &str) -> Result<Credential, RestError> {
        let key = SasKey::from_base64(key).map_err(invalid)?;
        Ok(Credential(Secret::Key { key, policy: None, resource: format!("{host_name}/devices/{device}") }))
    }

    /// The header `Authorization` for a request that is made now.
    pub fn token(&self) -> String {
        match &self.0 {
            Secret::Token(token) => token.clone(),
            Secret::Key { key, policy, resource } => {
                let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
                generate_token(resource, key, now.saturating_add(TOKEN_VALID).as_secs(), policy.as_deref())
            }
        }
    }
}

/// The CA certificates in a PEM text.
pub fn parse_authorities(pem: &str) -> Result<RootCertStore, RestError> {
    let mut roots = RootCertStore::empty();
    for certificate in CertificateDer::pem_slice_iter(pem.as_bytes()) {
        roots.add(certificate.map_err(invalid)?).map_err(invalid)?;
    }
    if roots.is_empty() { Err(invalid("the file contains no certificate")) } else { Ok(roots) }
}

/// A TLS configuration that trusts these CAs.
pub fn tls_config(roots: RootCertStore) -> Arc<ClientConfig> {
    let builder = ClientConfig::builder_with_provider(Arc::new(fleetline_crypto::provider()))
        .with_safe_default_protocol_versions()
        .expect("ring supports the default versions");
    Arc::new(builder.with_root_certificates(roots).with_no_client_auth())
}

/// Splits `host[:port]`. An IPv6 address is written in brackets, which are kept.
pub fn split_port(text: &str) -> Result<(String, Option<u16>), RestError> {
    let wrong = || invalid(format!("{text:?} is not HOST or HOST:PORT"));
    match text.rsplit_once(':') {
        Some((host, port)) if !text.ends_with(']') => {
            let port: u16 = port.parse().map_err(|_| wrong())?;
            if host.contains(':') && !host.ends_with(']') {
                return Err(wrong());
            }
            Ok((host.to_owned(), Some(port)))
        }
        _ => Ok((text.to_owned(), None)),
    }
}

fn parse(connection_string: &str) -> Result<ConnectionString, RestError> {
    ConnectionString::parse(connection_string.trim()).map_err(invalid)
}

fn invalid(reason: impl ToString) -> RestError {
    RestError::Invalid(reason.to_string())
}
