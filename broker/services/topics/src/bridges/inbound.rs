//! Puts the messages of a remote broker into batches for the hub's partitions.
//!
//! Invariant: a message that isn't stored, or is stored without some properties, is named in the log.

use std::collections::BTreeMap;
use std::fmt::Display;

use fleetline_batch::{BatchBuilder, PushError};
use fleetline_delivery::owners::Outbox;
use fleetline_hub::devices::hub::DeviceHub;
use fleetline_hub::log_limit::LogLimit;
use fleetline_mqtt::Publish;
use fleetline_settings::definitions::mqtt_bridges::MqttBridge;
use fleetline_topics::message::{self, USER_PROPERTIES_MAX};
use fleetline_types::{PartitionId, TimestampMs};

use super::context::route;
use super::partial_packets::PublishDefect;
use crate::control_characters::check_topic;
use crate::topic_rules::placement::{Placement, changing};
use crate::wire::{IncomingMessage, NumericProperties};

/// Limits the warnings about messages that no filter matches, and about omitted properties.
static UNMATCHED_LOG: LogLimit = LogLimit::new();
static PROPERTIES_LOG: LogLimit = LogLimit::new();

/// A batch for each partition.
pub(super) type Batches = BTreeMap<PartitionId, BatchBuilder>;

/// The context that the imports of one read share.
pub(super) struct Importer<'a> {
    pub(super) devices: &'a dyn DeviceHub,
    pub(super) placement: &'a Placement,
    pub(super) setting: &'a MqttBridge,
    pub(super) client: &'a str,
    /// Counts the messages that can't be stored.
    pub(super) outbox: &'a Outbox,
    /// Their number in this read.
    pub(super) rejected: u64,
    pub(super) bytes_max: usize,
    pub(super) now: TimestampMs,
}

impl Importer<'_> {
    /// Adds a message to its partition's batch in the last round, or in a new round if that batch is full. Returns whether it
    /// was added. After an error, the remote broker has to send the message again.
    pub(super) fn store(
        &mut self,
        publish: &Publish<'_>,
        defect: Option<&PublishDefect>,
        rounds: &mut Vec<Batches>,
    ) -> Result<bool, String> {
        if let Some(PublishDefect::Unreadable(error)) = defect {
            self.count_dropped(publish, error);
            return Ok(false);
        }
        let Some(route) = route(&self.setting.from, publish.topic) else {
            if let Some(suppressed) = UNMATCHED_LOG.allow(self.client) {
                tracing::warn!(
                    bridge = self.client,
                    topic = ?publish.topic,
                    suppressed,
                    "discarded a message that matches no filter of \"from\"; its filter was removed, or another client uses the bridge's client ID"
                );
            }
            return Ok(false);
        };
        let topic = format!("{}{}", route.prefix, publish.topic);
        if self.placement.moves_topic(&topic) {
            return Err(changing().to_string());
        }
        if let Err(reason) = self.push(&topic, publish, rounds) {
            self.count_dropped(publish, reason);
            return Ok(false);
        }
        if let Some(PublishDefect::Properties(error)) = defect {
            self.log_omitted(&topic, format_args!("its properties: {error}"));
        }
        Ok(true)
    }

    /// The error says why the hub can't store the message.
    fn push(&self, topic: &str, publish: &Publish<'_>, rounds: &mut Vec<Batches>) -> Result<(), String> {
        check_topic(self.devices, topic).map_err(|error| error.to_string())?;
        if topic.starts_with('$') {
            return Err("topics that begin with $ are reserved for the hub".to_owned());
        }
        let numbers = NumericProperties::of(publish, None);
        let mut stored = IncomingMessage::new(topic, publish, self.client, &numbers);
        let excess = stored.limit_user_properties();
        if stored.bytes() > self.bytes_max {
            return Err(format!("it has {} bytes, and the limit is {}", stored.bytes(), self.bytes_max));
        }
        let partition = self.placement.partition_of(topic);
        let outgoing = stored.outgoing();
        let push = |rounds: &mut Vec<Batches>| match rounds.last_mut() {
            Some(batches) => {
                batches.entry(partition).or_insert_with(message::builder).push(&outgoing.record(self.now))
            }
            None => Err(PushError::Full),
        };
        let mut pushed = push(rounds);
        if matches!(pushed, Err(PushError::Full)) {
            rounds.push(Batches::new());
            pushed = push(rounds);
        }
        pushed.map_err(|error| error.to_string())?;
        if excess > 0 {
            self.log_omitted(
                topic,
                format_args!("{excess} user properties: the limit is {USER_PROPERTIES_MAX}"),
            );
        }
        Ok(())
    }

    fn count_dropped(&mut self, publish: &Publish<'_>, reason: impl Display) {
        self.rejected += 1;
        self.outbox.dropped(publish.topic, &format!("the bridge can't import it: {reason}"));
    }

    fn log_omitted(&self, topic: &str, omitted: impl Display) {
        if let Some(suppressed) = PROPERTIES_LOG.allow((self.client, topic)) {
            tracing::warn!(
                bridge = self.client,
                ?topic,
                suppressed,
                "a message is imported without {omitted}"
            );
        }
    }
}
