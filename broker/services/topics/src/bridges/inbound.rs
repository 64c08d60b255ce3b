//! Puts the messages of a remote broker into batches for the hub's partitions.

use std::collections::BTreeMap;

use fleetline_batch::{BatchBuilder, PushError};
use fleetline_hub::log_limit::LogLimit;
use fleetline_settings::definitions::mqtt_bridges::MqttBridge;
use fleetline_topics::message;
use fleetline_topics::names::check_topic;
use fleetline_types::{PartitionId, TimestampMs};

use super::context::route;
use crate::topic_rules::placement::{Placement, changing};
use crate::wire::{IncomingMessage, NumericProperties};

/// Limits the warnings about messages that no filter matches.
static UNMATCHED_LOG: LogLimit = LogLimit::new();

/// A batch for each partition.
pub(super) type Batches = BTreeMap<PartitionId, BatchBuilder>;

/// Adds a message to its partition's batch in the last round, or in a new round if that batch is full. After an error, the
/// remote broker has to send the message again.
pub(super) fn store(
    placement: &Placement,
    setting: &MqttBridge,
    client: &str,
    publish: &fleetline_mqtt::Publish<'_>,
    bytes_max: usize,
    now: TimestampMs,
    rounds: &mut Vec<Batches>,
) -> Result<(), String> {
    let Some(route) = route(&setting.from, publish.topic) else {
        if let Some(suppressed) = UNMATCHED_LOG.allow(client) {
            tracing::warn!(
                bridge = client,
                topic = ?publish.topic,
                suppressed,
                "discarded a message that matches no filter of \"from\"; its filter was removed, or another client uses the bridge's client ID"
            );
        }
        return Ok(());
    };
    let topic = format!("{}{}", route.prefix, publish.topic);
    if placement.moves_topic(&topic) {
        return Err(changing().to_string());
    }
    let numbers = NumericProperties::of(publish, None);
    let stored = IncomingMessage::new(&topic, publish, client, &numbers);
    let is_too_large = stored.bytes() > bytes_max;
    if check_topic(&topic, || placement.feature_level()).is_err() || topic.starts_with('$') || is_too_large {
        let bytes = stored.bytes();
        tracing::warn!(topic, bytes, bytes_max, "a message of another broker can't be stored here");
        return Ok(());
    }
    let partition = placement.partition_of(&topic);
    let outgoing = stored.outgoing();
    let push = |rounds: &mut Vec<Batches>| match rounds.last_mut() {
        Some(batches) => {
            batches.entry(partition).or_insert_with(message::builder).push(&outgoing.record(now))
        }
        None => Err(PushError::Full),
    };
    let mut pushed = push(rounds);
    if matches!(pushed, Err(PushError::Full)) {
        rounds.push(Batches::new());
        pushed = push(rounds);
    }
    if let Err(error) = pushed {
        tracing::warn!(topic, %error, "a message of another broker can't be stored here");
    }
    Ok(())
}
