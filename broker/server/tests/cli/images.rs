//! Checks the container images and the Compose files against each other and against the binary, without Docker.
//!
//! `packaging/prove/compose.py` runs them under a real daemon.

use std::path::{Path, PathBuf};
use std::process::Command;

use fleetline_config::NodeConfig;
use serde_json::{Value, json};

const MOUNT_POINTS: [&str; 4] = ["/backups", "/certs", "/keys", "/var/lib/fleetline"];
const PRODUCTION: [&str; 2] = ["packaging/compose.yaml", "packaging/compose.cluster.yaml"];
const DEVELOPMENT: [&str; 3] =
    ["packaging/compose.dev.yaml", "packaging/compose.demo.yaml", "examples/compose/compose.yaml"];

fn path(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(name)
}

/// A file of the checkout, without its comments.
fn read(name: &str) -> String {
    let text = std::fs::read_to_string(path(name)).unwrap();
    text.lines().map(|line| line.split('#').next().unwrap()).collect::<Vec<_>>().join("\n")
}

fn succeed(command: &mut Command) -> String {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{command:?}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

fn fleetline() -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_fleetline"));
    command.env_clear();
    command
}

/// Packs a small stand-in for the binary. Returns the image's configuration and the listing of its first layer.
fn small_image() -> (Value, String) {
    let out = tempfile::tempdir().unwrap();
    succeed(Command::new(path("packaging/oci.sh")).arg("/bin/sh").arg(out.path()).envs([
        ("VERSION", "1"),
        ("SOURCE_DATE_EPOCH", "1800000000"),
        ("SOURCE_URL", "https://ci:token@git.example/fleetline"),
    ]));
    let layout = out.path().join("fleetline-1.oci");
    let parse = |file: PathBuf| serde_json::from_slice::<Value>(&std::fs::read(file).unwrap()).unwrap();
    let blob = |entry: &Value| layout.join("blobs").join(entry["digest"].as_str().unwrap().replace(':', "/"));
    let manifest = parse(blob(&parse(layout.join("index.json"))["manifests"][0]));
    let listing =
        succeed(Command::new("tar").args(["--numeric-owner", "-tvzf"]).arg(blob(&manifest["layers"][0])));
    (parse(blob(&manifest["config"])), listing)
}

#[test]
fn both_images_have_the_same_user_mount_points_health_check_and_labels() {
    let (image, listing) = small_image();
    let config = &image["config"];
    assert_eq!(image["created"], "2027-01-15T08:00:00Z");
    assert_eq!(config["User"], "10001:10001");
    assert_eq!(config["Healthcheck"]["Test"], json!(["CMD", "fleetline", "ready"]));
    assert_eq!(config["Labels"]["org.opencontainers.image.source"], "https://git.example/fleetline");
    assert_eq!(config["Labels"]["org.opencontainers.image.licenses"], env!("CARGO_PKG_LICENSE"));
    for directory in MOUNT_POINTS {
        let entry = listing.lines().find(|line| line.ends_with(&format!(" .{directory}/"))).unwrap();
        assert!(entry.starts_with("drwxrwx--- 10001/0 "), "{entry}");
    }
    assert!(listing.contains("./etc/ssl/certs/ca-certificates.crt"), "{listing}");

    let full = read("packaging/Containerfile");
    for expected in [
        "USER 10001:10001",
        &format!("install -d -o 10001 -g 0 -m 770 {}", MOUNT_POINTS.join(" ")),
        r#"CMD ["fleetline", "ready"]"#,
        concat!("ARG VERSION=", env!("CARGO_PKG_VERSION")),
        concat!("image.licenses=\"", env!("CARGO_PKG_LICENSE")),
        "image.source=",
    ] {
        assert!(full.contains(expected), "the Containerfile lacks {expected}");
    }
}

#[test]
fn the_binary_knows_all_commands_and_variables() {
    let options = NodeConfig::options();
    let mut commands = 0;
    for name in PRODUCTION.into_iter().chain(DEVELOPMENT).chain(["packaging/Containerfile"]) {
        for line in read(name).lines().map(str::trim) {
            if let Some(list) = line.strip_prefix("command: ").or_else(|| line.strip_prefix("CMD ")) {
                succeed(fleetline().args(serde_json::from_str::<Vec<String>>(list).unwrap()).arg("--help"));
                commands += 1;
            }
            if let Some((variable, _)) = line.strip_prefix("FLEETLINE_").and_then(|rest| rest.split_once(':'))
            {
                let is_option = options.iter().any(|option| option.name.eq_ignore_ascii_case(variable));
                assert!(is_option || variable == "HUB_CONNECTION_STRING", "{name}: {line}");
            }
        }
    }
    assert!(commands >= 6, "only {commands} commands were found");
    succeed(fleetline().args(["ready", "--help"]));
}

#[test]
fn the_examples_hub_file_is_valid() {
    succeed(fleetline().args(["apply", "--check"]).arg(path("examples/compose/hub.yaml")));
}

#[test]
fn every_node_has_udp_ports_and_a_backup_volume() {
    for (name, nodes) in PRODUCTION.into_iter().zip([1, 3]) {
        for expected in [":8883/udp", ":4433/udp", ":/backups"] {
            assert_eq!(read(name).matches(expected).count(), nodes, "{name}: {expected}");
        }
    }
}

/// With another project or volume name, an existing installation would start as an empty hub.
#[test]
fn one_node_keeps_the_name_of_its_volume() {
    let file = read("packaging/compose.yaml");
    assert!(file.contains("- data:/var/lib/fleetline") && !file.contains("name:"));
}

#[test]
fn development_ports_are_published_only_on_loopback() {
    for name in DEVELOPMENT {
        let file = read(name);
        let lines = file.split_once("ports:").unwrap().1.lines().skip(1);
        let ports: Vec<&str> = lines.map_while(|line| line.trim().strip_prefix("- ")).collect();
        assert!(!ports.is_empty() && ports.iter().all(|port| port.starts_with("\"127.0.0.1:")), "{name}");
    }
}
