//! A function's keyed state in one partition. It is stored in documents that change in the same log entry as the
//! checkpoint.
//!
//! ```text
//! document   fn/s/<app>/<function>/<partition>[@<incarnation>]/<key>
//! input      {"<key>": "<base64>", …}              every key
//! output     {"<key>": "<base64>" | null, …}       what changed; null: removed
//! ```
//!
//! Only workers that ask for state get it (`broker/services/wasm`). It is read when a partition is claimed, and cached
//! while the partition is owned. The cache holds only committed values.
//!
//! An app that takes the name of a deleted app has an incarnation, so it never reads a late write of that app.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::Bytes;
use fleetline_devices::{Bulk, Condition, Op};
use fleetline_hub::devices::hub::{AskError, DeviceHub};
use fleetline_runtime::{Codec, Table};
use fleetline_types::PartitionId;
use fleetline_worker::Value;
use serde_json::{Map, Value as Json};

use crate::error::FunctionsError;
use crate::options::{REQUEST_RETRIES, STATE_KEY_BYTES_MAX, STATE_KEYS_MAX, STATE_VALUE_BYTES_MAX};

/// The state of all functions, by `<app>/<function>/<partition>[@<incarnation>]/<key>`.
pub(crate) const STATE: Table<Bytes> = Table::new("fn/s/", Codec::RAW);

/// Changes of state, as an output carries them.
pub(crate) fn changes(value: &Value) -> Result<BTreeMap<String, Option<Bytes>>, String> {
    let failed = |reason: String| format!("output $state: {reason}");
    let map: Map<String, Json> = match value {
        Value::Null => return Ok(BTreeMap::new()),
        Value::Json(bytes) => serde_json::from_slice(bytes).map_err(|error| failed(error.to_string()))?,
        Value::Text(text) => serde_json::from_str(text).map_err(|error| failed(error.to_string()))?,
        _ => return Err(failed("not a JSON object".to_owned())),
    };
    let mut changes = BTreeMap::new();
    for (key, value) in map {
        if key.is_empty() || key.len() > STATE_KEY_BYTES_MAX {
            return Err(failed(format!(
                "a key has {} bytes, 1 to {STATE_KEY_BYTES_MAX} are allowed",
                key.len()
            )));
        }
        let value = match value {
            Json::Null => None,
            Json::String(text) => {
                Some(Bytes::from(BASE64.decode(text).map_err(|error| failed(format!("{key}: {error}")))?))
            }
            _ => return Err(failed(format!("{key} is neither base64 nor null"))),
        };
        if value.as_ref().is_some_and(|value| value.len() > STATE_VALUE_BYTES_MAX) {
            return Err(failed(format!("{key} has more than {STATE_VALUE_BYTES_MAX} bytes")));
        }
        changes.insert(key, value);
    }
    Ok(changes)
}

/// Makes each change of state depend on the version that its document has now.
pub(crate) async fn require_current_versions(
    devices: &dyn DeviceHub,
    partition: PartitionId,
    changes: &mut Bulk,
) -> Result<(), AskError> {
    let prefix = STATE.name("");
    for item in &mut changes.ops {
        let Some(Op::PutDocument(put)) = &mut item.op else { continue };
        let Some(key) = put.name.strip_prefix(prefix.as_str()) else { continue };
        let version = STATE.get(devices, partition, key).await?.version;
        put.condition = Condition::at_version(version);
    }
    Ok(())
}

/// See the module's header.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct KeyedState {
    prefix: String,
    values: BTreeMap<String, Bytes>,
}

impl KeyedState {
    /// Reads the state from its partition.
    pub(crate) async fn read(
        devices: &dyn DeviceHub,
        app: &str,
        incarnation: Option<u64>,
        function: &str,
        partition: PartitionId,
    ) -> Result<KeyedState, FunctionsError> {
        let suffix = incarnation.map(|number| format!("@{number}")).unwrap_or_default();
        let prefix = format!("{app}/{function}/{}{suffix}/", partition.0);
        let entries = STATE.scan(devices, partition, &prefix).retries(REQUEST_RETRIES).all().await?;
        let values = entries.into_iter().map(|entry| (entry.key[prefix.len()..].to_owned(), entry.value));
        Ok(KeyedState { values: values.collect(), prefix })
    }

    /// The state as a function's input.
    pub(crate) fn input(&self) -> Value {
        let text = |(key, value): (&String, &Bytes)| (key.clone(), Json::from(BASE64.encode(value)));
        Value::json(&Json::Object(self.values.iter().map(text).collect()))
    }

    /// Applies changes to the cached state.
    pub(crate) fn apply(&mut self, changes: &BTreeMap<String, Option<Bytes>>) {
        for (key, value) in changes {
            match value {
                Some(value) => drop(self.values.insert(key.clone(), value.clone())),
                None => drop(self.values.remove(key)),
            }
        }
    }

    /// The operations that commit these changes; `Err` if there would be too many keys.
    pub(crate) fn operations(&self, changes: &BTreeMap<String, Option<Bytes>>) -> Result<Vec<Op>, String> {
        let mut after = self.clone();
        after.apply(changes);
        if after.values.len() > STATE_KEYS_MAX {
            return Err(format!("state would have {} keys, more than {STATE_KEYS_MAX}", after.values.len()));
        }
        let put = |(key, value): (&String, &Option<Bytes>)| {
            let key = format!("{}{key}", self.prefix);
            Op::PutDocument(STATE.operation(&key, Condition::upsert(), value.as_ref()))
        };
        Ok(changes.iter().map(put).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_become_documents() {
        let mut state = KeyedState { prefix: "a/f/0/".into(), ..KeyedState::default() };
        let changed = changes(&Value::Json(r#"{"a":"Z28=","b":null}"#.into())).unwrap();
        let operations = state.operations(&changed).unwrap();
        let Op::PutDocument(put) = &operations[0] else { panic!() };
        assert_eq!((put.name.as_str(), put.value.as_ref(), put.delete), ("fn/s/a/f/0/a", &b"go"[..], false));
        assert!(matches!(&operations[1], Op::PutDocument(put) if put.delete));
        state.apply(&changed);
        assert_eq!(state.input(), Value::Json(r#"{"a":"Z28="}"#.into()));
        let many = (0..STATE_KEYS_MAX).map(|number| (number.to_string(), Some(Bytes::new()))).collect();
        assert!(state.operations(&many).unwrap_err().contains("65 keys"));
    }

    #[test]
    fn refusals() {
        for bad in [r#"{"":"Z28="}"#, r#"{"a":1}"#, r#"{"a":"?"}"#, "[]", "x"] {
            assert!(changes(&Value::Json(bad.into())).is_err(), "{bad}");
        }
        let large = format!(r#"{{"a":"{}"}}"#, BASE64.encode(vec![0; STATE_VALUE_BYTES_MAX + 1]));
        assert!(changes(&Value::Text(large)).is_err());
        assert!(changes(&Value::Null).unwrap().is_empty());
    }
}
