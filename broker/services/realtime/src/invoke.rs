//! Invokes a method of one client and waits for its result, from any node.
//!
//! The node that has the connection sends the invocation and waits. An invocation that was sent may have run, so it is
//! never repeated.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use fleetline_hub::stream::HubError;
use fleetline_realtime_protocol::{Arguments, Encoded, Invocation, Message, Outcome};
use fleetline_types::NodeId;
use thiserror::Error;

use crate::client_queue::Pushed;
use crate::framed_message::Outgoing;
use crate::lookup::Lookup;
use crate::member::Member;
use crate::peer_messages::{Answer, Ask, ClientReply, Invoke};
use crate::peers::Peers;
use crate::pending_invocations::NotAsked;
use crate::registry::Registry;
use crate::stats::Stats;

/// Why there is no result.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum InvokeError {
    /// No such connection, or it ended before it answered.
    #[error("the connection does not exist")]
    Gone,
    /// The client's method failed or doesn't exist, with the client's error message.
    #[error("{0}")]
    Client(String),
    /// The arguments can't be sent.
    #[error("{0}")]
    Arguments(String),
    /// The client didn't answer in time, and may have run the method.
    #[error("the client did not answer in time")]
    Late,
    /// Too many calls wait for this client.
    #[error("too many calls wait for this client")]
    Busy,
    /// The client's node doesn't answer.
    #[error("the client can't be reached now: {0}")]
    Unavailable(String),
}

/// Calls clients, here and on other nodes.
pub(crate) struct Invoker {
    pub(crate) peers: Peers,
    pub(crate) registry: Arc<Registry>,
    pub(crate) lookup: Arc<Lookup>,
    pub(crate) stats: Arc<Stats>,
    /// How long a client may take.
    pub(crate) wait: Duration,
}

impl Invoker {
    /// Calls a method of one client and waits for what it answers: a JSON text, or none when the method has no
    /// result. `arguments` is a JSON array.
    pub(crate) async fn invoke(
        &self,
        hub: &str,
        connection: &str,
        target: &str,
        arguments: Bytes,
    ) -> Result<Option<Bytes>, InvokeError> {
        let ask = Invoke {
            hub: hub.to_lowercase(),
            connection: connection.to_owned(),
            target: target.to_owned(),
            arguments,
        };
        if let Some(member) = self.registry.connection_of(&ask.hub, &ask.connection) {
            return self.invoke_here(&member, &ask).await;
        }
        match self.lookup.node_of(&ask.hub, &ask.connection).await {
            Ok(Some(node)) => self.invoke_at(node, ask).await,
            Ok(None) => Err(InvokeError::Gone),
            Err(error) => Err(InvokeError::Unavailable(error.to_string())),
        }
    }

    async fn invoke_at(&self, node: NodeId, ask: Invoke) -> Result<Option<Bytes>, InvokeError> {
        let limit = self.wait.saturating_add(self.peers.call_wait);
        match self.peers.call_within(node, Ask::Invoke(ask), limit).await {
            Ok(answer) => from_wire(answer),
            Err(HubError::Unknown(_)) => Err(InvokeError::Late),
            Err(error) => Err(InvokeError::Unavailable(error.to_string())),
        }
    }

    /// Answers another node.
    pub(crate) async fn on_invoke(&self, ask: Invoke) -> Answer {
        let answered = match self.registry.connection_of(&ask.hub, &ask.connection) {
            Some(member) => self.invoke_here(&member, &ask).await,
            None => Err(InvokeError::Gone),
        };
        to_wire(answered)
    }

    async fn invoke_here(&self, member: &Arc<Member>, ask: &Invoke) -> Result<Option<Bytes>, InvokeError> {
        if member.tunnel.is_some() {
            let text = "in default mode, only an app server can ask a client for a result";
            return Err(InvokeError::Arguments(text.to_owned()));
        }
        let mut waiting = member.asked.begin().map_err(|error| match error {
            NotAsked::Over => InvokeError::Gone,
            NotAsked::TooMany => InvokeError::Busy,
        })?;
        let bad = |error: fleetline_realtime_protocol::ValueError| InvokeError::Arguments(error.to_string());
        let arguments = Arguments::json(ask.arguments.clone()).map_err(bad)?;
        let call = Invocation {
            invocation_id: Some(waiting.id()),
            ..Invocation::new(ask.target.as_str(), arguments)
        };
        let message = Outgoing::new(Encoded::message(Message::Invocation(call)).map_err(bad)?);
        match member.outbox.push(&[message]) {
            Pushed::Taken => self.stats.on_fanned_out(member.hub.as_str(), 1),
            Pushed::Overflowed => {
                self.stats.on_slow(member);
                return Err(InvokeError::Gone);
            }
            Pushed::Ended => return Err(InvokeError::Gone),
        }
        match tokio::time::timeout(self.wait, waiting.answer()).await {
            Ok(Some(Outcome::Result(value))) => {
                value.to_json().map(Some).map_err(|error| InvokeError::Client(error.to_string()))
            }
            Ok(Some(Outcome::Void)) => Ok(None),
            Ok(Some(Outcome::Error(error))) => Err(InvokeError::Client(error)),
            Ok(None) => Err(InvokeError::Gone),
            Err(_) => Err(InvokeError::Late),
        }
    }
}

fn to_wire(answered: Result<Option<Bytes>, InvokeError>) -> Answer {
    let (status, body) = match answered {
        Ok(Some(result)) => (ClientReply::RESULT, result),
        Ok(None) => (ClientReply::NO_RESULT, Bytes::new()),
        Err(error @ (InvokeError::Gone | InvokeError::Unavailable(_))) => (ClientReply::GONE, text(&error)),
        Err(error @ InvokeError::Client(_)) => (ClientReply::CLIENT_FAILED, text(&error)),
        Err(error @ InvokeError::Arguments(_)) => (ClientReply::BAD_ARGUMENTS, text(&error)),
        Err(error @ InvokeError::Late) => (ClientReply::LATE, text(&error)),
        Err(error @ InvokeError::Busy) => (ClientReply::BUSY, text(&error)),
    };
    Answer { reply: Some(ClientReply { status, body }), ..Answer::done() }
}

fn text(error: &InvokeError) -> Bytes {
    error.to_string().into()
}

fn from_wire(answer: Answer) -> Result<Option<Bytes>, InvokeError> {
    let ClientReply { status, body } = answer.reply.unwrap_or_default();
    let text = || String::from_utf8_lossy(&body).into_owned();
    match status {
        ClientReply::RESULT => Ok(Some(body)),
        ClientReply::NO_RESULT => Ok(None),
        ClientReply::GONE => Err(InvokeError::Gone),
        ClientReply::CLIENT_FAILED => Err(InvokeError::Client(text())),
        ClientReply::BAD_ARGUMENTS => Err(InvokeError::Arguments(text())),
        ClientReply::BUSY => Err(InvokeError::Busy),
        // The text is of a later release, and the call may have been done.
        _ => Err(InvokeError::Late),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn answers_survive_the_way() {
        for answered in [
            Ok(Some(Bytes::from_static(b"[1]"))),
            Ok(None),
            Err(InvokeError::Gone),
            Err(InvokeError::Client("no".to_owned())),
            Err(InvokeError::Arguments("no".to_owned())),
            Err(InvokeError::Late),
            Err(InvokeError::Busy),
        ] {
            assert_eq!(from_wire(to_wire(answered.clone())), answered);
        }
    }
}
