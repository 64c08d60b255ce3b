//! The replication of the audit log. The clock runs, because the log has its own thread.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use fleetline_access::audit::{Audit, AuditEvent, Found, Kind, Matches, Outcome, Search};
use fleetline_hub::memory::{Fate, MemoryHub};
use fleetline_hub::stream::HubError;
use fleetline_types::NodeId;
use serde_json::Value;
use tokio::task::JoinSet;

use super::hub;
use crate::Service;
use crate::audit::{AuditReplication, search_copies};

/// Starts node 2 with its audit log in `directory`. It runs until the set is dropped.
fn start(hub: &Arc<MemoryHub>, directory: &Path) -> (Arc<Audit>, JoinSet<()>) {
    let log = Audit::open(directory, false).unwrap();
    *hub.audit.lock() = Some(log.clone());
    let mut tasks = JoinSet::new();
    tasks.spawn(AuditReplication::new(hub.node(2)).run());
    (log, tasks)
}

async fn record(log: &Audit, kind: Kind, object: &str, outcome: Outcome) {
    let event = AuditEvent {
        kind,
        caller: "policy owner".to_owned(),
        address: [10, 1, 2, 3].into(),
        action: "delete device",
        object: object.to_owned(),
        request: String::new(),
    };
    log.end(1000, &event, outcome).await;
}

/// The objects of the replicated lines, sorted, once `last` is among them.
async fn copied(hub: &Arc<MemoryHub>, last: &str) -> Vec<String> {
    loop {
        let lines = absent_lines(hub, Vec::new()).await;
        assert!(lines.iter().all(|(node, _)| *node == NodeId(2)));
        let object =
            |line: &str| serde_json::from_str::<Value>(line).unwrap()["object"].as_str().unwrap().to_owned();
        let mut objects: Vec<String> = lines.iter().map(|(_, line)| object(line)).collect();
        if objects.iter().any(|object| object == last) {
            objects.sort();
            return objects;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// The copied lines of the logs that none of the nodes `present` has.
async fn absent_lines(hub: &Arc<MemoryHub>, present: Vec<NodeId>) -> Vec<(NodeId, String)> {
    let search = Search { limit: 1000, ..Search::default() };
    let mut all = Matches::new(search.clone(), usize::MAX);
    for (node, page) in search_copies(&*hub.node(1), present, &search).await.unwrap() {
        all.add_copy(node, Found { next: None, ..page });
    }
    all.finish_with_origins().lines
}

fn first_file(directory: &Path) -> PathBuf {
    directory.join("hub-00000001.jsonl")
}

#[tokio::test]
async fn lines_are_copied_and_refusals_never() {
    let (hub, directory) = (hub(), tempfile::tempdir().unwrap());
    let (log, _tasks) = start(&hub, directory.path());
    record(&log, Kind::Hub, "a", Outcome::Done).await;
    record(&log, Kind::Hub, "refused", Outcome::Refused).await;
    copied(&hub, "a").await;
    record(&log, Kind::Devices, "b", Outcome::Done).await;
    assert_eq!(copied(&hub, "b").await, ["a", "b"]);
    assert!(absent_lines(&hub, vec![NodeId(2)]).await.is_empty());
}

#[tokio::test]
async fn failures_and_restarts_neither_lose_nor_repeat_a_line() {
    let (hub, directory) = (hub(), tempfile::tempdir().unwrap());
    let (log, mut tasks) = start(&hub, directory.path());
    record(&log, Kind::Hub, "a", Outcome::Done).await;
    copied(&hub, "a").await;
    for (fate, object) in [(Fate::unheard(), "b"), (Fate::lost(), "c"), (Fate::stray(), "d")] {
        hub.asks.next(fate);
        record(&log, Kind::Hub, object, Outcome::Done).await;
        copied(&hub, object).await;
    }
    assert!(hub.asks.deliver_stray(0));
    *hub.asks.failing.lock() = Some(HubError::Unavailable("partition 0".to_owned()));
    record(&log, Kind::Hub, "e", Outcome::Done).await;
    log.read(0, 1).await.unwrap();
    tasks.shutdown().await;
    hub.asks.clear();
    *hub.asks.failing.lock() = None;
    let (_log, _tasks) = start(&hub, directory.path());
    assert_eq!(copied(&hub, "e").await, ["a", "b", "c", "d", "e"]);
}

#[tokio::test]
async fn a_disk_that_has_lost_lines_overwrites_and_skips_nothing() {
    let (hub, directory) = (hub(), tempfile::tempdir().unwrap());
    let (log, mut tasks) = start(&hub, directory.path());
    record(&log, Kind::Hub, "a", Outcome::Done).await;
    copied(&hub, "a").await;
    let earlier = std::fs::read(first_file(directory.path())).unwrap();
    record(&log, Kind::Hub, "b", Outcome::Done).await;
    copied(&hub, "b").await;
    tasks.shutdown().await;
    std::fs::write(first_file(directory.path()), earlier).unwrap();
    let (log, _tasks) = start(&hub, directory.path());
    record(&log, Kind::Hub, "c", Outcome::Done).await;
    assert_eq!(copied(&hub, "c").await, ["a", "b", "c"]);
}

#[tokio::test]
async fn the_copy_drops_the_files_that_the_node_has_dropped() {
    let (hub, directory) = (hub(), tempfile::tempdir().unwrap());
    let (log, mut tasks) = start(&hub, directory.path());
    record(&log, Kind::Hub, "a", Outcome::Done).await;
    copied(&hub, "a").await;
    tasks.shutdown().await;
    std::fs::write(directory.path().join("hub-00000009.jsonl"), "").unwrap();
    let (log, _tasks) = start(&hub, directory.path());
    record(&log, Kind::Hub, "b", Outcome::Done).await;
    while copied(&hub, "b").await != ["b"] {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}
