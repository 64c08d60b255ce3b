//! File uploads whose requests reach different nodes, each with a store of its own.

use std::sync::Arc;
use std::time::Duration;

use fleetline_http_front::{HttpLimits, ObjectFront, ObjectLimits, UploadService};
use fleetline_runtime::Service;
use object_store::memory::InMemory;
use object_store::path::Path;
use object_store::throttle::{ThrottleConfig, ThrottledStore};
use object_store::{ObjectStore, ObjectStoreExt};
use serde_json::{Value, json};
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::integration::uploads::{BLOCK_BLOB, address, assert_if_match_is_honored, begin, storage};
use crate::integration::world::World;

const FILE: &str = "/uploads/d/f";
/// Longer than the interval of the sweeps.
const SWEPT: Duration = Duration::from_secs(2000);

struct Node {
    world: World,
    store: Arc<InMemory>,
    service: Arc<UploadService>,
    tasks: JoinSet<()>,
}

impl Node {
    /// Adds a node to the hub of `first`, or starts a hub with the device `d`.
    async fn start(first: Option<&Node>, number: u64, store: Arc<InMemory>) -> Node {
        let objects = ObjectFront::new(store.clone(), ObjectLimits::default());
        let world = if let Some(first) = first {
            first.world.hub.start(number);
            World::on_node(first.world.hub.clone(), number, objects.clone(), HttpLimits::default())
        } else {
            let world = World::with_files(objects.clone(), HttpLimits::default());
            world.add_device("d").await;
            world
        };
        let service = UploadService::new(world.node.clone(), &objects, false);
        let mut tasks = JoinSet::new();
        tasks.spawn(service.clone().run());
        Node { world, store, service, tasks }
    }

    async fn put(&self, upload: &Value, body: &[u8]) -> u16 {
        storage(&self.world, "PUT", &address(upload, ""), &[BLOCK_BLOB], body).await.status
    }

    async fn block(&self, upload: &Value, id: &str, body: &[u8]) -> u16 {
        let target = address(upload, &format!("&comp=block&blockid={id}"));
        storage(&self.world, "PUT", &target, &[], body).await.status
    }

    /// Joins the blocks `AAAA` and `BBBB`.
    async fn commit(&self, upload: &Value) -> u16 {
        let list = b"<BlockList><Latest>AAAA</Latest><Latest>BBBB</Latest></BlockList>";
        storage(&self.world, "PUT", &address(upload, "&comp=blocklist"), &[], list).await.status
    }

    /// The entries of the response to Get Block List, or the status of the error.
    async fn blocks(&self, upload: &Value, kind: &str) -> Result<String, u16> {
        let target = address(upload, &format!("&comp=blocklist&blocklisttype={kind}"));
        let reply = storage(&self.world, "GET", &target, &[], b"").await;
        let text = String::from_utf8(reply.body).unwrap();
        let entries = text.split_once("<BlockList>").and_then(|(_, rest)| rest.strip_suffix("</BlockList>"));
        entries.map(str::to_owned).ok_or(reply.status)
    }

    async fn finish(&self, upload: &Value, is_success: bool) -> u16 {
        let body = json!({"correlationId": upload["correlationId"], "isSuccess": is_success}).to_string();
        self.world.device("d", "POST", "/devices/d/files/notifications", &[], body.as_bytes()).await.status
    }

    /// The file's content, or the status of the error.
    async fn download(&self) -> Result<String, u16> {
        let reply = storage(&self.world, "GET", FILE, &[&self.world.policy("service")], b"").await;
        if reply.status == 200 { Ok(String::from_utf8(reply.body).unwrap()) } else { Err(reply.status) }
    }

    async fn delete(&self) -> u16 {
        storage(&self.world, "DELETE", FILE, &[&self.world.policy("service")], b"").await.status
    }

    async fn count(&self, folder: &str) -> usize {
        futures::StreamExt::count(self.store.list(Some(&Path::from(folder)))).await
    }

    /// Writes the file into the store directly, with a later time than it has at `earlier`.
    async fn write_later_than(&self, earlier: &Node, content: &[u8]) {
        let path = Path::from("uploads/d/f");
        let earlier_ms = earlier.store.head(&path).await.unwrap().last_modified.timestamp_millis();
        loop {
            self.store.put(&path, content.to_vec().into()).await.unwrap();
            if self.store.head(&path).await.unwrap().last_modified.timestamp_millis() > earlier_ms {
                break;
            }
        }
    }

    /// The number of the hub's documents about uploads.
    fn documents(&self) -> usize {
        let hub = &self.world.hub;
        hub.devices(hub.partition_of("d")).documents("uploads/", "", 100).unwrap().len()
    }

    /// Cuts or restores the links of a node.
    fn set_reachable(&self, number: u64, is_up: bool) {
        (1..=3).filter(|other| *other != number).for_each(|other| self.world.hub.link(number, other, is_up));
    }
}

async fn cluster() -> [Node; 3] {
    let one = Node::start(None, 1, Arc::default()).await;
    let two = Node::start(Some(&one), 2, Arc::default()).await;
    let three = Node::start(Some(&one), 3, Arc::default()).await;
    [one, two, three]
}

#[tokio::test(start_paused = true)]
async fn any_node_accepts_each_request_and_serves_the_newest_content() {
    let nodes = cluster().await;
    let [one, two, three] = &nodes;
    let first = begin(&one.world, "f").await;
    assert_eq!((two.put(&first, b"old").await, three.finish(&first, true).await), (201, 204));
    assert_eq!(one.put(&first, b"late").await, 403);

    let second = begin(&two.world, "f").await;
    let target = address(&second, "");
    assert_eq!(storage(&one.world, "PUT", &target, &[BLOCK_BLOB, "If-None-Match: *"], b"").await.status, 409);
    // It has more than one piece.
    let content = "0123456789".repeat(60_000);
    let headers = [BLOCK_BLOB, "content-type: text/plain"];
    assert_eq!(storage(&three.world, "PUT", &target, &headers, content.as_bytes()).await.status, 201);
    for node in &nodes {
        assert!(node.download().await == Ok(content.clone()));
        let part = storage(&node.world, "GET", &target, &["range: bytes=2-4"], b"").await;
        assert_eq!((part.status, part.header("content-range")), (206, Some("bytes 2-4/600000")));
        assert_eq!(part.body, b"234");
        assert_eq!(storage(&node.world, "GET", &target, &["range: bytes=600000-"], b"").await.status, 416);
        let head = storage(&node.world, "HEAD", &target, &[], b"").await;
        assert_eq!(head.header("content-type"), Some("text/plain"));
    }
    assert_eq!(two.count("uploads").await, 0, "the replaced copy is removed");

    assert_eq!((one.finish(&second, true).await, one.delete().await), (204, 202));
    for node in &nodes {
        assert_eq!(node.download().await, Err(404));
    }
    assert_eq!(one.documents(), 0);
}

#[tokio::test(start_paused = true)]
async fn blocks_arrive_at_different_nodes() {
    let [one, two, three] = cluster().await;
    let upload = begin(&one.world, "f").await;
    assert_eq!(one.block(&upload, "AAAA", b"stale ").await, 201);
    assert_eq!(two.block(&upload, "AAAA", b"first ").await, 201);
    assert_eq!(three.block(&upload, "BBBB", b"second").await, 201);
    one.set_reachable(2, false);
    assert_eq!(one.commit(&upload).await, 503);
    one.set_reachable(2, true);
    assert_eq!(one.commit(&upload).await, 201);
    assert_eq!(two.download().await.as_deref(), Ok("first second"));
    // The response was lost, and the device repeats its list.
    for node in [&one, &two, &three] {
        assert_eq!(node.commit(&upload).await, 201);
        assert_eq!(two.download().await.as_deref(), Ok("first second"));
    }
    assert_eq!(one.finish(&upload, true).await, 204);
    for node in [&one, &two, &three] {
        assert_eq!(node.count("blocks").await, 0);
    }
}

#[tokio::test(start_paused = true)]
async fn another_node_refuses_a_request_for_a_replaced_version() {
    let [one, two, _three] = cluster().await;
    assert_if_match_is_honored(&one.world, &two.world).await;
}

#[tokio::test(start_paused = true)]
async fn an_old_copy_is_never_served() {
    let [one, two, three] = cluster().await;
    let upload = begin(&one.world, "f").await;
    assert_eq!(two.put(&upload, b"old").await, 201);
    one.set_reachable(2, false);
    assert_eq!(one.download().await, Err(503));
    assert_eq!(three.put(&upload, b"newer").await, 201);
    assert_eq!(one.download().await.as_deref(), Ok("newer"));
    assert_eq!(two.download().await, Err(503));

    assert_eq!(one.delete().await, 202);
    one.set_reachable(2, true);
    assert_eq!((two.count("uploads").await, two.download().await), (1, Err(404)));
    // The sweeps remove the old copy, the location, and the abandoned upload.
    one.world.hub.advance(3 * 60 * 60 * 1000);
    sleep(2 * SWEPT).await;
    assert_eq!((two.count("uploads").await, one.documents()), (0, 0));
}

/// Release 0.3.0 and a hub of one node store files without a location.
#[tokio::test(start_paused = true)]
async fn files_without_a_location_are_found() {
    let one = Node::start(None, 1, Arc::default()).await;
    let upload = begin(&one.world, "f").await;
    assert_eq!((one.put(&upload, b"old").await, one.finish(&upload, true).await), (201, 204));
    assert_eq!(one.documents(), 0);
    let two = Node::start(Some(&one), 2, Arc::default()).await;
    let three = Node::start(Some(&one), 3, Arc::default()).await;
    assert_eq!(two.download().await.as_deref(), Ok("old"));

    three.write_later_than(&one, b"newer").await;
    assert_eq!(one.download().await.as_deref(), Ok("newer"));
    one.set_reachable(3, false);
    assert_eq!(one.download().await, Err(503));
    one.set_reachable(3, true);
    assert_eq!(two.delete().await, 202);
    assert_eq!(one.download().await, Err(404));
}

#[tokio::test(start_paused = true)]
async fn ending_a_lost_upload_leaves_its_retry_alone() {
    let [one, two, three] = cluster().await;
    let lost = begin(&one.world, "f").await;
    let retry = begin(&one.world, "f").await;
    assert_eq!(two.block(&retry, "AAAA", b"first ").await, 201);
    assert_eq!(two.finish(&lost, false).await, 204);
    assert_eq!(two.put(&lost, b"late").await, 403);
    assert_eq!(two.block(&retry, "BBBB", b"second").await, 201);
    assert_eq!((three.commit(&retry).await, one.finish(&retry, true).await), (201, 204));
    assert_eq!(one.download().await.as_deref(), Ok("first second"));

    // A new upload doesn't open old URLs, and the last upload that ends removes the blocks.
    let failed = begin(&one.world, "f").await;
    assert_eq!(one.put(&retry, b"late").await, 403);
    assert_eq!((two.block(&failed, "AAAA", b"x").await, one.finish(&failed, false).await), (201, 204));
    assert_eq!(two.count("blocks").await, 0);
}

#[tokio::test(start_paused = true)]
async fn the_correlation_id_of_a_deleted_device_ends_no_new_upload() {
    let node = Node::start(None, 1, Arc::default()).await;
    let old = begin(&node.world, "f").await;
    node.world.owner("DELETE", "/devices/d", &["If-Match: *"], "").await;
    node.world.add_device("d").await;
    let new = begin(&node.world, "f").await;
    assert_eq!(node.finish(&old, false).await, 400);
    assert_eq!((node.put(&new, b"x").await, node.finish(&new, true).await), (201, 204));
}

#[tokio::test(start_paused = true)]
async fn health_reports_files_with_one_copy() {
    let [one, two, _three] = cluster().await;
    let issues = async |node: &Node| {
        sleep(Duration::from_secs(60)).await;
        node.service.health_issues()
    };
    assert!(issues(&two).await.is_empty());
    assert_eq!(two.put(&begin(&one.world, "f").await, b"x").await, 201);
    let found = issues(&two).await;
    assert_eq!((found[0].id.as_str(), found[0].node), ("uploads-one-copy", Some(2)));
    assert!(found[0].todo.contains("`objects`"));
    assert!(issues(&one).await.is_empty());
    assert_eq!(one.delete().await, 202);
    assert!(issues(&two).await.is_empty());
}

#[tokio::test(start_paused = true)]
async fn files_that_an_operator_copies_to_another_store_are_kept_and_served() {
    let [one, two, _three] = cluster().await;
    assert_eq!(two.put(&begin(&one.world, "f").await, b"content").await, 201);
    one.store.put(&Path::from("uploads/d/f"), b"content".to_vec().into()).await.unwrap();
    sleep(SWEPT).await;
    assert_eq!(one.count("uploads").await, 1, "the copy was taken for replaced content");

    // Nodes that share a directory have the same store ID.
    for node in [&one, &two] {
        node.store.put(&Path::from("store-id"), b"shared".to_vec().into()).await.unwrap();
    }
    sleep(SWEPT).await;
    one.set_reachable(2, false);
    assert_eq!(one.download().await.as_deref(), Ok("content"));
}

#[tokio::test(start_paused = true)]
async fn nodes_that_share_a_directory_keep_its_files() {
    let one = Node::start(None, 1, Arc::default()).await;
    let two = Node::start(Some(&one), 2, one.store.clone()).await;
    let upload = begin(&one.world, "f").await;
    assert_eq!((one.put(&upload, b"old").await, two.put(&upload, b"newer").await), (201, 201));
    sleep(SWEPT).await;
    assert!(one.service.health_issues().is_empty());
    one.world.hub.lose(2);
    assert_eq!(one.download().await.as_deref(), Ok("newer"));
}

#[tokio::test(start_paused = true)]
async fn a_file_that_an_operator_moves_to_another_store_is_kept() {
    let [one, two, _three] = cluster().await;
    assert_eq!(two.put(&begin(&one.world, "f").await, b"content").await, 201);
    one.write_later_than(&two, b"cont").await;
    sleep(SWEPT).await;
    assert_eq!(one.count("uploads").await, 1, "an incomplete copy was taken for replaced content");

    one.write_later_than(&two, b"content").await;
    two.store.delete(&Path::from("uploads/d/f")).await.unwrap();
    sleep(SWEPT).await;
    assert_eq!(two.download().await.as_deref(), Ok("content"));
}

#[tokio::test(start_paused = true)]
async fn deleting_a_file_deletes_its_copies() {
    let [one, two, _three] = cluster().await;
    assert_eq!(two.put(&begin(&one.world, "f").await, b"content").await, 201);
    one.write_later_than(&two, b"content").await;
    assert_eq!(one.delete().await, 202);
    assert_eq!((one.count("uploads").await, one.download().await), (0, Err(404)));
}

#[tokio::test(start_paused = true)]
async fn locations_are_deleted_after_a_change_to_a_cloud_store() {
    let mut nodes = cluster().await;
    let upload = begin(&nodes[0].world, "f").await;
    assert_eq!((nodes[0].put(&upload, b"x").await, nodes[0].finish(&upload, true).await), (201, 204));
    let cloud = ObjectFront::new(Arc::new(InMemory::new()), ObjectLimits::default());
    for node in &mut nodes {
        node.tasks.abort_all();
        node.tasks.spawn(UploadService::new(node.world.node.clone(), &cloud, true).run());
    }
    sleep(SWEPT).await;
    assert_eq!(nodes[0].documents(), 1);
    sleep(12 * SWEPT).await;
    assert_eq!(nodes[0].documents(), 0);
}

/// The device repeats its block list, because the response was lost.
#[tokio::test(start_paused = true)]
async fn the_blocks_of_an_earlier_upload_do_not_replace_a_file() {
    let [one, two, three] = cluster().await;
    let lost = begin(&one.world, "f").await;
    assert_eq!((one.block(&lost, "AAAA", b"old ").await, one.block(&lost, "BBBB", b"log").await), (201, 201));
    let next = begin(&two.world, "f").await;
    assert_eq!((two.block(&next, "AAAA", b"new ").await, two.block(&next, "BBBB", b"log").await), (201, 201));
    assert_eq!((two.commit(&next).await, one.commit(&next).await), (201, 201));
    assert_eq!(three.download().await.as_deref(), Ok("new log"));
    // Only the blocks of the lost upload remain.
    assert_eq!((two.finish(&next, true).await, one.count("blocks").await), (204, 2));
    assert_eq!(one.commit(&begin(&one.world, "f").await).await, 400);
    assert_eq!(three.download().await.as_deref(), Ok("new log"));
}

#[tokio::test(start_paused = true)]
async fn a_stalled_write_of_a_finished_upload_does_not_replace_a_file() {
    let one = Node::start(None, 1, Arc::default()).await;
    let slow = ThrottleConfig { wait_put_per_call: Duration::from_secs(5), ..ThrottleConfig::default() };
    let objects =
        ObjectFront::new(Arc::new(ThrottledStore::new(InMemory::new(), slow)), ObjectLimits::default());
    one.world.hub.start(2);
    let two = World::on_node(one.world.hub.clone(), 2, objects.clone(), HttpLimits::default());
    let _service = UploadService::new(two.node.clone(), &objects, false);

    let first = begin(&one.world, "f").await;
    let stalled = async { storage(&two, "PUT", &address(&first, ""), &[BLOCK_BLOB], b"old").await.status };
    let elsewhere = async {
        sleep(Duration::from_secs(1)).await;
        assert_eq!((one.put(&first, b"old").await, one.finish(&first, true).await), (201, 204));
        one.put(&begin(&one.world, "f").await, b"newer").await
    };
    assert_eq!(tokio::join!(stalled, elsewhere), (403, 201));
    assert_eq!(one.download().await.as_deref(), Ok("newer"));
}

/// Another node that shares the store could replace the file just before it is deleted.
#[tokio::test(start_paused = true)]
async fn a_file_with_an_open_upload_does_not_expire() {
    let one = Node::start(None, 1, Arc::default()).await;
    let limits = ObjectLimits { files_kept: Some(Duration::ZERO), ..ObjectLimits::default() };
    let objects = ObjectFront::new(one.store.clone(), limits);
    let _service = UploadService::new(one.world.node.clone(), &objects, true);
    // The store escapes the tilde.
    let upload = begin(&one.world, "f~").await;
    let headers = [BLOCK_BLOB, "content-type: text/plain"];
    assert_eq!(storage(&one.world, "PUT", &address(&upload, ""), &headers, b"x").await.status, 201);
    let stored = one.store.head(&Path::from_iter(["uploads", "d", "f~"])).await.unwrap();
    let later_ms = stored.last_modified.timestamp_millis() as u64 + 60 * 60 * 1000;

    objects.sweep(later_ms).await;
    assert_eq!((one.count("uploads").await, one.count("properties").await), (1, 1));
    assert_eq!(one.finish(&upload, true).await, 204);
    objects.sweep(later_ms).await;
    assert_eq!((one.count("uploads").await, one.count("properties").await), (0, 0));
}

#[tokio::test(start_paused = true)]
async fn a_device_learns_which_blocks_have_arrived() {
    let entries = |name: &str, blocks: &[(&str, u64)]| {
        let entry = |(id, size): &(&str, u64)| format!("<Block><Name>{id}</Name><Size>{size}</Size></Block>");
        format!("<{name}Blocks>{}</{name}Blocks>", blocks.iter().map(entry).collect::<String>())
    };
    for is_cluster in [false, true] {
        let one = Node::start(None, 1, Arc::default()).await;
        let two = if is_cluster { Some(Node::start(Some(&one), 2, Arc::default()).await) } else { None };
        let other = two.as_ref().unwrap_or(&one);
        let upload = begin(&one.world, "f").await;
        assert_eq!(
            (one.blocks(&upload, "all").await, one.blocks(&upload, "some").await),
            (Err(404), Err(400))
        );
        assert_eq!(one.block(&upload, "AAAA", b"abc").await, 201);

        // The device restarts, and begins another upload of the file.
        let upload = begin(&other.world, "f").await;
        assert_eq!(other.blocks(&upload, "uncommitted").await, Ok(entries("Uncommitted", &[("AAAA", 3)])));
        assert_eq!((other.block(&upload, "BBBB", b"de").await, other.commit(&upload).await), (201, 201));
        assert_eq!(one.block(&upload, "CCCC", b"f").await, 201);
        let all = entries("Committed", &[("AAAA", 3), ("BBBB", 2)]) + &entries("Uncommitted", &[("CCCC", 1)]);
        assert_eq!(one.blocks(&upload, "all").await, Ok(all));

        assert_eq!(one.put(&upload, b"whole").await, 201);
        assert_eq!(other.blocks(&upload, "committed").await, Ok(entries("Committed", &[])));
    }
}
