//! `fleetline apply`, `fleetline export` and `fleetline serve --apply` against real nodes.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::Duration;

use fleetline_local_cluster::{
    ClusterOptions, Device, Layout, LocalCluster, Place, fleetline_binary, http_get,
};
use serde_json::Value;

const ONE_NODE: ClusterOptions = ClusterOptions { nodes: 1, partitions: 2 };
const KEY: &str = "dGhlIGtleSBvZiB0aGUgaHViIGZpbGUgdGVzdHMgISE=";
const WORKFLOW: &str = r#"{"definition": {
    "triggers": {"manual": {"type": "Request", "kind": "Http"}},
    "actions": {"Note": {"type": "Compose", "inputs": "hello"}}
}}"#;
/// Only a hub can know that the endpoint doesn't exist.
const REJECTED: &str = "routing:\n  routes:\n    - { name: lost, endpointNames: [nowhere] }\n";

/// Writes a file, and returns its path.
pub fn write(directory: &Path, name: &str, text: &str) -> String {
    let path = directory.join(name);
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(&path, text).unwrap();
    path.display().to_string()
}

/// The first example of the manual. The files that it refers to are written to `directory`.
pub fn manual_example(directory: &Path) -> &'static str {
    write(directory, "secrets/backend.key", &format!("{KEY}\r\n"));
    write(directory, "secrets/dashboard.password", "hunter2-hunter2\n");
    write(directory, "plant/overheat/workflow.json", WORKFLOW);
    let page = include_str!("../../../../docs/deploy/hub-file.md");
    page.split_once("```yaml\n").unwrap().1.split_once("```").unwrap().0
}

/// Three places whose nodes have this hub file.
fn layout_with(directory: &Path, text: &str) -> Layout {
    let file = write(directory, "hub.yaml", text);
    let enter = vec!["env".to_owned(), format!("FLEETLINE_APPLY={file}"), format!("OWNER_KEY={KEY}")];
    let place = |number| Place { enter: enter.clone(), ..Place::plain(directory.join(format!("n{number}"))) };
    Layout { places: (1..=3).map(place).collect(), ..Layout::plain(fleetline_binary().unwrap()) }
}

fn export(cluster: &LocalCluster) -> Value {
    let path = cluster.root().join("with-secrets/hub.json");
    cluster.fleetline(&["export", "--secrets", path.to_str().unwrap()]).unwrap();
    assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, 0o600);
    fs::read_to_string(path).unwrap().parse().unwrap()
}

#[track_caller]
fn assert_changes_nothing(cluster: &LocalCluster, file: &str) {
    let printed = cluster.fleetline(&["apply", file, "--prune"]).unwrap();
    assert!(printed.starts_with("0 created, 0 updated, 0 deleted"), "{printed}");
}

#[test]
fn a_second_apply_and_an_export_change_nothing() {
    let mut cluster = LocalCluster::start(&ONE_NODE).unwrap();
    let device = Device::create(&cluster, "thermostat-8").unwrap();
    let mut link = device.connect(cluster.node(0).addresses(), Duration::from_secs(600)).unwrap();
    let run = |arguments: &[&str]| cluster.fleetline(arguments).unwrap();
    let file = write(cluster.root(), "hub.yaml", manual_example(cluster.root()));
    let before = export(&cluster);
    let planned = run(&["apply", &file, "--dry-run"]);
    assert!(
        planned.contains("+ devices.thermostat-7") && planned.contains("~ devices.thermostat-8"),
        "{planned}"
    );
    assert_eq!(export(&cluster), before);

    let printed = run(&["apply", &file, "--json"]);
    let state = || (export(&cluster), run(&["device", "twin", "thermostat-7"]), run(&["workflows", "list"]));
    let applied = state();
    assert_eq!(applied.0["policies"]["backend"]["primaryKey"], KEY);
    assert_changes_nothing(&cluster, &file);
    let exported = write(cluster.root(), "copy/hub.yaml", "");
    run(&["export", &exported]);
    assert_changes_nothing(&cluster, &exported);
    assert_eq!(state(), applied);
    link.publish("still connected").unwrap();

    let device_key = applied.0["devices"]["thermostat-7"]["primaryKey"].as_str().unwrap();
    for text in [planned, printed, fs::read_to_string(&exported).unwrap()] {
        assert!(![KEY, device_key, "hunter2"].iter().any(|secret| text.contains(secret)), "{text}");
    }

    assert!(cluster.fleetline(&["export", &file]).unwrap_err().to_string().contains("not an earlier export"));
    assert!(fs::read_to_string(&file).unwrap().contains("$file"));
    let edited = write(cluster.root(), "copy/workflow-apps/plant/overheat/workflow.json", "edited");
    assert!(cluster.fleetline(&["export", &exported]).unwrap_err().to_string().contains("--force"));
    assert_eq!(fs::read_to_string(&edited).unwrap(), "edited");
    run(&["export", &exported, "--force"]);
    assert_changes_nothing(&cluster, &exported);
}

#[test]
fn drift_has_an_exit_code_until_a_dropped_connection_is_removed() {
    let cluster = LocalCluster::start(&ONE_NODE).unwrap();
    write(cluster.root(), "plant/overheat/workflow.json", WORKFLOW);
    let expect = |connections: &str, flags: &[&str], code: i32, warning: &str| {
        let text = format!(
            "streams: {{ alarms: {{ partitions: 1 }} }}\n\
             workflow-apps: {{ plant: {{ source: plant, connections: {{ {connections} }} }} }}"
        );
        let ended = std::process::Command::new(fleetline_binary().unwrap())
            .args(["apply", &write(cluster.root(), "hub.yaml", &text), "--exit-code"])
            .args(flags)
            .env("FLEETLINE_CONTEXT", cluster.context())
            .output()
            .unwrap();
        let has_warning = String::from_utf8_lossy(&ended.stderr).contains(warning);
        assert!(ended.status.code() == Some(code) && has_warning, "{flags:?}: {ended:?}");
    };
    let is_bound = || export(&cluster)["workflow-apps"]["plant"]["connections"]["out"].is_object();
    let connection = "out: { kind: stream, stream: alarms }";
    expect(connection, &["--dry-run"], 4, "");
    expect(connection, &[], 0, "");
    expect(connection, &["--dry-run"], 0, "");
    expect("", &["--prune"], 4, "workflow-apps.plant.connections.out is no longer in the file");
    assert!(is_bound());
    expect("", &["--prune", "--adopt"], 0, "");
    assert!(!is_bound());
}

#[test]
fn registry_passwords_are_secrets() {
    const MANIFESTS: &str = "
x-agent: &agent
  runtime: { settings: { registryCredentials: { acr: { address: acr.test, username: puller, password: hunter2 } } } }
devices: { gateway: { edge: true } }
modules: { gateway/$edgeAgent: { desired: *agent } }
configurations:
  base: { priority: 17, content: { modulesContent: { $edgeAgent: { properties.desired: *agent } } } }
  layer:
    content:
      modulesContent:
        $edgeAgent: { properties.desired.runtime.settings.registryCredentials.acr.Password: hunter2 }
";
    let cluster = LocalCluster::start(&ONE_NODE).unwrap();
    let apply =
        |text: &str| cluster.fleetline(&["apply", &write(cluster.root(), "hub.yaml", text), "--json"]);
    let printed = apply(MANIFESTS).unwrap();
    let public = cluster.fleetline(&["export"]).unwrap();
    for text in [&printed, &public] {
        assert!(text.contains("puller") && !text.contains("hunter2"), "{text}");
    }
    assert_changes_nothing(&cluster, &write(cluster.root(), "public.yaml", &public));
    apply(&public.replace("priority: 17", "priority: 18")).unwrap();
    let all = export(&cluster);
    assert_eq!(all["configurations"]["base"]["priority"], 18);
    assert_eq!(all.to_string().matches("hunter2").count(), 3);
    let error = apply(&public.replace("base:", "copy:")).unwrap_err().to_string();
    assert!(error.contains("acr: the registry has no password"), "{error}");
}

#[test]
fn errors_of_the_file_and_of_the_hub_are_reported_together() {
    let cluster = LocalCluster::start(&ONE_NODE).unwrap();
    let before = export(&cluster);
    let devices = "devices:\n  good: {}\n  good: {}\n";
    let all =
        format!("{REJECTED}{devices}  bad: {{ tag: 1 }}\nfunction-apps:\n  app: {{ source: missing }}\n");
    for (text, expected) in [(devices, &["3"][..]), (all.as_str(), &["3", "6", "7", "9"])] {
        let file = write(cluster.root(), "hub.yaml", text);
        let error = cluster.fleetline(&["apply", &file]).unwrap_err().to_string();
        let lines: Vec<&str> =
            error.lines().filter_map(|line| line.strip_prefix(&file)?.split(':').nth(1)).collect();
        assert_eq!(lines, expected, "{error}");
        assert_eq!(export(&cluster), before);
    }
}

#[test]
fn ten_thousand_devices() {
    let cluster = LocalCluster::start(&ONE_NODE).unwrap();
    let devices: String = (0..10_000).map(|number| format!("  {number:05}: *sensor\n")).collect();
    let file = write(
        cluster.root(),
        "hub.yaml",
        &format!("x-sensor: &sensor {{ tags: {{ floor: 2 }} }}\ndevices:\n{devices}"),
    );
    let printed = cluster.fleetline(&["apply", &file]).unwrap();
    assert_eq!(printed.lines().last(), Some("10000 created, 0 updated, 0 deleted, 0 unchanged"));
    let exported = export(&cluster);
    assert_eq!(exported["devices"].as_object().unwrap().len(), 10_000);
    assert_eq!(exported["devices"]["00042"]["tags"]["floor"], 2);
}

/// The file also replaces the key with which the nodes sign their own requests.
#[test]
fn three_nodes_start_with_the_same_file() {
    let directory = tempfile::tempdir().unwrap();
    let owner = "policies:\n  iothubowner:\n    primaryKey: { $env: OWNER_KEY }\n    \
                 rights: [registryRead, registryWrite, serviceConnect, deviceConnect, manage]\n";
    let layout =
        layout_with(directory.path(), &manual_example(directory.path()).replace("policies:\n", owner));
    let (cluster, _) =
        LocalCluster::start_together_at(&ClusterOptions { nodes: 3, partitions: 2 }, layout).unwrap();
    assert!(cluster.fleetline(&["connection-string"]).unwrap().contains(KEY));
    assert_changes_nothing(&cluster, &write(directory.path(), "same.yaml", manual_example(directory.path())));
    let workflows: Value = cluster.fleetline(&["workflows", "list", "--json"]).unwrap().parse().unwrap();
    assert_eq!(workflows["apps"][0]["version"], 1);
}

#[test]
fn an_invalid_file_stops_a_new_node() {
    for (text, has_started) in [("devices:\n  a:\n    tag: 1\n", false), (REJECTED, true)] {
        let directory = tempfile::tempdir().unwrap();
        let error = LocalCluster::start_at(&ONE_NODE, layout_with(directory.path(), text)).unwrap_err();
        assert!(error.to_string().contains("hub.yaml:3: "), "{error}");
        assert_eq!(directory.path().join("n1/node.json").exists(), has_started);
    }
}

/// The first file denies all IP addresses, which must not lock out the node itself.
#[test]
fn a_restarted_node_waits_for_a_corrected_file() {
    let directory = tempfile::tempdir().unwrap();
    let closed = "access: { ipRules: [{ mask: 0.0.0.0/0, allow: false }, { mask: '::/0', allow: false }] }";
    let mut cluster = LocalCluster::start_at(&ONE_NODE, layout_with(directory.path(), closed)).unwrap();
    assert!(cluster.fleetline(&["export"]).is_err());
    let node = cluster.node(0);
    node.stop().unwrap();
    write(directory.path(), "hub.yaml", REJECTED);
    node.start(&[]).unwrap();
    while !node.log().contains("hub.yaml:3: ") {
        node.check_alive().unwrap();
        std::thread::sleep(Duration::from_millis(50));
    }
    let (status, reason) = http_get(node.addresses().ops, "/readyz").unwrap();
    assert!(status == 503 && reason.contains("hub file"), "{status} {reason}");
    write(directory.path(), "hub.yaml", "access: { ipRules: [] }\ndevices: { late: {} }");
    node.wait_ready().unwrap();
    assert!(export(&cluster)["devices"]["late"].is_object());
}
