//! Finds, creates, changes and deletes named streams, for all front ends and services.
//!
//! The catalog is one hub setting, which is changed by compare-and-set. The nodes follow it: they place the partitions of a
//! new stream, and delete the replicas of a deleted stream. A stream's partitions are read and written like all others.
//!
//! Not here: authorization and the audit log, which are the caller's job.

use std::time::Duration;

use fleetline_settings::definitions::routing::{BUILT_IN, BuiltIn, ROUTING};
use fleetline_settings::definitions::topic_streams::TOPIC_STREAMS;
use fleetline_streams::after_restore::Shift;
pub use fleetline_types::streams::*;
use fleetline_types::{Offset, PartitionId};
use futures::future::join_all;
use tokio::time::{sleep, timeout};

use crate::cluster::{Cluster, MemoryRoom};
use crate::settings::HubSettings;
use crate::stream::{Hub, HubError};

#[cfg(test)]
#[cfg(feature = "testkit")]
mod tests;

/// The named stream that replaces the device stream for readers of the built-in endpoint, if `builtIn` is `routed`.
pub const BUILT_IN_STREAM: &str = BUILT_IN;

/// How often a change is tried. Each conflict means that another change has succeeded.
const ATTEMPTS_MAX: usize = 100;
/// How often [`wait_until_ready`] checks a partition.
const READY_POLL_INTERVAL: Duration = Duration::from_millis(25);

/// The records that a client gets under a name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Source {
    /// The device stream.
    Devices,
    /// A named stream.
    Named(NamedStream),
}

impl Source {
    /// The number of its partitions.
    pub fn partition_count(&self, device_partitions: u32) -> u32 {
        match self {
            Source::Devices => device_partitions,
            Source::Named(stream) => stream.partitions,
        }
    }

    /// Its partition with this index, if it has that partition.
    pub fn partition(&self, index: u32, device_partitions: u32) -> Option<PartitionId> {
        match self {
            Source::Devices => (index < device_partitions).then_some(PartitionId(index)),
            Source::Named(stream) => stream.partition(index),
        }
    }
}

/// The offset of the first record of a partition. A stream that is created after a restore or a recovery may have the name of a
/// lost stream, so it starts above all offsets from before that event.
pub fn first_offset(streams: &StreamCatalog, partition: PartitionId) -> Offset {
    match partition.stream_number().map_or(0, |number| streams.origin_of(number)) {
        0 => Offset(0),
        origin_ms => Shift::at(Offset(0), Offset(0), origin_ms).to,
    }
}

/// Whether `name` is the first label of one of the hub's host names, ignoring case.
pub fn is_hub_name(settings: &HubSettings, name: &str) -> bool {
    let others = settings.host_names.iter().chain(&settings.access.host_names);
    let mut labels =
        std::iter::once(&settings.host_name).chain(others).filter_map(|host| host.split('.').next());
    !name.is_empty() && labels.any(|label| label.eq_ignore_ascii_case(name))
}

fn is_routed(settings: &HubSettings) -> bool {
    settings.get(&ROUTING).built_in == BuiltIn::Routed
}

/// The source of the built-in endpoint. With `"builtIn": "routed"`, this is `None` until its stream has been created.
pub fn built_in(settings: &HubSettings) -> Option<Source> {
    if is_routed(settings) {
        settings.streams().get(BUILT_IN_STREAM).cloned().map(Source::Named)
    } else {
        Some(Source::Devices)
    }
}

/// The source for the hub's name or the name of a stream. The names of `topic-streams` are left to the caller.
pub fn resolve(settings: &HubSettings, name: &str) -> Option<Source> {
    if is_hub_name(settings, name) {
        built_in(settings)
    } else {
        settings.streams().get(name).cloned().map(Source::Named)
    }
}

/// The stream with this name. It is also found if it was just created on another node.
///
/// # Errors
/// This node doesn't know the name, and can't reach the control group.
pub async fn find(cluster: &dyn Cluster, name: &str) -> Result<Option<NamedStream>, HubError> {
    if cluster.hub().streams().get(name).is_none() {
        cluster.latest_settings().await?;
    }
    Ok(cluster.hub().streams().get(name).cloned())
}

/// Refuses an append to a partition that holds `bytes`, if it is full and must not delete records for its size. `hub_bytes` is
/// the hub's retention size, and `level` its feature level.
///
/// # Errors
/// `DiskFull`.
pub fn check_room(
    streams: &StreamCatalog,
    partition: PartitionId,
    bytes: u64,
    hub_bytes: u64,
    level: u32,
) -> Result<(), HubError> {
    let Some(stream) = streams.of_partition(partition) else { return Ok(()) };
    let limit = stream.retention.bytes.unwrap_or(hub_bytes);
    if !stream.retention.refuses_when_full(level) || bytes < limit {
        return Ok(());
    }
    let (promise, remedy) = if stream.retention.keep_all {
        (
            "keeps all records",
            "raise the stream's retention size, or turn on compaction if only the latest record of each key is needed",
        )
    } else {
        (
            "keeps records for its retention time",
            "give the stream a retention size, at which it then deletes its oldest records, or shorten its time",
        )
    };
    Err(HubError::DiskFull(format!(
        "stream-full: the stream {:?} {promise}, and its partition {} has reached the limit of {limit} bytes: {remedy}",
        stream.name,
        partition.index()
    )))
}

/// Refuses the name of a stream's consumer group if it has another partition count than the stream.
///
/// # Errors
/// `Invalid`.
pub fn check_group(streams: &StreamCatalog, group: &str) -> Result<(), HubError> {
    match split_group(group).and_then(|(number, _)| streams.by_number(number)) {
        Some(stream) if group_partitions(group) != Some(stream.partitions) => {
            Err(HubError::Invalid(format!(
                "the consumer group {group:?} doesn't match the {} partitions of the stream {:?}",
                stream.partitions, stream.name
            )))
        }
        _ => Ok(()),
    }
}

/// Why a stream wasn't created, changed or deleted.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ChangeError {
    /// The request is wrong.
    #[error(transparent)]
    Stream(#[from] StreamError),
    /// The control group wasn't reached, or the outcome is unknown.
    #[error(transparent)]
    Hub(#[from] HubError),
}

/// Refuses a name under which clients already get other records.
///
/// # Errors
/// `InvalidName`.
pub fn check_not_reserved(settings: &HubSettings, name: &str) -> Result<(), StreamError> {
    let owner = if is_hub_name(settings, name) && !(name == BUILT_IN_STREAM && is_routed(settings)) {
        "the hub itself"
    } else if settings.get(&TOPIC_STREAMS).keys().any(|taken| taken.eq_ignore_ascii_case(name)) {
        "an event hub in the setting topic-streams"
    } else {
        return Ok(());
    };
    Err(StreamError::InvalidName(format!(
        "{name:?} is the name of {owner}: choose another name for the stream"
    )))
}

/// Adds a stream to a catalog, if its partitions fit into the nodes' memory. The stream of the built-in endpoint is always added,
/// because routes wait for it.
///
/// # Errors
/// Those of [`StreamCatalog::add`], and `Limit`. The catalog is then unchanged.
pub fn add_within(
    catalog: &mut StreamCatalog,
    room: Option<MemoryRoom>,
    name: &str,
    partitions: u32,
    retention: StreamRetention,
) -> Result<NamedStream, StreamError> {
    let used: u32 = catalog.iter().map(|stream| stream.partitions).sum();
    let mut larger = catalog.clone();
    let stream = larger.add(name, partitions, retention)?;
    if let Some(room) = room.filter(|room| used + partitions > room.partitions && name != BUILT_IN_STREAM) {
        return Err(StreamError::Limit(format!(
            "node {} has a memory limit of {} MiB, so all streams together can have {} partitions, and {used} are in use: \
             choose fewer partitions, delete a stream, or raise the memory limit",
            room.node.0,
            room.limit_bytes >> 20,
            room.partitions,
        )));
    }
    *catalog = larger;
    Ok(stream)
}

/// Checks what [`create`] would check, and changes nothing.
///
/// # Errors
/// Those of [`create`].
pub fn check_new(
    cluster: &dyn Cluster,
    name: &str,
    partitions: u32,
    retention: StreamRetention,
) -> Result<(), ChangeError> {
    check_not_reserved(&cluster.devices().settings(), name)?;
    let mut catalog = StreamCatalog::clone(&cluster.hub().streams());
    add_within(&mut catalog, cluster.memory_room(), name, partitions, retention)?;
    Ok(())
}

/// Creates a stream. Its partitions get leaders shortly afterwards: see [`wait_until_ready`].
///
/// # Errors
/// The name is taken or reserved, a value is invalid, the hub has no room, or the control group fails.
pub async fn create(
    cluster: &dyn Cluster,
    name: &str,
    partitions: u32,
    retention: StreamRetention,
) -> Result<NamedStream, ChangeError> {
    create_configured(cluster, name, partitions, retention, &StreamConfigs::new()).await
}

/// Like [`create`], with Kafka topic configs.
///
/// # Errors
/// Those of [`create`].
pub async fn create_configured(
    cluster: &dyn Cluster,
    name: &str,
    partitions: u32,
    retention: StreamRetention,
    configs: &StreamConfigs,
) -> Result<NamedStream, ChangeError> {
    let add = |catalog: &mut StreamCatalog| {
        check_not_reserved(&cluster.devices().settings(), name)?;
        let stream = add_within(catalog, cluster.memory_room(), name, partitions, retention)?;
        catalog.set_configs(name, configs.clone())?;
        Ok(stream)
    };
    let stream = change(cluster, add).await?;
    tracing::info!(stream = name, number = stream.number, partitions, "a stream was created");
    Ok(stream)
}

/// Replaces the retention of a stream.
///
/// # Errors
/// The stream doesn't exist, a value is invalid, or the control group fails.
pub async fn set_retention(
    cluster: &dyn Cluster,
    name: &str,
    retention: StreamRetention,
) -> Result<NamedStream, ChangeError> {
    change_retention(cluster, name, move |_| retention).await
}

/// Computes the new retention of a stream from its current retention. `edit` is called again after a concurrent change.
///
/// # Errors
/// Those of [`set_retention`].
pub async fn change_retention(
    cluster: &dyn Cluster,
    name: &str,
    edit: impl Fn(StreamRetention) -> StreamRetention + Send + Sync,
) -> Result<NamedStream, ChangeError> {
    let replace = |catalog: &mut StreamCatalog| {
        let current = catalog.get(name).ok_or_else(|| StreamError::not_found(name))?.retention;
        catalog.set_retention(name, edit(current))
    };
    change(cluster, replace).await
}

/// Changes the retention and the Kafka topic configs of a stream together. `edit` is called again after a concurrent change.
///
/// # Errors
/// Those of `edit` and of [`set_retention`].
pub async fn configure(
    cluster: &dyn Cluster,
    name: &str,
    edit: impl Fn(&mut StreamRetention, &mut StreamConfigs) -> Result<(), StreamError> + Send + Sync,
) -> Result<NamedStream, ChangeError> {
    change(cluster, |catalog| configure_in(catalog, name, &edit)).await
}

/// Makes the change of [`configure`] in a catalog, and stores nothing.
///
/// # Errors
/// The stream doesn't exist, or a value is invalid.
pub fn configure_in(
    catalog: &mut StreamCatalog,
    name: &str,
    edit: impl FnOnce(&mut StreamRetention, &mut StreamConfigs) -> Result<(), StreamError>,
) -> Result<NamedStream, StreamError> {
    let stream = catalog.get(name).ok_or_else(|| StreamError::not_found(name))?;
    let mut retention = stream.retention;
    let mut configs = catalog.configs_of(stream.number).cloned().unwrap_or_default();
    edit(&mut retention, &mut configs)?;
    catalog.set_configs(name, configs)?;
    catalog.set_retention(name, retention)
}

/// Deletes a stream with its records and consumer groups.
///
/// # Errors
/// The stream doesn't exist, or the control group fails.
pub async fn delete(cluster: &dyn Cluster, name: &str) -> Result<NamedStream, ChangeError> {
    let stream = change(cluster, |catalog| catalog.remove(name)).await?;
    tracing::info!(stream = name, number = stream.number, "a stream was deleted");
    Ok(stream)
}

/// Applies `edit` to the current catalog, and stores the result.
async fn change(
    cluster: &dyn Cluster,
    edit: impl Fn(&mut StreamCatalog) -> Result<NamedStream, StreamError> + Send + Sync,
) -> Result<NamedStream, ChangeError> {
    cluster.latest_settings().await?;
    for _ in 0..ATTEMPTS_MAX {
        let stored = cluster.setting(CATALOG_SETTING);
        let unreadable =
            || HubError::Invalid("this release can't read the catalog of named streams".to_owned());
        let mut catalog = StreamCatalog::decode(&stored.value).ok_or_else(unreadable)?;
        let stream = edit(&mut catalog)?;
        let value = catalog.encode();
        if stored.value == value {
            return Ok(stream);
        }
        let Err(error) = cluster.devices().put_setting(CATALOG_SETTING, value.into(), stored.version).await
        else {
            return Ok(stream);
        };
        // The control group reports an outdated version like any other refusal.
        if !matches!(error, HubError::Invalid(_)) {
            return Err(error.into());
        }
        cluster.latest_settings().await?;
        if cluster.setting(CATALOG_SETTING).version == stored.version {
            return Err(error.into());
        }
    }
    let reason = "too many streams are being changed at the same time".to_owned();
    Err(HubError::Busy { reason, retry_after_ms: 1000 }.into())
}

/// Waits until each partition of a stream has a leader. Returns `false` if that takes longer than `limit`.
pub async fn wait_until_ready(cluster: &dyn Cluster, stream: &NamedStream, limit: Duration) -> bool {
    let hub = cluster.hub();
    let all = join_all(stream.partition_ids().map(|partition| until_led(hub.as_ref(), partition)));
    timeout(limit, all).await.is_ok_and(|ready| !ready.contains(&false))
}

/// Returns `false` if the stream has been deleted.
async fn until_led(hub: &dyn Hub, partition: PartitionId) -> bool {
    loop {
        match hub.partition_info(partition).await {
            Ok(info) if info.leader.is_some() => return true,
            Err(HubError::NotFound(_)) => return false,
            _ => sleep(READY_POLL_INTERVAL).await,
        }
    }
}
