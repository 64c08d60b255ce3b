//! The REST API: Azure IoT Hub's import and export jobs, and the routes that `fleetline device import` and `export` call.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use fleetline_access::audit::Kind;
use fleetline_access::route::Route;
use fleetline_access::{Action, Resource};
use fleetline_hub::devices::hub::DeviceHub;
use fleetline_hub::http::reply;
use fleetline_hub::http::rest::{Endpoint, RestApi, RestError, RestRequest, RestResult, json_response};
use fleetline_iothub::errors::ErrorCode;
use fleetline_iothub::limits::IMPORT_PIECE_BYTES_MAX;
use fleetline_iothub::model::{ImportMode, json_text};
use http::StatusCode;
use serde_json::{Value, json};
use tokio::sync::SemaphorePermit;
use tokio::time::timeout;

use super::export::{self, Place};
use super::import::{apply, parse_piece};
use super::job::Job;
use super::parse::{Line, Piece};
use super::{Transfer, effects};

const JOB_BYTES_MAX: usize = 16 << 10;
/// An upload that takes longer passes its turn on, so that it doesn't delay other imports.
const UPLOAD_TURN: Duration = Duration::from_secs(2);

impl RestApi for Transfer {
    const KIND: &'static str = "hub";
    const PREFIX: &'static str = "/";
    const IOT_HUB_ERRORS: bool = true;
    const ROUTES: &'static [Endpoint<Self>] = &[
        Endpoint(
            Route::new("POST /jobs/create", Action::WriteJobs, "Create an import or export job")
                .audited(Kind::Hub, "create import or export job"),
            |transfer, request| Box::pin(transfer.create_job(request)),
        ),
        Endpoint(Route::new("GET /jobs", Action::ReadJobs, "List import and export jobs"), |transfer, _| {
            Box::pin(transfer.list_jobs())
        }),
        Endpoint(
            Route::new("GET /jobs/{id}", Action::ReadJobs, "Get an import or export job"),
            |transfer, request| Box::pin(transfer.get_job(request)),
        ),
        Endpoint(
            Route::new("DELETE /jobs/{id}", Action::CancelJobs, "Cancel an import or export job")
                .audited(Kind::Hub, "cancel import or export job"),
            |transfer, request| Box::pin(transfer.cancel_job(request)),
        ),
        Endpoint(
            Route::new("GET /hub/devices/export", Action::ExportDevices, "Export a page of devices")
                .audited(Kind::Hub, "export devices"),
            |transfer, request| Box::pin(transfer.export_page(request)),
        ),
        Endpoint(
            Route::new(
                "POST /hub/devices/import/check",
                Action::ImportFiles,
                "Check lines of a file of devices",
            ),
            |transfer, request| Box::pin(transfer.check_piece(request)),
        ),
        Endpoint(
            Route::new("POST /hub/devices/import", Action::ImportFiles, "Import lines of a file of devices")
                .audited(Kind::Hub, "import devices"),
            |transfer, request| Box::pin(transfer.import_piece(request)),
        ),
    ];

    fn device_hub(&self) -> Arc<dyn DeviceHub> {
        self.fleet.devices.clone()
    }
}

fn ok(value: &Value) -> RestResult {
    Ok(json_response(StatusCode::OK, value))
}

fn not_found() -> RestError {
    RestError::coded(ErrorCode::JobNotFound, "there is no import or export job with this ID")
}

impl Transfer {
    async fn create_job(self: Arc<Self>, mut request: RestRequest) -> RestResult {
        let job = Job::requested(&self.fleet, json_text(&request.read_body(JOB_BYTES_MAX).await?))?;
        let action = if job.input.is_some() { Action::ImportFiles } else { Action::ExportDevices };
        if !request.principal.may(action, Resource::Hub) {
            return Err(RestError::unauthorized());
        }
        let id = format!("{}-{:014x}", if job.input.is_some() { "import" } else { "export" }, job.number);
        self.jobs
            .update(&id, |_, jobs| match jobs.items.iter().find(|(_, other)| !other.is_finished()) {
                Some((other, _)) if *other != id => {
                    let text =
                        format!("only one import or export job can run at a time, and {other} is running");
                    Err(RestError::coded(ErrorCode::JobQuotaExceeded, text))
                }
                _ => Ok(Some(job.clone())),
            })
            .await?;
        ok(&job.to_json(&id))
    }

    async fn list_jobs(self: Arc<Self>) -> RestResult {
        let jobs = self.jobs.read().await?;
        let mut jobs: Vec<_> = jobs.items.iter().collect();
        jobs.sort_by_key(|(_, job)| std::cmp::Reverse(job.created_ms));
        ok(&jobs.into_iter().map(|(id, job)| job.to_json(id)).collect())
    }

    async fn get_job(self: Arc<Self>, request: RestRequest) -> RestResult {
        let id = request.params.get("id");
        ok(&self.jobs.read().await?.items.get(id).ok_or_else(not_found)?.to_json(id))
    }

    /// A job that has ended stays as it is.
    async fn cancel_job(self: Arc<Self>, request: RestRequest) -> RestResult {
        let id = request.params.get("id");
        let mark = |job: &Job| Job { is_cancelling: job.is_cancelling || !job.is_finished(), ..job.clone() };
        let marked = self.jobs.update(id, |job, _| job.map(mark).map(Some).ok_or_else(not_found)).await?;
        if let Some(job) = marked.after.filter(|job| !job.is_finished()) {
            self.cancel(id, job.number, None).await?;
        }
        self.get_job(request).await
    }

    async fn export_page(self: Arc<Self>, request: RestRequest) -> RestResult {
        let place = match request.query.get("continuation") {
            Some(token) => {
                Place::from_token(token).ok_or_else(|| RestError::invalid("the continuation is not valid"))?
            }
            None => Place::default(),
        };
        let exclude_keys = request.query.flag("excludeKeys")?.unwrap_or(false);
        request.audited_details().add(|| if exclude_keys { "without keys" } else { "with keys" }.to_owned());
        let _permit = self.pages.acquire().await;
        let page = export::page(&self.fleet, place, exclude_keys).await?;
        let mut response = reply::text(StatusCode::OK, "text/plain; charset=utf-8", page.text);
        if let Some(next) = page.next {
            reply::put(&mut response, "x-ms-continuation", &next.token());
        }
        Ok(response)
    }

    /// The permit stands for the piece's memory.
    async fn read_piece(&self, request: &mut RestRequest) -> Result<(Piece, SemaphorePermit<'_>), RestError> {
        let allows_short_keys = request.query.flag("allowShortKeys")?.unwrap_or(false);
        let mut permit =
            self.pieces.acquire().await.map_err(|error| RestError::unavailable(error.to_string()))?;
        let mut reading = pin!(request.read_body(IMPORT_PIECE_BYTES_MAX));
        let body = match timeout(UPLOAD_TURN, &mut reading).await {
            Ok(body) => body?,
            Err(_) => {
                let refusal = |_| {
                    RestError::too_many_requests("the node is receiving too many slow imports; try again")
                };
                drop(std::mem::replace(&mut permit, self.slow_pieces.try_acquire().map_err(refusal)?));
                reading.await?
            }
        };
        Ok((parse_piece(&self.fleet, body, allows_short_keys).await.map_err(RestError::invalid)?, permit))
    }

    async fn check_piece(self: Arc<Self>, mut request: RestRequest) -> RestResult {
        let (mut piece, _permit) = self.read_piece(&mut request).await?;
        let describe = |line: &Line| {
            let action = match line.mode {
                ImportMode::Delete | ImportMode::DeleteIfMatchETag => "delete",
                ImportMode::UpdateTwin | ImportMode::UpdateTwinIfMatchETag => "updateTwin",
                _ => "write",
            };
            json!({ "line": line.number, "identity": line.key.text(), "action": action })
        };
        let mut valid: Vec<Value> = piece.lines.iter().map(describe).collect();
        // The effects reveal stored values.
        if request.principal.may(Action::ExportDevices, Resource::Hub) {
            let effects = effects::of_lines(&self.fleet, &mut piece.lines).await?;
            for (line, effects) in valid.iter_mut().zip(effects) {
                line["effects"] = effects.into();
            }
        }
        ok(
            &json!({ "lines": piece.line_count, "valid": valid, "errors": piece.invalid, "notes": piece.notes }),
        )
    }

    async fn import_piece(self: Arc<Self>, mut request: RestRequest) -> RestResult {
        let modules = match request.query.get("only") {
            None => None,
            Some("devices") => Some(false),
            Some("modules") => Some(true),
            Some(_) => return Err(RestError::invalid("only must be devices or modules")),
        };
        let (Piece { mut lines, invalid, .. }, _permit) = self.read_piece(&mut request).await?;
        if let Some(problem) = invalid.first() {
            let (line, column) = (problem.line, problem.column.unwrap_or(1));
            return Err(RestError::invalid(format!(
                "line {line}, column {column}: {}",
                problem.error_status
            )));
        }
        lines.retain(|line| modules.is_none_or(|modules| line.key.is_module() == modules));
        lines.sort_by_key(|line| line.key.is_module());
        ok(&json!(apply(&self.fleet, lines).await?))
    }
}
