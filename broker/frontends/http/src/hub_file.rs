//! The REST API that plans, applies and exports a hub file.
//!
//! ```text
//! file ─► planning (reads and checks everything) ─► lease ─► execution (writes in order, then prunes in reverse order)
//! ```
//!
//! Invariants:
//! 1. A file with any problem changes nothing, and a file without a difference writes no resource.
//! 2. The caller needs the actions of each section's own routes, so a file can't bypass an excluded action.
//! 3. Applying is not atomic. After a failure, applying the same file again makes the remaining changes.
//! 4. A file that would discard data changes nothing, unless its request confirms that (`discards`).
//! 5. A starting node's file writes only the values that the file has changed (`start`).
//!
//! Not here: the sections' declarations (`fleetline_settings::hub_file`), and the resources of other services.

mod changed_values;
mod configured;
mod credentials;
mod digests;
mod discards;
mod execution;
mod export;
mod identities;
mod kept_values;
mod lease;
mod leftovers;
mod planning;
mod registry_passwords;
mod request;
mod settings;
mod start;
mod streams;

use std::sync::Arc;

use fleetline_access::Action;
use fleetline_access::audit::Kind;
use fleetline_access::route::Route;
use fleetline_hub::cluster::Cluster;
use fleetline_hub::devices::hub::DeviceHub;
use fleetline_hub::http::mount::HttpMount;
use fleetline_hub::http::reply;
use fleetline_hub::http::rest::{Endpoint, RestApi, RestError, RestRequest, RestResult};
use fleetline_runtime::Service;
use fleetline_runtime::discards::{Consent, DiscardCheck};
use fleetline_runtime::resources::Resources;
use fleetline_settings::hub_file::Report;
use fleetline_settings::hub_file::registry::CONFIGURATIONS;
use http::StatusCode;
use serde::Serialize;
use tokio::sync::Semaphore;

pub use self::request::HubFileOptions;
use self::request::{Context, File};

/// The files that a node holds in memory at a time. Further requests wait in their connections.
const FILES_MAX: usize = 2;

/// A response with the warnings for its caller.
#[derive(Serialize)]
struct WithWarnings<'a, T> {
    #[serde(flatten)]
    body: &'a T,
    warnings: &'a [String],
}

/// A report with the numbers of adopted entries and of leftovers, and with the effects on access.
#[derive(Serialize)]
struct Outcome {
    #[serde(flatten)]
    report: Report,
    adopted: usize,
    leftovers: usize,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    access: Vec<String>,
}

/// The service that answers these requests.
pub struct HubFileApi {
    cluster: Arc<dyn Cluster>,
    resources: Vec<Arc<dyn Resources>>,
    discards: DiscardCheck,
    options: HubFileOptions,
    files: Arc<Semaphore>,
}

impl HubFileApi {
    /// The service of a node. It adds streams, devices and modules to the `resources` of the other services.
    pub fn new(
        cluster: Arc<dyn Cluster>,
        mut resources: Vec<Arc<dyn Resources>>,
        discards: DiscardCheck,
        options: HubFileOptions,
    ) -> Arc<HubFileApi> {
        resources.push(Arc::new(streams::Streams(cluster.clone(), discards.clone())));
        Arc::new(HubFileApi {
            cluster,
            resources,
            discards,
            options,
            files: Arc::new(Semaphore::new(FILES_MAX)),
        })
    }

    async fn context(&self, request: &RestRequest, allows_short_keys: bool) -> Result<Context, RestError> {
        self.cluster.latest_settings().await?;
        let mut resources = self.resources.clone();
        let configurations =
            resources.iter().find(|found| found.kind().section.name == CONFIGURATIONS.name).cloned();
        for are_modules in [false, true] {
            resources.push(Arc::new(identities::Identities {
                hub: self.cluster.devices(),
                are_modules,
                allows_short_keys,
                configurations: configurations.clone(),
            }));
        }
        Ok(Context::new(self.cluster.clone(), resources, self.options.clone(), allows_short_keys, request))
    }

    async fn apply(self: Arc<Self>, mut request: RestRequest, writes: bool) -> RestResult {
        let permit = self.files.clone().acquire_owned().await.map_err(internal)?;
        let file = File::read(&mut request).await?;
        let mut context = self.context(&request, file.allows_short_keys).await?;
        context.principal = context.current_caller().await?;
        // A plan names what the file discards, whatever its request confirms.
        let consent = if writes { Consent::of(&request.headers) } else { Consent::Missing };
        let mut planned = planning::plan(&context, file, writes, consent).await?;
        if consent == Consent::Missing && planned.report.problems.is_empty() {
            if !writes {
                planned.report.discards = discards::of_plan(&context, &self.discards, &planned).await?.0;
            } else if planned.report.uploads.is_empty() {
                discards::of_plan(&context, &self.discards, &planned).await?.refuse()?;
            }
        }
        let mut warnings = std::mem::take(&mut planned.warnings);
        let (adopted, leftovers) = (planned.tracking.adoptions.len(), planned.tracking.leftovers);
        let access = std::mem::take(&mut planned.access);
        if !writes
            || !planned.has_work()
            || !planned.report.problems.is_empty()
            || !planned.report.uploads.is_empty()
        {
            return respond(&Outcome { report: planned.report, adopted, leftovers, access }, &warnings);
        }
        planned.report.changes.clear();
        // A task finishes even if the caller disconnects, so each new resource gets its claim.
        let task = tokio::spawn(async move {
            let _permit = permit;
            let work = async {
                context.cluster.latest_settings().await?;
                context.confirm_caller().await?;
                planned.history.confirm(&context).await?;
                Ok::<_, RestError>(execution::run(&context, planned).await)
            };
            lease::hold(&*context.devices, work).await?
        });
        let (report, warning) = task.await.map_err(internal)??;
        warnings.extend(warning);
        respond(&Outcome { report, adopted, leftovers, access }, &warnings)
    }

    async fn export(self: Arc<Self>, request: RestRequest) -> RestResult {
        let context = self.context(&request, false).await?;
        let with_secrets = request.query.flag("secrets")?.unwrap_or(false);
        request
            .audited_details()
            .add(|| if with_secrets { "with secrets" } else { "without secrets" }.to_owned());
        let page =
            export::page(&context, request.query.get("from").unwrap_or_default(), with_secrets).await?;
        let warnings = if page.next.is_none() { export::missing(&context).await? } else { Vec::new() };
        respond(&page, &warnings)
    }
}

fn internal(cause: impl ToString) -> RestError {
    RestError::internal(cause.to_string())
}

fn respond(body: &impl Serialize, warnings: &[String]) -> RestResult {
    Ok(reply::text(
        StatusCode::OK,
        reply::JSON,
        serde_json::to_vec(&WithWarnings { body, warnings }).map_err(internal)?,
    ))
}

impl RestApi for HubFileApi {
    const KIND: &'static str = "hub";
    const PREFIX: &'static str = "/hub/";
    const IOT_HUB_ERRORS: bool = true;
    const ROUTES: &'static [Endpoint<Self>] = &[
        Endpoint(
            Route::new(
                "POST /hub/plan",
                Action::WriteSettings,
                "Check a hub file, and list the changes that it would make",
            ),
            |api, request| Box::pin(api.apply(request, false)),
        ),
        Endpoint(
            Route::new("POST /hub/apply", Action::WriteSettings, "Make the hub match a hub file")
                .audited(Kind::Hub, "apply hub file"),
            |api, request| Box::pin(api.apply(request, true)),
        ),
        Endpoint(
            Route::new(
                "GET /hub/export",
                Action::ExportHub,
                "Get a page of the hub's description as a hub file",
            )
            .audited(Kind::Hub, "export hub file"),
            |api, request| Box::pin(api.export(request)),
        ),
    ];

    fn device_hub(&self) -> Arc<dyn DeviceHub> {
        self.cluster.devices()
    }
}

impl Service for HubFileApi {
    fn http_routes(self: Arc<Self>) -> Option<Arc<dyn HttpMount>> {
        Some(self)
    }
}
