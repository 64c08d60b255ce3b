//! The action of each AMQP link and request of a service.
//!
//! A link of a device needs [`Action::ConnectDevice`], which the device's login checks. The node `$cbs` is open to anyone,
//! because that is where tokens are presented.

use fleetline_access::{Action, Resource};

/// The permission that a link or a request needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Permission<'a> {
    pub(crate) action: Action,
    pub(crate) resource: Resource<'a>,
}

impl Permission<'static> {
    /// The same action on a named stream. Without a stream, the permission stays as it is.
    pub(crate) fn on_stream(self, stream: Option<&str>) -> Permission<'_> {
        Permission { action: self.action, resource: stream.map_or(self.resource, Resource::Stream) }
    }
}

const fn on_hub(action: Action) -> Permission<'static> {
    Permission { action, resource: Resource::Hub }
}

/// A link that sends cloud-to-device messages. Each message is authorized again for its device, and audited.
pub(crate) const SEND_TO_DEVICES: Permission =
    Permission { action: Action::SendToDevices, resource: Resource::AnyDevice };
pub(crate) const RECEIVE_FEEDBACK: Permission = on_hub(Action::ReceiveFeedback);
pub(crate) const RECEIVE_FILE_NOTIFICATIONS: Permission = on_hub(Action::ReceiveFileNotifications);
pub(crate) const READ_EVENTS: Permission = on_hub(Action::ReadEvents);
pub(crate) const SEND_EVENTS: Permission = on_hub(Action::SendEvents);
/// A request to `$management`.
pub(crate) const MANAGEMENT: Permission = on_hub(Action::DescribeEventHubs);

/// The `action` of a cloud-to-device message in the audit log. It is the same as over HTTP.
pub(crate) const AUDITED_SEND: &str = "send command";

#[cfg(test)]
mod tests {
    use fleetline_hub::manual::{check_table, permission};

    use super::*;

    #[test]
    fn the_manual_has_all_links() {
        let device = Permission { action: Action::ConnectDevice, resource: Resource::Device("") };
        let rows = [
            ("send, receive", "/devices/{device}/{…}", device, ""),
            ("send", "/messages/devicebound", SEND_TO_DEVICES, AUDITED_SEND),
            ("receive", "/messages/servicebound/feedback", RECEIVE_FEEDBACK, ""),
            ("receive", "/messages/servicebound/filenotifications", RECEIVE_FILE_NOTIFICATIONS, ""),
            ("receive", "/messages/events", READ_EVENTS, ""),
            ("receive", "/{hub}/ConsumerGroups/{group}/Partitions/{partition}", READ_EVENTS, ""),
            ("send", "/{hub}", SEND_EVENTS, ""),
            ("send", "/{hub}/Partitions/{partition}", SEND_EVENTS, ""),
            ("request", "/$management", MANAGEMENT, ""),
        ];
        let row = |(direction, address, needed, audit): (&str, &str, Permission, &str)| {
            let scope = if needed.resource == Resource::Hub { "" } else { "the device" };
            [format!("{direction} `{address}`"), permission(needed.action, scope), audit.to_owned()]
        };
        check_table("amqp", ["Link", "Permission", "Audited as"], rows.into_iter().map(row));
    }
}
