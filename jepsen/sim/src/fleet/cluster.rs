//! Nodes with the fleet and provisioning services, and direct access to the devices of their hub.

use std::rc::Rc;
use std::sync::Arc;

use fleetline_devices::{Condition, DeviceKey, Op, PutDevice};
use fleetline_fleet::{FirmwareOptions, UpdateStorage};
use fleetline_hub::devices::connections::Connections;
use fleetline_hub::memory::MemoryNode;
use fleetline_hub::provisioning::ChainVerdict;
use fleetline_provisioning::Provisioning;
use fleetline_runtime::Services;
use fleetline_twins::Section;
use object_store::memory::InMemory;
use serde_json::Value;

use crate::options::Options;
pub(super) use crate::service_cluster::{Cluster, KEY};

/// Starts the nodes. They share the storage of update files, which outlives a restore.
pub(super) fn start(options: &Options) -> Cluster {
    let files = Arc::new(InMemory::new());
    let services = move |node: Arc<MemoryNode>| {
        let connections = Connections::new(1);
        let storage =
            UpdateStorage { store: files.clone(), is_shared: true, bytes_left: None, bytes_max: u64::MAX };
        let origin = Box::new(|host: &str| format!("https://{host}"));
        let firmware = FirmwareOptions { storage, origin, connections: connections.clone() };
        let mut services = Services::default();
        fleetline_fleet::services(node.clone(), Some(firmware))
            .into_iter()
            .for_each(|service| services.add(service));
        services.add(Provisioning::new(node, connections, |_, _, _| ChainVerdict::OtherIssuer));
        services
    };
    Cluster::start(options, Rc::new(services))
}

impl Cluster {
    pub(super) fn create_device(&self, id: &str, tags: &Value) {
        let (key, tags) = (DeviceKey::device(id), tags.to_string().into());
        let put =
            PutDevice { key: key.clone(), tags, condition: Condition::absent(), ..PutDevice::default() };
        self.hub.apply_to(&key, Op::PutDevice(put));
    }

    /// The desired properties of a device that exists.
    pub(super) fn desired(&self, id: &str) -> Section {
        Section::decode(&self.hub.view(&DeviceKey::device(id)).twin.desired)
            .expect("invariant: apply wrote it")
    }
}
