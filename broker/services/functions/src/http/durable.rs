//! Authorizes requests to `…/runtime/webhooks/durabletask`, and passes them to the management API of Durable Functions.
//!
//! As in Azure, that API has a key of its own, because the URLs that an app returns to its callers contain the key.

use std::sync::Arc;

use fleetline_hub::http::mount::Body;
use fleetline_hub::http::reply::full;
use fleetline_hub::http::rest::{RestError, RestRequest};
use http::Response;

use super::trigger::enter_http;
use super::{buffer_body, has_key, origin};
use crate::app::App;
use crate::durable::{DURABLE_VALUE_BYTES_MAX, DurableRequest};

/// The rest of a path of the management API; `None` for any other path of an app.
pub(super) fn route(path: &[String]) -> Option<&[String]> {
    let (prefix, rest) = path.split_at_checked(3)?;
    let mut pairs = prefix.iter().zip(["runtime", "webhooks", "durabletask"]);
    pairs.all(|(found, wanted)| found.eq_ignore_ascii_case(wanted)).then_some(rest)
}

fn check_key(app: &App, request: &RestRequest) -> Result<(), RestError> {
    let keys = app.keys.read();
    let is_allowed = has_key(request, [&keys.master, &keys.durable].into_iter());
    if is_allowed { Ok(()) } else { Err(RestError::unauthorized()) }
}

pub(super) async fn manage_instances(
    app: &Arc<App>,
    path: &[String],
    mut request: RestRequest,
) -> Result<Response<Body>, RestError> {
    check_key(app, &request)?;
    let api = app.core.durable.api();
    let api = api.ok_or_else(|| RestError::unavailable("this node doesn't run Durable Functions"))?;
    let outstanding = enter_http(app, "")?;
    buffer_body(app, &mut request, DURABLE_VALUE_BYTES_MAX, Some(&outstanding)).await?;
    check_key(app, &request)?;
    let request = DurableRequest {
        app: app.name.clone(),
        origin: Some(origin(&request)),
        body: request.buffered_body().clone(),
        method: request.method,
        path: path.to_vec(),
        query: request.query.to_pairs(),
        headers: request.headers,
    };
    Ok(api.answer(request).await.map(full))
}
