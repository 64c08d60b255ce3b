//! Which hub a command acts on. Most contexts have no certificates, so their commands don't connect, and each error shows the choice.

use std::path::Path;

use super::containers::{self, Node};
use super::{command, text};

const OTHER_HUB: &str = "HostName=localhost:2;SharedAccessKeyName=p;SharedAccessKey=b3RoZXI=";
const OWN_HUB: &str = "HostName=localhost;SharedAccessKeyName=p;SharedAccessKey=b3du";

fn write_context(directory: &Path) {
    std::fs::create_dir_all(directory).unwrap();
    let hub = serde_json::json!({ "hostName": "localhost", "ports": { "https": 1 }, "connectionStrings": { "p": OWN_HUB } });
    std::fs::write(directory.join("hub.json"), hub.to_string()).unwrap();
}

/// The exit code, and both outputs.
fn run(home: &Path, line: &str, connection_string: &str) -> (Option<i32>, String) {
    run_in_context(home, line, connection_string, "")
}

fn run_in_context(home: &Path, line: &str, connection_string: &str, context: &str) -> (Option<i32>, String) {
    let mut command = command(&line.split(' ').collect::<Vec<_>>());
    command.env("FLEETLINE_CONTEXT", context);
    command.current_dir(home).env("FLEETLINE_CONTEXTS_FILE", home.join("settings/contexts.json"));
    let ended = command.env("FLEETLINE_HUB_CONNECTION_STRING", connection_string).output().unwrap();
    (ended.status.code(), [text(&ended.stdout), text(&ended.stderr)].concat())
}

#[test]
fn no_command_uses_another_hub_than_the_named_hub() {
    let home = tempfile::tempdir().unwrap();
    write_context(&home.path().join("fleetline-data/client"));
    let monitor = format!("device monitor --connection-string {OTHER_HUB}");
    for line in [
        "stream produce --count 1",
        "stream groups",
        "cluster status",
        "audit",
        "client list",
        "ca-certificate",
        monitor.as_str(),
    ] {
        let (code, output) = run(home.path(), line, OTHER_HUB);
        assert!(code == Some(2) && output.contains("needs a context"), "{line}: {output}");
        assert!(!output.contains("b3RoZXI"), "{line}: {output}");
    }
    for (line, variable) in
        [("audit", OWN_HUB), ("audit", ""), ("audit --context fleetline-data/client", OTHER_HUB)]
    {
        let (code, output) = run(home.path(), line, variable);
        assert!(code == Some(1) && output.contains("fleetline-data/client"), "{line}: {output}");
    }
    let (code, output) = run(home.path(), "device list --context fleetline-data/client", OTHER_HUB);
    assert!(code == Some(2) && output.contains("name different hubs"), "{output}");
}

/// A command that is accepted fails at its CA certificate, with exit code 1.
#[test]
fn rest_commands_compare_the_context_with_the_connection_string() {
    let home = tempfile::tempdir().unwrap();
    write_context(&home.path().join("fleetline-data/client"));
    write_context(&home.path().join("a"));
    for (flags, variable, context, expected, part) in [
        ("--policy p --connection-string OTHER", "", "", 2, "different hub"),
        ("--policy p", OTHER_HUB, "", 1, "warning: --policy uses the context"),
        ("--policy p", OWN_HUB, "", 1, "none.pem"),
        ("--policy p --https :3", "", "", 1, "none.pem"),
        ("--policy p --context a", OTHER_HUB, "", 1, "none.pem"),
        ("--context typo", OTHER_HUB, "", 2, "typo does not exist"),
        ("--context a --connection-string OTHER", "", "", 1, "warning: the context a"),
        ("--connection-string OTHER", "", "a", 1, "none.pem"),
        ("", OTHER_HUB, "a", 1, "warning: the context a"),
        ("", OWN_HUB, "a", 1, "none.pem"),
        ("", OTHER_HUB, "typo", 1, "warning: the context typo"),
    ] {
        let line = format!("device delete d --ca-file none.pem {flags}").replace("OTHER", OTHER_HUB);
        let (code, output) = run_in_context(home.path(), line.trim_end(), variable, context);
        assert!(code == Some(expected) && output.contains(part), "{line} in {context}: {code:?} {output}");
    }
}

#[test]
fn a_named_context_without_hub_json_can_be_combined_with_a_connection_string() {
    let home = tempfile::tempdir().unwrap();
    std::fs::create_dir(home.path().join("admin")).unwrap();
    let line = format!("device monitor --connection-string {OWN_HUB} --https :0");
    let (code, output) = run_in_context(home.path(), &line, "", "admin");
    assert!(code == Some(1) && output.contains("admin is assumed"), "{output}");
}

#[test]
fn ready_asks_no_node_if_the_named_context_is_missing() {
    let home = tempfile::tempdir().unwrap();
    for (line, context) in [("--context typo ready", ""), ("ready", "typo")] {
        // Port 0 replaces the default port, at which a real hub may listen.
        let (code, output) =
            run_in_context(home.path(), &format!("{line} --ops-listen 127.0.0.1:0"), "", context);
        assert!(code == Some(1) && output.contains("typo does not exist"), "{line}: {output}");
    }
}

#[test]
fn contexts_have_names_and_a_default() {
    let home = tempfile::tempdir().unwrap();
    for directory in ["hubs/one", "hubs/two", "fleetline-data/client"] {
        write_context(&home.path().join(directory));
    }
    let expect = |line: &str, expected: i32, part: &str| {
        let (code, output) = run(home.path(), line, "");
        assert!(code == Some(expected) && output.contains(part), "{line}: {code:?} {output}");
    };
    expect("context create prod hubs/one", 0, "created");
    expect("context create prod hubs/two", 1, "already means");
    expect("context create test hubs", 1, "no context directory");
    expect("context use test", 1, "there is no context test");
    expect("audit --context prod", 1, "hubs/one");
    expect("context use prod", 0, "prod");
    expect("context list --output json", 0, r#""current":true"#);
    expect("audit", 1, "hubs/one");
    expect("audit", 1, "the default context is prod");
    write_context(&home.path().join("prod"));
    expect("audit --context prod", 2, "both a named context and a directory");
    expect("context delete prod", 0, "the hub on this machine");
    expect("audit", 1, "fleetline-data/client");
}

#[test]
fn the_address_of_another_cluster_is_recognized_by_its_certificate() {
    let homes = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
    let [own, other] =
        homes.each_ref().map(|home| Node::start(&mut containers::command(home.path(), "serve")));
    let expect = |variable: &str, value: &str, code: i32, part: &str| {
        let mut produce = containers::command(homes[0].path(), "stream produce --count 1");
        let ended = produce.env(variable, value).output().unwrap();
        let errors = text(&ended.stderr);
        assert!(ended.status.code() == Some(code) && errors.contains(part), "{value}: {ended:?}");
        errors.to_owned()
    };
    let (own_address, other_address) = (own.address("https"), other.address("https"));
    expect("FLEETLINE_HTTPS", &other_address, 2, "needs a context");
    assert!(!expect("FLEETLINE_HTTPS", &own_address, 0, "").contains("warning"));
    // Like a tunnel, this listener has the hub's certificate on another port.
    assert!(!expect("FLEETLINE_HTTPS", &own.address("mqtt"), 0, "warning").contains("key"));
    // Operators need the context most when the address is down.
    expect("FLEETLINE_HTTPS", "127.0.0.1:0", 0, "warning");

    // A frozen node accepts the connection and never answers. A node that stops closes it during the handshake.
    let [frozen, stopping] = [(); 2].map(|()| std::net::TcpListener::bind("127.0.0.1:0").unwrap());
    let addresses = [&frozen, &stopping].map(|listener| listener.local_addr().unwrap().to_string());
    std::thread::spawn(move || drop(stopping.accept()));
    for address in addresses {
        expect("FLEETLINE_HTTPS", &address, 0, "is assumed");
    }

    // A copy from `export --secrets` has the same keys.
    let string = own.run("connection-string", 0);
    let copy = format!("HostName={other_address};{}", string.trim().split_once(';').unwrap().1);
    expect("FLEETLINE_HUB_CONNECTION_STRING", &copy, 2, "needs a context");

    // The hub of a copied context can have the same port as a hub on this machine.
    let path = homes[0].path().join("data/client/hub.json");
    let mut hub: serde_json::Value = std::fs::read_to_string(&path).unwrap().parse().unwrap();
    hub["ports"]["https"] = other_address.split_once(':').unwrap().1.parse().unwrap();
    std::fs::write(&path, hub.to_string()).unwrap();
    expect("FLEETLINE_HTTPS", &other_address, 2, "needs a context");

    // A context from `client create` has neither hub.json nor the CA file for devices.
    std::fs::remove_file(path.with_file_name("hub-authority.pem")).unwrap();
    std::fs::remove_file(path).unwrap();
    expect("FLEETLINE_HTTPS", &other_address, 2, "needs a context");
    expect("FLEETLINE_HTTPS", &own_address, 0, "is assumed");
    expect("FLEETLINE_HTTPS", "127.0.0.1:0", 0, "is assumed");

    // A restored copy has the same certificate, so that alone doesn't justify the default context.
    let same_ca = copy.replace(&other_address, &own_address);
    for line in ["context create prod data/client", "context use prod"] {
        assert_eq!(run(homes[0].path(), line, "").0, Some(0));
    }
    let (code, output) = run(homes[0].path(), "cluster retention 1h 1GiB", &same_ca);
    assert!(code == Some(2) && output.contains("needs a context"), "{output}");
}
