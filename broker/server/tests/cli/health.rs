//! The commands for health, history and alarms, against a real node.

use std::time::Duration;

use serde_json::Value;

use super::containers::{Node, assert_has, command};
use super::text;

#[test]
fn an_operator_reads_a_history_and_handles_an_alarm() {
    let directory = tempfile::tempdir().unwrap();
    let node = Node::start(&mut command(directory.path(), "serve"));
    let named = |line: &str| format!("{line} --https {}", node.address("https"));
    let run = |line: &str, code: i32| node.run(&named(line), code);
    run("device create boiler", 0);
    run("device simulate boiler --count 3 --every 1", 0);

    let csv = run("device history boiler --since 1h --field number --csv", 0);
    let numbers: Vec<&str> = csv.lines().map(|line| line.split_once(',').unwrap().1).collect();
    assert_eq!(numbers, ["number", "0", "1", "2"]);
    assert_has(&run("device history boiler --newest --max 1", 0), &[r#""number":2"#]);
    assert_has(&run("device history boiler --since 1h --until 2h", 1), &["the range is reversed"]);
    assert_has(&run("device history gone", 1), &["--include-deleted"]);
    assert_has(&run("mqtt history a/+", 1), &["must name one topic"]);
    assert_has(
        &run("alarm test --when $body.number>1", 0),
        &["boiler", "messages: 3, skipped: 0, alarms: 1"],
    );

    // The partition's monitor starts in the background.
    while !command(directory.path(), &named("alarm list")).output().unwrap().status.success() {
        std::thread::sleep(Duration::from_millis(50));
    }
    let alarm: Value = serde_json::from_str(&run("alarm raise boiler leak --output json", 0)).unwrap();
    let id = alarm["id"].as_str().unwrap();
    for line in ["device health boiler", "device trouble", "alarm list"] {
        assert_has(&run(line, 0), &[id, "leak"]);
    }
    run(&format!("alarm ack {id} --note called"), 0);
    run(&format!("alarm clear {id}"), 0);
    assert_has(&run(&format!("alarm show {id}"), 0), &["cleared, acknowledged", "note: called"]);
    assert_eq!(run("alarm list", 0), "");
}

#[test]
fn a_new_or_edited_rule_that_cannot_fire_gets_a_warning() {
    let directory = tempfile::tempdir().unwrap();
    let node = Node::start(&mut command(directory.path(), "serve"));
    let named = |line: &str| format!("{line} --https {}", node.address("https"));
    let warnings = |line: &str| {
        let ended = command(directory.path(), &named(line)).output().unwrap();
        assert!(ended.status.success() && !text(&ended.stdout).contains("do you mean"), "{ended:?}");
        text(&ended.stderr)
            .lines()
            .filter(|line| line.starts_with("warning: "))
            .collect::<Vec<_>>()
            .join("\n")
    };
    let wrong = "when: temp is an application property of the message: do you mean $body.temp?";
    assert_eq!(warnings("alarm test --when temp>80"), format!("warning: {wrong}"));
    assert_eq!(
        warnings("hub settings set alarm-rules a.when=temp>80"),
        format!("warning: alarm-rules.a.{wrong}")
    );
    assert_eq!(warnings("hub settings set alarm-rules b.when=$body.temp>80"), "");

    let file = r#"{"alarm-rules": {"c": {"when": "temp > 90", "for": "5m"}}}"#;
    std::fs::write(directory.path().join("hub.json"), file).unwrap();
    for line in ["apply hub.json --dry-run", "apply hub.json"] {
        assert_eq!(warnings(line), format!("warning: alarm-rules.c.{wrong}"));
    }
    assert_eq!(warnings("apply hub.json"), "");
    assert_eq!(warnings("hub settings set alarm-rules a.for=1m"), format!("warning: alarm-rules.a.{wrong}"));
}

#[test]
fn a_missing_permission_is_no_outage() {
    let directory = tempfile::tempdir().unwrap();
    let node = Node::start(&mut command(directory.path(), "serve"));
    node.run("client create reader --read", 0);
    for line in ["cluster status", "cluster health"] {
        let refusal = node.run(&format!("{line} --context ./reader"), 1);
        assert!(refusal.contains("admin") && !refusal.contains("down"), "{line}: {refusal}");
    }
}
