//! Sends messages to a client, in this order: those of an earlier connection, retained messages, shared subscriptions, the
//! log.

use std::time::Duration;

use fleetline_hub::stream::HubError;
use fleetline_topics::Message;
use fleetline_topics_service::RetainedCursor;
use fleetline_topics_service::sessions::SubscriptionRow;
use fleetline_types::{Offset, PartitionId, mutant};
use smallvec::SmallVec;
use tokio::time::Instant;

use super::connection::{Connection, OUTPUT_BYTES};
use super::outbound::{Origin, Sending, Sent};
use super::subscriptions::Stage;
use crate::close::Close;
use crate::refusal_log::Event;

/// The delay after a failed read.
const READ_RETRY_DELAY: Duration = Duration::from_millis(200);
/// How long the connection reads for its client before it handles the client's packets again.
const READ_TURN: Duration = Duration::from_millis(100);
/// With more subscriptions a client that is behind reads every message: that costs less than a search for each filter.
const SEARCHED_MAX: usize = 256;

impl Connection {
    /// Whether the client takes a message now.
    pub(super) fn may_send(&self) -> bool {
        self.outbound.has_room() && self.paused.is_none_or(|until| until <= Instant::now())
    }

    /// Whether repeated or retained messages have to be read and sent before the queued messages.
    pub(super) fn has_earlier(&self) -> bool {
        !self.outbound.lost.is_empty() || !self.retained.is_empty()
    }

    /// Sends the queued messages, as far as the client's window allows. Returns whether more could be sent after a read.
    pub(super) fn send(&mut self, output: &mut Vec<u8>) -> bool {
        if !self.may_send() || output.len() >= OUTPUT_BYTES {
            return false;
        }
        if self.has_earlier() {
            return true;
        }
        while let Some((number, partition, message)) = self.shared.take() {
            if output.len() >= OUTPUT_BYTES
                || self.deliver_shared(number, partition, &message, output) == Sending::Full
            {
                self.shared.put_back(number, partition, message);
                return false;
            }
        }
        let is_empty = self.mailbox.clone().offer(|next| {
            let numbers = next.subscriptions.numbers();
            output.len() < OUTPUT_BYTES
                && self.deliver(next.partition, &next.message, numbers, output) != Sending::Full
        });
        is_empty && self.outbound.has_room() && output.len() < OUTPUT_BYTES && self.mailbox.behind().is_some()
    }

    /// Reads and sends messages, after [`Connection::send`] has returned `true`.
    pub(super) async fn read_and_send(&mut self, output: &mut Vec<u8>) -> Result<(), Close> {
        let begun = Instant::now();
        loop {
            if let Some(sent) = self.outbound.lost.front().copied() {
                self.repeat(sent, output).await;
            } else if !self.retained.is_empty() {
                self.send_retained(output).await;
            } else if let Some((partition, at)) = self.mailbox.behind() {
                let before = output.len();
                self.catch_up(partition, at, output).await?;
                if output.len() == before {
                    // Handle the client's packets between reads that find nothing.
                    return Ok(());
                }
            }
            if !self.send(output) || begun.elapsed() >= READ_TURN {
                return Ok(());
            }
        }
    }

    /// The remaining expiry interval of a message, in seconds.
    fn lives(&self, message: &Message) -> Option<u32> {
        message.lives_by(|| self.now())
    }

    /// Reads a message that was in flight when an earlier connection ended; `None` if it no longer exists.
    async fn read_again(&mut self, sent: Sent) -> Result<Option<Message>, HubError> {
        match self.broker.read_one(sent.partition, sent.offset).await {
            Err(HubError::OffsetGone { .. }) => {}
            found => return found,
        }
        let Some(topic) = self.outbound.retained_topic(&sent) else {
            metrics::counter!("fleetline_topics_missed_total").increment(1);
            return Ok(None);
        };
        // A retained message outlives the log. If it was replaced, the subscription gets the newer message from the log.
        let found = self.broker.retained.next_retained(&mut RetainedCursor::new(&self.broker, topic)).await?;
        Ok(found.map(|(_, message)| message).filter(|message| message.offset == sent.offset))
    }

    /// Sends a message again that was in flight when an earlier connection ended.
    async fn repeat(&mut self, sent: Sent, output: &mut Vec<u8>) {
        let found = match self.read_again(sent).await {
            Ok(found) => found,
            Err(error) => {
                tracing::debug!(client = ?self.session.client, %error, "the log can't be read now");
                self.paused = Some(Instant::now() + READ_RETRY_DELAY);
                return;
            }
        };
        // The client's permissions may have changed since.
        let found = found.filter(|message| self.rights.may_have(message.topic()));
        let numbers = self.subscriptions.matching_with_shares(found.as_ref().map_or("", Message::topic));
        let wanted: Vec<&SubscriptionRow> =
            numbers.iter().filter_map(|number| Some(&self.subscriptions.get(number)?.row)).collect();
        self.outbound.repeat(self.version, found.as_ref(), &wanted, self.now(), output);
    }

    /// Sends some retained messages of the newest subscription that has yet to get any.
    async fn send_retained(&mut self, output: &mut Vec<u8>) {
        if self.retained.last_key_value().is_some_and(|(_, pending)| pending.stage != Stage::Begun) {
            if let Err(error) = self.prefetch_retained().await {
                tracing::debug!(%error, "retained messages can't be read now");
                self.paused = Some(Instant::now() + READ_RETRY_DELAY);
            }
            return;
        }
        let Some((number, mut pending)) = self.retained.pop_last() else { return };
        self.changed(number);
        let Some(subscription) = self.subscriptions.get(&number) else { return };
        while output.len() < OUTPUT_BYTES && self.outbound.has_room() {
            let until = |partition: PartitionId| {
                pending.until.get(&partition).or_else(|| subscription.since.get(&partition)).copied()
            };
            let Some((partition, message)) = pending.messages.take() else {
                match self.broker.retained.read_retained(&mut pending.messages, until).await {
                    Ok(true) => continue,
                    Ok(false) => return,
                    Err(error) => {
                        tracing::debug!(%error, "retained messages can't be read now");
                        self.paused = Some(Instant::now() + READ_RETRY_DELAY);
                        break;
                    }
                }
            };
            if until(partition).is_some_and(|until| message.offset >= until)
                || !subscription.lets_through(&self.rights, message)
            {
                continue;
            }
            let lives = self.lives(message);
            let wanted = [&subscription.row];
            let sent = self.outbound.send(
                self.version,
                partition,
                message,
                &wanted,
                Origin::Retained,
                lives,
                output,
            );
            self.log_if_too_large(message, lives, sent);
            self.must_save |= sent == Sending::Once;
        }
        self.retained.insert(number, pending);
    }

    /// A message that hasn't expired is left out only if the client doesn't accept its size ([MQTT5-3.1.2-25]).
    fn log_if_too_large(&self, message: &Message, lives: Option<u32>, sent: Sending) {
        if sent == Sending::Skipped && lives != Some(0) {
            self.report(
                Event::MessageDropped,
                message.topic(),
                &"it exceeds the client's Maximum Packet Size",
            );
        }
    }

    fn deliver_shared(
        &mut self,
        number: u32,
        partition: PartitionId,
        message: &Message,
        output: &mut Vec<u8>,
    ) -> Sending {
        let Some(subscription) = self.subscriptions.get(&number) else { return Sending::Skipped };
        let lives = self.lives(message);
        let wanted = [&subscription.row];
        let way = Origin::Shared(number);
        let sent = self.outbound.send(self.version, partition, message, &wanted, way, lives, output);
        self.log_if_too_large(message, lives, sent);
        let needs_no_answer = subscription.row.qos == 0 || message.qos() == 0;
        if sent == Sending::Skipped || sent == Sending::Written && needs_no_answer {
            self.shared.done(number, partition, message.offset);
        }
        if sent == Sending::Once {
            self.shared.begun(number, partition, message.offset);
            self.changed(number);
            self.must_save = true;
        }
        sent
    }

    fn deliver(
        &mut self,
        partition: PartitionId,
        message: &Message,
        numbers: &[u32],
        output: &mut Vec<u8>,
    ) -> Sending {
        let wants = |number: &u32| {
            let subscription = self.subscriptions.get(number)?;
            let is_later = subscription.since.get(&partition).is_none_or(|from| message.offset >= *from);
            let is_own = subscription.row.no_local && message.is_by(&self.session.client);
            (is_later && !is_own && subscription.lets_through(&self.rights, message))
                .then_some(&subscription.row)
        };
        let mut wanted = SmallVec::<[&SubscriptionRow; 4]>::new();
        numbers.iter().filter_map(wants).for_each(|row| wanted.push(row));
        if wanted.is_empty() || self.outbound.is_done(partition, message.offset) {
            return Sending::Skipped;
        }
        let lives = self.lives(message);
        let sent = self.outbound.send(self.version, partition, message, &wanted, Origin::Live, lives, output);
        self.log_if_too_large(message, lives, sent);
        self.is_changed |= message.is_stored();
        // The packet ID must be saved first. Otherwise the client couldn't recognize a duplicate after a failover.
        let is_once = sent == Sending::Once;
        self.must_save |= is_once && !mutant("a message leaves before its packet id is written down");
        sent
    }

    /// Reads a page of the log for a client that was offline or slow.
    async fn catch_up(
        &mut self,
        partition: PartitionId,
        at: Offset,
        output: &mut Vec<u8>,
    ) -> Result<(), Close> {
        let filters: Vec<&str> = if self.subscriptions.len() > SEARCHED_MAX {
            vec!["#"]
        } else {
            self.subscriptions.values().map(|known| known.row.filter.as_str()).collect()
        };
        let page = match self.broker.read(partition, at, filters.into_iter()).await {
            Ok(page) => page,
            Err(HubError::OffsetGone { start, .. }) => {
                metrics::counter!("fleetline_topics_missed_total").increment(1);
                tracing::warn!(client = ?self.session.client, %partition, "messages were deleted by retention or lost to disk damage before their subscriber got them");
                self.mailbox.read_from(partition, start);
                return Ok(());
            }
            Err(error) => {
                tracing::debug!(client = ?self.session.client, %partition, %error, "the log can't be read now");
                self.paused = Some(Instant::now() + READ_RETRY_DELAY);
                return Ok(());
            }
        };
        for message in page.messages {
            let numbers = self.subscriptions.matching(message.topic());
            // QoS 0 messages aren't queued for an offline client.
            let is_missed = self.outbound.was_away(partition, message.offset)
                && (message.qos() == 0
                    || numbers
                        .iter()
                        .filter_map(|number| self.subscriptions.get(number))
                        .all(|known| known.row.qos == 0));
            if numbers.is_empty() || is_missed {
                continue;
            }
            if self.deliver(partition, &message, &numbers, output) == Sending::Full {
                self.mailbox.read_from(partition, message.offset);
                return Ok(());
            }
        }
        if !page.is_end || !self.broker.rejoin(partition, &self.mailbox, page.next) {
            self.mailbox.read_from(partition, page.next);
        }
        Ok(())
    }
}
