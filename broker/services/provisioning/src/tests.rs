//! Tests of the service on the in-memory hub, and the helpers that they share.

mod allocation;
mod certificates;
mod handover;
mod issuance;
mod keys;
mod mqtt;
mod results;
mod service_api;
mod tpm;
mod twin_copies;

use std::convert::Infallible;
use std::sync::Arc;

use fleetline_access::policy::default_policies;
use fleetline_devices::{Condition, DeviceKey, DeviceView, Op, PutDevice};
use fleetline_dps::DpsError;
use fleetline_dps::keys::{GroupKey, registration_token};
use fleetline_dps::names::Address;
use fleetline_dps::registration::{Operation, RegistrationRequest};
use fleetline_hub::devices::connections::Connections;
use fleetline_hub::http::mount::PeerInfo;
use fleetline_hub::http::rest::RestApi;
use fleetline_hub::memory::{MemoryHub, MemoryOptions};
use fleetline_hub::provisioning::{Registrant, Registrar};
use fleetline_hub::settings::HubSettings;
use fleetline_iothub::sas::{SasKey, generate_token};
use fleetline_runtime::Service;
use futures::FutureExt;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::Provisioning;

const SCOPE: &str = "0ne00000A1B";
const POLICY_KEY: &str = "AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=";
const KEY: &str = "BBECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=";
const OTHER_KEY: &str = "CCECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=";

/// A hub of two nodes and four partitions. The service API is called at the first node, and devices register at the second.
struct World {
    hub: Arc<MemoryHub>,
    first: Arc<Provisioning>,
    second: Arc<Provisioning>,
}

struct Reply {
    status: u16,
    head: String,
    body: Value,
}

impl Reply {
    fn header(&self, name: &str) -> Option<&str> {
        self.head.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": "))
    }
}

fn peer() -> PeerInfo {
    PeerInfo { address: "10.1.2.3:4567".parse().unwrap(), certificate: None, chained: Arc::new(|_| false) }
}

fn with_keys(primary: &str) -> Value {
    json!({ "attestation": { "type": "symmetricKey", "symmetricKey": { "primaryKey": primary } } })
}

fn derived(group_key: &str, id: &str) -> String {
    GroupKey::from_base64(group_key).unwrap().derive(id)
}

/// `base` with the top-level fields of `more`.
fn with(mut base: Value, more: &Value) -> Value {
    base.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
    base
}

impl World {
    fn new() -> World {
        let world = World::without_scope();
        world.hub.put("provisioning", json!({ "scopes": [SCOPE] }).to_string());
        world
    }

    /// A hub without an ID scope.
    fn without_scope() -> World {
        let settings = HubSettings {
            host_name: "hub.example".into(),
            host_names: vec!["hub.example".into()],
            policies: default_policies(|| POLICY_KEY.to_owned()),
            ..HubSettings::default()
        };
        let hub =
            MemoryHub::new(MemoryOptions { nodes: 2, partitions: 4, settings, ..MemoryOptions::default() });
        World::on(hub)
    }

    fn on(hub: Arc<MemoryHub>) -> World {
        let [first, second] = [1, 2].map(|node| {
            Provisioning::new(hub.node(node), Connections::new(1), fleetline_listener::tls::validate_chain)
        });
        World { hub, first, second }
    }

    /// The second node misses all later changes of the settings, until it refreshes them.
    fn fall_behind(&mut self) {
        let node = self.hub.node(2);
        self.second =
            Provisioning::new(node.clone(), Connections::new(1), fleetline_listener::tls::validate_chain);
        node.fall_behind();
    }

    fn expiry(&self) -> u64 {
        self.hub.now_ms() / 1000 + 3600
    }

    fn policy_token(&self, policy: &str) -> String {
        generate_token("hub.example", &SasKey::from_base64(POLICY_KEY).unwrap(), self.expiry(), Some(policy))
    }

    /// Sends a request such as `GET /enrollments/d`. Each line of `headers` ends with CRLF.
    async fn send(&self, token: &str, request: &str, headers: &str, body: &Value) -> Reply {
        let mount = self.first.clone().http_routes().unwrap();
        let (method, path) = request.split_once(' ').unwrap();
        assert!(mount.claims(&method.parse().unwrap(), path), "{request}");
        let answer = move |request| mount.clone().answer(request, peer()).map(Ok::<_, Infallible>);
        let (mut client, server) = tokio::io::duplex(1 << 20);
        let body = if body.is_null() { String::new() } else { body.to_string() };
        let length = body.len();
        let text = format!(
            "{request} HTTP/1.1\r\nauthorization: {token}\r\nconnection: close\r\ncontent-length: {length}\r\n{headers}\r\n{body}"
        );
        client.write_all(text.as_bytes()).await.unwrap();
        http1::Builder::new().serve_connection(TokioIo::new(server), service_fn(answer)).await.unwrap();
        let mut response = String::new();
        client.read_to_string(&mut response).await.unwrap();
        let (head, body) = response.split_once("\r\n\r\n").unwrap();
        Reply {
            status: head[9..12].parse().unwrap(),
            head: head.to_owned(),
            body: serde_json::from_str(body).unwrap_or_default(),
        }
    }

    async fn call(&self, request: &str, headers: &str, body: &Value) -> Reply {
        self.send(&self.policy_token("iothubowner"), request, headers, body).await
    }

    /// The body of a request that must succeed.
    async fn ok(&self, request: &str, body: &Value) -> Value {
        let reply = self.call(request, "", body).await;
        assert!(reply.status < 300, "{request}: {} {}", reply.status, reply.body);
        reply.body
    }

    /// A device that signs with this key.
    fn device(&self, id: &str, key: &str) -> Registrant {
        let address = Address { scope: SCOPE.to_owned(), registration_id: id.to_owned() };
        let token = Some(registration_token(&address, &SasKey::from_base64(key).unwrap(), self.expiry()));
        Registrant { address, token, peer: peer(), protocol: "https" }
    }

    async fn register(&self, device: &Registrant) -> Result<Operation, DpsError> {
        self.second.register(device, RegistrationRequest::default()).await
    }

    /// Why a device is refused, as an operator sees it. The device itself must learn nothing.
    async fn refusal(&self, device: &Registrant) -> String {
        assert_eq!(self.register(device).await, Err(DpsError::unauthorized()));
        let all = self.ok("GET /hub/provisioning/refusals", &Value::Null).await;
        let mut refusals = all["refusals"].as_array().unwrap().iter();
        let own = refusals.find(|one| one["registrationId"] == device.address.registration_id).unwrap();
        own["reason"].as_str().unwrap().to_owned()
    }

    fn identity(&self, id: &str) -> Option<DeviceView> {
        self.hub.find(&DeviceKey::device(id))
    }

    fn disable_identity(&self, id: &str) {
        let mut spec = self.identity(id).unwrap().device.spec;
        spec.disabled = true;
        let put = PutDevice {
            key: DeviceKey::device(id),
            spec,
            condition: Condition::any(),
            ..PutDevice::default()
        };
        self.hub.apply_to(&DeviceKey::device(id), Op::PutDevice(put));
    }
}

#[test]
fn the_manual_has_all_routes() {
    fleetline_hub::manual::check_routes(
        "provisioning",
        Provisioning::ROUTES.iter().map(|endpoint| &endpoint.0),
    );
}
