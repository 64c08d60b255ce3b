//! The endpoint kind `kafka`: a producer for one topic of an external Kafka cluster.
//!
//! Delivery is at least once, with `acks=all`. A batch goes to several partitions of the topic, and Kafka can accept some of
//! them and refuse others. The endpoint remembers what was accepted, so that the repeated batch doesn't send it again. A lost
//! response or a new leader of the source partition can still cause duplicates.
//!
//! Not here: idempotence, transactions and compression.

mod connection;
mod records;
mod scram;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use fleetline_kafka::{
    ErrorCode, MetadataRequest, MetadataResponse, ProducePartition, ProducePartitionResponse, ProduceRequest,
    ProduceResponse, ProduceTopic,
};
use fleetline_outbound::first_success;
use fleetline_routes::Position;
use fleetline_routes::setting::Kafka;
use fleetline_types::PartitionId;
use futures::future::join_all;
use parking_lot::Mutex;
use tokio::time::Instant;

use self::connection::{Address, Connections};
use self::records::Part;
use crate::destination::{Batch, Context, Destination, Failure, Limits};

/// How long the leaders of the topic's partitions are used before they are looked up again.
const METADATA_AGE_MAX: Duration = Duration::from_secs(5 * 60);
/// The delay before the next broker is asked for the leaders in parallel.
const LOOKUP_DELAY: Duration = Duration::from_millis(500);
/// How long a broker may wait for its replicas. It is shorter than the time limit of a request.
const PRODUCE_TIMEOUT_MS: i32 = 25_000;
/// The shortest time after which a delivery that holds up other senders is cancelled.
const CALL_TIMEOUT_MIN: Duration = Duration::from_secs(10);

/// The leaders of the topic's partitions.
struct Layout {
    /// By partition index. There is at least one partition.
    leaders: Vec<Option<Address>>,
    expires: Instant,
}

/// The cluster according to its latest metadata.
#[derive(Clone, Default)]
struct KnownCluster {
    id: Option<String>,
    /// Without the bootstrap brokers.
    brokers: Vec<Address>,
}

/// The part of a source partition's unfinished batch that Kafka has accepted.
#[derive(Default)]
struct Accepted {
    /// The topic's partition count at that time, which decides where each output belongs.
    partitions: usize,
    /// The position after the last accepted output in each partition of the topic.
    positions: BTreeMap<usize, Position>,
}

/// A topic of an external Kafka cluster.
pub(super) struct KafkaEndpoint {
    topic: String,
    bootstrap: Vec<Address>,
    known: Mutex<KnownCluster>,
    connections: Connections,
    layout: Mutex<Option<Arc<Layout>>>,
    accepted: Mutex<HashMap<PartitionId, Accepted>>,
}

impl KafkaEndpoint {
    pub(super) fn new(context: Context, setting: &Kafka) -> Result<KafkaEndpoint, String> {
        Ok(KafkaEndpoint {
            topic: setting.topic.clone(),
            bootstrap: setting
                .brokers
                .iter()
                .map(|broker| Address::parse(broker))
                .collect::<Result<_, _>>()?,
            known: Mutex::default(),
            connections: Connections::new(context, setting)?,
            layout: Mutex::default(),
            accepted: Mutex::default(),
        })
    }

    /// Asks the bootstrap brokers for the topic's leaders, and then the other known brokers, until a broker answers.
    async fn look_up(&self) -> Result<Arc<Layout>, Failure> {
        let known = self.known.lock().clone();
        let mut attempts = Vec::new();
        for broker in &self.bootstrap {
            attempts.push(self.metadata_from(broker, None));
        }
        for broker in &known.brokers {
            attempts.push(self.metadata_from(broker, known.id.as_deref()));
        }
        let response = first_success(attempts, LOOKUP_DELAY).await;
        let response = response
            .map_err(|failure| failure.unwrap_or_else(|| Failure::endpoint("the endpoint has no brokers")))?;
        let brokers = response.brokers.iter().filter_map(|broker| Address::new(&broker.host, broker.port));
        let brokers = brokers.filter(|broker| !self.bootstrap.contains(broker)).collect();
        let layout = Arc::new(self.layout_in(&response)?);
        *self.known.lock() = KnownCluster { id: response.cluster_id, brokers };
        *self.layout.lock() = Some(layout.clone());
        Ok(layout)
    }

    /// A remembered address can have passed to another cluster, so the answer must have `cluster_id`, if that is given.
    async fn metadata_from(
        &self,
        broker: &Address,
        cluster_id: Option<&str>,
    ) -> Result<MetadataResponse, Failure> {
        let request =
            MetadataRequest { topics: Some(vec![self.topic.clone()]), ..MetadataRequest::default() };
        let response: MetadataResponse = self.connections.call(broker, request.into()).await?;
        if cluster_id.is_some() && cluster_id != response.cluster_id.as_deref() {
            return Err(Failure::endpoint(format!("Kafka broker {broker} now belongs to another cluster")));
        }
        Ok(response)
    }

    fn layout_in(&self, response: &MetadataResponse) -> Result<Layout, Failure> {
        let refusal = |code| Failure::endpoint(format!("Kafka reports {code} for the topic {}", self.topic));
        let topic = response.topics.first().ok_or_else(|| refusal(ErrorCode::UNKNOWN_TOPIC_OR_PARTITION))?;
        if topic.error_code != ErrorCode::NONE {
            return Err(refusal(topic.error_code));
        }
        if topic.partitions.is_empty() {
            return Err(refusal(ErrorCode::LEADER_NOT_AVAILABLE));
        }
        let mut leaders = vec![None; topic.partitions.len()];
        for partition in &topic.partitions {
            let broker = response.brokers.iter().find(|broker| broker.node_id == partition.leader_id);
            if let Some(leader) =
                usize::try_from(partition.partition_index).ok().and_then(|at| leaders.get_mut(at))
            {
                *leader = broker.and_then(|broker| Address::new(&broker.host, broker.port));
            }
        }
        Ok(Layout { leaders, expires: Instant::now() + METADATA_AGE_MAX })
    }

    /// Sends the outputs that Kafka hasn't accepted yet, with one request for each leader.
    async fn produce(&self, batch: Batch<'_>, layout: &Layout) -> Result<(), Failure> {
        let partitions = layout.leaders.len();
        let mut accepted = self.accepted_positions(batch, partitions);
        let mut failures = Vec::new();
        let mut by_leader: BTreeMap<&Address, Vec<Part>> = BTreeMap::new();
        for part in records::split(batch, partitions, &accepted) {
            match &layout.leaders[part.partition] {
                Some(leader) => by_leader.entry(leader).or_default().push(part),
                None => failures.push(self.failure(&part, ErrorCode::LEADER_NOT_AVAILABLE, None)),
            }
        }
        let mut requests = Vec::new();
        for (leader, parts) in &by_leader {
            requests.push(self.connections.call::<ProduceResponse>(leader, self.request(parts).into()));
        }
        let responses = join_all(requests).await;
        for (parts, response) in by_leader.values().zip(responses) {
            for part in parts {
                match response
                    .as_ref()
                    .map_err(Failure::clone)
                    .and_then(|response| self.outcome(part, response))
                {
                    Ok(()) => drop(accepted.insert(part.partition, part.last)),
                    Err(failure) => failures.push(failure),
                }
            }
        }
        // While a part fails for another reason, it is too early to park a message.
        let failure = failures.into_iter().min_by_key(|failure| matches!(failure, Failure::Refused { .. }));
        self.remember(batch, Accepted { partitions, positions: accepted }, failure.is_none());
        failure.map_or(Ok(()), Err)
    }

    fn request(&self, parts: &[Part]) -> ProduceRequest {
        let data =
            |part: &Part| ProducePartition { index: part.index(), records: Some(part.records.clone()) };
        let topic =
            ProduceTopic { name: self.topic.clone(), partition_data: parts.iter().map(data).collect() };
        ProduceRequest {
            transactional_id: None,
            acks: -1,
            timeout_ms: PRODUCE_TIMEOUT_MS,
            topic_data: vec![topic],
        }
    }

    fn outcome(&self, part: &Part, response: &ProduceResponse) -> Result<(), Failure> {
        let mut results = response.responses.iter().flat_map(|topic| &topic.partition_responses);
        match results.find(|result| result.index == part.index()) {
            Some(ProducePartitionResponse { error_code: ErrorCode::NONE, .. }) => Ok(()),
            Some(result) => Err(self.failure(part, result.error_code, result.error_message.as_deref())),
            None => Err(Failure::endpoint(format!("Kafka's response lacks partition {}", part.partition))),
        }
    }

    fn failure(&self, part: &Part, code: ErrorCode, message: Option<&str>) -> Failure {
        let mut reason = format!("Kafka reports {code} for partition {} of {}", part.partition, self.topic);
        if let Some(message) = message {
            reason = format!("{reason}: {message}");
        }
        match code {
            ErrorCode::MESSAGE_TOO_LARGE
            | ErrorCode::RECORD_LIST_TOO_LARGE
            | ErrorCode::INVALID_TIMESTAMP
            | ErrorCode::INVALID_RECORD => Failure::refused(reason),
            ErrorCode::THROTTLING_QUOTA_EXCEEDED => Failure::throttled(reason, None),
            _ => Failure::endpoint(reason),
        }
    }

    fn accepted_positions(&self, batch: Batch<'_>, partitions: usize) -> BTreeMap<usize, Position> {
        match self.accepted.lock().get(&batch.partition) {
            Some(accepted) if accepted.partitions == partitions && !batch.is_resend => {
                accepted.positions.clone()
            }
            _ => BTreeMap::new(),
        }
    }

    /// Keeps the positions that a later batch can contain again. A refused batch is repeated in smaller pieces.
    fn remember(&self, batch: Batch<'_>, mut accepted: Accepted, is_delivered: bool) {
        if batch.is_resend {
            return;
        }
        if let Some(end) = batch.outputs.last().filter(|_| is_delivered).map(Position::after) {
            accepted.positions.retain(|_, position| position.is_past(end));
        }
        let mut all = self.accepted.lock();
        if accepted.positions.is_empty() {
            all.remove(&batch.partition);
        } else {
            all.insert(batch.partition, accepted);
        }
    }
}

#[async_trait]
impl Destination for KafkaEndpoint {
    /// With the headers, a request stays below the default size limits of Apache Kafka and Event Hubs, which are about 1 MB.
    /// Each concurrent delivery needs its own connection to a broker.
    fn limits(&self) -> Limits {
        Limits {
            batch_outputs: 500,
            batch_bytes: 512 << 10,
            in_flight: 8,
            call_timeout: Some(CALL_TIMEOUT_MIN),
            ..Limits::default()
        }
    }

    async fn deliver(&self, batch: Batch<'_>) -> Result<(), Failure> {
        let known = self.layout.lock().clone().filter(|layout| layout.expires > Instant::now());
        if let Some(layout) = known {
            match self.produce(batch, &layout).await {
                // A leader has moved, or a broker has restarted. That is routine, so try again at once.
                Err(Failure::Endpoint { .. }) => *self.layout.lock() = None,
                outcome => return outcome,
            }
        }
        let layout = self.look_up().await?;
        let outcome = self.produce(batch, &layout).await;
        if matches!(outcome, Err(Failure::Endpoint { .. })) {
            *self.layout.lock() = None;
        }
        outcome
    }

    /// Shows a wrong address, password or topic in the endpoint's health before the first message.
    async fn prepare(&self) -> Result<(), Failure> {
        self.look_up().await.map(drop)
    }
}
