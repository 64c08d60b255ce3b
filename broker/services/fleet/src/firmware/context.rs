//! The state that the parts of the firmware service share on one node.

use std::collections::BTreeMap;
use std::sync::Arc;

use fleetline_devices::{Ask, DeviceKey, DeviceView, Request};
use fleetline_hub::devices::connections::Connections;
use fleetline_hub::devices::hub::{AskError, answered};
use parking_lot::Mutex;

use super::copies::Copies;
use super::files::UpdateStorage;
use super::stored_forms::{ROLLOUTS, Rollout, UPDATES, Update};
use crate::catalog::{Catalog, Snapshot};
use crate::fleet::Fleet;

/// The options that the node passes to the firmware service.
pub struct FirmwareOptions {
    /// Where update files are kept.
    pub storage: UpdateStorage,
    /// Gives the scheme, host and port at which devices reach the hub under a host name.
    pub origin: Box<dyn Fn(&str) -> String + Send + Sync>,
    /// Has the rate limits and the last refusal of each device.
    pub connections: Arc<Connections>,
}

pub(super) struct Context {
    pub(super) fleet: Arc<Fleet>,
    pub(super) updates: Arc<Catalog<Update>>,
    pub(super) rollouts: Arc<Catalog<Rollout>>,
    pub(super) copies: Arc<Copies>,
    pub(super) origin: Box<dyn Fn(&str) -> String + Send + Sync>,
    pub(super) connections: Arc<Connections>,
    /// For each rollout that this node coordinates, the failures that hold its next stage.
    pub(super) holds: Mutex<BTreeMap<String, Option<String>>>,
}

impl Context {
    pub(super) fn new(fleet: &Arc<Fleet>, options: FirmwareOptions) -> Arc<Context> {
        Arc::new(Context {
            fleet: fleet.clone(),
            updates: Catalog::new(fleet, "update", UPDATES),
            rollouts: Catalog::new(fleet, "rollout", ROLLOUTS),
            copies: Copies::new(fleet.cluster.clone(), options.storage),
            origin: options.origin,
            connections: options.connections,
            holds: Mutex::default(),
        })
    }

    /// A device's identity and twin, if it exists.
    pub(super) async fn device(&self, id: &str) -> Result<Option<DeviceView>, AskError> {
        let request = Request::Get(Ask { key: DeviceKey::device(id), ..Ask::default() });
        Ok(answered(self.fleet.devices.ask(self.fleet.partition_of(id), request).await?)?.views.pop())
    }

    /// The rollout with this ID. The catalog is read only if this node's copy lacks it.
    pub(super) async fn rollout(&self, id: u32) -> Result<Option<Arc<Rollout>>, AskError> {
        match with_id(&self.rollouts.current(), id) {
            Some(rollout) => Ok(Some(rollout)),
            None => Ok(with_id(&*self.rollouts.read().await?, id)),
        }
    }
}

/// The rollout of a snapshot that has this ID.
pub(super) fn with_id(snapshot: &Snapshot<Rollout>, id: u32) -> Option<Arc<Rollout>> {
    snapshot.items.values().find(|rollout| rollout.has_id(id)).cloned()
}
