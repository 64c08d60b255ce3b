//! Today's binary opens the whole hub of each release: the data directory of a killed node, its backup and its export.
//!
//! `packaging/releases/make_hub.py` has filled these hubs. Each item that it creates is checked here with an ordinary client.

mod hub;
mod outside;

use std::{fs, io};

use fleetline_iothub::sas::{SasKey, generate_token};
use fleetline_types::LEVEL_MIN;
use rumqttc::{Client, Event, MqttOptions, Packet, QoS};
use serde_json::json;

use crate::observe::{bodies_until, until};
use hub::ReleasedHub;

const KEY: &str = "AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=";
const PASSWORD: &str = "a public test password";
/// The telemetry of the device `pump`. The last message came after the backup, and the route gets those from the third on.
const READINGS: [&str; 5] = ["reading 1", "reading 2", "reading 3", "reading 4", "reading 5"];

#[test]
fn data_directories_open_whole() {
    for mut hub in ReleasedHub::all("data") {
        hub.start(&[]);
        // Only the log has this device.
        hub.run("device show late");
        check_configuration(&hub);
        check_contents(&hub, &READINGS);
        if hub.has_routes() {
            // The release's own export, as a hub file, undoes no migration.
            hub.node.kill().unwrap();
            hub.broker.clear();
            hub.start(&["--apply", &hub.path("export/hub.yaml")]);
            check_configuration(&hub);
            check_sender(&hub);
            check_app(&hub);
            check_bridge_ids(&hub);
        }
    }
}

#[test]
fn backups_are_restored_whole() {
    for mut hub in ReleasedHub::all("restored") {
        hub.run("restore backup --data restored --c2d-messages keep");
        hub.start(&[]);
        hub.run("cluster resume");
        check_configuration(&hub);
        check_contents(&hub, &READINGS[..4]);
    }
}

#[test]
fn exports_start_new_hubs() {
    for mut hub in ReleasedHub::all("new").filter(ReleasedHub::has_routes) {
        // A node without function workers can't deploy a new app.
        let file = hub.path("export/hub.yaml");
        let text = fs::read_to_string(&file).unwrap();
        let sections = text.split("\n\n").filter(|section| !section.starts_with("function-apps:"));
        fs::write(&file, Vec::from_iter(sections).join("\n\n")).unwrap();
        hub.start(&["--partitions", "2", "--apply", &file]);
        check_configuration(&hub);
    }
}

/// Checks the items that a new hub gets from an export too.
fn check_configuration(hub: &ReleasedHub) {
    let level = hub.json("cluster upgrade --json")["level"].as_u64().unwrap();
    assert!(level >= u64::from(LEVEL_MIN), "{level}");
    let twin = hub.json("device twin pump");
    assert_eq!(twin["tags"], json!({ "site": "north" }));
    assert_eq!(twin["properties"]["desired"]["interval"], 30);
    assert_eq!(hub.json("device show valve --json")["status"], "disabled");
    run_as(hub, "pumps", "device twin pump").unwrap();
    let refusal = run_as(hub, "pumps", "device twin valve").unwrap_err().to_string();
    assert!(refusal.contains("doesn't cover the device valve"), "{refusal}");
    if hub.has_routes() {
        assert_eq!(hub.json("hub settings show policies sender")["streams"], json!(["alarms"]));
        assert!(hub.run("stream list").contains("alarms"));
        assert!(hub.run("route list").contains("pager"));
        assert!(hub.run("workflows list").contains("remind"));
    }
}

/// Runs a command with the key of a policy.
fn run_as(hub: &ReleasedHub, policy: &str, line: &str) -> io::Result<String> {
    let key = format!("HostName=localhost;SharedAccessKeyName={policy};SharedAccessKey={KEY}");
    hub.try_run(&format!("{line} --connection-string {key} --https {}", hub.node.addresses().https))
}

/// In release 0.3.0 this policy has `streams/write`, which today also allows deleting the stream. A new hub takes that action
/// from an export with today's meaning.
fn check_sender(hub: &ReleasedHub) {
    assert_eq!(hub.json("hub settings show policies sender")["actions"], json!(["events/send/action"]));
    let refusal = run_as(hub, "sender", "stream delete alarms --yes").unwrap_err().to_string();
    assert!(refusal.contains("the action streams/write"), "{refusal}");
}

/// The node has no function workers, so the app can't run.
fn check_app(hub: &ReleasedHub) {
    let status = hub.json("functions status shop --json");
    let mut functions: Vec<String> = (status["functions"].as_array().unwrap().iter())
        .map(|function| format!("{} {}", function["name"], function["state"]))
        .collect();
    functions.sort();
    assert_eq!(functions, [r#""count" "enabled""#, r#""hello" "enabled""#]);
    assert_eq!(hub.run("functions settings shop"), "GREETING=welcome\n");
    hub.run("export today/hub.yaml");
    let code = fs::read_to_string(hub.path("today/function-apps/shop/index.js")).unwrap();
    assert!(code.contains("app.http('hello'"), "{code}");
}

/// Checks the other items.
fn check_contents(hub: &ReleasedHub, readings: &[&str]) {
    assert_eq!(hub.json("device twin pump")["properties"]["reported"]["firmware"], "1.10");
    let query = "SELECT deviceId FROM devices WHERE tags.site = 'north'";
    assert_eq!(
        hub.command(&["query", query, "--json"]).output().unwrap().stdout,
        b"{\"deviceId\":\"pump\"}\n"
    );
    check_app(hub);
    check_device(hub, readings);
    check_mqtt(hub);
    check_bridge_ids(hub);
    until("the waiting export", || hub.broker.notes("publish up/state").contains(&"waiting export".into()));
    until("the import", || hub.run("mqtt retained --json").contains("imported"));
    if hub.has_routes() {
        let alarms =
            bodies_until(hub.command(&["stream", "consume", "--json", "--stream", "alarms"]), &["cold"]);
        assert_eq!(alarms, ["hot", "cold"]);
        check_sender(hub);
        check_route(hub, &readings[2..]);
        check_runs(hub);
    }
}

/// Connects, optionally subscribes, and returns the payloads of the first messages.
fn receive(options: MqttOptions, filter: Option<&str>, count: usize) -> Vec<String> {
    let (client, mut connection) = Client::new(options, 10);
    if let Some(filter) = filter {
        client.subscribe(filter, QoS::AtLeastOnce).unwrap();
    }
    let payloads = connection.iter().filter_map(|event| match event.unwrap() {
        Event::Incoming(Packet::Publish(message)) => String::from_utf8(message.payload.to_vec()).ok(),
        _ => None,
    });
    payloads.take(count).collect()
}

fn login(hub: &ReleasedHub, client_id: &str, user: &str, password: &str) -> MqttOptions {
    let address = hub.node.addresses().mqtt;
    let mut options = MqttOptions::new(client_id, address.ip().to_string(), address.port());
    options.set_credentials(user, password).set_clean_session(false);
    options
}

/// The device logs in with its old key, gets its waiting message, and sends a reading that follows the old readings.
fn check_device(hub: &ReleasedHub, readings: &[&str]) {
    let key = SasKey::from_base64(KEY).unwrap();
    let token = generate_token("localhost/devices/pump", &key, hub.start_time + 86_400, None);
    let pump = login(hub, "pump", "localhost/pump/?api-version=2021-04-12", &token);
    assert_eq!(hub.json("device twin pump")["cloudToDeviceMessageCount"], 1);
    assert_eq!(receive(pump.clone(), Some("devices/pump/messages/devicebound/#"), 1), ["open the valve"]);

    let (client, mut connection) = Client::new(pump, 10);
    client.publish("devices/pump/messages/events/", QoS::AtLeastOnce, false, "reading today").unwrap();
    connection.iter().find(|event| matches!(event.as_ref().unwrap(), Event::Incoming(Packet::PubAck(_))));
    let mut bodies = bodies_until(hub.command(&["stream", "consume", "--json"]), &["reading today"]);
    bodies.retain(|body| body.starts_with("reading"));
    assert_eq!(bodies, [readings, &["reading today"]].concat());
}

fn check_mqtt(hub: &ReleasedHub) {
    assert_eq!(receive(login(hub, "panel", "panel", PASSWORD), None, 2), ["order 1", "order 2"]);
    assert_eq!(receive(login(hub, "other", "panel", PASSWORD), Some("site/mode"), 1), ["night"]);
}

fn check_bridge_ids(hub: &ReleasedHub) {
    for (bridge, id) in hub.facts["bridges"].as_object().unwrap() {
        let used_ids = || hub.broker.notes(&format!("connect {bridge}"));
        until("a bridge's connection", || !used_ids().is_empty());
        assert!(used_ids().iter().all(|used| used == id), "{:?} instead of {id}", used_ids());
    }
}

fn check_route(hub: &ReleasedHub, backlog: &[&str]) {
    let delivered = || hub.webhook.notes("/route").concat();
    until("the route's newest message", || delivered().contains("reading today"));
    let found: Vec<&str> = READINGS.into_iter().filter(|reading| delivered().contains(reading)).collect();
    assert_eq!(found, backlog);
}

/// One run's wait has ended while the hub was down. The other run still waits.
fn check_runs(hub: &ReleasedHub) {
    let status = |run: &str| {
        let id = hub.facts["runs"][run].as_str().unwrap();
        hub.json(&format!("workflows show {id} --json"))["properties"]["status"].take()
    };
    until("the end of the short run", || status("short") != "Running");
    assert_eq!(status("short"), "Succeeded");
    assert_eq!(status("long"), "Running");
    assert_eq!(hub.webhook.notes("/run"), ["short reminder"]);
}
