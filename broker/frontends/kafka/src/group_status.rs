//! Shows Kafka's consumer groups to operators: in the REST API, in a metric of their lag, and in a health issue.
//!
//! Each node measures the groups of the partitions that it leads. That wakes no idle partition (`group_lag`).
//!
//! Not here: changes of groups, which Kafka's admin clients make.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use fleetline_access::Action;
use fleetline_access::route::Route;
use fleetline_hub::devices::hub::{AskError, DeviceHub};
use fleetline_hub::http::mount::HttpMount;
use fleetline_hub::http::rest::{Endpoint, RestApi, RestRequest, RestResult, json_response};
use fleetline_kafka::DescribedMember;
use fleetline_runtime::Service;
use fleetline_runtime::documents::hub_error;
use fleetline_runtime::health::{Finding, State};
use fleetline_runtime::leader::leading_term;
use fleetline_types::PartitionId;
use futures::future::try_join_all;
use futures::{StreamExt, TryStreamExt, stream};
use http::StatusCode;
use parking_lot::Mutex;
use serde_json::{Value, json};

use crate::KafkaFront;
use crate::group_lag::Extents;
use crate::groups::{EMPTY_STATE, GROUPS_PER_PARTITION_MAX, Position, Reading, StoredGroup, UNKNOWN_STATE};
use crate::topics::{Content, Topic};

/// How often the lag is measured.
const MEASURE_INTERVAL: Duration = Duration::from_secs(30);
/// The most groups of a partition whose lag is measured. Recently used groups come first.
const MEASURED_MAX: usize = 200;
/// The most groups in a response. Recently used groups come first.
const LISTED_MAX: usize = 1000;
/// How many groups of a response are read at the same time.
const CONCURRENCY: usize = 16;
/// The percentage of a partition's limit of groups from which on it is a health issue.
const NEAR_PERCENT: u64 = 80;

/// The service that shows the groups of a [`KafkaFront`].
pub struct KafkaGroupStatus {
    front: Arc<KafkaFront>,
    measured: Mutex<Measured>,
}

/// The last measurement.
#[derive(Default)]
pub(crate) struct Measured {
    /// By group and topic.
    pub(crate) lags: BTreeMap<(String, String), u64>,
    /// The number of groups in the fullest partition.
    most_groups: u64,
}

/// A group in a response.
struct Listed {
    name: String,
    state: String,
    members: Vec<DescribedMember>,
    positions: Vec<Position>,
}

impl KafkaGroupStatus {
    /// The service of a node.
    pub fn new(front: Arc<KafkaFront>) -> Arc<KafkaGroupStatus> {
        Arc::new(KafkaGroupStatus { front, measured: Mutex::default() })
    }

    /// Measures the groups of the partitions that this node leads.
    pub(crate) async fn measure(&self, extents: &mut Extents) -> Result<Measured, AskError> {
        let KafkaFront { devices, groups, .. } = &*self.front;
        let topics = groups.distinct_topics();
        let mut measured = Measured::default();
        let mut all = Vec::new();
        for partition in (0..devices.partitions()).map(PartitionId) {
            if leading_term(&**devices, partition).is_none() {
                continue;
            }
            let mut stored = groups.stored(partition, Reading::Unconfirmed).await?;
            measured.most_groups = measured.most_groups.max(stored.len() as u64);
            stored.truncate(MEASURED_MAX);
            for group in stored {
                let positions = groups.positions(&group.name, &topics, Reading::Unconfirmed).await?;
                all.push((group.name, positions));
            }
        }
        let positions: Vec<&Position> = all.iter().flat_map(|(_, positions)| positions).collect();
        extents.update(&self.front, &positions).await;
        for (group, positions) in &all {
            for of_topic in positions.chunk_by(|one, other| one.topic.name == other.topic.name) {
                if let Some(lag) = total_lag(extents, of_topic) {
                    measured.lags.insert((group.clone(), of_topic[0].topic.name.clone()), lag);
                }
            }
        }
        Ok(measured)
    }

    async fn list(self: Arc<Self>, request: RestRequest) -> RestResult {
        let (group, stream) = (request.query.get("group"), request.query.get("stream"));
        let report = self.report(group, stream).await.map_err(hub_error)?;
        Ok(json_response(StatusCode::OK, &report))
    }

    /// All groups or one group. With `only_stream`, only the offsets in that named stream count.
    pub(crate) async fn report(
        &self,
        only_group: Option<&str>,
        only_stream: Option<&str>,
    ) -> Result<Value, AskError> {
        let KafkaFront { devices, groups, .. } = &*self.front;
        let mut scans = Vec::new();
        for partition in (0..devices.partitions()).map(PartitionId) {
            if only_group.is_none_or(|group| groups.partition_of(group) == partition) {
                scans.push(groups.stored(partition, Reading::Confirmed));
            }
        }
        let mut stored: Vec<StoredGroup> = try_join_all(scans).await?.into_iter().flatten().collect();
        stored.retain(|group| only_group.is_none_or(|only| only == group.name));
        stored.sort_by_key(|group| Reverse(group.updated_ms));
        let more = stored.len() > LISTED_MAX;
        stored.truncate(LISTED_MAX);
        stored.sort_by(|one, other| one.name.cmp(&other.name));

        let mut topics = groups.distinct_topics();
        if let Some(only) = only_stream {
            topics.retain(|topic| matches!(&topic.content, Content::Named(named) if named.name.eq_ignore_ascii_case(only)));
        }
        let mut reads = Vec::new();
        for group in stored {
            reads.push(self.read(group, &topics));
        }
        let mut listed: Vec<Listed> = stream::iter(reads).buffered(CONCURRENCY).try_collect().await?;
        listed.retain(|group| only_stream.is_none() || !group.positions.is_empty());
        let positions: Vec<&Position> = listed.iter().flat_map(|group| &group.positions).collect();
        let mut extents = Extents::default();
        extents.update(&self.front, &positions).await;
        let mut shown: Vec<Value> = listed.iter().map(|group| group.to_json(&extents)).collect();
        if let (Some(_), [group], [json]) = (only_group, &listed[..], &mut shown[..]) {
            json["lagAgeMs"] = extents.age_ms(&self.front, &group.positions).await.into();
        }
        Ok(json!({ "groups": shown, "more": more }))
    }

    async fn read(&self, group: StoredGroup, topics: &[Arc<Topic>]) -> Result<Listed, AskError> {
        let groups = &self.front.groups;
        let positions = groups.positions(&group.name, topics, Reading::Confirmed).await?;
        let (state, members) = if !group.has_members {
            (EMPTY_STATE.to_owned(), Vec::new())
        } else if let Some(described) = groups.description(&group.name).await {
            // A member's metadata and assignment can be large, and aren't shown.
            let names = described.members.into_iter().map(|member| DescribedMember {
                client_id: member.client_id,
                client_host: member.client_host,
                ..DescribedMember::default()
            });
            (described.group_state, names.collect())
        } else {
            (UNKNOWN_STATE.to_owned(), Vec::new())
        };
        Ok(Listed { name: group.name, state, members, positions })
    }
}

/// `None` if a partition hasn't answered.
fn total_lag(extents: &Extents, positions: &[Position]) -> Option<u64> {
    positions.iter().map(|position| extents.end_and_lag(position).map(|(_, lag)| lag)).sum()
}

impl Listed {
    fn to_json(&self, extents: &Extents) -> Value {
        let members =
            self.members.iter().map(|member| json!({ "name": member.client_id, "host": member.client_host }));
        let partitions = self.positions.iter().map(|position| {
            let (end, lag) = extents.end_and_lag(position).map(|(end, lag)| (end.0, lag)).unzip();
            json!({ "topic": position.topic.name, "partition": position.index, "next": position.next.0, "end": end, "lag": lag })
        });
        json!({
            "group": self.name,
            "state": self.state,
            "lag": total_lag(extents, &self.positions),
            "members": members.collect::<Vec<_>>(),
            "partitions": partitions.collect::<Vec<_>>(),
        })
    }
}

impl RestApi for KafkaGroupStatus {
    const KIND: &'static str = "hub";
    const PREFIX: &'static str = "/hub/kafka-groups";
    const IOT_HUB_ERRORS: bool = true;
    const ROUTES: &'static [Endpoint<Self>] = &[Endpoint(
        Route::new("GET /hub/kafka-groups", Action::ReadEvents, "List Kafka's consumer groups and their lag"),
        |status, request| Box::pin(status.list(request)),
    )];

    fn device_hub(&self) -> Arc<dyn DeviceHub> {
        self.front.devices.clone()
    }
}

#[async_trait]
impl Service for KafkaGroupStatus {
    async fn run(self: Arc<Self>) {
        let mut extents = Extents::default();
        loop {
            let measured = self.measure(&mut extents).await.unwrap_or_else(|error| {
                tracing::debug!(%error, "can't measure the lag of Kafka groups");
                Measured::default()
            });
            *self.measured.lock() = measured;
            tokio::time::sleep(MEASURE_INTERVAL).await;
        }
    }

    fn http_routes(self: Arc<Self>) -> Option<Arc<dyn HttpMount>> {
        Some(self)
    }

    fn health_issues(&self) -> Vec<Finding> {
        let (used, limit) = (self.measured.lock().most_groups, GROUPS_PER_PARTITION_MAX);
        if used * 100 < limit * NEAR_PERCENT {
            return Vec::new();
        }
        let what = format!(
            "a partition has {used} of at most {limit} Kafka groups; at the limit, new groups are refused"
        );
        let todo = "list the groups with `fleetline stream groups`, and delete unused groups with a Kafka admin client";
        vec![Finding::new("kafka-group-limit", State::of_usage(used, limit), what, todo)]
    }

    fn record_metrics(&self) {
        for ((group, topic), lag) in &self.measured.lock().lags {
            metrics::gauge!("fleetline_kafka_group_lag", "group" => group.clone(), "topic" => topic.clone())
                .set(*lag as f64);
        }
    }
}
