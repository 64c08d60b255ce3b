//! Joins the blocks of a list into a file.
//!
//! The node reads the blocks and sends their bytes again, because S3 accepts no part below 5 MiB, and the SDKs send smaller
//! blocks. That can take longer than a client waits. So a join runs in a task of its own, and a repeated request waits for it,
//! on whichever node it runs. Nothing about a join is stored: if its node stops, the next request starts it again.
//!
//! A client that has given up may write again meanwhile. So a join fails if a later write of the file has begun, or if one of its
//! blocks has changed. It leaves blocks alone that arrive after its start.

use std::collections::{HashMap, HashSet};
use std::sync::Weak;
use std::time::Duration;

use bytes::Bytes;
use data_encoding::BASE64;
use fleetline_runtime::Codec;
use fleetline_runtime::rpc::{Method, ServiceId};
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use object_store::ObjectStoreExt;
use object_store::path::Path;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::conditions::Conditions;
use super::documents::Location;
use super::errors::StorageError;
use super::permit::Permit;
use super::properties::Properties;
use super::quotas::{Part, Writing};
use super::write::Writer;
use super::{Found, ObjectFront, block, digest};

/// Returns the progress of the called node's join with this key.
pub(super) const PROGRESS: Method<String, Progress> =
    Method::new(ServiceId::UPLOADS, 7, Codec::TEXT, Codec::json());
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(2);
const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);
/// How long the result of a join is remembered. The SDKs pause for up to two minutes before they repeat a request.
const RESULT_KEPT: Duration = Duration::from_secs(600);
/// The results that a node remembers. Beyond that, it forgets them all.
const RESULTS_MAX: usize = 4096;

/// How far a node is with a join.
#[derive(PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Progress {
    /// It never began, has failed, or is forgotten.
    Unknown,
    Running,
    Done(Found),
}

/// The result of a join and the time of its end, once it has ended.
type Outcome = watch::Receiver<Option<(Result<Found, StorageError>, Instant)>>;

/// This node's running and recent joins. Two requests have the same key if they would write the same file.
#[derive(Debug, Default)]
pub(super) struct Joins(Mutex<HashMap<String, Outcome>>);

impl Joins {
    /// Answers [`PROGRESS`].
    pub(super) fn progress(&self, key: &str) -> Progress {
        self.0.lock().get(key).map_or(Progress::Unknown, progress_of)
    }

    /// Starts `work`, unless a join with this key is running. Returns the result of the join that runs.
    async fn run(
        &self,
        key: String,
        work: impl Future<Output = Result<Found, StorageError>> + Send + 'static,
    ) -> Result<Found, StorageError> {
        let mut outcome = {
            let mut joins = self.0.lock();
            let has_room = joins.len() < RESULTS_MAX;
            joins.retain(|other, outcome| {
                let is_recent = outcome.borrow().as_ref().is_some_and(|(_, end)| end.elapsed() < RESULT_KEPT);
                is_running(outcome) || (has_room && is_recent && *other != key)
            });
            let start = || {
                let (sender, outcome) = watch::channel(None);
                tokio::spawn(async move { sender.send(Some((work.await, Instant::now()))).is_ok() });
                outcome
            };
            joins.entry(key).or_insert_with(start).clone()
        };
        let ended = outcome.wait_for(Option::is_some).await.ok().and_then(|ended| ended.clone());
        ended.map_or_else(|| Err(StorageError::unavailable("the node is stopping")), |(result, _)| result)
    }
}

fn is_running(outcome: &Outcome) -> bool {
    outcome.has_changed().is_ok() && outcome.borrow().is_none()
}

fn progress_of(outcome: &Outcome) -> Progress {
    if is_running(outcome) {
        return Progress::Running;
    }
    match &*outcome.borrow() {
        Some((Ok(found), _)) => Progress::Done(found.clone()),
        _ => Progress::Unknown,
    }
}

/// A block of a list.
#[derive(Serialize)]
struct Block {
    id: Vec<u8>,
    size: u64,
    etag: String,
    modified_ms: u64,
    /// `None` if the block is in this node's store.
    #[serde(skip)]
    elsewhere: Option<Location>,
}

/// Joins blocks into the file, or waits for the join that the same request has started before.
pub(super) async fn join(
    permit: Permit,
    ids: Vec<Vec<u8>>,
    mut properties: Properties,
    conditions: &Conditions,
) -> Result<Found, StorageError> {
    let objects = permit.objects.clone();
    let local = objects.list_blocks(&permit.blob).await?;
    let blocks = locate(&objects, &permit.blob, &ids, &local).await?;
    let request = (&permit.blob, &permit.upload_id, &blocks, &properties, conditions);
    let key = digest(&serde_json::to_string(&request).map_err(StorageError::internal)?);
    if let Some(found) = wait_for_earlier(&objects, &key).await
        && objects.find_in_cluster(&permit.blob).await?.as_ref() == Some(&found)
    {
        return Ok(found);
    }
    let replaced = conditions.check_write(&objects, &permit.blob).await?;
    let work = async move {
        let (objects, blob) = (&*permit.objects, permit.blob.as_str());
        let writing = Writing::begin(objects, blob, Part::Joined(replaced)).await?;
        let mut writer = Writer::of_file(&permit, &properties, writing).await?;
        properties.blocks = blocks.iter().map(|block| (BASE64.encode(&block.id), block.size)).collect();
        writer.expect(blocks.iter().map(|block| block.size).sum()).await?;
        permit.take_turn().await?;
        let is_local = |block: &&Block| block.elsewhere.is_none();
        let used: HashSet<Path> = blocks.iter().filter(is_local).map(|own| block(blob, &own.id)).collect();
        let chunks = stream::iter(blocks).then(|block| read(objects, blob, block)).try_flatten().boxed();
        writer.copy_from(chunks).await?;
        let mut unchanged = objects.list_blocks(blob).await?;
        unchanged.retain(|location, found| local.get(location) == Some(found));
        if !used.iter().all(|location| unchanged.contains_key(location)) {
            return Err(StorageError::unavailable("a block has changed while the blocks were joined"));
        }
        let found = writer.store_file(&properties).await?;
        // The blocks of the list stay, because the next list may name them again. The quotas count the file instead.
        unchanged.retain(|location, _| !used.contains(location));
        objects.delete_blocks(blob, Ok(unchanged)).await;
        Ok(found)
    };
    objects.joins.run(key, work).await
}

/// Waits while any node runs the join with this key. Returns the file that it has written.
async fn wait_for_earlier(objects: &ObjectFront, key: &String) -> Option<Found> {
    loop {
        let mut all = vec![objects.joins.progress(key)];
        if all[0] == Progress::Unknown
            && let Some(cluster) = objects.cluster.get().and_then(Weak::upgrade)
        {
            let responses = PROGRESS.call_others(&*cluster, key, PROGRESS_TIMEOUT).await;
            all.extend(responses.into_iter().filter_map(|(_, response)| response.ok()));
        }
        if !all.contains(&Progress::Running) {
            let done = |progress| if let Progress::Done(found) = progress { Some(found) } else { None };
            return all.into_iter().filter_map(done).max_by_key(|found: &Found| found.modified_ms);
        }
        sleep(PROGRESS_INTERVAL).await;
    }
}

/// Finds the blocks of a list, before any bytes are moved.
async fn locate(
    objects: &ObjectFront,
    blob: &str,
    ids: &[Vec<u8>],
    local: &HashMap<Path, Found>,
) -> Result<Vec<Block>, StorageError> {
    let remote = match objects.directory() {
        Some(directory) => directory.remote_blocks(blob, ids).await?,
        None => HashMap::new(),
    };
    let describe = |id: &Vec<u8>| {
        let elsewhere = remote.get(id).cloned();
        let (size, etag, modified_ms) = match &elsewhere {
            Some(location) => (location.size, location.etag.clone(), location.modified_ms),
            None => {
                let found = local.get(&block(blob, id)).ok_or_else(StorageError::missing_block)?;
                (found.size, found.etag.clone(), found.modified_ms)
            }
        };
        Ok(Block { id: id.clone(), size, etag, modified_ms, elsewhere })
    };
    ids.iter().map(describe).collect()
}

async fn read(
    objects: &ObjectFront,
    blob: &str,
    Block { id, elsewhere, .. }: Block,
) -> Result<BoxStream<'static, Result<Bytes, StorageError>>, StorageError> {
    if let Some((location, directory)) = elsewhere.zip(objects.directory()) {
        return Ok(directory.read_block(&id, &location));
    }
    let found = objects.store.get(&block(blob, &id)).await.map_err(|error| match error {
        object_store::Error::NotFound { .. } => StorageError::missing_block(),
        error => StorageError::internal(error),
    })?;
    Ok(found.into_stream().map_err(StorageError::internal).boxed())
}
