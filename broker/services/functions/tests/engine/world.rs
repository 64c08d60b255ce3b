//! A cluster in memory whose nodes can die, and short names for what tests of functions ask of it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use fleetline_access::policy::default_policies;
use fleetline_batch::RecordView;
use fleetline_devices::{
    CommandRow, Condition, DeviceCommand, DeviceKey, DeviceReply, EventRow, Op, PutDevice, PutDocument,
    Request, SystemPropertyRow, endpoints,
};
use fleetline_hub::memory::{Fate, MemoryHub, MemoryNode, MemoryOptions};
use fleetline_hub::settings::HubSettings;
use fleetline_hub::stream::{Hub, HubError};
use fleetline_iothub::bag::SystemProperty;
use fleetline_twins::Section;
use fleetline_types::{MemberId, PartitionId};

pub const KEY: &str = "AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=";
pub const HOST: &str = "hub.example";

/// A fault that is injected into a commit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// It is not done, and that is known.
    Refused,
    /// It is done, and nobody hears of it.
    Applied,
    /// It is not done, and nobody knows.
    Lost,
}

pub struct World {
    pub hub: Arc<MemoryHub>,
    partitions: u32,
}

impl World {
    pub fn new(nodes: u64, partitions: u32) -> Arc<World> {
        let settings = HubSettings {
            host_name: HOST.into(),
            host_names: vec![HOST.into()],
            policies: default_policies(|| KEY.to_owned()),
            ..HubSettings::default()
        };
        let options =
            MemoryOptions { partitions, nodes, settings, events_flow: true, ..MemoryOptions::default() };
        Arc::new(World { hub: MemoryHub::new(options), partitions })
    }

    pub fn node(&self, number: u64) -> Arc<MemoryNode> {
        self.hub.node(number)
    }

    /// Lets time pass.
    pub fn advance(&self, time: Duration) {
        self.hub.advance(time.as_millis() as u64);
        self.bump();
    }

    /// Something has changed that the hub doesn't know of.
    pub fn bump(&self) {
        self.hub.steps.send_modify(|steps| *steps += 1);
    }

    /// Waits for something to be so. Looked at whenever something changes, and now and then.
    pub async fn until(&self, mut is_so: impl FnMut() -> bool) {
        let mut steps = self.hub.steps.subscribe();
        while !is_so() {
            drop(tokio::time::timeout(Duration::from_millis(10), steps.changed()).await);
        }
    }

    fn all(&self) -> impl Iterator<Item = PartitionId> {
        (0..self.partitions).map(PartitionId)
    }

    /// A node is gone: it is answered nothing any more, and its members of groups expire.
    pub fn kill(&self, node: u64) {
        self.hub.lose(node);
        self.expire(node);
    }

    /// Members of a node expire, although it lives.
    fn expire(&self, node: u64) {
        let name = format!("functions@{node}");
        for partition in self.all() {
            for (group, state) in self.hub.streams(partition).consumer_groups().unwrap() {
                let of_node = state.members().filter(|(_, member)| member.client_name == name);
                let members: Vec<MemberId> = of_node.map(|(id, _)| id).collect();
                members.into_iter().for_each(|member| self.hub.expire_member(&group, member));
            }
        }
        self.bump();
    }

    /// Nodes with members in a group.
    pub fn members(&self, group: &str) -> BTreeSet<String> {
        let found = self.hub.streams(self.hub.partition_of(group)).consumer_group(group).unwrap();
        let Some(found) = found else { return BTreeSet::new() };
        found.members().map(|(_, member)| member.client_name.clone()).collect()
    }

    /// Injects a fault into the next commit that changes something.
    pub fn fault(&self, fault: Fault) {
        self.hub.asks.next(match fault {
            Fault::Refused => Fate::refused(HubError::Unavailable("made to fail".into())),
            Fault::Applied => Fate::unheard(),
            Fault::Lost => Fate::lost(),
        });
    }

    /// Commits that the log has refused.
    pub fn refused(&self) -> u64 {
        self.hub.counts.commits.lock().iter().filter(|(_, _, is_done)| !is_done).count() as u64
    }

    /// Commits that were done: partition, first, next, changes.
    pub fn commits(&self) -> Vec<(u32, u64, u64, usize)> {
        let commits = self.hub.counts.commits.lock();
        let done = commits.iter().filter(|(_, _, is_done)| *is_done);
        done.map(|(partition, commit, _)| (partition.0, commit.first, commit.next, commit.changes.ops.len()))
            .collect()
    }

    /// A stranger takes a group over, and a partition with it; gives the stranger's id.
    pub async fn take_over(&self, group: &str, partition: u32) -> MemberId {
        (1..=3).for_each(|node| self.expire(node));
        let hub = self.node(1);
        let given = hub.group_join(group, None, "stranger", Duration::from_secs(60)).await.unwrap();
        let (_, epoch) = given.owned.iter().find(|(found, _)| found.0 == partition).unwrap();
        hub.claim(PartitionId(partition), group, given.member, *epoch).await.unwrap();
        given.member
    }

    /// A member leaves a group.
    pub fn leave(&self, group: &str, member: MemberId) {
        self.hub.expire_member(group, member);
    }

    /// A device whose id lies in a partition.
    pub fn device_in(&self, partition: u32, number: usize) -> String {
        let ids = (0..).map(|n| format!("dev-{n}"));
        ids.filter(|id| self.hub.partition_of(id).0 == partition).nth(number).unwrap()
    }

    pub fn create_device(&self, id: &str) {
        let key = DeviceKey::device(id);
        let put = PutDevice {
            key: key.clone(),
            condition: Condition::absent(),
            new_primary_key: KEY.into(),
            new_secondary_key: KEY.into(),
            ..PutDevice::default()
        };
        self.hub.apply_to(&key, Op::PutDevice(put));
    }

    pub fn partition_of(&self, name: &str) -> PartitionId {
        self.hub.partition_of(name)
    }

    pub fn change(&self, partition: PartitionId, op: Op) -> DeviceReply {
        self.hub.answer(partition, Request::Change(DeviceCommand::new(op))).unwrap().reply.unwrap()
    }

    /// Devices send messages, one batch per message.
    pub fn send(&self, device: &str, body: &str) {
        self.send_event(&EventRow {
            device: device.to_owned(),
            time_ms: self.hub.now_ms(),
            body: Bytes::copy_from_slice(body.as_bytes()),
            endpoints: endpoints::TELEMETRY,
            system: vec![SystemPropertyRow {
                id: SystemProperty::ConnectionAuthMethod.number().into(),
                value: "s".into(),
            }],
            ..EventRow::default()
        });
    }

    pub fn send_event(&self, event: &EventRow) {
        self.hub.store_records(self.partition_of(&event.device), std::slice::from_ref(event));
    }

    /// Records with a message source, of all partitions: body and application properties.
    pub fn records_from(&self, source: &str) -> Vec<(String, BTreeMap<String, String>)> {
        let text = |bytes: Bytes| String::from_utf8_lossy(&bytes).into_owned();
        let id = SystemProperty::MessageSource.number();
        let is_from = |record: &RecordView| {
            record.system().any(|(found, value)| found == id && value == source.as_bytes())
        };
        let all = self.all().flat_map(|partition| self.hub.records_in(partition));
        all.filter(is_from)
            .map(|record| {
                let properties = record.properties().map(|(name, value)| (text(name), text(value))).collect();
                (text(record.body.clone()), properties)
            })
            .collect()
    }

    pub fn checkpoint(&self, partition: u32, group: &str) -> Option<u64> {
        self.hub.streams(PartitionId(partition)).checkpoint(group).ok()?.next.map(|next| next.0)
    }

    pub fn end(&self, partition: u32) -> u64 {
        self.hub.streams(PartitionId(partition)).head().unwrap().next.0
    }

    /// Whether events of a partition wait to become records.
    pub fn has_events(&self, partition: u32) -> bool {
        !self.hub.devices(PartitionId(partition)).outbox(1).unwrap().1.is_empty()
    }

    /// Version, tags and desired properties of a twin.
    pub fn twin(&self, device: &str) -> (u64, serde_json::Value, serde_json::Value) {
        let twin = self.hub.view(&DeviceKey::device(device)).twin;
        let tags = serde_json::from_slice(&twin.tags).unwrap_or_default();
        (twin.version, tags, Section::decode(&twin.desired).unwrap().device_json().into())
    }

    pub fn commands(&self, device: &str) -> Vec<CommandRow> {
        let devices = self.hub.devices(self.partition_of(device));
        devices.commands(&DeviceKey::device(device), 0, 0, 100).unwrap()
    }

    /// Names and sizes of documents whose names begin so.
    pub fn documents(&self, prefix: &str) -> Vec<(String, usize)> {
        let of = |partition| self.hub.devices(partition).documents(prefix, "", 100_000).unwrap();
        self.all().flat_map(of).map(|(name, row)| (name, row.value.len())).collect()
    }

    /// Puts a document into the first partition.
    pub fn put_document(&self, name: &str, value: &[u8]) {
        let name = name.to_owned();
        let value = value.to_vec().into();
        let condition = Condition::upsert();
        let put = PutDocument { name, value, condition, delete: false };
        let request = Request::Change(DeviceCommand::new(Op::PutDocument(put)));
        assert_eq!(self.hub.answer(PartitionId(0), request).unwrap().reply.unwrap().error, None);
    }

    /// A document's value.
    pub fn document(&self, name: &str, partition: u32) -> Vec<u8> {
        self.hub.devices(PartitionId(partition)).document(name).unwrap().unwrap().value.to_vec()
    }
}
