//! A shared subscription that this node coordinates: reads the log, answers the members, and saves the share's document.
//!
//! The document is written each second, when a member leaves, and before a new member's first call is answered. After a failover, the messages that
//! were acknowledged in the last second may be delivered again. QoS 2 messages are not: a member gets such a message only after the
//! document binds it to that member, and may forget it only after the document marks it as done.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use fleetline_hub::log_limit::LogLimit;
use fleetline_hub::memory_pool::{Account, Purpose};
use fleetline_hub::stream::HubError;
use fleetline_runtime::documents::Versioned;
use fleetline_topics::Message as Stored;
use fleetline_topics::matching::matches;
use fleetline_types::{Offset, PartitionId, mutant};
use futures::{StreamExt, stream};
use parking_lot::Mutex;
use tokio::sync::{Notify, OnceCell, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::absent_members::{CONCURRENT_READS, has_ended, has_members};
use super::members::{Member, ShareState, full};
use super::queue::SharedMessage;
use super::rows::{
    GRACE_PERIOD_MS, GivenRow, MemberRow, SHARES, ShareAnswer, ShareCall, ShareRow, positions,
};
use crate::backlog::rows::Owner;
use crate::backlog::store::Backlogs;
use crate::backlog::telemetry::watch_filters;
use crate::delivery::mailbox::Mailbox;
use crate::delivery::tail::Subscriber;
use crate::delivery::tails::Tails;
use crate::delivery::topic_index::Page;
use crate::document_store::DocumentStore;
use crate::error::TopicsError;
use crate::sessions::store::Sessions;
use crate::subscriptions::Subscriptions;

/// Pages of the log that are read before the share is saved and its members are served again.
const PAGES_MAX: usize = 4;
/// How long a fetch waits for messages.
pub(super) const FETCH_WAIT: Duration = Duration::from_secs(5);
/// How much longer its answer may take, and how long a call waits for a save.
pub(super) const ANSWER_GRACE: Duration = Duration::from_secs(5);
/// How often a share that has changed is saved.
const SAVE_INTERVAL: Duration = Duration::from_secs(1);
/// How often an idle share is saved.
const IDLE_SAVE_INTERVAL: Duration = Duration::from_secs(20);
/// The delay after a failed read, write or call.
pub(super) const RETRY_DELAY: Duration = Duration::from_millis(200);

/// The parts of the broker that shared subscriptions use.
pub(crate) struct ShareContext {
    pub(crate) backlogs: Arc<Backlogs>,
    pub(crate) documents: DocumentStore,
    pub(crate) sessions: Sessions,
    pub(crate) tails: Arc<Tails>,
    pub(crate) subscriptions: Subscriptions,
}

/// A share that this node coordinates.
pub(crate) struct ActiveShare {
    pub(super) begun: OnceCell<()>,
    pub(super) state: Mutex<ShareState>,
    mailbox: Arc<Mailbox>,
    changed: Notify,
    /// The value of `ShareState::waiters` at the last save; `None` after this node has given up the share.
    written: watch::Sender<Option<u64>>,
}

impl Default for ActiveShare {
    fn default() -> ActiveShare {
        let mailbox = Arc::new(Mailbox::stored_only());
        let changed = Notify::new();
        let written = watch::Sender::new(Some(0));
        ActiveShare { begun: OnceCell::new(), state: Mutex::default(), mailbox, changed, written }
    }
}

/// The identity of an active share, and the version of its document.
pub(super) struct StoredShare {
    share: String,
    reached: Vec<PartitionId>,
    version: u64,
}

impl StoredShare {
    fn filter(&self) -> &str {
        filter_of(&self.share)
    }

    /// Reads a page of a partition. After an error it pauses and returns `None`.
    async fn read(&self, context: &ShareContext, partition: PartitionId, at: Offset) -> Option<Page> {
        let read = match context.tails.read(partition, at, std::iter::once(self.filter())).await {
            Err(HubError::OffsetGone { start, .. }) => {
                context.backlogs.read(&Owner::Share(self.share.as_str().into()), partition, at..start).await
            }
            read => read.map(|page| (page, false)),
        };
        match read {
            Ok((page, has_lost)) => {
                if has_lost {
                    metrics::counter!("fleetline_topics_missed_total").increment(1);
                    tracing::warn!(share = ?self.share, %partition, "messages were deleted by retention or lost to disk damage before a member got them");
                }
                Some(page)
            }
            Err(error) => {
                tracing::debug!(share = ?self.share, %partition, %error, "the log can't be read now");
                sleep(RETRY_DELAY).await;
                None
            }
        }
    }

    /// The messages of a page that match the share's filter.
    fn own(&self, partition: PartitionId, messages: Vec<Stored>) -> impl Iterator<Item = SharedMessage> {
        let own = messages.into_iter().filter(|message| matches(self.filter(), message.topic()));
        own.map(move |message| SharedMessage::new(partition, Arc::new(message)))
    }
}

fn filter_of(share: &str) -> &str {
    share.split_once('/').map_or("", |(_, filter)| filter)
}

pub(super) fn not_coordinator() -> String {
    "another node coordinates this shared subscription".to_owned()
}

/// The messages that a document lists as unfinished, each with the member that it is bound to.
async fn unfinished<'a>(
    context: &ShareContext,
    row: &'a ShareRow,
) -> Result<Vec<(SharedMessage, Option<&'a str>)>, HubError> {
    let bound = |member: &'a MemberRow| {
        positions(&member.bound).map(|position| (position, Some(member.client.as_str())))
    };
    let named: Vec<_> = positions(&row.open)
        .map(|position| (position, None))
        .chain(row.members.iter().flat_map(bound))
        .collect();
    let mut found = Vec::new();
    for ((partition, offset), client) in named {
        match context.backlogs.read_one(partition, offset).await {
            Ok(message) => found
                .extend(message.map(|message| (SharedMessage::new(partition, Arc::new(message)), client))),
            Err(HubError::OffsetGone { .. }) => {
                metrics::counter!("fleetline_topics_missed_total").increment(1)
            }
            Err(error) => return Err(error),
        }
    }
    Ok(found)
}

impl ActiveShare {
    /// Resumes the share from its document, or starts it at the end of the log.
    pub(super) async fn begin(
        &self,
        context: &ShareContext,
        call: &ShareCall,
    ) -> Result<StoredShare, TopicsError> {
        let now_ms = context.documents.devices.now_ms();
        let Versioned { version, value: row } = context.documents.get(SHARES, &call.share).await?;
        let mut row = row.filter(|_| !mutant("a share begins anew with its next giver")).unwrap_or_default();
        let is_caller = |member: &MemberRow| member.client == call.client && member.session == call.session;
        let is_known = call.session != 0 && row.members.iter().any(is_caller);
        if !is_known && !has_members(&context.sessions, &row, now_ms).await {
            row = ShareRow::default();
        }
        let mut stored = StoredShare { share: call.share.clone(), reached: Vec::new(), version };
        watch_filters(&context.backlogs, &[stored.filter()]).await;
        let unfinished = unfinished(context, &row).await?;
        for cursor in &row.cursors {
            self.mailbox.read_from(PartitionId(cursor.partition), Offset(cursor.next));
        }
        let subscriber = Subscriber { mailbox: self.mailbox.clone(), number: 0 };
        let since = match context.subscriptions.subscribe(stored.filter(), &subscriber).await {
            Ok(since) => since,
            Err(error) => {
                context.subscriptions.unsubscribe(stored.filter(), &subscriber);
                return Err(error.into());
            }
        };
        stored.reached = since.iter().map(|(partition, _)| *partition).collect();
        {
            let mut state = self.state.lock();
            *state = ShareState::default();
            state.follow_settings(&*context.documents.devices);
            since.iter().for_each(|(partition, next)| state.dispatcher.resume(*partition, *next, &[]));
            for cursor in &row.cursors {
                state.dispatcher.resume(PartitionId(cursor.partition), Offset(cursor.next), &cursor.done);
            }
            unfinished.into_iter().for_each(|(message, client)| state.dispatcher.restore(message, client));
            for parked in
                row.parked.iter().filter(|_| !mutant("a share's next giver forgets its parked topics"))
            {
                state
                    .dispatcher
                    .restore_parked((PartitionId(parked.partition), parked.topic), Offset(parked.from));
            }
            state.members =
                row.members.iter().map(|row| (row.client.clone(), Member::restored(row))).collect();
            if call.joins {
                state.dispatcher.skip_missed(since.iter().copied(), false);
            }
            if state.make_room_for(&call.client) {
                state.record_call(call, now_ms);
            }
        }
        let saved = self.save(context, &mut stored).await;
        if !matches!(saved, Ok(true)) {
            context.subscriptions.unsubscribe(stored.filter(), &subscriber);
            saved?;
            return Err(HubError::Unavailable(
                "this shared subscription, which another node coordinates,".to_owned(),
            )
            .into());
        }
        Ok(stored)
    }

    pub(super) async fn answer(
        &self,
        context: &ShareContext,
        call: &ShareCall,
    ) -> Result<ShareAnswer, String> {
        let now_ms = context.documents.devices.now_ms();
        let mut waits = {
            let mut state = self.state.lock();
            if state.is_over {
                return Err(not_coordinator());
            }
            if !state.make_room_for(&call.client) {
                static LOG: LogLimit = LogLimit::new();
                if let Some(suppressed) = LOG.allow((&call.share, &call.client)) {
                    tracing::warn!(share = ?call.share, client = ?call.client, suppressed, "{}", full());
                }
                return Err(full());
            }
            if call.joins && state.members.values().all(|member| member.last_call.is_none()) {
                let reached = context.tails.reached(filter_of(&call.share)).into_iter();
                let ends =
                    reached.filter_map(|partition| Some((partition, context.tails.tail(partition).next()?)));
                let is_empty = state.members.is_empty();
                state.dispatcher.skip_missed(ends, is_empty);
            }
            state.is_changed |= !call.done.is_empty() || call.leaves;
            state.dispatcher.done(positions(&call.done));
            let waits = if !state.record_call(call, now_ms) {
                None
            } else if call.leaves {
                state.leave(call);
                // Saves at once, because a restart often follows. The member doesn't wait for that.
                state.waiters += 1;
                None
            } else {
                state.ask(call)
            };
            state.dispatcher.distribute();
            waits
        };
        // The queue may have room for more messages now.
        self.changed.notify_one();
        let Some(waits) = &mut waits else {
            let is_forgotten = call.is_once && (call.leaves || !call.done.is_empty());
            if call.joins
                || is_forgotten
                    && !mutant("a member forgets a message of QoS 2 before its share has it as done")
            {
                self.written().await?;
            }
            return Ok(ShareAnswer::default());
        };
        let taken = match timeout(FETCH_WAIT, &mut *waits).await {
            Ok(taken) => taken.map_err(|_| not_coordinator())?,
            Err(_) => {
                waits.close();
                waits.try_recv().unwrap_or_default()
            }
        };
        let is_bound = call.is_once && taken.iter().any(|next| next.message.qos() == 2);
        if is_bound && !mutant("a member gets a message of QoS 2 before its share has that written down") {
            self.written().await?;
        }
        let given = taken.into_iter().filter_map(|SharedMessage { partition, message, .. }| {
            Some(GivenRow { partition: partition.0, message: message.document()? })
        });
        Ok(ShareAnswer { messages: given.collect() })
    }

    /// Waits until all changes so far are saved.
    async fn written(&self) -> Result<(), String> {
        let mut written = self.written.subscribe();
        let this = {
            let mut state = self.state.lock();
            state.waiters += 1;
            state.waiters
        };
        self.changed.notify_one();
        match timeout(ANSWER_GRACE, written.wait_for(|written| written.is_none_or(|count| count >= this)))
            .await
        {
            Ok(Ok(written)) => written.map(drop).ok_or_else(not_coordinator),
            _ => Err("this shared subscription can't be saved now".to_owned()),
        }
    }

    /// Reads and dispatches messages, until no member is left or another node coordinates the share.
    pub(super) async fn run(&self, context: &ShareContext, mut stored: StoredShare) {
        metrics::gauge!("fleetline_topics_shares").increment(1);
        let mut checked_at = Instant::now();
        let mut saved = Instant::now();
        let mut last_member_at = Instant::now();
        let account = context.documents.devices.memory_pool().account(Purpose::SharedSubscriptions);
        let mut memory = account.charge(0);
        loop {
            let has_reloaded = self.reload(context, &stored).await;
            self.fill(context, &stored, &account).await;
            memory.resize(self.state.lock().dispatcher.memory_bytes());
            self.state.lock().dispatcher.distribute();
            let is_awaited = Some(self.state.lock().waiters) > *self.written.borrow();
            if is_awaited || checked_at.elapsed() >= SAVE_INTERVAL {
                checked_at = Instant::now();
                self.expire_members(context, context.documents.devices.now_ms()).await;
                let (has_connected_member, is_changed, is_empty) = {
                    let mut state = self.state.lock();
                    state.follow_settings(&*context.documents.devices);
                    state.dispatcher.distribute();
                    let has_connected_member =
                        state.members.values().any(|member| member.last_call.is_some());
                    (has_connected_member, state.is_changed, state.members.is_empty())
                };
                if has_connected_member {
                    last_member_at = checked_at;
                }
                let is_over = is_empty || last_member_at.elapsed().as_millis() >= u128::from(GRACE_PERIOD_MS);
                if is_awaited || is_changed || is_over || saved.elapsed() >= IDLE_SAVE_INTERVAL {
                    saved = checked_at;
                    // Answer the waiting calls first. A leaving member that found no share would create one.
                    let is_over = is_over && !is_awaited;
                    let written = if is_empty && is_over {
                        self.forget(context, &stored).await
                    } else {
                        self.save(context, &mut stored).await
                    };
                    match written {
                        Ok(true) if !is_over => {}
                        Err(error) if !is_over => {
                            tracing::debug!(share = stored.share, %error, "a shared subscription can't be saved now");
                            sleep(RETRY_DELAY).await;
                            self.changed.notify_one();
                        }
                        _ => break,
                    }
                }
                if !context.documents.leads_home_of(&stored.share) {
                    break;
                }
            }
            if has_reloaded {
                // There may be more for parked topics.
                tokio::task::yield_now().await;
                continue;
            }
            let may_read = self.may_read(&account);
            let filled = poll_fn(|cx| if may_read { self.mailbox.poll_filled(cx) } else { Poll::Pending });
            tokio::select! {
                () = filled => {}
                () = self.changed.notified() => {}
                () = sleep_until(checked_at + SAVE_INTERVAL) => {}
            }
        }
        // Waiting members call again, and reach the next coordinator.
        *self.state.lock() = ShareState { is_over: true, ..ShareState::default() };
        self.written.send_replace(None);
        context
            .subscriptions
            .unsubscribe(stored.filter(), &Subscriber { mailbox: self.mailbox.clone(), number: 0 });
        metrics::gauge!("fleetline_topics_shares").decrement(1);
    }

    async fn expire_members(&self, context: &ShareContext, now_ms: u64) {
        let due = self.state.lock().check_members(now_ms);
        let expire = |(client, session): (String, u64)| async move {
            let is_over = session == 0 || has_ended(&context.sessions, &client, session, now_ms).await;
            self.state.lock().expire(&client, is_over, now_ms);
        };
        stream::iter(due).for_each_concurrent(CONCURRENT_READS, expire).await;
    }

    /// Reads one page of the log for parked topics, if a member can take them. Returns whether it did.
    async fn reload(&self, context: &ShareContext, stored: &StoredShare) -> bool {
        let Some(reload) = self.state.lock().dispatcher.next_reload() else { return false };
        let Some(page) = stored.read(context, reload.partition, reload.from).await else { return false };
        let mut state = self.state.lock();
        state.is_changed = true;
        state.dispatcher.reloaded(&reload, stored.own(reload.partition, page.messages), page.next);
        true
    }

    /// While the node's memory for shares is full, a share reads only when its queue is empty.
    fn may_read(&self, account: &Account) -> bool {
        let state = self.state.lock();
        state.dispatcher.has_room() && (state.dispatcher.is_drained() || account.has_room())
    }

    /// Fills the queue from the mailbox or from the log, as long as it has room.
    async fn fill(&self, context: &ShareContext, stored: &StoredShare, account: &Account) {
        let mut pages = 0;
        while self.may_read(account) && pages < PAGES_MAX {
            if let Some(next) = self.mailbox.take() {
                self.push(SharedMessage::new(next.partition, next.message));
                continue;
            }
            let Some((partition, at)) = self.mailbox.behind() else { return };
            let Some(page) = stored.read(context, partition, at).await else {
                // It is the turn of the next partition.
                return self.mailbox.read_from(partition, at);
            };
            pages += 1;
            stored.own(partition, page.messages).for_each(|next| self.push(next));
            if !page.is_end || !context.tails.tail(partition).rejoin(&self.mailbox, page.next) {
                self.mailbox.read_from(partition, page.next);
            }
        }
    }

    fn push(&self, next: SharedMessage) {
        let mut state = self.state.lock();
        state.is_changed = true;
        state.dispatcher.push(next);
    }

    /// Saves the share. `false`: another node coordinates it.
    async fn save(&self, context: &ShareContext, stored: &mut StoredShare) -> Result<bool, TopicsError> {
        let (row, waiters) = {
            let mut state = self.state.lock();
            state.is_changed = false;
            let position = |partition: &PartitionId| {
                Some((*partition, context.tails.tail(*partition).position(&self.mailbox)?))
            };
            (state.row(stored.reached.iter().filter_map(position)), state.waiters)
        };
        let written = context.documents.put(SHARES, &stored.share, stored.version, &row).await?;
        let Some(version) = written else { return Ok(false) };
        stored.version = version;
        self.written.send_replace(Some(waiters));
        Ok(true)
    }

    /// Deletes the document of a share without members.
    async fn forget(&self, context: &ShareContext, stored: &StoredShare) -> Result<bool, TopicsError> {
        context.documents.delete(SHARES, &stored.share, stored.version).await
    }
}
