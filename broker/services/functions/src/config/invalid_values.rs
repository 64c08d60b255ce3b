//! Finds the values in an app's configuration that the hub can't apply as they are written.
//!
//! `deploy/loading.rs` refuses a change that adds such a value. A stored version that has one keeps running with the default or
//! the limit, and [`issue`] names the value.

use std::borrow::Borrow;
use std::collections::BTreeMap;

use fleetline_runtime::health::{self, Finding};
use fleetline_values::parse_bool;
use fleetline_worker::RetryStrategy;
use fleetline_workers::MOST_PROCESSES;
use serde_json::Value as Json;

use super::host_json::HostJson;
use super::retry::WAIT_MAX;
use super::spec::FunctionSpec;
use crate::options::{CONCURRENCY, CORS_CREDENTIALS, FunctionsOptions, WORKER_PLACES};

/// Describes each invalid value of `host.json`, the app settings and the functions.
pub(crate) fn find(
    functions: &[impl Borrow<FunctionSpec>],
    settings: &BTreeMap<String, String>,
    host: &Json,
    options: &FunctionsOptions,
) -> Vec<String> {
    let mut found = HostJson::read(host, options).invalid;
    for (name, text) in settings.iter().filter(|(_, text)| !text.is_empty()) {
        let max = match name.to_ascii_uppercase().split("__").next() {
            Some(CONCURRENCY) => WORKER_PLACES,
            _ if name == "FUNCTIONS_WORKER_PROCESS_COUNT" => MOST_PROCESSES,
            _ => continue,
        };
        if !text.trim().parse::<usize>().is_ok_and(|number| (1..=max).contains(&number)) {
            found.push(format!("the setting {name} is {text:?}, but must be a whole number from 1 to {max}"));
        }
    }
    let setting = |name: &str| settings.get(name).map(String::as_str);
    let credentials = setting(CORS_CREDENTIALS).map(|text| text.trim().trim_matches(['"', '\'']));
    found.extend(boolean(CORS_CREDENTIALS, credentials));
    for name in ["enableForwardingHttpRequest", "enableProxyingHttpRequest"] {
        found.extend(boolean(name, host["customHandler"][name].as_str()));
    }
    for spec in functions {
        let spec: &FunctionSpec = spec.borrow();
        let disabled = format!("AzureWebJobs.{}.Disabled", spec.name);
        found.extend(boolean(&disabled, setting(&disabled)));
        for binding in spec.outputs().filter(|binding| binding.is("mqtt")) {
            // An expression has a value only during an invocation.
            let retain = binding.text("retain").filter(|text| !text.contains('{'));
            found.extend(boolean(&format!("retain of {}", spec.name), retain));
        }
        let longest = spec.metadata.retry.map(|policy| match policy.strategy {
            RetryStrategy::Fixed { delay } => delay,
            RetryStrategy::Exponential { max, .. } => max,
        });
        if let Some(longest) = longest.filter(|longest| *longest > WAIT_MAX) {
            found.push(format!(
                "the retry policy of {} waits up to {} seconds, but the limit is {}",
                spec.name,
                longest.as_secs(),
                WAIT_MAX.as_secs()
            ));
        }
    }
    found
}

fn boolean(name: &str, text: Option<&str>) -> Option<String> {
    let error = parse_bool(text.filter(|text| !text.is_empty())?).err()?;
    Some(format!("{name}: {error}"))
}

/// The health issue of a running app with these invalid values.
pub(crate) fn issue(app: &str, invalid: &[String]) -> Option<Finding> {
    (!invalid.is_empty()).then(|| {
        let what = format!(
            "app {app} runs with defaults or limits in place of these values: {}",
            invalid.join("; ")
        );
        health::issue("function-value-invalid", app, what, "correct the values, and deploy the app")
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn invalid_settings_are_named() {
        let host = json!({ "customHandler": { "enableForwardingHttpRequest": "yes" } });
        for (name, valid, invalid) in [
            (CORS_CREDENTIALS, "'true'", "ture"),
            (CONCURRENCY, "256", "257"),
            ("fleetline_max_concurrency__f", " 1", "many"),
            ("FUNCTIONS_WORKER_PROCESS_COUNT", "10", "0"),
        ] {
            let found = |text: &str| {
                let (settings, none) =
                    (BTreeMap::from([(name.to_owned(), text.to_owned())]), Vec::<FunctionSpec>::new());
                find(&none, &settings, &host, &FunctionsOptions::new("/tmp")).concat()
            };
            assert_eq!(found(valid), "");
            assert!(found(invalid).contains(name) && found(invalid).contains(invalid), "{name}");
        }
    }
}
