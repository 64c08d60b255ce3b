//! Resolves the names of Kafka topics: the hub's own name, the event hubs of `topic-streams`, and named streams.
//!
//! The settings lease covers the catalog of streams. Each request waits for the lease first, so a name never resolves to a
//! stream whose deletion had completed before the request.

use std::sync::Arc;
use std::time::Duration;

use fleetline_access::Action;
use fleetline_batch::RecordView;
use fleetline_hub::cluster::Cluster;
use fleetline_hub::devices::hub::DeviceHub;
use fleetline_hub::named_streams::{self, NamedStream, Source};
use fleetline_hub::visible::is_shown;
use fleetline_kafka::ErrorCode;
use fleetline_settings::definitions::topic_streams::TOPIC_STREAMS;
use fleetline_types::PartitionId;
use tokio::time::timeout;

use crate::client::Client;
use crate::errors::Refusal;
use crate::known_configs::RecordRules;

/// How long a request waits for the control group to confirm that this node's settings are current.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(5);

/// The records that a topic consists of.
#[derive(Clone, Debug)]
pub(crate) enum Content {
    /// The device stream, without the hub's own events.
    Devices,
    /// The MQTT messages that `topic-streams` has copied into the device stream under this name.
    MqttTopics(Arc<str>),
    Named(NamedStream),
}

/// A Kafka topic.
#[derive(Clone, Debug)]
pub(crate) struct Topic {
    pub(crate) name: String,
    pub(crate) partitions: u32,
    pub(crate) content: Content,
    pub(crate) rules: RecordRules,
}

impl Topic {
    /// The partition with this Kafka index.
    pub(crate) fn partition(&self, index: i32) -> Option<PartitionId> {
        let index = u32::try_from(index).ok().filter(|index| *index < self.partitions)?;
        match &self.content {
            Content::Named(stream) => stream.partition(index),
            Content::Devices | Content::MqttTopics(_) => Some(PartitionId(index)),
        }
    }

    /// Like [`Topic::partition`], with an error for the client.
    pub(crate) fn require_partition(&self, index: i32) -> Result<PartitionId, Refusal> {
        self.partition(index).ok_or_else(|| {
            let message = format!("the topic has {} partitions, and no partition {index}", self.partitions);
            Refusal::new(ErrorCode::UNKNOWN_TOPIC_OR_PARTITION, message)
        })
    }

    /// Identifies the topic's records in stored offsets. A named stream that is created again gets another key.
    pub(crate) fn key(&self) -> String {
        match &self.content {
            Content::Devices => "devices".to_owned(),
            Content::MqttTopics(name) => format!("t-{name}"),
            Content::Named(stream) => stream.number.to_string(),
        }
    }

    /// The topic's name in `topic-streams`, if it is defined there.
    pub(crate) fn event_hub(&self) -> Option<&Arc<str>> {
        match &self.content {
            Content::MqttTopics(name) => Some(name),
            Content::Devices | Content::Named(_) => None,
        }
    }

    /// Like [`Topic::event_hub`], as text.
    pub(crate) fn event_hub_name(&self) -> Option<&str> {
        self.event_hub().map(|name| &**name)
    }

    pub(crate) fn is_named(&self) -> bool {
        matches!(self.content, Content::Named(_))
    }

    /// Whether a record of one of the topic's partitions belongs to the topic.
    pub(crate) fn shows(&self, record: &RecordView) -> bool {
        self.is_named() || is_shown(record, self.event_hub_name(), false)
    }
}

/// The topics, as this node knows them.
pub(crate) struct Topics {
    cluster: Arc<dyn Cluster>,
    devices: Arc<dyn DeviceHub>,
}

impl Topics {
    pub(crate) fn new(cluster: Arc<dyn Cluster>) -> Arc<Topics> {
        Arc::new(Topics { devices: cluster.devices(), cluster })
    }

    /// Finds a topic by its name in any case. The result has the given spelling.
    pub(crate) fn find(&self, name: &str) -> Option<Topic> {
        let settings = self.devices.settings();
        let content = match named_streams::resolve(&settings, name) {
            Some(Source::Devices) => Content::Devices,
            Some(Source::Named(stream)) => Content::Named(stream),
            None => {
                let known =
                    settings.get(&TOPIC_STREAMS).keys().find(|known| known.eq_ignore_ascii_case(name))?;
                Content::MqttTopics(known.as_str().into())
            }
        };
        let (partitions, rules) = match &content {
            Content::Named(stream) => {
                (stream.partitions, RecordRules::of(settings.streams().configs_of(stream.number)))
            }
            Content::Devices | Content::MqttTopics(_) => (self.devices.partitions(), RecordRules::default()),
        };
        Some(Topic { name: name.to_owned(), partitions, content, rules })
    }

    /// All topics. The hub is listed under its main name only.
    pub(crate) fn all(&self) -> Vec<Topic> {
        let settings = self.devices.settings();
        let hub = settings.host_name.split('.').take(1);
        let event_hubs = settings.get(&TOPIC_STREAMS).keys().map(String::as_str);
        let streams = settings.streams().iter().map(|stream| stream.name.as_str());
        hub.chain(event_hubs).chain(streams).filter_map(|name| self.find(name)).collect()
    }

    /// Learns of changes that were just made through another node. Without the control group, the known state stays, and
    /// the result is `false`.
    pub(crate) async fn refresh(&self) -> bool {
        matches!(timeout(REFRESH_TIMEOUT, self.cluster.latest_settings()).await, Ok(Ok(_)))
    }
}

/// Finds a topic on which the client may perform an action. A client without that permission doesn't learn whether
/// the topic exists.
pub(crate) fn open(client: Client<'_>, action: Action, name: &str) -> Result<Topic, Refusal> {
    if !client.login.may(&client.front.devices.settings(), action, name) {
        return Err(client.login.refusal(action));
    }
    client.front.topics.find(name).ok_or_else(|| {
        let message =
            "the topic doesn't exist; create it with an admin client or with `fleetline stream create`";
        Refusal::new(ErrorCode::UNKNOWN_TOPIC_OR_PARTITION, message)
    })
}
