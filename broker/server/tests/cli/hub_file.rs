//! `export` and `apply` against a real node.

use std::fs;

use serde_json::{Value, json};

use super::containers::{Node, assert_has, command};
use super::text;

#[test]
fn adopting_names_the_entries_that_were_deleted_from_an_export() {
    let directory = tempfile::tempdir().unwrap();
    let node = Node::start(&mut command(directory.path(), "serve"));
    let https = |line: &str| format!("{line} --https {}", node.address("https"));
    let apply = |file: &Value, flags: &str| {
        fs::write(directory.path().join("hub.json"), file.to_string()).unwrap();
        let ended = command(directory.path(), &https(&format!("apply hub.json {flags}"))).output().unwrap();
        assert!(ended.status.success(), "{ended:?}");
        text(&ended.stderr).to_owned()
    };
    node.run(&https("stream create Alarms --partitions 1"), 0);
    let short = apply(&json!({ "streams": { "alarms": { "partitions": 1 } } }), "--adopt --dry-run");
    assert_has(&short, &["of policies that"]);
    for part in ["iothubowner", "of streams", "of event-hubs", "of mqtt"] {
        assert!(!short.contains(part), "{short}");
    }

    let devices: Value = (10..33).map(|number| (format!("d{number}"), json!({}))).collect();
    apply(&json!({ "devices": devices }), "--owner others");
    node.run(&https("mqtt client create old"), 0);
    node.run(&https("mqtt client create pump"), 0);
    let mut file: Value = node.run(&https("export --output json"), 0).parse().unwrap();
    let complete = apply(&file, "--adopt --dry-run");
    assert!(!complete.contains("warning"), "{complete}");
    assert_eq!(
        node.run("apply hub.json --check --output json", 0).parse::<Value>().unwrap()["problems"],
        json!([])
    );

    file["devices"] = json!({});
    for (section, name) in [("mqtt-clients", "old"), ("policies", "service")] {
        file[section].as_object_mut().unwrap().remove(name).unwrap();
    }
    let old = "mqtt-clients that the file doesn't list: old\n";
    let service = "policies that the file doesn't list: service\n";
    assert_has(&apply(&file, "--adopt --prune"), &[old, service, " and 3 more\n"]);

    // An entry that would be pruned doesn't stay.
    file["mqtt-clients"] = json!({});
    assert_has(&apply(&file, "--adopt --prune --dry-run"), &[old]);
}
