//! Deferred bindings: inputs that a worker turns into a type of an Azure SDK, such as `EventData`.
//!
//! Such an input is bytes, or a list of bytes. An entry in the invocation's metadata names its format. That entry is
//! not sent: `convert` replaces both with `ModelBindingData`.

use bytes::Bytes;

use crate::model::{Binding, Value};
use crate::rpc::{self, typed_data::Data};

/// Precedes the binding's name in the metadata entry.
const PREFIX: &str = "$deferred:";

/// The entry of [`crate::Invocation::metadata`] that marks the input `binding` as deferred. `source` selects the
/// worker's converter, for example `AzureEventHubsEventData`.
#[must_use]
pub fn deferred(binding: &str, source: &str, content_type: &str) -> (String, Value) {
    (format!("{PREFIX}{binding}"), Value::TextList(vec![source.to_owned(), content_type.to_owned()]))
}

impl Binding {
    /// Whether the function's parameter accepts a [`deferred`] input.
    #[must_use]
    pub fn supports_deferred(&self) -> bool {
        let properties = self.property("properties").and_then(|properties| properties.as_object());
        properties.into_iter().flatten().any(|(name, value)| {
            let is_true = value.as_str().is_some_and(|text| fleetline_values::parse_bool(text) == Ok(true));
            name.eq_ignore_ascii_case("supportsDeferredBinding") && value.as_bool().unwrap_or(is_true)
        })
    }
}

/// The formats of an invocation's deferred inputs.
pub(crate) struct Formats(Vec<(String, Value)>);

impl Formats {
    /// Removes the entries that [`deferred`] has made from `metadata`.
    pub(crate) fn take(metadata: &mut Vec<(String, Value)>) -> Self {
        Self(metadata.extract_if(.., |(name, _)| name.starts_with(PREFIX)).collect())
    }

    /// The input as `ModelBindingData`, if it is deferred.
    pub(crate) fn wrap(&self, binding: &str, value: &Value) -> Option<rpc::TypedData> {
        let (_, format) = self.0.iter().find(|(name, _)| name.strip_prefix(PREFIX) == Some(binding))?;
        let Value::TextList(format) = format else { return None };
        let [source, content_type] = format.as_slice() else { return None };
        let one = |content: &Bytes| rpc::ModelBindingData {
            version: "1.0".to_owned(),
            source: source.clone(),
            content_type: content_type.clone(),
            content: content.clone(),
        };
        let data = match value {
            Value::Bytes(content) => Data::ModelBindingData(one(content)),
            Value::BytesList(list) => Data::CollectionModelBindingData(rpc::CollectionModelBindingData {
                model_binding_data: list.iter().map(one).collect(),
            }),
            _ => return None,
        };
        Some(rpc::TypedData { data: Some(data) })
    }
}
