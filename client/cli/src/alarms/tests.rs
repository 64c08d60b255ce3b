//! Runs the alarm commands against a fake hub.

use clap::Command;
use serde_json::{Value, json};

use super::*;
use crate::fake_hub::{FakeHub, RecordedRequest, fake_response};
use crate::parsed_args::parsed;

const ALARM: &str = r#"{"id":"0-a","deviceId":"d","rule":"hot","kind":"threshold","severity":"critical","state":"cleared",
    "raisedAt":"2027-01-11T09:00:00.0000000Z","raisedBy":null,"acknowledgedAt":"2027-01-11T09:01:00.0000000Z",
    "acknowledgedBy":"ann","acknowledgeNote":"called\nbob","clearedAt":"2027-01-11T09:02:00.0000000Z","clearedBy":null,
    "clearReason":"resolved","clearNote":null,"description":null,"values":{"$body.temp":"\u009b"}}"#;

/// Runs a command that gets these responses, of which an empty one is lost. Returns the output, the result and the last request.
async fn run_with(words: &[&str], bodies: &[&str]) -> (String, Result<(), CliError>, RecordedRequest) {
    let responses = bodies.iter().map(|body| fake_response(if body.is_empty() { 0 } else { 200 }, body));
    let mut hub = FakeHub::start(responses.collect()).await;
    let mut texts = Vec::new();
    let result = execute(&hub.rest(), parsed::<AlarmArgs>(words).command, &mut |text| texts.push(text)).await;
    for _ in 1..bodies.len() {
        hub.asked().await;
    }
    (texts.join("\n"), result, hub.asked().await)
}

#[tokio::test]
async fn a_list_prints_all_pages_and_fails_if_one_lacks_a_partition() {
    let first = format!(r#"{{"alarms":[{ALARM}],"next":"7.0-a","missingPartitions":[3]}}"#);
    let last = format!(r#"{{"alarms":[{ALARM}],"next":null,"missingPartitions":[]}}"#);
    let words = ["list", "--device=d", "--rule=hot", "--severity=info", "--since=1s", "--unacknowledged"];
    let (text, result, asked) = run_with(&words, &[first.as_str(), last.as_str()]).await;
    let row = "0-a    d       hot   critical  2027-01-11T09:00:00Z  cleared, acknowledged";
    let heads = "ALARM  DEVICE  RULE  SEVERITY  RAISED                STATE";
    assert_eq!(text.lines().collect::<Vec<_>>(), [heads, row, row]);
    assert!(result.unwrap_err().to_string().contains("no answer from partition 3\n"));
    let parameters =
        "&state=open&deviceId=d&rule=hot&severity=info&since=1000ms&acknowledged=false&after=7.0-a";
    assert!(asked.line.ends_with(parameters), "{}", asked.line);
}

#[tokio::test]
async fn an_acknowledged_alarm_is_shown_with_escaped_text() {
    let (text, result, asked) = run_with(&["ack", "0-a", "--note", "called"], &[ALARM]).await;
    result.unwrap();
    assert_eq!(asked.line, "POST /hub/alarms/0-a/ack?api-version=2021-04-12");
    assert_eq!(asked.json(), json!({"note": "called"}));
    let expected = [
        r#"values        {"$body.temp":"\u009b"}"#,
        "raised        2027-01-11T09:00:00Z",
        r"acknowledged  2027-01-11T09:01:00Z, by ann, note: called\nbob",
        "cleared       2027-01-11T09:02:00Z, resolved",
    ];
    assert_eq!(text.lines().skip(5).collect::<Vec<_>>(), expected);
}

#[tokio::test]
async fn only_a_change_has_an_unknown_outcome() {
    for (words, exit_code) in [
        (&["raise", "d", "leak"][..], 3),
        (&["clear", "0-a"][..], 3),
        (&["ack", "--all"][..], 3),
        (&["mute", "--all", "--for=1h"][..], 3),
        (&["unmute", "m"][..], 3),
        (&["mutes"][..], 1),
        (&["rules"][..], 1),
        (&["show", "0-a"][..], 1),
        (&["test", "--silent-for=1m"][..], 1),
    ] {
        assert_eq!(run_with(words, &[""]).await.1.unwrap_err().exit_code(), exit_code, "{words:?}");
    }
}

#[tokio::test]
async fn a_trial_that_ends_early_is_shown_and_fails() {
    let trial =
        format!(r#"{{"alarms":[{ALARM}],"total":150,"messages":900,"skipped":2,"isComplete":false}}"#);
    let words = ["test", "--when=a", "--for=5m", "--clear=b", "--clear-for=1.5s", "--target=c", "--device=d"];
    let (text, result, asked) = run_with(&words, &[trial.as_str()]).await;
    let rule = json!({"when": "a", "for": 300, "clear": "b", "clearFor": 2, "target": "c"});
    assert_eq!(asked.json(), json!({"rule": rule, "since": "3600000ms", "deviceId": "d"}));
    assert!(text.ends_with("messages: 900, skipped: 2, alarms: 150 (the newest 1 are shown)"), "{text}");
    assert!(result.unwrap_err().to_string().contains("reached its limit"));
}

#[tokio::test]
async fn a_trial_that_skips_every_message_says_why() {
    for (messages, skipped, has_hint) in [(3, 3, true), (3, 2, false), (0, 0, false)] {
        let trial =
            json!({"alarms": [], "total": 0, "messages": messages, "skipped": skipped, "isComplete": true})
                .to_string();
        let (text, result, _) = run_with(&["test", "--when=temp > 80"], &[trial.as_str()]).await;
        result.unwrap();
        assert_eq!(text.contains("$body.NAME"), has_hint, "{text}");
    }
}

/// An alarm with all fields that apply only to some alarms.
fn sensor_alarm() -> Value {
    json!({
        "id": "0-b", "deviceId": "mqtt/a/b", "topic": "a/b", "series": "t\n1", "rule": "hot", "kind": "threshold",
        "severity": "info", "state": "active", "raisedAt": "2027-01-11T09:00:00Z", "measuredAt": "2027-01-11T03:00:00Z",
        "values": {}, "isMuted": true,
        "failedNotifications": [{"by": "alerts/mail", "at": "2027-01-11T09:00:05Z", "error": "535\nrefused"}],
    })
}

#[tokio::test]
async fn the_optional_fields_of_an_alarm_are_shown() {
    let page = json!({"alarms": [sensor_alarm()], "isComplete": true}).to_string();
    for words in [&["list", "--device=mqtt/a/b"][..], &["test", "--when=a"][..]] {
        let (text, result, _) = run_with(words, &[page.as_str()]).await;
        result.unwrap();
        let lines: Vec<&str> = text.lines().collect();
        let remarks = r"  series t\n1, measured 2027-01-11T03:00:00Z, muted, notification failed";
        assert!(lines[0].ends_with("  REMARKS") && lines[1].ends_with(remarks), "{text}");
    }
    let (text, _, _) = run_with(&["show", "0-b"], &[sensor_alarm().to_string().as_str()]).await;
    for expected in [
        "topic         a/b",
        r"series        t\n1",
        "muted         its events are held back",
        r"not notified  2027-01-11T09:00:05Z, by alerts/mail: 535\nrefused",
        "measured      2027-01-11T03:00:00Z",
    ] {
        assert!(text.lines().any(|line| line == expected), "{expected}: {text}");
    }
}

#[tokio::test]
async fn a_trial_takes_the_options_of_readings() {
    let words =
        ["test", "--when=a", "--topic=t/#", "--decode=cbor", "--each=e", "--series=s", "--time=device"];
    let (_, _, asked) = run_with(&words, &["{}"]).await;
    let rule =
        json!({"when": "a", "topic": "t/#", "decode": "cbor", "each": "e", "series": "s", "time": "device"});
    assert_eq!(asked.json()["rule"], rule);
}

#[tokio::test]
async fn a_bulk_acknowledgement_that_lacks_a_partition_is_shown_and_fails() {
    let words = ["ack", "--rule=hot", "--device=d", "--severity=info", "--state=cleared", "--note=seen"];
    let (text, result, asked) = run_with(&words, &[r#"{"acknowledged":7,"missingPartitions":[3]}"#]).await;
    assert_eq!(asked.line, "POST /hub/alarms/ack?api-version=2021-04-12");
    let body = json!({"all": true, "rule": "hot", "deviceId": "d", "severity": "info", "state": "cleared", "note": "seen"});
    assert_eq!(asked.json(), body);
    assert_eq!((text.as_str(), result.unwrap_err().exit_code()), ("acknowledged: 7", 1));
}

/// An unset variable in a script must not select the whole hub.
#[test]
fn a_change_of_many_alarms_needs_a_clear_scope() {
    for (line, is_valid) in [
        ("ack 0-a", true),
        ("ack --all", true),
        ("ack --rule=hot --severity=info", true),
        ("ack", false),
        ("ack --note=seen", false),
        ("ack --rule=", false),
        ("ack 0-a --all", false),
        ("ack 0-a --rule=hot", false),
        ("mute --device=hall-* --rule=hot --for=1h", true),
        ("mute --for=1h", false),
        ("mute --rule= --for=1h", false),
        ("mute --all --rule=hot --for=1h", false),
        ("mute --all", false),
        ("mute --all --for=1h --until=2027-01-11T17:00:00Z", false),
    ] {
        let command = AlarmArgs::augment_args(Command::new("alarm").no_binary_name(true));
        assert_eq!(command.try_get_matches_from(line.split(' ')).is_ok(), is_valid, "{line}");
    }
}

#[tokio::test]
async fn a_mute_has_a_duration_or_an_end() {
    let mute =
        r#"{"id":"m","deviceId":null,"rule":"hot","until":"2027-01-11T17:00:00Z","by":"ann","note":null}"#;
    for (words, body) in [
        (
            &["mute", "--device=d*", "--rule=hot", "--for=1.5s", "--note=n"][..],
            json!({"deviceId": "d*", "rule": "hot", "for": "2s", "note": "n"}),
        ),
        (
            &["mute", "--all", "--until=2027-01-11T18:00:00+01:00"][..],
            json!({"all": true, "until": "2027-01-11T17:00:00.0000000Z"}),
        ),
    ] {
        let (text, result, asked) = run_with(words, &[mute]).await;
        result.unwrap();
        assert_eq!(asked.json(), body);
        assert_eq!(text.lines().nth(1), Some("m     *       hot   2027-01-11T17:00:00Z  ann"));
    }
}

#[tokio::test]
async fn counts_of_rules_that_lack_a_partition_are_shown_and_fail() {
    let rule = json!({"name": "hot", "evaluated": 5, "skipped": 2, "active": 1, "warnings": ["when: a", "clear: b"]});
    let report = json!({"rules": [rule], "missingPartitions": [3]}).to_string();
    let (text, result, _) = run_with(&["rules"], &[report.as_str()]).await;
    assert_eq!(text.lines().nth(1), Some("hot   5          2        1       when: a; clear: b"));
    assert_eq!(result.unwrap_err().exit_code(), 1);
}
