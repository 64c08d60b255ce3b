//! Unpacks the hub of a release, and runs today's binary on it.
//!
//! The node and the commands believe that half an hour has passed since the hub was killed, so its certificates, messages and
//! sessions never expire. The stored addresses of outside services lead to this test's own servers.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{SystemTime, UNIX_EPOCH};
use std::{fs, io};

use fleetline_local_cluster::{NodeProcess, Place, fleetline_binary};
use serde_json::Value;

use super::outside::Service;

const ARCHIVE: &str = "hub.tar.gz";
/// Only this release has no archive, because no binary of it was kept.
const FIRST_RELEASE: &str = "0.1.0";
const DOWNTIME_SECONDS: u64 = 30 * 60;
/// The ports in the hub's settings, from `packaging/releases/make_hub.py`.
const BROKER_PORT: u16 = 1884;
const WEBHOOK_PORT: u16 = 8080;

pub struct ReleasedHub {
    pub node: NodeProcess,
    pub release: String,
    /// The archive's `facts.json`.
    pub facts: Value,
    /// The hub's time when it was unpacked, in seconds since 1970.
    pub start_time: u64,
    pub broker: Service,
    pub webhook: Service,
    /// The words that give a command the hub's surroundings.
    enter: Vec<String>,
    root: tempfile::TempDir,
}

fn succeed(command: &mut Command) {
    assert!(command.status().unwrap().success(), "{command:?}");
}

impl ReleasedHub {
    /// Unpacks one hub after the other. Each node gets the data directory `data_name`, and isn't started yet.
    pub fn all(data_name: &str) -> impl Iterator<Item = ReleasedHub> {
        let releases = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../packaging/releases");
        let mut folders: Vec<PathBuf> = fs::read_dir(releases)
            .unwrap()
            .map(|entry| entry.unwrap().path())
            .filter(|path| path.join("digests.txt").exists() && !path.ends_with(FIRST_RELEASE))
            .collect();
        assert!(!folders.is_empty(), "no release is recorded");
        folders.sort();
        folders.into_iter().map(move |folder| ReleasedHub::unpack(&folder, data_name))
    }

    fn unpack(folder: &Path, data_name: &str) -> ReleasedHub {
        let release = folder.file_name().unwrap().display().to_string();
        eprintln!("== release {release}");
        let root = tempfile::tempdir().unwrap();
        succeed(Command::new("tar").arg("-xzof").arg(folder.join(ARCHIVE)).current_dir(&root));
        let facts: Value = fs::read_to_string(root.path().join("facts.json")).unwrap().parse().unwrap();

        let library = root.path().join("surroundings.so");
        let source = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/processes/released_hubs/surroundings.c");
        succeed(Command::new("cc").args([source, "-std=c23", "-shared", "-fPIC", "-o"]).arg(&library));
        let start_time = facts["killedAt"].as_u64().unwrap() + DOWNTIME_SECONDS;
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs();
        let (broker, webhook) = (Service::broker(), Service::webhook());
        let enter = vec![
            "env".to_owned(),
            format!("LD_PRELOAD={}", library.display()),
            format!("CLOCK_OFFSET={}", i128::from(start_time) - i128::from(now)),
            format!("REDIRECT_{BROKER_PORT}={}", broker.port),
            format!("REDIRECT_{WEBHOOK_PORT}={}", webhook.port),
            "no_proxy=*".to_owned(),
        ];
        let place = Place { enter: enter.clone(), ..Place::plain(root.path().join(data_name)) };
        let node = NodeProcess::new(1, 0, &fleetline_binary().unwrap(), place).unwrap();
        ReleasedHub { node, release, facts, start_time, broker, webhook, enter, root }
    }

    /// Whether the release has routes, named streams, workflows and exports.
    pub fn has_routes(&self) -> bool {
        self.release != "0.2.0"
    }

    /// A path in the unpacked archive.
    pub fn path(&self, name: &str) -> String {
        self.root.path().join(name).display().to_string()
    }

    pub fn start(&mut self, arguments: &[&str]) {
        self.node.start(arguments).unwrap();
        self.node.wait_ready().unwrap();
    }

    /// A command for this hub, which runs in the unpacked archive.
    pub fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(&self.enter[0]);
        command.args(&self.enter[1..]).arg(fleetline_binary().unwrap()).args(arguments);
        command.env("FLEETLINE_CONTEXT", self.node.folder().join("client")).current_dir(&self.root);
        command
    }

    /// Runs a command whose words are separated by spaces, and returns its standard output.
    pub fn try_run(&self, line: &str) -> io::Result<String> {
        let output = self.command(&Vec::from_iter(line.split(' '))).output()?;
        if !output.status.success() {
            return Err(io::Error::other(format!("{line}: {}", String::from_utf8_lossy(&output.stderr))));
        }
        String::from_utf8(output.stdout).map_err(io::Error::other)
    }

    #[track_caller]
    pub fn run(&self, line: &str) -> String {
        self.try_run(line).unwrap()
    }

    #[track_caller]
    pub fn json(&self, line: &str) -> Value {
        self.run(line).parse().unwrap()
    }
}
