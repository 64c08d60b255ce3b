//! Finds new and changed blobs for a blob trigger.
//!
//! ```text
//!  one node: list the container ─► no receipt for this ETag? ─► work queue ─► write the receipt
//!  all nodes (queue.rs):           work queue ─► read the blob ─► function
//! ```
//!
//! As in Azure, the queue and the receipts are in the storage account. A receipt is written after its message, so each
//! blob is processed at least once. A version that is replaced before its turn is skipped.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use fleetline_azure::{BlobPath, ListedBlob};
use fleetline_worker::{LogLevel, Value};
use futures::future::try_join_all;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::app::App;
use crate::bindings::caller::Caller;
use crate::bindings::external_inputs::{blob_reference, content_value};
use crate::config::host_json::QueueOptions;
use crate::config::spec::{BlobTrigger, FunctionSpec, Trigger};
use crate::external::ExternalError::{self, Rejected};
use crate::external::REQUESTS_AT_ONCE;
use crate::external::iso_date;
use crate::external::queues::{Encoding, Queue, QueueMessage};
use crate::ids::{guid_of, number_of};
use crate::triggers::caller;
use crate::triggers::direct::Call;
use crate::triggers::stream::{Stop, rank};

pub(super) const POISON_QUEUE: &str = "webjobs-blobtrigger-poison";
/// The blobs that one function processes concurrently on a node.
pub(super) const BLOBS_AT_ONCE: usize = 8;
const RECEIPTS_CONTAINER: &str = "azure-webjobs-hosts";
const PAGE_BLOBS: usize = 1000;
/// The receipts that a scan remembers. The receipts of further blobs are read in every scan.
const REMEMBERED_MAX: usize = 1_000_000;

/// A message of the work queue and the poison queue, in Azure's format.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Notice {
    function_id: String,
    container_name: String,
    blob_name: String,
    e_tag: String,
}

fn function_id(caller: Caller<'_>) -> String {
    format!("{}/{}/{}", caller.core.hub_name(), caller.app, caller.spec.name)
}

pub(super) fn work_queue(caller: Caller<'_>) -> String {
    format!("fleetline-blobs-{}", guid_of(&[&function_id(caller)]))
}

/// Scans the trigger's container while this node has the first rank, until it has to stop.
pub(crate) async fn watch(app: Arc<App>, spec: Arc<FunctionSpec>, mut stop: Stop) {
    let Some(Trigger::Blob(trigger)) = spec.active() else { return };
    let caller = caller(&app, &spec);
    let scanner = Scanner { caller, trigger, function_id: function_id(caller), queue: work_queue(caller) };
    let cluster = &app.core.cluster;
    let mut known = HashSet::new();
    let mut changed_at = Instant::now();
    loop {
        let started = Instant::now();
        // A large container is scanned for at most half of the time.
        let pause = |changed_at: Instant| {
            started.elapsed().max(scan_interval(&app.host.queues, changed_at.elapsed()))
        };
        if rank(&scanner.function_id, cluster.node(), &cluster.alive()) == 0 {
            let scanned = scanner
                .scan(&known, &stop)
                .await
                .map_err(|error| ExternalError::Unavailable(error.to_string()));
            let listing = format!("{} (listing)", spec.parameter);
            if let Ok(found) = caller.observed(&listing, started, pause(changed_at), scanned)
                && found != known
            {
                (known, changed_at) = (found, Instant::now());
            }
        }
        if !stop.sleep(pause(changed_at)).await {
            return;
        }
    }
}

/// The wait between scans grows while nothing changes, because the service charges for each scan.
fn scan_interval(options: &QueueOptions, unchanged_for: Duration) -> Duration {
    (unchanged_for / 10).min(options.scan_interval_max).max(options.polling_interval_max)
}

struct Scanner<'a> {
    caller: Caller<'a>,
    trigger: &'a BlobTrigger,
    function_id: String,
    queue: String,
}

impl Scanner<'_> {
    /// Announces all new blobs. `known` and the result have the hashes of the blob versions that have a receipt.
    async fn scan(&self, known: &HashSet<u64>, stop: &Stop) -> Result<HashSet<u64>, ExternalError> {
        let BlobTrigger { source, pattern, .. } = self.trigger;
        let external = &self.caller.core.external;
        let mut found = HashSet::new();
        let mut marker = String::new();
        loop {
            let (mut blobs, next) =
                external.blobs(&source.connection).list(&pattern.prefix, &marker, PAGE_BLOBS).await?;
            blobs.retain(|blob| pattern.matches(&blob.name).is_some());
            blobs.retain(|blob| {
                let version = number_of(format!("{}/{}", blob.etag(), blob.name).as_bytes());
                if found.len() < REMEMBERED_MAX {
                    found.insert(version);
                }
                !known.contains(&version)
            });
            for chunk in blobs.chunks(REQUESTS_AT_ONCE) {
                let announcements: Vec<_> = chunk.iter().map(|blob| self.announce(blob)).collect();
                try_join_all(announcements).await?;
            }
            if next.is_empty() || stop.is_set() {
                return Ok(found);
            }
            marker = next;
        }
    }

    /// Adds a blob to the work queue, unless this version has a receipt.
    async fn announce(&self, blob: &ListedBlob) -> Result<(), ExternalError> {
        let external = &self.caller.core.external;
        let BlobTrigger { pattern, receipts, queues, .. } = self.trigger;
        let container = &pattern.prefix.container;
        let name = format!("blobreceipts/{}/{}", self.function_id, guid_of(&[container, &blob.name]));
        let receipt = BlobPath::new(RECEIPTS_CONTAINER, &name)?;
        if external.blobs(receipts).get(&receipt).await?.is_some_and(|found| found.content == blob.etag()) {
            return Ok(());
        }
        let notice = Notice {
            function_id: self.function_id.clone(),
            container_name: container.clone(),
            blob_name: blob.name.clone(),
            e_tag: blob.etag().to_owned(),
        };
        let text = Encoding::Base64.encode(json!(notice).to_string().as_bytes()).map_err(Rejected)?;
        Queue { external, connection: queues, name: &self.queue }.send_permanent(&text).await?;
        external.blobs(receipts).put(&receipt, notice.e_tag.into()).await
    }
}

/// The invocation for a message of the work queue. `None` if that version of the blob is gone, or if the trigger's path
/// no longer matches it.
pub(super) async fn blob_call(
    caller: Caller<'_>,
    trigger: &BlobTrigger,
    message: &QueueMessage,
) -> Result<Option<Call>, ExternalError> {
    let text = Encoding::Base64.decode(&message.message_text).map_err(Rejected)?;
    let notice: Notice = serde_json::from_slice(&text).map_err(|error| Rejected(error.to_string()))?;
    let path = BlobPath::new(&notice.container_name, &notice.blob_name)?;
    call_for(caller, trigger, path, Some(&notice.e_tag)).await
}

/// The call for an existing blob, which `path` names as `CONTAINER/NAME`.
pub(crate) async fn test_call(
    app: &App,
    spec: &FunctionSpec,
    trigger: &BlobTrigger,
    path: &str,
) -> Result<Call, ExternalError> {
    let unknown = || {
        Rejected(format!(
            "{path:?} must be CONTAINER/NAME of an existing blob that the trigger's path matches"
        ))
    };
    let (container, name) = path.split_once('/').ok_or_else(unknown)?;
    if container != trigger.pattern.prefix.container || trigger.pattern.matches(name).is_none() {
        return Err(unknown());
    }
    let path = BlobPath::new(container, name)?;
    call_for(caller(app, spec), trigger, path, None).await?.ok_or_else(unknown)
}

/// Without an ETag, any version of the blob will do.
async fn call_for(
    caller: Caller<'_>,
    trigger: &BlobTrigger,
    path: BlobPath,
    etag: Option<&str>,
) -> Result<Option<Call>, ExternalError> {
    let BlobTrigger { source, pattern, .. } = trigger;
    let skip = |reason: &str| {
        let text = format!("blob {:?} is skipped, because {reason}", path.name);
        caller.core.say(caller.app, &caller.spec.name, LogLevel::Information, text);
    };
    let Some(parameters) = pattern.matches(&path.name).filter(|_| path.container == pattern.prefix.container)
    else {
        skip("the trigger's path has changed");
        return Ok(None);
    };
    let is_deferred = caller.defers(&source.binding);
    let begun = Instant::now();
    let read = if is_deferred {
        caller.core.external.blobs(&source.connection).properties(&path).await
    } else {
        caller.core.external.read_blob(&source.connection, &path, source.blob_bytes_max).await
    };
    let read = caller.observed(&source.binding.name, begun, caller.core.options.backoff.1, read)?;
    let Some(mut blob) = read.filter(|blob| etag.is_none_or(|etag| blob.etag() == etag)) else {
        skip("this version was replaced or deleted");
        return Ok(None);
    };
    if !blob.metadata.is_empty() {
        let names = caller.core.external.blobs(&source.connection).metadata_names(&path).await;
        for name in caller.observed(&source.binding.name, begun, caller.core.options.backoff.1, names)? {
            if let Some(value) = blob.metadata.remove(&name.to_ascii_lowercase()) {
                blob.metadata.insert(name, value);
            }
        }
    }
    let length = blob.length.unwrap_or(blob.content.len() as u64);
    let mut fields = json!({
        "BlobTrigger": format!("{}/{}", path.container, path.name),
        "Uri": path.url(source.connection.storage_account()),
        "Metadata": blob.metadata,
        "Properties": {
            "Length": length,
            "ContentLength": length,
            "ContentType": blob.content_type,
            "ETag": format!("\"{}\"", blob.etag()),
            "LastModified": iso_date(&blob.last_modified),
        },
    });
    for (name, value) in parameters {
        fields[name] = value.into();
    }
    let mut call = Call::with_metadata(caller.core.guid(), fields);
    call.value = if is_deferred {
        blob_reference(source, &path, &mut call.metadata)
    } else if source.binding.text_is("dataType", "string") {
        content_value(&source.binding, blob.content)
    } else {
        Value::Bytes(blob.content)
    };
    Ok(Some(call))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::host_json::HostJson;
    use crate::options::FunctionsOptions;

    #[test]
    fn an_idle_container_is_scanned_less_often_unless_the_app_sets_the_interval() {
        let fixed = json!({ "extensions": { "queues": { "maxPollingInterval": "00:00:05" } } });
        for (host, expected) in [(json!({}), [2, 10, 60]), (fixed, [5, 5, 5])] {
            let options = HostJson::read(&host, &FunctionsOptions::new("/tmp")).queues;
            assert_eq!(
                [0, 100, 3600].map(|idle| scan_interval(&options, Duration::from_secs(idle)).as_secs()),
                expected
            );
        }
    }
}
