//! Translates the hub actions that change something into the values of the functions' output bindings.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use fleetline_bindings::workflow_outputs::{OutputBinding, OutputOrigin, PlacedOutput, place_output};
use fleetline_expression::Value;
use fleetline_hub::cluster::Cluster;

use super::content;
use super::outcome::Failure;

/// An output binding with its value.
pub(super) enum Effect {
    Twin(Value),
    Command(Value),
    Events { stream: String, events: Value },
    Mqtt(Value),
    SignalR(Value),
}

impl Effect {
    /// The device whose twin or queue changes.
    pub(super) fn device(&self) -> Option<&str> {
        match self {
            Effect::Twin(value) | Effect::Command(value) => value["deviceId"].as_str(),
            Effect::Events { .. } | Effect::Mqtt(_) | Effect::SignalR(_) => None,
        }
    }

    /// Divides the effect into changes of the run's own partition and outputs for other places.
    pub(super) fn place(
        &self,
        cluster: &dyn Cluster,
        origin: OutputOrigin<'_>,
    ) -> Result<PlacedOutput, Failure> {
        let (binding, value) = match self {
            Effect::Twin(value) => (OutputBinding::Twin, value),
            Effect::Command(value) => (OutputBinding::Command, value),
            Effect::Events { stream, events } => (OutputBinding::Event { stream }, events),
            Effect::Mqtt(value) => (OutputBinding::Mqtt, value),
            Effect::SignalR(value) => {
                (OutputBinding::SignalR { hub: value["hubName"].as_str().unwrap_or_default() }, value)
            }
        };
        place_output(cluster, binding, value.to_json().into(), origin).map_err(Failure::invalid)
    }
}

/// Replaces the field `name` by its Base64 form, so that the binding never takes a user's object for an envelope. Adds
/// the content type of JSON and binary content.
pub(super) fn with_encoded(mut fields: Value, name: &str) -> Result<Value, Failure> {
    let encoded_name = format!("{name}Base64");
    let body = fields.remove(name).unwrap_or_default();
    if fields.get(&encoded_name).is_some() {
        return Ok(fields);
    }
    let (bytes, content_type) = content::encode(&body).map_err(Failure::invalid)?;
    fields.insert(encoded_name, BASE64.encode(bytes));
    if let Some(content_type) =
        content_type.filter(|_| body.as_str().is_none() && fields["contentType"].is_null())
    {
        fields.insert("contentType", content_type.trim_end_matches("; charset=utf-8"));
    }
    Ok(fields)
}
