//! The HTTP management API of Durable Functions, with Azure's paths and shapes. The client packages use it too.
//!
//! The functions service has authorized each request for its app. A change is stored before it is answered.

use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use fleetline_functions::workflow_api::{DurableApi, DurableRequest, ManagementUrls};
use fleetline_hub::http::reply::{JSON, header_value};
use fleetline_hub::http::rest::RestError;
use fleetline_hub::outbound::is_paused;
use fleetline_hub::stream::HubError;
use fleetline_runs::{RunId, RunStatus};
use futures::{StreamExt, stream};
use http::{Response, StatusCode};
use serde::Serialize;
use serde_json::json;

use super::instances::{RUNS_AT_ONCE, Selection};
use super::journal::{End, ExternalEvent, Raw, Signal, Start, to_json};
use super::replay::read_time;
use super::status::{RUNTIME_STATUSES, Show, runtime_status, status};
use super::{Durable, count_live_instances, purge_deleted_app};
use crate::engine::{EngineError, Response as RunResponse};

const CONTINUATION_HEADER: &str = "x-ms-continuation-token";
/// A page of a list ends at this many instances, or after this many bytes.
const PAGE_INSTANCES_MAX: usize = 1_000;
const PAGE_BYTES: usize = 8 << 20;
/// The longest wait for the output of a new instance. It is Azure's time limit for a request.
const WAIT_MAX: Duration = Duration::from_secs(230);
/// The boolean parameters. They are checked before a request changes anything.
const FLAGS: [&str; 5] = [
    "showInput",
    "showHistory",
    "showHistoryOutput",
    "returnInternalServerErrorOnFailure",
    "restartWithNewInstanceId",
];

type Answer = Result<Response<Bytes>, EngineError>;

#[async_trait]
impl DurableApi for Durable {
    async fn answer(&self, request: DurableRequest) -> Response<Bytes> {
        let Some(urls) = self.functions.management_urls(&request.app, request.origin.as_deref()) else {
            return refusal(StatusCode::NOT_FOUND, &format!("app {} has no Durable Functions", request.app));
        };
        let handler = Handler { durable: self, request, urls };
        handler.route().await.unwrap_or_else(|error| {
            let status = match error {
                EngineError::Ended(_) => StatusCode::GONE,
                _ => RestError::from(error.clone()).status,
            };
            refusal(status, &error.to_string())
        })
    }

    async fn count_live(&self, app: &str) -> Result<u64, HubError> {
        let counted = count_live_instances(self.cluster.clone(), app).await;
        counted.map_err(|error| HubError::Unavailable(format!("the list of instances ({error})")))
    }

    async fn forget_app(&self, app: &str) {
        if let Err(error) = self.try_forget_app(app).await {
            tracing::warn!(app, %error, "some orchestration instances of a deleted app couldn't be purged");
        }
    }

    async fn try_forget_app(&self, app: &str) -> Result<(), HubError> {
        let purged = purge_deleted_app(self.cluster.clone(), app).await;
        purged.map_err(|error| HubError::Unavailable(format!("the purge of instances ({error})")))
    }
}

/// Answers one request.
struct Handler<'a> {
    durable: &'a Durable,
    request: DurableRequest,
    urls: ManagementUrls,
}

impl Handler<'_> {
    async fn route(&self) -> Answer {
        for name in FLAGS {
            self.parsed(name, "true or false", |text| fleetline_values::parse_bool(text).ok())?;
        }
        let DurableRequest { method, path, .. } = &self.request;
        let lower_case: Vec<String> = path.iter().map(|segment| segment.to_ascii_lowercase()).collect();
        let words: Vec<&str> = lower_case.iter().map(String::as_str).collect();
        let id = path.get(1).map_or("", String::as_str);
        match (method.as_str(), words.as_slice()) {
            ("POST", ["orchestrators", _] | ["orchestrators", _, _]) => {
                let start = Start { name: path[1].clone(), input: self.body()?, ..Start::default() };
                self.start(path.get(2).cloned(), start).await
            }
            ("GET", ["instances"]) => self.list().await,
            ("DELETE", ["instances"]) => self.purge_all().await,
            ("GET", ["instances", _]) => self.status(id).await,
            ("DELETE", ["instances", _]) => self.purge(id).await,
            ("POST", ["instances", _, "raiseevent", _]) => {
                self.signal(id, Signal::Raise(ExternalEvent { name: path[3].clone(), input: self.body()? }))
                    .await
            }
            ("POST", ["instances", _, "terminate"]) => {
                self.signal(id, Signal::Terminate(self.parameter("reason").unwrap_or_default().to_owned()))
                    .await
            }
            ("POST", ["instances", _, "suspend"]) => self.signal(id, Signal::Suspend(true)).await,
            ("POST", ["instances", _, "resume"]) => self.signal(id, Signal::Suspend(false)).await,
            ("POST", ["instances", _, "restart" | "restartwithoptions"]) => self.restart(id).await,
            ("POST", ["instances", _, "rewind"]) => Ok(refusal(
                StatusCode::NOT_IMPLEMENTED,
                "rewind is not supported; restart the instance instead",
            )),
            (_, ["entities", ..]) => {
                Ok(refusal(StatusCode::NOT_IMPLEMENTED, "durable entities are not supported"))
            }
            // Not 404, which the packages take for a missing instance.
            _ => Err(EngineError::Invalid(format!(
                "the management API has no operation {method} {}",
                path.join("/")
            ))),
        }
    }

    async fn start(&self, id: Option<String>, mut start: Start) -> Answer {
        let Durable { cluster, functions, instances, .. } = self.durable;
        let app = &self.request.app;
        let known = functions.orchestrators(app);
        let Some(name) = known.iter().find(|name| name.eq_ignore_ascii_case(&start.name)) else {
            return Err(EngineError::Invalid(format!(
                "the function '{}' doesn't exist, is disabled, or is not an orchestrator; the orchestrators are: {}",
                start.name,
                known.join(", ")
            )));
        };
        let seconds = |text: &str| Duration::try_from_secs_f64(text.parse().ok()?).ok();
        let wait = self.parsed("timeout", "a number of seconds", seconds)?;
        let mut random = [0; 16];
        cluster.devices().random(&mut random);
        start.name.clone_from(name);
        start.nonce = format!("{:032x}", u128::from_le_bytes(random));
        start.version = self.parameter("version").map(str::to_owned).or(start.version);
        let id = id.unwrap_or_else(|| start.nonce.clone());
        let run = instances.start(app, &id, &start).await?;
        // An instance has no `Response` action, so this waits for its end.
        if let Some(wait) = wait
            && let Ok(RunResponse::Missing) = instances.engine.response(run, wait.min(WAIT_MAX)).await
            && let Ok(stored) = instances.read(run).await
        {
            return Ok(match &stored.instance.end {
                Some(End::Completed(output)) => json_response(StatusCode::OK, output),
                end => json_response(self.code_at(end.as_ref()), &status(&stored, self.show())),
            });
        }
        Ok(self.accepted(&id, "10", &self.urls.all(&id)))
    }

    async fn restart(&self, id: &str) -> Answer {
        let Start { name, input, version, .. } =
            self.durable.instances.get(&self.request.app, id).await?.instance.start;
        let same_id = (!self.flag("restartWithNewInstanceId", true)).then_some(id);
        let id = self.parameter("newInstanceId").or(same_id).map(str::to_owned);
        self.start(id, Start { name, input, version, ..Start::default() }).await
    }

    async fn status(&self, id: &str) -> Answer {
        let stored = self.durable.instances.get(&self.request.app, id).await?;
        let body = status(&stored, self.show());
        Ok(match &stored.instance.end {
            None => self.accepted(id, "5", &body),
            end => json_response(self.code_at(end.as_ref()), &body),
        })
    }

    async fn signal(&self, id: &str, signal: Signal) -> Answer {
        let Durable { cluster, instances, .. } = self.durable;
        if matches!(signal, Signal::Terminate(_)) && is_paused(&**cluster) {
            // A restored hub accepts no signals, but an instance must be stoppable before it repeats its activities.
            instances.engine.cancel(instances.find(&self.request.app, id).await?).await?;
        } else {
            instances.signal(&self.request.app, id, &signal).await?;
        }
        let mut response = Response::default();
        *response.status_mut() = StatusCode::ACCEPTED;
        Ok(response)
    }

    async fn list(&self) -> Answer {
        let instances = &self.durable.instances;
        let (mut selection, wanted) = self.selection()?;
        let top = self
            .parsed("top", "a positive number", |text| text.parse::<usize>().ok().filter(|top| *top > 0))?;
        let top = top.unwrap_or(usize::MAX).min(PAGE_INSTANCES_MAX);
        if let Some(token) = self.request.headers.get(CONTINUATION_HEADER).filter(|token| !token.is_empty()) {
            let invalid = || EngineError::Invalid("the continuation token is invalid".to_owned());
            selection.before = Some(token.to_str().ok().and_then(RunId::parse).ok_or_else(invalid)?);
        }
        let mut found = Vec::new();
        let mut bytes = 0;
        loop {
            let page = instances.next_page(&self.request.app, &mut selection).await?;
            let mut reads = stream::iter(page).map(|head| instances.read(head.id)).buffered(RUNS_AT_ONCE);
            while let Some(read) = reads.next().await {
                let stored = match read {
                    Ok(stored) if wanted.is_empty() || wanted.contains(&runtime_status(&stored.instance)) => {
                        stored
                    }
                    Ok(_) | Err(EngineError::NotFound(_)) => continue,
                    Err(error) => return Err(error),
                };
                let status = status(&stored, self.show());
                bytes += status.get().len();
                found.push(status);
                if found.len() == top || bytes >= PAGE_BYTES {
                    let response = json_response(StatusCode::OK, &found);
                    return Ok(with_header(response, CONTINUATION_HEADER, &stored.head.id.to_string()));
                }
            }
            if selection.before.is_none() {
                return Ok(json_response(StatusCode::OK, &found));
            }
        }
    }

    async fn purge(&self, id: &str) -> Answer {
        let instances = &self.durable.instances;
        match instances.engine.purge(instances.find(&self.request.app, id).await?).await {
            Err(EngineError::Conflict(_)) => {
                Err(EngineError::Conflict(format!("the instance '{id}' hasn't ended; terminate it first")))
            }
            purged => purged.map(|()| deleted(1)),
        }
    }

    async fn purge_all(&self) -> Answer {
        let (mut selection, wanted) = self.selection()?;
        // An empty instance ID leads here too, and must not delete everything.
        if selection == Selection::default() {
            return Err(EngineError::Invalid(
                "name an instance, or a filter such as createdTimeFrom".to_owned(),
            ));
        }
        if wanted.is_empty() {
            selection.statuses = RunStatus::ENDED.to_vec();
        }
        selection.statuses.retain(|status| status.has_ended());
        if selection.statuses.is_empty() {
            return Ok(deleted(0));
        }
        Ok(deleted(self.durable.instances.purge_all(&self.request.app, selection).await?))
    }

    /// The filters of a list or a purge, and the runtime statuses that they name.
    fn selection(&self) -> Result<(Selection, Vec<&'static str>), EngineError> {
        let time = |name| self.parsed(name, "an ISO 8601 time", |text| read_time(text).ok());
        let known = |word: &str| {
            RUNTIME_STATUSES.into_iter().find(|(name, _)| name.eq_ignore_ascii_case(word.trim()))
        };
        let named =
            self.parsed("runtimeStatus", "a list of statuses", |text| text.split(',').map(known).collect())?;
        let (wanted, mut statuses): (Vec<_>, Vec<RunStatus>) = named.unwrap_or_default();
        statuses.sort_unstable();
        statuses.dedup();
        let selection = Selection {
            statuses,
            id_prefix: self.parameter("instanceIdPrefix").unwrap_or_default().to_owned(),
            since_ms: time("createdTimeFrom")?,
            before: time("createdTimeTo")?.map(|ms| RunId { started_ms: ms + 1, ..RunId::default() }),
        };
        Ok((selection, wanted))
    }

    fn show(&self) -> Show {
        Show {
            input: self.flag("showInput", true),
            history: self.flag("showHistory", false),
            history_output: self.flag("showHistoryOutput", false),
        }
    }

    /// The HTTP status for an instance that has ended.
    fn code_at(&self, end: Option<&End>) -> StatusCode {
        match end {
            Some(End::Failed(_)) if self.flag("returnInternalServerErrorOnFailure", false) => {
                StatusCode::INTERNAL_SERVER_ERROR
            }
            _ => StatusCode::OK,
        }
    }

    fn accepted(&self, id: &str, retry_after: &str, body: &impl Serialize) -> Response<Bytes> {
        let response = with_header(json_response(StatusCode::ACCEPTED, body), "retry-after", retry_after);
        with_header(response, "location", &self.urls.status(id))
    }

    /// An empty body is `null`.
    fn body(&self) -> Result<Raw, EngineError> {
        let body: &[u8] = &self.request.body;
        match body.strip_prefix("\u{feff}".as_bytes()).unwrap_or(body).trim_ascii() {
            [] => Ok(Raw::default()),
            json => serde_json::from_slice(json)
                .map_err(|error| EngineError::Invalid(format!("the body is not JSON: {error}"))),
        }
    }

    fn parameter(&self, name: &str) -> Option<&str> {
        let found = self.request.query.iter().find(|(found, _)| found.eq_ignore_ascii_case(name));
        found.map(|(_, value)| value.as_str()).filter(|value| !value.is_empty())
    }

    fn flag(&self, name: &str, default: bool) -> bool {
        self.parameter(name).map_or(default, |value| fleetline_values::parse_bool(value) == Ok(true))
    }

    fn parsed<T>(
        &self,
        name: &str,
        expected: &str,
        parse: impl Fn(&str) -> Option<T>,
    ) -> Result<Option<T>, EngineError> {
        let invalid =
            |text: &str| EngineError::Invalid(format!("{name} must be {expected}, but is {text:?}"));
        self.parameter(name).map(|text| parse(text).ok_or_else(|| invalid(text))).transpose()
    }
}

fn deleted(count: u64) -> Response<Bytes> {
    let status = if count == 0 { StatusCode::NOT_FOUND } else { StatusCode::OK };
    json_response(status, &json!({ "instancesDeleted": count }))
}

/// The Python package reads `ExceptionMessage`.
fn refusal(status: StatusCode, message: &str) -> Response<Bytes> {
    json_response(status, &json!({ "Message": message, "ExceptionMessage": message }))
}

fn json_response(status: StatusCode, body: &impl Serialize) -> Response<Bytes> {
    let mut response = Response::new(to_json(body).into());
    *response.status_mut() = status;
    with_header(response, "content-type", JSON)
}

fn with_header(mut response: Response<Bytes>, name: &'static str, value: &str) -> Response<Bytes> {
    if let Some(value) = header_value(value) {
        response.headers_mut().insert(name, value);
    }
    response
}
