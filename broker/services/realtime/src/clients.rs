//! Handles clients' requests to open, poll, post to and close connections, on the node that owns the connection.
//!
//! ```text
//!   http/transports.rs  ──► Clients ──► here: start, or the mailbox of the connection ──► its task (connection.rs)
//!                              └──────► elsewhere: the owner's Clients, by forwarding.rs and peer_handler.rs
//! ```
//!
//! The caller has checked the client's token. Invariant: an ID has one connection, on one node. A request that would
//! start a second connection is rejected.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use fleetline_hub::devices::hub::DeviceHub;
use fleetline_hub::stream::HubError;
use fleetline_realtime_protocol::connection_id::{ConnectionId, RANDOM_BYTES};
use fleetline_realtime_protocol::long_polling::PollOptions;
use fleetline_realtime_protocol::names::HubName;
use fleetline_realtime_protocol::negotiate::Transport;
use fleetline_realtime_protocol::session::{Options as SessionOptions, StatefulReconnect};
use fleetline_realtime_protocol::transport::{self, Connection, Refusal, Wish};
use fleetline_types::NodeId;
use futures::future::BoxFuture;
use tokio::sync::{mpsc, oneshot};

use crate::app_servers::MODE_CHANGED;
use crate::client_queue::End;
use crate::clock::TokenExpiry;
use crate::connection::long_polling::LongPollingTask;
use crate::connection::websocket::SocketTask;
use crate::connection::{Core, Shared, Start};
use crate::console_hub::{CONSOLE_HUB, accepted_versions};
use crate::limits::RealtimeLimits;
use crate::lookup::Lookup;
use crate::mailbox::{Get, NotTaken, PollAnswer, Post, Socket};
use crate::member::{ClientInfo, Member};
use crate::peer_messages::{Answer, Ask, ClientReply, ClientRequest};
use crate::peers::Peers;
use crate::registry::{InsertError, Registry};
use crate::revocation::Admission;
use crate::settings::Live;

mod forwarding;

/// The server-sent events in flight to one reader. Further events wait in the outbox, which has a byte limit.
const EVENTS_AHEAD: usize = 4;
/// How much longer than the poll itself a forwarded poll may take.
const POLL_SLACK: Duration = Duration::from_secs(10);
/// Room in a POST beside the largest message, for its framing and for small messages that a client sends with it.
const POST_SLACK_BYTES: usize = 16 << 10;

/// A client's request. The node that received it has checked its token.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ClientCall {
    pub(crate) connection: String,
    pub(crate) hub: String,
    pub(crate) client: ClientInfo,
    pub(crate) admission: Admission,
    pub(crate) handshake_timeout_ms: Option<u64>,
    /// How long it may take to its next poll.
    pub(crate) poll_grace_ms: Option<u64>,
    /// When the connection has to end (Unix seconds).
    pub(crate) close_at_secs: Option<u64>,
}

/// The operation that a client requests.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Verb {
    /// Receive messages.
    Poll(PollKind),
    /// Send messages.
    Post {
        /// Messages.
        body: Bytes,
        /// How long the connection may take to accept them; `None` means as long as the caller waits.
        wait: Option<Duration>,
    },
    /// Close the connection.
    Delete,
}

/// The purpose of a poll.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PollKind {
    /// Long polling.
    Long,
    /// The first poll on behalf of server-sent events that another node writes.
    FirstEvents,
    /// A later poll of that kind.
    NextEvents,
}

/// Status and body of an answer.
pub(crate) type StatusBody = (u16, Bytes);

pub(crate) fn refusal(refusal: Refusal) -> StatusBody {
    (refusal.status, Bytes::from_static(refusal.text.as_bytes()))
}

/// A socket that is being upgraded; `None` if the client doesn't complete the upgrade.
pub(crate) type Coming = BoxFuture<'static, Option<Socket>>;

/// The client connections of this node, and the forwarding to connections of other nodes.
pub(crate) struct Clients {
    pub(crate) shared: Arc<Shared>,
    pub(crate) peers: Peers,
    pub(crate) registry: Arc<Registry>,
    pub(crate) lookup: Arc<Lookup>,
    pub(crate) devices: Arc<dyn DeviceHub>,
    /// The default options, which a client's token may override.
    pub(crate) session: SessionOptions,
    pub(crate) limits: RealtimeLimits,
}

impl Clients {
    /// A fresh id for a connection of this node.
    pub(crate) fn mint(&self) -> ConnectionId {
        let mut random = [0; RANDOM_BYTES];
        self.devices.random(&mut random);
        ConnectionId::mint(self.peers.me, random)
    }

    /// Bytes of a POST at most.
    pub(crate) fn post_bytes_max(&self) -> usize {
        self.limits.post_bytes_max.max(self.message_bytes_max() + POST_SLACK_BYTES)
    }

    fn message_bytes_max(&self) -> usize {
        self.shared.settings.now().message_bytes_max.unwrap_or(self.session.limits.message_bytes_max)
    }

    /// Whether an id names this node.
    pub(crate) fn owns(&self, id: &ConnectionId) -> bool {
        id.node() == self.peers.me
    }

    /// The state of the connection that a valid connection token names.
    fn known(&self, id: &str) -> Connection {
        match self.registry.connection(id) {
            Some(member) => Connection::On {
                transport: member.transport,
                is_active: true,
                is_resumable: member.is_resumable(),
            },
            None if self.lookup.is_used_up(id) => Connection::Unknown,
            None => Connection::Negotiated,
        }
    }

    /// Answers a request, or forwards it to the node that owns the connection.
    pub(crate) async fn ask(&self, node: NodeId, call: &ClientCall, verb: Verb) -> StatusBody {
        let is_here = node == self.peers.me || self.registry.connection(&call.connection).is_some();
        if is_here { self.answer(call.clone(), verb).await } else { self.forward(node, call, verb).await }
    }

    /// Answers a client's request as the owner of its connection.
    async fn answer(&self, call: ClientCall, verb: Verb) -> StatusBody {
        let is_long_poll = matches!(verb, Verb::Poll(PollKind::Long));
        let answer = self.answer_of_connection(&call, verb).await;
        if is_long_poll && answer.0 == 404 && self.lookup.closed().take_last_poll(&call.connection) {
            return (204, Bytes::new());
        }
        answer
    }

    async fn answer_of_connection(&self, call: &ClientCall, verb: Verb) -> StatusBody {
        let transport = match &verb {
            Verb::Poll(PollKind::FirstEvents | PollKind::NextEvents) => Transport::ServerSentEvents,
            _ => Transport::LongPolling,
        };
        let wish = match &verb {
            Verb::Poll(_) => Wish::Connect(transport),
            Verb::Post { .. } => Wish::Send,
            Verb::Delete => Wish::Delete,
        };
        let known = self.known(&call.connection);
        // Server-sent events that another node writes arrive here as consecutive polls.
        let is_next = matches!(verb, Verb::Poll(PollKind::NextEvents))
            && matches!(known, Connection::On { transport: Transport::ServerSentEvents, .. });
        if let (false, Err(refused)) = (is_next, transport::check(wish, known, &Transport::ALL)) {
            return refusal(refused);
        }
        let member = match self.registry.connection(&call.connection) {
            Some(member) if is_of(&member, call) => member,
            Some(_) => return (403, Bytes::from_static(b"the connection belongs to another client")),
            None => match self.open_parked(call, transport) {
                Ok(member) => member,
                Err(answer) => return answer,
            },
        };
        match verb {
            Verb::Poll(_) => {
                set_admission(&member, &call.admission, &self.shared.settings);
                poll(&member).await
            }
            Verb::Post { body, wait } => post(&member, body, wait).await,
            Verb::Delete => delete(&member).await,
        }
    }

    /// Makes a connection over long polling or server-sent events.
    fn open_parked(&self, call: &ClientCall, transport: Transport) -> Result<Arc<Member>, StatusBody> {
        let (member, start) = self.start(call, transport, StatefulReconnect::Off)?;
        let mut options = PollOptions::default();
        if let Some(grace) = call.poll_grace_ms {
            options.grace_ms = grace;
        }
        tokio::spawn(Box::new(LongPollingTask::new(Core::new(start), options)).run());
        Ok(member)
    }

    /// Registers a connection under its ID. The caller starts its task.
    fn start(
        &self,
        call: &ClientCall,
        transport: Transport,
        reconnect: StatefulReconnect,
    ) -> Result<(Arc<Member>, Start), StatusBody> {
        let bad = |_| refusal(transport::UNKNOWN_ID);
        let id = ConnectionId::parse(&call.connection).map_err(bad)?;
        let hub = HubName::parse(&call.hub).map_err(|error| (400, error.to_string().into()))?;
        let limits = &self.limits;
        let member = Arc::new(Member::new(id, hub, call.client.clone(), transport, limits));
        match self.registry.insert(member.clone(), limits.connections_max) {
            Ok(()) => {}
            Err(InsertError::Taken) => return Err((409, Bytes::new())),
            Err(InsertError::Full) => return Err((503, Bytes::from_static(b"too many connections"))),
        }
        // Checked after the insertion, so that a concurrent change of the mode either is seen here or finds the member.
        if member.tunnel.is_none() && self.shared.settings.now().is_default_mode(&call.hub) {
            self.registry.remove(&member);
            return Err((503, MODE_CHANGED.into()));
        }
        set_admission(&member, &call.admission, &self.shared.settings);
        let mut options = self.session;
        options.limits.message_bytes_max = self.message_bytes_max();
        if let Some(wait) = call.handshake_timeout_ms {
            options.handshake_timeout_ms = wait;
        }
        let versions = (call.hub == CONSOLE_HUB).then(|| accepted_versions(&call.client.claims));
        let expiry =
            call.close_at_secs.map(|secs| Box::new(TokenExpiry::new(self.devices.clone(), secs, versions)));
        let shared = self.shared.clone();
        Ok((member.clone(), Start { shared, member, options, transport, reconnect, expiry }))
    }

    /// Opens a connection over server-sent events, and returns the stream of events.
    pub(crate) fn open_events(&self, call: &ClientCall) -> Result<mpsc::Receiver<Bytes>, StatusBody> {
        let known = self.known(&call.connection);
        let wish = Wish::Connect(Transport::ServerSentEvents);
        transport::check(wish, known, &Transport::ALL).map_err(refusal)?;
        if known != Connection::Negotiated {
            return Err(refusal(transport::UNKNOWN_ID));
        }
        let member = self.open_parked(call, Transport::ServerSentEvents)?;
        let (writer, reader) = mpsc::channel(EVENTS_AHEAD);
        member.mailbox.get(Get::Events(writer)).map_err(|_| refusal(transport::UNKNOWN_ID))?;
        member.outbox.nudge();
        Ok(reader)
    }

    /// Opens or resumes a connection on a WebSocket. This node owns it from now on, even if its ID names another node.
    pub(crate) async fn open_socket(
        &self,
        id: &ConnectionId,
        call: &ClientCall,
        socket: Coming,
        reconnect: StatefulReconnect,
    ) -> Result<(), StatusBody> {
        let wish = Wish::Connect(Transport::WebSockets);
        transport::check(wish, self.known(id.as_str()), &Transport::ALL).map_err(refusal)?;
        if let Some(member) = self.registry.connection(id.as_str()) {
            if !is_of(&member, call) {
                return Err((403, Bytes::new()));
            }
            let (admission, settings) = (call.admission.clone(), self.shared.settings.clone());
            tokio::spawn(async move {
                if let Some(socket) = socket.await
                    && member.mailbox.socket(socket).is_ok()
                {
                    set_admission(&member, &admission, &settings);
                    member.outbox.nudge();
                }
            });
            return Ok(());
        }
        if !self.lookup.adopt(id).await {
            return Err(refusal(transport::UNKNOWN_ID));
        }
        match self.start(call, Transport::WebSockets, reconnect) {
            Ok((_, start)) => {
                tokio::spawn(run_socket(start, socket));
                Ok(())
            }
            Err(answer) => {
                // The connection isn't here after all, unless another request for the same ID was faster.
                if self.registry.connection(id.as_str()).is_none() {
                    self.lookup.disown(id).await;
                }
                Err(answer)
            }
        }
    }

    /// Ends the connections that the current settings have revoked.
    pub(crate) async fn end_revoked(&self) {
        for member in self.registry.all() {
            end_if_revoked(&member, &self.shared.settings);
            tokio::task::coop::consume_budget().await;
        }
    }

    /// Has the node that owns a connection answer a client's request.
    async fn forward(&self, node: NodeId, call: &ClientCall, verb: Verb) -> StatusBody {
        let limit = match &verb {
            Verb::Poll(_) => {
                Duration::from_millis(PollOptions::default().timeout_ms).saturating_add(POLL_SLACK)
            }
            // The owner's timeout is shorter than this call's, so its answer states the real outcome.
            Verb::Post { .. } | Verb::Delete => self.limits.join_wait.saturating_add(self.peers.call_wait),
        };
        let request = forwarding::to_wire(call, verb);
        match self.peers.call_within(node, Ask::Client(request), limit).await {
            Ok(answer) => match answer.reply {
                Some(reply) => (u16::try_from(reply.status).unwrap_or(500), reply.body),
                None => (503, Bytes::new()),
            },
            Err(error) => {
                tracing::debug!(%node, %error, "a client's request was not forwarded");
                match error {
                    // Its node is gone, and the connection with it.
                    _ if !self.peers.alive().contains(&node) => refusal(transport::UNKNOWN_ID),
                    // It may have been done.
                    HubError::Unknown(_) => (504, Bytes::new()),
                    _ => (503, Bytes::new()),
                }
            }
        }
    }

    /// Answers another node, as the owner of a connection.
    pub(crate) async fn on_request(&self, request: ClientRequest) -> Answer {
        let (status, body) = match forwarding::from_wire(request, self.limits.join_wait) {
            Some((call, verb)) => self.answer(call, verb).await,
            None => (400, Bytes::new()),
        };
        Answer { reply: Some(ClientReply { status: status.into(), body }), ..Answer::done() }
    }
}

/// Runs a new connection once its socket is upgraded.
async fn run_socket(start: Start, socket: Coming) {
    // Boxes, so that the task that lives as long as the connection holds little more than a pointer.
    let core = Box::new(Core::new(start));
    match socket.await {
        Some(socket) => Box::new(SocketTask::new(*core, socket)).run().await,
        None => Box::pin(core.finish()).await,
    }
}

/// Records under which token and address a registered connection receives from now on.
fn set_admission(member: &Member, admission: &Admission, settings: &Live) {
    let former = std::mem::replace(&mut *member.admission.lock(), admission.clone());
    if former != *admission {
        end_if_revoked(member, settings);
    }
}

/// The client may reconnect, because it may get a new token.
fn end_if_revoked(member: &Member, settings: &Live) {
    let checked = member.admission.lock().check(settings);
    if let Err(reason) = checked {
        member.outbox.end(End::Retry(reason));
    }
}

/// Whether the caller is the client that opened the connection.
fn is_of(member: &Member, call: &ClientCall) -> bool {
    member.hub.as_str() == call.hub && member.client.user == call.client.user
}

async fn poll(member: &Arc<Member>) -> StatusBody {
    let (answer, answered) = oneshot::channel();
    if let Err(error) = member.mailbox.get(Get::Poll(answer)) {
        return not_taken(error);
    }
    member.outbox.nudge();
    // When the caller goes away this is dropped, and the connection notices that nobody polls.
    match answered.await {
        Ok(PollAnswer::Data(body)) => (200, body),
        Ok(PollAnswer::Ended) | Err(_) => (204, Bytes::new()),
    }
}

/// Answers when the connection has left its hub and its groups.
async fn delete(member: &Arc<Member>) -> StatusBody {
    let (left, has_left) = oneshot::channel();
    if let Err(error) = member.mailbox.get(Get::Delete(left)) {
        return not_taken(error);
    }
    member.outbox.nudge();
    let _ = has_left.await;
    (transport::DELETED, Bytes::new())
}

async fn post(member: &Arc<Member>, body: Bytes, wait: Option<Duration>) -> StatusBody {
    let (done, mut taken) = oneshot::channel();
    if let Err(error) = member.mailbox.post(Post { body, done }) {
        return not_taken(error);
    }
    member.outbox.nudge();
    let answered = match wait {
        None => (&mut taken).await.ok(),
        Some(wait) => match tokio::time::timeout(wait, &mut taken).await {
            Ok(answered) => answered.ok(),
            Err(_) => {
                // From now on the connection can't accept the post, but it may just have done so.
                taken.close();
                match taken.try_recv() {
                    Ok(answered) => Some(answered),
                    Err(_) => return (503, Bytes::from_static(b"the connection is busy")),
                }
            }
        },
    };
    match answered {
        Some(true) => (200, Bytes::new()),
        Some(false) | None => refusal(transport::UNKNOWN_ID),
    }
}

fn not_taken(error: NotTaken) -> StatusBody {
    match error {
        NotTaken::Closed => refusal(transport::UNKNOWN_ID),
        NotTaken::TooMany => (429, Bytes::from_static(b"too many requests of this connection wait")),
    }
}
