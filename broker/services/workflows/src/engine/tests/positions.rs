//! What each operation on a workflow does to the position of a trigger on records, in each state of its reader.

use fleetline_devices::EventRow;
use fleetline_expression::Object;
use fleetline_hub::http::rest::RestError;
use fleetline_hub::named_streams::{self, StreamRetention};
use fleetline_hub::outbound::PAUSED_SETTING;
use fleetline_types::PartitionId;
use fleetline_workflow::project::File;
use serde_json::{Value as Json, json};

use self::Expected::{Continues, ReadsAgain, StartsOver};
use self::Step::{
    Add, AddEarliest, AddFromNow, Delete, Deploy, Enable, Failover, Replay, Restore, RollBack, Skip,
};
use super::kit::*;
use crate::apps::{Edit, Source};

/// What the observed trigger and the trigger `other` read.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Sources {
    TelemetryAndTopics,
    TelemetryAndStream,
    StreamAndTelemetry,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Reader {
    NoCheckpoint,
    Backlog,
    CaughtUp,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Step {
    /// Deploys the triggers with these names. See [`Case::trigger`].
    Deploy(&'static [&'static str]),
    /// Adds the trigger `other`.
    Add,
    AddEarliest,
    AddFromNow,
    Enable(bool),
    /// Enables the workflow from the time of its first deployment.
    Replay,
    /// Enables the workflow from the present.
    Skip,
    RollBack,
    Delete,
    /// Restarts all nodes with the pause that a restore leaves.
    Restore,
    Failover,
}

/// What becomes of the records that the observed trigger had before the steps.
#[derive(Clone, Copy)]
enum Expected {
    /// Each starts one run.
    Continues,
    /// The unread ones are dropped.
    StartsOver,
    /// Each starts at least one run.
    ReadsAgain,
}

const TABLE: &[(&[Step], Expected)] = &[
    (&[Deploy(&["t"])], Continues),
    (&[Deploy(&["renamed"])], Continues),
    (&[Deploy(&["t", "twins"])], Continues),
    (&[Add], Continues),
    (&[AddEarliest], Continues),
    (&[AddFromNow], Continues),
    (&[Add, Deploy(&["other", "t"])], Continues),
    (&[Add, Deploy(&["t"]), Add], Continues),
    (&[Add, RollBack], Continues),
    (&[Enable(true)], Continues),
    (&[Add, RollBack, Add], Continues),
    (&[Restore, Add], Continues),
    (&[Add, Failover], Continues),
    (&[Add, Replay], ReadsAgain),
    (&[Enable(false), Add, Enable(true)], Continues),
    (&[Enable(false), Enable(false), Failover, Enable(true)], Continues),
    (&[Enable(false), AddEarliest, Enable(true)], Continues),
    (&[Enable(false), Skip], StartsOver),
    (&[Deploy(&["other"]), RollBack], StartsOver),
    (&[Delete, Deploy(&["t"])], StartsOver),
];

struct Case {
    world: World,
    sources: Sources,
    orders: PartitionId,
    began_ms: u64,
}

impl Case {
    /// A hub without workflows. The source of `other` has the record 9.
    async fn new(sources: Sources) -> Case {
        let world = World::with(&[]).await;
        let created =
            named_streams::create(world.hub.node(1).as_ref(), "orders", 1, StreamRetention::default()).await;
        let orders = created.unwrap().partition(0).unwrap();
        let mut edit = Edit::begin(&world.apps, APP).await.unwrap();
        edit.connect("telemetry", &json!({"kind": "stream", "receiveFrom": ""})).unwrap();
        edit.connect("orders", &json!({"kind": "stream", "receiveFrom": "orders"})).unwrap();
        edit.save().await.unwrap();
        let case = Case { began_ms: world.hub.now_ms() + 500, world, sources, orders };
        case.send(sources != Sources::StreamAndTelemetry, 9);
        pass(1).await;
        case
    }

    fn send(&self, is_order: bool, number: u32) {
        if is_order {
            let record = EventRow { body: number.to_string().into(), ..EventRow::default() };
            self.world.hub.store_records(self.orders, &[record]);
        } else {
            self.world.send("dev-1", json!(number));
        }
    }

    /// Any name but `other` and `twins` stands for the observed trigger.
    fn trigger(&self, name: &str) -> Json {
        let receiver = |connection: &str| {
            let provider = json!({
                "serviceProviderId": "/serviceProviders/serviceBus",
                "operationId": "receiveQueueMessages",
                "connectionName": connection,
            });
            let inputs = json!({"serviceProviderConfiguration": provider, "parameters": {"queueName": "q"}});
            json!({"type": "ServiceProvider", "inputs": inputs})
        };
        match (name, self.sources) {
            ("twins", _) => hub("twinChanged", json!({})),
            ("other", Sources::TelemetryAndTopics) => hub("mqttMessage", json!({"topic": "a"})),
            ("other", Sources::TelemetryAndStream) => receiver("orders"),
            ("other", Sources::StreamAndTelemetry) => receiver("telemetry"),
            (_, Sources::StreamAndTelemetry) => limited(receiver("orders"), 1, 1),
            _ => limited(receiver("telemetry"), 1, 1),
        }
    }

    async fn deploy(&self, names: &[&str], from_ms: Option<u64>) -> Result<(), RestError> {
        let mut definition = chain(Json::Null, [emit("@triggerBody()[0]['contentData']"), wait(10)]);
        definition["triggers"] = names.iter().map(|name| (*name, self.trigger(name))).collect();
        let file =
            File { path: "w/workflow.json".to_owned(), text: json!({"definition": definition}).to_string() };
        let mut edit = Edit::begin(&self.world.apps, APP).await?;
        edit.replace(vec![file], Object::new(), Object::new(), from_ms).await?;
        edit.save().await.map(drop)
    }

    async fn take(&self, step: Step) {
        let world = &self.world;
        match step {
            Deploy(names) => self.deploy(names, None).await.unwrap(),
            Add => self.deploy(&["t", "other"], None).await.unwrap(),
            AddEarliest => self.deploy(&["t", "other"], Some(0)).await.unwrap(),
            AddFromNow => self.deploy(&["t", "other"], Some(world.hub.now_ms())).await.unwrap(),
            Enable(enabled) => world.enable("w", enabled, None).await,
            Replay => world.enable("w", true, Some(self.began_ms)).await,
            Skip => world.enable("w", true, Some(world.hub.now_ms())).await,
            RollBack | Delete => {
                let mut edit = Edit::existing(&world.apps, APP).await.unwrap();
                if step == Delete {
                    edit.remove_workflow("w").await.unwrap();
                } else {
                    edit.roll_back(None).await.unwrap();
                }
                edit.save().await.unwrap();
            }
            Restore => {
                world.hub.put(PAUSED_SETTING, "restored");
                (1..=3).for_each(|node| world.crash(node));
            }
            Failover => {
                world.hub.lead(FIRST, Some(2));
                world.hub.lead(self.orders, Some(2));
            }
        }
        pass(1).await;
    }
}

/// The sorted records that have started runs. The observed trigger gets 1 to 4 before the steps, and 5 after them.
async fn handled(sources: Sources, reader: Reader, steps: &[Step]) -> Vec<String> {
    let case = Case::new(sources).await;
    let is_order = sources == Sources::StreamAndTelemetry;
    if reader == Reader::NoCheckpoint {
        case.take(Restore).await;
    }
    case.take(Deploy(&["t"])).await;
    (1..=4).for_each(|number| case.send(is_order, number));
    pass(if reader == Reader::CaughtUp { 60 } else { 1 }).await;
    for step in steps {
        case.take(*step).await;
    }
    case.send(is_order, 5);
    case.world.hub.put(PAUSED_SETTING, "");
    pass(120).await;
    let mut handled = case.world.emitted();
    handled.sort();
    handled
}

#[tokio::test(start_paused = true)]
async fn only_an_operation_on_a_trigger_itself_changes_its_position() {
    for sources in [Sources::TelemetryAndTopics, Sources::TelemetryAndStream, Sources::StreamAndTelemetry] {
        for reader in [Reader::NoCheckpoint, Reader::Backlog, Reader::CaughtUp] {
            for (steps, expected) in TABLE {
                let mut handled = handled(sources, reader, steps).await;
                let label = format!("{sources:?}, {reader:?}, {steps:?}: {handled:?}");
                if steps.contains(&AddEarliest) && sources != Sources::TelemetryAndTopics {
                    assert_eq!(handled.pop().as_deref(), Some("9"), "{label}");
                }
                assert_eq!(handled.pop().as_deref(), Some("5"), "{label}");
                let count = match (expected, reader) {
                    (ReadsAgain, _) => {
                        handled.dedup();
                        4
                    }
                    (StartsOver, Reader::NoCheckpoint) => 0,
                    (StartsOver, Reader::Backlog) => handled.len().min(3),
                    (Continues, _) | (StartsOver, Reader::CaughtUp) => 4,
                };
                assert_eq!(handled, ["1", "2", "3", "4"][..count], "{label}");
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_trigger_that_shares_a_position_gets_no_time_of_its_own() {
    let case = Case::new(Sources::TelemetryAndStream).await;
    case.take(Deploy(&["t"])).await;
    (1..=4).for_each(|number| case.send(false, number));
    pass(1).await;
    let refusal = case.deploy(&["t", "twins"], Some(0)).await.unwrap_err();
    assert!(refusal.text.starts_with("--from can't apply"), "{refusal:?}");
    case.deploy(&["t", "twins"], None).await.unwrap();
    pass(120).await;
    assert_eq!(case.world.emitted(), ["1", "2", "3", "4"]);
    case.deploy(&["twins"], Some(0)).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn an_added_source_begins_with_new_records() {
    let case = Case::new(Sources::TelemetryAndTopics).await;
    case.take(Deploy(&["other"])).await;
    case.send(false, 1);
    pass(1).await;
    case.take(Add).await;
    case.send(false, 2);
    pass(60).await;
    assert_eq!(case.world.emitted(), ["2"]);
}

/// The checkpoints of such a source may be about to be deleted, and then it needs its start.
#[tokio::test(start_paused = true)]
async fn the_start_of_a_source_that_was_added_again_stays() {
    let case = Case::new(Sources::TelemetryAndTopics).await;
    let start_ms = || {
        let app = case.world.apps.app(APP).unwrap();
        app.workflows.get("w").unwrap().state.start_of(&Source::of_partition(FIRST)).first_ms()
    };
    for step in [Deploy(&["t"]), Deploy(&["other"]), Deploy(&["t"])] {
        case.take(step).await;
    }
    let before_ms = start_ms();
    case.take(Add).await;
    assert_eq!(start_ms(), before_ms);
}
