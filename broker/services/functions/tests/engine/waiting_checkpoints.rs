//! Checkpoints that only note progress, and therefore wait.

use std::sync::Arc;
use std::time::{Duration, Instant};

use fleetline_functions::FunctionsOptions;
use serde_json::json;

use super::fakes::{Handler, Rig, bodies, outputs};

const GROUP: &str = "$fn-app-f";

/// A function whose outputs are chosen by the last body of its batch. `hang` never returns.
async fn start(cardinality: &str) -> (Rig, String) {
    start_on(1, cardinality).await
}

async fn start_on(nodes: u64, cardinality: &str) -> (Rig, String) {
    let function: Handler = Arc::new(|_, _, invocation| {
        Box::pin(async move {
            let body = bodies(&invocation.inputs[0].1).pop().unwrap();
            match body.as_str() {
                "nothing" => outputs(&[]),
                "show" => outputs(&[("screen", json!({ "target": "reading", "arguments": [1] }))]),
                "hang" => std::future::pending().await,
                device => outputs(&[("commands", json!({ "deviceId": device, "body": "go" }))]),
            }
        })
    });
    let rig = Rig::with(nodes, 2, "fake", function, |options| FunctionsOptions {
        skip_interval: Duration::from_secs(3600),
        session_timeout: Duration::from_secs(60),
        ..options
    });
    let device = rig.world.device_in(0, 0);
    rig.world.create_device(&device);
    deploy(&rig, cardinality).await;
    (rig, device)
}

async fn deploy(rig: &Rig, cardinality: &str) {
    let bindings = json!([
        { "type": "eventHubTrigger", "direction": "in", "name": "e", "cardinality": cardinality },
        { "type": "command", "direction": "out", "name": "commands" },
        { "type": "signalR", "direction": "out", "name": "screen", "hubName": "live" },
    ]);
    rig.deploy("app", json!([{ "name": "f", "bindings": bindings }])).await;
}

/// Sends a message, and waits for its invocation.
async fn invoke(rig: &Rig, device: &str, body: &str) {
    let calls = rig.workers.calls();
    rig.world.send(device, body);
    rig.world.until(|| rig.workers.calls() > calls).await;
}

/// The offsets of each commit in the first partition.
fn commits(rig: &Rig) -> Vec<(u64, u64)> {
    let all = rig.world.commits().into_iter();
    all.filter(|commit| commit.0 == 0).map(|(_, first, next, _)| (first, next)).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn invocations_without_lasting_outputs_share_their_checkpoints() {
    for (cardinality, body) in [("many", "nothing"), ("one", "nothing"), ("many", "show")] {
        let (rig, device) = start(cardinality).await;
        let begun = Instant::now();
        for _ in 0..9 {
            invoke(&rig, &device, body).await;
        }
        rig.until_processed(GROUP, 1).await;
        let (commits, seconds) = (commits(&rig), begun.elapsed().as_secs() as usize);
        assert!(commits.len() <= seconds + 1, "{cardinality}, {body}: {commits:?} in {seconds} s");
        assert_eq!(rig.workers.calls(), 9);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_checkpoint_is_stored_while_the_next_invocation_hangs() {
    let (rig, device) = start("many").await;
    invoke(&rig, &device, "nothing").await;
    let processed = rig.world.end(0);
    invoke(&rig, &device, "hang").await;
    rig.world.until(|| rig.world.checkpoint(0, GROUP) == Some(processed)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn no_node_counts_processed_records_as_lag() {
    let (rig, device) = start_on(2, "many").await;
    for body in ["nothing", "nothing", "hang"] {
        invoke(&rig, &device, body).await;
    }
    for index in 0..rig.services.len() {
        assert_eq!(rig.hosted_status(index, "app").await["functions"][0]["lag"], 1);
    }
}

/// Otherwise a repetition would start at the earlier batch, and give the output another ID.
#[tokio::test(flavor = "multi_thread")]
async fn a_batch_with_outputs_for_other_partitions_starts_at_the_stored_checkpoint() {
    let (rig, device) = start("many").await;
    let other = rig.world.device_in(1, 0);
    rig.world.create_device(&other);
    invoke(&rig, &device, "nothing").await;
    let first = rig.world.end(0);
    invoke(&rig, &device, &other).await;
    rig.world.until(|| commits(&rig).last().is_some_and(|(_, next)| *next > first)).await;
    assert_eq!(commits(&rig).last(), Some(&(first, first + 1)));
    assert_eq!(rig.world.commands(&other).len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_commit_with_changes_covers_the_waiting_records() {
    let (rig, device) = start("many").await;
    for body in ["nothing", &device, "nothing", "show", &device] {
        invoke(&rig, &device, body).await;
    }
    rig.world.until(|| rig.world.commands(&device).len() == 2).await;
    assert_eq!((rig.workers.calls(), rig.world.refused()), (5, 0));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deployment_repeats_no_record() {
    let (rig, device) = start("many").await;
    for cardinality in ["one", "many", "one"] {
        invoke(&rig, &device, "nothing").await;
        deploy(&rig, cardinality).await;
    }
    invoke(&rig, &device, "nothing").await;
    rig.until_processed(GROUP, 1).await;
    let records: usize = rig.workers.seen.lock().iter().map(|call| bodies(&call.2.inputs[0].1).len()).sum();
    assert_eq!(records, 4);
}
