//! Writes identities with their twins as lines of a `devices.txt`, page by page.
//!
//! The order is that of partitions and keys, so a device precedes its modules. An export is no snapshot: an identity that exists for
//! the whole time appears exactly once, as it was when its page was read.

use bytes::Bytes;
use data_encoding::BASE64URL_NOPAD;
use fleetline_devices::{DeviceView, List, Request};
use fleetline_hub::devices::hub::{AskError, answered};
use fleetline_hub::devices::identities::authentication;
use fleetline_hub::stream::HubError;
use fleetline_iothub::model::{
    Capabilities, DeviceStatus, ExportImportDevice, ExportImportProperties, SymmetricKey, format_etag,
    twin_etag,
};
use fleetline_runtime::retry::retry;
use fleetline_twins::Section;
use fleetline_types::PartitionId;
use serde::Serialize;
use serde_json::value::{RawValue, to_raw_value};

use crate::fleet::Fleet;

/// A page ends as soon as it has this many bytes.
const PAGE_BYTES: usize = 2 << 20;
/// The identities that a leader is asked for at a time.
const LIST_LIMIT: u32 = 500;
/// How often a read is repeated while its partition has no leader.
const RETRIES: u32 = 20;

type Error = Box<dyn std::error::Error>;

/// Where a page begins.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Place {
    pub(super) partition: u32,
    key: Bytes,
}

impl Place {
    pub(super) fn token(&self) -> String {
        format!("{}.{}", self.partition, BASE64URL_NOPAD.encode(&self.key))
    }

    pub(super) fn from_token(token: &str) -> Option<Place> {
        let (partition, key) = token.split_once('.')?;
        Some(Place {
            partition: partition.parse().ok()?,
            key: BASE64URL_NOPAD.decode(key.as_bytes()).ok()?.into(),
        })
    }
}

/// Lines of the file, and where the next page begins.
pub(super) struct Page {
    pub(super) text: Vec<u8>,
    pub(super) next: Option<Place>,
}

/// Reads the page that begins at `place`.
pub(super) async fn page(fleet: &Fleet, mut place: Place, exclude_keys: bool) -> Result<Page, AskError> {
    let partitions = fleet.devices.partitions();
    let mut text = Vec::new();
    while place.partition < partitions && text.len() < PAGE_BYTES {
        let list = List { from: place.key.clone(), limit: LIST_LIMIT, device: String::new() };
        let ask = || fleet.devices.ask(PartitionId(place.partition), Request::List(list.clone()));
        let answer = answered(retry(RETRIES, ask).await?)?;
        for view in &answer.views {
            write_line(&mut text, view, exclude_keys).map_err(|error| {
                HubError::Internal(format!("the twin of {} can't be read: {error}", view.device.key.text()))
            })?;
        }
        metrics::counter!("fleetline_export_lines_total").increment(answer.views.len() as u64);
        place = Place { partition: place.partition + u32::from(answer.next.is_empty()), key: answer.next };
    }
    Ok(Page { text, next: (place.partition < partitions).then_some(place) })
}

/// Azure's fields, and two fields that its files lack. An import keeps omitted fields, so empty fields are written too.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Line<'a> {
    #[serde(flatten)]
    item: ExportImportDevice,
    /// `item` would omit an empty list.
    #[serde(skip_serializing_if = "Option::is_none")]
    parent_scopes: Option<Vec<String>>,
    #[serde(skip_serializing_if = "str::is_empty")]
    model_id: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    managed_by: Option<&'a str>,
}

fn write_line(out: &mut Vec<u8>, view: &DeviceView, exclude_keys: bool) -> Result<(), Error> {
    let (row, twin) = (&view.device, &view.twin);
    let some = |text: String| (!text.is_empty()).then_some(text);
    let section = |stored: &[u8]| -> Result<Option<Box<RawValue>>, Error> {
        Ok(Some(to_raw_value(&Section::decode(stored)?.service_json())?))
    };
    let mut authentication = authentication(&row.spec.auth);
    if exclude_keys {
        authentication.symmetric_key = SymmetricKey::default();
    }
    let item = ExportImportDevice {
        id: row.key.device.clone(),
        module_id: some(row.key.module.clone()),
        etag: Some(format_etag(row.etag)),
        import_mode: None,
        status: Some(if row.spec.disabled { DeviceStatus::Disabled } else { DeviceStatus::Enabled }),
        status_reason: Some(row.spec.status_reason.clone()),
        authentication: Some(authentication),
        twin_etag: Some(twin_etag(twin.version)),
        tags: Some(serde_json::from_slice(&twin.tags)?),
        properties: Some(ExportImportProperties {
            desired: section(&twin.desired)?,
            reported: section(&twin.reported)?,
        }),
        capabilities: (!row.key.is_module()).then_some(Capabilities { iot_edge: row.spec.edge }),
        device_scope: some(row.scope()),
        parent_scopes: Vec::new(),
    };
    let parent_scopes = (!row.key.is_module()).then(|| row.parents());
    let managed_by =
        Some(row.spec.managed_by.as_str()).filter(|text| row.key.is_module() || !text.is_empty());
    serde_json::to_writer(&mut *out, &Line { item, parent_scopes, model_id: &twin.model_id, managed_by })?;
    out.push(b'\n');
    Ok(())
}
