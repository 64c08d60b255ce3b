//! The output of commands against a real node. With `--output json`, standard output is exactly one JSON document.

use serde_json::{Value, json};

use super::containers::{Node, assert_has, command};

#[track_caller]
fn document(node: &Node, line: &str) -> Value {
    let printed = node.run(&format!("{line} --output json"), 0);
    serde_json::from_str(&printed).unwrap_or_else(|error| panic!("{line}: {error}: {printed}"))
}

#[test]
fn commands_print_their_data_as_json() {
    let directory = tempfile::tempdir().unwrap();
    let node = Node::start(&mut command(directory.path(), "serve"));
    let https = |line: &str| format!("{line} --https {}", node.address("https"));
    for (line, field) in [
        (https("device create boiler"), "connectionString"),
        (https("device modules boiler create valve"), "connectionString"),
        (https("device update boiler --rotate-key"), "connectionString"),
        (https("device send boiler hello"), "messageId"),
        (https("mqtt client create pump"), "password"),
        (https("mqtt client password pump"), "password"),
        (https("enroll group meters"), "scopes"),
        (https("enroll scope"), "scopes"),
        (https(r#"job twin --where * --tags {"a":1} --id tag --wait"#), "endTime"),
        (https("job invoke reboot --where *"), "jobId"),
        (https("console"), "url"),
        ("cluster token".to_owned(), "token"),
        ("client create reader --read".to_owned(), "serial"),
        ("backup create backups".to_owned(), "newBytes"),
        ("backup verify backups".to_owned(), "time"),
        ("backup prune backups --keep 1h".to_owned(), "removedBackups"),
    ] {
        let printed = document(&node, &line);
        assert!(!printed[field].is_null(), "{line}: {printed}");
    }
    assert_eq!(document(&node, &https("job retry tag")), Value::Null, "no device has failed");
    let changed = document(&node, &https("mqtt client update pump --password given-by-the-user"));
    assert!(!changed.to_string().contains("given-by-the-user"), "{changed}");

    let line = https("connection-string --device boiler");
    assert_eq!(document(&node, &line)["connectionString"], node.run(&line, 0).trim_end());
}

#[test]
fn consumer_groups_have_the_standard_verbs() {
    let directory = tempfile::tempdir().unwrap();
    let node = Node::start(&mut command(directory.path(), "serve"));
    let on_jobs = |line: &str| format!("stream {line} --stream jobs");
    let https = |line: &str| format!("{line} --https {}", node.address("https"));
    node.run(&https("stream create jobs --partitions 1"), 0);
    node.run(&on_jobs("produce --count 3"), 0);
    node.run(&on_jobs("consume --group billing --max 1"), 0);
    assert_eq!(document(&node, &on_jobs("group list"))["groups"], json!(["billing"]));

    let update = https(&on_jobs("group update billing --to offset:2 --partition 0 --yes"));
    for line in [update, on_jobs("group show billing"), on_jobs("groups billing")] {
        assert_eq!(document(&node, &line)["partitions"][0]["next"], 2, "{line}");
    }
    assert_has(&node.run(&https(&on_jobs("group delete billing --yes")), 0), &["deleted"]);

    for (group, is_refused) in [("$route/archive/1", true), ("$mine", false)] {
        let mut consume = command(directory.path(), &on_jobs(&format!("consume --group {group} --max 1")));
        let output = consume.output().unwrap();
        let error = String::from_utf8(output.stderr).unwrap();
        assert_eq!(error.contains("belongs to a service of the hub"), is_refused, "{group}: {error}");
        assert_eq!(output.status.success(), !is_refused, "{group}: {error}");
    }
}

/// As in `fleetline backup create DIR 2>&1 | head -1`.
#[test]
fn a_closed_pipe_does_not_stop_a_command() {
    let directory = tempfile::tempdir().unwrap();
    let node = Node::start(&mut command(directory.path(), "serve"));
    let (reader, writer) = std::io::pipe().unwrap();
    drop(reader);
    let succeeds = |line: &str| {
        let mut unread = command(directory.path(), line);
        unread.stdout(writer.try_clone().unwrap()).stderr(writer.try_clone().unwrap());
        assert_eq!(unread.status().unwrap().code(), Some(0), "{line}");
    };
    succeeds("client create reader --read");
    succeeds("backup create backups");
    succeeds("backup verify backups");
    succeeds("backup list backups");
    drop(node);
    succeeds("recover --survey survey.json");
    succeeds("restore backups --data restored");
}
