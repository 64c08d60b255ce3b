//! Three engines on an in-memory hub, an outside world that records its calls, and short forms of definitions.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use fleetline_bindings::workflow_outputs::{OutputBinding, OutputOrigin, place_output};
use fleetline_devices::{DeviceReply, EventRow, SystemPropertyRow, endpoints};
use fleetline_expression::Value;
use fleetline_hub::memory::{MemoryHub, MemoryNode, MemoryOptions};
use fleetline_iothub::bag::SystemProperty;
use fleetline_runs::{PAGE_MAX, RunFilter, RunHead, RunId, RunStatus};
use fleetline_types::PartitionId;
use fleetline_workflow::{Call, History, Outcome, Target};
use parking_lot::Mutex;
use serde_json::{Value as Json, json};
use tokio::task::JoinHandle;
use tokio::time::sleep;

use crate::apps::{Apps, Edit};
use crate::engine::compute::Compute;
use crate::engine::handle::{Started, WorkflowStatus};
use crate::engine::limits::Limits;
use crate::engine::resources::Resources;
use crate::engine::{
    CallContext, Caller, Decider, Decision, Engine, EngineError, Execution, Handle, Input, Prepared,
    Resubmission, Start,
};

pub(super) const APP: &str = "app";
pub(super) const FIRST: PartitionId = PartitionId(0);

/// Answers each call with 200 after the delay that [`http`] states, and with as many `readings` as its body asks for.
/// Every hub action emits an event.
pub(super) struct Outside {
    hub: Arc<MemoryHub>,
    pub(super) calls: Mutex<Vec<(RunId, Call)>>,
}

impl Caller for Outside {
    fn prepare(self: Arc<Self>, context: &CallContext, call: &Call) -> Prepared {
        let run = context.run;
        if matches!(call.target, Target::Hub(_)) {
            let origin = OutputOrigin {
                workflow: &context.workflow,
                id: &call.tracking_id,
                own: Some(run.partition()),
                now_ms: context.now_ms,
            };
            let body = Value::object([("emitted", call.inputs["parameters"]["body"].clone())]).to_json();
            let placed =
                place_output(&*self.hub.node(1), OutputBinding::Event { stream: "" }, body.into(), origin);
            return Prepared::Changes(placed.unwrap().changes);
        }
        let call = call.clone();
        let host = call.inputs["uri"].to_text().into_owned();
        let memory = context.memory.clone();
        let work = Box::pin(async move {
            let readings = call.inputs["body"]["readings"].as_i64();
            let delay_ms = call.inputs["body"]["delay"].as_i64().unwrap_or(0);
            self.calls.lock().push((run, call));
            sleep(Duration::from_millis(delay_ms as u64)).await;
            let Some(readings) = readings else { return ok() };
            let outputs = json!({"statusCode": 200, "body": vec![json!({"t": 0}); readings as usize]});
            memory.before_parsing(crate::engine::parsed_bytes(outputs.to_string().as_bytes())).await.unwrap();
            Outcome::response(outputs.into())
        });
        Prepared::Remote { host, work }
    }

    fn changed(&self, _: &Call, replies: &[DeviceReply]) -> Outcome {
        assert_eq!(replies.iter().map(|reply| &reply.error).collect::<Vec<_>>(), [&None]);
        ok()
    }
}

fn ok() -> Outcome {
    Outcome::response(json!({"statusCode": 200}).into())
}

/// Succeeds in its first turn.
struct EmptyInstance;

impl Execution for EmptyInstance {
    fn turn(&mut self, _: u64, _: Vec<Input>) -> Decision {
        Decision { status: RunStatus::Succeeded, ..Decision::default() }
    }

    fn memory_bytes(&self) -> usize {
        0
    }
}

impl Decider for Outside {
    fn start(&self, _: &RunHead, _: Bytes) -> Result<Box<dyn Execution>, String> {
        Ok(Box::new(EmptyInstance))
    }

    fn resume(&self, head: &RunHead, _: &[Bytes]) -> Result<Box<dyn Execution>, String> {
        self.start(head, Bytes::new())
    }
}

pub(super) struct World {
    pub(super) hub: Arc<MemoryHub>,
    /// All nodes share the catalog.
    pub(super) apps: Arc<Apps>,
    loader: Mutex<JoinHandle<()>>,
    pub(super) outside: Arc<Outside>,
    /// The handle of node 3, which leads nothing at first.
    pub(super) handle: Handle,
    limits: Limits,
    engines: Mutex<Vec<(Arc<Engine>, JoinHandle<()>)>>,
}

impl World {
    /// One partition, with the default limits.
    pub(super) async fn with(workflows: &[(&str, Json)]) -> World {
        World::new(1, Limits::DEFAULT, workflows).await
    }

    pub(super) async fn new(partitions: u32, limits: Limits, workflows: &[(&str, Json)]) -> World {
        let hub = MemoryHub::new(MemoryOptions {
            nodes: 3,
            partitions,
            events_flow: true,
            ..MemoryOptions::default()
        });
        let apps = Apps::new(hub.node(1), Box::new(|host| format!("https://{host}")));
        let loader = Mutex::new(start_loader(apps.clone()));
        let outside = Arc::new(Outside { hub: hub.clone(), calls: Mutex::default() });
        let world = World {
            handle: Handle::new(hub.node(3)),
            engines: Mutex::default(),
            hub,
            apps,
            loader,
            outside,
            limits,
        };
        if !workflows.is_empty() {
            world.deploy(workflows).await;
        }
        *world.engines.lock() = (1..=3).map(|node| world.start_engine(node)).collect();
        world
    }

    fn start_engine(&self, node: u64) -> (Arc<Engine>, JoinHandle<()>) {
        self.start_engine_on(self.hub.node(node))
    }

    fn start_engine_on(&self, node: Arc<MemoryNode>) -> (Arc<Engine>, JoinHandle<()>) {
        let World { apps, outside, limits, .. } = self;
        let engine = Engine::with(Resources::new(
            node,
            apps.clone(),
            outside.clone(),
            outside.clone(),
            Compute::inline(),
            *limits,
        ));
        (engine.clone(), tokio::spawn(async move { engine.run().await }))
    }

    /// Replaces a node's engine with one that remembers nothing.
    pub(super) fn crash(&self, node: u64) {
        std::mem::replace(&mut self.engines.lock()[node as usize - 1], self.start_engine(node)).1.abort();
    }

    /// Like [`World::crash`] for node 1. Returns the new engine's view of the hub.
    pub(super) fn restart_first(&self) -> Arc<MemoryNode> {
        let node = self.hub.node(1);
        std::mem::replace(&mut self.engines.lock()[0], self.start_engine_on(node.clone())).1.abort();
        node
    }

    /// Stops a node's engine until [`World::crash`] replaces it.
    pub(super) fn stop(&self, node: u64) {
        self.engines.lock()[node as usize - 1].1.abort();
    }

    pub(super) fn first_engine(&self) -> Arc<Engine> {
        self.engines.lock()[0].0.clone()
    }

    /// The texts of a health issue on all nodes.
    pub(super) fn issues(&self, id: &str) -> Vec<String> {
        let all: Vec<_> = self.engines.lock().iter().flat_map(|(engine, _)| engine.health_issues()).collect();
        all.into_iter().filter(|found| found.id == id).map(|found| found.what).collect()
    }

    pub(super) async fn deploy(&self, workflows: &[(&str, Json)]) {
        // The text is inserted into `{"definition":…}`.
        let text = |(name, definition): &(&str, Json)| {
            format!(
                r#"{definition},"kind":"{}""#,
                if *name == "stateless" { "Stateless" } else { "Stateful" }
            )
        };
        let texts: Vec<String> = workflows.iter().map(text).collect();
        let named: Vec<_> =
            workflows.iter().zip(&texts).map(|((name, _), text)| (*name, text.as_str())).collect();
        crate::apps::tests::deploy(&self.apps, APP, &named).await;
    }

    /// Deploys through another node. The engines don't load the change until [`World::resume_loading`].
    pub(super) async fn deploy_unloaded(&self, workflow: &str, definition: Json) {
        self.loader.lock().abort();
        let other = Apps::new(self.hub.node(2), Box::new(|host| format!("https://{host}")));
        let loader = start_loader(other.clone());
        crate::apps::tests::deploy(&other, APP, &[(workflow, definition.to_string().as_str())]).await;
        loader.abort();
    }

    pub(super) fn resume_loading(&self) {
        *self.loader.lock() = start_loader(self.apps.clone());
    }

    pub(super) async fn enable(&self, workflow: &str, enabled: bool, from_ms: Option<u64>) {
        let mut edit = Edit::existing(&self.apps, APP).await.unwrap();
        edit.set_enabled(workflow, enabled, from_ms).unwrap();
        edit.check(None, false).await.unwrap();
        edit.save().await.unwrap();
    }

    pub(super) async fn request(
        &self,
        workflow: &str,
        body: Json,
        key: Option<&str>,
        wait_s: u64,
    ) -> Result<Started, EngineError> {
        let app = self.apps.app(APP).unwrap();
        let workflow = app.workflow(workflow).unwrap();
        let outputs = &json!({"body": body}).into();
        self.handle
            .start(Start {
                app: &app,
                workflow,
                trigger: "t",
                outputs,
                key,
                wait: Duration::from_secs(wait_s),
            })
            .await
    }

    pub(super) async fn start(&self, workflow: &str) -> RunId {
        self.request(workflow, json!(0), None, 0).await.unwrap().runs[0]
    }

    /// Resubmits a whole run of `w` as a bulk resubmission does.
    pub(super) async fn resubmit_once(&self, run: RunId) -> Vec<RunId> {
        let app = self.apps.app(APP).unwrap();
        let once = Resubmission { once: true, ..Resubmission::default() };
        self.handle.resubmit(&app, app.workflow("w").unwrap(), run, once).await.unwrap()
    }

    /// The consumer groups for which retention waits.
    pub(super) async fn holding_groups(&self, partition: PartitionId) -> Vec<String> {
        let readers = self.first_engine().readers().of_partition(partition).await.unwrap();
        readers.into_iter().flat_map(|reader| reader.groups).collect()
    }

    pub(super) fn send(&self, device: &str, body: Json) {
        let record = EventRow {
            device: device.to_owned(),
            endpoints: endpoints::TELEMETRY,
            system: vec![SystemPropertyRow {
                id: SystemProperty::ConnectionDeviceId.number().into(),
                value: device.to_owned(),
            }],
            body: body.to_string().into(),
            ..EventRow::default()
        };
        self.hub.store_records(self.hub.partition_of(device), &[record]);
    }

    /// A workflow's runs, oldest first.
    pub(super) async fn runs(&self, workflow: &str) -> Vec<RunHead> {
        let filter =
            RunFilter { workflow: format!("{APP}/{workflow}"), limit: PAGE_MAX, ..RunFilter::default() };
        let page = self.handle.list(filter).await;
        assert!(page.next.is_none() && page.unavailable.is_empty());
        page.runs.into_iter().rev().collect()
    }

    pub(super) async fn statuses(&self, workflow: &str) -> Vec<RunStatus> {
        self.runs(workflow).await.iter().map(RunHead::status).collect()
    }

    pub(super) async fn status(&self, workflow: &str) -> WorkflowStatus {
        let mut status = self.handle.status().await;
        let apps: Vec<_> = self.apps.app(APP).into_iter().collect();
        self.handle.complete_status(&mut status, &apps).await;
        status.workflows.remove(&format!("{APP}/{workflow}")).unwrap_or_default()
    }

    pub(super) async fn history(&self, run: RunId) -> History {
        let journal = self.handle.read(run).await.unwrap();
        fleetline_workflow::history(self.handle.plan(&journal.head).await.unwrap(), &journal.turns, true)
            .unwrap()
    }

    /// The values that [`emit`] has stored, as text.
    pub(super) fn emitted(&self) -> Vec<String> {
        let bodies = self.hub.records().into_iter().filter_map(|record| Value::from_json(&record.body).ok());
        bodies.filter_map(|body| Some(body.get("emitted")?.to_text().into_owned())).collect()
    }

    /// The commits of the first partition's current epoch.
    pub(super) async fn commit_count(&self) -> u64 {
        self.handle.runs(FIRST).summary("").await.unwrap().0.number
    }

    pub(super) fn call_count(&self) -> usize {
        self.outside.calls.lock().len()
    }
}

fn start_loader(apps: Arc<Apps>) -> JoinHandle<()> {
    tokio::spawn(async move { apps.run().await })
}

/// Lets time pass on the paused clock, which moves only when all tasks wait.
pub(super) async fn pass(seconds: u64) {
    sleep(Duration::from_secs(seconds)).await;
}

/// A definition whose actions `a0`, `a1` and so on run in order, even after a failure.
pub(super) fn chain(trigger: Json, actions: impl IntoIterator<Item = Json>) -> Json {
    let mut definition = json!({"triggers": {"t": trigger}, "actions": {}});
    for (index, mut action) in actions.into_iter().enumerate() {
        if index > 0 {
            action["runAfter"] = json!({format!("a{}", index - 1): ["Succeeded", "Failed"]});
        }
        definition["actions"][format!("a{index}")] = action;
    }
    definition
}

pub(super) fn with(mut object: Json, key: &str, value: Json) -> Json {
    object[key] = value;
    object
}

pub(super) fn limited(trigger: Json, runs: u32, waiting: u32) -> Json {
    with(
        trigger,
        "runtimeConfiguration",
        json!({"concurrency": {"runs": runs, "maximumWaitingRuns": waiting}}),
    )
}

pub(super) fn request() -> Json {
    json!({"type": "Request"})
}

pub(super) fn schedule(kind: &str, seconds: u64) -> Json {
    json!({"type": kind, "recurrence": {"frequency": "Second", "interval": seconds}})
}

pub(super) fn hub(operation: &str, parameters: Json) -> Json {
    let provider = json!({"serviceProviderId": "/serviceProviders/iotHub", "operationId": operation});
    json!({"type": "ServiceProvider", "inputs": {"serviceProviderConfiguration": provider, "parameters": parameters}})
}

pub(super) fn telemetry() -> Json {
    hub("telemetry", json!({"devices": "dev-*"}))
}

pub(super) fn emit(value: &str) -> Json {
    hub("sendEvent", json!({"body": value}))
}

/// A call whose inputs differ each time that they are evaluated. Each delay has its own host.
pub(super) fn http(delay_ms: u64) -> Json {
    let body = json!({"delay": delay_ms, "nonce": "@guid()"});
    json!({"type": "Http", "inputs": {"method": "POST", "uri": format!("https://host-{delay_ms}.invalid/"), "body": body}})
}

pub(super) fn wait(seconds: u64) -> Json {
    json!({"type": "Wait", "inputs": {"interval": {"count": seconds, "unit": "Second"}}})
}

pub(super) fn respond(body: &str) -> Json {
    json!({"type": "Response", "inputs": {"statusCode": 200, "body": body}})
}

/// The body includes the run's ID, because the in-memory hub's random bytes give only a few thousand different GUIDs.
pub(super) fn child(workflow: &str) -> Json {
    let body = "@{workflow().run.name}-@{guid()}";
    json!({"type": "Workflow", "inputs": {"host": {"workflow": {"id": workflow}}, "body": body}})
}

pub(super) fn for_each(count: u64, name: &str, action: Json) -> Json {
    json!({"type": "Foreach", "foreach": format!("@range(0, {count})"), "actions": {name: action}})
}
