//! Sends messages to a client, in this order: those of an earlier connection, withheld messages, retained messages,
//! shared subscriptions, the log. A withheld message may be older than its topic's retained message.

use std::ops::Range;
use std::task::{Context, Poll};
use std::time::Duration;

use fleetline_hub::log_limit::LogLimit;
use fleetline_hub::stream::HubError;
use fleetline_mqtt::PacketId;
use fleetline_settings::definitions::mqtt::MQTT;
use fleetline_topics::Message;
use fleetline_topics_service::sessions::SubscriptionRow;
use fleetline_topics_service::{Page, RetainedCursor, report_forbidden};
use fleetline_types::{Offset, PartitionId, mutant};
use smallvec::SmallVec;
use tokio::time::Instant;

use super::client::Client;
use super::limits::OUTPUT_BYTES;
use super::open_session::OpenSession;
use super::outbound::{InFlight, Origin, Outbound, Sending};
use super::subscriber::Subscriber;
use crate::close_reason::Close;
use crate::refusal_log::Event;

/// The delay after a failed read.
const READ_RETRY_DELAY: Duration = Duration::from_millis(200);
/// How long the connection reads for its client before it handles the client's packets again.
const READ_TURN: Duration = Duration::from_millis(100);
/// With more subscriptions a client that is behind reads every message: that costs less than a search for each filter.
const SEARCHED_FILTERS_MAX: usize = 256;

/// Moves messages from the subscriber's sources into the client's window.
pub(super) struct Delivery {
    pub(super) subscriber: Subscriber,
    pub(super) outbound: Outbound,
    /// After a failed read, the log isn't read again before this time.
    paused_until: Option<Instant>,
    /// How much output the node's memory allows in this turn.
    pub(super) batch_bytes: usize,
}

impl Delivery {
    pub(super) fn new(subscriber: Subscriber, outbound: Outbound) -> Delivery {
        Delivery { subscriber, outbound, paused_until: None, batch_bytes: usize::MAX }
    }

    /// When a failed read is tried again.
    #[inline]
    pub(super) fn deadline(&self) -> Option<Instant> {
        self.paused_until
    }

    /// Forgets a deadline that has passed.
    pub(super) fn on_timer(&mut self) {
        self.paused_until.take_if(|until| *until <= Instant::now());
    }

    /// Ready when a share has answered, or a message can be sent.
    #[inline]
    pub(super) fn poll_changed(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let has_changed = self.subscriber.shared.poll_changed(cx).is_ready()
            || self.may_send()
                && (self.has_earlier()
                    || self.subscriber.shared.is_waiting()
                    || self.subscriber.mailbox.poll_filled(cx).is_ready());
        if has_changed { Poll::Ready(()) } else { Poll::Pending }
    }

    /// Reports finished messages to the shares, and asks them for as many messages as the client's window takes.
    #[inline]
    pub(super) fn call_shares(&mut self) {
        self.subscriber.shared.begin(self.outbound.room());
    }

    /// Frees the memory that an idle connection doesn't need.
    #[inline]
    pub(super) fn release_memory(&mut self) {
        self.subscriber.retained.release_memory();
        self.outbound.release_memory();
    }

    /// Handles a PUBREC that accepts its message.
    pub(super) fn received(&mut self, session: &mut OpenSession, id: PacketId) {
        // After PUBREL the client may forget the packet ID, so the session must be saved first.
        if self.outbound.received(id) {
            session.save_before_sending();
        }
        self.finish_shared();
    }

    /// Handles the last acknowledgement of a message.
    #[inline]
    pub(super) fn finish(&mut self, session: &mut OpenSession, id: PacketId) {
        if self.outbound.done(id) {
            session.save_later();
        }
        self.finish_shared();
    }

    fn finish_shared(&mut self) {
        for (number, partition, offset) in self.outbound.shared.drain(..) {
            self.subscriber.shared.done(number, partition, offset);
        }
    }

    /// Whether a message can be sent to the client now.
    fn may_send(&self) -> bool {
        self.outbound.has_room() && self.paused_until.is_none_or(|until| until <= Instant::now())
    }

    /// Whether the output has to be written before more is added.
    fn is_full(&self, output: &[u8]) -> bool {
        output.len() >= OUTPUT_BYTES.min(self.batch_bytes)
    }

    /// Whether resent, retained or withheld messages have to be read and sent before the queued messages.
    fn has_earlier(&self) -> bool {
        !self.outbound.to_resend.is_empty()
            || !self.subscriber.retained.is_empty()
            || self.subscriber.withheld.next_unchecked().is_some()
    }

    /// Sends the queued messages, as far as the client's window allows. Returns whether more could be sent after a read.
    pub(super) fn send(&mut self, client: &Client, session: &mut OpenSession, output: &mut Vec<u8>) -> bool {
        if !self.may_send() || self.is_full(output) {
            return false;
        }
        if self.release_retained(client) || self.has_earlier() {
            return true;
        }
        while let Some((number, partition, message)) = self.subscriber.shared.take() {
            if self.is_full(output)
                || self.deliver_shared(client, session, number, partition, &message, output) == Sending::Full
            {
                self.subscriber.shared.put_back(number, partition, message);
                return false;
            }
        }
        let is_empty = self.subscriber.mailbox.clone().offer(|next| {
            let numbers = next.subscriptions.numbers();
            !self.is_full(output)
                && self.deliver(client, session, next.partition, &next.message, numbers, output)
                    != Sending::Full
        });
        let has_more =
            self.release_retained(client) || is_empty && self.subscriber.mailbox.behind().is_some();
        has_more && self.outbound.has_room() && !self.is_full(output)
    }

    #[inline]
    fn release_retained(&mut self, client: &Client) -> bool {
        let Subscriber { retained, mailbox, .. } = &mut self.subscriber;
        retained.release(|partition| client.broker.position(partition, mailbox))
    }

    /// Reads and sends messages, after [`Delivery::send`] has returned `true`.
    pub(super) async fn read_and_send(
        &mut self,
        client: &Client,
        session: &mut OpenSession,
        output: &mut Vec<u8>,
    ) -> Result<(), Close> {
        let started = Instant::now();
        loop {
            if let Some(sent) = self.outbound.to_resend.front().copied() {
                self.resend(client, sent, output).await;
            } else if let Some(position) = self.subscriber.withheld.next_unchecked() {
                Box::pin(self.send_withheld(client, session, position, output)).await;
            } else if !self.subscriber.retained.is_empty() {
                self.send_retained(client, session, output).await;
            } else if let Some((partition, at)) = self.subscriber.mailbox.behind() {
                let before = output.len();
                self.catch_up(client, session, partition, at, output).await?;
                if output.len() == before {
                    // Handle the client's packets between reads that find nothing.
                    self.release_retained(client);
                    return Ok(());
                }
            }
            if !self.send(client, session, output) || started.elapsed() >= READ_TURN {
                return Ok(());
            }
        }
    }

    /// Reads a message that was in flight when an earlier connection ended; `None` if it no longer exists.
    async fn read_again(&mut self, client: &Client, sent: InFlight) -> Result<Option<Message>, HubError> {
        match client.broker.read_one(sent.partition, sent.offset).await {
            Err(HubError::OffsetGone { .. }) => {}
            found => return found,
        }
        let Some(topic) = self.outbound.retained_topic(&sent) else {
            report_missed(client, sent.partition);
            return Ok(None);
        };
        // A retained message outlives the log. If it was replaced, the subscription gets the newer message from the log.
        let found =
            client.broker.retained.next_retained(&mut RetainedCursor::new(&client.broker, topic)).await?;
        Ok(found.map(|(_, message)| message).filter(|message| message.offset == sent.offset))
    }

    /// Sends a message again that was in flight when an earlier connection ended.
    async fn resend(&mut self, client: &Client, sent: InFlight, output: &mut Vec<u8>) {
        let found = match self.read_again(client, sent).await {
            Ok(found) => found,
            Err(error) => {
                tracing::debug!(client = ?client.id, %error, "the log can't be read now");
                self.paused_until = Some(Instant::now() + READ_RETRY_DELAY);
                return;
            }
        };
        // The client's permissions may have changed since.
        if let Some(topic) = found.as_ref().map(Message::topic)
            && !client.rights.may_have(topic)
        {
            let is_wanted = !self.subscriber.subscriptions.matching_with_shares(topic).is_empty();
            if is_wanted && self.outbound.withhold() {
                return;
            }
            report_forbidden(&client.id, topic, 1);
        }
        let found = found.filter(|message| client.rights.may_have(message.topic()));
        let numbers =
            self.subscriber.subscriptions.matching_with_shares(found.as_ref().map_or("", Message::topic));
        let matched: Vec<&SubscriptionRow> = numbers
            .iter()
            .filter_map(|number| Some(&self.subscriber.subscriptions.get(number)?.row))
            .collect();
        self.outbound.resend(client.version, found.as_ref(), &matched, client.now(), output);
    }

    /// Sends some retained messages of the newest subscription that has yet to get any.
    async fn send_retained(&mut self, client: &Client, session: &mut OpenSession, output: &mut Vec<u8>) {
        if self.subscriber.retained.needs_prefetch() {
            let Subscriber { retained, subscriptions, .. } = &mut self.subscriber;
            if let Err(error) = retained.prefetch(&client.broker.retained, subscriptions, session).await {
                tracing::debug!(%error, "retained messages can't be read now");
                self.paused_until = Some(Instant::now() + READ_RETRY_DELAY);
            }
            return;
        }
        let Some((number, mut pending)) = self.subscriber.retained.take() else { return };
        session.subscription_changed(number);
        let Some(subscription) = self.subscriber.subscriptions.get(&number) else { return };
        while !self.is_full(output) && self.outbound.has_room() {
            let until = |partition: PartitionId| {
                pending.until.get(&partition).or_else(|| subscription.since.get(&partition)).copied()
            };
            let Some((partition, message)) = pending.messages.take() else {
                match client.broker.retained.read_retained(&mut pending.messages, until).await {
                    Ok(true) => continue,
                    Ok(false) => return,
                    Err(error) => {
                        tracing::debug!(%error, "retained messages can't be read now");
                        self.paused_until = Some(Instant::now() + READ_RETRY_DELAY);
                        break;
                    }
                }
            };
            // Catching up skips the QoS 0 messages that were published while the client was offline.
            let is_missed = (message.qos() == 0 || subscription.row.qos == 0)
                && self.outbound.was_offline(partition, message.offset);
            if (!is_missed && until(partition).is_some_and(|until| message.offset >= until))
                || !subscription.is_permitted(&client.rights, message)
            {
                continue;
            }
            let lives = message.lives_by(|| client.now());
            let matched = [&subscription.row];
            let sent = self.outbound.send(
                client.version,
                partition,
                message,
                &matched,
                Origin::Retained,
                lives,
                output,
            );
            log_if_skipped(client, message, lives, sent);
            if sent == Sending::WrittenQos2 {
                session.save_before_sending();
            }
        }
        self.subscriber.retained.put_back(number, pending);
    }

    /// Sends a withheld message if its permission has returned, and forgets it if no subscription waits for it.
    async fn send_withheld(
        &mut self,
        client: &Client,
        session: &mut OpenSession,
        (partition, offset): (PartitionId, Offset),
        output: &mut Vec<u8>,
    ) {
        let found = match client.broker.read_one(partition, offset).await {
            Ok(found) => found,
            Err(HubError::OffsetGone { .. }) => {
                report_missed(client, partition);
                None
            }
            Err(error) => {
                tracing::debug!(client = ?client.id, %partition, %error, "the log can't be read now");
                self.paused_until = Some(Instant::now() + READ_RETRY_DELAY);
                return;
            }
        };
        let mut still_waits = false;
        if let Some(message) = found.filter(|message| message.lives(client.now()) != Some(0)) {
            let subscriptions = &self.subscriber.subscriptions;
            let numbers = subscriptions.matching(message.topic());
            let mut matched: Vec<&SubscriptionRow> =
                numbers.iter().filter_map(|number| Some(&subscriptions.get(number)?.row)).collect();
            let is_wanted = !matched.is_empty();
            matched.retain(|row| client.rights.may_have_with(message.topic(), row.qos as u8));
            // A subscription that resumes gets the message from the log. Until then the message stays listed, because
            // that subscription may end.
            let position = client.broker.position(partition, &self.subscriber.mailbox);
            let comes_from_log = position.is_some_and(|position| position <= offset)
                && numbers.iter().filter_map(|number| subscriptions.get(number)).any(|subscription| {
                    subscription.row.qos > 0 && subscription.takes(&client.id, partition, &message)
                });
            if matched.is_empty() || comes_from_log {
                still_waits = is_wanted;
            } else if send_from_log(
                &mut self.outbound,
                client,
                session,
                (partition, Origin::Withheld),
                &message,
                &matched,
                output,
            ) == Sending::Full
            {
                return;
            }
        }
        self.subscriber.withheld.on_checked((partition, offset), still_waits);
        session.save_later();
    }

    fn deliver_shared(
        &mut self,
        client: &Client,
        session: &mut OpenSession,
        number: u32,
        partition: PartitionId,
        message: &Message,
        output: &mut Vec<u8>,
    ) -> Sending {
        let Some(subscription) = self.subscriber.subscriptions.get(&number) else { return Sending::Skipped };
        let lives = message.lives_by(|| client.now());
        let matched = [&subscription.row];
        let origin = Origin::Shared(number);
        let sent = self.outbound.send(client.version, partition, message, &matched, origin, lives, output);
        log_if_skipped(client, message, lives, sent);
        let needs_no_ack = subscription.row.qos == 0 || message.qos() == 0;
        if sent == Sending::Skipped || sent == Sending::Written && needs_no_ack {
            self.subscriber.shared.done(number, partition, message.offset);
        }
        if sent == Sending::WrittenQos2 {
            self.subscriber.shared.begun(number, partition, message.offset);
            session.subscription_changed(number);
            session.save_before_sending();
        }
        sent
    }

    fn deliver(
        &mut self,
        client: &Client,
        session: &mut OpenSession,
        partition: PartitionId,
        message: &Message,
        numbers: &[u32],
        output: &mut Vec<u8>,
    ) -> Sending {
        let wants = |number: &u32| {
            let subscription = self.subscriber.subscriptions.get(number)?;
            (subscription.takes(&client.id, partition, message)
                && subscription.is_permitted(&client.rights, message))
            .then_some(&subscription.row)
        };
        let mut matched = SmallVec::<&SubscriptionRow, 4>::new();
        numbers.iter().filter_map(wants).for_each(|row| matched.push(row));
        if self.outbound.is_done(partition, message.offset) {
            return Sending::Skipped;
        }
        if !matched.is_empty() {
            let source = (partition, Origin::Live);
            let sent = send_from_log(&mut self.outbound, client, session, source, message, &matched, output);
            if sent != Sending::Full {
                self.subscriber.withheld.remove((partition, message.offset));
            }
            return sent;
        }
        if self.is_withheld(client, session, partition, message, numbers) {
            let limit = client.context.gateway.hub.settings().get(&MQTT).max_queued_messages as usize;
            // The message counts even if a suspended subscription keeps it, because the client may end that subscription.
            if !self.subscriber.withheld.add((partition, message.offset), limit) {
                report_forbidden(&client.id, message.topic(), 1);
            }
            session.save_later();
        }
        Sending::Skipped
    }

    /// Whether a message that no subscription may deliver has to wait in the session for its permission to return. A suspended
    /// subscription keeps it in another way, but the client may end that subscription.
    fn is_withheld(
        &self,
        client: &Client,
        session: &OpenSession,
        partition: PartitionId,
        message: &Message,
        numbers: &[u32],
    ) -> bool {
        let matching = numbers.iter().filter_map(|number| self.subscriber.subscriptions.get(number));
        let mut waiting = matching.filter(|subscription| {
            !subscription.is_suspended
                && subscription.row.qos > 0
                && subscription.takes(&client.id, partition, message)
        });
        message.qos() > 0
            && session.is_persistent()
            && waiting.any(|subscription| subscription.row.was_permitted(message.topic()))
    }

    /// Whether the client's permissions forbid a message that these subscriptions match, and no suspended subscription keeps it.
    fn is_forbidden(
        &self,
        client: &Client,
        partition: PartitionId,
        message: &Message,
        numbers: &[u32],
    ) -> bool {
        let mut matching = numbers.iter().filter_map(|number| self.subscriber.subscriptions.get(number));
        matching.clone().all(|subscription| {
            !subscription.is_suspended && !subscription.is_permitted(&client.rights, message)
        }) && matching
            .any(|subscription| subscription.since.get(&partition).is_none_or(|from| message.offset >= *from))
    }

    /// Reads a page of the log for a client that was offline or slow.
    async fn catch_up(
        &mut self,
        client: &Client,
        session: &mut OpenSession,
        partition: PartitionId,
        at: Offset,
        output: &mut Vec<u8>,
    ) -> Result<(), Close> {
        let filters: Vec<&str> = if self.subscriber.subscriptions.len() > SEARCHED_FILTERS_MAX {
            vec!["#"]
        } else {
            self.subscriber
                .subscriptions
                .values()
                .map(|subscription| subscription.row.filter.as_str())
                .collect()
        };
        let read = match client.broker.read(partition, at, filters.into_iter()).await {
            Err(HubError::OffsetGone { start, .. }) => {
                // The stored cursor ends the health issue of a loss, also if there is nothing to send.
                session.save_later();
                Box::pin(read_backlog(client, session.is_persistent(), partition, at..start)).await
            }
            read => read,
        };
        let page = match read {
            Ok(page) => page,
            Err(error) => {
                tracing::debug!(client = ?client.id, %partition, %error, "the log can't be read now");
                self.paused_until = Some(Instant::now() + READ_RETRY_DELAY);
                return Ok(());
            }
        };
        let deferred = self.subscriber.mailbox.first_deferred(partition).unwrap_or(Message::NOWHERE);
        for message in page.messages {
            // A page is sent whole if memory and order allow it, because the rest has to be read again.
            if output.len() >= self.batch_bytes || message.offset >= deferred {
                self.subscriber.mailbox.read_from(partition, message.offset);
                return Ok(());
            }
            let numbers = self.subscriber.subscriptions.matching(message.topic());
            let was_offline = self.outbound.was_offline(partition, message.offset);
            // QoS 0 messages aren't queued for an offline client.
            let is_missed = was_offline
                && (message.qos() == 0
                    || numbers
                        .iter()
                        .filter_map(|number| self.subscriber.subscriptions.get(number))
                        .all(|subscription| subscription.row.qos == 0));
            if numbers.is_empty() || is_missed {
                continue;
            }
            if was_offline
                && self.is_forbidden(client, partition, &message, &numbers)
                && !self.is_withheld(client, session, partition, &message, &numbers)
            {
                report_forbidden(&client.id, message.topic(), 1);
            }
            if self.deliver(client, session, partition, &message, &numbers, output) == Sending::Full {
                self.subscriber.mailbox.read_from(partition, message.offset);
                return Ok(());
            }
        }
        if !page.is_end || !client.broker.rejoin(partition, &self.subscriber.mailbox, page.next) {
            self.subscriber.mailbox.read_from(partition, page.next);
        }
        Ok(())
    }
}

/// Sends a message of the log for these subscriptions.
#[inline]
fn send_from_log(
    outbound: &mut Outbound,
    client: &Client,
    session: &mut OpenSession,
    (partition, origin): (PartitionId, Origin),
    message: &Message,
    matched: &[&SubscriptionRow],
    output: &mut Vec<u8>,
) -> Sending {
    let lives = message.lives_by(|| client.now());
    let sent = outbound.send(client.version, partition, message, matched, origin, lives, output);
    log_if_skipped(client, message, lives, sent);
    if message.is_stored() {
        session.save_later();
    }
    // The packet ID must be saved first. Otherwise the client couldn't recognize a duplicate after a failover.
    let is_qos2 = sent == Sending::WrittenQos2;
    if is_qos2 && !mutant("a message leaves before its packet id is written down") {
        session.save_before_sending();
    }
    sent
}

/// Reads a client's next messages among the offsets that the log no longer has, and reports if it may have lost any.
async fn read_backlog(
    client: &Client,
    is_persistent: bool,
    partition: PartitionId,
    gone: Range<Offset>,
) -> Result<Page, HubError> {
    let (page, has_lost) = client.broker.read_backlog(&client.id, partition, gone).await?;
    // Nothing is kept for subscriptions that aren't stored.
    if has_lost || !is_persistent && page.messages.is_empty() {
        report_missed(client, partition);
    }
    Ok(page)
}

/// Counts and logs that a client has lost messages.
fn report_missed(client: &Client, partition: PartitionId) {
    static LOG: LogLimit = LogLimit::new();
    metrics::counter!("fleetline_topics_missed_total").increment(1);
    if let Some(suppressed) = LOG.allow(&*client.id) {
        tracing::warn!(client = ?client.id, %partition, suppressed, "messages were deleted by retention or lost to disk damage before their subscriber got them");
    }
}

/// A message that hasn't expired is left out only if the client doesn't accept its size ([MQTT5-3.1.2-25]), or no packet
/// may contain its topic.
fn log_if_skipped(client: &Client, message: &Message, lives: Option<u32>, sent: Sending) {
    if sent == Sending::Skipped && lives != Some(0) {
        let reason = if message.topic().contains('\0') {
            "its topic contains a null character"
        } else {
            "it exceeds the client's Maximum Packet Size"
        };
        client.report(Event::MessageDropped, message.topic(), &reason);
    }
}
