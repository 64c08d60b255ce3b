//! The hub trigger `alarm`, and the hub action `raiseAlarm`.

use fleetline_workflow::{Bindings, mock};
use serde_json::{Value as Json, json};

use crate::integration::kit::*;

fn on_alarm(parameters: Json, actions: Json) -> Json {
    with(definition(actions), "triggers.Start", hub("alarm", parameters))
}

fn event(kind: &str, rule: &str, severity: &str) -> Json {
    json!({ "body": { "type": kind, "deviceId": "boiler-7", "rule": rule, "severity": severity } })
}

#[test]
fn an_alarm_trigger_filters_by_type_rule_and_severity() {
    let events = [
        event("alarmRaised", "silent", "warning"),
        event("alarmRaised", "hot", "critical"),
        event("alarmAcknowledged", "hot", "critical"),
        event("alarmCleared", "silent", "warning"),
    ];
    for (parameters, expected) in [
        (json!({}), [1, 1, 0, 0]),
        (json!({ "type": "any" }), [1, 1, 1, 1]),
        (json!({ "type": "AlarmCleared" }), [0, 0, 0, 1]),
        (json!({ "rule": "silent" }), [1, 0, 0, 0]),
        (json!({ "type": "any", "severity": "Critical" }), [0, 1, 1, 0]),
        (json!({ "rule": "silent", "severity": "critical" }), [0, 0, 0, 0]),
    ] {
        let workflow = compile(&on_alarm(parameters.clone(), json!({})));
        let runs =
            |event: Json| mock::run(&workflow, event.into(), &mocks(json!({})), START_MS).unwrap().len();
        assert_eq!(events.clone().map(runs), expected, "{parameters}");
    }
}

#[test]
fn an_invalid_alarm_filter_is_named() {
    for (parameters, expected) in [
        (json!({ "type": "raised" }), "type must be one of alarmRaised,"),
        (json!({ "severity": "fatal" }), "severity must be one of"),
        (json!({ "rule": "" }), "rule must be a string that is not empty"),
        (json!({ "collectFor": "1m" }), "collectFor must be an ISO 8601 duration"),
        (json!({ "collectFor": "PT0S" }), "at least one second"),
        (json!({ "collectFor": "P2D" }), "at most one day"),
        (json!({ "collectFor": "PT1M", "oneRunPerDevice": true }), "can't be used with"),
        (json!({ "rules": "hot" }), "unknown field \"rules\""),
    ] {
        let problems =
            check_text(&on_alarm(parameters, json!({})).to_string(), &Bindings::default()).problems;
        assert!(
            matches!(&problems[..], [only] if only.message.contains(expected)),
            "{expected}: {problems:?}"
        );
    }
}

#[test]
fn a_silent_device_sends_a_mail_without_code() {
    let letter = json!({ "To": "ada@example.com", "Subject": "@{triggerBody()?['deviceId']} is silent" });
    let mail = with(managed("'smtp'", "post", "/v2/Mail"), "inputs.body", letter);
    let workflow = compile(&on_alarm(json!({ "rule": "silent" }), json!({ "Mail": mail })));
    let raised = event("alarmRaised", "silent", "warning");
    let runs = mock::run(&workflow, raised.into(), &mocks(json!({})), START_MS).unwrap();
    assert_eq!(runs[0].calls[0].inputs["body"]["Subject"].as_str(), Some("boiler-7 is silent"));
}

#[test]
fn a_workflow_that_its_own_alarms_can_start_gets_a_warning() {
    let raise = json!({ "Raise": hub("raiseAlarm", json!({ "deviceId": "d", "name": "escalated" })) });
    for (parameters, warnings) in [(json!({}), 1), (json!({ "rule": "hot" }), 0)] {
        let checked = check_text(&on_alarm(parameters, raise.clone()).to_string(), &offline());
        let of_loop = checked.warnings.iter().filter(|warning| warning.message.contains("start it again"));
        assert_eq!((checked.problems.len(), of_loop.count()), (0, warnings));
    }
}

#[test]
fn a_collecting_trigger_on_mocks_takes_an_event_or_a_list() {
    let definition = on_alarm(json!({ "rule": "hot", "collectFor": "PT1M" }), json!({}));
    let workflow = compile(&definition);
    let bodies = |event: &Json| -> Vec<Json> {
        let runs = mock::run(&workflow, event.into(), &mocks(json!({})), START_MS).unwrap();
        runs.iter().map(|run| run.history.trigger.outputs.as_ref().unwrap()["body"].to_serde()).collect()
    };
    let hot = event("alarmRaised", "hot", "critical");
    assert_eq!(bodies(&hot), [json!({ "count": 1, "alarms": [hot["body"]] })]);
    assert!(bodies(&event("alarmRaised", "silent", "critical")).is_empty());
    let list = json!({ "count": 9, "alarms": [hot["body"]] });
    assert_eq!(bodies(&json!({ "body": list })), [list]);

    let two = with(definition, "triggers.Other", json!({ "type": "Request" }));
    let problems = check_text(&two.to_string(), &Bindings::default()).problems;
    assert!(matches!(&problems[..], [only] if only.message.contains("only trigger")), "{problems:?}");
}
