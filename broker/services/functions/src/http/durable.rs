//! Authorizes requests to `…/runtime/webhooks/durabletask`, and passes them to the management API of Durable Functions.
//!
//! As in Azure, that API has a key of its own, because the URLs that an app returns to its callers contain the key.

use std::sync::Arc;

use fleetline_hub::http::mount::Body;
use http::Response;
use hyper::body::Incoming;

use super::reply::{Refusal, full};
use super::trigger::enter_http;
use super::{WebRequest, read};
use crate::app::App;
use crate::durable::{DURABLE_VALUE_BYTES_MAX, DurableRequest};

/// The rest of a path of the management API; `None` for any other path of an app.
pub(super) fn route(path: &[String]) -> Option<&[String]> {
    let (prefix, rest) = path.split_at_checked(3)?;
    let mut pairs = prefix.iter().zip(["runtime", "webhooks", "durabletask"]);
    pairs.all(|(found, wanted)| found.eq_ignore_ascii_case(wanted)).then_some(rest)
}

pub(super) async fn manage_instances(
    app: &Arc<App>,
    path: &[String],
    request: WebRequest,
    body: Incoming,
) -> Result<Response<Body>, Refusal> {
    let is_allowed = {
        let keys = app.keys.read();
        request.has_key([&keys.master, &keys.durable].into_iter())
    };
    if !is_allowed {
        return Err(Refusal::unauthorized());
    }
    let api = app.core.durable.api();
    let api = api.ok_or_else(|| Refusal::unavailable("this node doesn't run Durable Functions"))?;
    let outstanding = enter_http(app)?;
    let timeout = app.core.options.http_body_timeout;
    let body = read(body, DURABLE_VALUE_BYTES_MAX, timeout, Some(&outstanding)).await?;
    let origin = Some(request.origin());
    let WebRequest { method, query, headers, .. } = request;
    let request =
        DurableRequest { app: app.name.clone(), origin, method, path: path.to_vec(), query, headers, body };
    Ok(api.answer(request).await.map(full))
}
