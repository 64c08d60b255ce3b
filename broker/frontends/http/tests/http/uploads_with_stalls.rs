//! A node stalls before each of its operations on the store in turn, while a device replaces the file through another node.
//! Only a stall in the operation that changes a shared store can undo the later upload.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use fleetline_http_front::{HttpLimits, ObjectFront, ObjectLimits, UploadService};
use futures::StreamExt;
use object_store::local::LocalFileSystem;
use object_store::memory::InMemory;
use object_store::path::Path;
use object_store::{ObjectStore, ObjectStoreExt, PutPayload};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::integration::gated_store::{Gate, GatedStore};
use crate::integration::uploads::{BLOCK_BLOB, address, begin, storage};
use crate::integration::world::World;

const FILE: &str = "uploads/d/f";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stores {
    OwnDirectories,
    SharedDirectory,
    Cloud,
}

const ALL_STORES: [Stores; 3] = [Stores::OwnDirectories, Stores::SharedDirectory, Stores::Cloud];

/// A healthy node, and a node that stalls.
struct Pair {
    healthy: World,
    slow: World,
    store: Arc<dyn ObjectStore>,
    slow_store: Arc<dyn ObjectStore>,
    slow_objects: Arc<ObjectFront>,
    gate: Arc<Gate>,
    _services: [Arc<UploadService>; 2],
    _folders: [TempDir; 2],
}

impl Pair {
    async fn start(stores: Stores) -> Pair {
        let folders = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
        let directory = |folder: &TempDir| -> Arc<dyn ObjectStore> {
            Arc::new(LocalFileSystem::new_with_prefix(folder.path()).unwrap())
        };
        let is_cloud = stores == Stores::Cloud;
        let store: Arc<dyn ObjectStore> =
            if is_cloud { Arc::new(InMemory::new()) } else { directory(&folders[0]) };
        let slow_store =
            if stores == Stores::OwnDirectories { directory(&folders[1]) } else { store.clone() };
        let gate = Arc::new(Gate::default());
        let gated = GatedStore { inner: slow_store.clone(), gate: gate.clone() };
        let limits = ObjectLimits { files_kept: Some(Duration::ZERO), ..ObjectLimits::default() };
        let front = |store: Arc<dyn ObjectStore>| {
            if is_cloud {
                ObjectFront::new(store, limits.clone())
            } else {
                ObjectFront::on_disk(store, limits.clone(), Arc::new(|| Ok(1 << 40)))
            }
        };
        let (objects, slow_objects) = (front(store.clone()), front(Arc::new(gated)));
        let healthy = World::with_files(objects.clone(), HttpLimits::default());
        healthy.add_device("d").await;
        healthy.hub.start(2);
        let slow = World::on_node(healthy.hub.clone(), 2, slow_objects.clone(), HttpLimits::default());
        let services = [
            UploadService::new(healthy.node.clone(), &objects, is_cloud),
            UploadService::new(slow.node.clone(), &slow_objects, is_cloud),
        ];
        let pair = Pair {
            healthy,
            slow,
            store,
            slow_store,
            slow_objects,
            gate,
            _services: services,
            _folders: folders,
        };
        // This gives the stores their IDs.
        pair.upload("first").await;
        pair.assert_served("first", 0).await;
        pair
    }

    /// Stalls `work` before its operation number `step`, while `meanwhile` runs. Returns that operation and the result of `work`,
    /// or `None` if it has fewer operations.
    async fn stall<T>(
        &self,
        step: i64,
        work: impl Future<Output = T>,
        meanwhile: impl Future<Output = ()>,
    ) -> Option<(String, T)> {
        self.gate.hold(step);
        let mut work = pin!(work);
        let held = tokio::select! {
            held = self.gate.stalled() => Some(held),
            _ = &mut work => None,
        };
        self.gate.hold(0);
        assert!(held.is_some() || step > 1, "the gate has missed the operations");
        let held = held?;
        meanwhile.await;
        self.gate.resume();
        Some((held, work.await))
    }

    /// A whole upload through the healthy node.
    async fn upload(&self, content: &str) {
        let upload = begin(&self.healthy, "f").await;
        assert_eq!(put(&self.healthy, &upload, content).await, 201);
        self.finish(&upload, true).await;
    }

    async fn finish(&self, upload: &Value, is_success: bool) {
        let body = json!({"correlationId": upload["correlationId"], "isSuccess": is_success}).to_string();
        let reply =
            self.healthy.device("d", "POST", "/devices/d/files/notifications", &[], body.as_bytes()).await;
        assert_eq!(reply.status, 204, "{reply:?}");
    }

    /// Both nodes serve this content, with the type that [`put`] gives it.
    async fn assert_served(&self, content: &str, step: i64) {
        for world in [&self.healthy, &self.slow] {
            let reply = storage(world, "GET", &format!("/{FILE}"), &[&world.policy("service")], b"").await;
            assert_eq!((reply.status, reply.body.as_slice()), (200, content.as_bytes()), "step {step}");
            assert_eq!(reply.header("content-type"), Some(format!("text/{content}").as_str()), "step {step}");
        }
    }

    /// The content is served, and the store has it under the file's name.
    async fn assert_stored(&self, content: &str, step: i64) {
        self.assert_served(content, step).await;
        let stored = self.store.get(&Path::from(FILE)).await.unwrap().bytes().await.unwrap();
        assert_eq!(&stored[..], content.as_bytes(), "step {step}");
    }

    /// Uploads the file, and returns a time at which it has expired, while later uploads have not.
    async fn upload_expired(&self) -> u64 {
        self.upload("old").await;
        let modified_ms =
            async |path: &Path| self.store.head(path).await.unwrap().last_modified.timestamp_millis();
        let old_ms = modified_ms(&Path::from(FILE)).await;
        let clock = Path::from("clock");
        loop {
            self.store.put(&clock, PutPayload::default()).await.unwrap();
            if modified_ms(&clock).await > old_ms {
                return old_ms as u64 + 1;
            }
        }
    }
}

async fn put(world: &World, upload: &Value, content: &str) -> u16 {
    let kind = format!("content-type: text/{content}");
    storage(world, "PUT", &address(upload, ""), &[BLOCK_BLOB, &kind], content.as_bytes()).await.status
}

async fn put_block(world: &World, upload: &Value, content: &str) -> u16 {
    storage(world, "PUT", &address(upload, "&comp=block&blockid=AAAA"), &[], content.as_bytes()).await.status
}

async fn count(store: &Arc<dyn ObjectStore>, folder: &str) -> usize {
    store.list(Some(&Path::from(folder))).count().await
}

/// The device gives up on the stalled upload without reporting it.
#[tokio::test(start_paused = true)]
async fn a_stalled_write_does_not_replace_a_later_upload() {
    for stores in ALL_STORES {
        let pair = Pair::start(stores).await;
        for step in 1.. {
            let stalled = begin(&pair.healthy, "f").await;
            let outcome = pair.stall(step, put(&pair.slow, &stalled, "old"), pair.upload("new")).await;
            let Some((held, status)) = outcome else { break };
            if stores == Stores::OwnDirectories {
                pair.assert_stored("new", step).await;
                assert_eq!(count(&pair.slow_store, "uploads").await, 0, "refused bytes stay after {held}");
            } else if held.starts_with("put ") {
                assert_eq!(status, 403, "{stores:?}, {held}");
            } else {
                pair.assert_stored("new", step).await;
            }
            pair.finish(&stalled, false).await;
        }
    }
}

/// SDKs use the same block IDs for each upload.
#[tokio::test(start_paused = true)]
async fn a_stalled_block_does_not_enter_a_later_upload() {
    for stores in ALL_STORES {
        let pair = Pair::start(stores).await;
        for step in 1.. {
            let stalled = begin(&pair.healthy, "f").await;
            let later = begin(&pair.healthy, "f").await;
            let send = async || assert_eq!(put_block(&pair.healthy, &later, "new").await, 201);
            let Some((held, _)) = pair.stall(step, put_block(&pair.slow, &stalled, "old"), send()).await
            else {
                break;
            };
            let list = b"<BlockList><Latest>AAAA</Latest></BlockList>";
            let (target, headers) =
                (address(&later, "&comp=blocklist"), ["x-ms-blob-content-type: text/new"]);
            let join = async || storage(&pair.healthy, "PUT", &target, &headers, list).await.status;
            if stores != Stores::OwnDirectories && held.starts_with("put blocks/") {
                assert_eq!(join().await, 400, "the late block has replaced the right block, and is removed");
                send().await;
            }
            assert_eq!(join().await, 201, "{stores:?}, {held}");
            pair.assert_stored("new", step).await;
            pair.finish(&later, true).await;
            pair.finish(&stalled, false).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_stalled_expiry_does_not_delete_a_later_upload() {
    for stores in [Stores::SharedDirectory, Stores::Cloud] {
        let pair = Pair::start(stores).await;
        for step in 1.. {
            let now_ms = pair.upload_expired().await;
            let outcome = pair.stall(step, pair.slow_objects.sweep(now_ms), pair.upload("new")).await;
            let Some((held, ())) = outcome else { break };
            if !held.starts_with("delete ") {
                pair.assert_stored("new", step).await;
            }
        }
        for folder in ["uploads", "properties"] {
            assert_eq!(count(&pair.store, folder).await, 0, "{folder}");
        }
    }
}
