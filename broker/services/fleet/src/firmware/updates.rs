//! The REST API for updates, and the task that keeps this node's files in line with the catalog.
//!
//! Invariant: an update enters the catalog only after its file is durable on two nodes or in a shared store. A file is
//! deleted only when no update or rollout names it, and it is too old to belong to an upload in progress.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use fleetline_access::Action;
use fleetline_access::audit::Kind;
use fleetline_access::route::Route;
use fleetline_hub::devices::hub::DeviceHub;
use fleetline_hub::http::mount::HttpMount;
use fleetline_hub::http::reply;
use fleetline_hub::http::rest::{Endpoint, RestApi, RestError, RestRequest, RestResult, json_response};
use fleetline_hub::outbound;
use fleetline_runtime::Service;
use fleetline_runtime::health::{Finding, issue};
use fleetline_settings::definitions::fleet::FLEET;
use fleetline_updates::check_name;
use fleetline_updates::manifest::{PublicKey, SignedManifest};
use fleetline_updates::plan::UpdateName;
use futures::stream;
use http::{StatusCode, header};
use http_body_util::BodyExt;
use hyper::body::{Body as _, Incoming};
use parking_lot::Mutex;
use serde_json::json;
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};

use super::context::Context;
use super::files::FileError;
use super::stored_forms::{Rollout, Update, update_key};
use crate::catalog::Snapshot;

const UPDATES_MAX: usize = 1000;
/// Concurrent uploads to one node. Each holds 5 MiB in memory.
const UPLOADS_MAX: usize = 4;
/// How long an upload may send nothing.
const UPLOAD_IDLE_MAX: Duration = Duration::from_secs(60);
const MANIFEST_HEADER: &str = "x-fleetline-manifest";
/// How often a node checks that it has all files, and how often while it lacks some.
const CHECK_INTERVAL: Duration = Duration::from_secs(300);
const RETRY_INTERVAL: Duration = Duration::from_secs(10);
const SWEEP_INTERVAL: Duration = Duration::from_secs(3600);
/// A file that nothing names is kept for this long, because its upload may be waiting for the second copy.
const UNUSED_FILE_AGE_MS: u64 = 6 * 3_600_000;

pub(super) struct Updates {
    context: Arc<Context>,
    uploads: Semaphore,
    /// The updates whose files this node can't get, with the cause.
    missing: Mutex<Vec<(String, String)>>,
}

impl RestApi for Updates {
    const KIND: &'static str = "firmware";
    const PREFIX: &'static str = "/hub/updates";
    const ROUTES: &'static [Endpoint<Self>] = &[
        Endpoint(
            Route::new("GET /hub/updates", Action::ReadRollouts, "List firmware updates"),
            |updates, _| Box::pin(updates.list()),
        ),
        Endpoint(
            Route::new(
                "PUT /hub/updates/{name}/{version}",
                Action::WriteRollouts,
                "Upload a firmware update",
            )
            .audited(Kind::Hub, "add update"),
            |updates, request| Box::pin(updates.add(request)),
        ),
        Endpoint(
            Route::new(
                "DELETE /hub/updates/{name}/{version}",
                Action::WriteRollouts,
                "Remove a firmware update",
            )
            .audited(Kind::Hub, "remove update"),
            |updates, request| Box::pin(updates.remove(request)),
        ),
    ];

    fn device_hub(&self) -> Arc<dyn DeviceHub> {
        self.context.fleet.devices.clone()
    }
}

#[async_trait]
impl Service for Updates {
    async fn run(self: Arc<Self>) {
        tokio::join!(self.context.updates.follow(), self.keep_copies(), self.sweep_periodically());
    }

    fn http_routes(self: Arc<Self>) -> Option<Arc<dyn HttpMount>> {
        Some(self)
    }

    fn health_issues(&self) -> Vec<Finding> {
        // Each node reports its own files, because it can't serve the downloads of a file that it lacks.
        let node = Some(self.context.fleet.cluster.node().0);
        let describe = |(update, cause): &(String, String)| {
            let what = format!("the file of the update {update} is missing: {cause}");
            let todo = "repair the node's disk or store if that is the cause; otherwise upload the same file again with \
                        `fleetline update add`, or remove the update";
            Finding { node, ..issue("update-file-missing", update, what, todo) }
        };
        self.missing.lock().iter().map(describe).collect()
    }
}

impl Updates {
    pub(super) fn new(context: Arc<Context>) -> Updates {
        Updates { context, uploads: Semaphore::new(UPLOADS_MAX), missing: Mutex::default() }
    }

    async fn list(self: Arc<Self>) -> RestResult {
        let snapshot = self.context.updates.read().await?;
        let updates: Vec<&Update> = snapshot.items.values().map(Arc::as_ref).collect();
        Ok(json_response(StatusCode::OK, &json!(updates)))
    }

    async fn add(self: Arc<Self>, mut request: RestRequest) -> RestResult {
        let mut body = request.take_body().ok_or_else(|| RestError::invalid("the request has no body"))?;
        let added = self.store(&request, &mut body).await;
        // A client that is still sending would see a broken connection instead of the error.
        if added.is_err() && !request.headers.contains_key(header::EXPECT) {
            while let Ok(Some(_)) = next_chunk(&mut body).await {}
        }
        Ok(json_response(StatusCode::OK, &json!(added?)))
    }

    async fn store(&self, request: &RestRequest, body: &mut Incoming) -> Result<Update, RestError> {
        let Context { fleet, updates, copies, .. } = &*self.context;
        let key = update_key(&name_in(request)?);
        let mut update = announced(request, body, fleet.now_ms())?;
        check_manifest(&*fleet.devices, &update)?;
        let snapshot = updates.read().await?;
        self.check_room(snapshot.items.get(&key).map(Arc::as_ref), &update, &snapshot)?;
        let _permit = self.uploads.try_acquire().map_err(|_| {
            RestError::unavailable(format!(
                "this node is already receiving {UPLOADS_MAX} updates; try again later"
            ))
        })?;
        let chunks = stream::try_unfold(body, |body| async move {
            Ok::<_, FileError>(next_chunk(body).await?.map(|chunk| (chunk, body)))
        });
        let hashes = copies.storage.write(&update.sha256, update.size, chunks).await.map_err(upload_error)?;
        request.confirm_caller().await?;
        (update.sha1, update.md5) = (hashes.sha1, hashes.md5);
        copies.make_second(&update.sha256, update.size).await.map_err(|cause| {
            RestError::unavailable(format!(
                "the update was not added, because no second node could store its file: {cause}"
            ))
        })?;
        let stored = updates.update(&key, |old, snapshot| {
            self.check_room(old, &update, snapshot)?;
            let created_ms = old.map_or(update.created_ms, |old| old.created_ms);
            let manifest = update.manifest.clone().or_else(|| old?.manifest.clone());
            Ok::<_, RestError>(Some(Update { created_ms, manifest, ..update.clone() }))
        });
        let stored = stored.await?.after;
        Ok(stored.unwrap_or(update))
    }

    /// Checks that the update's name is free or has the same file, and that the hub's limits allow it.
    fn check_room(
        &self,
        old: Option<&Update>,
        new: &Update,
        all: &Snapshot<Update>,
    ) -> Result<(), RestError> {
        let conflict = |text: String| Err(RestError::new(StatusCode::CONFLICT, text));
        match old {
            Some(old) if old.sha256 == new.sha256 => return Ok(()),
            Some(Update { name, version, .. }) => {
                return conflict(format!("the update {name} {version} has another file; use a new version"));
            }
            None if all.items.len() >= UPDATES_MAX => {
                return conflict(format!("the hub has {UPDATES_MAX} updates; remove some first"));
            }
            None => {}
        }
        let total = total_bytes(all.items.values().map(Arc::as_ref).chain([new]));
        let bytes_max = self.context.copies.storage.bytes_max;
        if total > bytes_max {
            let text = format!(
                "the update files would take {total} bytes, and the node option updates_max allows {bytes_max}; remove \
                 an update, or raise the option"
            );
            return Err(RestError::too_large(text));
        }
        Ok(())
    }

    async fn remove(self: Arc<Self>, request: RestRequest) -> RestResult {
        let name = name_in(&request)?;
        let rollouts = self.context.rollouts.read().await?;
        if let Some(rollout) = rollouts.items.values().find(|rollout| rollout.plan.update == name) {
            let text =
                format!("the rollout {} uses the update {name}; remove the rollout first", rollout.name);
            return Err(RestError::new(StatusCode::CONFLICT, text));
        }
        let missing = || RestError::not_found(format!("there is no update {name}"));
        self.context
            .updates
            .update(&update_key(&name), |old, _| old.map(|_| None).ok_or_else(missing))
            .await?;
        Ok(reply::empty(StatusCode::NO_CONTENT))
    }

    /// Pulls the files that this node lacks. Never returns.
    async fn keep_copies(&self) {
        let Context { updates, rollouts, copies, .. } = &*self.context;
        let mut changes = updates.watch();
        loop {
            let snapshot = changes.borrow_and_update().clone();
            self.publish_gauges(&snapshot);
            let mut missing = Vec::new();
            for update in in_use(&snapshot, &rollouts.current()).into_values() {
                if let Err(error) = copies.ensure_local(&update.sha256, update.size).await {
                    missing.push((format!("{} {}", update.name, update.version), error.to_string()));
                }
            }
            let interval = if missing.is_empty() { CHECK_INTERVAL } else { RETRY_INTERVAL };
            let before = std::mem::replace(&mut *self.missing.lock(), missing.clone());
            for (update, cause) in missing.iter().filter(|entry| !before.contains(entry)) {
                tracing::warn!(update, cause, "this node can't get the file of an update");
            }
            drop(timeout(interval, changes.changed()).await);
        }
    }

    fn publish_gauges(&self, snapshot: &Snapshot<Update>) {
        metrics::gauge!("fleetline_updates").set(snapshot.items.len() as f64);
        metrics::gauge!("fleetline_updates_max").set(UPDATES_MAX as f64);
        let bytes = total_bytes(snapshot.items.values().map(Arc::as_ref));
        metrics::gauge!("fleetline_update_bytes").set(bytes as f64);
        let bytes_max = self.context.copies.storage.bytes_max;
        if bytes_max < u64::MAX {
            metrics::gauge!("fleetline_update_bytes_max").set(bytes_max as f64);
        }
    }

    async fn sweep_periodically(&self) {
        loop {
            sleep(SWEEP_INTERVAL).await;
            // A restored copy may share its store with the live hub.
            outbound::allowed(&*self.context.fleet.cluster).await;
            let before_ms = self.context.fleet.now_ms().saturating_sub(UNUSED_FILE_AGE_MS);
            if let Err(error) = sweep(&self.context, before_ms).await {
                tracing::warn!(%error, "unused update files can't be deleted");
            }
        }
    }
}

/// Deletes the files that nothing names, and that were last written before this time. Continues after a file that can't be
/// deleted, and returns its error.
pub(super) async fn sweep(
    context: &Context,
    before_ms: u64,
) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
    let storage = &context.copies.storage;
    let mut unused = storage.older_than(before_ms).await?;
    let known = in_use(&context.updates.current(), &context.rollouts.current());
    unused.retain(|sha256| !known.contains_key(sha256));
    let mut result = Ok(());
    for sha256 in unused {
        // This node's copy of the catalog may be old.
        let (updates, rollouts) = (context.updates.read().await?, context.rollouts.read().await?);
        if !in_use(&updates, &rollouts).contains_key(&sha256) {
            result = result.and(storage.delete(&sha256).await);
        }
    }
    Ok(result?)
}

/// Checks that the manifest describes the update. If the hub has keys, the manifest must exist and be signed with one.
pub(super) fn check_manifest(hub: &dyn DeviceHub, update: &Update) -> Result<(), RestError> {
    let settings = hub.settings();
    let unreadable =
        || RestError::unavailable("this node can't read the setting fleet, which has the signing keys");
    let pems = &settings.try_get(&FLEET).ok_or_else(unreadable)?.update_keys;
    let Some(text) = &update.manifest else {
        let text = "this hub takes only signed updates: sign the file with `fleetline update sign`, and add it with \
                    its manifest";
        return if pems.is_empty() { Ok(()) } else { Err(RestError::invalid(text)) };
    };
    let signed = SignedManifest::parse(text).map_err(|error| RestError::invalid(error.to_string()))?;
    let manifest = &signed.manifest;
    if (&manifest.name, &manifest.version) != (&update.name, &update.version) {
        let text = format!("the manifest is for the update {:?} {:?}", manifest.name, manifest.version);
        return Err(RestError::invalid(text));
    }
    if manifest.size != update.size || manifest.sha256 != update.sha256 {
        return Err(RestError::invalid("the manifest is for another file: its size or its hash differs"));
    }
    if pems.is_empty() {
        return Ok(());
    }
    let keys: Vec<PublicKey> = pems.iter().filter_map(|pem| PublicKey::from_pem(pem).ok()).collect();
    signed
        .verify(&keys)
        .map_err(|error| RestError::invalid(format!("{error}; see updateKeys in the setting fleet")))
}

fn name_in(request: &RestRequest) -> Result<UpdateName, RestError> {
    UpdateName::new(request.params.get("name"), request.params.get("version")).map_err(RestError::invalid)
}

/// The update that the head of an upload announces. It has no SHA-1 and MD5 hashes yet.
fn announced(request: &RestRequest, body: &Incoming, now_ms: u64) -> Result<Update, RestError> {
    let UpdateName { name, version } = name_in(request)?;
    let size = match body.size_hint().exact() {
        None => {
            return Err(RestError::new(StatusCode::LENGTH_REQUIRED, "send the file with a Content-Length"));
        }
        Some(0) => return Err(RestError::invalid("the file is empty")),
        Some(size) => size,
    };
    let sha256 = request.query.get("sha256").unwrap_or_default().to_ascii_lowercase();
    if sha256.len() != 64 || !sha256.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        return Err(RestError::invalid(
            "the parameter sha256 must be the file's SHA-256 hash, as 64 hex digits",
        ));
    }
    let file_name = request.query.get("fileName").unwrap_or(&name).to_owned();
    check_name("file name", &file_name).map_err(RestError::invalid)?;
    let manifest = request.headers.get(MANIFEST_HEADER);
    let manifest = manifest.map(|value| String::from_utf8_lossy(value.as_bytes()).into_owned());
    let (sha1, md5) = (String::new(), String::new());
    Ok(Update { name, version, file_name, size, sha256, sha1, md5, manifest, created_ms: now_ms })
}

async fn next_chunk(body: &mut Incoming) -> Result<Option<Bytes>, FileError> {
    let stalled = |_| FileError::Source(format!("no bytes arrived for {} s", UPLOAD_IDLE_MAX.as_secs()));
    let frame = timeout(UPLOAD_IDLE_MAX, body.frame()).await.map_err(stalled)?.transpose();
    let frame = frame.map_err(|error| FileError::Source(format!("the upload has ended early: {error}")))?;
    Ok(frame.and_then(|frame| frame.into_data().ok()))
}

fn upload_error(error: FileError) -> RestError {
    tracing::warn!(%error, "an update file was not stored");
    let status = match error {
        FileError::Source(_) => StatusCode::BAD_REQUEST,
        FileError::DiskFull { .. } => StatusCode::PAYLOAD_TOO_LARGE,
        FileError::Store(_) | FileError::Disk(_) => StatusCode::SERVICE_UNAVAILABLE,
    };
    RestError::new(status, error.to_string())
}

/// The size of the files of these updates. A file that several updates share counts once.
fn total_bytes<'a>(updates: impl Iterator<Item = &'a Update>) -> u64 {
    let sizes: BTreeMap<&str, u64> = updates.map(|update| (update.sha256.as_str(), update.size)).collect();
    sizes.into_values().fold(0, u64::saturating_add)
}

/// One update for each file that is in use, by the file's hash.
fn in_use(updates: &Snapshot<Update>, rollouts: &Snapshot<Rollout>) -> BTreeMap<String, Update> {
    let of_rollouts = rollouts.items.values().map(|rollout| &rollout.update);
    let all = updates.items.values().map(Arc::as_ref).chain(of_rollouts);
    all.map(|update| (update.sha256.clone(), update.clone())).collect()
}
