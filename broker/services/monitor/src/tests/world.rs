//! An in-memory hub whose nodes run the monitors and their routes.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use fleetline_access::policy::default_policies;
use fleetline_devices::{
    Condition, DeviceKey, EventRow, Op, PatchTwin, PutDevice, SystemPropertyRow, endpoints,
};
use fleetline_hub::alarm_events::AlarmChange;
use fleetline_hub::cluster::Cluster;
use fleetline_hub::http::mount::PeerInfo;
use fleetline_hub::memory::{MemoryHub, MemoryNode, MemoryOptions};
use fleetline_hub::settings::HubSettings;
use fleetline_iothub::bag::SystemProperty;
use fleetline_iothub::sas::{SasKey, generate_token};
use fleetline_runtime::Services;
use fleetline_settings::definitions::alarm_rules::ALARM_RULES;
use futures::FutureExt;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::task::JoinSet;

use super::tampering::{TamperedNode, Tampering};
use crate::api::Api;
use crate::service::Monitors;

const KEY: &str = "AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=";
const HOST: &str = "hub.example";

/// Lets time pass on the paused clock, which moves only when all tasks wait.
pub(super) async fn pass(seconds: u64) {
    tokio::time::sleep(Duration::from_secs(seconds)).await;
}

pub(super) fn stamp(property: SystemProperty, value: &str) -> SystemPropertyRow {
    SystemPropertyRow { id: property.number().into(), value: value.into() }
}

pub(super) fn message(device: &str, body: &Value) -> EventRow {
    EventRow {
        device: device.into(),
        system: vec![stamp(SystemProperty::ConnectionDeviceId, device)],
        body: body.to_string().into(),
        endpoints: endpoints::TELEMETRY,
        ..EventRow::default()
    }
}

pub(super) struct World {
    pub(super) hub: Arc<MemoryHub>,
    pub(super) tampering: Arc<Tampering>,
    nodes: BTreeMap<u64, (Services, JoinSet<()>, Arc<MemoryNode>)>,
}

impl World {
    /// A hub whose nodes don't run the services yet. Node 1 leads all partitions. The policy `north` covers only the devices `n*`.
    pub(super) fn without_services(nodes: u64, partitions: u32) -> World {
        let mut policies = default_policies(|| KEY.to_owned());
        let mut north = policies["service"].clone();
        north.devices = vec!["n*".to_owned()];
        policies.insert("north".to_owned(), north);
        let settings = HubSettings {
            host_name: HOST.into(),
            host_names: vec![HOST.into()],
            policies,
            ..HubSettings::default()
        };
        let options = MemoryOptions {
            nodes,
            partitions,
            topics: 2,
            settings,
            events_flow: true,
            ..MemoryOptions::default()
        };
        World { hub: MemoryHub::new(options), tampering: Arc::default(), nodes: BTreeMap::new() }
    }

    /// The same hub, with the services on all nodes.
    pub(super) fn new(nodes: u64, partitions: u32) -> World {
        let mut world = World::without_services(nodes, partitions);
        (1..=nodes).for_each(|node| world.run(node));
        world
    }

    /// Starts the services of a node.
    pub(super) fn run(&mut self, node: u64) {
        let handle = self.hub.node(node);
        let cluster: Arc<dyn Cluster> =
            Arc::new(TamperedNode { inner: handle.clone(), tampering: self.tampering.clone() });
        let mut services = Services::default();
        services.add(Monitors::new(cluster.clone()));
        services.add(Api::new(cluster));
        let mut tasks = JoinSet::new();
        services.start(&mut tasks);
        self.nodes.insert(node, (services, tasks, handle));
    }

    /// The handle that the services of a running node use.
    pub(super) fn node(&self, node: u64) -> &MemoryNode {
        &self.nodes[&node].2
    }

    pub(super) fn kill(&mut self, node: u64) {
        self.hub.lose(node);
        self.nodes.remove(&node);
    }

    /// Starts a node that was killed, and makes it the leader.
    pub(super) fn start(&mut self, node: u64) {
        self.hub.start(node);
        self.run(node);
        self.lead(node);
    }

    /// Makes a node the leader of all partitions.
    pub(super) fn lead(&self, node: u64) {
        self.hub.partition_ids().into_iter().for_each(|partition| self.hub.lead(partition, Some(node)));
    }

    /// Backs up all partitions, and restores them into a hub that has no nodes yet.
    pub(super) fn restore(self) -> World {
        let backup: Vec<_> =
            self.hub.partition_ids().into_iter().map(|partition| self.hub.back_up(partition)).collect();
        let hub = self.hub.restore(&backup, crate::DOCUMENTS).unwrap();
        World { hub, tampering: Arc::default(), nodes: BTreeMap::new() }
    }

    pub(super) fn create(&self, device: &str, tags: &Value) {
        let key = DeviceKey::device(device);
        let (new_primary_key, new_secondary_key, tags) = (KEY.into(), KEY.into(), tags.to_string().into());
        let put =
            PutDevice { key: key.clone(), new_primary_key, new_secondary_key, tags, ..PutDevice::default() };
        self.hub.apply_to(&key, Op::PutDevice(put));
    }

    pub(super) fn tag(&self, device: &str, tags: &Value) {
        let (key, tags) = (DeviceKey::device(device), tags.to_string().into());
        let patch = PatchTwin { key: key.clone(), tags, condition: Condition::any(), ..PatchTwin::default() };
        self.hub.apply_to(&key, Op::PatchTwin(patch));
    }

    /// Stores the rules, and lets the monitors load them.
    pub(super) async fn set_rules(&self, mut rules: Value) {
        ALARM_RULES.parse_texts(&mut rules);
        assert!(ALARM_RULES.problems(&rules).is_empty(), "{rules}");
        self.hub.put(ALARM_RULES.name, rules.to_string());
        pass(2).await;
    }

    pub(super) fn store(&self, record: EventRow) {
        self.hub.store_records(self.hub.partition_of(&record.device), &[record]);
    }

    /// Stores a message, and returns its time.
    pub(super) fn send(&self, device: &str, body: &Value) -> u64 {
        self.store(message(device, body));
        self.hub.now_ms()
    }

    /// The alarm events in the logs, each with the alarm that it contains.
    pub(super) fn events(&self) -> Vec<(AlarmChange, Value)> {
        let mut events = Vec::new();
        for record in
            self.hub.partition_ids().into_iter().flat_map(|partition| self.hub.records_in(partition))
        {
            events.extend(
                AlarmChange::of(&record)
                    .map(|change| (change, serde_json::from_slice(&record.body).unwrap())),
            );
        }
        events
    }

    /// Each event as the device, the rule, and `raised`, `acknowledged` or the reason for clearing.
    pub(super) fn history(&self) -> Vec<String> {
        let line = |(change, alarm): (AlarmChange, Value)| {
            let text = |field: &str| alarm[field].as_str().unwrap().to_owned();
            let what = match change {
                AlarmChange::Raised => "raised".to_owned(),
                AlarmChange::Acknowledged => "acknowledged".to_owned(),
                AlarmChange::Cleared => text("clearReason"),
            };
            format!("{} {} {what}", text("deviceId"), text("rule"))
        };
        self.events().into_iter().map(line).collect()
    }

    pub(super) fn issues(&self, node: u64) -> Vec<String> {
        self.nodes[&node].0.health_issues()().into_iter().map(|issue| issue.id).collect()
    }

    pub(super) fn remedies(&self, node: u64) -> Vec<String> {
        self.nodes[&node].0.health_issues()().into_iter().map(|issue| issue.todo).collect()
    }

    /// The body of a successful `GET` as the owner.
    pub(super) async fn get(&self, target: &str) -> Value {
        let (status, body) = self.request("iothubowner", "GET", target, &Value::Null).await;
        assert_eq!(status, 200, "{body}");
        body
    }

    pub(super) async fn post(&self, target: &str, body: &Value) -> (u16, Value) {
        self.request("iothubowner", "POST", target, body).await
    }

    /// Sends a request to the last node, and returns the status and the body. Null stands for no body.
    pub(super) async fn request(
        &self,
        policy: &str,
        method: &str,
        target: &str,
        body: &Value,
    ) -> (u16, Value) {
        let (services, ..) = self.nodes.values().next_back().unwrap();
        let mount = services.http_routes().remove(0);
        let peer = PeerInfo {
            address: "10.1.2.3:4567".parse().unwrap(),
            certificate: None,
            chained: Arc::new(|_| false),
        };
        let answer = move |request| mount.clone().answer(request, peer.clone()).map(Ok::<_, Infallible>);
        let expiry = self.hub.now_ms() / 1000 + 3600;
        let token = generate_token(HOST, &SasKey::from_base64(KEY).unwrap(), expiry, Some(policy));
        let body = if body.is_null() { String::new() } else { body.to_string() };
        let length = body.len();
        let request = format!(
            "{method} {target} HTTP/1.0\r\nauthorization: {token}\r\ncontent-length: {length}\r\n\r\n{body}"
        );
        let (mut client, server) = tokio::io::duplex(16 << 20);
        client.write_all(request.as_bytes()).await.unwrap();
        http1::Builder::new().serve_connection(TokioIo::new(server), service_fn(answer)).await.unwrap();
        let mut text = String::new();
        client.read_to_string(&mut text).await.unwrap();
        let (head, body) = text.split_once("\r\n\r\n").unwrap();
        (
            head[9..12].parse().unwrap(),
            if body.is_empty() { Value::Null } else { serde_json::from_str(body).unwrap() },
        )
    }
}
