//! The REST API for rollouts, and their health issues.
//!
//! A request changes the catalog, and the leaders follow it. `pause`, `stop` and `cancel` also fence the pass in every partition
//! before they answer.

use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use data_encoding::HEXLOWER;
use fleetline_access::Action;
use fleetline_access::audit::Kind;
use fleetline_access::route::Route;
use fleetline_devices::{FleetAsk, Op};
use fleetline_hub::devices::hub::{AskError, DeviceHub};
use fleetline_hub::http::mount::HttpMount;
use fleetline_hub::http::rest::{Endpoint, RestApi, RestError, RestRequest, RestResult, json_response};
use fleetline_hub::outbound;
use fleetline_iothub::errors::ErrorCode;
use fleetline_iothub::names::check_device_id;
use fleetline_runtime::Service;
use fleetline_runtime::health::{Finding, issue};
use fleetline_updates::check_name;
use fleetline_updates::plan::{Plan, Wait};
use http::StatusCode;
use serde_json::{Value, json};

use super::assignments::{FAILED, REFUSED, SILENT, UNHEALTHY, cancellation};
use super::context::Context;
use super::stop_conditions::Progress;
use super::stored_forms::{RETRIES_MAX, ROLLOUT_IDS, Rollout, Status, next_id, update_key};
use super::twin::Twin;
use super::updates::check_manifest;
use super::{partition, rollout_stages};
use crate::device_changes::TARGET_PATHS;
use crate::partition_pass;

const ROLLOUTS_MAX: usize = 100;
const PLAN_BYTES_MAX: usize = 40 << 10;
/// The failed devices that the details of a rollout list.
const FAILURES_MAX: usize = 100;
/// How often a cancellation is tried for a twin that keeps changing.
const CANCEL_ATTEMPTS: usize = 8;
/// The fields in which a device can state its version.
const INSTALLED_PATHS: &[&str] = &["properties.reported", "modelId"];

pub(super) struct Rollouts {
    pub(super) context: Arc<Context>,
}

const fn change(pattern: &'static str, summary: &'static str, audited: &'static str) -> Route {
    Route::new(pattern, Action::WriteRollouts, summary).audited(Kind::Hub, audited)
}

impl RestApi for Rollouts {
    const KIND: &'static str = "firmware";
    const PREFIX: &'static str = "/hub/rollouts";
    const ROUTES: &'static [Endpoint<Self>] = &[
        Endpoint(Route::new("GET /hub/rollouts", Action::ReadRollouts, "List rollouts"), |rollouts, _| {
            Box::pin(rollouts.list())
        }),
        Endpoint(
            Route::new(
                "GET /hub/rollouts/{name}",
                Action::ReadRollouts,
                "Get a rollout and its failed devices",
            ),
            |rollouts, request| Box::pin(rollouts.get(request)),
        ),
        Endpoint(
            change("PUT /hub/rollouts/{name}", "Start a rollout", "start rollout"),
            |rollouts, request| Box::pin(rollouts.start(request)),
        ),
        Endpoint(
            change("POST /hub/rollouts/{name}/advance", "Open a rollout's next stage", "advance rollout"),
            |rollouts, request| Box::pin(rollouts.advance(request)),
        ),
        Endpoint(
            change("POST /hub/rollouts/{name}/pause", "Pause a rollout", "pause rollout"),
            |rollouts, request| Box::pin(rollouts.halt(request, Status::Paused)),
        ),
        Endpoint(
            change("POST /hub/rollouts/{name}/resume", "Resume a rollout", "resume rollout"),
            |rollouts, request| Box::pin(rollouts.resume(request)),
        ),
        Endpoint(
            change("POST /hub/rollouts/{name}/stop", "Stop a rollout", "stop rollout"),
            |rollouts, request| Box::pin(rollouts.halt(request, Status::Stopped)),
        ),
        Endpoint(
            change(
                "POST /hub/rollouts/{name}/retry",
                "Offer a rollout's update to its failed devices again",
                "retry rollout",
            ),
            |rollouts, request| Box::pin(rollouts.retry(request)),
        ),
        Endpoint(
            change(
                "POST /hub/rollouts/{name}/cancel",
                "Stop a rollout, and cancel its installations",
                "cancel rollout",
            ),
            |rollouts, request| Box::pin(rollouts.cancel(request)),
        ),
        Endpoint(
            change(
                "POST /hub/rollouts/{name}/devices/{id}/cancel",
                "Cancel the installation of one device",
                "cancel installation",
            ),
            |rollouts, request| Box::pin(rollouts.cancel_device(request)),
        ),
        Endpoint(
            change("DELETE /hub/rollouts/{name}", "Remove a stopped rollout", "remove rollout"),
            |rollouts, request| Box::pin(rollouts.remove(request)),
        ),
    ];

    fn device_hub(&self) -> Arc<dyn DeviceHub> {
        self.context.fleet.devices.clone()
    }
}

#[async_trait]
impl Service for Rollouts {
    async fn run(self: Arc<Self>) {
        let context = &self.context;
        tokio::join!(
            context.rollouts.follow(),
            partition::run(context),
            rollout_stages::run(context),
            self.count()
        );
    }

    fn http_routes(self: Arc<Self>) -> Option<Arc<dyn HttpMount>> {
        Some(self)
    }

    fn health_issues(&self) -> Vec<Finding> {
        let Context { fleet, rollouts, holds, .. } = &*self.context;
        let snapshot = rollouts.current();
        if snapshot.items.is_empty() || !fleet.leads(fleet.catalog_partition()) {
            return Vec::new();
        }
        let era = fleet.era();
        let holds = holds.lock();
        let hold = |name: &String| holds.get(name)?.as_deref();
        snapshot.items.iter().filter_map(|(name, rollout)| issue_of(rollout, era, hold(name))).collect()
    }
}

impl Rollouts {
    async fn count(&self) {
        let mut changes = self.context.rollouts.watch();
        metrics::gauge!("fleetline_rollouts_max").set(ROLLOUTS_MAX as f64);
        loop {
            metrics::gauge!("fleetline_rollouts").set(changes.borrow_and_update().items.len() as f64);
            if changes.changed().await.is_err() {
                return;
            }
        }
    }

    async fn list(self: Arc<Self>) -> RestResult {
        let snapshot = self.context.rollouts.read().await?;
        let mut rollouts: Vec<&Rollout> = snapshot.items.values().map(Arc::as_ref).collect();
        rollouts.sort_by_key(|rollout| std::cmp::Reverse(rollout.id));
        Ok(json_response(StatusCode::OK, &self.describe(&rollouts).await.into()))
    }

    async fn get(self: Arc<Self>, request: RestRequest) -> RestResult {
        let rollout = self.find(request.params.get("name")).await?;
        let mut description = self.describe(&[&rollout]).await.remove(0);
        let is_complete = description["isCountComplete"] == true;
        description["failures"] = if is_complete { self.failures(&rollout).await?.into() } else { json!([]) };
        Ok(json_response(StatusCode::OK, &description))
    }

    async fn start(self: Arc<Self>, mut request: RestRequest) -> RestResult {
        let body = request.read_body(PLAN_BYTES_MAX).await?;
        let name = request.params.get("name");
        check_name("rollout name", name).map_err(RestError::invalid)?;
        let plan =
            fleetline_saved::text(&body).and_then(|text| Plan::parse(&text)).map_err(RestError::invalid)?;
        let restricted = plan.target.filter().restrict(TARGET_PATHS);
        restricted.map_err(|error| RestError::invalid(format!("target: {error}")))?;
        if let Some(installed) = &plan.installed {
            let restricted = installed.filter().restrict(INSTALLED_PATHS);
            restricted.map_err(|error| RestError::invalid(format!("installed: {error}")))?;
        }
        let new = self.new_rollout(name, plan).await?;
        let stored = self.context.rollouts.update(name, |old, all| match old {
            // A repeated request is no error.
            Some(old) if old.plan == new.plan && old.is_active() => Ok(Some(old.clone())),
            Some(_) => {
                Err(conflict(format!("the rollout {name} exists; use another name, or remove it first")))
            }
            None if all.items.len() >= ROLLOUTS_MAX => {
                Err(conflict(format!("the hub has {ROLLOUTS_MAX} rollouts; stop and remove some first")))
            }
            None => Ok(Some(new.clone())),
        });
        let stored = stored.await?.after;
        self.respond(&stored.unwrap_or(new)).await
    }

    async fn new_rollout(&self, name: &str, plan: Plan) -> Result<Rollout, RestError> {
        let Context { fleet, updates, origin, .. } = &*self.context;
        let update =
            updates.read().await?.items.get(&update_key(&plan.update)).cloned().ok_or_else(|| {
                RestError::invalid(format!(
                    "there is no update {}; add it with `fleetline update add`",
                    plan.update
                ))
            })?;
        // The keys may have changed since the upload.
        check_manifest(&*fleet.devices, &update)?;
        let created_ms = fleet.now_ms();
        let id = self.take_id().await?;
        let mut secret = [0; 32];
        fleet.devices.random(&mut secret);
        Ok(Rollout {
            name: name.to_owned(),
            number: fleet.new_number(),
            id,
            origin: plan
                .download_origin
                .clone()
                .unwrap_or_else(|| origin(&fleet.devices.settings().host_name)),
            plan,
            update: Arc::unwrap_or_clone(update),
            secret: HEXLOWER.encode(&secret),
            created_ms,
            era: fleet.era(),
            status: Status::Running,
            failure: None,
            revision: 1,
            stage: 0,
            is_stage_offered: false,
            waited_ms: 0,
            restarted_ms: 0,
            retry_ids: Vec::new(),
            is_retrying: false,
            is_cancelled: false,
            deleted_failures: None,
        })
    }

    /// An ID that no rollout has had.
    async fn take_id(&self) -> Result<u32, RestError> {
        let fleet = &self.context.fleet;
        let now_ms = fleet.now_ms();
        let mut id = 0;
        let take = |last: Option<&u32>| {
            id = next_id(last.copied(), now_ms);
            Ok::<_, AskError>(Some(id))
        };
        ROLLOUT_IDS.update(&*fleet.devices, fleet.catalog_partition(), "last", take).await?;
        Ok(id)
    }

    async fn advance(self: Arc<Self>, request: RestRequest) -> RestResult {
        let seen = self.find(request.params.get("name")).await?;
        let name = &seen.name;
        if seen.status_in(self.context.fleet.era()) != Status::Running {
            return Err(conflict(format!("the rollout {name} is not running")));
        }
        if seen.is_in_last_stage() {
            return Err(conflict(format!("the rollout {name} is in its last stage")));
        }
        if !request.query.flag("force")?.unwrap_or(false)
            && let Some(reason) = self.reason_to_hold(&seen).await?
        {
            return Err(conflict(format!(
                "the next stage is not open: {reason}; use force to open it anyway"
            )));
        }
        let advanced = self.modify(name, |rollout| {
            if (rollout.number, rollout.revision) != (seen.number, seen.revision) {
                return Err(conflict(format!(
                    "the rollout {name} has just changed; look at it, and try again"
                )));
            }
            Ok(rollout.in_next_stage())
        });
        self.respond(&advanced.await?).await
    }

    async fn reason_to_hold(&self, rollout: &Rollout) -> Result<Option<String>, AskError> {
        if !rollout.is_stage_offered && !rollout_stages::is_scanned(&self.context, rollout).await? {
            return Ok(Some("some devices of this stage have no offer yet".to_owned()));
        }
        let (counts, failure) = rollout_stages::counts(&self.context.fleet, &[rollout.number]).await;
        let progress = rollout_stages::progress(&self.context.fleet, rollout, &counts).await;
        failure.map_or_else(|| Ok(progress.reason_to_hold(&rollout.plan.stop)), Err)
    }

    /// Pauses or stops a rollout. When this succeeds, no further offer is made.
    async fn halt(self: Arc<Self>, request: RestRequest, status: Status) -> RestResult {
        let name = request.params.get("name");
        let halted = self.modify(name, |rollout| match rollout.status {
            current if current == status && !rollout.is_retrying => Ok(rollout.clone()),
            Status::Running | Status::Paused => Ok(rollout.with_status(status)),
            Status::Stopped | Status::Removing => Err(has_stopped(name)),
        });
        self.confirm_halt(&halted.await?).await
    }

    async fn confirm_halt(&self, rollout: &Rollout) -> RestResult {
        partition_pass::stop(&self.context.fleet, rollout.number, rollout.revision).await.map_err(
            |error| {
                let text = format!(
                    "the change is saved, but a partition has not confirmed it yet ({error}); try again"
                );
                RestError::unavailable(text)
            },
        )?;
        self.respond(rollout).await
    }

    /// Stops a rollout, and has the leaders take the offer from the devices that have started.
    async fn cancel(self: Arc<Self>, request: RestRequest) -> RestResult {
        let cancelled = self.modify(request.params.get("name"), |rollout| {
            if rollout.is_cancelled || rollout.status == Status::Removing {
                return Ok(rollout.clone());
            }
            Ok(Rollout { is_cancelled: true, ..rollout.with_status(Status::Stopped) })
        });
        self.confirm_halt(&cancelled.await?).await
    }

    async fn cancel_device(self: Arc<Self>, request: RestRequest) -> RestResult {
        let fleet = &self.context.fleet;
        let rollout = self.find(request.params.get("name")).await?;
        let id = request.params.get("id");
        check_device_id(id).map_err(|error| RestError::invalid(error.to_string()))?;
        for _ in 0..CANCEL_ATTEMPTS {
            let view = self.context.device(id).await?;
            let view = view.ok_or_else(|| RestError::not_found(format!("there is no device {id:?}")))?;
            let Some(change) = cancellation(&rollout, &Twin::decode(&view)?) else {
                return Err(conflict(format!(
                    "the device {id} is not installing the update of the rollout {}",
                    rollout.name
                )));
            };
            match fleet.devices.change(fleet.partition_of(id), Op::Configure(change)).await {
                Ok(_) => return self.respond(&rollout).await,
                Err(AskError::Refused(refusal)) if refusal.code == ErrorCode::PreconditionFailed.number() => {
                }
                Err(error) => return Err(error.into()),
            }
        }
        Err(conflict(format!("the twin of {id} keeps changing; try again")))
    }

    /// Pauses a rollout until the leaders have reset its failed devices. It then runs with a new ID for its offers.
    async fn retry(self: Arc<Self>, request: RestRequest) -> RestResult {
        let fleet = &self.context.fleet;
        let seen = self.find(request.params.get("name")).await?;
        // The keys may have changed since the rollout has stopped.
        check_manifest(&*fleet.devices, &seen.update)?;
        let (name, era, now_ms) = (&seen.name, fleet.era(), fleet.now_ms());
        let id = seen.next_retry_id(now_ms).ok_or_else(|| {
            conflict(format!("the rollout {name} was retried {RETRIES_MAX} times; start a new rollout"))
        })?;
        let retried = self.modify(name, |old| {
            if old.is_retrying_in(era) || old.has_id(id) {
                return Ok(old.clone());
            }
            if old.status == Status::Removing || old.number != seen.number {
                return Err(conflict(format!("the rollout {name} was removed; start a new rollout")));
            }
            if old.era != era && outbound::is_paused(&*fleet.cluster) {
                return Err(hub_is_paused());
            }
            Ok(Rollout {
                era,
                restarted_ms: if old.era == era { old.restarted_ms } else { now_ms },
                failure: None,
                is_stage_offered: false,
                waited_ms: 0,
                retry_ids: old.retry_ids.iter().copied().chain([id]).collect(),
                is_retrying: true,
                is_cancelled: false,
                ..old.with_status(Status::Paused)
            })
        });
        self.respond(&retried.await?).await
    }

    async fn resume(self: Arc<Self>, request: RestRequest) -> RestResult {
        let fleet = &self.context.fleet;
        let name = request.params.get("name");
        let (era, now_ms) = (fleet.era(), fleet.now_ms());
        let resumed = self.modify(name, |rollout| match rollout.status_in(era) {
            Status::Running => Ok(rollout.clone()),
            Status::Paused if rollout.is_retrying_in(era) => Ok(rollout.clone()),
            Status::Paused if rollout.era == era => Ok(rollout.with_status(Status::Running)),
            Status::Paused if outbound::is_paused(&*fleet.cluster) => Err(hub_is_paused()),
            Status::Paused => {
                Ok(Rollout { era, restarted_ms: now_ms, ..rollout.with_status(Status::Running) })
            }
            Status::Stopped | Status::Removing => Err(has_stopped(name)),
        });
        self.respond(&resumed.await?).await
    }

    async fn remove(self: Arc<Self>, request: RestRequest) -> RestResult {
        let name = request.params.get("name");
        let removing = self.modify(name, |rollout| match rollout.status {
            Status::Removing => Ok(rollout.clone()),
            Status::Stopped => Ok(rollout.with_status(Status::Removing)),
            Status::Running | Status::Paused => Err(conflict(format!("stop the rollout {name} first"))),
        });
        self.respond(&removing.await?).await
    }

    async fn find(&self, name: &str) -> Result<Arc<Rollout>, RestError> {
        self.context.rollouts.read().await?.items.get(name).cloned().ok_or_else(|| not_found(name))
    }

    async fn modify(
        &self,
        name: &str,
        change: impl Fn(&Rollout) -> Result<Rollout, RestError> + Send + Sync,
    ) -> Result<Rollout, RestError> {
        let updated = self.context.rollouts.update(name, |old, _| old.map(&change).transpose()).await?;
        updated.after.ok_or_else(|| not_found(name))
    }

    async fn respond(&self, rollout: &Rollout) -> RestResult {
        Ok(json_response(StatusCode::OK, &self.describe(&[rollout]).await.remove(0)))
    }

    /// One JSON object for each rollout. A partition without a leader is left out of the counts, so that an operator
    /// can still find and stop a rollout.
    async fn describe(&self, rollouts: &[&Rollout]) -> Vec<Value> {
        if rollouts.is_empty() {
            return Vec::new();
        }
        let numbers: Vec<u64> = rollouts.iter().map(|rollout| rollout.number).collect();
        let (counts, failure) = rollout_stages::counts(&self.context.fleet, &numbers).await;
        let (era, now_ms) = (self.context.fleet.era(), self.context.fleet.now_ms());
        let mut descriptions = Vec::new();
        for rollout in rollouts {
            let progress = match failure {
                None => rollout_stages::progress(&self.context.fleet, rollout, &counts).await,
                Some(_) => Progress::of(rollout.number, &counts),
            };
            descriptions.push(json!({
                "name": rollout.name,
                "id": rollout.id,
                "createdMs": rollout.created_ms,
                "plan": rollout.plan,
                "status": rollout.status_in(era),
                "detail": detail(rollout, &progress, era, now_ms),
                "retries": rollout.retry_ids.len(),
                "stage": rollout.stage + 1,
                "devices": progress,
                "isCountComplete": failure.is_none(),
            }));
        }
        descriptions
    }

    async fn failures(&self, rollout: &Rollout) -> Result<Vec<Value>, RestError> {
        let fleet = &self.context.fleet;
        let mut failures = Vec::new();
        for partition in fleet.partitions() {
            let limit = FAILURES_MAX.saturating_sub(failures.len()) as u32;
            if limit == 0 {
                break;
            }
            let states = vec![FAILED, SILENT, UNHEALTHY, REFUSED];
            let ask = FleetAsk::assigned(rollout.number, states, None, Bytes::new(), limit);
            for view in fleet.ask(partition, ask).await?.views {
                let twin = Twin::decode(&view)?;
                let state = match view.twin.assignment(rollout.number).map(|assignment| assignment.state) {
                    Some(FAILED) => "failed",
                    Some(SILENT) => "silent",
                    Some(UNHEALTHY) => "unhealthy",
                    Some(REFUSED) => "refused",
                    _ => continue,
                };
                let error = twin.error_for(rollout).filter(|_| state == "failed");
                failures.push(json!({ "deviceId": twin.device(), "state": state, "error": error }));
            }
        }
        Ok(failures)
    }
}

/// One sentence about what the rollout is doing.
fn detail(rollout: &Rollout, progress: &Progress, era: u32, now_ms: u64) -> String {
    let is_window_closed = rollout.plan.window.as_ref().is_some_and(|window| !window.is_open(now_ms));
    let has_offers_to_make = !rollout.is_stage_offered || progress.waiting > 0;
    let text = match (rollout.status_in(era), &rollout.failure) {
        (Status::Removing, _) => "removing the rollout from all twins",
        (Status::Stopped, Some(failure)) => return format!("stopped itself: {failure}"),
        (Status::Stopped, None) if rollout.is_cancelled => "cancelled by an operator",
        (Status::Stopped, None) => "stopped by an operator",
        (Status::Paused, _) if rollout.is_paused_by_restore(era) => "paused by a restore or a recovery",
        (Status::Paused, _) if rollout.is_retrying => {
            "preparing to offer the update to the failed devices again"
        }
        (Status::Paused, _) => "paused by an operator",
        _ if has_offers_to_make && is_window_closed => "waiting for the window to open",
        _ if !rollout.is_stage_offered => "offering the update to the devices of this stage",
        _ if !rollout.is_in_last_stage() => return next_stage_detail(rollout, progress),
        _ if progress.awaits_devices() => "waiting for devices",
        _ => return final_detail(rollout, progress),
    };
    text.to_owned()
}

/// Describes a rollout in its last stage whose devices all have a verdict.
fn final_detail(rollout: &Rollout, progress: &Progress) -> String {
    let Plan { stop, stages, .. } = &rollout.plan;
    if let Some(failures) = progress.without(rollout.deleted_failures).failures_over(stop) {
        return format!("about to stop itself: {failures}");
    }
    let percent = stages.last().map_or_else(String::new, |stage| stage.percent.to_string());
    format!("complete for {percent} of the target; devices that start to match still get the update")
}

fn next_stage_detail(rollout: &Rollout, progress: &Progress) -> String {
    match (progress.reason_to_hold(&rollout.plan.stop), rollout.plan.wait_after(rollout.stage)) {
        (Some(reason), _) => format!("the next stage is on hold: {reason}"),
        // People read this text, so it has the phrase of `Cause::AwaitsOperator` without the tag.
        (None, Wait::Manual) => "waiting for an operator to open the next stage".to_owned(),
        (None, Wait::For(_)) if progress.lacks_success() => {
            "the next stage is on hold: no device has succeeded".to_owned()
        }
        (None, Wait::For(wait)) => {
            let minutes = wait.millis().saturating_sub(rollout.waited_ms).div_ceil(60_000).max(1);
            format!("the next stage opens in at most {minutes} min")
        }
    }
}

fn issue_of(rollout: &Rollout, era: u32, hold: Option<&str>) -> Option<Finding> {
    let name = &rollout.name;
    if rollout.is_paused_by_restore(era) {
        let what = format!("the rollout {name} is paused, because the hub was restored or recovered");
        let todo = format!("run `fleetline rollout resume {name}`, or `fleetline rollout stop {name}`");
        return Some(issue("rollout-paused", name, what, todo));
    }
    if let Some(failures) = hold.filter(|_| rollout.status == Status::Running) {
        let what = format!("the next stage of the rollout {name} is on hold: {failures}");
        let todo = format!(
            "see the failed devices with `fleetline rollout show {name}`, then run `fleetline rollout retry {name}`, \
             `fleetline rollout advance {name} --force` or `fleetline rollout stop {name}`"
        );
        return Some(issue("rollout-held", name, what, todo));
    }
    let failure = rollout.failure.as_ref().filter(|_| rollout.status == Status::Stopped)?;
    let todo = format!(
        "see the failed devices with `fleetline rollout show {name}`, then run `fleetline rollout retry {name}` or \
         `fleetline rollout remove {name}`"
    );
    Some(issue("rollout-stopped", name, format!("the rollout {name} has stopped itself: {failure}"), todo))
}

fn conflict(text: String) -> RestError {
    RestError::new(StatusCode::CONFLICT, text)
}

fn hub_is_paused() -> RestError {
    conflict("this hub was restored and is paused; run `fleetline cluster resume` first".to_owned())
}

fn has_stopped(name: &str) -> RestError {
    conflict(format!("the rollout {name} has stopped; retry it, or start a new rollout"))
}

fn not_found(name: &str) -> RestError {
    RestError::not_found(format!("there is no rollout {name:?}"))
}
