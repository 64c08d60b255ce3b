//! Finds the invalid booleans in an app's configuration. They count as false and get a warning, so that a deployed app keeps running.

use std::collections::BTreeMap;
use std::sync::Arc;

use fleetline_values::parse_bool;
use serde_json::Value as Json;

use super::spec::FunctionSpec;
use crate::options::CORS_CREDENTIALS;

/// A warning for each invalid boolean.
pub(crate) fn warnings(
    functions: &[Arc<FunctionSpec>],
    settings: &BTreeMap<String, String>,
    host: &Json,
) -> Vec<String> {
    let mut warnings = Vec::new();
    let mut check = |name: &str, text: Option<&str>| {
        if let Some(Err(error)) = text.filter(|text| !text.is_empty()).map(parse_bool) {
            warnings.push(format!("{name} counts as false, because {error}"));
        }
    };
    check(CORS_CREDENTIALS, settings.get(CORS_CREDENTIALS).map(|text| text.trim().trim_matches(['"', '\''])));
    for name in ["enableForwardingHttpRequest", "enableProxyingHttpRequest"] {
        check(name, host["customHandler"][name].as_str());
    }
    for spec in functions {
        let disabled = format!("AzureWebJobs.{}.Disabled", spec.name);
        check(&disabled, settings.get(&disabled).map(String::as_str));
        for binding in spec.outputs().filter(|binding| binding.is("mqtt")) {
            // An expression has a value only during an invocation.
            check(
                &format!("retain of {}", spec.name),
                binding.text("retain").filter(|text| !text.contains('{')),
            );
        }
    }
    warnings
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_invalid_values_get_a_warning() {
        let settings = BTreeMap::from([(CORS_CREDENTIALS.to_owned(), "ture".to_owned())]);
        let host = json!({ "customHandler": { "enableForwardingHttpRequest": "yes" } });
        let expected = "CORS_SUPPORT_CREDENTIALS counts as false, because `ture` is not true or false";
        assert_eq!(warnings(&[], &settings, &host), [expected]);
    }
}
