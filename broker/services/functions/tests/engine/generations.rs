//! Replacements of workers: deployments under load, crashes and shutdowns.

use std::sync::Arc;

use fleetline_functions::FunctionsOptions;
use fleetline_workers::WorkerError;
use serde_json::{Value as Json, json};
use tokio::sync::watch;

use super::fakes::{Handler, Rig, bodies, handler, outputs};
use super::races;

const GROUP: &str = "$fn-app-f";

/// A stream function. The invocations of the second version have a retry context.
fn reader(is_second: bool) -> Json {
    let mut function = json!({ "name": "f", "bindings": [{ "type": "eventHubTrigger", "name": "e" }] });
    if is_second {
        function["retry"] = json!({ "max": 1 });
    }
    function
}

fn timer() -> Json {
    let trigger =
        json!({ "type": "timerTrigger", "name": "t", "schedule": "0 0 0 1 1 *", "runOnStartup": true });
    json!({ "name": "tick", "bindings": [trigger] })
}

/// The timer and the record `0` take until the sender is dropped.
fn slow() -> (watch::Sender<()>, Handler) {
    let (release, released) = watch::channel(());
    let handler: Handler = Arc::new(move |_, function, invocation| {
        let mut released = released.clone();
        Box::pin(async move {
            if function == "tick" || bodies(&invocation.inputs[0].1) == ["0"] {
                released.changed().await.unwrap_err();
            }
            outputs(&[])
        })
    });
    (release, handler)
}

fn calls_of(rig: &Rig, function: &str) -> usize {
    rig.workers.seen.lock().iter().filter(|(_, name, _)| name == function).count()
}

/// Sends a record, and returns whether the second version has processed it.
async fn reaches_second_version(rig: &Rig, device: &str) -> bool {
    let before = calls_of(rig, "f");
    rig.world.send(device, "1");
    rig.world.until(|| calls_of(rig, "f") > before).await;
    rig.workers.seen.lock().iter().rfind(|(_, name, _)| name == "f").unwrap().2.retry.is_some()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deployment_neither_waits_for_a_timer_nor_repeats_it() {
    let (release, handler) = slow();
    let rig = Rig::new(1, 1, handler);
    rig.deploy("app", json!([reader(false), timer()])).await;
    rig.world.until(|| calls_of(&rig, "tick") == 1).await;
    // With `runOnStartup`, the second deployment would have a run of its own.
    let mut second = timer();
    second["bindings"][0]["runOnStartup"] = false.into();
    rig.deploy("app", json!([reader(true), second])).await;
    while !reaches_second_version(&rig, "d").await {}
    drop(release);
    let row = || serde_json::from_slice::<Json>(&rig.world.document("fn/t/app/tick", 0)).unwrap();
    rig.world.until(|| row()["done"] == true).await;
    assert_eq!(calls_of(&rig, "tick"), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn each_partition_is_handed_over_when_its_own_invocation_has_finished() {
    let (release, handler) = slow();
    let revoke_grace = std::time::Duration::from_secs(3600);
    let rig = Rig::with(1, 2, "fake", handler, |options| FunctionsOptions { revoke_grace, ..options });
    let devices = [0, 1].map(|partition| rig.world.device_in(partition, 0));
    rig.world.send(&devices[0], "0");
    rig.deploy("app", json!([reader(false)])).await;
    rig.world.until(|| rig.workers.calls() == 1).await;
    rig.deploy("app", json!([reader(true)])).await;
    while !reaches_second_version(&rig, &devices[1]).await {}
    drop(release);
    rig.until_processed(GROUP, 2).await;
    assert_eq!(rig.workers.bodies().iter().filter(|body| *body == "0").count(), 1);
    assert!(reaches_second_version(&rig, &devices[0]).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rollback_takes_the_partitions_from_a_version_that_hangs() {
    let hangs: Handler = Arc::new(|_, _, invocation| {
        Box::pin(async move {
            if invocation.retry.is_some() && bodies(&invocation.inputs[0].1) == ["0"] {
                std::future::pending::<()>().await;
            }
            outputs(&[])
        })
    });
    let (rig, host) = (Rig::new(1, 1, hangs), json!({ "functionTimeout": "00:30:00" }));
    rig.deploy_with("app", json!([reader(false)]), host.clone()).await;
    rig.deploy_with("app", json!([reader(true)]), host).await;
    while !reaches_second_version(&rig, "d").await {}
    rig.world.send("d", "0");
    rig.world.until(|| rig.workers.bodies().iter().any(|body| body == "0")).await;
    rig.services[0].rollback("app", 1).await.unwrap();
    rig.until_processed(GROUP, 1).await;
    assert_eq!(rig.workers.bodies().iter().filter(|body| *body == "0").count(), 2);
    assert_eq!(rig.world.documents("route/parked/").len(), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_corrected_setting_takes_the_partitions_from_an_invocation_that_hangs() {
    let (_release, hangs) = slow();
    let (begun, mut has_begun) = watch::channel(false);
    let reporting: Handler = Arc::new(move |node, function, invocation| {
        begun.send_replace(true);
        hangs(node, function, invocation)
    });
    let rig = Rig::new(1, 1, reporting);
    rig.world.send("d", "0");
    rig.deploy_with("app", json!([reader(false)]), json!({ "functionTimeout": "00:30:00" })).await;
    has_begun.changed().await.unwrap();
    *rig.workers.handler.lock() = handler(|_, _| outputs(&[]));
    rig.services[0]
        .set_settings("app", [("DATABASE".to_owned(), "standby".to_owned())].into())
        .await
        .unwrap();
    rig.until_processed(GROUP, 1).await;
    assert_eq!(rig.workers.bodies(), ["0", "0"]);
    assert_eq!(rig.services[0].status("app").await.unwrap()["nodes"][0]["draining"], true);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_disabled_function_starts_no_invocation_that_has_waited_for_its_limit() {
    let (release, handler) = slow();
    let revoke_grace = std::time::Duration::from_secs(3600);
    let rig = Rig::with(1, 4, "fake", handler, |options| FunctionsOptions {
        revoke_grace,
        concurrency: 1,
        ..options
    });
    (0..4).for_each(|partition| rig.world.send(&rig.world.device_in(partition, 0), "0"));
    rig.deploy("app", json!([reader(false)])).await;
    let runs = || rig.services[0].core.stats("app", "f").positions().len();
    rig.world.until(|| rig.workers.calls() == 1 && runs() == 4).await;
    rig.services[0].set_enabled("app", "f", false).await.unwrap();
    rig.world.until(|| runs() == 1).await;
    drop(release);
    rig.world.until(|| rig.world.members(GROUP).is_empty()).await;
    assert_eq!(rig.workers.calls(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_old_version_processes_records_while_the_new_worker_starts() {
    let rig = races::rig();
    rig.deploy("app", json!([reader(false)])).await;
    assert!(!reaches_second_version(&rig, "d").await);
    rig.workers.held_node.send_replace(1);
    let starts = rig.workers.starts();
    races::deploy_slowly(&rig, "app", &json!([reader(true)])).await.unwrap().unwrap();
    // Node 2 has listed the functions, and node 1 has begun to start its worker.
    rig.world.until(|| rig.workers.starts() == starts + 2).await;
    assert!(!reaches_second_version(&rig, "d").await);
    rig.workers.held_node.send_replace(0);
    while !reaches_second_version(&rig, "d").await {}
}

#[tokio::test(flavor = "multi_thread")]
async fn a_shutdown_cuts_off_the_invocations_of_a_replaced_version() {
    let (_release, handler) = slow();
    let rig = Rig::new(1, 1, handler);
    rig.deploy_with("app", json!([reader(false), timer()]), json!({ "functionTimeout": "00:30:00" })).await;
    rig.world.until(|| calls_of(&rig, "tick") == 1).await;
    rig.deploy("app", json!([reader(true), timer()])).await;
    while !reaches_second_version(&rig, "d").await {}
    rig.services[0].stop().await;
    assert_eq!(rig.workers.stops.load(std::sync::atomic::Ordering::SeqCst), rig.workers.starts());
}

/// Two nodes, and the node that both reads the stream and runs a tick.
async fn rig_with_one_working_node(handler: Handler) -> (Rig, u64) {
    let revoke_grace = std::time::Duration::from_secs(3600);
    // Either node may take the first tick.
    loop {
        let rig =
            Rig::with(2, 1, "fake", handler.clone(), |options| FunctionsOptions { revoke_grace, ..options });
        rig.deploy("app", json!([reader(false), timer()])).await;
        rig.world.until(|| calls_of(&rig, "tick") == 1 && rig.world.members(GROUP).len() == 1).await;
        let node = rig.workers.seen.lock()[0].0;
        if rig.world.members(GROUP).contains(&format!("functions@{node}")) {
            return (rig, node);
        }
    }
}

async fn until_processed_without(rig: &Rig, node: u64) {
    rig.world.until(|| !rig.world.members(GROUP).contains(&format!("functions@{node}"))).await;
    rig.world.send("d", "1");
    rig.world.until(|| calls_of(rig, "f") == 1).await;
}

/// The node stays alive, and so keeps its rank, until the timer has finished.
#[tokio::test(flavor = "multi_thread")]
async fn other_nodes_process_records_while_a_node_that_shuts_down_waits_for_an_invocation() {
    let (_release, handler) = slow();
    let (rig, node) = rig_with_one_working_node(handler).await;
    tokio::select! {
        () = rig.services[node as usize - 1].stop() => panic!("the shutdown has not waited for the timer"),
        () = until_processed_without(&rig, node) => {}
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn triggers_end_with_the_first_step_of_a_shutdown_which_waits_for_their_invocations() {
    let (release, handler) = slow();
    let (rig, node) = rig_with_one_working_node(handler).await;
    let gate = fleetline_hub::cluster::Cluster::open_calls(&*rig.views[node as usize - 1]).of_node().clone();
    let pause = gate.pause();
    until_processed_without(&rig, node).await;
    assert!(gate.has_open_calls());
    drop(release);
    while !pause.finish_calls().await {}
}

/// The hub keeps five versions, but a worker may read its files until it ends.
#[tokio::test(flavor = "multi_thread")]
async fn a_replaced_version_keeps_its_files_until_it_has_finished() {
    let (release, handler) = slow();
    let rig = races::rig();
    *rig.workers.handler.lock() = handler;
    let deploy =
        async |functions: Json| races::deploy_slowly(&rig, "app", &functions).await.unwrap().unwrap();
    deploy(json!([timer()])).await;
    rig.world.until(|| calls_of(&rig, "tick") == 1).await;
    let folders = std::fs::read_dir(rig.services[0].core.options.scratch.join("apps")).unwrap();
    let first = folders.map(|entry| entry.unwrap().path()).next().unwrap();
    for version in 2..=8 {
        let name = format!("f{version}");
        deploy(json!([timer(), { "name": name, "bindings": [{ "type": "httpTrigger", "name": "r" }] }]))
            .await;
        rig.world.until(|| rig.services[0].has_http_function("app", &name)).await;
    }
    assert!(first.exists());
    drop(release);
    rig.world.until(|| !first.exists()).await;
}

/// Each round of four invocations ends only when all four are running.
#[tokio::test(flavor = "multi_thread")]
async fn the_invocations_of_one_crash_are_repeated_concurrently() {
    let rig = Rig::new(1, 4, handler(|_, _| outputs(&[])));
    let begun = watch::Sender::new(0);
    *rig.workers.handler.lock() = Arc::new(move |_, _, _| {
        let (mut all, mut round) = (begun.subscribe(), 0);
        begun.send_modify(|count| (round, *count) = (*count / 4 + 1, *count + 1));
        Box::pin(async move {
            all.wait_for(|count| *count >= round * 4).await.unwrap();
            if round == 1 { Err(WorkerError::Exited { reason: "killed".into() }) } else { outputs(&[]) }
        })
    });
    (0..4).for_each(|partition| rig.world.send(&rig.world.device_in(partition, 0), "1"));
    rig.deploy("app", json!([reader(false)])).await;
    rig.until_processed(GROUP, 4).await;
    assert_eq!((rig.workers.calls(), rig.world.documents("route/parked/").len()), (8, 0));
}
