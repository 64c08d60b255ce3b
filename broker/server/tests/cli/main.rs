//! Tests the binary's help, configuration and exit codes, and its integration with the system: systemd, man pages and the
//! installation of function workers.
//!
//! Because this test exists, `cargo test` also builds the binary (`target/<profile>/fleetline`), which all tests with real
//! processes use.
#![allow(clippy::unwrap_used)]

mod containers;
mod data_key;
mod health;
mod hub_file;
mod images;
mod memory;
mod mistakes;
mod output;
mod target;

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixDatagram;
use std::process::{Child, Command, Output, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};

fn command(arguments: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_fleetline"));
    for (name, _) in std::env::vars().filter(|(name, _)| name.starts_with("FLEETLINE_")) {
        command.env_remove(name);
    }
    command.args(arguments).env("FLEETLINE_CONTEXTS_FILE", "/dev/null");
    command
}

fn fleetline(arguments: &[&str]) -> Output {
    command(arguments).output().unwrap()
}

fn text(bytes: &[u8]) -> &str {
    std::str::from_utf8(bytes).unwrap()
}

/// Every command has a description, and the main help says how to get started.
#[test]
fn help_teaches() {
    let help = fleetline(&["--help"]);
    assert!(help.status.success() && text(&help.stdout).contains("fleetline serve"), "{help:?}");
    for command in [
        "serve",
        "cluster",
        "stream",
        "device",
        "route",
        "endpoint",
        "dead-letter",
        "functions",
        "hub",
        "signalr",
        "console",
        "demo",
        "completions",
    ] {
        assert!(text(&help.stdout).contains(&format!("\n  {command} ")), "{command} isn't listed");
        let help = fleetline(&[command, "--help"]);
        assert!(help.status.success() && text(&help.stdout).contains("Usage: "), "{command}: {help:?}");
    }
}

/// The CLI reference in the manual matches the command definitions.
#[test]
fn cli_reference_is_current() {
    let generated = fleetline(&["reference"]);
    assert!(generated.status.success(), "{generated:?}");
    let page =
        std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference/cli.md")).unwrap();
    assert!(
        text(&generated.stdout) == page,
        "docs/reference/cli.md is stale: run `cargo run -p fleetline -- reference > docs/reference/cli.md`"
    );
}

/// Variables may be empty, quoted or in a file, and an unrelated one may hold any bytes.
#[test]
fn variables_as_people_set_them() {
    let mut serve = command(&["serve", "--print-config"]);
    serve
        .env("UNRELATED", OsStr::from_bytes(b"\xff"))
        .env("FLEETLINE_ZONE", "\u{feff}'west'")
        .env("FLEETLINE_CONTEXT", "");
    let printed = serve.env("FLEETLINE_HUB_CONNECTION_STRING_FILE", "/nonexistent").output().unwrap();
    assert!(text(&printed.stdout).contains("zone = \"west\""), "{printed:?}");

    // The directory has no files, so each command ends with an error that shows how far it got.
    let folder = tempfile::tempdir().unwrap();
    let context = folder.path().to_str().unwrap();
    let quoted = "\u{feff}\"HostName=localhost;SharedAccessKeyName=p;SharedAccessKey=a2V5\"\r\n";
    let file = format!("{context}/secret");
    std::fs::write(&file, quoted).unwrap();
    for (name, value, expected) in [
        ("FLEETLINE_HUB_CONNECTION_STRING", "", format!("error: {context}/hub.json can't be read")),
        ("FLEETLINE_HUB_CONNECTION_STRING", quoted, "no CA certificate to trust".to_owned()),
        ("FLEETLINE_HUB_CONNECTION_STRING_FILE", &file, "no CA certificate to trust".to_owned()),
        ("FLEETLINE_HUB_CONNECTION_STRING_FILE", "/nonexistent", "_FILE = /nonexistent".to_owned()),
    ] {
        let mut list = command(&["device", "list"]);
        // The system has no CAs either.
        list.env("SSL_CERT_FILE", "'/dev/null'").env("SSL_CERT_DIR", "");
        let ended =
            list.env("FLEETLINE_CONTEXT", format!("\"{context}\"")).env(name, value).output().unwrap();
        assert!(text(&ended.stderr).contains(&expected), "{name}={value}: {ended:?}");
    }
}

/// The output of `--print-config` is a valid configuration that reads back unchanged.
#[test]
fn printed_configuration_reads_back() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("node.toml");
    let printed = fleetline(&["serve", "--data", "./n1", "--zone", "west", "--print-config"]);
    assert!(printed.status.success(), "{printed:?}");
    assert!(text(&printed.stdout).contains("zone = \"west\""), "{printed:?}");
    std::fs::write(&file, &printed.stdout).unwrap();
    let again = fleetline(&["serve", "--config", file.to_str().unwrap(), "--print-config"]);
    assert!(again.status.success(), "{again:?}");
    assert_eq!(text(&again.stdout), text(&printed.stdout));
}

/// The packaged options are valid, including those that are commented out.
#[test]
fn packaged_options() {
    let packaged = include_str!("../../../../packaging/fleetline.toml");
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("fleetline.toml");
    let is_option =
        |line: &str| line.starts_with('#') && line[1..].starts_with(|c: char| c.is_ascii_lowercase());
    let all = packaged.lines().map(|line| if is_option(line) { &line[1..] } else { line });
    for options in [packaged.to_owned(), all.collect::<Vec<_>>().join("\n")] {
        std::fs::write(&file, options).unwrap();
        let printed = fleetline(&["serve", "--config", file.to_str().unwrap(), "--print-config"]);
        assert!(printed.status.success(), "{printed:?}");
        assert!(text(&printed.stdout).contains("data = \"/var/lib/fleetline\""), "{printed:?}");
    }
}

/// Wrong usage exits with 2 and names the mistake. An unreachable cluster exits with 1.
#[test]
fn exit_codes() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("node.toml");
    std::fs::write(&file, "partitons = 4\n").unwrap();
    let unknown = fleetline(&["serve", "--config", file.to_str().unwrap(), "--print-config"]);
    assert_eq!(unknown.status.code(), Some(2), "{unknown:?}");
    assert!(text(&unknown.stderr).contains("partitons"), "{unknown:?}");

    let flag = fleetline(&["serve", "--listen", "nowhere"]);
    assert_eq!(flag.status.code(), Some(2), "{flag:?}");
    assert!(text(&flag.stderr).contains("--listen"), "{flag:?}");

    let data = folder.path().join("data");
    let mut joining = command(&["serve", "--data", data.to_str().unwrap()]);
    let joining = joining.env("FLEETLINE_JOIN", "no token").output().unwrap();
    assert_eq!(joining.status.code(), Some(1), "{joining:?}");
    assert!(!data.join("node.json").exists(), "it made a cluster of its own");

    for flag in ["--join", "--seeds"] {
        let empty = fleetline(&["serve", "--data", data.to_str().unwrap(), flag, ""]);
        assert_eq!(empty.status.code(), Some(2), "{empty:?}");
        assert!(text(&empty.stderr).contains(&format!("{flag} is empty")), "{empty:?}");
        assert!(!data.join("node.json").exists(), "it made a cluster of its own");
    }

    let nobody = fleetline(&["--context", folder.path().to_str().unwrap(), "cluster", "status"]);
    assert_eq!(nobody.status.code(), Some(1), "{nobody:?}");
    assert!(text(&nobody.stderr).starts_with("error: "), "{nobody:?}");
}

/// The next datagram from a node. Fails if the node has exited.
fn heard(socket: &UnixDatagram, node: &mut Child) -> String {
    let mut buffer = [0; 512];
    loop {
        match socket.recv(&mut buffer) {
            Ok(length) => return text(&buffer[..length]).to_owned(),
            Err(error) => assert!(matches!(node.try_wait(), Ok(None)), "the node has ended, {error}"),
        }
    }
}

/// A unit with `Type=notify` counts as started when its node serves, and systemd is told when the node stops.
#[test]
fn systemd_is_notified() {
    let folder = tempfile::tempdir().unwrap();
    let data = folder.path().join("data");
    let place = folder.path().join("notify");
    let socket = UnixDatagram::bind(&place).unwrap();
    socket.set_read_timeout(Some(Duration::from_millis(100))).unwrap();
    let mut serve = command(&["serve", "--data", data.to_str().unwrap(), "--partitions", "1"]);
    for port in ["--listen", "--peer-listen", "--ops-listen"] {
        serve.args([port, "127.0.0.1:0"]);
    }
    for front in ["--mqtt-listen", "--https-listen", "--amqp-listen", "--kafka-listen"] {
        serve.args([front, "off"]);
    }
    serve.env("NOTIFY_SOCKET", &place);
    let mut node = serve.stderr(Stdio::null()).spawn().unwrap();
    assert!(heard(&socket, &mut node).starts_with("READY=1\n"));
    assert!(data.join("client/hub.json").is_file(), "what commands need is there");
    kill_process(Pid::from_child(&node), Signal::TERM).unwrap();
    assert!(heard(&socket, &mut node).starts_with("STOPPING=1\n"));
    assert!(node.wait().unwrap().success());
}

/// A command that is run directly after `serve` waits for the node. The log of that first start is short, has no error
/// and names every port.
#[test]
fn first_start() {
    let folder = tempfile::tempdir().unwrap();
    let data = folder.path().join("data");
    let log = folder.path().join("log");
    let mut serve = command(&["serve", "--data", data.to_str().unwrap()]);
    for port in [
        "--listen",
        "--peer-listen",
        "--ops-listen",
        "--mqtt-listen",
        "--https-listen",
        "--amqp-listen",
        "--kafka-listen",
    ] {
        serve.args([port, "127.0.0.1:0"]);
    }
    // Stands in for the node until it has announced itself, so that a slow launch can't fail the test.
    let launching = fleetline_cli::Starting::announce(&data);
    let mut node = serve.stderr(std::fs::File::create(&log).unwrap()).spawn().unwrap();
    let mut create = command(&["device", "create", "thermostat-7"]);
    create.arg("--context").arg(data.join("client")).stdout(Stdio::piped()).stderr(Stdio::piped());
    let create = create.spawn().unwrap();
    while !data.join("disk-id").exists() && node.try_wait().unwrap().is_none() {
        std::thread::sleep(Duration::from_millis(5));
    }
    drop(launching);
    let created = create.wait_with_output().unwrap();
    let log = std::fs::read_to_string(log).unwrap();
    node.kill().unwrap();
    node.wait().unwrap();
    assert!(created.status.success(), "{created:?}\n{log}");

    assert!(log.lines().count() <= 12 && !log.to_lowercase().contains("error"), "{log}");
    let hub: serde_json::Value =
        serde_json::from_slice(&std::fs::read(data.join("client/hub.json")).unwrap()).unwrap();
    for name in ["mqtt", "https", "amqp", "kafka"] {
        assert!(log.contains(&format!("{name}=127.0.0.1:{}", hub["ports"][name])), "{name}: {log}");
    }
    for name in ["client", "peers", "ops"] {
        assert!(log.contains(&format!("{name}=127.0.0.1:")), "{name}: {log}");
    }
}

/// With the variables that the images set, the node listens on all interfaces, where published ports arrive.
#[test]
fn images_listen_on_all_interfaces() {
    for image in
        [include_str!("../../../../packaging/Containerfile"), include_str!("../../../../packaging/oci.sh")]
    {
        let words = image.split(|letter: char| letter.is_whitespace() || letter == '"');
        let variables =
            words.filter(|word| word.starts_with("FLEETLINE_")).filter_map(|word| word.split_once('='));
        let printed = command(&["serve", "--print-config"]).envs(variables).output().unwrap();
        for line in
            ["listen = \"0.0.0.0:4433\"", "advertise = \"localhost\"", "ops_listen = \"127.0.0.1:4480\""]
        {
            assert!(text(&printed.stdout).lines().any(|found| found == line), "{line}: {printed:?}");
        }
    }
}

/// systemd leaves function workers to the node: it doesn't signal them, and it doesn't stop the node when one is killed.
#[test]
fn the_unit_leaves_workers_to_the_node() {
    let unit = include_str!("../../../../packaging/fleetline.service");
    for setting in ["KillMode=mixed", "OOMPolicy=continue"] {
        assert!(unit.lines().any(|line| line == setting), "{setting}");
    }
}

/// The completions and the man pages cover the program's commands.
#[test]
fn completions_and_manual() {
    for shell in ["bash", "zsh", "fish"] {
        let script = fleetline(&["completions", shell]);
        assert!(script.status.success() && text(&script.stdout).contains("peer-listen"), "{script:?}");
    }
    let folder = tempfile::tempdir().unwrap();
    let written = fleetline(&["manual", folder.path().to_str().unwrap()]);
    assert!(written.status.success(), "{written:?}");
    let page = |name: &str| std::fs::read_to_string(folder.path().join(name)).unwrap();
    assert!(page("fleetline.1").contains("serve"));
    assert!(page("fleetline-serve.1").contains("peer\\-listen"));
}

/// The workers are installed once, without a checkout, by the configured interpreters.
#[test]
fn workers_are_installed() {
    let folder = tempfile::tempdir().unwrap();
    let path = |name: &str| folder.path().join(name);
    // Mocks of Python 3.11 and npm, which record what they are asked to install.
    let python = "case \"$1 $2\" in '-m venv') mkdir -p \"$3/bin\" && cp \"$0\" \"$3/bin/python\" ;; '-m pip') echo \"$@\" \
                  >>\"$CALLS\" ;; *print*) echo 3.11 ;; *) exit 1 ;; esac";
    for (name, script) in [("python", python), ("npm", "echo \"$@\" >>\"$CALLS\"")] {
        std::fs::write(path(name), format!("#!/bin/sh\n{script}\n")).unwrap();
        std::fs::set_permissions(path(name), std::fs::Permissions::from_mode(0o755)).unwrap();
    }
    let install = || {
        let mut install = command(&["functions", "workers", "install", path("workers").to_str().unwrap()]);
        install.env("PYTHON", path("python")).env("NPM", path("npm")).env("CALLS", path("calls"));
        install.env("JAVA_HOME", path("no-jdk")).env_remove("MVN");
        let installed = install.current_dir(folder.path()).output().unwrap();
        assert!(installed.status.success(), "{installed:?}");
        std::fs::read_to_string(path("calls")).unwrap()
    };
    let calls = install();
    assert!(calls.contains("azure-functions==") && calls.contains("@azure/functions@"), "{calls}");
    assert_eq!(install(), calls, "what is there isn't installed again");
    std::fs::remove_file(path("npm")).unwrap();
    let mut without = command(&["functions", "workers", "install", path("other").to_str().unwrap()]);
    without.env("JAVA_HOME", path("no-jdk")).env("CALLS", path("calls"));
    let without = without.env("PYTHON", path("python")).env("NPM", path("npm")).output().unwrap();
    assert_eq!(without.status.code(), Some(1), "{without:?}");
    assert!(text(&without.stderr).contains("hint: "), "{without:?}");
    assert!(path("other/python/bin/python").is_file(), "Python is installed although npm is missing");
}
