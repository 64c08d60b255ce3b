//! Executes the messages of one server connection: sends each to the nodes that it concerns, and acknowledges it.
//!
//! Messages are passed on in order. Waiting for their outcome happens in a limited number of tasks, so that a slow node
//! doesn't hold up the connection's other clients.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use fleetline_realtime_protocol::DecodeError;
use fleetline_realtime_protocol::app_server::{
    AckStatus, AppMessage, Check, Recipients, ResultId, ServiceMessage,
};
use fleetline_realtime_protocol::limits::LISTED_MAX;
use fleetline_realtime_protocol::names::{NameError, check_connection, check_group, check_user};
use fleetline_types::NodeId;
use futures::future::{Either, join_all, ready};
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use tokio::task::JoinSet;

use super::delivery::Source;
use super::server_connection::ServerConnection;
use super::{AppServers, Asked, CLIENT_LOST};
use crate::group_listing::Position;
use crate::groups::{GroupAction, GroupError, unavailable};
use crate::key::Key;
use crate::limits::SERVER_REQUESTS_MAX;
use crate::log;
use crate::peer_messages::relay::{Item, Kind, outcome};

/// The requests of a server connection. Dropping it cancels those that wait.
pub(super) struct Requests {
    app: Arc<AppServers>,
    server: Arc<ServerConnection>,
    waiting: JoinSet<()>,
}

impl Requests {
    pub(super) fn new(app: Arc<AppServers>, server: Arc<ServerConnection>) -> Requests {
        Requests { app, server, waiting: JoinSet::new() }
    }

    pub(super) async fn execute(&mut self, frame: &Bytes) -> Result<(), DecodeError> {
        let message = AppMessage::decode(frame)?;
        while self.waiting.try_join_next().is_some() {}
        if self.waiting.len() >= SERVER_REQUESTS_MAX {
            self.waiting.join_next().await;
        }
        match &message {
            AppMessage::Ping(pairs) => self.on_ping(pairs),
            AppMessage::Data { connection, .. } | AppMessage::CloseConnection { connection, .. } => {
                // The app's last messages for a client can arrive after the client has gone.
                if let Some(client) = self.app.pool.client(connection)
                    && client.server.hub() == self.server.hub()
                {
                    if matches!(message, AppMessage::CloseConnection { .. }) {
                        self.app.pool.release(client.route.node, connection);
                    }
                    self.tell(&[client.route.node], frame, &message).await;
                }
            }
            AppMessage::Send { has_filter: true, .. } => {
                refuse(&self.server, None, "filters are not supported")
            }
            AppMessage::Send { to, .. } => {
                self.app.parts.stats.on_published();
                let nodes = match &to.recipients {
                    Recipients::Connections(ids) if ids.len() == 1 => self.nodes_for(ids[0]),
                    _ => self.app.parts.peers.alive(),
                };
                self.tell(&nodes, frame, &message).await;
            }
            AppMessage::Completion { .. } | AppMessage::Failure { .. } => {
                self.tell(&self.app.parts.peers.alive(), frame, &message).await;
            }
            AppMessage::Membership { connection, group, is_join, ack } => {
                match check_change(*group, *is_join) {
                    Ok(()) => {
                        let asked = self.ask(self.nodes_for(connection), frame, &message).await;
                        self.acknowledge(*ack, async move { Ok(find_client(asked).await?.is_some()) });
                    }
                    Err(error) => refuse(&self.server, *ack, &error.to_string()),
                }
            }
            AppMessage::UserMembership { user, group, is_join, ttl_secs, ack } => {
                match user_action(user, *group, *is_join, *ttl_secs) {
                    // This waits, because later messages for the group must find the user's connections.
                    Ok(action) => {
                        let changed = self.app.parts.groups.change(self.server.hub(), action).await;
                        answer(&self.server, *ack, changed.map(|_| true));
                    }
                    Err(error) => refuse(&self.server, *ack, &error.to_string()),
                }
            }
            AppMessage::Close { ack, .. } => {
                let asked = self.ask(self.app.parts.peers.alive(), frame, &message).await;
                let outcomes = join_all(asked.into_iter().map(|(_, asked)| asked));
                self.acknowledge(Some(*ack), async move {
                    if outcomes.await.iter().all(Result::is_ok) {
                        Ok(true)
                    } else {
                        Err(unavailable(CLIENT_LOST))
                    }
                });
            }
            AppMessage::Invoke { id, .. } => self.invoke(*id, frame, &message).await,
            AppMessage::Check { check, ack } => self.check(*check, *ack),
            AppMessage::ListGroup { group, ack, limit, continuation } => {
                self.list(group, *ack, *limit, *continuation)
            }
            AppMessage::AccessKeyRequest => {
                let error = "Microsoft Entra ID is not supported: use an access key";
                self.server.send(&ServiceMessage::AccessKeyRefused { kind: "NotSupported", error });
            }
            AppMessage::ClaimsRequest { ack } => {
                refuse(&self.server, Some(*ack), "refreshing claims is not supported")
            }
            _ => {}
        }
        Ok(())
    }

    /// The nodes that may have a client.
    fn nodes_for(&self, connection: &str) -> Vec<NodeId> {
        self.app
            .pool
            .client(connection)
            .map_or_else(|| self.app.parts.peers.alive(), |client| vec![client.route.node])
    }

    fn source(&self) -> Source<'_> {
        let hub = self.server.hub();
        let is_serverless = self.server.is_weak && !self.app.parts.settings.now().is_default_mode(hub);
        Source { route: self.app.links.route(self.app.parts.peers.me), hub, is_serverless }
    }

    async fn tell(&self, nodes: &[NodeId], frame: &Bytes, message: &AppMessage<'_>) {
        let source = self.source();
        for &node in nodes {
            if node != source.route.node {
                self.app.links.room(node).await;
                self.app.tell(node, forwarded(source, frame));
            }
        }
        if nodes.contains(&source.route.node) {
            self.app.deliver(source, message).await;
        }
    }

    async fn ask(&self, nodes: Vec<NodeId>, frame: &Bytes, message: &AppMessage<'_>) -> Vec<(NodeId, Asked)> {
        let source = self.source();
        let mut asked = Vec::with_capacity(nodes.len());
        for node in nodes {
            let outcome = if node == source.route.node {
                Either::Left(ready(Ok(self.app.deliver(source, message).await)))
            } else {
                self.app.links.room(node).await;
                self.app.ask(node, forwarded(source, frame))
            };
            asked.push((node, outcome));
        }
        asked
    }

    fn acknowledge(
        &mut self,
        ack: Option<i64>,
        found: impl Future<Output = Result<bool, GroupError>> + Send + 'static,
    ) {
        let server = self.server.clone();
        self.waiting.spawn(async move { answer(&server, ack, found.await) });
    }

    fn on_ping(&mut self, pairs: &[(&str, &str)]) {
        let value = |wanted: &str| pairs.iter().find(|(key, _)| *key == wanted).map(|(_, value)| *value);
        let (app, server) = (self.app.clone(), self.server.clone());
        if let Some(mode) = value("shutdown") {
            app.pool.drain(&server);
            // The app asks for its clients to be migrated. They get another app server by reconnecting.
            if mode == "fin:1" {
                for (connection, route) in app.pool.clients(|client| Arc::ptr_eq(&client.server, &server)) {
                    app.tell(route.node, Item::about(Kind::ServerGone, &connection));
                }
            }
            server.send(&ServiceMessage::Ping(&["shutdown", "finack"]));
        } else if value("status").is_some() {
            self.waiting.spawn(async move {
                let has_clients = app.parts.lookup.has_members(&Key::hub(server.hub())).await.unwrap_or(true);
                server.send(&ServiceMessage::Ping(&["status", if has_clients { "1" } else { "0" }]));
            });
        }
    }

    async fn invoke(&mut self, id: ResultId<'_>, frame: &Bytes, message: &AppMessage<'_>) {
        let (app, server) = (self.app.clone(), self.server.clone());
        if let Err(error) = app.results.begin(&server, id) {
            return server.send(&ServiceMessage::Failure { id, error });
        }
        let asked = self.ask(self.nodes_for(id.connection), frame, message).await;
        let (invocation, connection) = (id.invocation.to_owned(), id.connection.to_owned());
        self.waiting.spawn(async move {
            let id = ResultId {
                invocation: &invocation,
                connection: &connection,
                server: &server.identity.server,
            };
            match find_client(asked).await {
                Ok(Some(node)) => app.results.locate(id, app.links.route(node)),
                Ok(None) => app.results.fail(server.hub(), id, "the connection does not exist"),
                Err(_) => app.results.fail(server.hub(), id, CLIENT_LOST),
            }
        });
    }

    fn check(&mut self, check: Check<'_>, ack: i64) {
        let (app, hub) = (self.app.clone(), self.server.hub().to_owned());
        let ack = Some(ack);
        let key = match check {
            Check::User(user) if check_user(user).is_ok() => Key::user(&hub, user),
            Check::Group(group) if check_group(group).is_ok() => Key::group(&hub, group),
            Check::Connection(id) if check_connection(id).is_ok() => {
                let id = id.to_owned();
                return self.acknowledge(ack, async move {
                    Ok(app.parts.lookup.node_of(&hub, &id).await.map_err(unavailable)?.is_some())
                });
            }
            Check::UserInGroup(user, group) if check_user(user).and(check_group(group)).is_ok() => {
                let (user, group) = (user.to_owned(), group.to_owned());
                return self
                    .acknowledge(ack, async move { app.parts.groups.has_user(&hub, &user, &group).await });
            }
            _ => return answer(&self.server, ack, Ok(false)),
        };
        self.acknowledge(ack, async move { app.parts.lookup.has_members(&key).await.map_err(unavailable) });
    }

    fn list(&mut self, group: &str, ack: i64, limit: Option<i64>, continuation: Option<&str>) {
        let (app, server) = (self.app.clone(), self.server.clone());
        if let Err(error) = check_group(group) {
            return refuse(&server, Some(ack), &error.to_string());
        }
        let Some(from) = continuation.map_or(Some(Position::default()), Position::parse) else {
            return refuse(&server, Some(ack), "the continuation token is invalid");
        };
        let limit =
            limit.and_then(|limit| usize::try_from(limit).ok()).unwrap_or(LISTED_MAX).clamp(1, LISTED_MAX);
        let group = group.to_owned();
        self.waiting.spawn(async move {
            match app.parts.listing.page(server.hub(), &group, from, limit).await {
                Ok((listed, next)) => {
                    let members: Vec<_> =
                        listed.iter().map(|one| (one.connection.as_str(), one.user.as_deref())).collect();
                    let next = next.map(|next| next.to_string());
                    server.send(&ServiceMessage::GroupPage {
                        ack,
                        members: &members,
                        continuation: next.as_deref(),
                    });
                }
                Err(error) => answer(&server, Some(ack), Err(unavailable(error))),
            }
        });
    }
}

fn forwarded(source: Source<'_>, frame: &Bytes) -> Item {
    let kind = if source.is_serverless { Kind::ServerlessFrame } else { Kind::Frame };
    Item { body: frame.clone(), ..Item::of_hub(kind, source.hub) }
}

/// The node that has the client. Once that node has answered, the others aren't waited for.
async fn find_client(asked: Vec<(NodeId, Asked)>) -> Result<Option<NodeId>, GroupError> {
    let mut answers = FuturesUnordered::new();
    for (node, asked) in asked {
        answers.push(asked.map(move |answer| (node, answer)));
    }
    let mut otherwise = Ok(None);
    while let Some((node, answer)) = answers.next().await {
        match answer {
            Ok(outcome::DONE) => return Ok(Some(node)),
            Ok(outcome::FULL) => return Err(GroupError::TooMany),
            Ok(_) => {}
            Err(_) => otherwise = Err(unavailable(CLIENT_LOST)),
        }
    }
    otherwise
}

/// Only leaving may omit the group.
fn check_change(group: Option<&str>, is_join: bool) -> Result<(), NameError> {
    if group.is_none() && !is_join { Ok(()) } else { check_group(group.unwrap_or_default()) }
}

fn user_action(
    user: &str,
    group: Option<&str>,
    is_join: bool,
    ttl_secs: Option<u64>,
) -> Result<GroupAction, NameError> {
    check_user(user)?;
    check_change(group, is_join)?;
    let user = user.to_owned();
    Ok(match group.map(str::to_owned) {
        Some(group) if is_join => {
            GroupAction::AddUser { user, group, ttl: ttl_secs.map(Duration::from_secs) }
        }
        Some(group) => GroupAction::RemoveUser { user, group },
        None => GroupAction::RemoveUserFromAll { user },
    })
}

fn answer(server: &ServerConnection, ack: Option<i64>, found: Result<bool, GroupError>) {
    match found {
        Ok(true) => reply(server, ack, AckStatus::Ok, ""),
        Ok(false) => reply(server, ack, AckStatus::NotFound, ""),
        Err(GroupError::Unavailable(reason)) => reply(server, ack, AckStatus::Timeout, &reason),
        Err(error) => refuse(server, ack, &error.to_string()),
    }
}

fn refuse(server: &ServerConnection, ack: Option<i64>, reason: &str) {
    reply(server, ack, AckStatus::Error, reason);
}

fn reply(server: &ServerConnection, ack: Option<i64>, status: AckStatus, message: &str) {
    // The SDK reports every failure as a timeout, so only the log has the reason.
    if !message.is_empty() {
        log::server_message_dropped(server.hub(), message);
    }
    if let Some(ack) = ack {
        server.send(&ServiceMessage::Ack { ack, status, message });
    }
}
