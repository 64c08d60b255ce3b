//! The SASL PLAIN login with a policy's connection string, and the permissions of a connection.
//!
//! Invariant: a connection's permissions never change. When its policy changes, the connection ends, and the client's
//! next login gets the new permissions.

use std::net::SocketAddr;
use std::time::Duration;

use fleetline_access::{Action, Principal, Resource};
use fleetline_hub::confirmed::Confirmed;
use fleetline_hub::named_streams::is_hub_name;
use fleetline_hub::settings::HubSettings;
use fleetline_kafka::{
    ApiVersionsResponse, ErrorCode, PlainCredentials, Request, SaslAuthenticateResponse,
    SaslHandshakeResponse,
};
use fleetline_settings::definitions::topic_streams::TOPIC_STREAMS;
use fleetline_values::{connection_string, parse_bool};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::{sleep, timeout};

use crate::KafkaFront;
use crate::errors::{End, Refusal};
use crate::socket::{Incoming, Socket};

const MECHANISM: &str = "PLAIN";
const USER: &str = "$ConnectionString";
/// The name that Azure IoT Hub's connection strings can have for the device stream.
const BUILT_IN_PATH: &str = "messages/events";
/// The maximum size of a frame before the login.
const FRAME_BYTES_MAX: usize = 16 << 10;
/// The maximum length of the host and of the `EntityPath` in a connection string. A response can repeat them for each item
/// of its request.
const NAME_BYTES_MAX: usize = 255;
/// How long a client may take to log in.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(60);
/// The delay of a refusal. It slows down clients that reconnect in a loop.
const REFUSAL_DELAY: Duration = Duration::from_millis(300);

/// A client that has logged in.
pub(crate) struct Login {
    pub(crate) address: SocketAddr,
    pub(crate) principal: Principal,
    credential: Credential,
}

/// The parts of a connection string. It has no `Debug`, because it holds a key.
struct Credential {
    policy: String,
    key: String,
    /// The only topic that the connection may use.
    entity_path: Option<String>,
    /// The host of `Endpoint`, if the connection string is for the Event Hubs emulator.
    emulator_host: Option<String>,
}

impl Credential {
    /// Reads a connection string of Event Hubs (`Endpoint=…`) or of IoT Hub (`HostName=…`). The host is not checked,
    /// because the key alone proves who the client is.
    fn parse(text: &str) -> Option<Credential> {
        let text = text.trim().trim_end_matches(['"', '\'']);
        let value = |name: &str| connection_string::field(text, name).map(str::to_owned);
        let is_emulator = value("UseDevelopmentEmulator").is_some_and(|flag| parse_bool(&flag) == Ok(true));
        Some(Credential {
            policy: value("SharedAccessKeyName")?,
            key: value("SharedAccessKey")?,
            entity_path: value("EntityPath"),
            emulator_host: value("Endpoint").filter(|_| is_emulator).as_deref().and_then(remote_host),
        })
    }

    fn verify(&self, settings: &Confirmed) -> Option<Principal> {
        settings.verify_key(Some(&self.policy), &self.key).ok()
    }
}

/// The host name or IPv4 address in `sb://host:port/`. `localhost` doesn't count, because clients on other machines often
/// leave it in the emulator's connection string.
fn remote_host(endpoint: &str) -> Option<String> {
    let authority = endpoint.split_once("://").map_or(endpoint, |(_, rest)| rest);
    let host = authority.split([':', '/', '[']).next()?;
    (!host.is_empty() && !host.eq_ignore_ascii_case("localhost")).then(|| host.to_owned())
}

impl Login {
    /// Verifies a SASL PLAIN token. The error is a text for the client.
    fn new(settings: &Confirmed, address: SocketAddr, token: &[u8]) -> Result<Login, String> {
        let plain = PlainCredentials::parse(token).filter(|plain| plain.user.eq_ignore_ascii_case(USER));
        let plain = plain
            .ok_or_else(|| format!("the user name must be {USER}; in a shell, put it in single quotes"))?;
        let credential = Credential::parse(&plain.password).ok_or(
            "the password must be the connection string of a policy, with SharedAccessKeyName and SharedAccessKey",
        )?;
        if credential
            .entity_path
            .iter()
            .chain(&credential.emulator_host)
            .any(|name| name.len() > NAME_BYTES_MAX)
        {
            return Err(format!("the host and the EntityPath can have at most {NAME_BYTES_MAX} bytes"));
        }
        let policy = &credential.policy;
        let principal = credential.verify(settings);
        let principal = principal.ok_or_else(|| format!("the hub has no policy {policy:?} with this key"))?;
        let actions = [Action::DescribeEventHubs, Action::WriteStreams];
        if !actions.into_iter().any(|action| principal.may(action, Resource::AnyStream)) {
            return Err(format!("the policy {policy:?} may not read or send events"));
        }
        Ok(Login { address, principal, credential })
    }

    /// Whether the settings still admit the client, with the same permissions.
    pub(crate) fn is_current(&self, settings: &Confirmed) -> bool {
        settings.admits(self.address.ip())
            && self.credential.verify(settings).as_ref() == Some(&self.principal)
    }

    /// The name by which a client of the Event Hubs emulator reaches this node.
    pub(crate) fn emulator_host(&self) -> Option<&str> {
        self.credential.emulator_host.as_deref()
    }

    pub(crate) fn policy(&self) -> &str {
        &self.credential.policy
    }

    /// The client's name in the audit log.
    pub(crate) fn caller(&self) -> String {
        format!("policy {}", self.credential.policy)
    }

    /// Whether the connection string's `EntityPath` includes a topic.
    pub(crate) fn covers(&self, settings: &HubSettings, topic: &str) -> bool {
        self.credential.entity_path.as_deref().is_none_or(|path| {
            let is_hub = path.eq_ignore_ascii_case(BUILT_IN_PATH) || is_hub_name(settings, path);
            path.eq_ignore_ascii_case(topic) || (is_hub && is_hub_name(settings, topic))
        })
    }

    /// Whether the client may perform an action on a topic, which need not exist.
    pub(crate) fn may(&self, settings: &HubSettings, action: Action, topic: &str) -> bool {
        let is_of_hub = is_hub_name(settings, topic)
            || settings.get(&TOPIC_STREAMS).keys().any(|name| name.eq_ignore_ascii_case(topic));
        let resource = if is_of_hub { Resource::Hub } else { Resource::Stream(topic) };
        self.covers(settings, topic) && self.principal.may(action, resource)
    }

    /// The error for a client that lacks a permission.
    pub(crate) fn refusal(&self, action: Action) -> Refusal {
        let policy = &self.credential.policy;
        let mut message = format!(
            "the policy {policy:?} may not {} on this topic, which needs {}",
            action.description(),
            fleetline_access::permissions::requirement(action)
        );
        if let Some(path) = &self.credential.entity_path {
            message = format!("{message}, or the topic is not the connection string's EntityPath {path:?}");
        }
        Refusal::new(ErrorCode::TOPIC_AUTHORIZATION_FAILED, message)
    }
}

/// Answers a new connection's requests until the client has logged in.
pub(crate) async fn log_in<IO: AsyncRead + AsyncWrite + Unpin>(
    front: &KafkaFront,
    socket: &mut Socket<IO>,
    address: SocketAddr,
) -> Result<Login, End> {
    tokio::select! {
        login = timeout(LOGIN_TIMEOUT, exchange(front, socket, address)) => {
            login.unwrap_or_else(|_| Err(End::Login("the client has not logged in in time".to_owned())))
        }
        () = front.connections.closing().shutting() => Err(End::Stopping),
    }
}

async fn exchange<IO: AsyncRead + AsyncWrite + Unpin>(
    front: &KafkaFront,
    socket: &mut Socket<IO>,
    address: SocketAddr,
) -> Result<Login, End> {
    let mut has_mechanism = false;
    loop {
        let (header, request) = match Incoming::decode(socket.read_frame(FRAME_BYTES_MAX).await?.bytes)? {
            Incoming::Request(header, request) => (header, *request),
            Incoming::LaterApiVersions(correlation_id) => {
                socket.offer_versions(correlation_id).await?;
                continue;
            }
        };
        match request {
            Request::ApiVersions(_) => {
                socket.respond(&header, ApiVersionsResponse::supported(ErrorCode::NONE).into()).await?;
            }
            Request::SaslHandshake(request) => {
                has_mechanism = request.mechanism == MECHANISM;
                let error_code =
                    if has_mechanism { ErrorCode::NONE } else { ErrorCode::UNSUPPORTED_SASL_MECHANISM };
                if !has_mechanism {
                    let message =
                        format!("the SASL mechanism must be {MECHANISM}, not {:?}", request.mechanism);
                    Refusal::new(error_code, message).report(address, header.api_key, "");
                }
                let response = SaslHandshakeResponse { error_code, mechanisms: vec![MECHANISM.to_owned()] };
                socket.respond(&header, response.into()).await?;
                if has_mechanism && header.version == 0 {
                    // After version 0, the token and its empty answer have no header.
                    let token = socket.read_frame(FRAME_BYTES_MAX).await?.bytes;
                    let login = authenticate(front, address, &token).await?.map_err(End::Login)?;
                    socket.write(&[0; 4]).await?;
                    return Ok(login);
                }
            }
            Request::SaslAuthenticate(request) if has_mechanism => {
                let login = authenticate(front, address, &request.auth_bytes).await?;
                let response = SaslAuthenticateResponse {
                    error_code: if login.is_ok() {
                        ErrorCode::NONE
                    } else {
                        ErrorCode::SASL_AUTHENTICATION_FAILED
                    },
                    error_message: login.as_ref().err().cloned(),
                    ..SaslAuthenticateResponse::default()
                };
                socket.respond(&header, response.into()).await?;
                return login.map_err(End::Login);
            }
            _ => {
                let name = header.api_key.name();
                return Err(End::Login(format!(
                    "the client has sent {name} without a SASL {MECHANISM} login"
                )));
            }
        }
    }
}

/// Waits for the lease on the settings. Without it the connection just closes, because clients treat a refusal as fatal.
pub(crate) async fn leased_settings(front: &KafkaFront) -> Result<Confirmed, End> {
    front.devices.leased_settings().await.map_err(|_| End::Unconfirmed)
}

/// The inner error is the refusal for the client.
async fn authenticate(
    front: &KafkaFront,
    address: SocketAddr,
    token: &[u8],
) -> Result<Result<Login, String>, End> {
    if let Ok(login) = Login::new(&leased_settings(front).await?, address, token) {
        return Ok(Ok(login));
    }
    sleep(REFUSAL_DELAY).await;
    // Clients treat a refusal as fatal, and this node may not know a new policy yet.
    front.topics.refresh().await;
    Ok(Login::new(&leased_settings(front).await?, address, token))
}
