//! Converts stored rows to the JSON of identities and twins, as services read them.

use fleetline_iothub::model::{
    Authentication, AuthenticationType, Capabilities, ConnectionState, Device, DeviceStatus, Module,
    SymmetricKey, Timestamp, X509Thumbprint, format_etag, twin_etag,
};
use fleetline_state::{KeyKind, StateError};
use fleetline_twins::Section;
use fleetline_twins::query::{TWIN_FIELDS, UPDATE_FIELDS};
use serde_json::{Map, Value, json};

use crate::{
    AuthKind, AuthRow, DeviceKey, DeviceRow, DeviceSpec, DeviceView, SessionRow, TwinRow, assignment_state,
};

/// A timestamp. 0 means never.
fn timestamp(ms: u64) -> Timestamp {
    if ms == 0 { Timestamp::NEVER } else { Timestamp::from_ms(ms) }
}

fn some(text: &str) -> Option<String> {
    (!text.is_empty()).then(|| text.to_owned())
}

fn connection(session: Option<&SessionRow>) -> (ConnectionState, Timestamp, Timestamp) {
    match session {
        Some(session) => {
            let state =
                if session.connected { ConnectionState::Connected } else { ConnectionState::Disconnected };
            (state, timestamp(session.changed_ms), timestamp(session.active_ms))
        }
        None => (ConnectionState::Disconnected, Timestamp::NEVER, Timestamp::NEVER),
    }
}

/// The later of the last message and the last connect or disconnect.
fn last_activity(parts: &impl TwinParts) -> Timestamp {
    timestamp(parts.session().map_or(0, |session| session.active_ms).max(parts.last_message_ms()))
}

fn status(spec: &DeviceSpec) -> DeviceStatus {
    if spec.disabled { DeviceStatus::Disabled } else { DeviceStatus::Enabled }
}

/// A device, as services read it.
pub fn device_of(view: &DeviceView) -> Device {
    Device {
        last_activity_time: last_activity(view),
        ..device(&view.device, view.session.as_ref(), view.commands)
    }
}

/// A module, as services read it.
pub fn module_of(view: &DeviceView) -> Module {
    Module {
        last_activity_time: last_activity(view),
        ..module(&view.device, view.session.as_ref(), view.commands)
    }
}

/// A device whose activity time ignores its messages. Prefer [`device_of`].
pub fn device(row: &DeviceRow, session: Option<&SessionRow>, commands: u32) -> Device {
    let (connection_state, connection_state_updated_time, last_activity_time) = connection(session);
    let spec = &row.spec;
    Device {
        device_id: row.key.device.clone(),
        generation_id: Some(row.generation.clone()),
        etag: Some(format_etag(row.etag)),
        connection_state,
        status: status(spec),
        status_reason: some(&spec.status_reason),
        connection_state_updated_time,
        status_updated_time: timestamp(row.status_changed_ms),
        last_activity_time,
        cloud_to_device_message_count: commands.into(),
        authentication: authentication(&spec.auth),
        capabilities: Capabilities { iot_edge: spec.edge },
        device_scope: some(&row.scope()),
        parent_scopes: row.parents(),
    }
}

/// A module whose activity time ignores its messages. Prefer [`module_of`].
pub fn module(row: &DeviceRow, session: Option<&SessionRow>, commands: u32) -> Module {
    let (connection_state, connection_state_updated_time, last_activity_time) = connection(session);
    Module {
        module_id: row.key.module.clone(),
        managed_by: some(&row.spec.managed_by),
        device_id: row.key.device.clone(),
        generation_id: Some(row.generation.clone()),
        etag: Some(format_etag(row.etag)),
        connection_state,
        connection_state_updated_time,
        last_activity_time,
        cloud_to_device_message_count: commands.into(),
        authentication: authentication(&row.spec.auth),
    }
}

/// Stored credentials as services see them.
pub fn authentication(auth: &AuthRow) -> Authentication {
    Authentication {
        symmetric_key: SymmetricKey {
            primary_key: some(&auth.primary_key),
            secondary_key: some(&auth.secondary_key),
        },
        x509_thumbprint: X509Thumbprint {
            primary_thumbprint: some(&auth.primary_thumbprint),
            secondary_thumbprint: some(&auth.secondary_thumbprint),
        },
        kind: Some(match AuthKind::try_from(auth.kind) {
            Ok(AuthKind::SelfSigned) => AuthenticationType::SelfSigned,
            Ok(AuthKind::CertificateAuthority) => AuthenticationType::CertificateAuthority,
            Ok(AuthKind::None) => AuthenticationType::None,
            Ok(AuthKind::Sas) | Err(_) => AuthenticationType::Sas,
        }),
    }
}

/// The rows from which a twin's JSON is made. A search reads them on demand.
pub(crate) trait TwinParts {
    fn key(&self) -> &DeviceKey;
    fn twin(&self) -> &TwinRow;
    /// `None` if the identity has just been deleted.
    fn identity(&self) -> Option<&DeviceRow>;
    fn session(&self) -> Option<&SessionRow>;
    fn commands(&self) -> u32;
    fn last_message_ms(&self) -> u64;
}

impl TwinParts for DeviceView {
    fn key(&self) -> &DeviceKey {
        &self.device.key
    }

    fn twin(&self) -> &TwinRow {
        &self.twin
    }

    fn identity(&self) -> Option<&DeviceRow> {
        Some(&self.device)
    }

    fn session(&self) -> Option<&SessionRow> {
        self.session.as_ref()
    }

    fn commands(&self) -> u32 {
        self.commands
    }

    fn last_message_ms(&self) -> u64 {
        self.last_message_ms
    }
}

/// A twin with all fields that a service can read.
///
/// # Errors
/// If the stored tags or properties are malformed.
pub fn twin(view: &DeviceView) -> Result<Value, StateError> {
    let mut fields = Map::new();
    for name in TWIN_FIELDS.into_iter().chain(UPDATE_FIELDS) {
        fields.extend(twin_field(view, name)?.map(|value| (name.to_owned(), value)));
    }
    Ok(fields.into())
}

/// One root field of a twin, or `None` if this twin doesn't have the field.
pub(crate) fn twin_field(parts: &impl TwinParts, name: &str) -> Result<Option<Value>, StateError> {
    let twin = parts.twin();
    let section = |stored| Section::decode(stored).map(|section| section.service_json()).map_err(malformed);
    Ok(Some(match name {
        "deviceId" => parts.key().device.as_str().into(),
        "moduleId" => return Ok(some(&parts.key().module).map(Value::from)),
        "etag" => twin_etag(twin.version).into(),
        "version" => twin.shown_version().into(),
        "modelId" => twin.model_id.as_str().into(),
        "tags" if twin.tags.is_empty() => Map::new().into(),
        "tags" => serde_json::from_slice(&twin.tags).map_err(malformed)?,
        "properties" => {
            Value::from_iter([("desired", section(&twin.desired)?), ("reported", section(&twin.reported)?)])
        }
        "configurations" => configurations(twin),
        "installedUpdate" => return Ok(installed_update(twin)),
        "connectionState" => json!(connection(parts.session()).0),
        "lastActivityTime" => json!(last_activity(parts)),
        "cloudToDeviceMessageCount" => parts.commands().into(),
        _ => return Ok(parts.identity().and_then(|row| identity_field(row, name))),
    }))
}

fn identity_field(row: &DeviceRow, name: &str) -> Option<Value> {
    Some(match name {
        "deviceEtag" => format_etag(row.etag).into(),
        "status" => json!(status(&row.spec)),
        "statusReason" => some(&row.spec.status_reason).into(),
        "statusUpdateTime" => json!(timestamp(row.status_changed_ms)),
        "authenticationType" => json!(authentication(&row.spec.auth).resolved_type()),
        "x509Thumbprint" => json!(authentication(&row.spec.auth).x509_thumbprint),
        "capabilities" => json!({"iotEdge": row.spec.edge}),
        "hasImportedToken" if !row.spec.update_token_hash.is_empty() => true.into(),
        "deviceScope" => some(&row.scope())?.into(),
        "parentScopes" => Some(row.parents()).filter(|parents| !parents.is_empty())?.into(),
        _ => return None,
    })
}

/// The field `installedUpdate`, if the twin has it.
pub(crate) fn installed_update(twin: &TwinRow) -> Option<Value> {
    twin.installed.as_ref().map(|update| json!({"name": update.name, "version": update.version}))
}

/// The configurations that target a twin. The assignments of rollouts have no name, and are not shown.
fn configurations(twin: &TwinRow) -> Value {
    let named = twin.assignments.iter().filter(|assignment| !assignment.name.is_empty());
    let entries = named.map(|assignment| {
        let status = if assignment.state == assignment_state::APPLIED { "Applied" } else { "Targeted" };
        (assignment.name.as_str(), json!({"status": status}))
    });
    entries.collect()
}

pub(crate) fn malformed(error: impl std::fmt::Display) -> StateError {
    StateError::Malformed { kind: KeyKind::Twin as u8, reason: error.to_string() }
}
