//! Which runs a trigger starts, and which requests it accepts.

use fleetline_workflow::mock::{self, VirtualHost};
use fleetline_workflow::{Concurrency, Run, Status, TriggerKind, TriggerResult, Workflow};
use serde_json::{Value as Json, json};

use crate::integration::kit::*;

fn triggered_by(trigger: Json) -> Workflow {
    compile(&with(definition(json!({})), "triggers.Start", trigger))
}

#[test]
fn split_on_starts_a_run_for_each_element_that_meets_the_conditions() {
    let workflow = triggered_by(json!({ "type": "Request", "splitOn": "@triggerBody()",
        "conditions": [{ "expression": "@greater(triggerBody(), 1)" }], "correlation": { "clientTrackingId": "n@{triggerBody()}" } }));
    let fire = |body: Json| {
        workflow.triggers[0].fire(
            &workflow.plan,
            json!({ "body": body }).into(),
            &mut VirtualHost::new(&workflow, 0),
        )
    };
    let started: Vec<_> =
        fire(json!([1, 2, null, 3])).unwrap().into_iter().map(|run| (run.outputs, run.tracking_id)).collect();
    assert_eq!(
        json!(started),
        json!([[{ "body": 2 }, "n2"], [{ "body": 3 }, "n3"], [{ "body": null }, null]])
    );
    for (body, count) in [(json!(null), 0), (json!([]), 0), (json!(vec![2; 1000]), 1000)] {
        assert_eq!(fire(body).unwrap().len(), count);
    }
    for (body, error) in
        [(json!(5), "an array"), (json!([null]), "condition"), (json!(vec![2; 1001]), "limit is 1000")]
    {
        assert!(fire(body).unwrap_err().contains(error), "{error}");
    }
}

#[test]
fn a_failed_trigger_is_a_run_whose_resubmission_evaluates_the_trigger_again() {
    let version = |condition: &str| {
        triggered_by(
            json!({ "type": "Request", "splitOn": "@triggerBody()", "conditions": [{ "expression": condition }] }),
        )
    };
    let (old, new) = (version("@greater(triggerBody(), 90)"), version("@greater(float(triggerBody()), 90)"));
    let host = &mut VirtualHost::new(&old, 0);
    let mut element = |value: &str| {
        old.triggers[0].fire(&old.plan, json!({ "body": [value, 99] }).into(), host).unwrap().remove(1)
    };
    let (hot, cold) = (element("95.5"), element("20"));
    let whole =
        old.triggers[0].failed(json!({ "body": ["91", "92", "1"] }).into(), "no element has started a run");
    for (firing, bodies, result) in [
        (hot, json!(["95.5"]), TriggerResult::Fired),
        (cold, json!(["20"]), TriggerResult::Filtered),
        (whole, json!(["91", "92"]), TriggerResult::Fired),
    ] {
        let ended = finish(&old, Run::start(old.plan.clone(), "failed", "1", firing, START_MS), json!({}));
        assert_eq!((ended.history.status, ended.history.trigger.status), (Status::Failed, Status::Failed));
        let failed = Run::fold(old.plan.clone(), &ended.journal).unwrap();
        assert!(failed.has_failed_trigger());
        let uncorrected = old.triggers[0].fire_again(&old.plan, &failed, host).unwrap();
        assert!(matches!(&uncorrected[..], [only] if matches!(only.result, TriggerResult::Failed(_))));
        let again = new.triggers[0].fire_again(&new.plan, &failed, host).unwrap();
        assert_eq!(again.iter().map(|firing| firing.outputs["body"].to_serde()).collect::<Json>(), bodies);
        assert_eq!(again[0].result, result);
    }
}

#[test]
fn a_request_trigger_matches_its_path_and_schema() {
    let workflow =
        triggered_by(json!({ "type": "manual", "operationOptions": "EnableSchemaValidation, SingleInstance",
        "inputs": { "method": "put", "relativePath": "/rooms/{room}", "schema": { "type": "integer" } } }));
    let trigger = workflow.trigger("START").unwrap();
    assert_eq!(trigger.concurrency, Some(Concurrency { runs: 1, waiting: 11 }));
    let TriggerKind::Request(request) = &trigger.kind else { panic!("{trigger:?}") };
    assert_eq!(request.method.as_deref(), Some("PUT"));
    assert_eq!(json!(request.match_path(&["Rooms", "7"])), json!({ "room": "7" }));
    for path in [&["rooms"][..], &["halls", "7"], &["rooms", "7", "8"]] {
        assert_eq!(request.match_path(path), None);
    }
    assert_eq!([json!(1), json!("1")].map(|body| request.validate(&body.into()).is_ok()), [true, false]);
}

#[test]
fn a_run_on_mocks_validates_the_request() {
    let workflow = triggered_by(json!({ "type": "Request", "operationOptions": "EnableSchemaValidation",
        "inputs": { "schema": { "type": "integer" } } }));
    let run = |body: Json| mock::run(&workflow, json!({ "body": body }).into(), &mocks(json!({})), START_MS);
    assert_eq!(run(json!(1)).unwrap().len(), 1);
    assert!(run(json!("1")).unwrap_err().contains("the trigger refuses this input"));
}

#[test]
fn the_connection_decides_the_kind_of_a_trigger() {
    let kind = |trigger| triggered_by(trigger).triggers.remove(0).kind;
    assert!(matches!(kind(managed("'bus'", "get", "/q/messages/head")), TriggerKind::Stream { .. }));
    assert!(matches!(kind(managed("'ftp'", "get", "/onnewfile")), TriggerKind::Request(_)));
    let telemetry = kind(hub("telemetry", json!({ "devices": "b*", "oneRunPerDevice": true })));
    assert!(matches!(telemetry, TriggerKind::Hub { filter: Some(_), one_run_per_device: true, .. }));
}

#[test]
fn the_scheduled_time_of_a_late_run_is_its_tick() {
    let workflow = compile(&definition(json!({ "A": compose("@trigger().scheduledTime") })));
    let tick = json!("2025-12-31T22:00:00.0000000Z");
    for field in ["scheduledTime", "windowEndTime"] {
        let outputs = json!({ field: tick }).into();
        let runs = mock::run(&workflow, outputs, &mocks(json!({})), START_MS).unwrap();
        assert_eq!(result(&runs[0], "A"), tick);
    }
}

#[test]
fn a_trigger_that_receives_knows_its_queue() {
    let path = "/@{encodeURIComponent(encodeURIComponent('orders'))}/messages/head/peek";
    assert_eq!(triggered_by(managed("'bus'", "get", path)).triggers[0].queue(), Some("orders"));
}
