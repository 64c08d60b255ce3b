//! A hub, the front before it, devices and clients.

use std::sync::Arc;

use fleetline_access::login::ShownCertificate;
use fleetline_access::policy::default_policies;
use fleetline_amqp_front::{AmqpContext, AmqpIdentity, AmqpLimits, serve};
use fleetline_batch::RecordView;
use fleetline_devices::{
    AuthKind, AuthRow, CertificateProof, CommandRow, Condition, DeviceKey, DeviceSpec, Op, PatchTwin,
    PutDevice, SendCommand,
};
use fleetline_hub::devices::DeviceGateway;
use fleetline_hub::devices::connections::Connections;
use fleetline_hub::devices::hub::DeviceHub;
use fleetline_hub::devices::ingest::{Ingest, IngestOptions};
use fleetline_hub::http::mount::PeerInfo;
use fleetline_hub::memory::{MemoryHub, MemoryNode, MemoryOptions};
use fleetline_hub::settings::HubSettings;
use fleetline_iothub::limits::SAS_CLOCK_SKEW_SECS;
use fleetline_iothub::sas::{SasKey, generate_token};
use tokio::io::DuplexStream;
use tokio::task::{JoinHandle, JoinSet};

use super::client::Client;

/// The key of all policies.
pub const POLICY_KEY: &str = "AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=";
/// The key of all devices.
pub const DEVICE_KEY: &str = "BBECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=";

pub struct World {
    pub hub: Arc<MemoryHub>,
    pub node: Arc<MemoryNode>,
    pub context: Arc<AmqpContext>,
    pub connections: Arc<Connections>,
    _ingest: JoinSet<()>,
}

impl World {
    /// Two partitions, the devices `a` and `b`.
    pub async fn new() -> World {
        World::with(AmqpLimits::default(), IngestOptions::default(), |_| {}).await
    }

    pub async fn with(
        limits: AmqpLimits,
        ingest: IngestOptions,
        change: impl FnOnce(&mut AmqpIdentity),
    ) -> World {
        let settings = HubSettings {
            host_name: "hub.example".into(),
            host_names: vec!["hub.example".into()],
            policies: default_policies(|| POLICY_KEY.to_owned()),
            ..HubSettings::default()
        };
        let hub = MemoryHub::new(MemoryOptions { partitions: 2, nodes: 3, settings, ..Default::default() });
        let world = World::over(hub, 1, limits, ingest, change);
        world.add("a");
        world.add("b");
        world
    }

    /// Another node before the same hub.
    pub fn on_node(&self, node: u64) -> World {
        World::over(self.hub.clone(), node, AmqpLimits::default(), IngestOptions::default(), |_| {})
    }

    fn over(
        hub: Arc<MemoryHub>,
        node: u64,
        limits: AmqpLimits,
        ingest: IngestOptions,
        change: impl FnOnce(&mut AmqpIdentity),
    ) -> World {
        let connections = Connections::new(1);
        hub.connect(node, connections.clone());
        let node = hub.node(node);
        let shared: Arc<dyn DeviceHub> = node.clone();
        let (ingest, tasks) = Ingest::start(&shared, &connections, ingest);
        let gateway = DeviceGateway { hub: shared, connections: connections.clone(), ingest };
        let mut identity = AmqpIdentity {
            hub_name: "telemetry".into(),
            created_ms: 1_700_000_000_000,
            port: 5671,
            shows_hub_events: false,
        };
        change(&mut identity);
        let context = AmqpContext::new(Arc::new(gateway), node.clone(), identity, limits);
        World { hub, node, context, connections, _ingest: tasks }
    }

    /// Bodies of all stored records, as texts.
    pub fn bodies(&self) -> Vec<String> {
        let text = |record: &RecordView| String::from_utf8_lossy(&record.body).into_owned();
        self.hub.records().iter().map(text).collect()
    }

    pub fn add(&self, device: &str) {
        self.put(DeviceKey::device(device), Condition::absent(), false);
    }

    pub fn disable(&self, device: &str) {
        self.put(DeviceKey::device(device), Condition::any(), true);
    }

    pub fn put(&self, key: DeviceKey, condition: Condition, disabled: bool) {
        let auth = AuthRow {
            kind: AuthKind::Sas as i32,
            primary_key: DEVICE_KEY.into(),
            secondary_key: DEVICE_KEY.into(),
            ..AuthRow::default()
        };
        let spec = DeviceSpec { auth, disabled, ..DeviceSpec::default() };
        let put = PutDevice { key: key.clone(), spec, condition, ..PutDevice::default() };
        self.hub.apply_to(&key, Op::PutDevice(put));
    }

    /// A device with a certificate of this thumbprint.
    pub fn add_certified(&self, device: &str, sha256: &str) {
        let key = DeviceKey::device(device);
        let auth = AuthRow {
            kind: AuthKind::SelfSigned as i32,
            primary_thumbprint: sha256.into(),
            secondary_thumbprint: sha256.into(),
            ..AuthRow::default()
        };
        let spec = DeviceSpec { auth, ..DeviceSpec::default() };
        let put =
            PutDevice { key: key.clone(), spec, condition: Condition::absent(), ..PutDevice::default() };
        self.hub.apply_to(&key, Op::PutDevice(put));
    }

    pub fn command(&self, device: &str, command: CommandRow) {
        let key = DeviceKey::device(device);
        self.hub.apply_to(&key, Op::SendCommand(SendCommand { key: key.clone(), command }));
    }

    pub fn desire(&self, device: &str, patch: &str) {
        let key = DeviceKey::device(device);
        let desired = patch.as_bytes().to_vec().into();
        let patch =
            PatchTwin { key: key.clone(), desired, condition: Condition::any(), ..PatchTwin::default() };
        self.hub.apply_to(&key, Op::PatchTwin(patch));
    }

    pub fn peer(certificate: Option<&str>) -> PeerInfo {
        let shown = |sha256: &str| {
            let proof = CertificateProof {
                sha1: "00".into(),
                sha256: sha256.into(),
                common_name: "x".into(),
                chained: false,
            };
            Arc::new(ShownCertificate { proof, chain: Vec::new() })
        };
        PeerInfo {
            address: "10.1.2.3:4567".parse().unwrap(),
            certificate: certificate.map(shown),
            chained: Arc::new(|_| false),
        }
    }

    /// A connection that says nothing yet, and the task that serves it.
    pub fn pipe(&self, certificate: Option<&str>) -> (DuplexStream, JoinHandle<()>) {
        let (near, far) = tokio::io::duplex(256 << 10);
        let served = tokio::spawn(serve(self.context.clone(), far, World::peer(certificate)));
        (near, served)
    }

    /// A client that has opened its connection, without SASL, and a session on channel 0.
    pub async fn client(&self) -> Client {
        self.client_with(None).await
    }

    pub async fn client_with(&self, certificate: Option<&str>) -> Client {
        let (near, served) = self.pipe(certificate);
        let mut client = Client::new(near, served);
        client.open().await;
        client.begin(0).await;
        client
    }

    /// A client that has put these tokens.
    pub async fn client_of(&self, tokens: &[String]) -> Client {
        let mut client = self.client().await;
        client.cbs().await;
        for token in tokens {
            assert!(matches!(client.put_token(token).await, 200 | 202));
        }
        client
    }

    /// A client of a device with its own token.
    pub async fn device(&self, device: &str) -> Client {
        self.client_of(&[self.token(device)]).await
    }

    /// A client of a service.
    pub async fn service(&self) -> Client {
        self.client_of(&[self.signed("hub.example", POLICY_KEY, 3600, Some("service"))]).await
    }

    /// A token of the device's own key.
    pub fn token(&self, device: &str) -> String {
        self.signed(&format!("hub.example/devices/{device}"), DEVICE_KEY, 1_000_000, None)
    }

    /// A token that the hub takes for so long: its own time may have been over for [`SAS_CLOCK_SKEW_SECS`].
    pub fn signed(&self, resource: &str, key: &str, seconds: i64, policy: Option<&str>) -> String {
        let taken_until = (self.hub.now_ms() / 1000).saturating_add_signed(seconds);
        let expiry = taken_until - SAS_CLOCK_SKEW_SECS;
        generate_token(resource, &SasKey::from_base64(key).unwrap(), expiry, policy)
    }

    /// A token as Event Hubs SDKs sign it: with the text of the key.
    pub fn signed_by_text(&self, resource: &str, policy: &str) -> String {
        let expiry = self.hub.now_ms() / 1000 + 3600;
        generate_token(resource, &SasKey::new(POLICY_KEY.as_bytes()).unwrap(), expiry, Some(policy))
    }
}
