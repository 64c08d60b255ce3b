//! Serves the API in both of its path forms. A path of Azure Resource Manager is rewritten before it is routed, so both forms
//! have the same permissions and audit entries. The resource group is the app, and the subscription is ignored.

use std::sync::Arc;

use fleetline_access::route::Route;
use fleetline_hub::http::mount::{Body, HttpMount, PeerInfo};
use futures::future::BoxFuture;
use http::{Method, Request, Response};
use hyper::body::Incoming;

use super::api::Api;

pub(crate) struct Mount(pub(crate) Arc<Api>);

impl HttpMount for Mount {
    fn kind(&self) -> &'static str {
        self.0.kind()
    }

    fn claims(&self, method: &Method, path: &str) -> bool {
        let is_claimed = self.0.claims(method, short_path(path).as_deref().unwrap_or(path));
        // Event Hubs senders post to this path if their stream is named `workflows`.
        is_claimed && !(method == Method::POST && path == "/workflows/messages")
    }

    fn routes(&self) -> Vec<&'static Route> {
        self.0.routes()
    }

    fn answer(
        self: Arc<Self>,
        mut request: Request<Incoming>,
        peer: PeerInfo,
    ) -> BoxFuture<'static, Response<Body>> {
        if let Some(path) = short_path(request.uri().path())
            && let Ok(uri) = format!("{path}?{}", request.uri().query().unwrap_or_default()).parse()
        {
            *request.uri_mut() = uri;
        }
        self.0.clone().answer(request, peer)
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
    use super::*;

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
