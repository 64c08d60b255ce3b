//! Workers and a SignalR service that follow a test's script, and record their calls.
//!
//! An app is a folder with `functions.json`: `[{"name","bindings":[…],"retry"?}]`, and perhaps `host.json`.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use fleetline_devices::{Condition, Op, PutDocument};
use fleetline_functions::{
    ConnectionInfo, Destination, Functions, FunctionsOptions, GroupAction, RealtimeError, RealtimeOut,
};
use fleetline_hub::cluster::Cluster;
use fleetline_hub::memory::MemoryNode;
use fleetline_worker::{
    Binding, Event, Events, FunctionError, FunctionMetadata, Invocation, InvocationResult, LogLevel, LogLine,
    Outcome, RetryPolicy, RetryStrategy, Value,
};
use fleetline_workers::{AppFolder, HttpStream, LoadedFunction, LogSink, Worker, WorkerError, WorkerKind};
use futures::future::BoxFuture;
use parking_lot::Mutex;
use serde_json::{Value as Json, json};
use tokio::sync::watch;

use super::world::World;

pub type Answer = Result<InvocationResult, WorkerError>;
pub type Handler = Arc<dyn Fn(u64, String, Invocation) -> BoxFuture<'static, Answer> + Send + Sync>;

/// A call that a worker got: node, function, invocation.
pub type Seen = (u64, String, Invocation);

/// The state that the workers of all nodes share.
pub struct Workers {
    world: Arc<World>,
    pub handler: Mutex<Handler>,
    pub seen: Mutex<Vec<Seen>>,
    pub starts: AtomicU64,
    pub stops: AtomicU64,
    /// The error with which a start fails.
    pub broken: Mutex<Option<String>>,
    /// A setting that apps can't be loaded without.
    pub needed: Mutex<Option<String>>,
    /// The node where that is so; 0 for all.
    pub broken_node: AtomicU64,
    /// Workers that are still to start without their functions: something that those import is away.
    pub bare_starts: AtomicU64,
    /// The node where that is always so; 0 for none.
    pub bare_node: AtomicU64,
    /// The node whose workers wait before they have started; 0 for none.
    pub held_node: watch::Sender<u64>,
    /// Workers take HTTP requests as streams, and answer them with their own bodies.
    pub stream: AtomicBool,
    /// The installation of the runtime on all nodes.
    pub installation: Mutex<Option<u64>>,
}

impl Workers {
    pub fn new(world: &Arc<World>, handler: Handler) -> Arc<Workers> {
        Arc::new(Workers {
            world: world.clone(),
            handler: Mutex::new(handler),
            seen: Mutex::default(),
            starts: AtomicU64::new(0),
            stops: AtomicU64::new(0),
            broken: Mutex::default(),
            needed: Mutex::default(),
            broken_node: AtomicU64::new(0),
            bare_starts: AtomicU64::new(0),
            bare_node: AtomicU64::new(0),
            held_node: watch::Sender::default(),
            stream: AtomicBool::new(false),
            installation: Mutex::new(Some(0)),
        })
    }

    /// Bodies that a function got, in the order in which it got them, of lists and single ones.
    pub fn bodies(&self) -> Vec<String> {
        let seen = self.seen.lock();
        seen.iter().flat_map(|(_, _, invocation)| bodies(&invocation.inputs[0].1)).collect()
    }

    pub fn calls(&self) -> usize {
        self.seen.lock().len()
    }

    pub fn starts(&self) -> u64 {
        self.starts.load(Ordering::SeqCst)
    }
}

/// The bodies in a trigger's value.
pub fn bodies(value: &Value) -> Vec<String> {
    match value {
        Value::Json(bytes) => match serde_json::from_slice(bytes).unwrap() {
            Json::Array(list) => list.iter().map(Json::to_string).collect(),
            other => vec![other.to_string()],
        },
        Value::Text(text) => vec![text.clone()],
        Value::TextList(list) => list.clone(),
        other => panic!("{other:?}"),
    }
}

/// A handler that answers at once.
pub fn handler(answer: impl Fn(&str, &Invocation) -> Answer + Send + Sync + 'static) -> Handler {
    Arc::new(move |_, function, invocation| {
        let answer = answer(&function, &invocation);
        Box::pin(async move { answer })
    })
}

/// Success with these outputs.
pub fn outputs(outputs: &[(&str, Json)]) -> Answer {
    let output = |(name, value): &(&str, Json)| ((*name).to_owned(), Value::json(value));
    let outputs = outputs.iter().map(output).collect();
    Ok(InvocationResult { outcome: Outcome::Success, outputs, returned: None })
}

/// A function that throws.
pub fn throws(message: &str) -> Answer {
    let error = FunctionError { message: message.into(), ..FunctionError::default() };
    Ok(InvocationResult { outcome: Outcome::Failure(error), outputs: Vec::new(), returned: None })
}

pub struct Kind {
    name: &'static str,
    node: u64,
    workers: Arc<Workers>,
}

impl Kind {
    pub fn shared(name: &'static str, node: u64, workers: &Arc<Workers>) -> Arc<dyn WorkerKind> {
        Arc::new(Kind { name, node, workers: workers.clone() })
    }
}

fn read_functions(app: &AppFolder) -> Vec<LoadedFunction> {
    let text = std::fs::read(app.root.join("functions.json")).unwrap();
    let list: Vec<Json> = serde_json::from_slice(&text).unwrap();
    let function = |json: &Json| {
        let name = json["name"].as_str().unwrap().to_owned();
        let binding = |raw: &Json| Binding::parse(raw.as_object().unwrap().clone()).unwrap();
        let retry = json.get("retry").map(|retry| RetryPolicy {
            max: retry["max"].as_u64().map(|max| max as u32),
            strategy: RetryStrategy::Fixed { delay: Duration::from_millis(1) },
        });
        let metadata = FunctionMetadata {
            id: format!("id-of-{name}"),
            name,
            bindings: json["bindings"].as_array().unwrap().iter().map(binding).collect(),
            retry,
            ..FunctionMetadata::default()
        };
        let load_error = json.get("loadError").and_then(Json::as_str).map(str::to_owned);
        LoadedFunction { metadata, load_error }
    };
    list.iter().map(function).collect()
}

#[async_trait]
impl WorkerKind for Kind {
    fn name(&self) -> &'static str {
        self.name
    }

    fn fits(&self, app: &AppFolder) -> bool {
        app.root.join("functions.json").exists()
    }

    fn installation(&self) -> Option<u64> {
        *self.workers.installation.lock()
    }

    async fn start(&self, app: AppFolder, logs: Arc<dyn LogSink>) -> Result<Arc<dyn Worker>, WorkerError> {
        let broken_node = self.workers.broken_node.load(Ordering::SeqCst);
        let broken = self.workers.broken.lock().clone();
        if let Some(reason) = broken.filter(|_| broken_node == 0 || broken_node == self.node) {
            return Err(WorkerError::NotStarted { kind: self.name, reason });
        }
        if let Some(needed) =
            self.workers.needed.lock().clone().filter(|name| !app.settings.contains_key(name))
        {
            return Err(WorkerError::NotStarted { kind: self.name, reason: format!("KeyError: {needed}") });
        }
        self.workers.starts.fetch_add(1, Ordering::SeqCst);
        self.workers.world.bump();
        drop(self.workers.held_node.subscribe().wait_for(|held| *held != self.node).await);
        let mut functions = read_functions(&app);
        let left = |left: u64| left.checked_sub(1);
        if self.workers.bare_node.load(Ordering::SeqCst) == self.node
            || self.workers.bare_starts.try_update(Ordering::SeqCst, Ordering::SeqCst, left).is_ok()
        {
            functions.iter_mut().for_each(|f| f.load_error = Some("the database doesn't answer".to_owned()));
        }
        let ids = functions.iter().map(|f| (f.metadata.id.clone(), f.metadata.name.clone())).collect();
        let name = self.name;
        let node = self.node;
        let workers = self.workers.clone();
        let deaths = watch::Sender::default();
        let exited = watch::channel(None).0;
        Ok(Arc::new(FakeWorker { name, node, workers, functions, ids, logs, deaths, exited }))
    }
}

struct FakeWorker {
    name: &'static str,
    node: u64,
    workers: Arc<Workers>,
    functions: Vec<LoadedFunction>,
    ids: HashMap<String, String>,
    logs: Arc<dyn LogSink>,
    /// How often its process has ended, with all that ran there.
    deaths: watch::Sender<u64>,
    exited: watch::Sender<Option<String>>,
}

#[async_trait]
impl Worker for FakeWorker {
    fn kind(&self) -> &'static str {
        self.name
    }

    fn functions(&self) -> &[LoadedFunction] {
        &self.functions
    }

    async fn invoke(&self, invocation: Invocation, _limit: Duration) -> Answer {
        let function = self.ids.get(&invocation.function).cloned();
        let function = function.ok_or_else(|| WorkerError::Refused("unknown function".into()))?;
        self.logs.log(LogLine {
            invocation: Some(invocation.id.clone()),
            level: LogLevel::Information,
            category: "test".into(),
            message: format!("{function} runs"),
            is_system: false,
        });
        self.workers.seen.lock().push((self.node, function.clone(), invocation.clone()));
        self.workers.world.bump();
        let handler = self.workers.handler.lock().clone();
        let mut deaths = self.deaths.subscribe();
        let answer = tokio::select! {
            answer = handler(self.node, function, invocation) => answer,
            _ = deaths.changed() => return Err(WorkerError::Exited { reason: "killed with another".into() }),
        };
        if matches!(answer, Err(WorkerError::Exited { .. })) {
            self.deaths.send_modify(|deaths| *deaths += 1);
        }
        self.workers.world.bump();
        answer
    }

    /// Handlers see records as other workers get them.
    async fn invoke_events(
        &self,
        mut invocation: Invocation,
        events: Arc<Events>,
        limit: Duration,
    ) -> Answer {
        let body = |event: &Event| String::from_utf8(event.body.to_vec()).unwrap();
        invocation.inputs[0].1 = Value::TextList(events.events.iter().map(body).collect());
        self.invoke(invocation, limit).await
    }

    fn streams_http(&self) -> bool {
        self.workers.stream.load(Ordering::SeqCst)
    }

    async fn invoke_stream(&self, invocation: Invocation, stream: HttpStream, limit: Duration) -> Answer {
        stream.answer.send(http::Response::new(stream.request.into_body())).unwrap();
        self.invoke(invocation, limit).await
    }

    fn exited(&self) -> watch::Receiver<Option<String>> {
        self.exited.subscribe()
    }

    async fn stop(&self, _grace: Duration) {
        self.workers.stops.fetch_add(1, Ordering::SeqCst);
        self.exited.send_replace(Some("stopped".into()));
        self.workers.world.bump();
    }
}

/// Remembers what was sent.
#[derive(Default)]
pub struct Realtime {
    pub sent: Mutex<Vec<(String, Destination, String, Bytes)>>,
    pub groups: Mutex<Vec<(String, GroupAction)>>,
    /// How often it is busy first.
    pub busy: AtomicU64,
}

impl Realtime {
    fn ready(&self) -> Result<(), RealtimeError> {
        if self.busy.load(Ordering::SeqCst) > 0 {
            self.busy.fetch_sub(1, Ordering::SeqCst);
            return Err(RealtimeError::Busy("made to be".into()));
        }
        Ok(())
    }
}

#[async_trait]
impl RealtimeOut for Realtime {
    async fn send(
        &self,
        hub: &str,
        destination: Destination,
        target: &str,
        arguments: Bytes,
    ) -> Result<(), RealtimeError> {
        self.ready()?;
        self.sent.lock().push((hub.to_owned(), destination, target.to_owned(), arguments));
        Ok(())
    }

    async fn group(&self, hub: &str, action: GroupAction) -> Result<(), RealtimeError> {
        self.ready()?;
        self.groups.lock().push((hub.to_owned(), action));
        Ok(())
    }

    fn negotiate(
        &self,
        hub: &str,
        user: Option<&str>,
        claims: &[(String, String)],
        _ttl: Duration,
    ) -> Result<ConnectionInfo, RealtimeError> {
        let claims: String = claims.iter().map(|(name, value)| format!("&{name}={value}")).collect();
        let url = format!("https://{hub}/client/?user={}{claims}", user.unwrap_or("nobody"));
        Ok(ConnectionInfo { url, access_token: "token".into() })
    }

    fn negotiate_until(
        &self,
        hub: &str,
        user: Option<&str>,
        claims: &[(String, String)],
        ttl: Duration,
        close_at_secs: u64,
    ) -> Result<ConnectionInfo, RealtimeError> {
        let access_token = format!("token until {close_at_secs}");
        Ok(ConnectionInfo { access_token, ..self.negotiate(hub, user, claims, ttl)? })
    }
}

/// A kind for [`Rig::with`]: all nodes have the usual one, but the last one has nothing that could run an app.
pub const ALL_BUT_LAST: &str = "none";

/// Some nodes with their Functions services.
pub struct Rig {
    pub world: Arc<World>,
    pub workers: Arc<Workers>,
    pub realtime: Arc<Realtime>,
    pub services: Vec<Arc<Functions>>,
    /// Each service's view of the hub.
    pub views: Vec<Arc<MemoryNode>>,
    tasks: Vec<Option<tokio::task::JoinHandle<()>>>,
    /// Removed with the rig.
    _scratch: tempfile::TempDir,
}

/// The marks of a version with the classic rules.
pub fn classic() -> Json {
    json!({ "isJudged": true, "isHeld": true, "hasExternalBindings": true })
}

/// Short waits: tests wait for conditions, and nobody for seconds.
pub fn options(scratch: &std::path::Path) -> FunctionsOptions {
    FunctionsOptions {
        backoff: (Duration::from_millis(1), Duration::from_millis(20)),
        read_wait: Duration::from_millis(200),
        session_timeout: Duration::from_millis(600),
        scale_interval: Duration::from_millis(50),
        revoke_grace: Duration::from_millis(500),
        stop_grace: Duration::ZERO,
        witness_wait: Duration::from_millis(100),
        skip_interval: Duration::from_millis(50),
        ..FunctionsOptions::new(scratch)
    }
}

impl Rig {
    pub fn new(nodes: u64, partitions: u32, handler: Handler) -> Rig {
        Rig::with(nodes, partitions, "fake", handler, |options| options)
    }

    pub fn with(
        nodes: u64,
        partitions: u32,
        kind: &'static str,
        handler: Handler,
        change: impl Fn(FunctionsOptions) -> FunctionsOptions,
    ) -> Rig {
        let world = World::new(nodes, partitions);
        let workers = Workers::new(&world, handler);
        let realtime = Arc::new(Realtime::default());
        let scratch = tempfile::tempdir().unwrap();
        let views: Vec<Arc<MemoryNode>> = (1..=nodes).map(|node| world.node(node)).collect();
        let service = |node: u64| {
            let options = change(options(&scratch.path().join(format!("node-{node}"))));
            // On the last node of several, another kind than apps have, if the test wants that.
            let kind = if kind == ALL_BUT_LAST && node < nodes.max(2) { "fake" } else { kind };
            let kinds = vec![Kind::shared(kind, node, &workers)];
            Functions::new(views[node as usize - 1].clone(), realtime.clone(), kinds, options)
        };
        let services: Vec<Arc<Functions>> = (1..=nodes).map(service).collect();
        let tasks = services.iter().map(|service| Some(tokio::spawn(service.clone().run()))).collect();
        Rig { world, workers, realtime, services, views, tasks, _scratch: scratch }
    }

    /// An archive of an app.
    pub fn archive(&self, functions: &Json, host: &Json) -> Bytes {
        let folder = tempfile::tempdir().unwrap();
        std::fs::write(folder.path().join("functions.json"), functions.to_string()).unwrap();
        std::fs::write(folder.path().join("host.json"), host.to_string()).unwrap();
        fleetline_functions::pack(folder.path(), &options(folder.path())).unwrap().into()
    }

    pub async fn deploy(&self, app: &str, functions: Json) -> u64 {
        self.deploy_with(app, functions, json!({})).await
    }

    pub async fn deploy_with(&self, app: &str, functions: Json, host: Json) -> u64 {
        let archive = self.archive(&functions, &host);
        self.services[0].deploy(app, archive, Default::default()).await.unwrap()
    }

    /// An app as release 0.1.0 has stored it, which validated no binding.
    pub async fn deploy_before(&self, app: &str, functions: &Json, host: &Json) {
        self.store_old(app, functions, json!({ "host": host }), &[]).await;
    }

    /// An app as an earlier release has stored it, with these fields in its metadata, and without private or reserved groups.
    pub async fn write_old(
        &self,
        app: &str,
        functions: &Json,
        mut metadata: Json,
        settings: &[(&str, &str)],
    ) {
        let later = json!([{ "name": "later", "bindings": [{ "type": "httpTrigger", "name": "r" }] }]);
        self.deploy(app, later).await;
        let blob = |value: Bytes| {
            let sha256 = ring::digest::digest(&ring::digest::SHA256, &value);
            let sha256: String = sha256.as_ref().iter().map(|byte| format!("{byte:02x}")).collect();
            let id = format!("{sha256}-before");
            let size = value.len();
            let name = format!("fn/a/{id}/0000");
            let condition = Condition::upsert();
            let put = Op::PutDocument(PutDocument { name, value, condition, delete: false });
            self.world.change(self.world.partition_of(&sha256), put);
            json!({ "id": id, "sha256": sha256, "size": size })
        };
        let node = self.world.node(1);
        let name = format!("function-app/{app}");
        let setting = node.setting(&name);
        let mut manifest: Json = serde_json::from_slice(&setting.value).unwrap();
        let version = &mut manifest["versions"][0];
        let host = metadata.get("host").cloned().unwrap_or_else(|| json!({}));
        version["archive"] = blob(self.archive(functions, &host));
        (metadata["host"], metadata["functions"]) = (host, functions.clone());
        version["metadata"] = blob(metadata.to_string().into());
        manifest["settings"] = json!(super::deployments::settings(settings));
        node.devices().put_setting(&name, manifest.to_string().into(), setting.version).await.unwrap();
    }

    /// Like [`Rig::write_old`], and waits until the first node hosts the app.
    pub async fn store_old(&self, app: &str, functions: &Json, metadata: Json, settings: &[(&str, &str)]) {
        self.write_old(app, functions, metadata, settings).await;
        while self.hosted_status(0, app).await["functions"][0]["name"] != functions[0]["name"] {
            tokio::task::yield_now().await;
        }
    }

    /// The status of an app, once the service at this index hosts the app. An earlier status lists no functions.
    pub async fn hosted_status(&self, index: usize, app: &str) -> Json {
        loop {
            let status = self.services[index].status(app).await.unwrap();
            if !status["hostedVersion"].is_null() {
                return status;
            }
            tokio::task::yield_now().await;
        }
    }

    /// The process of a node dies.
    pub fn kill(&mut self, node: u64) {
        self.world.kill(node);
        self.stop_hosting(node);
    }

    /// A node runs no apps any more, but can still change them.
    pub fn stop_hosting(&mut self, node: u64) {
        if let Some(task) = self.tasks[node as usize - 1].take() {
            task.abort();
        }
    }

    /// Waits until a group's checkpoint is at the end of all partitions, behind the records that its last commit has
    /// led to.
    pub async fn until_processed(&self, group: &str, partitions: u32) {
        let world = &self.world;
        let is_at_end = |p: u32| world.checkpoint(p, group).unwrap_or(0) >= world.end(p);
        // A commit's events become records a moment after it.
        let is_processed = |p: u32| is_at_end(p) && !world.has_events(p) && is_at_end(p);
        world.until(|| (0..partitions).all(is_processed)).await;
    }
}

impl Drop for Rig {
    fn drop(&mut self) {
        self.tasks.iter().flatten().for_each(tokio::task::JoinHandle::abort);
    }
}
