//! The operations on identities that an allocation needs, and their implementation for this hub.

use std::sync::Arc;

use async_trait::async_trait;
use fleetline_devices::{Condition, DeviceAnswer, DeviceKey, DeviceView, Op, PatchTwin};
use fleetline_dps::DpsError;
use fleetline_dps::enrollment::{InitialProperties, InitialTwin};
use fleetline_hub::devices::hub::{AskError, DeviceHub};
use fleetline_hub::devices::identities;
use fleetline_iothub::model::{
    Capabilities, DeviceStatus, ExportImportDevice, format_etag, parse_twin_etag, twin_etag,
};
use fleetline_twins::Section;
use fleetline_types::cause::Cause;
use fleetline_types::partition_of_key;
use serde::Deserialize;

use super::conflict;
use super::steps::{self, Step, StepReply};
use crate::assignment::{is_conflict, look_up, to_json};
use crate::errors::dps_error;

/// One version of a device's tags and desired properties.
#[derive(Deserialize)]
pub(crate) struct Twin {
    pub(crate) etag: String,
    #[serde(flatten)]
    pub(crate) content: InitialTwin,
}

/// The identities of one hub. A change that conflicts with another change fails with [`conflict`].
#[async_trait]
pub(crate) trait Registry: Send + Sync {
    /// An identity with its ETag, and without its twin. A device that has departed and may return is a transient error.
    async fn identity(&self, device_id: &str) -> Result<Option<ExportImportDevice>, DpsError>;

    async fn twin(&self, device_id: &str) -> Result<Twin, DpsError>;

    /// The IDs of a device's modules.
    async fn modules(&self, device_id: &str) -> Result<Vec<String>, DpsError>;

    /// Whether a device has been changed in this hub, rather than only created or imported.
    async fn has_own_data(&self, device_id: &str) -> Result<bool, DpsError>;

    /// Creates, updates or deletes an identity, as its import mode says.
    async fn apply(&self, change: ExportImportDevice) -> Result<(), DpsError>;

    /// With `etag`, it replaces only that version of the twin.
    async fn replace_twin(
        &self,
        device_id: &str,
        twin: &InitialTwin,
        etag: Option<&str>,
    ) -> Result<(), DpsError>;

    /// Takes a step of a move. `None` means that the hub doesn't support that step.
    async fn step(&self, device_id: &str, step: Step) -> Result<Option<StepReply>, DpsError>;
}

/// The identities of this hub.
pub(crate) struct OwnRegistry(pub(crate) Arc<dyn DeviceHub>);

impl OwnRegistry {
    async fn view(&self, device_id: &str) -> Result<Option<DeviceView>, DpsError> {
        let DeviceAnswer { views, moving, .. } = look_up(&*self.0, device_id).await.map_err(dps_error)?;
        match moving.filter(|refusal| !Cause::DeviceArriving.is_in(&refusal.text)) {
            Some(departed) => Err(dps_error(AskError::Refused(departed))),
            None => Ok(views.into_iter().next()),
        }
    }

    async fn change(&self, device_id: &str, op: Op) -> Result<(), DpsError> {
        match self.0.change(partition_of_key(device_id.as_bytes(), self.0.partitions()), op).await {
            Ok(_) => Ok(()),
            Err(AskError::Refused(refusal)) if is_conflict(refusal.code) => Err(conflict()),
            Err(error) => Err(dps_error(error)),
        }
    }
}

#[async_trait]
impl Registry for OwnRegistry {
    async fn identity(&self, device_id: &str) -> Result<Option<ExportImportDevice>, DpsError> {
        let Some(DeviceView { device, .. }) = self.view(device_id).await? else { return Ok(None) };
        let non_empty = |text: &String| Some(text.clone()).filter(|text| !text.is_empty());
        Ok(Some(ExportImportDevice {
            id: device_id.to_owned(),
            etag: Some(format_etag(device.etag)),
            status: Some(if device.spec.disabled { DeviceStatus::Disabled } else { DeviceStatus::Enabled }),
            status_reason: non_empty(&device.spec.status_reason),
            authentication: Some(identities::authentication(&device.spec.auth)),
            capabilities: Some(Capabilities { iot_edge: device.spec.edge }),
            device_scope: non_empty(&device.spec.device_scope),
            parent_scopes: device.parents(),
            ..ExportImportDevice::default()
        }))
    }

    async fn twin(&self, device_id: &str) -> Result<Twin, DpsError> {
        let twin = self.view(device_id).await?.ok_or_else(conflict)?.twin;
        let damaged = || DpsError::invalid(format!("the twin of {device_id} can't be decoded"));
        let tags = serde_json::from_slice(&twin.tags).map_err(|_| damaged())?;
        let desired = Section::decode(&twin.desired).map_err(|_| damaged())?.document;
        let content = InitialTwin { tags, properties: InitialProperties { desired } };
        Ok(Twin { etag: twin_etag(twin.version), content })
    }

    async fn modules(&self, device_id: &str) -> Result<Vec<String>, DpsError> {
        let views = steps::modules(&*self.0, device_id).await?;
        Ok(views.into_iter().map(|view| view.device.key.module).collect())
    }

    async fn has_own_data(&self, device_id: &str) -> Result<bool, DpsError> {
        steps::has_own_data(&*self.0, device_id).await
    }

    async fn apply(&self, change: ExportImportDevice) -> Result<(), DpsError> {
        let device_id = change.id.clone();
        let op = identities::operation(change, || identities::new_key(&*self.0));
        self.change(&device_id, op.map_err(|invalid| DpsError::invalid(invalid.text))?).await
    }

    async fn replace_twin(
        &self,
        device_id: &str,
        twin: &InitialTwin,
        etag: Option<&str>,
    ) -> Result<(), DpsError> {
        let version = etag.map(|etag| parse_twin_etag(etag).ok_or_else(conflict)).transpose()?;
        let patch = PatchTwin {
            key: DeviceKey::device(device_id),
            tags: to_json(&twin.tags),
            desired: to_json(&twin.properties.desired),
            replace: true,
            condition: version.map_or_else(Condition::any, Condition::tag),
        };
        self.change(device_id, Op::PatchTwin(patch)).await
    }

    async fn step(&self, device_id: &str, step: Step) -> Result<Option<StepReply>, DpsError> {
        steps::take(&*self.0, device_id, step, true).await.map(Some)
    }
}
