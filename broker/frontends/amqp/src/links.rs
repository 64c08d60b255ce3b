//! The kinds of links, one module for each.
//!
//! `connection` looks up a link's [`Node`] and calls the module of that kind. It passes [`shared::Shared`], which holds the
//! engine and the other state that all kinds use. A kind never calls back into `connection`. It starts a request as a future,
//! and `connection` routes the result, a [`Done`], back to it.
//!
//! | Module | Links |
//! |---|---|
//! | [`cbs`] | put-token requests |
//! | [`management`] | requests for the properties of event hubs |
//! | [`provisioning`] | the registration of a device |
//! | [`replies`] | the responses to those three kinds of requests |
//! | [`device_sessions`], [`device`] | telemetry, cloud-to-device messages, twins and direct methods of devices |
//! | [`cloud_to_device`] | cloud-to-device messages from services |
//! | [`feedback`] | delivery feedback for services |
//! | [`file_notifications`] | file upload notifications for services |
//! | [`event_receiver`] | Event Hubs receivers |
//! | [`event_sender`] | Event Hubs senders |
//!
//! [`admission`] authorizes the last five kinds. "Sender" and "receiver" in names are the client's role.

pub(crate) mod admission;
pub(crate) mod cbs;
pub(crate) mod cloud_to_device;
mod device;
pub(crate) mod device_sessions;
pub(crate) mod event_receiver;
pub(crate) mod event_sender;
pub(crate) mod feedback;
pub(crate) mod file_notifications;
pub(crate) mod management;
pub(crate) mod provisioning;
pub(crate) mod replies;
mod requests;
mod send_queue;
pub(crate) mod shared;

use std::collections::HashMap;

use fleetline_amqp::{Error, LinkId, Outcome, Receipt, SentId};
use fleetline_devices::SessionOpened;
use fleetline_hub::session::{End, OpenError};
use foldhash::fast::RandomState;

use crate::epoch_receivers::Held;
use crate::tokens::Signer;

/// The maximum size of a request.
const REQUEST_BYTES_MAX: u64 = 256 << 10;

/// The node of each link. It is looked up for each message, so it uses a fast hash.
pub(crate) type Nodes = HashMap<LinkId, Node, RandomState>;

/// The node that a link is attached to. Large variants are boxed, because each device has up to six links.
#[derive(Debug)]
pub(crate) enum Node {
    CbsRequests,
    ManagementRequests,
    RegistrationRequests,
    Replies(Box<replies::ReplyLink>),
    /// Any link of the device with this number.
    Device(u64),
    CommandSender(Box<cloud_to_device::CommandSender>),
    FeedbackReceiver(Box<feedback::FeedbackReceiver>),
    NotificationReceiver(Box<file_notifications::NotificationReceiver>),
    /// An event receiver whose start position is being resolved.
    OpeningEventReceiver(Box<Held>),
    EventReceiver(Box<event_receiver::EventReceiver>),
    EventSender(Box<event_sender::EventSender>),
}

impl Node {
    /// Whether the link queues the messages that it receives, and stores them in order.
    pub(crate) fn queues_messages(&self) -> bool {
        matches!(self, Node::CommandSender(_) | Node::EventSender(_))
    }
}

/// The result of a request.
pub(crate) enum Done {
    /// The token of a SASL password was verified.
    PasswordVerified(String, Result<Option<Signer>, cbs::Refusal>),
    /// The token of a put-token request was verified.
    TokenVerified { link: LinkId, token: cbs::VerifiedToken },
    /// `$management` has a response.
    ManagementResponse { link: LinkId, response: management::Response },
    /// The provisioning service has answered.
    Provisioning(provisioning::CallResult),
    /// The leader has opened or refused a device's session.
    SessionOpened { device: u64, result: Result<(SessionOpened, String), Error> },
    /// The leader has answered another request of a device.
    DeviceWork { device: u64, result: Result<device::WorkResult, End> },
    /// The leader has recorded or refused a device's new credential.
    Reauthenticated { device: u64, result: Result<(), OpenError> },
    /// The reason for which a device's session has ended.
    SessionEnded { device: u64, error: Error },
    /// A service's cloud-to-device message was stored or refused.
    CommandStored { link: LinkId, receipt: Receipt, bytes: usize, outcome: Outcome },
    /// A fetch of feedback has ended.
    FeedbackFetched { link: LinkId, batch: Option<feedback::FeedbackBatch> },
    /// A scan for file notifications has ended.
    NotificationsScanned { link: LinkId, notification: Option<file_notifications::Notification> },
    /// The client's outcome for feedback or a file notification was stored.
    OutcomeStored { link: LinkId, unsettled: Option<SentId>, outcome: Outcome },
    /// An event receiver has its start position, or is refused.
    ReceiverOpened { link: LinkId, opened: event_receiver::Opened },
    /// A read of events has ended.
    EventsRead { link: LinkId, result: Result<event_receiver::ReadDone, Error> },
    /// The result of checking whether a receiver on another node has taken over.
    OwnershipChecked { link: LinkId, stolen: Option<Error> },
    /// An append of events has ended.
    EventsAppended { link: LinkId, receipts: Vec<Receipt>, bytes: usize, outcome: Outcome },
    /// The cleanup after these links has ended.
    CleanedUp(Vec<LinkId>),
    /// The request was aborted.
    Aborted,
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The table of a multiplexed connection has thousands of nodes.
    #[test]
    fn a_node_is_small() {
        assert!(size_of::<Node>() <= 16, "{} bytes", size_of::<Node>());
    }
}
