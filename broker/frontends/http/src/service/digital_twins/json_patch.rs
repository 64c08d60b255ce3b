//! Turns a JSON Patch (RFC 6902) of a digital twin into a merge patch (RFC 7396) of desired properties.
//!
//! As in Azure IoT Hub, a path names a whole property or a whole component, `add` and `replace` both set the value, and removing
//! a value that isn't set does nothing. A value that is set is always sent to the device, even if it is unchanged.

use fleetline_hub::http::rest::RestError;
use fleetline_iothub::errors::ErrorCode;
use serde::Deserialize;
use serde_json::{Map, Value, json};

use super::{COMPONENT_MARKER, is_component};

/// A valid operation.
pub(super) struct Operation {
    /// The name of a root property or of a component.
    name: String,
    /// A property of that component.
    property: Option<String>,
    /// The new value in the form of a device twin. Null removes the value.
    value: Value,
}

#[derive(Deserialize)]
struct Given {
    op: String,
    path: String,
    #[serde(default)]
    value: Value,
}

/// Parses and checks a request's body.
pub(super) fn parse(body: &[u8]) -> Result<Vec<Operation>, RestError> {
    let given: Vec<Given> = serde_json::from_slice(body).map_err(|error| {
        RestError::coded(
            ErrorCode::InvalidDigitalTwinJsonPatch,
            format!("the body is not a JSON Patch: {error}"),
        )
    })?;
    let checked = |(index, given)| check(given).map_err(|(code, text)| error(index, code, &text));
    given.into_iter().enumerate().map(checked).collect()
}

fn error(index: usize, code: ErrorCode, text: &str) -> RestError {
    RestError::coded(code, format!("operation {}: {text}", index + 1))
}

fn check(given: Given) -> Result<Operation, (ErrorCode, String)> {
    let invalid = |text: &str| (ErrorCode::InvalidDigitalTwinPatch, text.to_owned());
    let mut value = match given.op.to_ascii_lowercase().as_str() {
        "add" | "replace" if given.value.is_null() => return Err(invalid("the value is missing or null")),
        "add" | "replace" => given.value,
        "remove" => Value::Null,
        _ => return Err(invalid("op must be add, replace or remove")),
    };
    let segments: Vec<String> =
        given.path.split('/').map(|part| part.replace("~1", "/").replace("~0", "~")).collect();
    let is_name = |name: &String| !name.is_empty() && !name.starts_with('$') && name != COMPONENT_MARKER.0;
    if !matches!(segments.len(), 2 | 3) || !segments[0].is_empty() || !segments[1..].iter().all(is_name) {
        let text = "the path must be /PROPERTY, /COMPONENT or /COMPONENT/PROPERTY";
        return Err((ErrorCode::InvalidDigitalTwinPatchPath, text.to_owned()));
    }
    let property = segments.get(2).cloned();
    // In a digital twin, `$metadata` marks a component.
    if let (None, Value::Object(members)) = (&property, &mut value)
        && members.remove("$metadata").is_some()
    {
        members.insert(COMPONENT_MARKER.0.to_owned(), COMPONENT_MARKER.1.into());
    }
    Ok(Operation { name: segments[1].clone(), property, value })
}

/// The merge patch that has the effect of `operations` on `desired`. It is empty if there is nothing to do.
pub(super) fn desired_patch(
    operations: &[Operation],
    desired: &Map<String, Value>,
    reported: &Map<String, Value>,
) -> Result<Map<String, Value>, RestError> {
    let mut after = Value::Object(desired.clone());
    let mut patch = Map::new();
    for (index, Operation { name, property, value }) in operations.iter().enumerate() {
        let before = desired.get(name).unwrap_or(&Value::Null);
        let reported = reported.get(name).unwrap_or(&Value::Null);
        let is_marked = is_component(&after[name]) || is_component(reported);
        let Some(property) = property else {
            if is_marked && !value.is_null() && !is_component(value) {
                let text = "the value of a component must be an object with the member \"$metadata\": {}";
                return Err(error(index, ErrorCode::InvalidDigitalTwinPatch, text));
            }
            patch.insert(name.clone(), overwrite(before, value));
            after[name] = value.clone();
            continue;
        };
        let is_new = after[name].is_null() && (is_marked || reported.is_null());
        if !(is_new || (is_marked && after[name].is_object())) {
            let text = "the path leads into a property: replace the whole property";
            return Err(error(index, ErrorCode::InvalidDigitalTwinPatchPath, text));
        }
        if is_new && value.is_null() {
            continue;
        }
        let component = patch.entry(name).or_insert_with(|| json!({}));
        if component.is_null() {
            // An earlier operation has removed the component.
            *component = overwrite(before, &json!({}));
        }
        component[COMPONENT_MARKER.0] = COMPONENT_MARKER.1.into();
        component[property] = overwrite(&before[property], value);
        after[name][COMPONENT_MARKER.0] = COMPONENT_MARKER.1.into();
    }
    patch.retain(|name, value| !value.is_null() || desired.contains_key(name));
    Ok(patch)
}

/// The merge patch that turns `old` into `new`, and contains all of `new`.
fn overwrite(old: &Value, new: &Value) -> Value {
    let (Value::Object(old_members), Value::Object(members)) = (old, new) else { return new.clone() };
    let mut patch: Map<String, Value> = old_members.keys().map(|name| (name.clone(), Value::Null)).collect();
    patch.extend(members.iter().map(|(name, value)| (name.clone(), overwrite(&old[name], value))));
    Value::Object(patch)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn patch(operations: &Value) -> Result<Value, RestError> {
        let desired =
            json!({"rate": 1, "range": {"low": 1, "high": 2}, "heater": {"__t": "c", "a": 1, "b": {"x": 1}}});
        let reported = json!({"cooler": {"__t": "c"}, "serial": "s"});
        let operations = parse(operations.to_string().as_bytes())?;
        desired_patch(&operations, desired.as_object().unwrap(), reported.as_object().unwrap())
            .map(Value::Object)
    }

    fn add(path: &str, value: Value) -> Value {
        json!({"op": "add", "path": path, "value": value})
    }

    fn remove(path: &str) -> Value {
        json!({"op": "remove", "path": path})
    }

    #[test]
    fn operations_replace_whole_values() {
        for (operations, expected) in [
            (json!([add("/rate", json!(1))]), json!({"rate": 1})),
            (json!([add("/a~1b", json!([1]))]), json!({"a/b": [1]})),
            (json!([add("/range", json!({"low": 0}))]), json!({"range": {"low": 0, "high": null}})),
            (json!([remove("/rate"), remove("/unset"), remove("/cooler/a")]), json!({"rate": null})),
            (
                json!([add("/heater/b", json!({"y": 2}))]),
                json!({"heater": {"__t": "c", "b": {"x": null, "y": 2}}}),
            ),
            (json!([remove("/heater/a")]), json!({"heater": {"__t": "c", "a": null}})),
            (json!([add("/cooler/a", json!(1))]), json!({"cooler": {"__t": "c", "a": 1}})),
            (json!([add("/new/a", json!(1))]), json!({"new": {"__t": "c", "a": 1}})),
            (
                json!([add("/heater", json!({"$metadata": {}, "a": 5}))]),
                json!({"heater": {"__t": "c", "a": 5, "b": null}}),
            ),
            (
                json!([remove("/heater"), add("/heater/c", json!(3))]),
                json!({"heater": {"__t": "c", "a": null, "b": null, "c": 3}}),
            ),
            (json!([]), json!({})),
        ] {
            assert_eq!(patch(&operations), Ok(expected), "{operations}");
        }
    }

    #[test]
    fn an_invalid_operation_is_named() {
        for (operation, code) in [
            (json!({"op": "move", "path": "/a", "from": "/b"}), ErrorCode::InvalidDigitalTwinPatch),
            (json!({"op": "add", "path": "/a"}), ErrorCode::InvalidDigitalTwinPatch),
            (add("/heater", json!({"a": 1})), ErrorCode::InvalidDigitalTwinPatch),
            (remove("rate"), ErrorCode::InvalidDigitalTwinPatchPath),
            (remove("/"), ErrorCode::InvalidDigitalTwinPatchPath),
            (remove("/$metadata/rate"), ErrorCode::InvalidDigitalTwinPatchPath),
            (remove("/heater/__t"), ErrorCode::InvalidDigitalTwinPatchPath),
            (remove("/heater/b/x"), ErrorCode::InvalidDigitalTwinPatchPath),
            (remove("/range/low"), ErrorCode::InvalidDigitalTwinPatchPath),
            (add("/serial/x", json!(1)), ErrorCode::InvalidDigitalTwinPatchPath),
        ] {
            let error = patch(&json!([remove("/rate"), operation])).unwrap_err();
            assert_eq!(error.code(), code, "{operation}");
            assert!(error.text.starts_with("operation 2: "), "{}", error.text);
        }
        assert_eq!(patch(&json!({})).unwrap_err().code(), ErrorCode::InvalidDigitalTwinJsonPatch);
    }
}
