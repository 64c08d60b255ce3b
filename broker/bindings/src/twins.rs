//! The JSON forms in which functions and workflows get twins and their changes.

use fleetline_batch::RecordView;
use fleetline_devices::DeviceView;
use fleetline_hub::devices::record_origin::sender;
use fleetline_iothub::bag::SystemProperty;
use fleetline_iothub::model::twin_etag;
use fleetline_twins::Section;
use serde_json::{Value as Json, json};

/// Why a stored twin can't be decoded.
#[derive(Debug, thiserror::Error)]
pub enum DamagedTwin {
    /// The desired or the reported properties are damaged.
    #[error(transparent)]
    Section(#[from] fleetline_codec::DecodeError),
    /// The tags are damaged.
    #[error(transparent)]
    Tags(#[from] serde_json::Error),
}

/// A twin as the service API has it.
///
/// # Errors
/// When the stored twin can't be decoded.
pub fn twin_json(view: &DeviceView) -> Result<Json, DamagedTwin> {
    let desired = Section::decode(&view.twin.desired)?;
    let reported = Section::decode(&view.twin.reported)?;
    let tags: Json =
        if view.twin.tags.is_empty() { json!({}) } else { serde_json::from_slice(&view.twin.tags)? };
    let mut twin = json!({
        "deviceId": view.device.key.device,
        "etag": twin_etag(view.twin.version),
        "version": view.twin.shown_version(),
        "status": if view.device.spec.disabled { "disabled" } else { "enabled" },
        "connectionState":
            if view.session.as_ref().is_some_and(|session| session.connected) { "Connected" } else { "Disconnected" },
        "tags": tags,
        "properties": { "desired": desired.service_json(), "reported": reported.service_json() },
    });
    if view.device.key.is_module() {
        twin["moduleId"] = view.device.key.module.clone().into();
    }
    Ok(twin)
}

/// A twin change, with the device ID added for functions that don't read the trigger's metadata.
pub fn twin_change(record: &RecordView) -> Json {
    let text = |bytes: &[u8]| Json::from(String::from_utf8_lossy(bytes));
    let mut change: Json = serde_json::from_slice(&record.body).unwrap_or_default();
    if let Json::Object(change) = &mut change {
        change.insert("deviceId".to_owned(), sender(record).map_or(Json::Null, |device| text(&device)));
        if let Some((_, module)) =
            record.system().find(|(id, _)| *id == SystemProperty::ConnectionModuleId.number())
        {
            change.insert("moduleId".to_owned(), text(&module));
        }
    }
    change
}
