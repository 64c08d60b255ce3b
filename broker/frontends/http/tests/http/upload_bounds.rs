//! The limits of uploads (space, bytes and concurrent writers), and the removal of uploads.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use fleetline_http_front::{HttpLimits, ObjectFront, ObjectLimits, UploadService};
use object_store::memory::InMemory;
use object_store::path::Path;
use object_store::throttle::{ThrottleConfig, ThrottledStore};
use object_store::{ObjectStore, ObjectStoreExt};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{Instant, sleep};

use crate::integration::client::Client;
use crate::integration::uploads::{BLOCK_BLOB, address, begin, storage};
use crate::integration::world::World;

/// Limits with small parts.
fn limits() -> ObjectLimits {
    ObjectLimits { part_bytes: 100, ..ObjectLimits::default() }
}

async fn world(limits: ObjectLimits, devices: &[&str]) -> (World, Arc<InMemory>) {
    let store = Arc::new(InMemory::new());
    let world = World::with(store.clone(), limits, HttpLimits::default());
    for device in devices {
        world.add_device(device).await;
    }
    (world, store)
}

async fn begin_of(world: &World, device: &str, name: &str) -> Value {
    let body = json!({ "blobName": name }).to_string();
    world.device(device, "POST", &format!("/devices/{device}/files"), &[], body.as_bytes()).await.json()
}

/// Puts a file of so many bytes; gives the status, and the code of a refusal.
async fn put(world: &World, target: &str, bytes: usize) -> (u16, String) {
    let reply = storage(world, "PUT", target, &[BLOCK_BLOB], &vec![b'x'; bytes]).await;
    (reply.status, reply.header("x-ms-error-code").unwrap_or_default().to_owned())
}

fn full() -> (u16, String) {
    (507, "InsufficientStorage".to_owned())
}

/// A request that says how long its body is, and sends only the beginning.
async fn half(world: &World, target: &str, length: usize, sent: usize) -> Client {
    let mut client = world.connect();
    let head =
        format!("PUT {target} HTTP/1.1\r\nhost: h\r\n{BLOCK_BLOB}\r\ncontent-length: {length}\r\n\r\n");
    client.io.write_all(head.as_bytes()).await.unwrap();
    client.io.write_all(&vec![b'x'; sent]).await.unwrap();
    client
}

/// Files leave to the log what it keeps in reserve; messages are stored all the same.
#[tokio::test]
async fn a_shared_disk_keeps_its_reserve() {
    let left = Arc::new(AtomicU64::new(1000));
    let store = Arc::new(InMemory::new());
    let look = left.clone();
    let files =
        ObjectFront::on_disk(store.clone(), limits(), Arc::new(move || Ok(look.load(Ordering::Relaxed))));
    let world = World::with_files(files, HttpLimits::default());
    world.add_device("d").await;
    let target = address(&begin(&world, "f").await, "");
    assert_eq!(put(&world, &target, 1001).await, full());
    assert_eq!(put(&world, &target, 900).await.0, 201);
    // It fills while a file is being uploaded, and the file doesn't say how long it is.
    let mut client = world.connect();
    let target = address(&begin(&world, "g").await, "");
    let head =
        format!("PUT {target} HTTP/1.1\r\nhost: h\r\n{BLOCK_BLOB}\r\ntransfer-encoding: chunked\r\n\r\n");
    client.io.write_all(head.as_bytes()).await.unwrap();
    left.store(99, Ordering::Relaxed);
    let chunk = format!("64\r\n{}\r\n", "x".repeat(100));
    client.io.write_all(chunk.as_bytes()).await.unwrap();
    assert_eq!(crate::integration::client::read_reply(&mut client.io, false).await.status, 507);
    assert!(store.head(&Path::from("uploads/d/g")).await.is_err());
    let sent = world.device("d", "POST", "/devices/d/messages/events", &[], b"on").await;
    assert_eq!((sent.status, world.hub.records().len()), (204, 1));
}

/// Each of these characters takes 3 bytes in the store. The store of a directory splits such a name.
#[tokio::test]
async fn a_name_may_be_longer_than_a_file_name_on_disk() {
    let store = Arc::new(InMemory::new());
    let files = ObjectFront::on_disk(store.clone(), limits(), Arc::new(|| Ok(1000)));
    let world = World::with_files(files.clone(), HttpLimits::default());
    let _service = UploadService::new(world.node.clone(), &files, true);
    world.add_device("d").await;
    let name = "温".repeat(90);
    let target = address(&begin(&world, &name).await, "").replace('温', "%E6%B8%A9");
    assert_eq!(put(&world, &target, 10).await.0, 201);
    assert_eq!(store.head(&Path::parse(format!("uploads/d/{name}")).unwrap()).await.unwrap().size, 10);
}

/// Blocks that are sent at once share their file's bound, and one that isn't finished gives back what it had.
#[tokio::test]
async fn parallel_blocks_share_a_bound() {
    let (world, _) = world(ObjectLimits { blob_bytes_max: 1000, ..limits() }, &["d"]).await;
    let begun = begin(&world, "f").await;
    let block = |id: &str| address(&begun, &format!("&comp=block&blockid={id}%3D%3D"));
    let first = half(&world, &block("MQ"), 600, 150).await;
    // Behind it in the queue of the front, so that it has begun.
    while put(&world, &block("Mg"), 600).await.0 != 413 {
        tokio::task::yield_now().await;
    }
    assert_eq!(put(&world, &block("Mg"), 400).await.0, 201);
    drop(first);
    while put(&world, &block("Mw"), 600).await.0 != 201 {
        tokio::task::yield_now().await;
    }
    // Sent again it replaces itself.
    assert_eq!(put(&world, &block("Mg"), 0).await.0, 201);
    assert_eq!(put(&world, &block("Mg"), 400).await.0, 201);
}

/// Files of a device and of all have their bounds; services make room, devices can't.
#[tokio::test]
async fn totals() {
    let limits = ObjectLimits { device_bytes_max: 1000, bytes_max: 1500, ..limits() };
    let (world, store) = world(limits, &["d", "e"]).await;
    // From an earlier life of the node.
    store.put(&Path::from("uploads/d/old"), vec![b'x'; 300].into()).await.unwrap();
    let [one, two] =
        [begin(&world, "one").await, begin(&world, "two").await].map(|begun| address(&begun, ""));
    assert_eq!(put(&world, &one, 600).await.0, 201);
    assert_eq!(put(&world, &two, 200).await, full());
    // A file that takes another's place gives back what that had.
    assert_eq!(put(&world, &one, 100).await.0, 201);
    assert_eq!(put(&world, &two, 600).await.0, 201);
    let other = address(&begin_of(&world, "e", "f").await, "");
    assert_eq!(put(&world, &other, 501).await, full());
    assert_eq!(put(&world, &other, 500).await.0, 201);
    assert_eq!(put(&world, &other, 500).await, full(), "both are there while one is written");

    assert_eq!(storage(&world, "DELETE", &one, &[], b"").await.status, 405);
    let service = world.policy("service");
    let reader = world.policy("registryRead");
    assert_eq!(storage(&world, "DELETE", "/uploads/d/one", &[&reader], b"").await.status, 403);
    assert_eq!(storage(&world, "DELETE", "/uploads/d/one", &[&service], b"").await.status, 202);
    assert_eq!(storage(&world, "DELETE", "/uploads/d/one", &[&service], b"").await.status, 404);
    assert_eq!(storage(&world, "GET", &one, &[], b"").await.status, 404);
    assert_eq!(put(&world, &one, 100).await.0, 201);
}

/// Blocks that are put together don't need their room twice.
#[tokio::test]
async fn blocks_become_a_file_within_the_bound() {
    let limits = ObjectLimits { device_bytes_max: 1000, bytes_max: 1000, ..limits() };
    let (world, _) = world(limits, &["d"]).await;
    for _ in 0..3 {
        let begun = begin(&world, "f").await;
        let put_block = put(&world, &address(&begun, "&comp=block&blockid=MQ%3D%3D"), 500).await;
        assert_eq!(put_block.0, 201, "{put_block:?}");
        let list = b"<BlockList><Latest>MQ==</Latest></BlockList>";
        let joined = storage(&world, "PUT", &address(&begun, "&comp=blocklist"), &[], list).await;
        assert_eq!(joined.status, 201, "{joined:?}");
    }
}

#[tokio::test]
async fn a_block_counts_as_often_as_a_list_names_it() {
    let of_device = ObjectLimits { device_bytes_max: 1000, ..limits() };
    for limits in [of_device, ObjectLimits { bytes_max: 1000, ..limits() }] {
        let (world, _) = world(limits, &["d"]).await;
        let begun = begin(&world, "f").await;
        assert_eq!(put(&world, &address(&begun, "&comp=block&blockid=AAAA"), 500).await.0, 201);
        let target = address(&begun, "&comp=blocklist");
        // A list that fills the quota can be repeated.
        for (times, status) in [(3, 507), (2, 201), (2, 201), (3, 507)] {
            let list = format!("<BlockList>{}</BlockList>", "<Latest>AAAA</Latest>".repeat(times));
            assert_eq!(storage(&world, "PUT", &target, &[], list.as_bytes()).await.status, status, "{times}");
        }
        assert_eq!(storage(&world, "GET", &address(&begun, ""), &[], b"").await.body.len(), 1000);
        assert_eq!(put(&world, &address(&begin(&world, "g").await, ""), 1).await, full());
    }
}

/// A block costs the same however many wait: they are counted, and not listed each time.
#[tokio::test]
async fn blocks_are_counted_once() {
    let (world, store) = world(ObjectLimits { blocks_max: 3, ..limits() }, &["d"]).await;
    let begun = begin(&world, "f").await;
    let block = |id: &str| address(&begun, &format!("&comp=block&blockid={id}%3D%3D"));
    store.put(&Path::from("blocks/d/f/00"), vec![1].into()).await.unwrap();
    assert_eq!(put(&world, &block("MQ"), 1).await.0, 201);
    for more in 1..5 {
        store.put(&Path::from(format!("blocks/d/f/0{more}")), vec![1].into()).await.unwrap();
    }
    assert_eq!(put(&world, &block("Mg"), 1).await.0, 201);
    assert_eq!(put(&world, &block("Mw"), 1).await, (400, "BlockCountExceedsLimit".to_owned()));
    // A device that writes nothing is checked again.
    world.context.objects.as_ref().unwrap().sweep(0).await;
    assert_eq!(put(&world, &block("NA"), 1).await, (400, "BlockCountExceedsLimit".to_owned()));
    for left in 0..5 {
        store.delete(&Path::from(format!("blocks/d/f/0{left}"))).await.unwrap();
    }
    world.context.objects.as_ref().unwrap().sweep(0).await;
    assert_eq!(put(&world, &block("NA"), 1).await.0, 201);
}

/// A device that writes slowly in many requests leaves places to others.
#[tokio::test]
async fn writers_of_one_device() {
    let limits = ObjectLimits { writers_max: 3, writers_per_device: 2, ..limits() };
    let (world, _) = world(limits, &["d", "e"]).await;
    let begun = begin(&world, "f").await;
    let block = |id: &str| address(&begun, &format!("&comp=block&blockid={id}%3D%3D"));
    let _slow = [half(&world, &block("MQ"), 9, 1).await, half(&world, &block("Mg"), 9, 1).await];
    while put(&world, &block("Mw"), 1).await != (503, "ServerBusy".to_owned()) {
        tokio::task::yield_now().await;
    }
    let other = address(&begin_of(&world, "e", "f").await, "");
    assert_eq!(put(&world, &other, 1).await.0, 201);
}

/// A writer that sends only an occasional byte holds its slot for half a minute, not forever.
#[tokio::test(start_paused = true)]
async fn writers_that_send_too_little_end() {
    let (world, _) = world(limits(), &["d"]).await;
    let target = address(&begin(&world, "f").await, "");
    let begun = Instant::now();
    let client = half(&world, &target, 100_000, 1).await;
    let (mut reading, mut writing) = tokio::io::split(client.io);
    let writes = async {
        while writing.write_all(b"x").await.is_ok() {
            sleep(Duration::from_secs(5)).await;
        }
    };
    let mut answer = [0; 12];
    tokio::select! {
        () = writes => panic!("the connection ended without an answer"),
        read = reading.read_exact(&mut answer) => read.map(drop).unwrap(),
    }
    assert_eq!(&answer, b"HTTP/1.1 400");
    assert!((29..=35).contains(&begun.elapsed().as_secs()), "{:?}", begun.elapsed());
}

/// Once a device has said that a file is complete, its address reads it and writes nothing; a new upload does.
#[tokio::test]
async fn complete_files_stay_as_they_are() {
    let (world, _) = world(limits(), &["d"]).await;
    let begun = begin(&world, "f").await;
    let target = address(&begun, "");
    assert_eq!(put(&world, &target, 10).await.0, 201);
    // It is still in flight when the device says that it's done.
    let mut late = half(&world, &target, 9, 1).await;
    let notify =
        |begun: &Value| json!({"correlationId": begun["correlationId"], "isSuccess": true}).to_string();
    let path = "/devices/d/files/notifications";
    let done = world.device("d", "POST", path, &[], notify(&begun).as_bytes()).await;
    assert_eq!(done.status, 204, "{done:?}");
    late.io.write_all(b"xxxxxxxx").await.unwrap();
    assert_eq!(crate::integration::client::read_reply(&mut late.io, false).await.status, 403);
    assert_eq!(put(&world, &target, 9).await, (403, "AuthenticationFailed".to_owned()));
    assert_eq!(storage(&world, "GET", &target, &[], b"").await.body.len(), 10);

    let again = begin(&world, "f").await;
    // Said twice: it doesn't end the new one.
    assert_eq!(world.device("d", "POST", path, &[], notify(&begun).as_bytes()).await.status, 400);
    assert_eq!(put(&world, &address(&again, ""), 9).await.0, 201);
}

/// Files go when their time is over, and so does what uploads have left.
#[tokio::test]
async fn files_are_kept_for_a_time() {
    let day = Duration::from_secs(24 * 60 * 60);
    let (world, store) = world(ObjectLimits { files_kept: Some(7 * day), ..limits() }, &["d"]).await;
    let begun = begin(&world, "f").await;
    assert_eq!(put(&world, &address(&begun, ""), 10).await.0, 201);
    assert_eq!(put(&world, &address(&begun, "&comp=block&blockid=MQ%3D%3D"), 10).await.0, 201);
    let modified =
        store.head(&Path::from("uploads/d/f")).await.unwrap().last_modified.timestamp_millis() as u64;
    let objects = world.context.objects.as_ref().unwrap();
    let left = async || {
        let found = futures::TryStreamExt::try_collect::<Vec<_>>(store.list(None)).await.unwrap();
        found.into_iter().map(|meta| meta.location.to_string()).collect::<Vec<_>>()
    };
    objects.sweep(modified + 6 * day.as_millis() as u64).await;
    assert_eq!(left().await, ["uploads/d/f"]);
    objects.sweep(modified + 8 * day.as_millis() as u64).await;
    assert!(left().await.is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_file_that_is_replaced_during_a_sweep_does_not_expire() {
    let store = Arc::new(InMemory::new());
    let slow = ThrottleConfig { wait_delete_per_call: Duration::from_secs(2), ..ThrottleConfig::default() };
    let limits = ObjectLimits { files_kept: Some(Duration::ZERO), ..limits() };
    let objects = ObjectFront::new(Arc::new(ThrottledStore::new(store.clone(), slow)), limits);
    let [first, second] = ["uploads/d/a", "uploads/d/b"].map(Path::from);
    let write = async |path: &Path| {
        store.put(path, vec![1].into()).await.unwrap();
        store.head(path).await.unwrap().last_modified.timestamp_millis() as u64
    };
    let old_ms = write(&first).await.max(write(&second).await);
    let replace = async {
        sleep(Duration::from_secs(1)).await;
        while write(&second).await <= old_ms {}
    };
    tokio::join!(objects.sweep(old_ms + 1), replace);
    assert!(store.head(&first).await.is_err());
    assert!(store.head(&second).await.is_ok());
}
