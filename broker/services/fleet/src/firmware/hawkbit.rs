//! hawkBit's Direct Device Integration API, for SWUpdate, RAUC, Zephyr and other ready-made update clients.
//!
//! The routes are views of the twin. An action is the offer in `desired.update`, its ID is the offer's ID, and feedback
//! becomes `reported.update`. The tenant in the path is ignored.
//!
//! Invariants: a poll writes nothing. Every accepted request gets status 200, because some clients take no other.
//!
//! Not here: confirmations, reading `installedBase`, CBOR, and hawkBit's management API.

mod login;
mod messages;
mod polling;

use std::borrow::Cow;
use std::sync::Arc;

use bytes::Bytes;
use data_encoding::HEXLOWER;
use fleetline_access::route::Route;
use fleetline_devices::{DeviceView, Op, Report};
use fleetline_hub::devices::hub::DeviceHub;
use fleetline_hub::http::mount::{Body, HttpMount};
use fleetline_hub::http::reply::{self, JSON};
use fleetline_hub::http::reserved_paths::is_hub_path;
use fleetline_hub::http::rest::{Endpoint, RestApi, RestError, RestRequest, RestResult};
use fleetline_runtime::{Service, scheme};
use fleetline_twins::{DocumentLimits, parse_patch};
use fleetline_types::percent;
use http::{Method, Request, Response, StatusCode, header};
use hyper::body::Incoming;
use ring::digest::{SHA256, digest};
use serde_json::{Value, json};

use self::messages::{ConfigData, Feedback, InstalledBase};
use self::polling::{Activity, PollInterval};
use super::assignments::{STARTED, loses_offer, state_in};
use super::context::{Context, with_id};
use super::downloads;
use super::stored_forms::{Rollout, Status};
use super::twin::{Reported, Twin};

const CREDENTIAL: &str = "a hawkBit token or the device's certificate";
const BODY_BYTES_MAX: usize = 256 << 10;

/// Claims hawkBit's paths, whose first segment can be any word.
pub(super) struct Ddi {
    context: Arc<Context>,
    interval: PollInterval,
}

impl Ddi {
    pub(super) fn new(context: Arc<Context>) -> Ddi {
        Ddi { context, interval: PollInterval::default() }
    }
}

impl Service for Ddi {
    fn http_routes(self: Arc<Self>) -> Option<Arc<dyn HttpMount>> {
        Some(self)
    }
}

const fn route(pattern: &'static str, summary: &'static str) -> Route {
    Route::checked_by_handler(pattern, CREDENTIAL, summary)
}

impl RestApi for Ddi {
    const KIND: &'static str = "hawkbit";
    const PREFIX: &'static str = "/";
    const ERROR_FIELD: &'static str = "message";
    const SERVES_DEVICES: bool = true;
    const ROUTES: &'static [Endpoint<Self>] = &[
        Endpoint(
            route("GET /{tenant}/controller/v1/{device}", "hawkBit: poll for actions"),
            |api, request| Box::pin(api.poll(request)),
        ),
        Endpoint(
            route("PUT /{tenant}/controller/v1/{device}/configData", "hawkBit: send the device's attributes"),
            |api, request| Box::pin(api.config_data(request)),
        ),
        Endpoint(
            route(
                "PUT /{tenant}/controller/v1/{device}/installedBase",
                "hawkBit: state the installed version",
            ),
            |api, request| Box::pin(api.installed_base(request)),
        ),
        Endpoint(
            route("GET /{tenant}/controller/v1/{device}/deploymentBase/{id}", "hawkBit: get a deployment"),
            |api, request| Box::pin(api.deployment(request)),
        ),
        Endpoint(
            route(
                "POST /{tenant}/controller/v1/{device}/deploymentBase/{id}/feedback",
                "hawkBit: report on a deployment",
            ),
            |api, request| Box::pin(api.deployment_feedback(request)),
        ),
        Endpoint(
            route("GET /{tenant}/controller/v1/{device}/cancelAction/{id}", "hawkBit: get a cancellation"),
            |api, request| Box::pin(api.cancellation(request)),
        ),
        Endpoint(
            route(
                "POST /{tenant}/controller/v1/{device}/cancelAction/{id}/feedback",
                "hawkBit: report on a cancellation",
            ),
            |api, request| Box::pin(api.cancellation_feedback(request)),
        ),
        Endpoint(
            route(
                "GET /{tenant}/controller/v1/{device}/softwaremodules/{id}/artifacts/{file}",
                "hawkBit: download a file",
            ),
            |api, request| Box::pin(api.artifact(request)),
        ),
        Endpoint(
            route(
                "HEAD /{tenant}/controller/v1/{device}/softwaremodules/{id}/artifacts/{file}",
                "hawkBit: get a file's size",
            ),
            |api, request| Box::pin(api.artifact(request)),
        ),
    ];

    fn routed_path<'a>(_: &Method, path: &'a str) -> Option<Cow<'a, str>> {
        let (tenant, rest) = path.trim_start_matches('/').split_once('/')?;
        // Function apps and SignalR have their paths below `api`.
        (rest.starts_with("controller/v1/") && !tenant.eq_ignore_ascii_case("api") && !is_hub_path(tenant))
            .then_some(Cow::Borrowed(path))
    }

    fn rewrite(request: &mut Request<Incoming>) {
        scheme::record(request);
    }

    fn device_hub(&self) -> Arc<dyn DeviceHub> {
        self.context.fleet.devices.clone()
    }
}

impl Ddi {
    async fn poll(self: Arc<Self>, request: RestRequest) -> RestResult {
        let view = login::authenticate(&self.context, &request).await?;
        let twin = Twin::decode(&view)?;
        let offered = match twin.offered_id() {
            Some(id) => self.context.rollout(id).await?.map(|rollout| (rollout, id)),
            None => None,
        };
        let base = base_url(&request)?;
        let link = |path: String| json!({ "href": format!("{base}/{path}") });
        let mut links = json!({});
        let mut activity = Activity::Busy;
        if let Some((_, id)) = offered.filter(|(rollout, id)| self.is_open(rollout, *id, &twin)) {
            links["deploymentBase"] = link(format!("deploymentBase/{id}"));
            if twin.report_for(id).is_none() {
                activity = Activity::Starting;
            }
        } else if let Some(id) = messages::id_to_cancel(&twin, self.context.fleet.now_ms()) {
            links["cancelAction"] = link(format!("cancelAction/{id}"));
        } else {
            activity = Activity::Idle;
        }
        if messages::wants_attributes(&twin, self.context.fleet.now_ms()) {
            links["configData"] = link("configData".to_owned());
        }
        let sleep = self.interval.count_poll(activity);
        Ok(cached(&request, &json!({ "config": { "polling": { "sleep": sleep } }, "_links": links })))
    }

    /// Whether the device should work on the offer that it has.
    fn is_open(&self, rollout: &Rollout, id: u32, twin: &Twin<'_>) -> bool {
        match twin.report_for(id) {
            None => rollout.status_in(self.context.fleet.era()) == Status::Running,
            // The offer is still in the twin for a moment after a stop or a cancellation. The assignment follows the report.
            Some(Reported::Started) => !loses_offer(rollout, state_in(rollout, twin).max(STARTED)),
            Some(Reported::Done | Reported::Failed) => false,
        }
    }

    async fn deployment(self: Arc<Self>, request: RestRequest) -> RestResult {
        let view = login::authenticate(&self.context, &request).await?;
        let twin = Twin::decode(&view)?;
        let id = offered_id(&request, &twin)?;
        let has_started = twin.report_for(id).is_some();
        let rollout = if has_started {
            self.context.rollout(id).await?
        } else {
            // The current catalog, so that no device starts after a stop has been confirmed.
            with_id(&*self.context.rollouts.read().await?, id)
                .filter(|rollout| self.is_open(rollout, id, &twin))
        };
        let deployment = messages::deployment(&*rollout.ok_or_else(no_action)?, id, &base_url(&request)?);
        if !has_started {
            self.report(&view, &messages::started(id)).await?;
        }
        Ok(cached(&request, &deployment))
    }

    /// Feedback for a closed or replaced action is accepted and ignored, because SWUpdate repeats refused feedback forever.
    async fn deployment_feedback(self: Arc<Self>, mut request: RestRequest) -> RestResult {
        let (view, body) = self.device_and_body(&mut request).await?;
        let feedback = Feedback::parse(&body)?;
        let twin = Twin::decode(&view)?;
        let id = action_id(&request)?;
        let patch = match twin.report_for(id) {
            Some(Reported::Started) => feedback.closing(id),
            None if twin.offered_id() == Some(id) => {
                feedback.closing(id).or_else(|| Some(messages::started(id)))
            }
            _ => None,
        };
        if let Some(patch) = patch {
            self.report(&view, &patch).await?;
        }
        Ok(accepted())
    }

    async fn cancellation(self: Arc<Self>, request: RestRequest) -> RestResult {
        let view = login::authenticate(&self.context, &request).await?;
        let id = action_id(&request)?;
        if messages::id_to_cancel(&Twin::decode(&view)?, self.context.fleet.now_ms()) != Some(id) {
            return Err(no_action());
        }
        Ok(cached(&request, &json!({ "id": id.to_string(), "cancelAction": { "stopId": id.to_string() } })))
    }

    async fn cancellation_feedback(self: Arc<Self>, mut request: RestRequest) -> RestResult {
        let (view, body) = self.device_and_body(&mut request).await?;
        let feedback = Feedback::parse(&body)?;
        let id = action_id(&request)?;
        if messages::id_to_cancel(&Twin::decode(&view)?, self.context.fleet.now_ms()) == Some(id)
            && let Some(patch) = feedback.answer_to_cancellation()
        {
            self.report(&view, &patch).await?;
        }
        Ok(accepted())
    }

    async fn config_data(self: Arc<Self>, mut request: RestRequest) -> RestResult {
        let (view, body) = self.device_and_body(&mut request).await?;
        let data = ConfigData::parse(&body)?;
        if let Some(patch) = data.patch(&Twin::decode(&view)?, self.context.fleet.now_ms()) {
            self.report(&view, &patch).await?;
        }
        Ok(accepted())
    }

    async fn installed_base(self: Arc<Self>, mut request: RestRequest) -> RestResult {
        let (view, body) = self.device_and_body(&mut request).await?;
        if let Some(patch) = InstalledBase::parse(&body)?.patch(&Twin::decode(&view)?) {
            self.report(&view, &patch).await?;
        }
        Ok(accepted())
    }

    async fn artifact(self: Arc<Self>, request: RestRequest) -> RestResult {
        let view = login::authenticate(&self.context, &request).await?;
        let id = offered_id(&request, &Twin::decode(&view)?)?;
        let rollout = self.context.rollout(id).await?;
        let rollout = rollout.filter(|rollout| rollout.update.file_name == request.params.get("file"));
        downloads::send(&self.context, &rollout.ok_or_else(no_action)?.update, &request).await
    }

    /// Authenticates the device before its body is read, and again afterwards, because its credential can be revoked meanwhile.
    async fn device_and_body(&self, request: &mut RestRequest) -> Result<(DeviceView, Bytes), RestError> {
        login::authenticate(&self.context, request).await?;
        let body = request.read_body(BODY_BYTES_MAX).await?;
        Ok((login::verify(&self.context, request).await?, body))
    }

    /// Changes the reported properties, unless the device's credentials have changed since they were checked.
    async fn report(&self, view: &DeviceView, patch: &Value) -> Result<(), RestError> {
        let patch = patch.to_string();
        parse_patch(patch.as_bytes(), &DocumentLimits::REPORTED)
            .map_err(|error| RestError::invalid(format!("the twin can't hold this: {error}")))?;
        let fleet = &self.context.fleet;
        let key = view.device.key.clone();
        let partition = fleet.partition_of(&key.device);
        let report = Report { key, auth_version: Some(view.device.auth_version), patch: patch.into() };
        fleet.devices.change(partition, Op::Report(report)).await?;
        Ok(())
    }
}

/// The device's URL, with the scheme, host, port and tenant that it has used.
fn base_url(request: &RestRequest) -> Result<String, RestError> {
    let host = request.headers.get(header::HOST).and_then(|host| host.to_str().ok());
    let host = host.ok_or_else(|| RestError::invalid("the request has no Host header"))?;
    let mut url = format!("{}://{host}/", scheme::recorded(&request.headers));
    let tenant = request.params.get("tenant");
    // Zephyr's client before 2024 polls `/default/`, and accepts only download links with `/DEFAULT/`.
    percent::encode_into(&mut url, if tenant.eq_ignore_ascii_case("default") { "DEFAULT" } else { tenant });
    url.push_str("/controller/v1/");
    percent::encode_into(&mut url, request.params.get("device"));
    Ok(url)
}

fn action_id(request: &RestRequest) -> Result<u32, RestError> {
    request.params.get("id").parse().map_err(|_| no_action())
}

/// The ID in the path, if the twin has that offer.
fn offered_id(request: &RestRequest, twin: &Twin<'_>) -> Result<u32, RestError> {
    let id = action_id(request)?;
    twin.offered_id().filter(|offered| *offered == id).ok_or_else(no_action)
}

fn no_action() -> RestError {
    RestError::not_found("the device has no such action")
}

/// A JSON response with an ETag, or status 304 if the client has it already.
fn cached(request: &RestRequest, value: &Value) -> Response<Body> {
    let text = value.to_string();
    let etag = format!("\"{}\"", HEXLOWER.encode(&digest(&SHA256, text.as_bytes()).as_ref()[..8]));
    let known = request.headers.get(header::IF_NONE_MATCH).and_then(|tags| tags.to_str().ok());
    let mut response = if known.is_some_and(|tags| tags.contains(&etag)) {
        reply::empty(StatusCode::NOT_MODIFIED)
    } else {
        reply::text(StatusCode::OK, JSON, text)
    };
    reply::put(&mut response, "etag", &etag);
    response
}

fn accepted() -> Response<Body> {
    reply::empty(StatusCode::OK)
}
