//! Authenticated connections to the brokers of an external Kafka cluster.
//!
//! A request has its connection to itself, and returns it to the pool only after a complete response. So a cancelled request
//! closes its connection, and never leaves a response behind for the next request. The node's address rule applies to every
//! connection, also to the brokers that the cluster names.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::{Bytes, BytesMut};
use fleetline_hub::cluster::Cluster;
use fleetline_hub::socket_io::Stream;
use fleetline_kafka::{
    ApiKey, ApiVersionsRequest, ApiVersionsResponse, ErrorCode, PlainCredentials, Request, RequestHeader,
    Response, SaslAuthenticateRequest, SaslAuthenticateResponse, SaslHandshakeRequest, SaslHandshakeResponse,
    decode_response, encode_request, split_frame,
};
use fleetline_outbound::{AddressRule, Pool, tls_config};
use fleetline_routes::setting::{Kafka, SaslMechanism};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{Instant, timeout};
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::pki_types::ServerName;

use super::scram::{Hash, Scram};
use crate::destination::{Context, Failure};

/// The time limit for connecting and logging in, and for each request.
const TIMEOUT: Duration = Duration::from_secs(30);
/// The largest response. The largest responses are the metadata of a topic with many partitions.
const RESPONSE_BYTES_MAX: usize = 4 << 20;

/// The host and port of a broker.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Address {
    host: String,
    port: u16,
}

impl Address {
    pub(super) fn new(host: &str, port: i32) -> Option<Address> {
        Some(Address { host: host.trim_matches(['[', ']']).to_owned(), port: u16::try_from(port).ok()? })
    }

    /// Parses `HOST:PORT`. An IPv6 address is in brackets.
    pub(super) fn parse(text: &str) -> Result<Address, String> {
        let address = text.rsplit_once(':').and_then(|(host, port)| Address::new(host, port.parse().ok()?));
        address.ok_or_else(|| format!("the broker {text:?} isn't written as HOST:PORT"))
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Address { host, port } = self;
        if host.contains(':') { write!(f, "[{host}]:{port}") } else { write!(f, "{host}:{port}") }
    }
}

/// Opens connections, and keeps the idle connections. There are at most as many for a broker as there were concurrent requests.
pub(super) struct Connections {
    cluster: Arc<dyn Cluster>,
    rule: Arc<AddressRule>,
    tls: Option<TlsConnector>,
    login: Option<(SaslMechanism, PlainCredentials)>,
    pool: Pool<Connection, Address>,
}

impl Connections {
    pub(super) fn new(context: Context, setting: &Kafka) -> Result<Connections, String> {
        let authority = Some(setting.authority.as_str()).filter(|authority| !authority.is_empty());
        let config =
            setting.tls.then(|| tls_config(authority)).transpose().map_err(|error| error.to_string())?;
        let credentials =
            PlainCredentials { user: setting.username.clone(), password: setting.password.clone() };
        Ok(Connections {
            rule: context.address_rule(),
            cluster: context.cluster,
            tls: config.map(|config| TlsConnector::from(Arc::new(config))),
            login: (!setting.username.is_empty()).then_some((setting.mechanism, credentials)),
            pool: Pool::default(),
        })
    }

    /// Sends a request to a broker, and returns the response.
    pub(super) async fn call<R: TryFrom<Response>>(
        &self,
        broker: &Address,
        request: Request,
    ) -> Result<R, Failure> {
        let failure = |reason: String| Failure::endpoint(format!("Kafka broker {broker}: {reason}"));
        let timed_out =
            |what: &str| Failure::endpoint(format!("Kafka broker {broker}: {what} has timed out"));
        let mut connection = match self.pool.take(broker, |connection| connection.is_logged_in()) {
            Some(connection) => connection,
            None => {
                let opened =
                    timeout(TIMEOUT, self.open(broker)).await.map_err(|_| timed_out("connecting"))?;
                self.pool.lease(broker.clone(), opened.map_err(failure)?)
            }
        };
        let response =
            timeout(TIMEOUT, connection.call(request)).await.map_err(|_| timed_out("the request"))?;
        let response = response.and_then(typed).map_err(failure)?;
        connection.release();
        Ok(response)
    }

    async fn open(&self, broker: &Address) -> Result<Connection, String> {
        let socket = self
            .rule
            .connect(&broker.host, broker.port)
            .await
            .map_err(|error| format!("cannot connect: {error}"))?;
        let stream: Box<dyn Stream> = match &self.tls {
            Some(tls) => {
                let name = ServerName::try_from(broker.host.clone()).map_err(|error| error.to_string())?;
                let stream = tls.connect(name, socket).await;
                Box::new(stream.map_err(|error| format!("the TLS handshake has failed: {error}"))?)
            }
            None => Box::new(socket),
        };
        let mut connection = Connection {
            stream,
            buffer: BytesMut::new(),
            versions: ApiVersionsResponse::default(),
            correlation_id: 0,
            login_expires: None,
        };
        // Every broker understands version 0.
        connection.versions = typed(connection.call_version(ApiVersionsRequest::default().into(), 0).await?)?;
        if let Some((mechanism, credentials)) = &self.login {
            self.log_in(&mut connection, *mechanism, credentials).await?;
        }
        Ok(connection)
    }

    async fn log_in(
        &self,
        connection: &mut Connection,
        mechanism: SaslMechanism,
        credentials: &PlainCredentials,
    ) -> Result<(), String> {
        let (name, hash) = match mechanism {
            SaslMechanism::Plain => ("PLAIN", None),
            SaslMechanism::ScramSha256 => ("SCRAM-SHA-256", Some(Hash::Sha256)),
            SaslMechanism::ScramSha512 => ("SCRAM-SHA-512", Some(Hash::Sha512)),
        };
        let handshake = SaslHandshakeRequest { mechanism: name.to_owned() };
        let SaslHandshakeResponse { error_code, mechanisms } =
            typed(connection.call(handshake.into()).await?)?;
        if error_code != ErrorCode::NONE {
            return Err(format!(
                "{name} was refused with {error_code}; the broker offers [{}]",
                mechanisms.join(", ")
            ));
        }
        let Some(hash) = hash else {
            return connection.authenticate(credentials.encode()).await.map(drop);
        };
        let mut nonce = [0; 24];
        self.cluster.devices().random(&mut nonce);
        let scram = Scram::new(hash, &credentials.user, STANDARD.encode(nonce));
        let challenge = connection.authenticate(scram.first_message().into()).await?;
        let proof = scram.prove(&credentials.password, &challenge)?;
        let signature = connection.authenticate(proof.message.clone().into()).await?;
        proof.verify(&signature).map_err(str::to_owned)
    }
}

struct Connection {
    stream: Box<dyn Stream>,
    buffer: BytesMut,
    versions: ApiVersionsResponse,
    correlation_id: i32,
    /// Shortly before the broker demands another login. The connection is then replaced.
    login_expires: Option<Instant>,
}

impl Connection {
    fn is_logged_in(&self) -> bool {
        self.login_expires.is_none_or(|expires| Instant::now() < expires)
    }

    /// Sends a SASL token, and returns the broker's token.
    async fn authenticate(&mut self, auth_bytes: Bytes) -> Result<Bytes, String> {
        let response: SaslAuthenticateResponse =
            typed(self.call(SaslAuthenticateRequest { auth_bytes }.into()).await?)?;
        if response.error_code != ErrorCode::NONE {
            let message = response.error_message.unwrap_or_default();
            return Err(format!("the login was refused with {}: {message}", response.error_code));
        }
        if let Ok(lifetime_ms @ 1..) = u64::try_from(response.session_lifetime_ms) {
            self.login_expires = Instant::now().checked_add(Duration::from_millis(lifetime_ms / 4 * 3));
        }
        Ok(response.auth_bytes)
    }

    /// Sends a request in the highest version that both sides support.
    async fn call(&mut self, request: Request) -> Result<Response, String> {
        let api_key = request.api_key();
        let lowest = match api_key {
            // Earlier versions have no record batches.
            ApiKey::Produce => 3,
            // After version 0, SASL tokens aren't sent as requests.
            ApiKey::SaslHandshake => 1,
            _ => 0,
        };
        match self.versions.common_version(api_key).filter(|version| *version >= lowest) {
            Some(version) => self.call_version(request, version).await,
            None => Err(format!("the broker supports no suitable version of {}", api_key.name())),
        }
    }

    async fn call_version(&mut self, request: Request, version: i16) -> Result<Response, String> {
        self.correlation_id = self.correlation_id.checked_add(1).unwrap_or(0);
        let (api_key, correlation_id) = (request.api_key(), self.correlation_id);
        let header =
            RequestHeader { api_key, version, correlation_id, client_id: Some("fleetline".to_owned()) };
        let broken = |error: std::io::Error| format!("the connection has failed: {error}");
        self.stream.write_all(&encode_request(&header, &request)).await.map_err(broken)?;
        self.stream.flush().await.map_err(broken)?;
        let frame = loop {
            if let Some(frame) =
                split_frame(&mut self.buffer, RESPONSE_BYTES_MAX).map_err(|error| error.to_string())?
            {
                break frame;
            }
            self.buffer.reserve(4096);
            if self.stream.read_buf(&mut self.buffer).await.map_err(broken)? == 0 {
                return Err("the broker has closed the connection; check whether it requires TLS or a login"
                    .to_owned());
            }
        };
        match decode_response(frame, api_key, version) {
            Ok((id, response)) if id == correlation_id => Ok(response),
            Ok(_) => Err("the response belongs to another request".to_owned()),
            Err(error) => Err(format!("the response is malformed: {error}")),
        }
    }
}

/// A response as the type that belongs to its request.
fn typed<R: TryFrom<Response>>(response: Response) -> Result<R, String> {
    R::try_from(response).map_err(|_| "the response has an unexpected type".to_owned())
}
