//! When the bindings for external services may run. `jepsen/interop/functions/bindings.js` tests what they do.

use std::collections::BTreeMap;

use fleetline_hub::cluster::Cluster;
use fleetline_hub::outbound::PAUSED_SETTING;
use fleetline_runtime::Service;
use serde_json::{Value as Json, json};
use tokio::net::TcpListener;

use super::fakes::{Rig, handler, outputs};

fn rig() -> Rig {
    Rig::new(1, 1, handler(|_, _| outputs(&[("out", json!("message"))])))
}

/// Deploys a function with a queue output, whose service is the returned listener.
async fn deploy(rig: &Rig, queue: &str, connection: &str) -> TcpListener {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let text =
        format!("QueueEndpoint=http://{};SharedAccessSignature=sig=secret", listener.local_addr().unwrap());
    let functions = json!([{ "name": "f", "bindings": [
        { "type": "eventHubTrigger", "name": "e" },
        { "type": "queue", "direction": "out", "name": "out", "queueName": queue, "connection": connection },
    ] }]);
    let settings = BTreeMap::from([("Store".to_owned(), text)]);
    rig.services[0].deploy("app", rig.archive(&functions, &json!({})), settings).await.unwrap();
    listener
}

/// Waits until a field of the function's status contains a text, and returns the status.
pub async fn status_with(rig: &Rig, field: &str, part: &str) -> Json {
    loop {
        let function = rig.services[0].status("app").await.unwrap_or_default()["functions"][0].clone();
        if function[field].as_str().is_some_and(|text| text.contains(part)) {
            return function;
        }
        tokio::task::yield_now().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn deployment_names_what_is_wrong() {
    for (queue, connection, expected) in [
        ("jobs", "Other", "output out (queue): the app setting Other is missing"),
        ("a/b", "Store", "output out (queue): \"a/b\" is not a valid queue name"),
    ] {
        let rig = rig();
        let _listener = deploy(&rig, queue, connection).await;
        let status = status_with(&rig, "state", "").await;
        assert!(status["reason"].as_str().unwrap().starts_with(expected), "{status}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_upgrade_does_not_start_the_queue_trigger_of_an_old_app() {
    let rig = rig();
    let functions = json!([
        { "name": "f", "bindings": [{ "type": "queueTrigger", "name": "m", "queueName": "jobs" }] },
        { "name": "g", "bindings": [
            { "type": "httpTrigger", "name": "r" }, { "type": "blob", "direction": "out", "name": "unused" },
        ] },
    ]);
    rig.deploy_before("app", &functions, &json!({})).await;
    let status = rig.services[0].status("app").await.unwrap();
    assert!(
        status["functions"][0]["reason"].as_str().unwrap().ends_with("deploy it again with --force"),
        "{status}"
    );
    assert_eq!(status["functions"][1]["state"], "enabled");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_output_waits_during_an_outage_and_during_the_pause_after_a_restore() {
    let rig = rig();
    let listener = deploy(&rig, "jobs", "Store").await;
    let closing = tokio::spawn(async move { while listener.accept().await.is_ok() {} });
    rig.world.send("pump", "1");
    let status = status_with(&rig, "lastError", "unavailable").await;
    assert!(!status.to_string().contains("secret"), "{status}");
    // Outages are timed by the node's monotonic clock, not by the hub's time.
    while rig.services[0].health_issues().is_empty() {
        tokio::time::sleep(std::time::Duration::from_millis(100)).await;
    }
    assert_eq!(rig.services[0].health_issues()[0].subject, "app/f/out");

    rig.world.node(1).devices().put_setting(PAUSED_SETTING, "now".into(), 0).await.unwrap();
    assert_eq!(status_with(&rig, "lastError", "cluster resume").await["poison"], 0);
    assert_eq!(rig.world.checkpoint(0, "$fn-app-f"), Some(0));
    closing.abort();
}
