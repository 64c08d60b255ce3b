//! The endpoints as readers of partitions, for which retention by time waits.

use std::collections::BTreeMap;
use std::time::Duration;

use async_trait::async_trait;
use fleetline_hub::stream::HubError;
use fleetline_routes::setting::ROUTING;
use fleetline_routes::{LOOKBACK_WINDOWS_MAX, Origin};
use fleetline_runtime::cursor::Start;
use fleetline_runtime::discards::{Amount, Discards};
use fleetline_runtime::documents::hub_error;
use fleetline_runtime::readers::{Reader, ReaderKind, Readers, SettingChange};
use fleetline_types::{Offset, PartitionId, TimestampMs};

use crate::parked::has_documents;
use crate::partitions::group_name;
use crate::route_versions::index::{INDEX, INDEX_KEY};
use crate::service::Delivery;

impl Delivery {
    /// The first record that each running endpoint hasn't passed.
    fn running_positions(&self, partition: PartitionId) -> BTreeMap<String, Offset> {
        let mut positions = BTreeMap::new();
        for endpoint in self.active() {
            let progress =
                endpoint.progress.partitions().into_iter().find(|other| other.partition == partition);
            let next = progress.and_then(|progress| progress.report.lock().next);
            positions.extend(next.map(|next| (endpoint.name.to_string(), Offset(next))));
        }
        positions
    }
}

#[async_trait]
impl Readers for Delivery {
    fn kind(&self) -> ReaderKind {
        ReaderKind::Endpoint
    }

    /// An endpoint keeps its backlog when it loses a route, so only its deletion discards anything.
    async fn discarded_by(&self, change: SettingChange<'_>) -> Discards {
        if change.name != ROUTING.name {
            return Discards::default();
        }
        let deleted: Vec<&str> = change.removed("/endpoints").into_iter().map(|(name, _)| name).collect();
        self.discards_of_deletion(&deleted).await
    }

    /// This includes the parked messages of the owners that other services run.
    async fn parked_in(&self, partition: PartitionId) -> Result<Amount, HubError> {
        crate::parked::amount::parked_in(&*self.devices, "", partition).await
    }

    /// An endpoint also has checkpoints in partitions that none of its routes has ever read. It holds nothing there.
    async fn of_partition(&self, partition: PartitionId) -> Result<Vec<Reader>, HubError> {
        let settings = self.devices.settings();
        let unreadable = || HubError::Internal("the setting routing can't be parsed".to_owned());
        let routing = settings.try_get(&ROUTING).ok_or_else(unreadable)?;
        if routing.endpoints.is_empty() {
            return Ok(Vec::new());
        }
        let origin = match settings.streams().of_partition(partition) {
            Some(stream) => Origin::Stream(stream.name.to_ascii_lowercase().into()),
            None if partition.stream_number().is_some() => return Ok(Vec::new()),
            None if partition.is_of_devices() => Origin::Devices,
            None => Origin::Topics,
        };
        let index = INDEX.get_unconfirmed(&*self.devices, partition, INDEX_KEY).await.map_err(hub_error)?;
        let routed = index.value.unwrap_or_default().routed_endpoints(routing, &origin);
        if routed.is_empty() {
            return Ok(Vec::new());
        }
        let running = self.running_positions(partition);
        let has_parked = has_documents(&*self.devices, partition, "", false).await?;
        let mut readers = Vec::new();
        for (name, endpoint) in &routing.endpoints {
            if !routed.contains(name) {
                continue;
            }
            // A disabled route may have left windows behind.
            let routes = routing.routes.iter().filter(|route| route.endpoint_names.contains(name));
            let lookback_ms = routes.filter_map(|route| {
                Some(route.window_ms()? * if route.time.is_empty() { 1 } else { 1 + LOOKBACK_WINDOWS_MAX })
            });
            let earlier = if has_parked {
                self.needed_records.first(&*self.cluster, name, partition).await?
            } else {
                None
            };
            readers.push(Reader {
                groups: vec![group_name(name, endpoint.generation)],
                processed: running.get(name).copied(),
                earlier,
                lookback: Duration::from_millis(lookback_ms.max().unwrap_or(0)),
                ..Reader::new(name.as_str(), Start::At(TimestampMs(endpoint.start_ms)))
            });
        }
        Ok(readers)
    }
}
