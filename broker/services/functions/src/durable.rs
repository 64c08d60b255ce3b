//! The client side of Durable Functions: the `durableClient` binding, and the interface to their management API.
//!
//! The workflows service keeps the instances and implements [`DurableApi`]. This crate authorizes the requests, which
//! come from the hub's HTTPS port (`http/durable.rs`) or from this node's workers (`durable/listener.rs`).
//! `triggers/durable.rs` invokes orchestrators and activities.

mod listener;

use std::io;
use std::sync::{Arc, OnceLock, Weak};

use async_trait::async_trait;
use bytes::Bytes;
use fleetline_azure::escaped;
use fleetline_hub::stream::HubError;
use fleetline_worker::Binding;
use fleetline_workers::WorkerKind;
use http::{HeaderMap, Method, Response};
use serde_json::{Value as Json, json};
use tokio::sync::OnceCell;

use self::listener::Listener;

/// The name of the key for the management API, as in Azure.
pub(crate) const KEY_NAME: &str = "durabletask_extension";
/// The size limit of an input, a result or an event, in bytes of JSON.
pub const DURABLE_VALUE_BYTES_MAX: usize = 1 << 20;
/// In the error message of an orchestrator, this mark precedes the orchestrator's state.
pub const ORCHESTRATOR_STATE_MARK: &str = "\n\n$OutOfProcData$:";

/// An authorized request to the management API of an app.
#[derive(Clone)]
pub struct DurableRequest {
    /// The app.
    pub app: String,
    /// The `scheme://host[:port]` that the caller has used. `None` for a worker.
    pub origin: Option<String>,
    /// The method.
    pub method: Method,
    /// The decoded path segments after `durabletask`.
    pub path: Vec<String>,
    /// The decoded query.
    pub query: Vec<(String, String)>,
    /// The headers.
    pub headers: HeaderMap,
    /// The body, of at most [`DURABLE_VALUE_BYTES_MAX`] bytes.
    pub body: Bytes,
}

fleetline_types::debug_without_secrets!(DurableRequest { app, method, path });

/// Manages the orchestration instances of all apps.
#[async_trait]
pub trait DurableApi: Send + Sync {
    /// Answers a request.
    async fn answer(&self, request: DurableRequest) -> Response<Bytes>;

    /// The number of an app's instances that haven't ended.
    ///
    /// # Errors
    /// When a partition doesn't answer.
    async fn count_live(&self, app: &str) -> Result<u64, HubError>;

    /// Terminates and purges the instances of an app that was deleted. Spares those of a new app with its name.
    async fn forget_app(&self, app: &str);

    /// Like [`DurableApi::forget_app`], but reports a failure. The default implementation reports none.
    ///
    /// # Errors
    /// When some instances may be left.
    async fn try_forget_app(&self, app: &str) -> Result<(), HubError> {
        self.forget_app(app).await;
        Ok(())
    }
}

/// Builds the public URLs of an app's management API. They contain its key.
#[derive(Clone)]
pub struct ManagementUrls {
    base: String,
    query: String,
}

impl ManagementUrls {
    pub(crate) fn new(origin: &str, app: &str, key: &str) -> ManagementUrls {
        let base = format!("{origin}/apps/{app}/runtime/webhooks/durabletask");
        ManagementUrls { base, query: format!("code={key}") }
    }

    /// The URL of an instance's status.
    pub fn status(&self, instance: &str) -> String {
        self.url(instance, "?")
    }

    /// All URLs of an instance, as the response to a start has them.
    pub fn all(&self, instance: &str) -> Json {
        json!({
            "id": instance,
            "statusQueryGetUri": self.status(instance),
            "sendEventPostUri": self.url(instance, "/raiseEvent/{eventName}?"),
            "terminatePostUri": self.url(instance, "/terminate?reason={text}&"),
            "rewindPostUri": self.url(instance, "/rewind?reason={text}&"),
            "purgeHistoryDeleteUri": self.status(instance),
            "restartPostUri": self.url(instance, "/restart?"),
            "suspendPostUri": self.url(instance, "/suspend?reason={text}&"),
            "resumePostUri": self.url(instance, "/resume?reason={text}&"),
        })
    }

    fn url(&self, instance: &str, rest: &str) -> String {
        format!("{}/instances/{}{rest}{}", self.base, escaped(instance), self.query)
    }
}

/// A node's connection between clients and the management API.
#[derive(Default)]
pub(crate) struct DurableClients {
    /// Weak, because the workflows service holds the functions service.
    pub(crate) api: OnceLock<Weak<dyn DurableApi>>,
    listener: OnceCell<Listener>,
}

impl DurableClients {
    pub(crate) fn api(&self) -> Option<Arc<dyn DurableApi>> {
        self.api.get()?.upgrade()
    }

    /// Starts the listener for workers unless it is running. Call this before a worker with a client starts, because
    /// a process keeps the port rules that it has started with.
    pub(crate) async fn listen(&self, kinds: &[Arc<dyn WorkerKind>]) -> io::Result<&Listener> {
        let open = || async {
            let api =
                self.api.get().ok_or_else(|| io::Error::other("this node doesn't run Durable Functions"))?;
            let listener = Listener::open(api.clone()).await?;
            for kind in kinds {
                kind.open_port(listener.port());
            }
            Ok(listener)
        };
        self.listener.get_or_try_init(open).await
    }
}

/// Whether a binding is a client. Old apps use the second name.
pub(crate) fn is_client(binding: &Binding) -> bool {
    binding.is("durableClient") || binding.is("orchestrationClient")
}

/// The value of a `durableClient` binding.
pub(crate) fn client_binding(listener: &Listener, app: &str, urls: &ManagementUrls) -> Json {
    let ManagementUrls { base, query } = urls;
    let start = format!("{base}/orchestrators/{{functionName}}[/{{instanceId}}]");
    json!({
        "taskHubName": app,
        "rpcBaseUrl": listener.url(app),
        "baseUrl": base,
        "requiredQueryStringParameters": query,
        "creationUrls": {
            "createNewInstancePostUri": format!("{start}?{query}"),
            "createAndWaitOnNewInstancePostUri":
                format!("{start}?timeout={{timeoutInSeconds}}&pollingInterval={{intervalInSeconds}}&{query}"),
        },
        "managementUrls": urls.all("INSTANCEID"),
    })
}
