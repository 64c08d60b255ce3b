//! A publisher's command: send a message to, or close, all members of a key or one connection.
//!
//! Commands are created by `service.rs` and `bridge.rs`, routed by `publish.rs`, and executed by `fanout.rs`.

use std::sync::Arc;

use crate::framed_message::Outgoing;
use crate::key::{Destination, Key};

/// The weight of a command without its message.
const COMMAND_BYTES: usize = 128;

/// The recipients of a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Target {
    /// All members of a key.
    Key(Key),
    /// One connection.
    Connection { hub: Arc<str>, id: Arc<str> },
}

impl Target {
    pub(crate) fn hub(&self) -> &str {
        match self {
            Target::Key(key) => key.hub_name(),
            Target::Connection { hub, .. } => hub,
        }
    }
}

/// The action on the target.
#[derive(Clone, Debug)]
pub(crate) enum Action {
    /// Send a message.
    Send(Outgoing),
    /// End the connections.
    Close(Option<String>),
}

/// One action for one target.
#[derive(Clone, Debug)]
pub(crate) struct Command {
    pub(crate) target: Target,
    /// Ids of connections that are left out.
    pub(crate) excluded: Arc<[String]>,
    pub(crate) action: Action,
}

impl Command {
    /// A command of an external caller, who may write the hub's name in any case.
    pub(crate) fn new(hub: &str, to: &Destination, action: Action) -> Command {
        let hub = hub.to_lowercase();
        let (target, excluded) = match to {
            Destination::All { excluded } => (Target::Key(Key::hub(&hub)), &excluded[..]),
            Destination::User(user) => (Target::Key(Key::user(&hub, user)), &[][..]),
            Destination::Group { name, excluded } => (Target::Key(Key::group(&hub, name)), &excluded[..]),
            Destination::Connection(id) => {
                (Target::Connection { hub: hub.into(), id: id.as_str().into() }, &[][..])
            }
        };
        Command { target, excluded: excluded.into(), action }
    }

    /// Its size for the purpose of limits.
    pub(crate) fn weight(&self) -> usize {
        let excluded: usize = self.excluded.iter().map(|id| id.len() + 24).sum();
        let action = match &self.action {
            Action::Send(message) => message.weight(),
            Action::Close(reason) => reason.as_ref().map_or(0, String::len),
        };
        COMMAND_BYTES + excluded + action
    }
}
