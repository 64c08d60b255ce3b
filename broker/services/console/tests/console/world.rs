//! A console over a test hub, and callers of it.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use fleetline_access::console_token;
use fleetline_access::policy::default_policies;
use fleetline_console::{
    Console, ConsoleParts, Counters, FeedScope, FunctionsView, Live, Meters, OtherFeeds, Reply,
};
use fleetline_devices::{
    AuthRow, Condition, ConnectionPlace, DeviceKey, DeviceSpec, EventRow, Op, OpenSession, Property,
    PutDevice, SystemPropertyRow, endpoints,
};
use fleetline_hub::http::rest::RestRequest;
use fleetline_hub::memory::{MemoryHub, MemoryOptions};
use fleetline_hub::settings::HubSettings;
use fleetline_iothub::bag::SystemProperty;
use fleetline_types::PartitionId;
use http::{Method, Request, header};
use serde_json::{Value, json};
use tokio::sync::mpsc;

/// The key of all policies.
pub const POLICY_KEY: &str = "AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=";
/// The key of all devices.
pub const DEVICE_KEY: &str = "BBECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=";

/// A live feed that passes its messages to the test.
pub struct TestLive {
    pub watchers: AtomicUsize,
    sent: mpsc::UnboundedSender<(String, Value)>,
}

impl Live for TestLive {
    fn publish(&self, target: &str, arguments: Value) {
        self.sent.send((target.to_owned(), arguments)).unwrap();
    }

    fn watchers(&self) -> usize {
        self.watchers.load(Ordering::SeqCst)
    }

    fn negotiate(&self, user: &str, expires: u64) -> (String, String) {
        ("/client/?hub=console".to_owned(), format!("token-for-{user}-until-{expires}"))
    }
}

struct TestFunctions;

#[async_trait::async_trait]
impl FunctionsView for TestFunctions {
    async fn status(&self) -> Value {
        json!({ "functions": [{ "name": "low-altitude", "state": "running" }] })
    }
}

struct TestMeters(AtomicUsize);

impl Meters for TestMeters {
    /// Each call reports five more outgoing records. Their bytes aren't measured.
    fn read(&self) -> Counters {
        let looks = self.0.fetch_add(1, Ordering::SeqCst) as u64;
        Counters { connections: 9, records_out: Some(looks * 5), bytes_out: None }
    }

    fn details(&self) -> serde_json::Map<String, Value> {
        [("cpus".to_owned(), json!(4))].into_iter().collect()
    }
}

/// Another node, which knows one device's position.
struct TestOthers;

#[async_trait::async_trait]
impl OtherFeeds for TestOthers {
    async fn positions(&self) -> Vec<Value> {
        vec![json!({ "rows": [["far", 47.0, 8.0, null, null, null, 1, null]] })]
    }

    async fn node_reports(&self) -> Vec<Value> {
        vec![json!({ "node": 2, "cpus": 8 })]
    }
}

/// A console and what is around it. Its node is node 1; it leads even partitions, node 2, which is gone, the
/// odd ones. The last partition has no replica here.
pub struct World {
    pub hub: Arc<MemoryHub>,
    pub live: Arc<TestLive>,
    pub published: mpsc::UnboundedReceiver<(String, Value)>,
    pub console: Arc<Console>,
}

impl World {
    pub fn new() -> World {
        World::with(3, FeedScope::Led, true)
    }

    /// `whole`: with functions, a live feed and meters.
    pub fn with(partitions: u32, scope: FeedScope, whole: bool) -> World {
        let settings = HubSettings {
            host_name: "hub.example".into(),
            policies: default_policies(|| POLICY_KEY.to_owned()),
            ..HubSettings::default()
        };
        let options =
            MemoryOptions { partitions, nodes: 2, settings, time_flows: false, ..Default::default() };
        let hub = MemoryHub::new(options);
        (0..partitions).for_each(|number| hub.lead(PartitionId(number), Some(u64::from(number % 2) + 1)));
        hub.take_away(1, PartitionId(partitions - 1));
        hub.lose(2);
        hub.replication_lag.store(3, Ordering::SeqCst);
        let node = hub.node(1);
        let (sent, published) = mpsc::unbounded_channel();
        let live = Arc::new(TestLive { watchers: AtomicUsize::new(0), sent });
        let console = Console::new(ConsoleParts {
            hub: node.clone(),
            devices: node,
            functions: whole.then(|| Arc::new(TestFunctions) as Arc<dyn FunctionsView>),
            live: whole.then(|| live.clone() as Arc<dyn Live>),
            meters: whole.then(|| Arc::new(TestMeters(AtomicUsize::new(0))) as Arc<dyn Meters>),
            scope,
            others: (scope == FeedScope::Led).then(|| Arc::new(TestOthers) as Arc<dyn OtherFeeds>),
            connect_sources: Vec::new(),
        });
        World { hub, live, published, console }
    }

    pub fn add_device(&self, id: &str) {
        self.put(DeviceKey::device(id), false);
    }

    pub fn put(&self, key: DeviceKey, disabled: bool) {
        let auth = AuthRow {
            primary_key: DEVICE_KEY.into(),
            secondary_key: DEVICE_KEY.into(),
            ..AuthRow::default()
        };
        let put = PutDevice {
            spec: DeviceSpec { auth, disabled, ..DeviceSpec::default() },
            condition: Condition::absent(),
            new_primary_key: DEVICE_KEY.into(),
            new_secondary_key: DEVICE_KEY.into(),
            tags: Bytes::from_static(br#"{"region":"alps"}"#),
            desired: Bytes::from_static(br#"{"interval":5,"units":"metric"}"#),
            key: key.clone(),
            ..PutDevice::default()
        };
        self.hub.apply_to(&key, Op::PutDevice(put));
    }

    /// Opens a session of a device.
    pub fn connect(&self, id: &str) {
        let place = ConnectionPlace { node: 1, incarnation: 1, connection: 4 };
        let key = DeviceKey::device(id);
        let auth_version = self.hub.view(&key).device.auth_version;
        let open = OpenSession { key: key.clone(), place, auth_version, ..OpenSession::default() };
        self.hub.apply_to(&key, Op::OpenSession(open));
    }

    /// Stores one batch in one partition: records of these devices with these bodies.
    pub fn store(&self, partition: PartitionId, records: &[(&str, &[u8])]) {
        self.store_by(Some("s"), partition, endpoints::TELEMETRY, records);
    }

    /// `proof`: the authentication method of the devices. Without it, their ids are keys that a back end has chosen.
    pub fn store_by(
        &self,
        proof: Option<&str>,
        partition: PartitionId,
        endpoints: u64,
        records: &[(&str, &[u8])],
    ) {
        let id = SystemProperty::ConnectionAuthMethod.number().into();
        let system = proof.map(|value| SystemPropertyRow { id, value: value.into() });
        let record = |(device, body): &(&str, &[u8])| EventRow {
            device: (*device).to_owned(),
            time_ms: self.hub.now_ms(),
            endpoints,
            properties: vec![Property { name: "source".into(), value: "test".into() }],
            system: system.clone().into_iter().collect(),
            body: Bytes::copy_from_slice(body),
        };
        self.hub.store_records(partition, &records.iter().map(record).collect::<Vec<_>>());
    }

    /// Stores a record in the device's own partition.
    pub fn tell(&self, device: &str, body: &str) {
        self.store(self.hub.partition_of(device), &[(device, body.as_bytes())]);
    }

    /// A token of a policy.
    pub fn token(&self, policy: &str) -> String {
        console_token::sign(policy, POLICY_KEY, Duration::from_secs(600), self.hub.now_ms() / 1000).unwrap()
    }

    /// Sends a raw request.
    pub async fn send(
        &self,
        method: Method,
        path: &str,
        token: Option<&str>,
        body: &str,
        from: &str,
    ) -> Reply {
        let mut request = Request::builder().method(method).uri(path);
        if let Some(token) = token {
            request = request.header(header::AUTHORIZATION, format!("Bearer {token}"));
        }
        let request = request.body(Bytes::copy_from_slice(body.as_bytes())).unwrap();
        let address = SocketAddr::new(from.parse().unwrap(), 0);
        let request = RestRequest::buffered(self.console.devices.clone(), address, request);
        crate::routes::respond(&self.console, request).await
    }

    /// Calls the API as a policy. Returns the status and the JSON body.
    pub async fn ask(&self, policy: &str, method: Method, path: &str, body: &str) -> (u16, Value) {
        let path = format!("/console/api/{path}");
        let reply = self.send(method, &path, Some(&self.token(policy)), body, "10.1.2.3").await;
        (reply.status.as_u16(), serde_json::from_slice(&reply.body).unwrap())
    }

    /// GET by the policy `service`; it must be answered.
    pub async fn get(&self, path: &str) -> Value {
        let (status, answer) = self.ask("service", Method::GET, path, "").await;
        assert_eq!(status, 200, "{path}: {answer}");
        answer
    }
}
