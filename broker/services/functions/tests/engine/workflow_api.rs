//! The calls that the workflows service makes.

use bytes::Bytes;
use fleetline_functions::workflow_api::{DurableCall, DurableOutcome};
use fleetline_worker::{InvocationResult, Outcome, Value};
use fleetline_workers::WorkerError;
use serde_json::json;

use super::fakes::{Rig, handler};

/// Two nodes, of which the second hosts no apps, as with the option `functions = false`.
async fn rig() -> Rig {
    let answer = handler(|function, _| match function {
        "crash" => Err(WorkerError::Exited { reason: "out of memory".to_owned() }),
        _ => Ok(InvocationResult {
            outcome: Outcome::Success,
            outputs: Vec::new(),
            returned: Some(Value::Text("ok".into())),
        }),
    });
    let rig = Rig::with(2, 2, "python", answer, |options| options);
    let functions = json!([
        { "name": "web", "bindings": [{ "type": "httpTrigger", "name": "r", "route": "a/{b}", "authLevel": "admin" }] },
        { "name": "act", "bindings": [{ "type": "activityTrigger", "name": "i", "activity": "Other" }] },
        { "name": "crash", "bindings": [{ "type": "activityTrigger", "name": "i" }] },
        { "name": "entity", "bindings": [{ "type": "entityTrigger", "name": "i" }] },
    ]);
    rig.deploy("app", functions).await;
    rig.world.until(|| rig.services.iter().all(|node| node.has_http_function("app", "web"))).await;
    rig.services[1].stop().await;
    rig
}

fn activity(app: &str, name: &str) -> DurableCall {
    DurableCall {
        app: app.into(),
        name: name.into(),
        is_activity: true,
        input: "1".into(),
        ..DurableCall::default()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn any_node_calls_an_http_function_by_its_name() {
    let rig = rig().await;
    for node in &rig.services {
        for (app, function, status) in [("app", "WEB", 200), ("app", "act", 404), ("none", "web", 404)] {
            let response = node.call_http_function(app, function, http::Request::new(Bytes::new())).await;
            assert_eq!(response.status(), status, "{app}/{function}: {response:?}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_activity_fails_only_if_the_function_is_at_fault() {
    let rig = rig().await;
    for node in &rig.services {
        assert_eq!(
            node.call_durable(&activity("app", "other")).await,
            DurableOutcome::Returned("\"ok\"".into())
        );
        for (app, name, cause) in [
            ("app", "crash", "out of memory"),
            ("app", "web", "no activity function named web"),
            ("app", "entity", "durable entities (entityTrigger) are not supported"),
            ("none", "other", "app none does not exist"),
        ] {
            let outcome = node.call_durable(&activity(app, name)).await;
            assert!(
                matches!(&outcome, DurableOutcome::Failed(error) if error.message.contains(cause)),
                "{outcome:?}"
            );
        }
    }
    rig.services[0].stop().await;
    let outcome = rig.services[1].call_durable(&activity("app", "other")).await;
    assert_eq!(outcome, DurableOutcome::TryAgain("no reachable node hosts the app".into()));
}
