//! The limits of device state at each feature level, with their reasons.
//!
//! Apply uses these limits, so all replicas must agree on them at each entry. They therefore belong to a feature
//! level. The constants hold the values of level 1, serve checks before a proposal, and never change. Apply uses
//! [`DeviceLimits::at`], which is the only place where a later level changes a limit. Limits that devices and
//! services can observe are defined in `fleetline_iothub::limits`.

use fleetline_iothub::limits;
use fleetline_twins::DocumentLimits;
use fleetline_types::Feature;

macro_rules! limits {
    ($($(#[$doc:meta])+ $field:ident, $name:ident: $type:ty = $value:expr;)+) => {
        $($(#[$doc])+ pub const $name: $type = $value;)+

        /// The limits of one feature level.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub struct DeviceLimits {
            $($(#[$doc])+ pub $field: $type,)+
            /// A twin's tags.
            pub tags: DocumentLimits,
            /// A twin's desired properties.
            pub desired: DocumentLimits,
            /// A twin's reported properties.
            pub reported: DocumentLimits,
            /// Whether a device's latest fence is deleted when it leaves the fence list. A gateway that is further
            /// behind than the list is then always refused, and fence numbers wrap around.
            pub forgets_fences: bool,
        }

        /// The limits of level 1.
        impl Default for DeviceLimits {
            fn default() -> DeviceLimits {
                DeviceLimits {
                    $($field: $name,)+
                    tags: DocumentLimits::TAGS,
                    desired: DocumentLimits::DESIRED,
                    reported: DocumentLimits::REPORTED,
                    forgets_fences: false,
                }
            }
        }
    };
}

limits! {
    /// Bytes of a key, scope or other short text.
    text_bytes_max, TEXT_BYTES_MAX: usize = 1024;
    /// Filters in one change of subscriptions.
    filters_max, FILTERS_MAX: usize = 16;
    /// Subscriptions of one session.
    subscriptions_max, SUBSCRIPTIONS_MAX: usize = limits::MQTT_SUBSCRIPTIONS_MAX;
    /// Bytes of a device's message, and of a will.
    message_max, MESSAGE_MAX: usize = limits::D2C_MESSAGE_BYTES_MAX;
    /// Bytes of a command with its properties.
    command_max, COMMAND_MAX: usize = limits::C2D_MESSAGE_BYTES_MAX;
    /// Characters of the reason for an identity's status.
    status_reason_max, STATUS_REASON_MAX: usize = limits::STATUS_REASON_CHARS_MAX;
    /// Application properties of a command, and its system properties.
    properties_max, PROPERTIES_MAX: usize = limits::PROPERTIES_MAX;
    /// Changes in one entry.
    bulk_max, BULK_MAX: usize = 256;
    /// Queued cloud-to-device messages per device.
    queue_max, QUEUE_MAX: u32 = limits::C2D_QUEUE_MAX as u32;
    /// How often a command is delivered before it ends.
    deliveries_max, DELIVERIES_MAX: u32 = limits::C2D_DELIVERIES_DEFAULT;
    /// The default time to live of a cloud-to-device message.
    command_ttl_ms, COMMAND_TTL_MS: u64 = limits::C2D_TTL_MS_DEFAULT;
    /// Its maximum time to live.
    command_ttl_ms_max, COMMAND_TTL_MS_MAX: u64 = limits::C2D_TTL_MS_MAX;
    /// Queued feedback records per partition. The oldest records are dropped first.
    feedback_max, FEEDBACK_MAX: u64 = 10_000;
    /// Feedback records in one lock.
    feedback_lock_max, FEEDBACK_LOCK_MAX: usize = 64;
    /// The time to live of feedback.
    feedback_ttl_ms, FEEDBACK_TTL_MS: u64 = 60 * 60 * 1000;
    /// The maximum delivery count of feedback.
    feedback_deliveries_max, FEEDBACK_DELIVERIES_MAX: u32 = 10;
    /// The length of the fence list. A gateway that is further behind rechecks all of its sessions.
    fences_kept, FENCES_KEPT: u32 = 100_000;
    /// Desired changes that are kept for gateways that missed one.
    desired_changes_kept, DESIRED_CHANGES_KEPT: usize = 8;
    /// Bytes of these together.
    desired_changes_bytes, DESIRED_CHANGES_BYTES: usize = 32 << 10;
    /// Modules of one device.
    modules_max, MODULES_MAX: usize = 50;
    /// Bytes of a document's name.
    document_name_max, DOCUMENT_NAME_MAX: usize = 512;
    /// Bytes of a document.
    document_bytes_max, DOCUMENT_BYTES_MAX: usize = 64 << 10;
    /// Documents of one partition.
    documents_max, DOCUMENTS_MAX: u64 = 1_000_000;
    /// Bytes of a commit: it is one log entry, and goes between nodes in one frame.
    commit_bytes_max, COMMIT_BYTES_MAX: usize = 4 << 20;
    /// Open uploads of one device.
    uploads_max, UPLOADS_MAX: usize = limits::FILE_UPLOADS_MAX;
}

/// Bytes of a document's name in a partition of MQTT topics, from feature level 4. It has room for a topic after a prefix.
pub const TOPIC_DOCUMENT_NAME_MAX: usize = fleetline_batch::limits::LONG_KEY_BYTES_MAX + 64;

/// Bytes of the document of a dead letter or a waiting message, from feature level 6. It has room for the largest record in
/// Base64, and for the values that a route has selected from it.
pub const UNDELIVERED_BYTES_MAX: usize = 8 << 20;

/// The maximum time to live of a cloud-to-device message from feature level 5. The leader applies the hub's own maximum, which
/// can be lower, before it proposes a message.
const LONG_COMMAND_TTL_MS_MAX: u64 = 365 * 24 * 60 * 60 * 1000;

impl DeviceLimits {
    /// The limits of a level.
    pub fn at(level: u32) -> DeviceLimits {
        // Each provisioned device can have an enrollment and a registration record.
        let documents_max =
            if Feature::Provisioning.is_enabled_at(level) { 20_000_000 } else { DOCUMENTS_MAX };
        let command_ttl_ms_max = if Feature::WaitingWork.is_enabled_at(level) {
            LONG_COMMAND_TTL_MS_MAX
        } else {
            COMMAND_TTL_MS_MAX
        };
        DeviceLimits {
            command_ttl_ms_max,
            forgets_fences: Feature::ForgottenFences.is_enabled_at(level),
            documents_max,
            ..DeviceLimits::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Replicas of different releases apply these limits, so a change needs a new feature level.
    #[test]
    fn level_1_is_pinned() {
        let document = |bytes_max| DocumentLimits {
            bytes_max,
            depth_max: 10,
            key_bytes_max: 1024,
            string_chars_max: 4096,
            text_bytes_max: 8 * bytes_max,
        };
        let pinned = DeviceLimits {
            text_bytes_max: 1024,
            filters_max: 16,
            subscriptions_max: 16,
            message_max: 262_144,
            command_max: 65_536,
            status_reason_max: 128,
            properties_max: 100,
            bulk_max: 256,
            queue_max: 50,
            deliveries_max: 10,
            command_ttl_ms: 3_600_000,
            command_ttl_ms_max: 172_800_000,
            feedback_max: 10_000,
            feedback_lock_max: 64,
            feedback_ttl_ms: 3_600_000,
            feedback_deliveries_max: 10,
            fences_kept: 100_000,
            desired_changes_kept: 8,
            desired_changes_bytes: 32_768,
            modules_max: 50,
            document_name_max: 512,
            document_bytes_max: 65_536,
            documents_max: 1_000_000,
            commit_bytes_max: 4_194_304,
            uploads_max: 10,
            tags: document(8192),
            desired: document(32_768),
            reported: document(32_768),
            forgets_fences: false,
        };
        assert_eq!(DeviceLimits::at(1), pinned);
        assert_eq!(DeviceLimits::at(2), DeviceLimits { forgets_fences: true, ..pinned });
        let twins =
            (fleetline_twins::INTEGER_MIN, fleetline_twins::INTEGER_MAX, fleetline_twins::TEXT_DEPTH_MAX);
        assert_eq!(twins, (-4_503_599_627_370_496, 4_503_599_627_370_495, 64));
    }
}
