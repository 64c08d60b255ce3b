//! The forms of binding data that only C# functions use.
//!
//! The worker builds a parameter of an SDK type, such as `EventData` or `BlobClient`, from *model binding data*. That
//! is either the encoded message, or the address of a resource that the worker then reads itself.

use std::collections::BTreeMap;

use fleetline_worker::{InvocationResult, Value};
use serde_json::Value as Json;
use serde_json::value::{RawValue, to_raw_value};

use crate::config::spec::FunctionSpec;

/// How the names of the worker kinds for C# begin.
pub(crate) const KIND_PREFIX: &str = "dotnet";

/// The hub's own outputs, with the properties that tell an envelope from a body. A body keeps its spelling.
const ENVELOPES: [(&str, &[&str]); 4] = [
    ("twin", &["Tags", "Properties", "Desired"]),
    ("command", &["Body", "BodyBase64"]),
    ("eventHub", &["BodyBase64"]),
    ("mqtt", &["Payload", "PayloadBase64"]),
];

/// A parameter's value as model binding data in JSON. `source` names the extension that reads it.
pub(crate) fn model(
    parameter: &str,
    source: &str,
    content: &Json,
    metadata: &mut Vec<(String, Value)>,
) -> Value {
    metadata.push(fleetline_worker::deferred(parameter, source, "application/json"));
    Value::Bytes(content.to_string().into())
}

/// Turns the JSON strings in trigger metadata into text, because a `string` parameter would keep the quotes.
pub(crate) fn unquote(metadata: &mut [(String, Value)]) {
    // A `DateTime` stays in UTC only if it is read from JSON.
    for (_, value) in metadata.iter_mut().filter(|(name, _)| name != "EnqueuedTimeUtc") {
        if let Value::Json(json) = value
            && json.starts_with(b"\"")
            && let Ok(text) = serde_json::from_slice(json)
        {
            *value = Value::Text(text);
        }
    }
}

/// Converts the envelopes of the hub's own outputs from C#'s spelling to camel case, and drops their nulls.
pub(crate) fn respell_outputs(spec: &FunctionSpec, result: &mut InvocationResult) {
    let named = result.outputs.iter_mut().map(|(name, value)| (name.as_str(), value));
    for (name, value) in named.chain(result.returned.as_mut().map(|value| ("$return", value))) {
        if let Some(binding) = spec.outputs().find(|binding| binding.name == name)
            && let Some((_, markers)) = ENVELOPES.iter().find(|(kind, _)| binding.is(kind))
            && let Value::Json(json) = value
            && let Some(changed) = respelled(json, markers)
        {
            *json = changed.into();
        }
    }
}

fn respelled(json: &[u8], markers: &[&str]) -> Option<Vec<u8>> {
    let text =
        std::str::from_utf8(json).ok().filter(|text| markers.iter().any(|marker| text.contains(marker)))?;
    let items: Vec<&RawValue> =
        serde_json::from_str(text).or_else(|_| serde_json::from_str(text).map(|one| vec![one])).ok()?;
    let items: Vec<Box<RawValue>> =
        items.into_iter().map(|item| envelope(item, markers).unwrap_or_else(|| item.to_owned())).collect();
    serde_json::to_vec(&items).ok()
}

fn envelope(item: &RawValue, markers: &[&str]) -> Option<Box<RawValue>> {
    let object: BTreeMap<String, &RawValue> = serde_json::from_str(item.get()).ok()?;
    markers.iter().find(|marker| object.contains_key(**marker))?;
    let mut changed = BTreeMap::new();
    for (mut name, value) in object.into_iter().filter(|(_, value)| value.get() != "null") {
        if let Some(first) = name.get_mut(..1) {
            first.make_ascii_lowercase();
        }
        changed.insert(name, value);
    }
    to_raw_value(&changed).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn envelopes_are_respelled_but_bodies_are_not() {
        let json = br#"[{"Body":{"On":1.50},"DeviceId":"d","Properties":null},{"On":true}]"#;
        let expected = br#"[{"body":{"On":1.50},"deviceId":"d"},{"On":true}]"#;
        assert_eq!(respelled(json, &["Body"]).unwrap(), expected);
    }
}
