//! Applies an app server's message to the clients of this node. It never waits for a client or for another node.

use std::collections::HashSet;

use bytes::Bytes;
use fleetline_realtime_protocol::app_server::{
    AppMessage, Payloads, Recipients, ResultId, Selection, ServiceMessage, hub_stream,
};
use fleetline_realtime_protocol::rest::RestMessage;
use fleetline_types::NodeId;
use tokio::task::coop::consume_budget;

use super::{AppServers, SERVER_LOST};
use crate::client_queue::{End, Pushed};
use crate::framed_message::Outgoing;
use crate::key::Key;
use crate::log;
use crate::member::Member;
use crate::peer_messages::relay::{Item, Kind, outcome};
use crate::registry::{Cause, JoinError, Leave};
use crate::tunnel::Route;

/// Where a message comes from.
#[derive(Clone, Copy)]
pub(super) struct Source<'a> {
    pub(super) route: Route,
    pub(super) hub: &'a str,
    /// The hub's mode at the sender. A node whose settings lag must not give an app's messages to serverless clients.
    pub(super) is_serverless: bool,
}

/// Frames a message once for each protocol that a recipient uses.
struct Framed<'a> {
    payloads: &'a [(&'a str, &'a [u8])],
    frames: Vec<Option<Outgoing>>,
}

impl<'a> Framed<'a> {
    fn new(payloads: &'a Payloads<'a>) -> Framed<'a> {
        Framed { payloads: &payloads.by_protocol, frames: vec![None; payloads.by_protocol.len()] }
    }

    fn for_client(&mut self, member: &Member) -> Option<&Outgoing> {
        let protocol = member.tunnel.as_ref()?.protocol.get()?;
        let at = self.payloads.iter().position(|(name, _)| name.eq_ignore_ascii_case(protocol))?;
        let (_, payload) = self.payloads[at];
        Some(
            self.frames[at].get_or_insert_with(|| Outgoing::verbatim(hub_stream::framing(protocol), payload)),
        )
    }
}

impl AppServers {
    /// Applies a message that another node has forwarded.
    pub(super) async fn on_frame(&self, node: NodeId, item: &Item) -> u32 {
        // The sender has decoded the same bytes.
        let Ok(message) = AppMessage::decode(&item.body) else { return outcome::NONE };
        let source = Source {
            route: self.links.route(node),
            hub: &item.hub,
            is_serverless: item.kind() == Kind::ServerlessFrame,
        };
        self.deliver(source, &message).await
    }

    pub(super) async fn deliver(&self, source: Source<'_>, message: &AppMessage<'_>) -> u32 {
        consume_budget().await;
        let bytes = match message {
            AppMessage::Data { payload, .. } => payload.len(),
            AppMessage::Send { payloads, .. } | AppMessage::Invoke { payloads, .. } => payloads.packed.len(),
            _ => 0,
        };
        self.parts.budget.charge(bytes);
        let hub = source.hub;
        match message {
            AppMessage::Data { connection, payload } => self.deliver_data(source, connection, payload),
            AppMessage::CloseConnection { connection, error } => {
                if let Some(member) = self.parts.registry.connection_of(hub, connection) {
                    // Without an error, the app's own close message is the last message.
                    member.outbox.end(error.map_or(End::Over, |error| End::Ordered(Some(error.to_owned()))));
                }
            }
            AppMessage::Send { to, payloads, .. } => self.fan_out(source, to, payloads).await,
            AppMessage::Close { to, reason, .. } => {
                self.visit(hub, to, |member| {
                    member.outbox.end(End::Ordered(reason.map(str::to_owned)));
                })
                .await;
            }
            AppMessage::Membership { connection, group, is_join, .. } => {
                return self.change_membership(hub, connection, *group, *is_join);
            }
            AppMessage::Invoke { id, payloads } => {
                return self.invoke(source, *id, payloads).unwrap_or(outcome::NONE);
            }
            AppMessage::Completion { id, protocol, payload } => {
                self.results.complete(hub, *id, protocol, payload)
            }
            AppMessage::Failure { id, error } => self.results.fail(hub, *id, error),
            _ => return outcome::NONE,
        }
        outcome::DONE
    }

    fn deliver_data(&self, source: Source<'_>, connection: &str, bytes: &[u8]) {
        let Some(member) = self.parts.registry.connection_of(source.hub, connection) else { return };
        let Some(tunnel) = &member.tunnel else { return };
        if member.route() != Some(source.route) {
            member.outbox.end(End::Retry(SERVER_LOST));
            return;
        }
        match tunnel.receive(bytes) {
            Ok(Some(messages)) => {
                self.parts.stats.on_fanned_out(source.hub, self.push(source, &member, &messages).into())
            }
            // This may have been the handshake response.
            Ok(None) => member.outbox.nudge(),
            Err(_) => {
                member.outbox.end(End::Retry("a message from the app server is too large"));
            }
        }
    }

    async fn fan_out(&self, source: Source<'_>, to: &Selection<'_>, payloads: &Payloads<'_>) {
        let mut serverless = None;
        if source.is_serverless {
            match RestMessage::packed(&Bytes::copy_from_slice(payloads.packed)) {
                Ok(message) => serverless = Some(Outgoing::new(message.invocation)),
                Err(error) => return log::server_message_dropped(source.hub, &error.to_string()),
            }
        }
        let mut framed = Framed::new(payloads);
        let mut sent = 0;
        self.visit(source.hub, to, |member| {
            if let Some(message) = framed.for_client(member).or(serverless.as_ref()) {
                sent += u64::from(self.push(source, member, message));
            }
        })
        .await;
        self.parts.stats.on_fanned_out(source.hub, sent);
    }

    fn push(&self, source: Source<'_>, member: &Member, message: &Outgoing) -> bool {
        // Earlier messages of the client's own app server may have been lost.
        if member.route().is_some_and(|route| route.node == source.route.node && route != source.route) {
            member.outbox.end(End::Retry(SERVER_LOST));
        }
        let pushed = member.outbox.push(std::slice::from_ref(message));
        if pushed == Pushed::Overflowed {
            self.parts.stats.on_slow(member);
        }
        pushed == Pushed::Taken
    }

    /// Visits the selected clients. As in ASP.NET Core, a client in two of the groups is visited twice.
    async fn visit(&self, hub: &str, to: &Selection<'_>, mut visit: impl FnMut(&Member)) {
        let registry = &self.parts.registry;
        let keys: Vec<Key> = match &to.recipients {
            Recipients::All => vec![Key::hub(hub)],
            Recipients::Users(users) => users.iter().map(|user| Key::user(hub, user)).collect(),
            Recipients::Groups(groups) => groups.iter().map(|group| Key::group(hub, group)).collect(),
            Recipients::Connections(ids) => {
                return ids
                    .iter()
                    .filter_map(|id| registry.connection_of(hub, id))
                    .for_each(|member| visit(&member));
            }
        };
        let excluded: HashSet<&str> = to.excluded.iter().copied().collect();
        let excluded_users: HashSet<&str> = to.excluded_users.iter().copied().collect();
        for key in keys {
            let Some(members) = registry.members(&key) else { continue };
            members
                .visit_all(|member| {
                    let user = member.client.user.as_deref();
                    if !excluded.contains(member.id.as_str())
                        && !user.is_some_and(|user| excluded_users.contains(user))
                    {
                        visit(member);
                    }
                })
                .await;
        }
    }

    /// App servers' messages reach every node, so this doesn't wait until the group's directory knows the member.
    fn change_membership(&self, hub: &str, connection: &str, group: Option<&str>, is_join: bool) -> u32 {
        let (registry, presence) = (&self.parts.registry, &self.parts.presence);
        let Some(member) = registry.connection_of(hub, connection) else { return outcome::NONE };
        match group.map(|group| Key::group(hub, group)) {
            Some(key) if is_join => match presence.join(&member, &key, Cause::Own) {
                Ok(()) => {}
                Err(JoinError::Gone) => return outcome::NONE,
                Err(JoinError::TooMany) => return outcome::FULL,
            },
            Some(key) => presence.take_out(&member, &key, Leave::All),
            None => {
                registry.groups_of(&member).iter().for_each(|key| presence.take_out(&member, key, Leave::All))
            }
        }
        outcome::DONE
    }

    fn invoke(&self, source: Source<'_>, id: ResultId<'_>, payloads: &Payloads<'_>) -> Option<u32> {
        let member = self.parts.registry.connection_of(source.hub, id.connection)?;
        let route = member.route()?;
        let mut framed = Framed::new(payloads);
        let message = framed.for_client(&member)?;
        let mut callers = member.tunnel.as_ref()?.callers.lock();
        if !callers.contains(&source.route.node) {
            callers.push(source.route.node);
        }
        drop(callers);
        // The client's app server must know the invocation before the result arrives, which takes the same link.
        let body = ServiceMessage::Invoke { id, payloads: &payloads.by_protocol }.encode().into();
        self.tell(
            route.node,
            Item { server: id.server.to_owned(), body, ..Item::about(Kind::Announce, id.connection) },
        );
        self.push(source, &member, message).then_some(outcome::DONE)
    }
}
