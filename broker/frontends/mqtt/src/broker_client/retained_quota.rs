//! Refuses a retained message of an MQTT 5 client with "quota exceeded" when its partition has no room for it.
//!
//! Earlier versions and QoS 0 have no such answer. Their messages are delivered, and the partition doesn't retain them.

use fleetline_mqtt::{Publish, QoS, Version};
use fleetline_topics_service::RetainedQuota;
use fleetline_topics_service::wire::IncomingMessage;
use fleetline_types::{PartitionId, TimestampMs};

/// The state of the quota check for the first packet of the input.
#[derive(Default)]
pub(super) enum Admission {
    #[default]
    Unknown,
    /// The partition has to be asked, about this topic and size.
    Asking(Box<(String, usize)>),
    Granted,
    Refused,
}

impl Admission {
    /// Decides about a message as far as that is possible without waiting.
    pub(super) fn decide(
        &mut self,
        quota: &RetainedQuota,
        (publish, version): (&Publish<'_>, Version),
        (partition, stored): (PartitionId, &IncomingMessage<'_>),
        now: TimestampMs,
    ) -> &Admission {
        if publish.retain && !publish.payload.is_empty() && matches!(self, Admission::Unknown) {
            let message = stored.outgoing();
            // A repeated message of QoS 2 may be stored already. Its packet ID must then be released as usual.
            let is_repeated = publish.qos == QoS::ExactlyOnce && publish.dup;
            let can_be_refused = version == Version::V5 && publish.qos != QoS::AtMostOnce && !is_repeated;
            *self = if quota.spend_retained_room(partition, message.size(), now) || !can_be_refused {
                Admission::Granted
            } else {
                Admission::Asking(Box::new((message.topic.to_owned(), message.size())))
            };
        }
        self
    }
}
