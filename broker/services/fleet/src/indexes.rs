//! Builds the indexes of twins, and reports their state at `GET /hub/indexes`.
//!
//! The setting `fleet` declares indexes. Replicas learn them from their own log, so each partition's leader proposes the list.
//! It then has the existing twins indexed, step by step. That also builds the built-in indexes of a partition that
//! release 0.2.0 or earlier created. The position of a build is replicated, so a repeated step, a failover and a restore are
//! harmless.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use fleetline_access::Action;
use fleetline_access::route::Route;
use fleetline_devices::{FleetAsk, IndexPath, IndexesRow, Op, Reindex, SetIndexes};
use fleetline_hub::devices::hub::{AskError, DeviceHub};
use fleetline_hub::http::mount::HttpMount;
use fleetline_hub::http::rest::{Endpoint, RestApi, RestResult, json_response};
use fleetline_hub::settings::HubSettings;
use fleetline_hub::stream::HubError;
use fleetline_runtime::Service;
use fleetline_runtime::leader::{leading_term, supervise};
use fleetline_settings::definitions::fleet::FLEET;
use fleetline_types::PartitionId;
use http::StatusCode;
use serde_json::{Value, json};
use tokio::time::sleep;

use crate::fleet::Fleet;
use crate::partition_pass::{RETRY, log_retry};

/// The paths that are always indexed.
const BUILT_IN: [&str; 4] = ["tags.*", "modelId", "moduleId", "parentScopes"];
/// How often a leader checks its declared indexes again. A former leader can still propose an older list.
const RECHECK_INTERVAL: Duration = Duration::from_secs(60 * 60);

/// The index builds of one node.
pub(crate) struct Indexes {
    fleet: Arc<Fleet>,
}

impl Indexes {
    pub(crate) fn new(fleet: &Arc<Fleet>) -> Arc<Indexes> {
        Arc::new(Indexes { fleet: fleet.clone() })
    }

    async fn list(self: Arc<Self>) -> RestResult {
        let fleet = &self.fleet;
        let rows = fleet.in_all_partitions(|partition| read(fleet, partition)).await?;
        let entry = |path: &str, is_built_in: bool, complete: usize| json!({ "path": path, "builtIn": is_built_in, "completePartitions": complete, "partitions": rows.len() });
        let built_in = rows.iter().filter(|row| row.built_in_complete).count();
        let mut entries: Vec<Value> = BUILT_IN.iter().map(|path| entry(path, true, built_in)).collect();
        for path in declared(&fleet.devices.settings()) {
            let indexes = rows.iter().flat_map(|row| &row.declared);
            let complete = indexes.filter(|index| index.path == path && index.complete).count();
            entries.push(entry(&path.segments.join("."), false, complete));
        }
        Ok(json_response(StatusCode::OK, &entries.into()))
    }
}

#[async_trait]
impl Service for Indexes {
    async fn run(self: Arc<Self>) {
        let fleet = &self.fleet;
        let wanted = || {
            let paths = declared(&fleet.devices.settings());
            let led =
                |partition| Some((partition, (leading_term(&*fleet.devices, partition)?, paths.clone())));
            fleet.partitions().filter_map(led).collect::<BTreeMap<_, _>>()
        };
        supervise(&*fleet.cluster, wanted, |partition, (_, paths)| {
            maintain(fleet.clone(), *partition, paths.clone())
        })
        .await;
    }

    fn http_routes(self: Arc<Self>) -> Option<Arc<dyn HttpMount>> {
        Some(self)
    }
}

impl RestApi for Indexes {
    const KIND: &'static str = "hub";
    const PREFIX: &'static str = "/hub/indexes";
    const IOT_HUB_ERRORS: bool = true;
    const ROUTES: &'static [Endpoint<Self>] = &[Endpoint(
        Route::new("GET /hub/indexes", Action::ReadStatus, "List the indexes of twins"),
        |indexes, _| Box::pin(indexes.list()),
    )];

    fn device_hub(&self) -> Arc<dyn DeviceHub> {
        self.fleet.devices.clone()
    }
}

/// The declared paths, in order and without duplicates.
fn declared(settings: &HubSettings) -> Vec<IndexPath> {
    let mut paths = settings.get(&FLEET).indexes.clone();
    paths.sort();
    paths.dedup();
    paths.iter().map(|path| IndexPath { segments: path.split('.').map(str::to_owned).collect() }).collect()
}

async fn read(fleet: &Fleet, partition: PartitionId) -> Result<IndexesRow, AskError> {
    Ok(fleet.ask(partition, FleetAsk::indexes()).await?.indexes.unwrap_or_default())
}

/// Brings a partition's indexes in line with the declared paths.
async fn maintain(fleet: Arc<Fleet>, partition: PartitionId, paths: Vec<IndexPath>) {
    let mut retry = RETRY;
    loop {
        match build(&fleet, partition, &paths).await {
            Ok(()) if paths.is_empty() => return,
            Ok(()) => sleep(RECHECK_INTERVAL).await,
            Err(error) => {
                log_retry("an index build", partition, &error);
                retry.wait().await;
            }
        }
    }
}

async fn build(fleet: &Fleet, partition: PartitionId, paths: &[IndexPath]) -> Result<(), AskError> {
    let indexes = read(fleet, partition).await?;
    if !indexes.declares(paths) {
        // An outdated list would delete the newer indexes.
        let settings = fleet.devices.leased_settings().await?;
        if declared(&settings) != paths {
            return Err(HubError::Unavailable("the current list of indexes".to_owned()).into());
        }
        fleet.devices.change(partition, Op::SetIndexes(SetIndexes { paths: paths.to_vec() })).await?;
    } else if indexes.is_complete() {
        return Ok(());
    }
    while fleet.paced(fleet.devices.change(partition, Op::Reindex(Reindex::default()))).await?.number != 0 {}
    Ok(())
}

#[cfg(test)]
mod tests {
    use fleetline_devices::DeviceKey;
    use fleetline_hub::devices::hub::LeaseState;
    use fleetline_hub::memory::Fate;

    use super::*;
    use crate::testkit::{World, create, memory_hub, until};

    /// The paths of the indexes that are complete.
    async fn complete(world: &World) -> Vec<String> {
        let (_, list) = world.request(2, "GET", "/hub/indexes", Value::Null).await;
        let indexes = list.as_array().unwrap().iter().filter(|index| index["completePartitions"] == 1);
        indexes.map(|index| index["path"].as_str().unwrap().to_owned()).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn a_node_with_outdated_settings_deletes_no_index() {
        let hub = memory_hub(2, 1);
        let node = hub.node(2);
        node.fall_behind();
        hub.put(FLEET.name, r#"{"indexes":["properties.desired.a"]}"#);
        let current = Fleet::new(hub.node(1));
        build(&current, PartitionId(0), &declared(&current.devices.settings())).await.unwrap();

        let outdated = Fleet::new(node.clone());
        for lease in [LeaseState::Lost, LeaseState::Expired] {
            node.set_lease(lease);
            build(&outdated, PartitionId(0), &declared(&outdated.devices.settings())).await.unwrap_err();
            assert_eq!(read(&current, PartitionId(0)).await.unwrap().declared.len(), 1);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn indexes_are_built_and_follow_the_setting() {
        let hub = memory_hub(2, 1);
        (0..300).for_each(|number| create(&hub, &DeviceKey::device(format!("d{number}")), r#"{"site":"a"}"#));
        let world = World::on(hub.clone(), 2);
        until(async || complete(&world).await == BUILT_IN).await;
        let query = hub.devices(PartitionId(0));
        let prefix = query.indexes().unwrap().prefix(&["tags", "site"], &json!("a")).unwrap();
        assert_eq!(query.indexed(&prefix, b"", 1000).unwrap().len(), 300);

        // The leader dies after the first step of the build.
        hub.asks.next(Fate::done());
        let _held = hub.asks.hold_answer(Fate::done());
        hub.put(FLEET.name, r#"{"indexes":["properties.desired.a","properties.desired.a"]}"#);
        until(async || !hub.asks.is_scripted()).await;
        assert_eq!(complete(&world).await, BUILT_IN);
        world.fail_over(1, 2);
        until(async || complete(&world).await[BUILT_IN.len()..] == ["properties.desired.a"]).await;

        hub.put(FLEET.name, "{}");
        until(async || query.indexes().unwrap().declared.is_empty()).await;
    }
}
