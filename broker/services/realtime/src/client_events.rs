//! Delivers client events to the user's code: to this node's functions if one wants the event, else to an upstream.
//!
//! Each hub handles a limited number of events at a time. An event that waits too long fails like an upstream that
//! doesn't answer. The events of one connection are delivered sequentially, because its task waits for each.

use std::collections::HashMap;
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use fleetline_realtime_protocol::names::HubName;
use fleetline_realtime_protocol::token::Claim;
use fleetline_realtime_protocol::upstream::{self, Caller, UpstreamEvent};
use fleetline_realtime_protocol::{Invocation, Outcome, Protocol, Value};
use fleetline_runtime::health::{Description, Finding, Outages};
use parking_lot::{Mutex, RwLock};
use tokio::sync::{Semaphore, watch};

use crate::limits::RealtimeLimits;
use crate::member::Member;
use crate::settings::{Live, Settings};
use crate::stats::Stats;
use crate::upstream::{Upstream, UpstreamError};

/// The most hubs whose concurrency limits are kept. Beyond that, idle hubs are forgotten.
const HUBS_MAX: usize = 1_024;

/// An event from a client.
#[derive(Clone, Debug, PartialEq)]
pub struct ClientEvent {
    /// The hub, in lower case.
    pub hub: String,
    /// The connection.
    pub connection_id: String,
    /// Its user.
    pub user_id: Option<String>,
    /// Claims of its token: type and value.
    pub claims: Vec<(String, String)>,
    /// The query that it connected with, without `?` and token.
    pub query: String,
    /// The kind of event.
    pub kind: ClientEventKind,
}

/// The kind of a client's event.
#[derive(Clone, Debug, PartialEq)]
pub enum ClientEventKind {
    /// The client has connected.
    Connected,
    /// The client has disconnected.
    Disconnected {
        /// The error, unless the client closed the connection normally.
        error: Option<String>,
    },
    /// It called a method.
    Message {
        /// The method.
        target: String,
        /// A JSON array.
        arguments: Bytes,
        /// It waits for an answer.
        wants_answer: bool,
        /// The answer may be a stream.
        is_stream: bool,
    },
}

impl ClientEventKind {
    /// `connections` or `messages`.
    pub fn category(&self) -> &'static str {
        match self {
            ClientEventKind::Message { .. } => "messages",
            _ => "connections",
        }
    }

    /// `connected`, `disconnected`, or the method.
    pub fn name(&self) -> &str {
        match self {
            ClientEventKind::Connected => "connected",
            ClientEventKind::Disconnected { .. } => "disconnected",
            ClientEventKind::Message { target, .. } => target,
        }
    }
}

/// The answer to a client's call.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EventAnswer {
    /// Items of the stream, if the call wants one: JSON texts.
    pub items: Vec<Bytes>,
    /// A JSON text; none when the call has no result. For a call that wants a stream it is more items: the
    /// elements of an array, or itself.
    pub result: Option<Bytes>,
    /// Why the call failed. It takes precedence over the result.
    pub error: Option<String>,
}

/// Functions of this node that take clients' events.
#[async_trait]
pub trait ClientEvents: Send + Sync + 'static {
    /// Whether one wants this event. Asked for each event, so it should be quick.
    fn wants(&self, hub: &str, category: &str, event: &str) -> bool;

    /// Handles an event that is wanted. The answer counts only for a call that waits for one.
    async fn on_event(&self, event: ClientEvent) -> EventAnswer;
}

/// An answer, with the stream items that precede it.
#[derive(Debug)]
pub(crate) struct Reply {
    pub(crate) items: Vec<Value>,
    pub(crate) outcome: Outcome,
}

impl Reply {
    pub(crate) fn failed(text: &str) -> Reply {
        Reply { items: Vec::new(), outcome: Outcome::Error(text.to_owned()) }
    }

    /// Converts a result for a streaming call: each element of an array is an item, and any other value is one item.
    fn streamed(self) -> Reply {
        let Outcome::Result(result) = self.outcome else { return self };
        let mut items = self.items;
        match result.elements() {
            Ok(elements) => items.extend(elements),
            Err(_) => items.push(result),
        }
        Reply { items, outcome: Outcome::Void }
    }
}

impl From<EventAnswer> for Reply {
    fn from(answer: EventAnswer) -> Reply {
        let items: Result<Vec<_>, _> = answer.items.into_iter().map(Value::json).collect();
        let outcome = match (answer.error, answer.result) {
            (Some(error), _) => Outcome::Error(error),
            (None, None) => Outcome::Void,
            (None, Some(result)) => {
                Value::json(result).map_or_else(|error| Outcome::Error(error.to_string()), Outcome::Result)
            }
        };
        match items {
            Ok(items) => Reply { items, outcome },
            Err(error) => Reply::failed(&error.to_string()),
        }
    }
}

/// The receiver of an event.
enum EventReceiver {
    Functions(Arc<dyn ClientEvents>),
    Upstream(String),
}

/// Delivers events to the user's code.
pub(crate) struct Events {
    settings: Arc<Live>,
    functions: RwLock<Option<Arc<dyn ClientEvents>>>,
    upstream: Upstream,
    /// The hubs whose upstreams fail.
    outages: Outages,
    stats: Arc<Stats>,
    turns: Mutex<HashMap<HubName, Arc<Semaphore>>>,
    per_hub: usize,
    wait: std::time::Duration,
    /// Each connection holds a receiver until its last event is delivered.
    pub(crate) sources: watch::Sender<()>,
}

/// The payload of one event.
pub(crate) struct EventPayload {
    pub(crate) member: Arc<Member>,
    pub(crate) protocol: Protocol,
    pub(crate) event: UpstreamEvent,
    pub(crate) is_stream: bool,
}

impl Events {
    pub(crate) fn new(
        settings: Arc<Live>,
        stats: Arc<Stats>,
        upstream: Upstream,
        limits: &RealtimeLimits,
    ) -> Events {
        Events {
            settings,
            functions: RwLock::default(),
            upstream,
            outages: Outages::new("signalr-upstream-failing", |hub, reason| {
                Description::new(
                    format!("the upstream of the SignalR hub {hub} fails: {reason}"),
                    "repair the upstream, or correct its URL and key in the setting signalr",
                )
            }),
            stats,
            turns: Mutex::default(),
            per_hub: limits.events_per_hub.max(1),
            wait: limits.upstream_wait,
            sources: watch::Sender::new(()),
        }
    }

    pub(crate) fn health_issues(&self) -> Vec<Finding> {
        self.outages.issues()
    }

    pub(crate) fn set_functions(&self, functions: Arc<dyn ClientEvents>) {
        *self.functions.write() = Some(functions);
    }

    fn taker(&self, settings: &Settings, hub: &HubName, event: &UpstreamEvent) -> Option<EventReceiver> {
        let category = event.category();
        let name = event.name();
        let functions = self.functions.read().clone();
        if let Some(functions) = functions.filter(|one| one.wants(hub.as_str(), category.name(), name)) {
            return Some(EventReceiver::Functions(functions));
        }
        let upstream = settings.upstreams.find(hub, category, name)?;
        upstream.url(hub, category, name).ok().map(EventReceiver::Upstream)
    }

    /// Whether a function or an upstream wants the event.
    pub(crate) fn wants(&self, hub: &HubName, event: &UpstreamEvent) -> bool {
        self.taker(&self.settings.now(), hub, event).is_some()
    }

    fn turn(&self, hub: &HubName) -> Arc<Semaphore> {
        let mut turns = self.turns.lock();
        if let Some(turn) = turns.get(hub) {
            return turn.clone();
        }
        if turns.len() >= HUBS_MAX {
            turns.retain(|_, turn| Arc::strong_count(turn) > 1);
        }
        turns.entry(hub.clone()).or_insert_with(|| Arc::new(Semaphore::new(self.per_hub))).clone()
    }

    /// Delivers an event, and returns the answer for the client.
    pub(crate) async fn tell(&self, payload: EventPayload) -> Reply {
        let settings = self.settings.now();
        let Some(taker) = self.taker(&settings, &payload.member.hub, &payload.event) else {
            let name = payload.event.name();
            return Reply::failed(&format!("nobody handles {name} of this hub"));
        };
        let is_upstream = matches!(taker, EventReceiver::Upstream(_));
        let turn = self.turn(&payload.member.hub);
        let work = async {
            let _turn = turn.acquire().await;
            match taker {
                EventReceiver::Functions(functions) => self.ask_functions(&*functions, &payload).await,
                EventReceiver::Upstream(url) => self.ask_upstream(&settings, &url, &payload).await,
            }
        };
        match tokio::time::timeout(self.wait, work).await {
            Ok(reply) if payload.is_stream => reply.streamed(),
            Ok(reply) => reply,
            Err(_) => {
                self.stats.on_upstream_failed();
                if is_upstream {
                    self.outages.failed(payload.member.hub.as_str(), "it doesn't answer in time");
                }
                Reply::failed("Invocation failed, nobody answered in time")
            }
        }
    }

    async fn ask_functions(&self, functions: &dyn ClientEvents, payload: &EventPayload) -> Reply {
        match client_event(payload) {
            Ok(event) => functions.on_event(event).await.into(),
            Err(error) => Reply::failed(&error.to_string()),
        }
    }

    async fn ask_upstream(&self, settings: &Settings, url: &str, payload: &EventPayload) -> Reply {
        let Some(keys) = &settings.keys else { return Reply::failed("Invocation failed") };
        let body = match payload.event.body(payload.protocol) {
            Ok(body) => body,
            Err(error) => return Reply::failed(&error.to_string()),
        };
        let caller = Caller {
            hub: &payload.member.hub,
            connection_id: payload.member.id.as_str(),
            user_id: payload.member.client.user.as_deref(),
            claims: &payload.member.client.claims,
            query: &payload.member.client.query,
        };
        let headers = upstream::headers(&caller, &payload.event, keys);
        let id = match &payload.event {
            UpstreamEvent::Message(Invocation { invocation_id: Some(id), .. }) => id.as_str(),
            _ => "",
        };
        let outcome = match self.upstream.post(url, settings.upstream_scope, headers, body).await {
            Ok((status, reply)) => {
                if !(200..300).contains(&status) {
                    self.stats.on_upstream_failed();
                    tracing::debug!(url, status, "upstream refused an event");
                }
                // 401 and 403 refuse the signature or the key in the URL. Other statuses are a decision about one event.
                if matches!(status, 401 | 403 | 500..) {
                    self.outages
                        .failed(payload.member.hub.as_str(), format_args!("it answers with status {status}"));
                } else {
                    self.outages.succeeded(payload.member.hub.as_str());
                }
                upstream::outcome(payload.protocol, id, status, reply)
            }
            Err(UpstreamError::Outbound(error)) if error.is_paused() => {
                return Reply::failed("Invocation failed, upstreams are paused after a restore");
            }
            Err(error) => {
                self.stats.on_upstream_failed();
                tracing::debug!(url, %error, "upstream was not reached");
                self.outages.failed(payload.member.hub.as_str(), "it can't be reached");
                // An unreachable upstream counts as status 500.
                upstream::outcome(payload.protocol, id, 500, Bytes::new())
            }
        };
        Reply { items: Vec::new(), outcome }
    }
}

fn pair(claim: &Claim) -> (String, String) {
    (claim.kind.clone(), claim.value.clone())
}

fn client_event(payload: &EventPayload) -> Result<ClientEvent, fleetline_realtime_protocol::ValueError> {
    let kind = match &payload.event {
        UpstreamEvent::Connected => ClientEventKind::Connected,
        UpstreamEvent::Disconnected { error } => ClientEventKind::Disconnected { error: error.clone() },
        UpstreamEvent::Message(call) => ClientEventKind::Message {
            target: call.target.clone(),
            arguments: call.arguments.array().to_json()?,
            wants_answer: call.invocation_id.is_some(),
            is_stream: payload.is_stream,
        },
    };
    Ok(ClientEvent {
        hub: payload.member.hub.as_str().to_owned(),
        connection_id: payload.member.id.to_string(),
        user_id: payload.member.client.user.clone(),
        claims: payload.member.client.claims.iter().map(pair).collect(),
        query: payload.member.client.query.clone(),
        kind,
    })
}
