//! The test fixture: a hub, its MQTT front end, and devices.

use std::sync::Arc;
use std::time::Duration;

use fleetline_access::policy::default_policies;
use fleetline_batch::RecordView;
use fleetline_devices::{
    AuthKind, AuthRow, CommandRow, Condition, DeviceKey, DeviceSpec, DeviceView, EventRow, Op, PatchTwin,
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
use fleetline_mqtt::{Connect, Version};
use fleetline_mqtt_front::{MqttContext, MqttLimits, serve};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, DuplexStream};
use tokio::task::{AbortHandle, JoinSet};

use super::client::{Client, settle};

/// The key of all policies.
pub const POLICY_KEY: &str = "AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=";
/// The key of all devices.
pub const DEVICE_KEY: &str = "BBECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=";

/// A hub with its front end.
pub struct World {
    pub hub: Arc<MemoryHub>,
    /// The node of the front end.
    pub node: Arc<MemoryNode>,
    pub context: Arc<MqttContext>,
    pub connections: Arc<Connections>,
    ingest: JoinSet<()>,
    serving: Mutex<Vec<AbortHandle>>,
}

type Front = (Arc<MemoryNode>, Arc<MqttContext>, Arc<Connections>, JoinSet<()>);

/// The front end of a node whose process has just started.
fn front(hub: &Arc<MemoryHub>, incarnation: u64, limits: MqttLimits, ingest: IngestOptions) -> Front {
    // Batches are sent without waiting, however small they are, because the tests need several batches in flight.
    let ingest = IngestOptions { follow_bytes: 0, ..ingest };
    let connections = Connections::new(incarnation);
    hub.connect(1, connections.clone());
    let node = hub.node(1);
    let shared: Arc<dyn DeviceHub> = node.clone();
    let (ingest, tasks) = Ingest::start(&shared, &connections, ingest);
    let gateway = DeviceGateway { hub: shared, connections: connections.clone(), ingest };
    (node, MqttContext::new(Arc::new(gateway), limits), connections, tasks)
}

impl World {
    /// One partition, the devices `a` and `b`.
    pub async fn new() -> World {
        World::with(MqttLimits::default(), IngestOptions::default()).await
    }

    pub async fn with(limits: MqttLimits, ingest: IngestOptions) -> World {
        let settings = HubSettings {
            host_name: "hub.example".into(),
            host_names: vec!["hub.example".into()],
            policies: default_policies(|| POLICY_KEY.to_owned()),
            ..HubSettings::default()
        };
        let hub = MemoryHub::new(MemoryOptions { settings, topics: 1, ..MemoryOptions::default() });
        let (node, context, connections, ingest) = front(&hub, 1, limits, ingest);
        let world = World { hub, node, context, connections, ingest, serving: Mutex::default() };
        world.add("a");
        world.add("b");
        settle().await;
        world
    }

    /// Restarts the node. A planned restart first closes the connections. Otherwise the node stops abruptly, and the
    /// hub isn't notified.
    pub async fn restart(&mut self, is_planned: bool) {
        if is_planned {
            self.connections.end(Duration::ZERO).await;
            settle().await;
        }
        self.serving.lock().drain(..).for_each(|task| task.abort());
        self.ingest.abort_all();
        let incarnation = self.connections.incarnation() + 1;
        let new = front(&self.hub, incarnation, MqttLimits::default(), IngestOptions::default());
        (self.node, self.context, self.connections, self.ingest) = new;
        settle().await;
    }

    /// All stored records, partition by partition, as "device body".
    pub fn records(&self) -> Vec<String> {
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        let line = |record: &RecordView| format!("{} {}", text(&record.device), text(&record.body));
        self.hub.records().iter().map(line).collect()
    }

    /// Bodies of wills that were sent.
    pub fn wills(&self) -> Vec<String> {
        let is_will = |event: &EventRow| event.properties.iter().any(|property| property.value == "Will");
        let events = self.hub.events().into_iter().filter(is_will);
        events.map(|event| String::from_utf8(event.body.to_vec()).unwrap()).collect()
    }

    /// The leader's view of a device.
    pub fn view(&self, device: &str) -> DeviceView {
        self.hub.view(&DeviceKey::device(device))
    }

    /// Makes a device with [`DEVICE_KEY`].
    pub fn add(&self, device: &str) {
        self.put(device, Condition::absent(), false);
    }

    pub fn disable(&self, device: &str) {
        self.put(device, Condition::any(), true);
    }

    fn put(&self, device: &str, condition: Condition, disabled: bool) {
        let key = DeviceKey::device(device);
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

    /// Sends a command to a device.
    pub fn command(&self, device: &str, body: &[u8]) {
        let key = DeviceKey::device(device);
        let command = CommandRow { body: body.to_vec().into(), ..CommandRow::default() };
        self.hub.apply_to(&key, Op::SendCommand(SendCommand { key: key.clone(), command }));
    }

    /// Changes desired properties.
    pub fn desire(&self, device: &str, patch: &str) {
        let key = DeviceKey::device(device);
        let desired = patch.as_bytes().to_vec().into();
        let patch =
            PatchTwin { key: key.clone(), desired, condition: Condition::any(), ..PatchTwin::default() };
        self.hub.apply_to(&key, Op::PatchTwin(patch));
    }

    /// A new connection that hasn't sent anything.
    pub fn open(&self) -> Client {
        self.open_with(256 << 10)
    }

    /// Like [`World::open`], with a stream that buffers this many bytes in each direction.
    pub fn open_with(&self, bytes: usize) -> Client {
        self.open_through(bytes, |far| far)
    }

    /// Like [`World::open_with`], but `through` wraps the server's end of the stream.
    pub fn open_through<IO>(&self, bytes: usize, through: impl FnOnce(DuplexStream) -> IO) -> Client
    where
        IO: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        let (near, far) = tokio::io::duplex(bytes);
        let address = "10.1.2.3:4567".parse().unwrap();
        let peer = PeerInfo { address, certificate: None, chained: Arc::new(|_| false) };
        let task = tokio::spawn(serve(self.context.clone(), through(far), peer));
        self.serving.lock().push(task.abort_handle());
        Client::new(near, Version::V311)
    }

    /// A token of the device's own key, for a resource, that expires in `seconds`.
    pub fn token(&self, resource: &str, seconds: i64) -> String {
        self.signed(resource, DEVICE_KEY, seconds, None)
    }

    /// A token that the hub accepts for `seconds`. Its stated expiry is [`SAS_CLOCK_SKEW_SECS`] earlier.
    pub fn signed(&self, resource: &str, key: &str, seconds: i64, policy: Option<&str>) -> String {
        let taken_until = (self.hub.now_ms() / 1000).saturating_add_signed(seconds);
        let expiry = taken_until - SAS_CLOCK_SKEW_SECS;
        generate_token(resource, &SasKey::from_base64(key).unwrap(), expiry, policy)
    }

    /// Logs a device in with MQTT 3.1.1 and a persistent session.
    pub async fn connect(&self, device: &str) -> Client {
        self.connected(device, Version::V311, |_| {}).await
    }

    /// Logs in, and expects to be accepted.
    pub async fn connected(
        &self,
        device: &str,
        version: Version,
        change: impl FnOnce(&mut Connect<'_>),
    ) -> Client {
        let (client, answer) = self.login(device, version, change).await;
        assert!(answer.starts_with("connack 0x00"), "{answer}");
        client
    }

    /// Logs in and returns the CONNACK.
    pub async fn login(
        &self,
        device: &str,
        version: Version,
        change: impl FnOnce(&mut Connect<'_>),
    ) -> (Client, String) {
        let client = self.open();
        self.login_on(client, device, version, change).await
    }

    /// Logs in on an open connection and returns the CONNACK.
    pub async fn login_on(
        &self,
        mut client: Client,
        device: &str,
        version: Version,
        change: impl FnOnce(&mut Connect<'_>),
    ) -> (Client, String) {
        let token = self.token(&format!("hub.example/devices/{device}"), 100_000_000);
        let username = format!("hub.example/{device}/?api-version=2021-04-12");
        let mut connect = Connect::new(version, device);
        connect.clean_start = false;
        connect.username = Some(&username);
        connect.password = Some(token.as_bytes());
        if version == Version::V5 {
            connect.properties.session_expiry = 3600;
        }
        change(&mut connect);
        client.connect(&connect).await;
        let answer = client.next().await;
        (client, answer)
    }
}
