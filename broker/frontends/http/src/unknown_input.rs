//! Refuses the query parameters and the bodies that a route of Fleetline's own API would ignore.
//!
//! The OpenAPI description says what each route takes. The check runs after authorization, just before the handler.
//!
//! Not here: Azure's APIs, which ignore what Azure ignores, and the fields inside a body (`fleetline_settings::unknown_fields`).

use std::sync::LazyLock;

use fleetline_access::route::{Auth, Query, Route};
use fleetline_hub::http::rest::{RestError, RestRequest};
use fleetline_settings::unknown_fields::{has_comment_prefix, shortened, suggestion};
use http::header;
use serde_json::Value;

/// OpenAPI operation objects by method and path.
pub(crate) static OPERATIONS: LazyLock<Value> = LazyLock::new(|| {
    serde_json::from_str(include_str!("openapi/operations.json"))
        .expect("invariant: the embedded file is JSON")
});

/// The starts of the paths of Fleetline's own API.
const OWN_PATHS: [&str; 6] =
    ["/hub/", "/routing/status", "/routing/endpoints/", "/routing/test", "/functions/", "/workflows"];
/// Clients send a body such as `{}` or `null` when they have nothing to say.
const EMPTY_BODY_BYTES_MAX: u64 = 4;

pub(crate) fn check(request: &RestRequest) -> Result<(), RestError> {
    let length = request.header(header::CONTENT_LENGTH.as_str()).and_then(|text| text.parse().ok());
    check_parts(request.route(), &request.query, length.unwrap_or(0)).map_err(RestError::invalid)
}

fn check_parts(route: &Route, query: &Query, body_bytes: u64) -> Result<(), String> {
    if !matches!(route.auth, Auth::Action(_)) || !OWN_PATHS.iter().any(|start| route.path.starts_with(start))
    {
        return Ok(());
    }
    let Some(operation) = OPERATIONS.get(format!("{} {}", route.method, route.documented_path())) else {
        return Ok(());
    };
    if body_bytes > EMPTY_BODY_BYTES_MAX && operation.get("requestBody").is_none() {
        return Err(format!("{} {} takes no body", route.method, route.documented_path()));
    }
    let parameters = operation["parameters"].as_array().into_iter().flatten();
    let parameters: Vec<&Value> = parameters.filter(|found| found["in"] == "query").collect();
    let known: Vec<&str> = parameters.iter().filter_map(|found| found["name"].as_str()).collect();
    let given = query.to_pairs();
    let single = parameters.iter().filter(|found| found["schema"]["type"] != "array");
    for name in single.filter_map(|found| found["name"].as_str()) {
        if given.iter().filter(|(other, _)| other.eq_ignore_ascii_case(name)).count() > 1 {
            return Err(format!("the parameter {name:?} takes one value, but is given more than once"));
        }
    }
    // Azure's tools add a version and options such as `$expand`, and a query string can have empty parts.
    let is_known = |name: &str| {
        has_comment_prefix(name)
            || known.iter().chain(&["api-version", ""]).any(|known| known.eq_ignore_ascii_case(name))
    };
    match given.into_iter().find(|(name, _)| !is_known(name)) {
        Some((name, _)) => Err(format!(
            "the parameter {:?} is unknown: {}",
            shortened(&name),
            suggestion("parameter", &name, &known)
        )),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use fleetline_access::Action;

    use super::*;

    #[test]
    fn only_the_own_api_refuses_input_that_it_would_ignore() {
        for (pattern, query, body_bytes, expected) in [
            ("GET /hub/alarms", "DeviceId=d&&api-version=2021-04-12&_=17", 0, ""),
            (
                "GET /hub/alarms",
                "deviceIds=d",
                0,
                "the parameter \"deviceIds\" is unknown: do you mean deviceId?",
            ),
            ("DELETE /hub/consumer-groups/{group}", "steam=a", 0, "do you mean stream?"),
            ("DELETE /hub/streams/{stream}", "dryRun", 0, "there are no parameters"),
            ("POST /hub/routing/endpoints/{name}/discard", "", 20, "takes no body"),
            ("POST /hub/routing/endpoints/{name}/discard", "", 2, ""),
            ("POST /routing/test", "", 20, ""),
            ("GET /workflows/{app}/{workflow}/runs/{run}", "$expand=properties/actions", 0, ""),
            ("GET /hub/alarms", "deviceId=a&DeviceId=b", 0, "is given more than once"),
            ("GET /hub/mqtt/history", "field=a&field=b", 0, ""),
            ("GET /devices", "top=1&top=2", 0, ""),
            ("GET /devices", "colour=1", 20, ""),
            ("POST /routing/routes/$testall", "colour=1", 20, ""),
        ] {
            let route = Route::new(pattern, Action::ReadRoutes, "");
            let error = check_parts(&route, &Query::parse(query), body_bytes).err().unwrap_or_default();
            assert!(
                error.ends_with(expected) && error.is_empty() == expected.is_empty(),
                "{pattern}?{query}: {error}"
            );
        }
    }
}
