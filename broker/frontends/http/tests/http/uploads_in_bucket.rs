//! Uploads into a store that all nodes share: the requests that it gets, joins over a slow link, and its sweep.

use std::sync::Arc;
use std::time::Duration;

use fleetline_http_front::{HttpLimits, ObjectFront, ObjectLimits, UploadService};
use fleetline_runtime::Service;
use futures::TryStreamExt;
use object_store::memory::InMemory;
use object_store::path::Path;
use object_store::throttle::{ThrottleConfig, ThrottledStore};
use object_store::{Attribute, ObjectStore, ObjectStoreExt};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep, timeout};

use crate::integration::gated_store::{Gate, GatedStore};
use crate::integration::uploads::{BLOCK_BLOB, address, begin, storage};
use crate::integration::world::World;

const PART_BYTES: usize = 100;
/// The time of one write or part on the slow link.
const PART_TIME: Duration = Duration::from_secs(10);
const DAY_MS: u64 = 24 * 60 * 60 * 1000;

/// The SHA-256 of `d/f`, which starts the names of its objects below `pending/`.
fn hash() -> String {
    data_encoding::HEXLOWER.encode(ring::digest::digest(&ring::digest::SHA256, b"d/f").as_ref())
}

/// Two nodes with one store.
struct Hub {
    nodes: [World; 2],
    services: [Arc<UploadService>; 2],
    bucket: Arc<InMemory>,
    gate: Arc<Gate>,
}

impl Hub {
    async fn start(link: ThrottleConfig, files_kept: Option<Duration>) -> Hub {
        let (bucket, gate) = (Arc::new(InMemory::new()), Arc::new(Gate::default()));
        let store =
            GatedStore { inner: Arc::new(ThrottledStore::new(bucket.clone(), link)), gate: gate.clone() };
        let limits = ObjectLimits { part_bytes: PART_BYTES, files_kept, ..ObjectLimits::default() };
        let objects = [(); 2].map(|()| ObjectFront::new(Arc::new(store.clone()), limits.clone()));
        let one = World::with_files(objects[0].clone(), HttpLimits::default());
        one.add_device("d").await;
        one.hub.start(2);
        let two = World::on_node(one.hub.clone(), 2, objects[1].clone(), HttpLimits::default());
        let nodes = [one, two];
        let services = [0, 1].map(|at| UploadService::new(nodes[at].node.clone(), &objects[at], true));
        Hub { nodes, services, bucket, gate }
    }

    async fn with_slow_link() -> Hub {
        Hub::start(ThrottleConfig { wait_put_per_call: PART_TIME, ..ThrottleConfig::default() }, None).await
    }

    /// Sends ten blocks that make eight parts. Returns the upload, its block list and the file's content.
    async fn send_blocks(&self) -> (Value, String, Vec<u8>) {
        let upload = begin(&self.nodes[0], "f").await;
        let (mut list, mut content) = ("<BlockList>".to_owned(), Vec::new());
        for number in 0..10 {
            let (id, block) = (format!("AAA{number}"), [number; 80]);
            let target = address(&upload, &format!("&comp=block&blockid={id}"));
            assert_eq!(storage(&self.nodes[0], "PUT", &target, &[], &block).await.status, 201);
            list += &format!("<Latest>{id}</Latest>");
            content.extend(block);
        }
        (upload, list + "</BlockList>", content)
    }

    /// Sends a PUT to the second node.
    async fn send(&self, upload: &Value, more: &str, body: &[u8]) -> u16 {
        storage(&self.nodes[1], "PUT", &address(upload, more), &[BLOCK_BLOB], body).await.status
    }

    /// The SDKs forbid overwriting by default.
    async fn commit(&self, node: usize, upload: &Value, list: &str) -> u16 {
        let target = address(upload, "&comp=blocklist");
        storage(&self.nodes[node], "PUT", &target, &["If-None-Match: *"], list.as_bytes()).await.status
    }

    async fn finish(&self, upload: &Value, is_success: bool) {
        let body = json!({"correlationId": upload["correlationId"], "isSuccess": is_success}).to_string();
        let reply =
            self.nodes[0].device("d", "POST", "/devices/d/files/notifications", &[], body.as_bytes()).await;
        assert_eq!(reply.status, 204, "{reply:?}");
    }

    async fn ask(&self, method: &str) -> (u16, Vec<u8>, Option<String>) {
        let reply =
            storage(&self.nodes[0], method, "/uploads/d/f", &[&self.nodes[0].policy("service")], b"").await;
        let kind = reply.header("content-type").map(str::to_owned);
        (reply.status, reply.body, kind)
    }

    async fn put(&self, name: &str, content: &'static str) {
        self.bucket.put(&Path::parse(name).unwrap(), content.into()).await.unwrap();
    }

    async fn names(&self) -> Vec<String> {
        self.bucket.list(None).map_ok(|meta| meta.location.to_string()).try_collect().await.unwrap()
    }

    /// Sweeps as if this much time had passed since the objects were written.
    async fn sweep_after(&self, age_ms: u64) {
        let times = self.bucket.list(None).map_ok(|meta| meta.last_modified.timestamp_millis() as u64);
        let newest_ms = times.try_collect::<Vec<u64>>().await.unwrap().into_iter().max().unwrap();
        self.nodes[0].context.objects.as_ref().unwrap().sweep(newest_ms + age_ms).await;
    }

    fn count(&self, operation: &str) -> usize {
        self.gate.operations.lock().iter().filter(|done| done.starts_with(operation)).count()
    }

    /// Stores a file as release 0.4.0 did after a late delete: in confirmed spares, with an older and an unconfirmed spare.
    async fn put_spares(&self) {
        let start = format!("pending/{}/{}", &hash()[..2], hash());
        for (rest, content) in [
            ("content.00000000000000000001.aa", "older"),
            ("content.00000000000000000001.aa.confirmed", ""),
            ("content.00000000000000000002.bb", "spare"),
            ("content.00000000000000000002.bb.confirmed", ""),
            ("content.00000000000000000003.cc", "unconfirmed"),
            ("properties.00000000000000000001.dd", r#"{"contentType":"text/spare"}"#),
            ("properties.00000000000000000001.dd.confirmed", ""),
        ] {
            self.put(&format!("{start}.{rest}"), content).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_file_is_written_once_under_its_plain_name() {
    let hub = Hub::start(ThrottleConfig::default(), None).await;
    for (bytes, write) in [(PART_BYTES - 1, "put uploads/d/f"), (3 * PART_BYTES, "multipart uploads/d/f")] {
        hub.gate.operations.lock().clear();
        let upload = begin(&hub.nodes[0], "f").await;
        let put = storage(&hub.nodes[0], "PUT", &address(&upload, ""), &[BLOCK_BLOB], &vec![7; bytes]).await;
        assert_eq!(put.status, 201);
        hub.finish(&upload, true).await;
        let mut changes = hub.gate.operations.lock().clone();
        changes.retain(|operation| !operation.starts_with("head ") && !operation.starts_with("list "));
        assert_eq!(changes, [write]);
    }
}

#[tokio::test(start_paused = true)]
async fn each_block_is_written_read_and_deleted_once() {
    let hub = Hub::start(ThrottleConfig::default(), None).await;
    let (upload, list, content) = hub.send_blocks().await;
    assert_eq!(hub.commit(1, &upload, &list).await, 201);
    hub.finish(&upload, true).await;
    let counts = ["put ", "get ", "delete ", "multipart ", "copy "].map(|operation| hub.count(operation));
    // The eleventh write is the block list.
    assert_eq!(counts, [11, 10, 10, 1, 0]);
    assert!(hub.count("head ") + hub.count("list ") <= 12, "{:?}", hub.gate.operations.lock());
    assert_eq!(hub.ask("GET").await.1, content);
    assert_eq!(hub.names().await, [format!("properties/{}", hash()), "uploads/d/f".to_owned()]);
}

#[tokio::test(start_paused = true)]
async fn the_object_has_the_content_type_of_its_file() {
    let hub = Hub::start(ThrottleConfig::default(), None).await;
    let (upload, list, _) = hub.send_blocks().await;
    for (more, body, kind) in [("&comp=blocklist", list.as_str(), "text/csv"), ("", "small", "image/png")] {
        let header = format!("x-ms-blob-content-type: {kind}");
        let put =
            storage(&hub.nodes[0], "PUT", &address(&upload, more), &[BLOCK_BLOB, &header], body.as_bytes())
                .await;
        assert_eq!(put.status, 201);
        let object = hub.bucket.get(&Path::from("uploads/d/f")).await.unwrap();
        assert_eq!(&**object.attributes.get(&Attribute::ContentType).unwrap(), kind);
    }
}

#[tokio::test(start_paused = true)]
async fn a_key_keeps_the_characters_of_its_name_from_level_6_on() {
    const ENCODED: &str = "uploads/d/Gr%C3%B6%C3%9Fe.csv";
    let hub = Hub::start(ThrottleConfig::default(), Some(Duration::ZERO)).await;
    let (node, path) = (&hub.nodes[0], format!("/{ENCODED}"));
    let ask = async |method: &str| storage(node, method, &path, &[&node.policy("service")], b"").await;
    let upload = begin(node, "Größe.csv").await;
    let target = address(&upload, "").replace("öß", "%C3%B6%C3%9F");
    for (level, content, key) in
        [(5, "a", ENCODED), (6, "b", "uploads/d/Größe.csv"), (5, "c", "uploads/d/Größe.csv")]
    {
        node.hub.release.lock().level = level;
        assert_eq!(storage(node, "PUT", &target, &[BLOCK_BLOB], content.as_bytes()).await.status, 201);
        node.hub.release.lock().level = 6;
        assert_eq!((ask("GET").await.body, hub.names().await), (content.into(), vec![key.to_owned()]));
    }
    hub.finish(&upload, true).await;
    hub.put(ENCODED, "older").await;
    assert_eq!((ask("DELETE").await.status, ask("GET").await.status), (202, 404));
    hub.put(ENCODED, "older").await;
    hub.sweep_after(DAY_MS).await;
    assert!(hub.names().await.is_empty());
}

/// The client waits for less than half of the join. Its retries reach either node, during the join or after it.
#[tokio::test(start_paused = true)]
async fn a_repeated_block_list_waits_for_the_running_join() {
    for (other, pause) in [(0, 1), (1, 1), (0, 100), (1, 100)] {
        let hub = Hub::with_slow_link().await;
        let (upload, list, content) = hub.send_blocks().await;
        timeout(3 * PART_TIME, hub.commit(0, &upload, &list)).await.unwrap_err();
        sleep(Duration::from_secs(pause)).await;
        assert_eq!(timeout(6 * PART_TIME, hub.commit(other, &upload, &list)).await, Ok(201));
        assert_eq!((hub.count("multipart "), hub.count("get blocks/")), (1, 10));
        assert_eq!(hub.ask("GET").await.1, content);
    }
}

#[tokio::test(start_paused = true)]
async fn a_join_reads_while_it_writes() {
    let time = PART_TIME / 2;
    let link =
        ThrottleConfig { wait_put_per_call: time, wait_get_per_call: time, ..ThrottleConfig::default() };
    let hub = Hub::start(link, None).await;
    let (upload, list, _) = hub.send_blocks().await;
    let begun = Instant::now();
    assert_eq!(hub.commit(0, &upload, &list).await, 201);
    // Ten reads and eight writes, and three requests for the state of the file.
    assert!(begun.elapsed() < 16 * time, "{:?}", begun.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_join_writes_nothing_after_its_upload_has_ended() {
    for is_revoked in [false, true] {
        let hub = Hub::with_slow_link().await;
        let (upload, list, _) = hub.send_blocks().await;
        timeout(PART_TIME * 15 / 2, hub.commit(0, &upload, &list)).await.unwrap_err();
        if is_revoked {
            hub.nodes[0].disable("d").await;
        } else {
            hub.finish(&upload, false).await;
        }
        sleep(10 * PART_TIME).await;
        assert_eq!(hub.ask("GET").await.0, 404);
    }
}

/// The client has given up on its list, and writes newer content through the other node.
#[tokio::test(start_paused = true)]
async fn an_abandoned_join_does_not_replace_a_later_write_of_its_upload() {
    for has_blocks in [false, true] {
        let hub = Hub::with_slow_link().await;
        let (upload, list, _) = hub.send_blocks().await;
        timeout(PART_TIME, hub.commit(0, &upload, &list)).await.unwrap_err();
        let more = if has_blocks { "&comp=block&blockid=BBBB" } else { "" };
        assert_eq!(hub.send(&upload, more, b"newer").await, 201);
        if has_blocks {
            let mut list = list.replace("</BlockList>", "<Latest>BBBB</Latest></BlockList>");
            list = list.replace("<Latest>AAA0</Latest>", "");
            assert_eq!(hub.commit(1, &upload, &list).await, 201);
        }
        sleep(10 * PART_TIME).await;
        assert!(hub.ask("GET").await.1.ends_with(b"newer"));
        assert!(
            hub.count("get blocks/") < 10 + 10 * usize::from(has_blocks),
            "the first join has stopped early"
        );
    }
}

/// The Python SDK chooses new block IDs when an application calls it again.
#[tokio::test(start_paused = true)]
async fn an_abandoned_join_keeps_the_blocks_that_follow_it() {
    let hub = Hub::with_slow_link().await;
    let (upload, list, content) = hub.send_blocks().await;
    timeout(PART_TIME, hub.commit(0, &upload, &list)).await.unwrap_err();
    assert_eq!(hub.send(&upload, "&comp=block&blockid=BBBB", b"newer").await, 201);
    sleep(10 * PART_TIME).await;
    assert_eq!(hub.ask("GET").await.1, content);
    assert_eq!(
        hub.send(&upload, "&comp=blocklist", b"<BlockList><Latest>BBBB</Latest></BlockList>").await,
        201
    );
    assert_eq!(hub.ask("GET").await.1, b"newer");
}

#[tokio::test(start_paused = true)]
async fn an_abandoned_join_does_not_mix_two_versions_of_its_blocks() {
    let hub = Hub::with_slow_link().await;
    let (upload, list, _) = hub.send_blocks().await;
    timeout(PART_TIME, hub.commit(0, &upload, &list)).await.unwrap_err();
    assert_eq!(hub.send(&upload, "&comp=block&blockid=AAA9", b"newer").await, 201);
    sleep(10 * PART_TIME).await;
    assert_eq!(hub.ask("GET").await.0, 404);
}

#[tokio::test(start_paused = true)]
async fn the_result_of_a_join_does_not_stand_for_a_file_that_has_changed() {
    let hub = Hub::start(ThrottleConfig::default(), None).await;
    let (upload, list, content) = hub.send_blocks().await;
    assert_eq!(hub.commit(0, &upload, &list).await, 201);
    hub.put("uploads/d/f", "other").await;
    assert_eq!(hub.commit(0, &upload, &list).await, 409);
    assert_eq!((hub.ask("DELETE").await.0, hub.commit(1, &upload, &list).await), (202, 201));
    assert_eq!(hub.ask("GET").await.1, content);
}

#[tokio::test(start_paused = true)]
async fn a_protected_object_holds_back_no_other() {
    let hub = Hub::start(ThrottleConfig::default(), Some(Duration::ZERO)).await;
    let folders = ["blocks/d/g", "finished", "pending", "properties", "uploads/d"];
    for folder in folders {
        for name in ["a", "b"] {
            hub.put(&format!("{folder}/{name}"), "x").await;
        }
    }
    let protected = folders.map(|folder| format!("{folder}/a"));
    *hub.gate.protected.lock() = protected.iter().map(|name| Path::from(name.as_str())).collect();
    hub.sweep_after(2 * DAY_MS).await;
    assert_eq!(hub.names().await, protected);
    let issues = hub.services[0].health_issues();
    assert!(
        issues.len() == 1 && issues[0].is_notice() && issues[0].what.contains("5 of the expired"),
        "{issues:?}"
    );

    hub.gate.protected.lock().clear();
    hub.sweep_after(2 * DAY_MS).await;
    assert!(hub.names().await.is_empty() && hub.services[0].health_issues().is_empty());

    let (upload, ..) = hub.send_blocks().await;
    let first = hub.names().await.remove(0);
    hub.gate.protected.lock().push(Path::from(first.as_str()));
    hub.finish(&upload, false).await;
    assert_eq!(hub.names().await, [first]);
}

#[tokio::test(start_paused = true)]
async fn a_file_that_has_only_a_spare_copy_is_served_until_it_is_deleted() {
    let hub = Hub::start(ThrottleConfig::default(), None).await;
    hub.put_spares().await;
    let served = (200, b"spare".to_vec(), Some("text/spare".to_owned()));
    assert_eq!(hub.ask("GET").await, served);
    hub.sweep_after(100 * DAY_MS).await;
    assert_eq!(hub.ask("GET").await, served);
    assert_eq!((hub.ask("DELETE").await.0, hub.ask("GET").await.0), (202, 404));
    assert!(hub.names().await.is_empty());
}

#[tokio::test(start_paused = true)]
async fn an_upload_replaces_the_spare_copies_of_its_file() {
    let hub = Hub::start(ThrottleConfig::default(), None).await;
    hub.put_spares().await;
    let upload = begin(&hub.nodes[0], "f").await;
    assert_eq!(storage(&hub.nodes[0], "PUT", &address(&upload, ""), &[BLOCK_BLOB], b"new").await.status, 201);
    assert_eq!(hub.ask("GET").await, (200, b"new".to_vec(), Some("application/octet-stream".to_owned())));
    assert_eq!(hub.names().await, [format!("properties/{}", hash()), "uploads/d/f".to_owned()]);
}

#[tokio::test(start_paused = true)]
async fn the_leftovers_of_release_0_4_0_expire() {
    let hub = Hub::start(ThrottleConfig::default(), None).await;
    hub.put_spares().await;
    let kept = [format!("properties/{}", hash()), "uploads/d/f".to_owned()];
    for name in &kept {
        hub.put(name, "{}").await;
    }
    let record = "pending/00/00.staged.0.aa.01~transfer";
    for name in ["pending/00/00.deleting.0.aa", "pending/00/00.staged.0.aa", record] {
        hub.put(name, "").await;
    }
    let before = hub.names().await;
    hub.sweep_after(DAY_MS / 24).await;
    assert_eq!(hub.names().await, before, "a node of that release may still be using them");
    hub.sweep_after(DAY_MS / 2).await;
    assert_eq!(hub.names().await, [record, &kept[0], &kept[1]]);
    hub.sweep_after(2 * DAY_MS).await;
    assert_eq!(hub.names().await, kept);
}
