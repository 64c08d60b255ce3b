//! Issues credentials of each kind, revokes them, and tries them at every node before and after.
//!
//! Two credentials of a kind are valid at a time, and the older one is revoked next. So a node that a fault cuts off
//! always knows a credential that is revoked during the fault. Device keys and policy keys also have requests and connections
//! open while they are revoked (`held_open`).
//!
//! Invariant: a request that arrives late can't make a revoked credential valid again. A credential is issued by a single
//! attempt, and abandoned if that fails. Settings are changed only conditionally.

use std::collections::VecDeque;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine;
use base64::prelude::{BASE64_STANDARD, BASE64_URL_SAFE_NO_PAD};
use fleetline_checker::operations::{Credential, Login, Revocation};
use fleetline_cli::Call;
use fleetline_client::{Client, ClientOptions};
use fleetline_local_cluster::NodeAddresses;
use futures::future::join_all;
use http::header::AUTHORIZATION;
use http::{Method, StatusCode};
use ring::hmac;
use ring::rand::{SystemRandom, generate};
use serde_json::{Value, json};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::Shared;
use super::held_open::{Channel, HeldOpen, use_all};
use super::requests::{ANSWER_WITHIN, Mqtt, expiry, other, put_device, sas_token};

const INTERVAL: Duration = Duration::from_secs(2);
/// So many revoked credentials of a kind are tried again in each turn.
const RETRIED: usize = 2;
/// The hub's list of revoked certificates is limited, so the pause between two of them grows by this much each time.
const CERTIFICATE_BACKOFF: Duration = Duration::from_millis(500);
const POLICY: &str = "observer";
/// How long a silent node can delay a revocation by not answering a connection that is to be held open.
const OPEN_WITHIN: Duration = Duration::from_secs(1);

/// A kind of credential.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    /// Revoked by deleting the device.
    DeviceKey,
    /// Revoked by another key. The device stays, so only the check of the key can refuse it.
    ReplacedDeviceKey,
    /// Revoked by deleting the client.
    MqttPassword,
    /// Revoked by another password.
    ReplacedMqttPassword,
    PolicyKey,
    SignalRKey,
    ClientCertificate,
}

impl Kind {
    pub(super) const ALL: [Kind; 7] = [
        Kind::DeviceKey,
        Kind::ReplacedDeviceKey,
        Kind::MqttPassword,
        Kind::ReplacedMqttPassword,
        Kind::PolicyKey,
        Kind::SignalRKey,
        Kind::ClientCertificate,
    ];

    /// What is held open during a revocation. Each is checked under its own name, so that the check notices if it never opens.
    fn channels(self) -> &'static [(Channel, &'static str)] {
        match self {
            Kind::DeviceKey => &[
                (Channel::DeviceRequest, "device key in an open request"),
                (Channel::DeviceLink, "device key on an open AMQP link"),
            ],
            Kind::ReplacedDeviceKey => &[
                (Channel::DeviceRequest, "replaced device key in an open request"),
                (Channel::DeviceLink, "replaced device key on an open AMQP link"),
            ],
            Kind::PolicyKey => &[
                (Channel::ServiceRequest, "policy key in an open request"),
                (Channel::ServiceLink, "policy key on an open AMQP link"),
                (Channel::LiveFeed, "policy key on an open live feed"),
            ],
            _ => &[],
        }
    }

    /// Its name and those of its channels.
    pub(super) fn checked_names(self) -> Vec<&'static str> {
        self.channels().iter().map(|(_, name)| *name).chain([self.name()]).collect()
    }

    fn name(self) -> &'static str {
        match self {
            Kind::DeviceKey => "device key",
            Kind::ReplacedDeviceKey => "replaced device key",
            Kind::MqttPassword => "password of an MQTT client",
            Kind::ReplacedMqttPassword => "replaced password of an MQTT client",
            Kind::PolicyKey => "policy key",
            Kind::SignalRKey => "SignalR access key",
            Kind::ClientCertificate => "client certificate",
        }
    }
}

/// Issues, revokes and tries credentials of one kind, again and again.
pub(super) async fn rotate(shared: Arc<Shared>, kind: Kind) {
    let mut valid: VecDeque<Secret> = VecDeque::new();
    let mut revoked: VecDeque<Secret> = VecDeque::new();
    let mut issued = 0;
    let mut open_within = ANSWER_WITHIN;
    let mut late_uses = JoinSet::new();
    for turn in 0..=usize::MAX {
        let node = shared.ready_member(turn).await;
        if let (Ok(node), 2) = (&node, valid.len()) {
            let open = open_everywhere(&shared, &valid[0], open_within).await;
            // An overloaded machine needs the longer limit.
            open_within = if has_each_channel(kind, &open) { OPEN_WITHIN } else { ANSWER_WITHIN };
            if valid[0].revoke(&shared, *node).await.is_ok() {
                valid[0].record_revocation(&shared);
                let shared = shared.clone();
                late_uses.spawn(async move {
                    // Meanwhile, the telemetry of the probes makes the nodes apply a revoked device's fence.
                    sleep(INTERVAL).await;
                    use_all(&shared, open).await;
                });
                revoked.truncate(RETRIED - 1);
                valid.pop_front().into_iter().for_each(|secret| revoked.push_front(secret));
            }
        }
        try_everywhere(&shared, revoked.iter()).await;
        if let (Ok(node), 0 | 1) = (node, valid.len())
            && let Ok(secret) = Secret::issue(&shared, node, kind, issued).await
        {
            valid.push_back(secret);
            issued += 1;
        }
        try_everywhere(&shared, valid.iter().take(1)).await;
        let backoff = if kind == Kind::ClientCertificate { CERTIFICATE_BACKOFF } else { Duration::ZERO };
        sleep(INTERVAL + backoff * issued as u32).await;
        while late_uses.try_join_next().is_some() {}
    }
}

/// Opens the credential's channels at each node that accepts it in time.
async fn open_everywhere(shared: &Shared, secret: &Secret, limit: Duration) -> Vec<HeldOpen> {
    let owner = if secret.kind == Kind::PolicyKey { POLICY } else { secret.name.as_str() };
    let members = shared.members();
    let mut attempts = Vec::new();
    for &(channel, kind) in secret.kind.channels() {
        for (place, (&node, &addresses)) in members.iter().enumerate() {
            // A device's second connection would end its first, so the nodes take turns.
            if channel == Channel::DeviceLink && place != secret.number as usize % members.len() {
                continue;
            }
            attempts.push(async move {
                let (credential, from) = (Credential { kind, number: secret.number }, shared.now());
                let connection =
                    timeout(limit, channel.open(shared, addresses, owner, &secret.key)).await.ok()?.ok()?;
                shared.observed.lock().logins.push(Login { credential, node, from, was_accepted: true });
                Some(HeldOpen { credential, node, connection })
            });
        }
    }
    join_all(attempts).await.into_iter().flatten().collect()
}

fn has_each_channel(kind: Kind, open: &[HeldOpen]) -> bool {
    kind.channels().iter().all(|(_, name)| open.iter().any(|held| held.credential.kind == *name))
}

async fn try_everywhere(shared: &Shared, secrets: impl Iterator<Item = &Secret>) {
    let mut attempts = Vec::new();
    for secret in secrets {
        for (number, node) in shared.members() {
            attempts.push(async move {
                let from = shared.now();
                let was_accepted =
                    matches!(timeout(ANSWER_WITHIN, secret.present(shared, node)).await, Ok(Ok(())));
                let login = Login { credential: secret.credential(), node: number, from, was_accepted };
                shared.observed.lock().logins.push(login);
            });
        }
    }
    join_all(attempts).await;
}

/// A credential that was issued.
struct Secret {
    kind: Kind,
    number: u64,
    /// The name of its device or client, which is never used again.
    name: String,
    /// The key or password.
    key: String,
}

fn random_bytes() -> io::Result<[u8; 32]> {
    Ok(generate(&SystemRandom::new()).map_err(other)?.expose())
}

fn new_key() -> io::Result<String> {
    Ok(BASE64_STANDARD.encode(random_bytes()?))
}

impl Secret {
    fn credential(&self) -> Credential {
        Credential { kind: self.kind.name(), number: self.number }
    }

    fn record_revocation(&self, shared: &Shared) {
        let returned = shared.now();
        for kind in self.kind.checked_names() {
            let credential = Credential { kind, number: self.number };
            shared.observed.lock().revocations.push(Revocation { credential, returned });
        }
    }

    fn folder(&self, shared: &Shared) -> PathBuf {
        shared.folder.path().join(&self.name)
    }

    async fn issue(shared: &Shared, node: NodeAddresses, kind: Kind, number: u64) -> io::Result<Secret> {
        let suffix: String = random_bytes()?[..6].iter().map(|byte| format!("{byte:02x}")).collect();
        let name = shared.device_id(shared.partitions.0[0], &format!("observer-{suffix}"));
        let secret = Secret { kind, number, name, key: new_key()? };
        let Secret { name, key, .. } = &secret;
        match kind {
            Kind::DeviceKey | Kind::ReplacedDeviceKey => shared.create_device(node, name, key).await?,
            Kind::MqttPassword | Kind::ReplacedMqttPassword => {
                shared.call(node, put_mqtt_client(name, key)).await?;
            }
            Kind::PolicyKey | Kind::SignalRKey => secret.store_key(shared, node, key).await?,
            Kind::ClientCertificate => {
                let folder = secret.folder(shared).display().to_string();
                command(shared, &["client", "create", name, "--read", "--folder", &folder]).await?;
            }
        }
        Ok(secret)
    }

    async fn revoke(&self, shared: &Shared, node: NodeAddresses) -> io::Result<()> {
        match self.kind {
            Kind::DeviceKey => delete(shared, node, &["devices", &self.name]).await,
            Kind::MqttPassword => delete(shared, node, &["hub", "mqtt", "clients", &self.name]).await,
            Kind::ReplacedDeviceKey => {
                let call = put_device(&self.name, &new_key()?).if_match("*").map_err(other)?;
                shared.call(node, call).await.map(drop)
            }
            Kind::ReplacedMqttPassword => {
                shared.call(node, put_mqtt_client(&self.name, &new_key()?)).await.map(drop)
            }
            Kind::PolicyKey | Kind::SignalRKey => self.store_key(shared, node, &new_key()?).await,
            Kind::ClientCertificate => {
                let file = self.folder(shared).join("client.pem").display().to_string();
                command(shared, &["client", "revoke", &file]).await
            }
        }
    }

    /// Writes `key` into this credential's field of its setting. Successive credentials take turns as primary and secondary key.
    async fn store_key(&self, shared: &Shared, node: NodeAddresses, key: &str) -> io::Result<()> {
        let field = if self.number.is_multiple_of(2) { "primary" } else { "secondary" };
        let path = ["hub", "settings", if self.kind == Kind::PolicyKey { "policies" } else { "realtime" }];
        let reply = shared.call(node, Call::new(Method::GET, &path)).await?;
        let mut setting: Value = reply.json().map_err(other)?;
        if self.kind == Kind::SignalRKey {
            setting["accessKeys"][field] = key.into();
        } else {
            if setting[POLICY].is_null() {
                let rights = ["serviceConnect"];
                setting[POLICY] =
                    json!({ "rights": rights, "primaryKey": new_key()?, "secondaryKey": new_key()? });
            }
            setting[POLICY][format!("{field}Key")] = key.into();
        }
        let version = reply.header("etag").ok_or_else(|| other("the setting has no version"))?;
        let call = Call::new(Method::PUT, &path).json(&setting).if_match(version).map_err(other)?;
        shared.call(node, call).await.map(drop)
    }

    /// Succeeds if the node accepts the credential. Where possible, the request needs no other node.
    async fn present(&self, shared: &Shared, node: NodeAddresses) -> io::Result<()> {
        let (call, authorization) = match self.kind {
            Kind::DeviceKey | Kind::ReplacedDeviceKey => {
                return shared.log_in_device(node, &self.name, &self.key).await.map(drop);
            }
            Kind::MqttPassword | Kind::ReplacedMqttPassword => {
                let id = format!("{}-{}", self.name, node.mqtt);
                return Mqtt::log_in(node, &id, &self.name, &self.key).await.map(drop);
            }
            Kind::ClientCertificate => {
                let options = ClientOptions::from_context(self.folder(shared)).map_err(other)?;
                let options = ClientOptions { endpoints: vec![node.client.to_string()], ..options };
                let client = Client::connect(options).await.map_err(other)?;
                return client.admin().metadata().await.map(drop).map_err(other);
            }
            Kind::PolicyKey => (
                Call::new(Method::GET, &["hub", "streams"]),
                sas_token(&shared.hub.name, &self.key, Some(POLICY))?,
            ),
            Kind::SignalRKey => {
                let call = Call::new(Method::POST, &["client", "negotiate"]).query("hub", "observer");
                let audience = format!("https://{}/client/?hub=observer", shared.hub.name);
                (call.query("negotiateVersion", "1"), format!("Bearer {}", jwt(&audience, &self.key)))
            }
        };
        shared.call(node, call.header(AUTHORIZATION, &authorization).map_err(other)?).await.map(drop)
    }
}

fn put_mqtt_client(name: &str, password: &str) -> Call {
    let client = json!({ "password": password, "publish": ["observer"], "subscribe": [] });
    Call::new(Method::PUT, &["hub", "mqtt", "clients", name]).json(&client)
}

/// Deletes something. An earlier attempt whose answer was lost may have done so already.
async fn delete(shared: &Shared, node: NodeAddresses, path: &[&str]) -> io::Result<()> {
    let (status, _) =
        shared.https(node, Call::new(Method::DELETE, path).if_match("*").map_err(other)?).await?;
    if status.is_success() || status == StatusCode::NOT_FOUND { Ok(()) } else { Err(other(status)) }
}

async fn command(shared: &Shared, arguments: &[&str]) -> io::Result<()> {
    let output = shared.fleetline(arguments).await?;
    if output.status.success() { Ok(()) } else { Err(other(String::from_utf8_lossy(&output.stderr))) }
}

/// A token of a SignalR client.
fn jwt(audience: &str, key: &str) -> String {
    let parts = [json!({ "alg": "HS256", "typ": "JWT" }), json!({ "aud": audience, "exp": expiry() })];
    let text = parts.map(|part| BASE64_URL_SAFE_NO_PAD.encode(part.to_string())).join(".");
    let signature = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key.as_bytes()), text.as_bytes());
    format!("{text}.{}", BASE64_URL_SAFE_NO_PAD.encode(signature))
}

#[cfg(test)]
mod tests {
    use fleetline_checker::operations::{Failure, check_revocation};
    use fleetline_client::PartitionId;
    use fleetline_local_cluster::{ClusterOptions, Device, LocalCluster, fleetline_binary};

    use super::*;
    use crate::observer::Demands;

    const POLL_INTERVAL: Duration = Duration::from_millis(50);
    const TIME_LIMIT: Duration = Duration::from_secs(120);

    /// A new hub needs a moment until it stores MQTT clients and admits them.
    async fn working_secret(shared: &Shared, node: NodeAddresses, kind: Kind) -> Secret {
        loop {
            if let Ok(secret) = Secret::issue(shared, node, kind, 0).await
                && secret.present(shared, node).await.is_ok()
            {
                return secret;
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// The same uses must succeed before the revocation, or the campaign's check could never fail.
    #[test]
    fn open_connections_are_served_only_before_the_revocation() {
        let mut cluster = LocalCluster::start(&ClusterOptions { nodes: 1, partitions: 1 }).unwrap();
        let binary = fleetline_binary().unwrap();
        let demands = Demands { binary, replicas: 1, has_time_limits: false };
        let node = cluster.node(0).addresses();
        let neighbor = Device::create(&cluster, "neighbor").unwrap();
        tokio::runtime::Runtime::new().unwrap().block_on(async {
            let shared = Shared::new(&mut cluster, &demands, (vec![PartitionId(0)], 1)).unwrap();
            shared.nodes.lock().insert(1, node);
            for kind in [Kind::DeviceKey, Kind::ReplacedDeviceKey, Kind::PolicyKey] {
                let secret = working_secret(&shared, node, kind).await;
                for is_valid in [true, false] {
                    let open = open_everywhere(&shared, &secret, TIME_LIMIT).await;
                    if !is_valid {
                        secret.revoke(&shared, node).await.unwrap();
                        // Like the probes, this makes the node apply the fence.
                        let mut neighbor = neighbor.connect(node, TIME_LIMIT).unwrap();
                        (0..2).for_each(|_| neighbor.publish("x").unwrap());
                    }
                    shared.observed.lock().logins.clear();
                    use_all(&shared, open).await;
                    let logins = std::mem::take(&mut shared.observed.lock().logins);
                    for (_, name) in kind.channels() {
                        let login = logins.iter().find(|login| login.credential.kind == *name);
                        assert_eq!(login.map(|login| login.was_accepted), Some(is_valid), "{name}");
                    }
                }
            }
        });
    }

    /// Storing the old key again imitates a hub that has missed its replacement.
    #[test]
    fn a_hub_that_accepts_a_replaced_key_is_found() {
        let mut cluster = LocalCluster::start(&ClusterOptions { nodes: 1, partitions: 1 }).unwrap();
        let binary = fleetline_binary().unwrap();
        let demands = Demands { binary, replicas: 1, has_time_limits: false };
        let node = cluster.node(0).addresses();
        tokio::runtime::Runtime::new().unwrap().block_on(async {
            let shared = Shared::new(&mut cluster, &demands, (vec![PartitionId(0)], 1)).unwrap();
            shared.nodes.lock().insert(1, node);
            for kind in [Kind::ReplacedDeviceKey, Kind::ReplacedMqttPassword] {
                assert!(Kind::ALL.contains(&kind));
                let secret = working_secret(&shared, node, kind).await;
                secret.revoke(&shared, node).await.unwrap();
                secret.record_revocation(&shared);
                assert!(secret.present(&shared, node).await.is_err(), "{kind:?}");

                let name = secret.name.as_str();
                let (owner, old_key) = if kind == Kind::ReplacedDeviceKey {
                    (
                        vec!["devices", name],
                        put_device(name, &secret.key).if_match("*").map_err(other).unwrap(),
                    )
                } else {
                    (vec!["hub", "mqtt", "clients", name], put_mqtt_client(name, &secret.key))
                };
                // The owner stays, so only the check of the key can have refused the login.
                shared.call(node, Call::new(Method::GET, &owner)).await.unwrap();
                shared.call(node, old_key).await.unwrap();
                let verdict = || check_revocation(&shared.observed.lock(), &[kind.name()]);
                while !matches!(verdict(), Err(Failure::Violated(_))) {
                    sleep(POLL_INTERVAL).await;
                    try_everywhere(&shared, [&secret].into_iter()).await;
                }
            }
        });
    }
}
