//! The Azure IoT Hub REST API for configurations, and for applying a deployment to one Edge device.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use fleetline_access::Action;
use fleetline_access::audit::Kind;
use fleetline_access::route::Route;
use fleetline_devices::assignment_state::APPLIED;
use fleetline_devices::level_limits::DOCUMENT_BYTES_MAX;
use fleetline_hub::devices::hub::DeviceHub;
use fleetline_hub::http::mount::Body;
use fleetline_hub::http::reply;
use fleetline_hub::http::rest::{Endpoint, RestApi, RestError, RestRequest, RestResult, json_response};
use fleetline_hub::viewer::Viewer;
use fleetline_iothub::errors::ErrorCode;
use fleetline_iothub::model::{IfMatch, Timestamp, format_etag, from_object, json_text, parse_if_match};
use fleetline_query::Table as Source;
use http::{Response, StatusCode, header};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::counts::{self, Assigned};
use super::document::{
    Configuration, Content, EDGE_AGENT, Given, GivenContent, check_id, parse_metric, parse_target,
};
use super::{Configurations, twin_changes};
use crate::catalog::Snapshot;
use crate::device_changes;

pub(super) const CONFIGURATIONS_MAX: usize = 1000;
/// The size of all configurations together. Every node keeps them in memory.
pub(super) const TOTAL_BYTES_MAX: usize = 16 << 20;
/// The size of one configuration. The rest of the document is reserved for its counters to grow.
const STORED_BYTES_MAX: usize = DOCUMENT_BYTES_MAX - 64;
/// The size of a request, which may be indented.
const BODY_BYTES_MAX: usize = 1 << 20;
/// How long the creation of a configuration waits for the deletion of its predecessor with the same ID.
const DELETION_WAIT: Duration = Duration::from_secs(20);
/// How often a deployment is applied to a device whose modules keep changing.
const APPLY_ATTEMPTS: usize = 8;

impl RestApi for Configurations {
    const KIND: &'static str = "service";
    const PREFIX: &'static str = "/";
    const IOT_HUB_ERRORS: bool = true;
    const ROUTES: &'static [Endpoint<Self>] = &[
        Endpoint(
            Route::new("GET /configurations", Action::ReadConfigurations, "List configurations"),
            |service, request| Box::pin(list(service, request)),
        ),
        Endpoint(
            Route::new(
                "POST /configurations/testQueries",
                Action::TestConfigurationQueries,
                "Check a target condition and metric queries",
            ),
            |_, request| Box::pin(test_queries(request)),
        ),
        Endpoint(
            Route::new(
                "GET /configurations/{id}",
                Action::ReadConfigurations,
                "Get a configuration with its metrics",
            ),
            |service, request| Box::pin(get(service, request)),
        ),
        Endpoint(
            Route::new(
                "PUT /configurations/{id}",
                Action::WriteConfigurations,
                "Create or update a configuration",
            )
            .audited(Kind::Hub, "write configuration"),
            |service, request| Box::pin(put(service, request)),
        ),
        Endpoint(
            Route::new("DELETE /configurations/{id}", Action::DeleteConfigurations, "Delete a configuration")
                .audited(Kind::Hub, "delete configuration"),
            |service, request| Box::pin(delete(service, request)),
        ),
        Endpoint(
            Route::new(
                "POST /devices/{device}/applyConfigurationContent",
                Action::ApplyConfiguration,
                "Apply a deployment to one Edge device",
            )
            .audited(Kind::Devices, "apply deployment"),
            |service, request| Box::pin(apply(service, request)),
        ),
    ];

    fn device_hub(&self) -> Arc<dyn DeviceHub> {
        self.fleet.devices.clone()
    }
}

async fn body<T: DeserializeOwned>(request: &mut RestRequest) -> Result<T, RestError> {
    let bytes = request.read_body(BODY_BYTES_MAX).await?;
    from_object(json_text(&bytes))
        .map_err(|error| RestError::invalid(format!("the body is invalid: {error}")))
}

fn if_match(request: &RestRequest) -> Option<IfMatch> {
    request.headers.get(header::IF_MATCH).map(|value| parse_if_match(value.to_str().unwrap_or_default()))
}

/// The configuration that a request reads or changes, if it exists and has the expected etag.
fn existing<'a>(
    id: &str,
    stored: Option<&'a Configuration>,
    condition: Option<&IfMatch>,
) -> Result<&'a Configuration, RestError> {
    let Some(stored) = stored.filter(|stored| !stored.deleted) else {
        return Err(RestError::coded(
            ErrorCode::ConfigurationNotFound,
            format!("there is no configuration {id:?}"),
        ));
    };
    if matches!(condition, Some(IfMatch::Tag(etag)) if *etag != format_etag(stored.version)) {
        return Err(RestError::coded(
            ErrorCode::PreconditionFailed,
            "the etag of If-Match is not the current one",
        ));
    }
    Ok(stored)
}

/// A configuration as the API shows it, with the results that are known.
fn view(service: &Configurations, id: &str, stored: &Configuration, assigned: Option<Assigned>) -> Value {
    let mut queries = counts::report_queries(id, stored);
    let mut results = service.query_counts.cached(&queries);
    queries.extend(counts::assignment_queries(id, stored));
    if let Some(assigned) = assigned {
        results.insert("targetedCount".to_owned(), assigned.targeted);
        results.insert("appliedCount".to_owned(), assigned.applied);
        results.extend((assigned.refused > 0).then(|| ("refusedCount".to_owned(), assigned.refused)));
    }
    json!({
        "id": id,
        "schemaVersion": stored.schema_version,
        "labels": stored.labels,
        "content": stored.content,
        "targetCondition": stored.target_condition,
        "createdTimeUtc": Timestamp::from_ms(stored.created_ms),
        "lastUpdatedTimeUtc": Timestamp::from_ms(stored.updated_ms),
        "priority": stored.priority,
        "systemMetrics": { "results": results, "queries": queries },
        "metrics": { "results": service.query_counts.cached(&stored.metrics), "queries": stored.metrics },
        "etag": format_etag(stored.version),
    })
}

fn respond(
    service: &Configurations,
    request: &RestRequest,
    stored: &Configuration,
    assigned: Option<Assigned>,
) -> Response<Body> {
    let view = view(service, request.params.get("id"), stored, assigned);
    let mut response = json_response(StatusCode::OK, &Viewer::of(&request.principal).json(view));
    reply::put(&mut response, "etag", &format!("\"{}\"", format_etag(stored.version)));
    response
}

/// Runs no metric queries, because a thousand configurations could mean thousands of scans.
async fn list(service: Arc<Configurations>, request: RestRequest) -> RestResult {
    let top = request.query.number::<usize>("top").unwrap_or_default().filter(|top| *top > 0);
    let snapshot = service.catalog.read().await?;
    // The definitions stay readable while a partition has no leader.
    let assigned = counts::assigned(&service.fleet, &[]).await.ok();
    let shown =
        snapshot.items.iter().filter(|(_, stored)| !stored.deleted).take(top.unwrap_or(CONFIGURATIONS_MAX));
    let views = shown.map(|(id, stored)| {
        let assigned = assigned.as_ref().map(|all| all.get(&stored.number).copied().unwrap_or_default());
        view(&service, id, stored, assigned)
    });
    Ok(json_response(StatusCode::OK, &Viewer::of(&request.principal).json(views.collect())))
}

async fn get(service: Arc<Configurations>, request: RestRequest) -> RestResult {
    let id = request.params.get("id");
    let snapshot = service.catalog.read().await?;
    let stored = existing(id, snapshot.items.get(id).map(Arc::as_ref), None)?;
    let reports = counts::report_queries(id, stored);
    let queries: Vec<&String> = reports.values().chain(stored.metrics.values()).collect();
    service.query_counts.refresh(&service.fleet, id, &queries).await;
    let assigned = counts::assigned(&service.fleet, &[stored.number]).await.ok();
    Ok(respond(
        &service,
        &request,
        stored,
        assigned.map(|all| all.get(&stored.number).copied().unwrap_or_default()),
    ))
}

/// Creates a configuration, or updates it if the request has `If-Match`.
async fn put(service: Arc<Configurations>, mut request: RestRequest) -> RestResult {
    let given: Given = body(&mut request).await?;
    let id = request.params.get("id");
    check_id(id)?;
    if given.id.as_ref().is_some_and(|given| given != id) {
        return Err(RestError::invalid("the id in the body differs from the id in the path"));
    }
    let stored = store(&service, id, &given, if_match(&request)).await?;
    Ok(respond(&service, &request, existing(id, stored.as_ref(), None)?, None))
}

/// Creates a configuration, or updates it if there is a condition.
pub(super) async fn store(
    service: &Configurations,
    id: &str,
    given: &Given,
    condition: Option<IfMatch>,
) -> Result<Option<Configuration>, RestError> {
    let fleet = &service.fleet;
    if condition.is_none() {
        wait_for_deletion(service, id).await?;
    }
    let number = fleet.new_number();
    let updated = service.catalog.update(id, |old, snapshot| {
        let new = match old {
            _ if condition.is_some() => {
                given.update(existing(id, old, condition.as_ref())?, fleet.now_ms())?
            }
            Some(old) => {
                let state =
                    if old.deleted { "is still being removed from its twins" } else { "already exists" };
                let text = format!("the configuration {id} {state}");
                return Err(RestError::coded(ErrorCode::ConfigurationAlreadyExists, text));
            }
            None => {
                let newest = snapshot.items.values().map(|stored| stored.created_ms).max().unwrap_or(0);
                given.create(number, fleet.now_ms().max(newest + 1))?
            }
        };
        check_limits(id, &new, snapshot)?;
        Ok(Some(new))
    });
    Ok(updated.await?.after)
}

/// Content can't change, so people delete a configuration and create it again at once.
async fn wait_for_deletion(service: &Configurations, id: &str) -> Result<(), RestError> {
    service.catalog.read().await?;
    let mut catalog = service.catalog.watch();
    let is_free = catalog.wait_for(|snapshot| !snapshot.items.get(id).is_some_and(|stored| stored.deleted));
    // After a timeout, the caller gets the conflict.
    drop(tokio::time::timeout(DELETION_WAIT, is_free).await);
    Ok(())
}

pub(super) fn stored_bytes(stored: &Configuration) -> usize {
    serde_json::to_vec(stored).map_or(0, |bytes| bytes.len())
}

pub(super) fn check_limits(
    id: &str,
    new: &Configuration,
    snapshot: &Snapshot<Configuration>,
) -> Result<(), RestError> {
    let bytes = stored_bytes(new);
    if bytes > STORED_BYTES_MAX {
        let text = format!("the configuration has {bytes} bytes, and at most {STORED_BYTES_MAX} are allowed");
        return Err(RestError::coded(ErrorCode::MessageTooLarge, text));
    }
    let others =
        || snapshot.items.iter().filter(|(other, _)| *other != id).map(|(_, stored)| stored_bytes(stored));
    let is_added = !snapshot.items.contains_key(id);
    if (is_added && snapshot.items.len() >= CONFIGURATIONS_MAX)
        || others().sum::<usize>() + bytes > TOTAL_BYTES_MAX
    {
        let text = format!(
            "a hub has at most {CONFIGURATIONS_MAX} configurations, with {} MiB in total",
            TOTAL_BYTES_MAX >> 20
        );
        return Err(RestError::coded(ErrorCode::ConfigurationCountLimitExceeded, text));
    }
    Ok(())
}

async fn delete(service: Arc<Configurations>, request: RestRequest) -> RestResult {
    remove(&service, request.params.get("id"), if_match(&request)).await?;
    Ok(reply::empty(StatusCode::NO_CONTENT))
}

/// Hides a configuration, and starts to remove it from its twins.
pub(super) async fn remove(
    service: &Configurations,
    id: &str,
    condition: Option<IfMatch>,
) -> Result<(), RestError> {
    let deleted = service.catalog.update(id, |old, _| {
        let old = existing(id, old, condition.as_ref())?;
        let updated_ms = service.fleet.now_ms();
        Ok::<_, RestError>(Some(Configuration {
            deleted: true,
            revision: old.revision + 1,
            updated_ms,
            ..old.clone()
        }))
    });
    deleted.await.map(drop)
}

async fn test_queries(mut request: RestRequest) -> RestResult {
    #[derive(Deserialize)]
    #[serde(rename_all = "camelCase")]
    struct Queries {
        target_condition: Option<String>,
        custom_metric_queries: Option<BTreeMap<String, String>>,
    }
    let given: Queries = body(&mut request).await?;
    let target_error = parse_target(&given.target_condition.unwrap_or_default()).err();
    let metrics = given.custom_metric_queries.unwrap_or_default();
    let metric_errors: BTreeMap<_, _> =
        metrics.iter().filter_map(|(name, text)| Some((name, parse_metric(text).err()?))).collect();
    let errors = json!({ "targetConditionError": target_error, "customMetricQueryErrors": metric_errors });
    Ok(json_response(StatusCode::OK, &errors))
}

async fn apply(service: Arc<Configurations>, mut request: RestRequest) -> RestResult {
    let fleet = &service.fleet;
    let invalid = |text: String| RestError::coded(ErrorCode::InvalidConfigurationContent, text);
    let given: GivenContent = body(&mut request).await?;
    let id = request.params.get("device");
    let ids = [id.to_owned()];
    let partition = fleet.partition_of(id);
    let Some(device) = device_changes::read(fleet, partition, Source::Devices, &ids).await?.pop() else {
        return Err(RestError::coded(ErrorCode::DeviceNotFound, format!("device {id} is not registered")));
    };
    if !device.device.spec.edge {
        return Err(RestError::invalid(format!("device {id} is not an IoT Edge device")));
    }
    let Some(Content::Edge(content)) = given.checked()? else {
        return Err(invalid("only modulesContent can be applied to a device".to_owned()));
    };
    let mut refusal = None;
    let mut deployments: Vec<String> = Vec::new();
    for _ in 0..APPLY_ATTEMPTS {
        let modules = device_changes::read(fleet, partition, Source::Modules, &ids).await?;
        let agent = modules.iter().filter(|module| module.device.key.module == EDGE_AGENT);
        let assignments = agent.flat_map(|agent| &agent.twin.assignments);
        deployments = assignments.filter(|one| one.state == APPLIED).map(|one| one.name.clone()).collect();
        let ops = twin_changes::deploy_once(id, &modules, &content).map_err(invalid)?;
        // A module that another writer has changed since the read is planned again.
        refusal = fleet.change_all(partition, ops).await?.into_iter().find_map(|reply| reply.error);
        if refusal.is_none() {
            break;
        }
    }
    if let Some(error) = refusal {
        return Err(error.into());
    }
    let snapshot = service.catalog.current();
    let is_base = |id: &&String| {
        snapshot.items.get(*id).is_some_and(|stored| !stored.deleted && stored.content.is_base_deployment())
    };
    let mut response = reply::empty(StatusCode::NO_CONTENT);
    if let Some(deployment) = deployments.iter().find(is_base) {
        reply::put(&mut response, "x-fleetline-overridden-by", deployment);
    }
    Ok(response)
}
