//! The HTTP routes of the service, and the handlers of the service API.
//!
//! Callers of the service API use the hub's own policies and OIDC roles. Every `api-version` is accepted.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use fleetline_access::route::Route;
use fleetline_access::{Action, Principal, Resource, audit};
use fleetline_dps::enrollment::{AllocationPolicy, BulkMode, BulkOperation, Enrollment, InitialTwin};
use fleetline_dps::names::{check_id, is_generated_scope};
use fleetline_dps::{DpsCode, DpsError};
use fleetline_hub::devices::hub::DeviceHub;
use fleetline_hub::http::mount::{Body, HttpMount, PeerInfo};
use fleetline_hub::http::reply::{self, JSON};
use fleetline_hub::http::reserved_paths::is_hub_path;
use fleetline_hub::http::rest::{Endpoint, RestApi, RestRequest, json_response};
use fleetline_hub::provisioning::Registrar;
use fleetline_iothub::model::{IfMatch, from_object, json_text, parse_if_match};
use fleetline_settings::definitions::provisioning::PROVISIONING;
use futures::future::BoxFuture;
use http::{Method, Request, Response, StatusCode, header};
use hyper::body::Incoming;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::allocation::conflict;
use crate::allocation::steps::{self, STEP_BYTES_MAX, Step};
use crate::documents::{ENROLLMENTS, RECORDS, Record};
use crate::enrollments::Kind::{self, Group, Individual};
use crate::enrollments::{Precondition, check_etag};
use crate::errors::{Failure, dps_error};
use crate::listing::{CONTINUATION, Page, check_query};
use crate::secrets::{hide_tpm_keys, shown};
use crate::{Provisioning, device_api};

/// The maximum size of a request to the service API.
const BODY_BYTES_MAX: usize = 1 << 20;
/// The first path segments of the service API.
const COLLECTIONS: [&str; 3] = ["enrollments", "enrollmentGroups", "registrations"];
const DEVICE_CREDENTIAL: &str = "the key or certificate of an enrollment";

pub(crate) type Answer = Result<Response<Body>, DpsError>;

/// A route with a handler that returns an [`Answer`]. The handler gets the service, the request and the further arguments.
macro_rules! endpoint {
    ($route:expr, $handler:path $(, $argument:expr)*) => {
        Endpoint($route, |service, mut request| {
            Box::pin(async move {
                let answer = $handler(&service, &mut request $(, $argument)*).await;
                Ok(answer.unwrap_or_else(|error| service.error_response(&error)))
            })
        })
    };
}

const fn read(pattern: &'static str, summary: &'static str) -> Route {
    Route::new(pattern, Action::ReadEnrollments, summary)
}

const fn read_keys(pattern: &'static str, audited: &'static str, summary: &'static str) -> Route {
    Route::new(pattern, Action::ReadEnrollmentKeys, summary).audited(audit::Kind::Hub, audited)
}

const fn write(pattern: &'static str, audited: &'static str, summary: &'static str) -> Route {
    Route::new(pattern, Action::WriteEnrollments, summary).audited(audit::Kind::Hub, audited)
}

const fn of_device(pattern: &'static str, summary: &'static str) -> Route {
    Route::checked_by_handler(pattern, DEVICE_CREDENTIAL, summary)
}

impl RestApi for Provisioning {
    const KIND: &'static str = "provisioning";
    const PREFIX: &'static str = "/";
    const ERROR_FIELD: &'static str = "message";
    #[rustfmt::skip]
    const ROUTES: &'static [Endpoint<Self>] = &[
        endpoint!(read("POST /enrollments/query", "List individual enrollments"), query, Individual),
        endpoint!(write("POST /enrollments", "change enrollments", "Change individual enrollments in bulk"), bulk, Individual),
        endpoint!(read("GET /enrollments/{id}", "Get an individual enrollment"), get, Individual),
        endpoint!(write("PUT /enrollments/{id}", "put enrollment", "Create or replace an individual enrollment"), put, Individual),
        endpoint!(write("DELETE /enrollments/{id}", "delete enrollment", "Delete an individual enrollment"), delete, Individual),
        endpoint!(
            read_keys("POST /enrollments/{id}/attestationmechanism", "read enrollment keys", "Get an individual enrollment's keys"),
            attestation, Individual
        ),
        endpoint!(read("POST /enrollmentGroups/query", "List enrollment groups"), query, Group),
        endpoint!(write("POST /enrollmentGroups", "change enrollment groups", "Change enrollment groups in bulk"), bulk, Group),
        endpoint!(read("GET /enrollmentGroups/{id}", "Get an enrollment group"), get, Group),
        endpoint!(write("PUT /enrollmentGroups/{id}", "put enrollment group", "Create or replace an enrollment group"), put, Group),
        endpoint!(write("DELETE /enrollmentGroups/{id}", "delete enrollment group", "Delete an enrollment group"), delete, Group),
        endpoint!(
            read_keys("POST /enrollmentGroups/{id}/attestationmechanism", "read enrollment group keys", "Get an enrollment group's keys"),
            attestation, Group
        ),
        endpoint!(read("GET /registrations/{id}", "Get a device's registration"), get_registration),
        endpoint!(write("DELETE /registrations/{id}", "delete registration", "Delete a device's registration"), delete_registration),
        endpoint!(read("POST /registrations/{id}/query", "List the registrations of an enrollment group"), list_registrations),
        endpoint!(read("GET /hub/provisioning", "Get the host name and the ID scopes for provisioning"), describe),
        endpoint!(read("GET /hub/provisioning/registrations", "List all registrations"), list_registrations),
        endpoint!(read("GET /hub/provisioning/refusals", "List why devices couldn't register"), list_refusals),
        endpoint!(
            Route::new("POST /hub/provisioning/moves/{id}", Action::MoveDevices, "Take a step of a device's move between hubs")
                .audited(audit::Kind::Devices, "hand over device"),
            take_step
        ),
        endpoint!(of_device("PUT /{scope}/registrations/{id}/register", "Register a device"), device_api::register),
        endpoint!(
            of_device("GET /{scope}/registrations/{id}/operations/{operation}", "Get the status of a registration"),
            device_api::operation
        ),
        endpoint!(of_device("POST /{scope}/registrations/{id}", "Look up a device's own registration"), device_api::look_up),
    ];

    fn device_hub(&self) -> Arc<dyn DeviceHub> {
        self.devices.clone()
    }
}

/// Claims a path that starts with a parameter only if that parameter can be an ID scope. Function apps keep all other paths.
pub(crate) struct Mount(pub(crate) Arc<Provisioning>);

impl HttpMount for Mount {
    fn kind(&self) -> &'static str {
        Provisioning::KIND
    }

    fn claims(&self, method: &Method, path: &str) -> bool {
        let mut segments = path.split('/').skip(1);
        let (first, second) = (segments.next().unwrap_or_default(), segments.next().unwrap_or_default());
        let is_scope = || (is_generated_scope(first) || self.0.has_scope(first)) && !is_hub_path(path);
        let is_ours = COLLECTIONS.iter().any(|collection| collection.eq_ignore_ascii_case(first))
            || (first, second) == ("hub", "provisioning")
            || (second.eq_ignore_ascii_case("registrations") && is_scope());
        is_ours && self.0.claims(method, path)
    }

    fn routes(&self) -> Vec<&'static Route> {
        self.0.routes()
    }

    /// An individual enrollment is no setting, and the attestation by a group refreshes the settings.
    fn serves_devices(&self) -> bool {
        true
    }

    fn answer(
        self: Arc<Self>,
        request: Request<Incoming>,
        peer: PeerInfo,
    ) -> BoxFuture<'static, Response<Body>> {
        self.0.clone().answer(request, peer)
    }
}

impl Provisioning {
    fn error_response(&self, error: &DpsError) -> Response<Body> {
        let status = StatusCode::from_u16(error.code.status()).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
        let mut response = json_response(status, &error.body(&self.unique_id(), self.devices.now_ms()));
        reply::put(&mut response, "x-ms-error-code", &error.code.0.to_string());
        if let Some(seconds) = error.retry_after {
            reply::put(&mut response, "retry-after", &seconds.to_string());
        }
        response
    }
}

pub(crate) async fn read_body(request: &mut RestRequest, bytes_max: usize) -> Result<Bytes, DpsError> {
    let body = request.read_body(bytes_max).await;
    body.map_err(|error| DpsError::new(DpsCode(u32::from(error.status.as_u16()) * 1000), error.text))
}

/// Parses the body. An empty body counts as an empty object.
async fn read_json<T: DeserializeOwned>(request: &mut RestRequest, what: &str) -> Result<T, DpsError> {
    let body = read_body(request, BODY_BYTES_MAX).await?;
    let text = Some(json_text(&body)).filter(|text| !text.is_empty()).unwrap_or(b"{}");
    from_object(text).map_err(|error| DpsError::invalid(format!("invalid {what}: {error}")))
}

fn if_match(request: &RestRequest) -> Option<IfMatch> {
    let value = request.headers.get(header::IF_MATCH).filter(|value| !value.is_empty())?;
    Some(parse_if_match(value.to_str().unwrap_or_default()))
}

fn with_etag(value: &Value) -> Response<Body> {
    let mut response = json_response(StatusCode::OK, value);
    reply::put(
        &mut response,
        header::ETAG.as_str(),
        &format!("\"{}\"", value["etag"].as_str().unwrap_or_default()),
    );
    response
}

fn page_response(page: &Page, item_type: &str) -> Response<Body> {
    let mut response = reply::text(StatusCode::OK, JSON, page.body());
    reply::put(&mut response, "x-ms-item-type", item_type);
    if let Some(token) = &page.next {
        reply::put(&mut response, CONTINUATION, token);
    }
    response
}

async fn get(service: &Provisioning, request: &mut RestRequest, kind: Kind) -> Answer {
    let id = request.params.get("id");
    let mut enrollment = service.enrollment(kind, id).await?.without_keys();
    if kind == Individual {
        enrollment.registration_state = record(service, id).await?.map(|record| record.state);
    }
    Ok(with_etag(&shown(enrollment)))
}

async fn attestation(service: &Provisioning, request: &mut RestRequest, kind: Kind) -> Answer {
    let mut enrollment = service.enrollment(kind, request.params.get("id")).await?;
    hide_tpm_keys(&mut enrollment.attestation);
    Ok(json_response(StatusCode::OK, &json!(enrollment.attestation)))
}

/// The writer of an enrollment needs the action `twins/write` if its registrations fill or reset twins.
pub(crate) fn check_may_write_twins(principal: &Principal, given: &Enrollment) -> Result<(), DpsError> {
    let writes_twins = given.reprovision_policy.resets_twin()
        || given.initial_twin.as_ref().is_some_and(|twin| *twin != InitialTwin::default())
        // The webhook's answer can have a twin.
        || given.allocation_policy == Some(AllocationPolicy::Custom);
    if given.is_enabled() && writes_twins && !principal.may(Action::ResetTwins, Resource::Hub) {
        return Err(DpsError::new(
            DpsCode::UNAUTHORIZED,
            "an enrollment that resets twins, or has an initial twin or a webhook, needs the action twins/write",
        ));
    }
    Ok(())
}

async fn put(service: &Provisioning, request: &mut RestRequest, kind: Kind) -> Answer {
    let given: Enrollment = read_json(request, "enrollment").await?;
    check_may_write_twins(&request.principal, &given)?;
    let precondition = match if_match(request) {
        Some(wanted) => Precondition::Present(wanted),
        None if request.headers.contains_key(header::IF_NONE_MATCH) => Precondition::Absent,
        None => Precondition::None,
    };
    let updated =
        service.change_enrollment(kind, request.params.get("id"), &precondition, Some(&given)).await?;
    request.audited_details().set(|| difference(updated.before.as_ref(), updated.after.as_ref()));
    // The response to a change has the stored keys, which this caller may not be allowed to read.
    let shows_keys =
        updated.before.is_none() || request.principal.may(Action::ReadEnrollmentKeys, Resource::Hub);
    let stored = updated.after.unwrap_or_default();
    Ok(with_etag(&shown(if shows_keys { stored } else { stored.without_keys() })))
}

/// The changed fields of an enrollment for the audit log. Only the status is shown, because the others can contain keys.
fn difference(before: Option<&Enrollment>, after: Option<&Enrollment>) -> Vec<String> {
    let [old, new] = [before, after].map(|enrollment| serde_json::json!(enrollment));
    let names: BTreeSet<&String> = [&old, &new]
        .into_iter()
        .filter_map(|side| side.as_object())
        .flat_map(|fields| fields.keys())
        .collect();
    let changed = names
        .into_iter()
        .filter(|name| old[*name] != new[*name] && *name != "etag" && !name.ends_with("DateTimeUtc"));
    let line = |name: &String| match name.as_str() {
        "provisioningStatus" => format!("{name}: {} -> {}", old[name], new[name]),
        _ => format!("{name}: changed"),
    };
    before.is_none().then(|| "created".to_owned()).into_iter().chain(changed.map(line)).collect()
}

async fn delete(service: &Provisioning, request: &mut RestRequest, kind: Kind) -> Answer {
    let precondition = Precondition::Present(if_match(request).unwrap_or(IfMatch::Any));
    service.change_enrollment(kind, request.params.get("id"), &precondition, None).await?;
    Ok(reply::empty(StatusCode::NO_CONTENT))
}

async fn bulk(service: &Provisioning, request: &mut RestRequest, kind: Kind) -> Answer {
    let operation: BulkOperation = read_json(request, "bulk operation").await?;
    if operation.mode != BulkMode::Delete {
        operation
            .enrollments
            .iter()
            .try_for_each(|given| check_may_write_twins(&request.principal, given))?;
    }
    Ok(json_response(StatusCode::OK, &service.bulk(kind, &operation).await?))
}

/// The page that a query asks for.
async fn queried_page(request: &mut RestRequest) -> Result<Page, DpsError> {
    #[derive(Deserialize)]
    struct Query {
        query: Option<String>,
    }
    let Query { query } = read_json(request, "query").await?;
    check_query(&query.unwrap_or_default())?;
    Page::requested(&request.headers)
}

async fn query(service: &Provisioning, request: &mut RestRequest, kind: Kind) -> Answer {
    let page = queried_page(request).await?;
    let entry = |enrollment: Enrollment| shown(enrollment.without_keys());
    Ok(match kind {
        Individual => page_response(
            &service.list_documents(ENROLLMENTS, page, |one| Some(entry(one))).await?,
            "enrollment",
        ),
        Group => page_response(&service.list_groups(page, entry)?, "enrollmentGroup"),
    })
}

async fn record(service: &Provisioning, id: &str) -> Result<Option<Record>, DpsError> {
    check_id(id).map_err(DpsError::invalid)?;
    let (partition, key) = service.locate(id);
    let stored = RECORDS.get(&*service.devices, partition, &key).await.map_err(dps_error)?;
    let Some(record) = stored.value.filter(|record| !record.is_deleted()) else { return Ok(None) };
    Ok((!service.delete_if_obsolete(id, stored.version, &record).await?).then_some(record))
}

fn no_registration(id: &str) -> DpsError {
    DpsError::new(DpsCode::REGISTRATION_NOT_FOUND, format!("there is no registration {id}"))
}

async fn get_registration(service: &Provisioning, request: &mut RestRequest) -> Answer {
    let id = request.params.get("id");
    let record = record(service, id).await?.ok_or_else(|| no_registration(id))?;
    Ok(with_etag(&json!(record.state)))
}

async fn delete_registration(service: &Provisioning, request: &mut RestRequest) -> Answer {
    let id = request.params.get("id");
    check_id(id).map_err(DpsError::invalid)?;
    let wanted = if_match(request).unwrap_or(IfMatch::Any);
    let (partition, key) = service.locate(id);
    let stored = RECORDS.get(&*service.devices, partition, &key).await.map_err(dps_error)?.value;
    if let Some(record) = stored.filter(Record::has_handover) {
        check_etag(&wanted, record.state.etag.as_deref())?;
        // Without the record, nobody would find a device that is between two hubs.
        Box::pin(service.end_handover(id, true)).await?;
    }
    let remove = |stored: Option<&Record>| -> Result<Option<Record>, Failure> {
        let stored = stored.filter(|stored| !stored.is_deleted()).ok_or_else(|| no_registration(id))?;
        check_etag(&wanted, stored.state.etag.as_deref())?;
        if stored.has_handover() {
            return Err(conflict().into());
        }
        // The device's next registration must still find its data, and finish a move through the service API.
        let is_moving = stored.moving.is_some() && stored.state.assigned_hub.is_some();
        let is_needed = is_moving || service.may_be_in_other_hub(stored);
        Ok(is_needed.then(|| Record { moving: stored.moving.clone(), ..stored.deleted() }))
    };
    RECORDS.update(&*service.devices, partition, &key, remove).await.map_err(Failure::into_error)?;
    Ok(reply::empty(StatusCode::NO_CONTENT))
}

/// Lists the registrations of the enrollment in the path, or all registrations if the path names no enrollment.
async fn list_registrations(service: &Provisioning, request: &mut RestRequest) -> Answer {
    let page = queried_page(request).await?;
    let wanted = request.params.find("id");
    let entry = |record: Record| {
        let state = (!record.is_deleted()).then_some(record.state)?;
        let enrollment = state.group().unwrap_or(&state.registration_id);
        wanted.is_none_or(|wanted| wanted.eq_ignore_ascii_case(enrollment)).then(|| json!(state))
    };
    Ok(page_response(&service.list_documents(RECORDS, page, entry).await?, "deviceRegistration"))
}

async fn take_step(service: &Provisioning, request: &mut RestRequest) -> Answer {
    let body = read_body(request, STEP_BYTES_MAX).await?;
    let step: Step =
        from_object(json_text(&body)).map_err(|error| DpsError::invalid(format!("invalid step: {error}")))?;
    let id = request.params.get("id");
    let may_send = request.principal.may(Action::SendToDevices, Resource::Device(id));
    let reply = steps::take(&*service.devices, id, step, may_send).await?;
    Ok(json_response(StatusCode::OK, &json!(reply)))
}

async fn describe(service: &Provisioning, _: &mut RestRequest) -> Answer {
    let settings = service.devices.settings();
    let description = json!({ "hostName": settings.host_name, "scopes": settings.get(&PROVISIONING).scopes });
    Ok(json_response(StatusCode::OK, &description))
}

async fn list_refusals(service: &Provisioning, _: &mut RestRequest) -> Answer {
    let list = service.refusals.of_all_nodes().await;
    let mut response = json_response(StatusCode::OK, &list);
    let is_full = list["refusals"].as_array().is_some_and(|rows| rows.len() >= crate::refusals::REFUSALS_MAX);
    let cut = is_full.then(|| "the hub remembers only the newest refusals".to_owned());
    fleetline_hub::http::reply::mark_incomplete(&mut response, cut);
    Ok(response)
}
