//! The REST API that deploys and manages function apps.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use fleetline_access::Action;
use fleetline_access::audit::Kind;
use fleetline_access::route::Route;
use fleetline_hub::devices::hub::DeviceHub;
use fleetline_hub::http::reply::{self, empty};
use fleetline_hub::http::rest::{
    Endpoint, RestApi, RestError, RestRequest, RestResult, from_json, json_response,
};
use fleetline_iothub::model::json_text;
use fleetline_runtime::discards::Consent;
use futures::StreamExt;
use http::StatusCode;
use http_body_util::{BodyExt, StreamBody};
use hyper::body::{Body as _, Frame, Incoming};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::json;
use tokio::io::AsyncReadExt;
use tokio::sync::Semaphore;

use super::{checkpoints, logs};
use crate::context::Core;
use crate::deploy::deployer::{Deployed, Deployer};
use crate::deploy::keys;
use crate::error::FunctionsError;
use crate::hosting::HostedApps;
use crate::platforms;
use crate::status::StatusReader;
use crate::storage::app_store::AppStore;
use crate::storage::archive_file::{ArchiveFile, check_size};

/// The size limit of every request body except an archive.
const JSON_BYTES_MAX: usize = 1 << 20;
const DOWNLOAD_PIECE_BYTES: usize = 256 << 10;

/// Limits the archives in transit on this node's disk. Further requests wait in their connections.
static UPLOADS: Semaphore = Semaphore::const_new(4);

/// A route that shows no secrets and changes nothing.
const fn reading(pattern: &'static str, summary: &'static str) -> Route {
    Route::new(pattern, Action::ReadFunctions, summary)
}

/// A route that changes an app or shows its code or secrets. Each one is audited.
const fn managing(pattern: &'static str, summary: &'static str, audited_as: &'static str) -> Route {
    Route::new(pattern, Action::WriteFunctions, summary).audited(Kind::Hub, audited_as)
}

/// The management API of the functions service.
pub(crate) struct Management {
    pub(crate) core: Arc<Core>,
    pub(crate) store: Arc<AppStore>,
    pub(crate) apps: Arc<HostedApps>,
    pub(crate) deployer: Arc<Deployer>,
    pub(crate) status: Arc<StatusReader>,
}

impl RestApi for Management {
    const KIND: &'static str = "functions";
    const PREFIX: &'static str = "/";
    const ERROR_FIELD: &'static str = "error";
    const ROUTES: &'static [Endpoint<Self>] = &[
        Endpoint(reading("GET /functions/apps", "List function apps"), |api, _| Box::pin(api.list())),
        Endpoint(
            reading("GET /functions/apps/{app}", "Get an app's versions, functions and counters"),
            |api, request| Box::pin(api.status(request)),
        ),
        Endpoint(reading("GET /functions/apps/{app}/logs", "Read or follow an app's log"), |api, request| {
            Box::pin(api.logs(request))
        }),
        Endpoint(
            managing(
                "POST /functions/apps/{app}",
                "Deploy an app from a zip or tar.gz archive",
                "deploy app",
            ),
            |api, request| Box::pin(api.deploy(request)),
        ),
        Endpoint(
            managing(
                "GET /functions/apps/{app}/archive",
                "Download the archive of an app's active version",
                "download app",
            ),
            |api, request| Box::pin(api.download(request)),
        ),
        Endpoint(
            managing(
                "POST /functions/apps/{app}/archive",
                "Upload an archive for a hub file, without deploying it",
                "upload app",
            ),
            |api, request| Box::pin(api.upload(request)),
        ),
        Endpoint(managing("DELETE /functions/apps/{app}", "Delete an app", "delete app"), |api, request| {
            Box::pin(api.delete(request))
        }),
        Endpoint(
            managing(
                "POST /functions/apps/{app}/rollback",
                "Activate an earlier version of an app",
                "change app",
            )
            .about("{app}/rollback"),
            |api, request| Box::pin(api.roll_back(request)),
        ),
        Endpoint(
            managing(
                "POST /hub/functions/{app}/restart",
                "Restart an app's workers on all nodes",
                "change app",
            )
            .about("{app}/restart"),
            |api, request| Box::pin(api.restart(request)),
        ),
        Endpoint(
            managing("GET /functions/apps/{app}/settings", "Read an app's settings", "read settings of app"),
            |api, request| Box::pin(api.settings(request)),
        ),
        Endpoint(
            managing(
                "PUT /functions/apps/{app}/settings",
                "Replace an app's settings",
                "change settings of app",
            ),
            |api, request| Box::pin(api.set_settings(request)),
        ),
        Endpoint(
            managing("GET /functions/apps/{app}/keys", "Read an app's keys", "read keys of app"),
            |api, request| Box::pin(api.keys(request)),
        ),
        Endpoint(
            managing("POST /functions/apps/{app}/keys", "Generate a function key", "change keys of app"),
            |api, request| Box::pin(api.generate_key(request)),
        ),
        Endpoint(
            managing(
                "POST /functions/apps/{app}/functions/{function}/enable",
                "Enable a function",
                "change app",
            )
            .about("{app}/functions/{function}/enable"),
            |api, request| Box::pin(api.set_enabled(request, true)),
        ),
        Endpoint(
            managing(
                "POST /functions/apps/{app}/functions/{function}/disable",
                "Disable a function",
                "change app",
            )
            .about("{app}/functions/{function}/disable"),
            |api, request| Box::pin(api.set_enabled(request, false)),
        ),
        Endpoint(
            managing(
                "PATCH /hub/functions/{app}/{function}/checkpoints",
                "Move a disabled function's checkpoints",
                "move checkpoints of function",
            )
            .about("{app}/{function}"),
            |api, request| Box::pin(api.move_checkpoints(request)),
        ),
        Endpoint(reading("GET /hub/functions/platforms", "List the nodes' language runtimes"), |api, _| {
            Box::pin(api.platforms())
        }),
    ];

    fn device_hub(&self) -> Arc<dyn DeviceHub> {
        self.core.devices.clone()
    }
}

/// Without a version, the app returns to the version that the active one has replaced.
#[derive(Deserialize, Default)]
#[serde(default)]
struct Rollback {
    version: Option<u64>,
}

/// Without a function, the key is valid for the whole app.
#[derive(Deserialize)]
struct NewKey {
    function: Option<String>,
    name: Option<String>,
}

impl Management {
    async fn list(self: Arc<Self>) -> RestResult {
        Ok(json_response(StatusCode::OK, &self.status.list()))
    }

    async fn platforms(self: Arc<Self>) -> RestResult {
        Ok(json_response(StatusCode::OK, &platforms::of_cluster(&self.core).await))
    }

    async fn status(self: Arc<Self>, request: RestRequest) -> RestResult {
        Ok(json_response(StatusCode::OK, &self.status.status(request.params.get("app")).await?))
    }

    async fn logs(self: Arc<Self>, request: RestRequest) -> RestResult {
        logs::show(&self.store, &self.status, request).await
    }

    async fn deploy(self: Arc<Self>, mut request: RestRequest) -> RestResult {
        let settings = added_settings(&request)?;
        let is_forced = request.query.flag("force")?.unwrap_or(false);
        let body = request.take_body().ok_or_else(|| RestError::invalid("the request has no archive"))?;
        let upload = UPLOADS.acquire().await;
        let archive = self.receive(&request, body).await?;
        let app = self.app_to_change(&request)?;
        let (name, consent) = (app.to_owned(), Consent::of(&request.headers));
        // A task finishes even if the caller disconnects, so it leaves no half-stored archive in the cluster.
        let deploying = tokio::spawn(async move {
            let _upload = upload;
            self.deployer.deploy_file(&name, archive, settings, is_forced, consent).await
        });
        let Deployed { version, broken, warnings } =
            deploying.await.map_err(|error| RestError::internal(error.to_string()))??;
        let mut answer = active_version(app, version, &warnings);
        if !broken.is_empty() {
            answer["brokenFunctions"] = json!(broken);
        }
        Ok(json_response(StatusCode::CREATED, &answer))
    }

    async fn download(self: Arc<Self>, request: RestRequest) -> RestResult {
        let (core, app) = (&self.core, request.params.get("app"));
        let manifest = self.store.manifest(app)?;
        let version = manifest.active().ok_or_else(|| FunctionsError::NotFound(format!("app {app}")))?;
        let _permit = UPLOADS.acquire().await;
        let mut archive =
            ArchiveFile::download(&*core.devices, app, &version.archive, &core.options.scratch).await?;
        let file = archive.open().await.map_err(FunctionsError::from)?;
        let frames = futures::stream::try_unfold(file, |mut file| async move {
            let mut piece = Vec::with_capacity(DOWNLOAD_PIECE_BYTES);
            let count = file.read_buf(&mut piece).await?;
            Ok::<_, std::io::Error>((count > 0).then(|| (Frame::data(Bytes::from(piece)), file)))
        });
        let mut response = reply::with_body(StatusCode::OK, StreamBody::new(frames).boxed_unsync());
        reply::put(&mut response, "content-type", "application/octet-stream");
        reply::put(&mut response, "content-length", &archive.size.to_string());
        Ok(response)
    }

    /// Stores an archive that no app refers to. After an hour, the next upload or deployment deletes it.
    async fn upload(self: Arc<Self>, mut request: RestRequest) -> RestResult {
        let body = request.take_body().ok_or_else(|| RestError::invalid("the request has no archive"))?;
        let _upload = UPLOADS.acquire().await;
        let mut archive = self.receive(&request, body).await?;
        self.core.devices.latest_settings().await?;
        self.store.remove_left_archives().await;
        let blob = archive.store(&*self.core.devices).await?;
        Ok(json_response(StatusCode::CREATED, &json!(blob)))
    }

    /// Writes an uploaded archive to a file. A slow upload is accepted as long as it makes progress.
    async fn receive(&self, request: &RestRequest, body: Incoming) -> Result<ArchiveFile, RestError> {
        let options = &self.core.options;
        let bytes_max = options.archive_bytes_max as u64;
        check_size(body.size_hint().lower(), bytes_max)?;
        let pause_max = options.http_body_timeout;
        let pieces = futures::stream::try_unfold(body, move |body| next_piece(body, pause_max)).boxed();
        let archive = ArchiveFile::receive(&options.scratch, bytes_max, pieces).await?;
        request.confirm_caller().await?;
        Ok(archive)
    }

    async fn delete(self: Arc<Self>, request: RestRequest) -> RestResult {
        let app = request.params.get("app");
        self.core.devices.latest_settings().await?;
        Consent::of(&request.headers).check(self.deployer.discards_of_app(app)).await?;
        self.deployer.remover.delete(app).await?;
        Ok(empty(StatusCode::NO_CONTENT))
    }

    async fn roll_back(self: Arc<Self>, mut request: RestRequest) -> RestResult {
        let body = self.body(&mut request).await?;
        let wanted: Rollback = if body.is_empty() { Rollback::default() } else { parse(&body)? };
        let app = self.app_to_change(&request)?;
        let manifest = self.store.manifest(app)?;
        let number = wanted.version.or_else(|| manifest.previous()).ok_or_else(|| {
            RestError::not_found(format!("there is no version of app {app} before the active one"))
        })?;
        let warnings = self.deployer.rollback(app, number, Consent::of(&request.headers)).await?;
        Ok(json_response(StatusCode::OK, &active_version(app, number, &warnings)))
    }

    async fn restart(self: Arc<Self>, request: RestRequest) -> RestResult {
        let app = self.app_to_change(&request)?;
        let warnings = self.deployer.restart(app, Consent::of(&request.headers)).await?;
        Ok(json_response(StatusCode::OK, &active_version(app, self.store.manifest(app)?.active, &warnings)))
    }

    async fn settings(self: Arc<Self>, request: RestRequest) -> RestResult {
        let settings = self.deployer.settings(request.params.get("app"))?;
        Ok(json_response(StatusCode::OK, &json!(settings)))
    }

    async fn set_settings(self: Arc<Self>, mut request: RestRequest) -> RestResult {
        let settings: BTreeMap<String, String> = parse(&self.body(&mut request).await?)?;
        let wants_warnings = request.query.flag("warnings")?.unwrap_or(false);
        let warnings = self
            .deployer
            .set_settings(self.app_to_change(&request)?, settings, Consent::of(&request.headers))
            .await?;
        if wants_warnings {
            Ok(json_response(StatusCode::OK, &json!({ "warnings": warnings })))
        } else {
            Ok(empty(StatusCode::NO_CONTENT))
        }
    }

    async fn keys(self: Arc<Self>, request: RestRequest) -> RestResult {
        let keys = self.store.visible(request.params.get("app"))?.keys;
        Ok(json_response(StatusCode::OK, &json!(keys)))
    }

    async fn generate_key(self: Arc<Self>, mut request: RestRequest) -> RestResult {
        let wanted: NewKey = parse(&self.body(&mut request).await?)?;
        let name = wanted.name.as_deref().unwrap_or("default");
        let app = self.app_to_change(&request)?;
        let key = keys::generate(&self.core, &self.store, app, wanted.function.as_deref(), name).await?;
        Ok(json_response(StatusCode::CREATED, &json!({ "name": name, "value": key })))
    }

    async fn set_enabled(self: Arc<Self>, request: RestRequest, is_enabled: bool) -> RestResult {
        self.deployer
            .set_enabled(self.app_to_change(&request)?, request.params.get("function"), is_enabled)
            .await?;
        Ok(empty(StatusCode::NO_CONTENT))
    }

    /// The app that a request names, unless it is the local app, whose files would hide the change.
    fn app_to_change<'a>(&self, request: &'a RestRequest) -> Result<&'a str, RestError> {
        let app = request.params.get("app");
        if self.core.local_options(app).is_none() {
            return Ok(app);
        }
        let text = format!(
            "this node runs {app} from a directory (`fleetline functions start`)\nhint: edit its files or \
             local.settings.json, or name another hub with --context or --connection-string"
        );
        Err(RestError::new(StatusCode::CONFLICT, text))
    }

    async fn move_checkpoints(self: Arc<Self>, mut request: RestRequest) -> RestResult {
        let body = self.body(&mut request).await?;
        let names = (self.app_to_change(&request)?, request.params.get("function"));
        let moved = checkpoints::move_checkpoints(
            &self.core,
            &self.store,
            &self.apps,
            names,
            json_text(&body),
            Consent::of(&request.headers),
        );
        Ok(json_response(StatusCode::OK, &moved.await?))
    }

    async fn body(&self, request: &mut RestRequest) -> Result<Bytes, RestError> {
        let options = &self.core.options;
        request.read_body_within(JSON_BYTES_MAX, options.http_body_timeout).await
    }
}

fn active_version(app: &str, version: u64, warnings: &[String]) -> serde_json::Value {
    let mut answer = json!({ "name": app, "version": version });
    if !warnings.is_empty() {
        answer["warnings"] = json!(warnings);
    }
    answer
}

async fn next_piece(mut body: Incoming, pause_max: Duration) -> Result<Option<(Bytes, Incoming)>, RestError> {
    let stalled = |_| RestError::new(StatusCode::REQUEST_TIMEOUT, "the body did not arrive in time");
    let Some(frame) = tokio::time::timeout(pause_max, body.frame()).await.map_err(stalled)? else {
        return Ok(None);
    };
    let frame = frame.map_err(|error| RestError::invalid(format!("the body can't be read: {error}")))?;
    Ok(Some((frame.into_data().unwrap_or_default(), body)))
}

/// The app settings that come with a deployment. The body is the archive, so they are in a header, as JSON in Base64.
fn added_settings(request: &RestRequest) -> Result<BTreeMap<String, String>, RestError> {
    let Some(value) = request.headers.get("x-fleetline-settings") else { return Ok(BTreeMap::new()) };
    let decoded =
        STANDARD.decode(value.as_bytes()).ok().and_then(|bytes| serde_json::from_slice(&bytes).ok());
    decoded
        .ok_or_else(|| RestError::invalid("x-fleetline-settings must be a JSON object of strings, in Base64"))
}

fn parse<T: DeserializeOwned>(body: &[u8]) -> Result<T, RestError> {
    from_json(body).map_err(|error| RestError::invalid(format!("the body can't be read: {error}")))
}
