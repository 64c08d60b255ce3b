//! Which hub a command acts on. A context without certificates can't connect, so the command's error shows the choice.

use std::net::{TcpListener, UdpSocket};
use std::path::Path;

use super::containers::{self, Node};
use super::{command, text};

/// Nothing can listen on port 0.
const NO_HUB: &str = "HostName=127.0.0.1:0;SharedAccessKeyName=p;SharedAccessKey=c2VjcmV0";

fn write_context(directory: &Path) {
    std::fs::create_dir_all(directory).unwrap();
    let hub = serde_json::json!({ "hostName": "localhost", "connectionStrings": { "p": NO_HUB } });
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

/// A command that is accepted fails at a missing file, with exit code 1.
#[test]
fn a_name_that_cannot_be_compared_refuses_no_command() {
    let home = tempfile::tempdir().unwrap();
    write_context(&home.path().join("fleetline-data/client"));
    write_context(&home.path().join("a"));
    for (line, variable, context, warning) in [
        ("audit", NO_HUB, "", Some("the context is used")),
        ("audit", "malformed", "a", Some("the context is used")),
        ("audit", NO_HUB, "typo", None),
        ("audit", "", "", None),
        ("audit --context a", NO_HUB, "", None),
        ("device monitor --context a --connection-string HUB", "", "", Some("the context is used")),
        ("REST --policy p --connection-string HUB", "", "", Some("the context is used")),
        ("REST --policy p", NO_HUB, "", None),
        ("REST --context a", NO_HUB, "", Some("the connection string is used")),
        ("REST --context typo", NO_HUB, "", Some("typo does not exist")),
        ("REST --context a --https :0", "", "", None),
        ("REST --context a --connection-string HUB", "", "", None),
        ("REST", NO_HUB, "a", None),
    ] {
        let line = line.replace("REST", "device delete d --ca-file none.pem").replace("HUB", NO_HUB);
        let (code, output) = run_in_context(home.path(), &line, variable, context);
        let is_expected = warning.map_or(!output.contains("warning"), |warning| output.contains(warning));
        assert!(code == Some(1) && is_expected, "{line} in {context}: {code:?} {output}");
        assert!(!output.contains("c2VjcmV0"), "{line}: {output}");
    }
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

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outcome {
    Done,
    Warned,
    Refused,
}

/// Runs a command with the context of the node in `home`, and with one more variable.
#[track_caller]
fn outcome(home: &Path, line: &str, (name, value): (&str, &str)) -> Outcome {
    let ended = containers::command(home, line).env(name, value).output().unwrap();
    let errors = text(&ended.stderr);
    match ended.status.code() {
        Some(0) if errors.contains("a hub ID is unknown") => Outcome::Warned,
        Some(0) => Outcome::Done,
        Some(2) if errors.contains("name different hubs") => Outcome::Refused,
        _ => panic!("{line}: {ended:?}"),
    }
}

fn start(home: &Path) -> Node {
    Node::start(&mut containers::command(home, "serve"))
}

#[test]
fn a_hub_is_recognized_by_its_id() {
    let homes = [(); 3].map(|()| tempfile::tempdir().unwrap());
    let [home, other_home, copy_home] = homes.each_ref().map(tempfile::TempDir::path);
    let (own, other) = (start(home), start(other_home));
    let (own_address, other_address) = (own.address("https"), other.address("https"));
    let string = |address: &str| NO_HUB.replace("127.0.0.1:0", address);
    let with_string = |line: &str, text: &str| outcome(home, line, ("FLEETLINE_HUB_CONNECTION_STRING", text));
    let at = |address: &str| outcome(home, "cluster retention", ("FLEETLINE_HTTPS", address));

    let other_string = string(&other_address);
    for line in [
        "stream produce --count 1".to_owned(),
        "ca-certificate".to_owned(),
        format!("device monitor --context data/client --connection-string {other_string}"),
        format!("device list --policy iothubowner --connection-string {other_string}"),
        "device list --context data/client".to_owned(),
    ] {
        assert_eq!(with_string(&line, &other_string), Outcome::Refused, "{line}");
    }
    assert_eq!(with_string("cluster retention --context data/client", &other_string), Outcome::Done);
    // The context knows neither this key nor this address.
    assert_eq!(with_string("backup create backups", &string(&own_address)), Outcome::Done);
    assert_eq!([at(&own_address), at(&other_address)], [Outcome::Done, Outcome::Refused]);
    assert_eq!(at(other_address.trim_start_matches("127.0.0.1")), Outcome::Refused);

    // Operators need the context most when the address is down, frozen or no hub.
    let frozen = TcpListener::bind("127.0.0.1:0").unwrap();
    for address in [
        "127.0.0.1:0".to_owned(),
        frozen.local_addr().unwrap().to_string(),
        own.address("httpPlain"),
        own.address("mqtt"),
    ] {
        assert_eq!(at(&address), Outcome::Warned, "{address}");
    }

    // A context from `client create` has no hub.json, and this client can't read the origin.
    own.run("client create reader --read", 0);
    for (address, expected) in [(&own_address, Outcome::Done), (&other_address, Outcome::Refused)] {
        let line = format!("device monitor --max 0 --context reader --https {address}");
        assert_eq!(with_string(&line, ""), expected, "{line}");
    }

    // A restored copy has the same cluster ID, CA and keys.
    drop(other);
    let restore = format!("restore {}", home.join("backups").display());
    assert!(containers::command(copy_home, &restore).output().unwrap().status.success());
    let copy = start(copy_home);
    assert_eq!(at(&copy.address("https")), Outcome::Refused);
    for (address, expected) in [(copy.address("https"), Outcome::Done), (own_address, Outcome::Refused)] {
        assert_eq!(outcome(copy_home, "cluster retention", ("FLEETLINE_HTTPS", &address)), expected);
    }
}

#[test]
fn hubs_that_were_founded_with_one_cluster_key_differ() {
    let homes = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let key = homes[0].path().join("key").display().to_string();
    assert!(command(&["cluster", "prepare", "--out", &key]).output().unwrap().status.success());
    let nodes = homes.each_ref().map(|home| {
        let seed = UdpSocket::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
        let line = format!("serve --listen {seed} --seeds {seed} --cluster-key {key}");
        Node::start(&mut containers::command(home.path(), &line))
    });
    let at = |node: &Node| {
        outcome(homes[0].path(), "cluster retention", ("FLEETLINE_HTTPS", &node.address("https")))
    };
    assert_eq!(nodes.each_ref().map(at), [Outcome::Done, Outcome::Refused]);
}
