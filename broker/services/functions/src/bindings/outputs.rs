//! Assigns the outputs of an invocation to their bindings.
//!
//! `fleetline_bindings::outputs` parses the outputs for the hub, and `outputs/external.rs` those for `blob`, `queue`,
//! `table`, `cosmosDB` and `eventGrid`. The outputs `http` and `$return` are the response.
//!
//! A value that can't be parsed fails the invocation, and none of its outputs is delivered.

mod external;

use std::collections::BTreeMap;

use bytes::Bytes;
use fleetline_bindings::InvalidOutput;
use fleetline_bindings::outputs::{EFFECTS_MAX, Effect, Reader, items};
use fleetline_values::parse_bool;
use fleetline_worker::{Binding, HttpMessage, InvocationResult, Value};

use crate::bindings::external_writes::Write;
use crate::config::expression::Scope;
use crate::config::spec::FunctionSpec;

/// Name of the output that carries state (`broker/services/wasm`).
pub(crate) const STATE: &str = "$state";
const RETURN: &str = "$return";

/// The outputs of an invocation.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Produced {
    pub(crate) effects: Vec<Effect>,
    /// The outputs for external services.
    pub(crate) writes: Vec<Write>,
    pub(crate) response: Option<HttpMessage>,
    /// Changes of the function's state; `None` in it removes a key.
    pub(crate) state: BTreeMap<String, Option<Bytes>>,
    /// The value of `$return` if no binding takes it: the result for a SignalR client.
    pub(crate) returned: Option<Value>,
}

/// Reads the outputs of an invocation.
pub(crate) fn produced(
    spec: &FunctionSpec,
    scope: &Scope,
    result: InvocationResult,
) -> Result<Produced, String> {
    let mut all = Produced::default();
    for (name, value) in result.outputs {
        if name == STATE {
            all.state = crate::bindings::keyed_state::changes(&value)?;
            continue;
        }
        // Outputs without a binding are dropped, as in the Azure Functions host.
        if let Some(binding) = spec.outputs().find(|binding| binding.name == name) {
            take(&mut all, spec, binding, scope, value)?;
        }
    }
    if let Some(value) = result.returned {
        match spec.outputs().find(|binding| binding.name == RETURN) {
            Some(binding) => take(&mut all, spec, binding, scope, value)?,
            // The answer to a request may come without a binding (Node).
            None => match value {
                Value::Http(message) => all.response = Some(*message),
                value => all.returned = Some(value),
            },
        }
    }
    Ok(all)
}

fn take(
    all: &mut Produced,
    spec: &FunctionSpec,
    binding: &Binding,
    scope: &Scope,
    value: Value,
) -> Result<(), String> {
    let failed = |reason: String| format!("output {} ({}): {reason}", binding.name, binding.kind);
    if binding.is("http") {
        all.response = Some(response(value));
        return Ok(());
    }
    if let Some(output) = spec.external.get(&binding.name) {
        let output = output.as_ref().map_err(|reason| failed(reason.clone()))?;
        let room = EFFECTS_MAX.saturating_sub(all.effects.len() + all.writes.len());
        all.writes.extend(external::writes(output, scope, value, room).map_err(&failed)?);
        return Ok(());
    }
    let reader = reader_of(binding, scope).map_err(&failed)?;
    let invalid = |error: InvalidOutput| failed(error.to_string());
    for item in items(value, binding.is("eventHub") || binding.is("mqtt")).map_err(&invalid)? {
        if all.effects.len() + all.writes.len() >= EFFECTS_MAX {
            return Err(invalid(InvalidOutput::TooMany(EFFECTS_MAX)));
        }
        all.effects.extend(reader.read(item).map_err(&invalid)?);
    }
    Ok(())
}

/// An HTTP response. Any other value becomes the body of a response.
pub(crate) fn response(value: Value) -> HttpMessage {
    match value {
        Value::Http(message) => *message,
        Value::Null => HttpMessage { status: Some(204), ..HttpMessage::default() },
        value => HttpMessage { body: Some(value), ..HttpMessage::default() },
    }
}

/// The reader for the elements of a binding.
fn reader_of(binding: &Binding, scope: &Scope) -> Result<Reader, String> {
    let expanded = |key: &str| -> Result<Option<String>, String> {
        let text = binding.text(key).filter(|text| !text.is_empty());
        text.map(|text| scope.expand(text).map_err(|error| error.to_string())).transpose()
    };
    if binding.is("signalR") {
        let hub = expanded("hubName")?.ok_or("the binding has no hubName")?;
        return Ok(Reader::SignalR { hub });
    }
    let device = expanded("deviceId")?;
    if binding.is("twin") {
        return Ok(Reader::Twin { device });
    }
    if binding.is("command") {
        return Ok(Reader::Command { device });
    }
    if binding.is("eventHub") {
        let partition_key = if device.is_some() { None } else { expanded("partitionKey")? };
        let hub = expanded("eventHubName")?.unwrap_or_default();
        // A record lists its event hubs with commas, so a message could add an event hub of its choice.
        let commas = |text: &str| text.matches(',').count();
        if commas(&hub) > commas(binding.text("eventHubName").unwrap_or_default()) {
            return Err(format!("a binding expression has put a comma into the event hub name {hub:?}"));
        }
        return Ok(Reader::EventHub { device, partition_key, hub });
    }
    if binding.is("mqtt") {
        let retain = expanded("retain")?.is_some_and(|text| parse_bool(&text) == Ok(true));
        return Ok(Reader::Mqtt { topic: expanded("topic")?, retain });
    }
    Err("outputs of this type are not supported".to_owned())
}

#[cfg(test)]
mod tests;
