//! Reads an identity's stored activity and the state of its connection.
//!
//! Not here: the exact time of its last message, which the monitor of its partition has.

use fleetline_devices::{Ask, DeviceKey, DeviceView, DisconnectReason, Request};
use fleetline_types::partition_of_key;

use super::hub::{AskError, DeviceHub, answered};

/// What the hub has stored about an identity's activity. Times are milliseconds since 1970.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Activity {
    /// When the identity was created. Anything earlier concerns a deleted identity of the same name.
    pub created_ms: u64,
    /// The stored time of its last message.
    pub last_message_ms: Option<u64>,
    /// Whether it is connected.
    pub connected: bool,
    /// When it last connected or disconnected. `None` if it has never had a session.
    pub since_ms: Option<u64>,
    /// The IP address of its current or last connection.
    pub address: Option<String>,
    /// Why its last connection ended. `None` while it is connected, and if it has never been.
    pub reason: Option<DisconnectReason>,
}

impl Activity {
    /// The activity in an identity's view.
    pub fn of(view: &DeviceView) -> Activity {
        let session = view.session.as_ref();
        Activity {
            created_ms: view.device.created_ms,
            last_message_ms: Some(view.last_message_ms).filter(|ms| *ms != 0),
            connected: session.is_some_and(|session| session.connected),
            since_ms: session.map(|session| session.changed_ms),
            address: session.map(|session| session.address.clone()).filter(|address| !address.is_empty()),
            reason: session.and_then(|session| (!session.connected).then(|| session.reason())),
        }
    }

    /// Asks the identity's leader. `None` if the identity doesn't exist.
    ///
    /// # Errors
    /// The leader hasn't answered.
    pub async fn read(hub: &dyn DeviceHub, key: &DeviceKey) -> Result<Option<Activity>, AskError> {
        Ok(read_view(hub, key).await?.as_ref().map(Activity::of))
    }
}

/// Asks an identity's leader for its view. `None` if the identity doesn't exist.
///
/// # Errors
/// The leader hasn't answered.
pub async fn read_view(hub: &dyn DeviceHub, key: &DeviceKey) -> Result<Option<DeviceView>, AskError> {
    let partition = partition_of_key(key.device.as_bytes(), hub.partitions());
    let get = Request::Get(Ask { key: key.clone(), epoch: 0, after: 0, limit: 1 });
    Ok(answered(hub.ask(partition, get).await?)?.views.into_iter().next())
}
