//! Runs the real binary with the option `memory_limit`. `packaging/prove/memory.py` tests real limits under load.

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Child, Command, Stdio};

fn fleetline(data: &Path, arguments: &str) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_fleetline"));
    command.args(arguments.split(' ')).env_clear().env("FLEETLINE_CONTEXT", data.join("client"));
    command
}

fn serve(data: &Path, limit: &str) -> Command {
    let mut serve =
        fleetline(data, "serve --partitions 1 --mqtt-listen off --amqp-listen off --kafka-listen off");
    // Commands can't find a client port that the kernel chose, so this process uses a loopback address of its own.
    let [.., high, low] = std::process::id().to_be_bytes();
    serve.arg(format!("--listen=127.77.{high}.{low}:4434"));
    for port in ["--peer-listen", "--ops-listen", "--https-listen"] {
        serve.args([port, "127.0.0.1:0"]);
    }
    serve.arg("--data").arg(data).env("FLEETLINE_MEMORY_LIMIT", limit);
    serve
}

fn printed(command: &mut Command) -> String {
    String::from_utf8(command.output().unwrap().stdout).unwrap()
}

/// A process that is killed when its test ends.
struct Running(Child);

impl Drop for Running {
    fn drop(&mut self) {
        drop(self.0.kill());
        drop(self.0.wait());
    }
}

#[test]
fn a_limit_that_cannot_work_is_refused_before_anything_is_written() {
    let root = tempfile::tempdir().unwrap();
    let data = root.path().join("data");
    let output = serve(&data, "128 MiB").output().unwrap();
    let error = String::from_utf8(output.stderr).unwrap();
    assert!(error.contains("the memory limit is 128 MiB, but a node needs at least"), "{error}");
    assert!(!output.status.success() && !data.exists());
}

#[test]
fn sizes_follow_the_limit_unless_they_are_given() {
    let root = tempfile::tempdir().unwrap();
    let config =
        printed(serve(root.path(), "384 MiB").arg("--print-config").env("FLEETLINE_LOG_CACHE", "64 MiB"));
    for line in [r#"log_cache = "64 MiB""#, r#"log_queue = "16 MiB""#, r#"state_cache = "8 MiB""#] {
        assert!(config.contains(line), "{line} is not in {config}");
    }
}

#[test]
fn a_node_with_a_tight_limit_warns_and_serves_more_than_its_windows_hold() {
    let root = tempfile::tempdir().unwrap();
    let data = root.path().join("data");
    let mut node = Running(serve(&data, "192 MiB").stderr(Stdio::piped()).spawn().unwrap());
    let mut lines = BufReader::new(node.0.stderr.take().unwrap()).lines().map_while(Result::ok);
    let log: Vec<String> = lines.by_ref().take_while(|line| !line.contains("node is ready")).collect();
    std::thread::spawn(move || lines.for_each(drop));
    assert!(log.iter().any(|line| line.contains("WARN") && line.contains("limit of 192 MiB")), "{log:?}");
    let variables = std::fs::read_to_string(format!("/proc/{}/environ", node.0.id())).unwrap();
    assert!(variables.contains("MIMALLOC_PURGE_DELAY=0"), "{variables}");
    let health = printed(&mut fleetline(&data, "cluster health --json"));
    let health: serde_json::Value = serde_json::from_str(&health).unwrap();
    let mut issues = health["findings"].as_array().unwrap().iter().map(|entry| &entry["finding"]);
    assert!(issues.any(|issue| issue["id"] == "memory-tight" && issue["state"] == "notice"), "{health}");

    let produced = fleetline(&data, "stream produce --count 20 --size 60000").output().unwrap();
    assert!(produced.status.success(), "{produced:?}");
    assert_eq!(printed(&mut fleetline(&data, "stream consume --json --max 20")).lines().count(), 20);

    let create = |name| fleetline(&data, &format!("stream create {name} --partitions 64")).output().unwrap();
    assert!(create("first").status.success());
    let refused = ["second", "third"].into_iter().map(create).find(|output| !output.status.success());
    let error = String::from_utf8(refused.unwrap().stderr).unwrap();
    assert!(error.contains("node 1 has a memory limit of 192 MiB"), "{error}");
}
