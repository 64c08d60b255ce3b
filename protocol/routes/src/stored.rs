//! The stored form of an [`Output`], which is part of a parked message. It is written from feature level 3 on.

use std::num::NonZeroU32;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use fleetline_batch::RecordRef;
use fleetline_types::{Offset, PartitionId, TimestampMs};
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

use crate::setting::Decode;
use crate::{Message, Origin, Output, Scope};

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct StoredOutput {
    origin: StoredOrigin,
    partition: u32,
    offset: u64,
    enqueued_ms: u64,
    key: Base64,
    time_ms: u64,
    flags: u64,
    system: Vec<(u8, Base64)>,
    properties: Vec<(Base64, Base64)>,
    body: Base64,
    index: u32,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    fingerprint: Option<NonZeroU32>,
    route: String,
    selected: Option<Base64>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    declared: Vec<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    decode: Option<Decode>,
    enrichments: Vec<(String, String)>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    tags: Vec<(String, String)>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    replaces_point: bool,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    has_twin_values: bool,
    defect: Option<String>,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
enum StoredOrigin {
    Devices,
    Topics,
    Stream(String),
}

struct Base64(Bytes);

impl Serialize for Base64 {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&STANDARD.encode(&self.0))
    }
}

impl<'de> Deserialize<'de> for Base64 {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Base64, D::Error> {
        let decoded = STANDARD.decode(String::deserialize(deserializer)?);
        decoded.map(|bytes| Base64(bytes.into())).map_err(de::Error::custom)
    }
}

impl From<Output> for StoredOutput {
    fn from(output: Output) -> StoredOutput {
        let (body, declared) = (Base64(output.stored_body()), output.stored_names());
        let Message { origin, partition, offset, enqueued, record } = output.message;
        StoredOutput {
            origin: match origin {
                Origin::Devices => StoredOrigin::Devices,
                Origin::Topics => StoredOrigin::Topics,
                Origin::Stream(name) => StoredOrigin::Stream(name.to_string()),
            },
            partition: partition.0,
            offset: offset.0,
            enqueued_ms: enqueued.0,
            key: Base64(record.device.clone()),
            time_ms: record.time.0,
            flags: record.endpoints,
            system: record.system().map(|(number, value)| (number, Base64(value))).collect(),
            properties: record.properties().map(|(name, value)| (Base64(name), Base64(value))).collect(),
            body,
            index: output.index,
            fingerprint: NonZeroU32::new(output.fingerprint),
            route: output.route.to_string(),
            selected: output.selected.map(Base64),
            declared,
            decode: output.decode,
            enrichments: output.enrichments,
            tags: output.tags,
            replaces_point: output.replaces_point,
            has_twin_values: output.has_twin_values,
            defect: output.defect,
        }
    }
}

impl TryFrom<StoredOutput> for Output {
    type Error = &'static str;

    fn try_from(stored: StoredOutput) -> Result<Output, &'static str> {
        let system: Vec<_> = stored.system.iter().map(|(number, value)| (*number, &value.0[..])).collect();
        let properties: Vec<_> =
            stored.properties.iter().map(|(name, value)| (&name.0[..], &value.0[..])).collect();
        let record = RecordRef {
            device: &stored.key.0,
            time: TimestampMs(stored.time_ms),
            endpoints: stored.flags,
            system: &system,
            properties: &properties,
            body: &stored.body.0,
        };
        let message = Message {
            record: record.alone().ok_or("the message exceeds the limits of a record")?,
            origin: match stored.origin {
                StoredOrigin::Devices => Origin::Devices,
                StoredOrigin::Topics => Origin::Topics,
                StoredOrigin::Stream(name) => Origin::Stream(name.into()),
            },
            partition: PartitionId(stored.partition),
            offset: Offset(stored.offset),
            enqueued: TimestampMs(stored.enqueued_ms),
        };
        Ok(Output {
            message,
            index: stored.index,
            fingerprint: stored.fingerprint.map_or(0, NonZeroU32::get),
            // A parked output is resent alone. Its scope is stored next to it.
            scope: Scope::default(),
            is_last: true,
            route: stored.route.into(),
            selected: stored.selected.map(|selected| selected.0),
            declared: stored.declared.into(),
            decode: stored.decode,
            decoded: None,
            parse_bytes_max: usize::MAX,
            needs_body: true,
            enrichments: stored.enrichments,
            tags: stored.tags,
            replaces_point: stored.replaces_point,
            has_twin_values: stored.has_twin_values,
            defect: stored.defect,
        })
    }
}
