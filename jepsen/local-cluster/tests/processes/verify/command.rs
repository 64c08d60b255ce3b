//! A running `fleetline verify`. Tests follow its progress lines and its history, and never a clock.

use std::fs::{self, File};
use std::path::PathBuf;
use std::process::{Child, Command};
use std::thread::sleep;
use std::time::Duration;

use fleetline_local_cluster::{LocalCluster, NodeAddresses};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

/// It is killed when dropped.
pub struct Verify {
    child: Child,
    binary: PathBuf,
    pub folder: PathBuf,
}

/// The options that name the addresses of all nodes, whose ports differ.
pub fn all_nodes(cluster: &mut LocalCluster) -> String {
    let nodes: Vec<NodeAddresses> = (0..cluster.len()).map(|place| cluster.node(place).addresses()).collect();
    let list =
        |address: fn(&NodeAddresses) -> String| nodes.iter().map(address).collect::<Vec<_>>().join(",");
    format!(
        "--https-nodes {} --mqtt {}",
        list(|node| node.https.to_string()),
        list(|node| node.mqtts.to_string())
    )
}

impl Verify {
    /// Starts a run that doesn't end by itself. Runs with the same `machine` share their temporary directory.
    pub fn spawn(cluster: &LocalCluster, machine: &str, options: &str) -> Verify {
        let temporary = cluster.root().join(machine);
        fs::create_dir_all(&temporary).unwrap();
        let folder = tempfile::tempdir_in(cluster.root()).unwrap().keep();
        let binary = cluster.binary().to_owned();
        let child = Command::new(&binary)
            .args(["verify", "--json", "--duration", "1d", "--final-timeout", "1d", "--results"])
            .arg(&folder)
            .args(options.split_whitespace())
            .env("FLEETLINE_CONTEXT", cluster.context())
            .env("TMPDIR", temporary)
            .stdout(File::create(folder.join("stdout")).unwrap())
            .stderr(File::create(folder.join("stderr")).unwrap())
            .spawn()
            .unwrap();
        Verify { child, binary, folder }
    }

    /// Starts a run, and waits until its whole workload works.
    pub fn start(cluster: &LocalCluster, machine: &str, options: &str) -> Verify {
        let mut run = Verify::spawn(cluster, machine, options);
        run.wait_for_progress();
        run
    }

    pub fn read(&self, file: &str) -> String {
        fs::read_to_string(self.folder.join(file)).unwrap_or_default()
    }

    /// The name of the run and of its stream.
    pub fn name(&self) -> String {
        let header: Value = serde_json::from_str(self.read("history.jsonl").lines().next().unwrap()).unwrap();
        header["run"].as_str().unwrap().to_owned()
    }

    /// Waits until the text that is added to a file from now on has all these parts.
    pub fn wait_for(&mut self, file: &str, parts: &[String]) {
        let start = self.read(file).len();
        while !self.read(file).get(start..).is_some_and(|new| parts.iter().all(|part| new.contains(part))) {
            assert!(
                self.child.try_wait().unwrap().is_none(),
                "{}{}",
                self.read("stderr"),
                self.read("stdout")
            );
            sleep(Duration::from_millis(100));
        }
    }

    /// Waits for a new success of each partition, device and twin.
    pub fn wait_for_progress(&mut self) {
        if self.read("history.jsonl").is_empty() {
            self.wait_for("history.jsonl", &["\n".to_owned()]);
        }
        let each = |kind: &'static str, count, event: &'static str| {
            (0..count).map(move |index| format!(r#""{kind}":[{index},{{{event}"#))
        };
        let mut parts: Vec<String> = each("stream", 4, r#""delivered""#).collect();
        let has_devices = self.read("history.jsonl").contains(r#""devices":true"#);
        if has_devices {
            parts.extend(each("device", 4, r#""published":{"acknowledged":2"#));
        }
        self.wait_for("history.jsonl", &parts);
        while has_devices && !(0..2).all(|twin| self.has_changed_twin(twin)) {
            self.wait_for("history.jsonl", &[r#""response""#.to_owned()]);
        }
    }

    fn has_changed_twin(&self, twin: u32) -> bool {
        let parts = [&format!(r#""twin":[{twin},"#), r#""write""#, r#""outcome":"ok""#];
        self.read("history.jsonl").lines().any(|line| parts.iter().all(|part| line.contains(part)))
    }

    pub fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.child), signal).unwrap();
    }

    pub fn wait(&mut self) -> Option<i32> {
        self.child.wait().unwrap().code()
    }

    /// Waits for the end, and returns the summary. The saved history must give the same summary, report and exit code.
    pub fn expect(&mut self, verdict: &str, code: i32) -> Value {
        assert_eq!(self.wait(), Some(code), "{}{}", self.read("stderr"), self.read("stdout"));
        let summary: Value = serde_json::from_str(&self.read("stdout")).unwrap();
        assert_eq!(summary["verdict"], verdict);
        assert_eq!(self.read("summary.json"), self.read("stdout"));
        let mut check = Command::new(&self.binary);
        check.args(["verify", "check", "history.jsonl", "--json", "--report", "again.html"]);
        let again = check.current_dir(&self.folder).output().unwrap();
        assert_eq!(
            (again.status.code(), String::from_utf8(again.stdout).unwrap()),
            (Some(code), self.read("stdout"))
        );
        assert!(
            self.read("report.html").contains("<svg") && self.read("report.html") == self.read("again.html")
        );
        summary
    }

    /// Waits until the run ends by itself as invalid, for a reason with this text.
    pub fn expect_invalid(&mut self, reason: &str) {
        let summary = self.expect("invalid", 4);
        assert!(summary["reasons"].to_string().contains(reason), "{summary:#}");
    }
}

impl Drop for Verify {
    fn drop(&mut self) {
        drop(self.child.kill());
        drop(self.child.wait());
    }
}
