//! Wires together the parts of the MQTT broker, which exist once the hub has topic partitions.

use std::ops::Range;
use std::sync::Arc;

use fleetline_batch::limits::BATCH_BYTES_DEFAULT;
use fleetline_hub::cluster::Cluster;
use fleetline_hub::devices::connections::Connections;
use fleetline_hub::devices::hub::DeviceHub;
use fleetline_hub::devices::ingest::{Ingest, IngestOptions};
use fleetline_hub::stream::HubError;
use fleetline_topics::Message;
use fleetline_types::{Offset, PartitionId};

use crate::backlog::rows::Owner;
use crate::backlog::store::Backlogs;
use crate::backlog::telemetry::watch_filters;
use crate::clients::registry::Clients;
use crate::delivery::mailbox::Mailbox;
use crate::delivery::tail::Subscriber;
use crate::delivery::tails::Tails;
use crate::delivery::topic_index::Page;
use crate::document_store::DocumentStore;
use crate::qos0::fast_path::FastPath;
use crate::qos0::forwarding::Forwarder;
use crate::qos0::stored_filters::StoredFilters;
use crate::retained::cursor::RetainedCursor;
use crate::retained::quota::RetainedQuota;
use crate::retained::reader::RetainedReader;
use crate::sessions::store::Sessions;
use crate::shared_subscriptions::active_share::ShareContext;
use crate::shared_subscriptions::coordinator::SharedSubscriptions;
use crate::subscriptions::{Joined, Subscriptions};
use crate::tasks::Tasks;
use crate::topic_rules::placement::Placement;

/// The MQTT broker on this node.
pub struct Broker {
    /// Appends QoS 0 and QoS 1 messages to the log.
    pub ingest: Arc<Ingest>,
    /// The sessions of all clients.
    pub sessions: Sessions,
    /// The stored clients, and their logins.
    pub clients: Clients,
    /// Starts the subscriptions of this node's clients.
    pub subscribers: Subscriptions,
    /// Shared subscriptions.
    pub shares: Arc<SharedSubscriptions>,
    /// Delivers QoS 0 messages without the log.
    pub qos0: FastPath,
    /// Reads retained messages.
    pub retained: Arc<RetainedReader>,
    /// Knows whether a partition has room for another retained message.
    pub retained_quota: RetainedQuota,
    pub(crate) backlogs: Arc<Backlogs>,
    pub(crate) cluster: Arc<dyn Cluster>,
    pub(crate) devices: Arc<dyn DeviceHub>,
    pub(crate) documents: DocumentStore,
    pub(crate) placement: Arc<Placement>,
    pub(crate) tails: Arc<Tails>,
    pub(crate) tasks: Tasks,
}

impl Broker {
    /// Starts the broker's tasks for `count` topic partitions.
    pub(crate) fn start(
        cluster: Arc<dyn Cluster>,
        connections: &Arc<Connections>,
        count: u32,
        stored_filters: StoredFilters,
    ) -> Broker {
        let devices = cluster.devices();
        let options = IngestOptions { batch_bytes: BATCH_BYTES_DEFAULT, ..IngestOptions::default() };
        let (ingest, tasks) = Ingest::into(PartitionId::of_topics(0), count, &devices, connections, options);
        let tasks = Tasks::new(tasks);
        let documents = DocumentStore::new(devices.clone(), count);
        let placement = Placement::new(cluster.clone(), count);
        tasks.spawn(placement.clone().follow());
        let tails = Arc::new(Tails::start(&*cluster, count, placement.clone(), &tasks));
        let sessions = Sessions::new(cluster.clone(), documents.clone());
        let clients = Clients::new(cluster.clone(), documents.clone());
        tasks.spawn(clients.follow());
        let forwarder = Forwarder::new(cluster.clone(), connections.incarnation());
        let subscribers = Subscriptions::new(tails.clone(), forwarder.clone());
        let backlogs = Arc::new(Backlogs::new(&*cluster, documents.clone(), sessions.clone(), tails.clone()));
        let share_context = ShareContext {
            backlogs: backlogs.clone(),
            documents: documents.clone(),
            sessions: sessions.clone(),
            tails: tails.clone(),
            subscriptions: subscribers.clone(),
        };
        Broker {
            ingest,
            sessions,
            clients,
            subscribers,
            shares: Arc::new(SharedSubscriptions::new(cluster.clone(), share_context, tasks.clone())),
            qos0: FastPath::new(cluster.clone(), tails.clone(), forwarder, stored_filters),
            retained: Arc::new(RetainedReader::new(devices.clone(), tails.clone(), tasks.clone())),
            retained_quota: RetainedQuota::new(cluster.clone(), count),
            backlogs,
            cluster,
            devices,
            documents,
            placement,
            tails,
            tasks,
        }
    }

    /// Runs a task until the service stops.
    pub fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.tasks.spawn(task);
    }

    /// All topic partitions.
    pub fn partitions(&self) -> impl Iterator<Item = PartitionId> + use<> {
        self.documents.partitions()
    }

    /// The partition of a topic.
    pub fn partition_of(&self, topic: &str) -> PartitionId {
        self.placement.partition_of(topic)
    }

    /// Whether the rule for this topic is being changed. Nothing may be published to it meanwhile.
    pub fn is_moving(&self, topic: &str) -> bool {
        self.placement.moves_topic(topic)
    }

    /// The partitions that can have messages for a filter.
    pub fn reached(&self, filter: &str) -> Vec<PartitionId> {
        self.tails.reached(filter)
    }

    /// The number of subscriptions at this node. A subscription counts once for each partition that it reaches.
    pub fn subscriptions(&self) -> usize {
        self.tails.subscriptions()
    }

    /// The number of subscriptions at this node, each counted once.
    pub(crate) fn distinct_subscriptions(&self) -> usize {
        self.tails.distinct_subscriptions()
    }

    /// Starts a subscription, and returns the offset from which it gets the messages of each partition.
    ///
    /// # Errors
    /// When a partition doesn't answer. The subscription may have started in other partitions, so unsubscribe.
    pub async fn subscribe(&self, filter: &str, subscriber: &Subscriber) -> Joined {
        self.subscribers.subscribe(filter, subscriber).await
    }

    /// Makes the retention of device partitions keep the telemetry that waits for these filters. Call it for a persistent
    /// session's subscriptions with QoS 1 or 2, before they are acknowledged.
    pub async fn keep_telemetry_for(&self, filters: &[&str]) {
        watch_filters(&self.backlogs, filters).await;
    }

    /// Ends a subscription.
    pub fn unsubscribe(&self, filter: &str, subscriber: &Subscriber) {
        self.subscribers.unsubscribe(filter, subscriber);
    }

    /// For a subscriber that is behind: reads the next messages from `at` on that one of its filters may match.
    ///
    /// # Errors
    /// [`HubError::OffsetGone`] if the next message is deleted or lost.
    pub async fn read<'a>(
        &self,
        partition: PartitionId,
        at: Offset,
        filters: impl Iterator<Item = &'a str>,
    ) -> Result<Page, HubError> {
        self.tails.read(partition, at, filters).await
    }

    /// For a session whose next offsets the log no longer has: reads its next messages among them from its backlog. Also returns
    /// whether the session may have lost messages there.
    ///
    /// # Errors
    /// When the partition's leader doesn't answer.
    pub async fn read_backlog(
        &self,
        client: &str,
        partition: PartitionId,
        gone: Range<Offset>,
    ) -> Result<(Page, bool), HubError> {
        self.backlogs.read(&Owner::Session(client.into()), partition, gone).await
    }

    /// Reads the message at an offset, from the log or from a backlog; `None` if that record is not an MQTT message.
    ///
    /// # Errors
    /// [`HubError::OffsetGone`] if it is deleted or lost.
    pub async fn read_one(&self, partition: PartitionId, at: Offset) -> Result<Option<Message>, HubError> {
        self.backlogs.read_one(partition, at).await
    }

    /// Returns a subscriber that has read the log up to `next` to live delivery. `false`: it is still behind.
    pub fn rejoin(&self, partition: PartitionId, mailbox: &Mailbox, next: Offset) -> bool {
        self.tails.tail(partition).rejoin(mailbox, next)
    }

    /// The offset of the next message that this node's live subscribers get from a partition.
    pub fn live_offset(&self, partition: PartitionId) -> Option<Offset> {
        self.tails.tail(partition).next()
    }

    /// The offset of the first message of a partition that the subscriber hasn't taken.
    pub fn position(&self, partition: PartitionId, mailbox: &Mailbox) -> Option<Offset> {
        self.tails.tail(partition).position(mailbox)
    }
}

impl RetainedCursor {
    /// A cursor before the first retained message that matches a filter.
    pub fn new(broker: &Broker, filter: &str) -> RetainedCursor {
        broker.retained.cursor(filter)
    }
}
