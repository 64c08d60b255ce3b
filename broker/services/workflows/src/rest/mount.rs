//! Serves the API in both of its path forms. A path of Azure Resource Manager is rewritten before it is routed, so both forms
//! have the same permissions and audit entries. The resource group is the app, and the subscription is ignored.

use std::borrow::Cow;

use fleetline_types::confirmation::{DISCARD, HEADER};
use http::{HeaderValue, Method, Request};

pub(super) fn routed_path<'a>(method: &Method, path: &'a str) -> Option<Cow<'a, str>> {
    // Event Hubs senders post to this path if their stream is named `workflows`.
    if method == Method::POST && path == "/workflows/messages" {
        return None;
    }
    Some(short_path(path).map_or(Cow::Borrowed(path), Cow::Owned))
}

/// Azure's clients can't confirm a change that discards data, so their requests count as confirmed.
pub(super) fn rewrite<B>(request: &mut Request<B>) {
    if let Some(path) = short_path(request.uri().path())
        && let Ok(short) = format!("{path}?{}", request.uri().query().unwrap_or_default()).parse()
    {
        *request.uri_mut() = short;
        request.headers_mut().insert(HEADER, HeaderValue::from_static(DISCARD));
    }
}

/// The equivalent of a path of Azure Resource Manager below `/workflows`.
fn short_path(path: &str) -> Option<String> {
    const PROVIDER: &str = "providers/Microsoft.Logic/workflows";
    let (_subscription, rest) = after(path, "/subscriptions/")?.split_once('/')?;
    if rest.eq_ignore_ascii_case(PROVIDER) {
        return Some("/workflows".to_owned());
    }
    let (app, rest) = after(rest, "resourceGroups/")?.split_once('/')?;
    // The collection has no trailing slash, so that a request with an empty workflow name can't delete the app.
    let rest =
        after(rest, PROVIDER).filter(|rest| rest.is_empty() || (rest.starts_with('/') && rest.len() > 1))?;
    Some(format!("/workflows/{app}{rest}"))
}

fn after<'a>(text: &'a str, prefix: &str) -> Option<&'a str> {
    let (start, rest) = text.split_at_checked(prefix.len())?;
    start.eq_ignore_ascii_case(prefix).then_some(rest)
}

#[cfg(test)]
mod tests {
    use fleetline_runtime::discards::Consent;

    use super::*;

    #[test]
    fn a_stream_named_workflows_keeps_its_path() {
        assert_eq!(routed_path(&Method::POST, "/workflows/messages"), None);
        assert!(routed_path(&Method::GET, "/workflows/messages").is_some());
    }

    #[test]
    fn only_requests_of_azures_clients_count_as_confirmed() {
        let of_azure = "/subscriptions/s/resourceGroups/g/providers/Microsoft.Logic/workflows/w";
        for (path, expected) in [(of_azure, Consent::Given), ("/workflows/g/w", Consent::Missing)] {
            let mut request = Request::delete(path).body(()).unwrap();
            rewrite(&mut request);
            assert_eq!((request.uri().path(), Consent::of(request.headers())), ("/workflows/g/w", expected));
        }
    }

    #[test]
    fn resource_manager_paths() {
        for (path, expected) in [
            ("providers/Microsoft.Logic/workflows", Some("/workflows")),
            ("resourcegroups/g/providers/microsoft.logic/workflows", Some("/workflows/g")),
            (
                "resourceGroups/g/providers/Microsoft.Logic/workflows/a%2Fb/runs",
                Some("/workflows/g/a%2Fb/runs"),
            ),
            ("resourceGroups/g/providers/Microsoft.Logic/workflows/", None),
            ("resourceGroups/g/providers/Microsoft.Logic/workflowsx", None),
            ("resourceGroups/g/providers/Microsoft.Devices/IotHubs/hub", None),
        ] {
            assert_eq!(short_path(&format!("/subscriptions/s/{path}")).as_deref(), expected, "{path}");
        }
    }
}
