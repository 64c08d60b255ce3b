//! Deletes what deleted endpoints, other removed owners and earlier generations have left in a partition: checkpoints and documents.
//!
//! Invariant: the partition is listed before the setting is confirmed and read. A node whose settings are behind therefore never
//! mistakes a new endpoint for a deleted endpoint.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use fleetline_devices::Condition;
use fleetline_hub::cluster::Cluster;
use fleetline_hub::settings::HubSettings;
use fleetline_hub::stream::HubError;
use fleetline_routes::setting::ROUTING;
use fleetline_runtime::cursor::{Checkpoint, CursorStore};
use fleetline_runtime::documents::hub_error;
use fleetline_runtime::{Codec, Table};
use fleetline_types::{PartitionId, Term};

use crate::documents::DOCUMENTS;
use crate::failure::RETRY;
use crate::owner_kind::OwnerKind;
use crate::owner_name::split_name;
use crate::partitions::{GROUP_PREFIX, group_name};

/// Cleans a partition that this node leads, and returns when that has succeeded.
pub(crate) async fn run(
    cluster: Arc<dyn Cluster>,
    kinds: Vec<Arc<OwnerKind>>,
    partition: PartitionId,
    term: Term,
) {
    let mut retry = RETRY;
    while let Err(error) = clean(&*cluster, &kinds, partition, term).await {
        tracing::debug!(%partition, %error, "removing the state of deleted endpoints failed, and will be retried");
        retry.wait().await;
    }
}

async fn clean(
    cluster: &dyn Cluster,
    kinds: &[Arc<OwnerKind>],
    partition: PartitionId,
    term: Term,
) -> Result<(), HubError> {
    forget_checkpoints(cluster, partition, term).await?;
    for kind in DOCUMENTS.iter().filter(|kind| kind.prefix.starts_with("route/")) {
        delete_documents(cluster, kinds, partition, Table::new(kind.prefix, Codec::RAW)).await?;
    }
    Ok(())
}

/// The generation of each endpoint, by its name.
type Generations = BTreeMap<String, u64>;

/// A setting that can't be parsed is an error, and not a setting without endpoints.
fn endpoints_of(settings: &HubSettings) -> Result<Generations, HubError> {
    let unreadable = || HubError::Internal("the setting routing can't be parsed".to_owned());
    let endpoints = &settings.try_get(&ROUTING).ok_or_else(unreadable)?.endpoints;
    Ok(endpoints.iter().map(|(name, endpoint)| (name.clone(), endpoint.generation)).collect())
}

fn known_endpoints(cluster: &dyn Cluster) -> Result<Generations, HubError> {
    endpoints_of(&cluster.devices().settings())
}

/// Whether something is unused. If it seems so, the setting is confirmed first.
async fn is_unused(
    cluster: &dyn Cluster,
    known: &mut Generations,
    is_used: impl Fn(&Generations) -> bool,
) -> Result<bool, HubError> {
    if is_used(known) {
        return Ok(false);
    }
    let latest = cluster.latest_settings().await?;
    *known = endpoints_of(&latest)?;
    Ok(!is_used(known))
}

async fn forget_checkpoints(
    cluster: &dyn Cluster,
    partition: PartitionId,
    term: Term,
) -> Result<(), HubError> {
    let mut known = known_endpoints(cluster)?;
    for group in cluster.hub().group_list(partition).await? {
        let is_used = |known: &Generations| {
            known.iter().any(|(name, generation)| group_name(name, *generation) == group)
        };
        if group.starts_with(GROUP_PREFIX) && is_unused(cluster, &mut known, is_used).await? {
            let mut checkpoint = Checkpoint::new(cluster, &group, partition, term);
            checkpoint.load().await?;
            checkpoint.forget(&*cluster.devices()).await?;
        }
    }
    Ok(())
}

/// An owner of an unknown kind counts as existing, because a later release may run it.
fn exists(known: &Generations, kinds: &[Arc<OwnerKind>], owner: &str) -> bool {
    let Some((kind, name)) = split_name(owner) else { return known.contains_key(owner) };
    let owners = kinds.iter().find(|owners| owners.kind == kind);
    owners.is_none_or(|owners| (owners.existing)().keeps(name))
}

/// A document's key is the name of its owner, optionally followed by a slash and more.
async fn delete_documents(
    cluster: &dyn Cluster,
    kinds: &[Arc<OwnerKind>],
    partition: PartitionId,
    table: Table<Bytes>,
) -> Result<(), HubError> {
    let devices = cluster.devices();
    let mut known = known_endpoints(cluster)?;
    let mut from = String::new();
    loop {
        let mut scan = table.scan(&*devices, partition, "").starting_at(&from).page_size(1);
        let page = scan.next_page().await.map_err(hub_error)?;
        let Some(first) = page.unwrap_or_default().pop() else { return Ok(()) };
        let (endpoint, has_more) =
            first.key.split_once('/').map_or((&*first.key, false), |(name, _)| (name, true));
        // In ASCII, the digit 0 follows the slash, so this skips the endpoint's other documents.
        from = if has_more { format!("{endpoint}0") } else { format!("{endpoint}\0") };
        let is_used = |known: &Generations| exists(known, kinds, endpoint);
        if is_used(&known) {
            continue;
        }
        let mut scan = table.scan(&*devices, partition, endpoint);
        while let Some(page) = scan.next_page().await.map_err(hub_error)? {
            if !is_unused(cluster, &mut known, is_used).await? {
                break;
            }
            for entry in page {
                // The prefix also matches longer names.
                if entry.key.split('/').next() == Some(endpoint) {
                    let delete =
                        table.write(&*devices, partition, &entry.key, Condition::tag(entry.version), None);
                    delete.await.map_err(hub_error)?;
                }
            }
        }
    }
}
