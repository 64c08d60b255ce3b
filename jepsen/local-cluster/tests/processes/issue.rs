//! Finds a health issue of real nodes, runs the commands of its printed remedy, and waits for its end.

use std::io::Write;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use fleetline_local_cluster::{LocalCluster, fleetline_binary, http_get};
use serde_json::Value;

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// A reported health issue. The test fails unless it calls [`Issue::wait_end`].
pub struct Issue {
    id: &'static str,
    /// The node whose `/health` has reported it, or `None` for `fleetline cluster health`.
    place: Option<usize>,
    pub remedy: String,
    has_ended: bool,
}

/// The issues of `fleetline cluster health`. `None` if a running node gave no report.
pub fn report(cluster: &LocalCluster) -> Option<Vec<Value>> {
    let output =
        cluster.fleetline(&["cluster", "health", "--json"]).unwrap_or_else(|error| error.to_string());
    let json = &output[output.find('{')?..];
    let report: Value = serde_json::Deserializer::from_str(json).into_iter().next()?.ok()?;
    let is_complete = report["unchecked"].as_array()?.is_empty();
    let issues = report["findings"].as_array().filter(|_| is_complete)?;
    Some(issues.iter().map(|issue| issue["finding"].clone()).collect())
}

/// Polls the issues until `select` returns a value. Prints each new set of issues, which explains a test that hangs.
fn poll<T>(cluster: &mut LocalCluster, place: Option<usize>, select: impl Fn(&[Value]) -> Option<T>) -> T {
    let mut printed = None;
    loop {
        (0..cluster.len()).for_each(|place| cluster.node(place).check_alive().unwrap());
        let issues: Option<Vec<Value>> = match place {
            Some(place) => http_get(cluster.node(place).addresses().ops, "/health")
                .ok()
                .and_then(|(_, page)| serde_json::from_str(&page).ok()),
            None => report(cluster),
        };
        if let Some(selected) = issues.as_deref().and_then(&select) {
            return selected;
        }
        let texts: Vec<String> = issues.iter().flatten().map(|issue| issue["what"].to_string()).collect();
        if printed.as_ref() != Some(&texts) {
            eprintln!("health reports {texts:?}");
            printed = Some(texts);
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

impl Issue {
    /// Waits until `fleetline cluster health` reports the issue.
    pub fn in_cli(cluster: &mut LocalCluster, id: &'static str) -> Issue {
        Issue::wait(cluster, None, id)
    }

    /// Waits until a node's `/health` reports the issue. The console shows the same text.
    pub fn on_node(cluster: &mut LocalCluster, place: usize, id: &'static str) -> Issue {
        Issue::wait(cluster, Some(place), id)
    }

    fn wait(cluster: &mut LocalCluster, place: Option<usize>, id: &'static str) -> Issue {
        eprintln!("waiting for {id}");
        let remedy = poll(cluster, place, |issues| {
            issues.iter().find(|issue| issue["id"] == id)?["todo"].as_str().map(str::to_owned)
        });
        Issue { id, place, remedy, has_ended: false }
    }

    /// Asserts that the remedy has these words. The test then does what they say.
    #[track_caller]
    pub fn advises(&self, words: &str) {
        assert!(self.remedy.contains(words), "{}: {}", self.id, self.remedy);
    }

    /// Runs the remedy's command that contains `part`, with its placeholders filled in, and returns its output.
    #[track_caller]
    pub fn run(&self, cluster: &mut LocalCluster, part: &str, values: &[(&str, &str)]) -> String {
        self.try_run(cluster, part, values).unwrap()
    }

    /// Like [`Issue::run`], for a command that may fail. As an operator would, it types the cluster's ID if it is asked for, and
    /// repeats a command whose error says so.
    pub fn try_run(
        &self,
        cluster: &mut LocalCluster,
        part: &str,
        values: &[(&str, &str)],
    ) -> Result<String, String> {
        let mut commands = self.remedy.split('`').filter_map(|quoted| quoted.strip_prefix("fleetline "));
        let command = commands.find(|command| command.contains(part)).expect(&self.remedy);
        let fill = |word: &str| {
            let value = values.iter().find(|(placeholder, _)| *placeholder == word);
            value.map_or(word, |(_, value)| value).to_owned()
        };
        let mut words: Vec<String> = command.split(' ').map(fill).collect();
        // This stands for the operator's answer at a terminal.
        words.extend(command.starts_with("cluster retention").then(|| "--yes".to_owned()));
        let identity = std::fs::read(cluster.node(0).folder().join("node.json")).unwrap();
        let identity: Value = serde_json::from_slice(&identity).unwrap();
        loop {
            let mut child = Command::new(fleetline_binary().unwrap())
                .args(&words)
                .env("FLEETLINE_CONTEXT", cluster.context())
                .current_dir(cluster.root())
                .stdin(Stdio::piped())
                .stdout(Stdio::piped())
                .stderr(Stdio::piped())
                .spawn()
                .unwrap();
            // A command that asks nothing may have ended already.
            drop(writeln!(child.stdin.take().unwrap(), "{}", identity["cluster"].as_str().unwrap()));
            let output = child.wait_with_output().unwrap();
            if output.status.success() {
                return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
            }
            let error = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
            eprintln!("{words:?} failed: {error}");
            if !["try again", "still moving"].iter().any(|words| error.contains(words)) {
                return Err(error);
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Waits until the issue has ended. A node that is down reports nothing, so the CLI must reach all nodes.
    pub fn wait_end(mut self, cluster: &mut LocalCluster) {
        eprintln!("waiting for the end of {}", self.id);
        let lasts =
            |issue: &Value| issue["id"] == self.id || (self.place.is_none() && issue["id"] == "node-away");
        poll(cluster, self.place, |issues| (!issues.iter().any(lasts)).then_some(()));
        self.has_ended = true;
    }
}

impl Drop for Issue {
    fn drop(&mut self) {
        assert!(self.has_ended || std::thread::panicking(), "the test never saw the end of {}", self.id);
    }
}

/// The product's files with the health issues about nodes, disks and replicas.
const SOURCES: [&str; 12] = [
    "protocol/health/src/cluster.rs",
    "protocol/health/src/leadership.rs",
    "protocol/health/src/majority.rs",
    "protocol/health/src/node.rs",
    "protocol/health/src/redundancy.rs",
    "broker/node/src/health/kept_log.rs",
    "broker/node/src/health/leadership.rs",
    "broker/node/src/health/lost_data.rs",
    "broker/node/src/health/readiness.rs",
    "broker/node/src/health/snapshot_space.rs",
    "broker/node/src/settings_lease.rs",
    "broker/node/src/storage/spare_keeper.rs",
];
/// The issues in those files that are about limits, certificates and upgrades.
const OTHER_SUBJECTS: [&str; 3] = ["near-bound", "authority-ends", "releases-differ"];

fn texts_below(folder: &Path) -> String {
    let read =
        |path: &Path| if path.is_dir() { texts_below(path) } else { std::fs::read_to_string(path).unwrap() };
    std::fs::read_dir(folder).unwrap().map(|entry| read(&entry.unwrap().path())).collect()
}

#[test]
fn each_issue_about_nodes_disks_and_replicas_has_a_test_of_its_remedy() {
    let package = Path::new(env!("CARGO_MANIFEST_DIR"));
    let read = |path: &str| std::fs::read_to_string(package.join("../..").join(path)).unwrap();
    let sources = SOURCES.map(|path| read(path).split("#[cfg(test)]").next().unwrap().to_owned()).concat();
    let tests = texts_below(&package.join("tests/processes"));
    let calls = ["Issue::in_cli(", "Issue::on_node("].into_iter().flat_map(|call| tests.split(call).skip(1));
    let tested: Vec<&str> = calls.filter_map(|call| call.split(';').next()?.split('"').nth(1)).collect();

    let manual = read("docs/reference/health.md");
    let cells = manual.lines().filter_map(|row| row.strip_prefix("| ")?.split('|').next());
    let ids = cells.flat_map(|cell| cell.split('`').skip(1).step_by(2));
    let ids: Vec<&str> = ids.filter(|id| sources.contains(&format!("\"{id}\""))).collect();
    assert!(ids.contains(&"node-away") && ids.contains(&"no-spare-copy"), "{ids:?}");
    let untested: Vec<&str> =
        ids.into_iter().filter(|id| !tested.contains(id) && !OTHER_SUBJECTS.contains(id)).collect();
    assert!(untested.is_empty(), "no test follows the remedy of {untested:?} with an `Issue`");
}
