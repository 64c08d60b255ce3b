//! The traits that a kind of endpoint implements.
//!
//! Most kinds implement [`Destination`], which only stores a batch. Retries, parking, the endpoint's rate and the pause after a
//! restore are handled for them. A kind that must control its checkpoint implements [`OwnFollower`] instead.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use fleetline_hub::cluster::Cluster;
use fleetline_hub::stream::HubError;
use fleetline_outbound::{AddressRule, Pause};
use fleetline_routes::{Output, Position};
use fleetline_runtime::cursor::Checkpoint;
use fleetline_types::{PartitionId, Term};

pub(crate) use crate::failure::{Failure, Unfit};
use crate::pause;
use crate::source::Source;

/// The options of a node that concern endpoints.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct DeliveryOptions {
    /// The directory below which endpoints may write files.
    pub files_folder: Option<PathBuf>,
    /// The MQTT broker, which endpoints of the kind `topic` need.
    pub topics: Option<Arc<dyn TopicPartitions>>,
}

/// Where the MQTT broker stores the messages of a topic.
#[async_trait]
pub trait TopicPartitions: std::fmt::Debug + Send + Sync + 'static {
    /// Creates the topic partitions if the hub has none.
    async fn ensure(&self) -> Result<(), HubError>;

    /// The partition of a topic. `None` while a topic rule that affects it is being changed.
    fn partition_of(&self, topic: &str) -> Option<PartitionId>;
}

/// A destination's information about its endpoint and its hub.
#[derive(Clone)]
pub(crate) struct Context {
    pub(crate) cluster: Arc<dyn Cluster>,
    /// The endpoint's name.
    pub(crate) name: Arc<str>,
    /// Changes with each replay, and when the endpoint is created again. Ignore stored positions of another generation.
    pub(crate) generation: u64,
    /// Changes with each restore or recovery. Ignore stored positions of another era.
    pub(crate) era: u32,
    pub(crate) cluster_id: Arc<str>,
    /// The first label of the hub's host name.
    pub(crate) hub_name: Arc<str>,
    pub(crate) options: Arc<DeliveryOptions>,
}

impl Context {
    pub(crate) fn new(
        cluster: Arc<dyn Cluster>,
        name: &str,
        generation: u64,
        options: Arc<DeliveryOptions>,
    ) -> Context {
        let metadata = cluster.hub().metadata();
        let hub_name = hub_name(&cluster.devices().settings().host_name).into();
        let cluster_id = metadata.cluster.into();
        let era = metadata.era;
        Context { cluster, name: name.into(), generation, era, cluster_id, hub_name, options }
    }

    /// The rule for the endpoint's connections. Unlike the cluster's rule, its pause ends when the endpoint is resumed.
    pub(crate) fn address_rule(&self) -> Arc<AddressRule> {
        let (cluster, name) = (self.cluster.clone(), self.name.clone());
        let pause = Pause::new(self.cluster.changes(), move || pause::holds_back(&*cluster, &name));
        Arc::new(self.cluster.address_rule().with_pause(pause))
    }
}

/// The name of a hub with this host name, as routes and file names use it.
pub(crate) fn hub_name(host_name: &str) -> &str {
    host_name.split_once('.').map_or(host_name, |(label, _)| label)
}

/// Outputs of one source partition.
#[derive(Clone, Copy)]
pub struct Batch<'a> {
    /// The source partition.
    pub partition: PartitionId,
    /// At least one output, in the order of offset and index. A batch can end between two outputs of one record, and a repeated
    /// batch can have other bounds.
    pub outputs: &'a [Output],
    /// The outputs aren't in the order of the log. The partition's stored position doesn't apply to them, and must not move.
    pub is_resend: bool,
    /// The outputs are waiting messages, or a dead letter that was resent.
    pub is_parked: bool,
    /// The outputs are the next waiting messages of one sender. A destination that stores positions has one for that sender.
    pub is_held: bool,
    /// The term of the partition's leader. It matters only if `is_resend` is false.
    pub term: Term,
    /// The call is cancelled after this time.
    pub call_timeout: Option<Duration>,
}

impl<'a> Batch<'a> {
    /// The next outputs of a partition.
    pub fn new(partition: PartitionId, outputs: &'a [Output]) -> Batch<'a> {
        Batch {
            partition,
            outputs,
            is_resend: false,
            is_parked: false,
            is_held: false,
            term: Term(0),
            call_timeout: None,
        }
    }
}

/// How a destination wants to be called.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// The most outputs in a batch.
    pub batch_outputs: usize,
    /// The most bytes in a batch, by [`Output::size`]. A larger output is delivered alone.
    pub batch_bytes: usize,
    /// How many batches of one partition are delivered at once. A key always uses the same lane. A destination that stores
    /// positions needs one lane.
    pub lanes: usize,
    /// The most concurrent calls of [`Destination::deliver`] to which the adaptive limit of one node grows. Retries of failing
    /// senders can have as many more, and so can calls that hang.
    pub in_flight: usize,
    /// The pause after a delivery that has caught up with the log, which makes the next batch larger.
    pub linger: Duration,
    /// Whether the whole partition waits for a failing message, until it succeeds or an operator skips it. If the destination
    /// also `stores_positions`, a sender whose dead letter has no room still waits apart.
    pub is_ordered: bool,
    /// Whether it stores positions to deliver exactly once. It must then implement [`Destination::rehearse`] and
    /// [`Destination::release`], unless it `is_ordered` and [`Destination::inspect`] finds all that it refuses.
    pub stores_positions: bool,
    /// The shortest time after which a call no longer holds up its partition; `None` for never. The call goes on, unless the
    /// destination stores positions, or has one lane and the batch can be split.
    pub call_timeout: Option<Duration>,
}

impl Default for Limits {
    fn default() -> Limits {
        Limits {
            batch_outputs: 5000,
            batch_bytes: 1 << 20,
            lanes: 1,
            in_flight: 32,
            linger: Duration::ZERO,
            is_ordered: false,
            stores_positions: false,
            call_timeout: None,
        }
    }
}

/// An endpoint that takes batches. Each node has one instance, which all its partitions share. The instance is replaced when the
/// endpoint's definition or generation changes.
#[async_trait]
pub trait Destination: Send + Sync + 'static {
    /// This is read once.
    fn limits(&self) -> Limits {
        Limits::default()
    }

    /// Stores all outputs of a batch. It must limit its own time, and may be cancelled at any `await`.
    async fn deliver(&self, batch: Batch<'_>) -> Result<(), Failure>;

    /// Tells without a call what [`Destination::deliver`] would refuse. After the first such refusal, this sees all outputs.
    fn inspect(&self, _output: &Output) -> Result<(), Unfit> {
        Ok(())
    }

    /// Finds out whether a batch would be accepted, and stores nothing.
    async fn rehearse(&self, _batch: Batch<'_>) -> Result<(), Failure> {
        Ok(())
    }

    /// Prepares that the output at this position and the later outputs of its sender come as held batches. Fails if the
    /// output is stored already. Afterwards, the batches of earlier terms fail.
    async fn release(&self, _partition: PartitionId, _term: Term, _output: Position) -> Result<(), Failure> {
        Ok(())
    }

    /// Does work that doesn't depend on messages, such as a handshake. Every node calls this after each change of the endpoint or
    /// its routes, until it succeeds. [`Destination::deliver`] doesn't wait for it.
    async fn prepare(&self) -> Result<(), Failure> {
        Ok(())
    }
}

/// An endpoint that reads partitions and moves their checkpoints itself. Only its parked messages come in batches.
#[async_trait]
pub(crate) trait OwnFollower: Destination {
    /// Follows a partition until it is cancelled, because the term has ended or the endpoint or its routes have changed. While no
    /// route reads the partition, the checkpoint moves without this follower.
    async fn follow(&self, source: Source, checkpoint: Checkpoint);
}

/// An opened endpoint.
pub(crate) enum Sink {
    Batches(Arc<dyn Destination>),
    Own(Arc<dyn OwnFollower>),
}

impl Sink {
    pub(crate) fn of(destination: impl Destination) -> Sink {
        Sink::Batches(Arc::new(destination))
    }
}
