//! Invocations for Microsoft's .NET worker, which has requirements that its capabilities don't state.

use std::collections::BTreeSet;

use super::to_worker::invocation_request;
use crate::capabilities::Capabilities;
use crate::model::{Invocation, Value};
use crate::rpc;

/// As [`invocation_request`], for the .NET worker.
#[must_use]
pub fn dotnet_invocation_request(
    mut invocation: Invocation,
    function_id: &str,
    capabilities: Capabilities,
) -> rpc::InvocationRequest {
    // The worker throws on `int` and `double`.
    for (_, value) in invocation.inputs.iter_mut().chain(&mut invocation.metadata) {
        match *value {
            Value::Int(number) => *value = Value::json(&number.into()),
            Value::Double(number) => *value = Value::json(&number.into()),
            _ => {}
        }
    }
    // A collection fills `string[]`, but leaves `List<string>` null.
    for (_, value) in &mut invocation.inputs {
        if let Value::TextList(list) = value {
            *value = Value::json(&std::mem::take(list).into());
        }
    }
    // It fills a method's parameters from the trigger metadata, including those of the route and the query.
    let http = invocation.inputs.iter().find_map(|(_, value)| match value {
        Value::Http(message) => Some(message),
        _ => None,
    });
    let text = |text: &str| rpc::TypedData { data: Some(rpc::typed_data::Data::String(text.to_owned())) };
    let entries = |pairs: &[(String, String)]| -> Vec<_> {
        pairs.iter().map(|(name, value)| (name.clone(), text(value))).collect()
    };
    let (route, mut query) =
        http.map(|http| (entries(&http.params), entries(&http.query))).unwrap_or_default();
    // A caller must not be able to supply the value of an input binding.
    query.retain(|(name, _)| !invocation.inputs.iter().any(|(input, _)| input.eq_ignore_ascii_case(name)));
    let capabilities = Capabilities { no_http_metadata: false, ..capabilities };
    let mut request = invocation_request(invocation, function_id, capabilities);
    // It throws on two names that differ only by case. The first name wins.
    let mut names = BTreeSet::new();
    let all = route.into_iter().chain(std::mem::take(&mut request.trigger_metadata)).chain(query);
    request.trigger_metadata = all.filter(|(name, _)| names.insert(name.to_uppercase())).collect();
    request.trace_context.get_or_insert_default();
    request
}
