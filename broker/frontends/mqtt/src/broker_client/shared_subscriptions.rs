//! The member's side of shared subscriptions: fetches as many messages as the client takes, and reports those that are
//! finished.
//!
//! Each subscription has at most one fetch, one report and one heartbeat in flight. A failed call is repeated. Each fetch
//! lists the messages that the member holds, so the coordinator can tell which messages were lost in transit.
//!
//! A QoS 2 message belongs to the session once the session is saved with it. The session lists it until the coordinator has
//! marked it as done, so a later connection doesn't get it again.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use fleetline_mqtt::split_shared;
use fleetline_topics::Message;
use fleetline_topics_service::sessions::{Session, SubscriptionRow};
use fleetline_topics_service::shares::{HEARTBEAT_INTERVAL, PositionRow, ShareCall};
use fleetline_topics_service::{Broker, TopicsError};
use fleetline_types::{Offset, PartitionId, mutant};
use futures::future::join_all;
use futures::{StreamExt, stream};
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

use super::pending_calls::PendingCalls;

const QUEUE_PREFIX: &str = "$queue/";
/// Shared subscriptions of one client. Each has a task at some node, and calls that node every few seconds.
const SHARES_MAX: usize = 1000;
/// Shares that one connection joins at the same time.
const CONCURRENT_JOINS: usize = 64;
/// The most messages in one fetch.
const ROOM_MAX: usize = 32;
/// The most messages in one fetch with QoS 2, where each batch waits for a write of the share and a write of the session.
const QOS_2_ROOM_MAX: usize = 128;
/// The delay after a failed call.
const CALL_RETRY_DELAY: Duration = Duration::from_millis(200);
/// How long a closing connection waits until it has left its shares, and how long leaving is retried.
const LEAVE_TIMEOUTS: (Duration, Duration) = (Duration::from_secs(2), Duration::from_secs(15));

type Position = (PartitionId, Offset);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Fetch,
    Report,
    Heartbeat,
}

struct Event {
    number: u32,
    kind: Kind,
    /// The messages that the call reported as finished.
    done: Vec<Position>,
    outcome: Result<Vec<(PartitionId, Message)>, TopicsError>,
}

struct Member {
    share: String,
    joined: u64,
    /// The subscription has QoS 2, or had QoS 2 earlier.
    is_once: bool,
    /// The subscription has QoS 1 or 2. With QoS 0, the membership ends with the connection, so that no message waits for it.
    waits: bool,
    turn: u64,
    is_fetching: bool,
    is_reporting: bool,
    waiting: VecDeque<(PartitionId, Message)>,
    /// The messages that the member holds, until the coordinator has confirmed that they are finished.
    has: BTreeSet<Position>,
    /// The finished messages that the coordinator hasn't confirmed.
    done: BTreeSet<Position>,
    /// The messages of `has` that are sent with QoS 2.
    begun: BTreeSet<Position>,
}

impl Member {
    /// `None` if the subscription isn't shared.
    fn of(row: &SubscriptionRow) -> Option<Member> {
        let (group, filter) = share_of(&row.filter)?;
        let taken = row.taken.iter().filter(|_| !mutant("a session forgets what a share has given it"));
        let taken: BTreeSet<Position> = taken.map(PositionRow::place).collect();
        Some(Member {
            share: format!("{group}/{filter}"),
            joined: row.joined,
            is_once: row.qos == 2 || !taken.is_empty(),
            waits: row.qos > 0 || !taken.is_empty(),
            turn: 0,
            is_fetching: false,
            is_reporting: false,
            waiting: VecDeque::new(),
            has: taken.clone(),
            done: taken.clone(),
            begun: taken,
        })
    }
}

/// All shared subscriptions of a connection.
pub(super) struct Memberships {
    broker: Arc<Broker>,
    client: Arc<str>,
    /// The connection's number.
    number: u64,
    session: u64,
    kept_secs: u32,
    members: BTreeMap<u32, Member>,
    calls: PendingCalls<Event>,
}

fn rows(positions: &BTreeSet<Position>) -> Vec<PositionRow> {
    positions.iter().copied().map(PositionRow::from).collect()
}

/// Group and filter of a shared subscription.
pub(super) fn share_of(filter: &str) -> Option<(&str, &str)> {
    split_shared(filter).ok().flatten()
}

/// A filter as it is stored. As in EMQX, `$queue/{filter}` is short for `$share/$queue/{filter}`.
pub(super) fn expand_queue(filter: &str) -> Cow<'_, str> {
    if filter.starts_with(QUEUE_PREFIX) { format!("$share/{filter}").into() } else { filter.into() }
}

/// Whether an expanded filter is `$queue/` with nothing after it. The decoder checks all other shared subscriptions.
pub(super) fn is_malformed_share(filter: &str) -> bool {
    split_shared(filter).is_err()
}

impl Memberships {
    pub(super) fn new(broker: Arc<Broker>, session: &Session) -> Memberships {
        Memberships {
            broker,
            client: session.client.clone(),
            number: session.number,
            session: session.row.since,
            kept_secs: session.row.expiry_secs,
            members: BTreeMap::new(),
            calls: PendingCalls::default(),
        }
    }

    fn call(&self, subscription: u32, member: &Member) -> ShareCall {
        ShareCall {
            share: member.share.clone(),
            subscription,
            joined: member.joined,
            is_once: member.is_once,
            client: self.client.to_string(),
            number: self.number,
            session: if member.waits { self.session } else { 0 },
            kept_secs: if member.waits { self.kept_secs } else { 0 },
            ..ShareCall::default()
        }
    }

    /// Whether one more shared subscription is allowed beside `joining` that are about to start.
    pub(super) fn has_room(&self, joining: usize) -> bool {
        self.members.len() + joining < SHARES_MAX
    }

    /// Joins the shares of these subscriptions; the others are ignored. From then on, some member gets each new message. Returns the
    /// subscriptions that couldn't join.
    pub(super) async fn join(&mut self, rows: Vec<(u32, SubscriptionRow)>) -> Vec<(u32, TopicsError)> {
        let joins = rows.into_iter().filter_map(|(number, row)| {
            let member = Member::of(&row)?;
            let shares = self.broker.shares.clone();
            let call = self.call(number, &member);
            Some(async move { (number, member, shares.join(&call).await) })
        });
        let mut joins = stream::iter(joins.collect::<Vec<_>>()).buffer_unordered(CONCURRENT_JOINS);
        let mut failed = Vec::new();
        while let Some((number, member, outcome)) = joins.next().await {
            match outcome {
                Ok(()) => {
                    self.members.insert(number, member);
                    self.notify(number, Kind::Heartbeat);
                }
                Err(error) => failed.push((number, error)),
            }
        }
        failed
    }

    /// Ends a subscription of the resumed session that this connection never joined.
    pub(super) fn resign(&self, row: &SubscriptionRow) {
        if let Some(member) = Member::of(row) {
            drop(self.announce_leave(ShareCall {
                kept_secs: 0,
                done: rows(&member.begun),
                ..self.call(0, &member)
            }));
        }
    }

    /// Notes a subscription's new QoS.
    pub(super) fn takes(&mut self, number: u32, qos: u32) {
        if let Some(member) = self.members.get_mut(&number) {
            member.is_once |= qos == 2;
            member.waits = qos > 0 || member.is_once;
        }
    }

    /// The QoS 2 messages that a subscription's row has to list.
    pub(super) fn taken(&self, number: u32) -> Vec<PositionRow> {
        self.members.get(&number).map(|member| rows(&member.begun)).unwrap_or_default()
    }

    /// Ends a subscription. Other members get the messages that its client hasn't finished.
    pub(super) fn leave(&mut self, number: u32) {
        let Some(member) = self.members.remove(&number) else { return };
        // The session finishes the QoS 2 messages that it has begun to send.
        let done = rows(&(&member.done | &member.begun));
        drop(self.announce_leave(ShareCall { kept_secs: 0, done, ..self.call(number, &member) }));
    }

    /// Tells the coordinator that the member leaves, in a task that outlives the connection. The receiver completes when that
    /// task ends.
    fn announce_leave(&self, call: ShareCall) -> oneshot::Receiver<()> {
        let shares = self.broker.shares.clone();
        let call = ShareCall { leaves: true, ..call };
        let (running, finished) = oneshot::channel();
        self.broker.spawn(async move {
            let delivered = async {
                while shares.call(&call).await.is_err() {
                    sleep(CALL_RETRY_DELAY).await;
                }
            };
            // If the call never arrives, the coordinator notices the missing heartbeats.
            drop(timeout(LEAVE_TIMEOUTS.1, delivered).await);
            drop(running);
        });
        finished
    }

    /// The connection has ended. Its DISCONNECT may have changed how long the session is kept.
    pub(super) async fn end(&mut self, kept_secs: Option<u32>) {
        self.kept_secs = kept_secs.unwrap_or(self.kept_secs);
        let members = std::mem::take(&mut self.members);
        let calls = members.iter().map(|(number, member)| {
            let done = rows(&member.done);
            let has = rows(&member.begun);
            self.announce_leave(ShareCall { done, has, ..self.call(*number, member) })
        });
        drop(timeout(LEAVE_TIMEOUTS.0, join_all(calls)).await);
    }

    /// Notes that a message is sent with QoS 2.
    pub(super) fn begun(&mut self, number: u32, partition: PartitionId, offset: Offset) {
        if let Some(member) = self.members.get_mut(&number) {
            member.begun.insert((partition, offset));
        }
    }

    /// Notes that the client has finished a message.
    pub(super) fn done(&mut self, number: u32, partition: PartitionId, offset: Offset) {
        if let Some(member) = self.members.get_mut(&number) {
            member.done.insert((partition, offset));
        }
    }

    /// Starts the fetches and reports that are due. The client's window has `room` for more messages.
    pub(super) fn begin(&mut self, room: usize) {
        if self.members.is_empty() {
            return;
        }
        let numbers: Vec<u32> = self.members.keys().copied().collect();
        for number in numbers {
            let Some(member) = self.members.get(&number) else { continue };
            if !member.is_reporting && !member.done.is_empty() {
                self.notify(number, Kind::Report);
            }
            let Some(member) = self.members.get_mut(&number) else { continue };
            if !member.is_fetching && member.waiting.is_empty() && room > 0 {
                member.turn += 1;
                let room_max = if member.is_once { QOS_2_ROOM_MAX } else { ROOM_MAX };
                self.fetch(number, room.min(room_max));
            }
        }
    }

    fn fetch(&mut self, number: u32, room: usize) {
        let Some(member) = self.members.get(&number) else { return };
        let turn = member.turn;
        let has = rows(&member.has);
        let call = ShareCall { turn, has, room: room as u32, ..self.call(number, member) };
        self.send(number, Kind::Fetch, call, Vec::new());
    }

    fn notify(&mut self, number: u32, kind: Kind) {
        let Some(member) = self.members.get(&number) else { return };
        let done = if kind == Kind::Report { member.done.clone() } else { BTreeSet::new() };
        let call = ShareCall { done: rows(&done), ..self.call(number, member) };
        self.send(number, kind, call, done.into_iter().collect());
    }

    fn send(&mut self, number: u32, kind: Kind, call: ShareCall, done: Vec<Position>) {
        if let Some(member) = self.members.get_mut(&number) {
            member.is_fetching |= kind == Kind::Fetch;
            member.is_reporting |= kind == Kind::Report;
        }
        let shares = self.broker.shares.clone();
        self.calls.begin(async move {
            if kind == Kind::Heartbeat {
                sleep(HEARTBEAT_INTERVAL).await;
            }
            let outcome = shares.call(&call).await;
            if outcome.is_err() {
                sleep(CALL_RETRY_DELAY).await;
            }
            Event { number, kind, done, outcome }
        });
    }

    /// Ready when a call has been answered.
    pub(super) fn poll_changed(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let mut ready = Poll::Pending;
        while let Some(event) = self.calls.answered(cx) {
            self.on_call_finished(event);
            ready = Poll::Ready(());
        }
        ready
    }

    fn on_call_finished(&mut self, event: Event) {
        let Event { number, kind, done, outcome } = event;
        let Some(member) = self.members.get_mut(&number) else { return };
        match kind {
            Kind::Fetch => member.is_fetching = false,
            Kind::Report => member.is_reporting = false,
            Kind::Heartbeat => {}
        }
        match outcome {
            Ok(fetched) => {
                for position in done {
                    member.done.remove(&position);
                    member.has.remove(&position);
                    member.begun.remove(&position);
                }
                member.has.extend(fetched.iter().map(|(partition, message)| (*partition, message.offset)));
                member.waiting.extend(fetched);
            }
            Err(error) => {
                tracing::debug!(share = member.share, %error, "the coordinator of a shared subscription doesn't answer")
            }
        }
        if kind == Kind::Heartbeat {
            self.notify(number, kind);
        }
    }

    pub(super) fn is_waiting(&self) -> bool {
        self.members.values().any(|member| !member.waiting.is_empty())
    }

    /// The next message, with the number of its subscription.
    pub(super) fn take(&mut self) -> Option<(u32, PartitionId, Message)> {
        let (number, member) = self.members.iter_mut().find(|(_, member)| !member.waiting.is_empty())?;
        member.waiting.pop_front().map(|(partition, message)| (*number, partition, message))
    }

    /// Puts a message back that can't be sent yet.
    pub(super) fn put_back(&mut self, number: u32, partition: PartitionId, message: Message) {
        if let Some(member) = self.members.get_mut(&number) {
            member.waiting.push_front((partition, message));
        }
    }
}
