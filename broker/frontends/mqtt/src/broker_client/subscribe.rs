//! Handles SUBSCRIBE and UNSUBSCRIBE of an MQTT client.

use std::collections::BTreeSet;

use fleetline_mqtt::{RetainHandling, Subscribe, SubscribeOptions, Unsubscribe, encode, reason};
use fleetline_settings::definitions::mqtt::MQTT;
use fleetline_topics::message::TOPIC_BYTES_MAX;
use fleetline_topics_service::clients::Rights;
use fleetline_topics_service::sessions::SubscriptionRow;
use fleetline_topics_service::{RetainedCursor, Subscriber};

use super::connection::Connection;
use super::shared_subscriptions::{expand_queue, is_malformed_share, share_of};
use super::subscriptions::{PendingRetained, Stage, Subscription};
use crate::close::Close;

/// Bytes of the subscriptions of a persistent session below feature level 3, where they have to fit into its one document.
const KEPT_BYTES_MAX: usize = 40 << 10;
/// Bytes of a subscription beside its filter, and of each partition that it reaches.
const ROW_BYTES: usize = 14;

/// The acknowledgement exceeds the client's Maximum Packet Size.
fn too_large() -> Close {
    Close::error(reason::PACKET_TOO_LARGE, "answer_too_large")
}

/// Whether a client may subscribe to a filter. A filter that is wider than its permissions gets only the permitted topics.
/// That doesn't work for a share, because no other member would get the skipped messages.
pub(super) fn may_subscribe(rights: &Rights, filter: &str) -> bool {
    match share_of(filter) {
        Some((_, filter)) => rights.may_subscribe(filter),
        None => rights.may_have_part(filter),
    }
}

/// A filter of a SUBSCRIBE that isn't refused.
struct Accepted {
    /// Its position in the packet.
    position: usize,
    number: u32,
    sends_retained: bool,
}

impl Connection {
    /// Adds a subscription that hasn't joined its partitions yet. Returns its number.
    pub(super) fn add(&mut self, row: SubscriptionRow) -> u32 {
        let is_narrowed = !self.rights.may_subscribe(&row.filter);
        let bytes = row.filter.len() + ROW_BYTES * (1 + self.broker.reached(&row.filter).len());
        let number =
            self.subscriptions.insert(Subscription { row, since: Default::default(), is_narrowed, bytes });
        self.wants_system = self.subscriptions.has_system();
        number
    }

    /// The reason code with which a filter is refused, if it is.
    fn refusal(&self, filter: &str, is_new: bool, subscriptions_max: u32) -> Option<u8> {
        let is_full = self.subscriptions.len() >= subscriptions_max as usize
            || self.is_persistent
                && !self.journal.is_enabled()
                && self.subscriptions.bytes() >= KEPT_BYTES_MAX;
        match () {
            () if filter.len() > TOPIC_BYTES_MAX || is_malformed_share(filter) => {
                Some(reason::TOPIC_FILTER_INVALID)
            }
            () if !may_subscribe(&self.rights, filter) => Some(reason::NOT_AUTHORIZED),
            () if is_new && is_full => Some(reason::QUOTA_EXCEEDED),
            () => None,
        }
    }

    pub(super) async fn on_subscribe(
        &mut self,
        subscribe: Subscribe<'_>,
        output: &mut Vec<u8>,
    ) -> Result<(), Close> {
        if subscribe
            .filters
            .clone()
            .any(|(filter, options)| options.no_local && share_of(&expand_queue(filter)).is_some())
        {
            // [MQTT5-3.8.3-4]
            return Err(Close::error(reason::PROTOCOL_ERROR, "no_local"));
        }

        let subscriptions_max = self.context.gateway.hub.settings().get(&MQTT).max_subscriptions;
        self.journal.follow_level(&self.broker.sessions);
        let mut codes = Vec::new();
        let mut accepted = Vec::new();
        let mut new = BTreeSet::new();
        let mut new_shares = 0;
        for (filter, options) in subscribe.filters.clone() {
            let filter = &*expand_queue(filter);
            let known = self.subscriptions.find(filter);
            let is_shared = share_of(filter).is_some();
            let is_new_share = is_shared && known.is_none();
            let too_many =
                (is_new_share && !self.shared.has_room(new_shares)).then_some(reason::QUOTA_EXCEEDED);
            if let Some(code) = self.refusal(filter, known.is_none(), subscriptions_max).or(too_many) {
                metrics::counter!("fleetline_topics_refused_total", "what" => "subscribe").increment(1);
                codes.push(code);
                continue;
            }
            let row = self.row_of(filter, options, subscribe.subscription_id);
            let number = match known {
                Some(number) => {
                    self.shared.takes(number, row.qos);
                    self.subscriptions.change_options(number, row);
                    number
                }
                None => self.add(row),
            };
            new.extend(known.is_none().then_some(number));
            new_shares += usize::from(is_new_share);
            let wants_retained = match options.retain_handling {
                RetainHandling::Send => true,
                RetainHandling::SendIfNew => known.is_none(),
                RetainHandling::DoNotSend => false,
            };
            // A share gets no retained messages.
            accepted.push(Accepted {
                position: codes.len(),
                number,
                sends_retained: wants_retained && !is_shared,
            });
            codes.push(options.qos.bits());
        }
        self.start(&new).await;
        for Accepted { position, number, sends_retained } in accepted {
            if self.subscriptions.get(&number).is_none() {
                codes[position] = reason::UNSPECIFIED_ERROR;
                continue;
            }

            if sends_retained {
                self.queue_retained(number, new.contains(&number));
            }

            self.changed(number);
        }
        self.refuse_filters(subscribe.filters, &mut codes)?;
        // An acknowledged subscription must survive a failure of this node.
        self.must_save = true;
        self.sys_sent_at = None;
        let fits = self
            .outbound
            .fit(output, |output| encode::suback(output, self.version, subscribe.packet_id, &codes));
        fits.then_some(()).ok_or_else(too_large)
    }

    fn row_of(&self, filter: &str, options: SubscribeOptions, id: Option<u32>) -> SubscriptionRow {
        SubscriptionRow {
            filter: filter.to_owned(),
            qos: u32::from(options.qos.bits()),
            no_local: options.no_local || self.is_bridge && share_of(filter).is_none(),
            retain_as_published: options.retain_as_published || self.is_bridge,
            id: id.unwrap_or_default(),
            ..SubscriptionRow::default()
        }
    }

    /// Makes a subscription get the retained messages that match it.
    fn queue_retained(&mut self, number: u32, is_new: bool) {
        let Some(subscription) = self.subscriptions.get(&number) else { return };
        // An existing subscription gets the messages that still wait for it from the log.
        let reached = subscription.since.keys().filter(|_| !is_new);
        let until = reached
            .filter_map(|partition| Some((*partition, self.broker.position(*partition, &self.mailbox)?)));
        let messages = RetainedCursor::new(&self.broker, &subscription.row.filter);
        let pending = PendingRetained { messages, stage: Stage::New, until: until.collect() };
        self.retained.insert(number, Box::new(pending));
    }

    /// Starts new subscriptions together. Those that can't start are removed again.
    async fn start(&mut self, numbers: &BTreeSet<u32>) {
        let mut shares = Vec::new();
        for number in numbers {
            let subscription = self.subscriptions.get_mut(number);
            if let Some(subscription) = subscription.filter(|known| share_of(&known.row.filter).is_some()) {
                subscription.row.joined = self.session.number ^ u64::from(*number) << 48;
                shares.push((*number, subscription.row.clone()));
            }
        }
        for (number, error) in self.shared.join(shares).await {
            tracing::debug!(client = ?self.session.client, %error, "a share can't be joined now");
            self.leave(number);
        }
        let filter = |number: &u32| Some((*number, self.subscriptions.get(number)?.row.filter.as_str()));
        let filters: Vec<(u32, &str)> = numbers.iter().filter_map(filter).collect();
        if filters.is_empty() {
            return;
        }
        let outcomes = self.broker.subscribers.subscribe_all_anew(&self.mailbox, &filters).await;
        let numbers: Vec<u32> = filters.into_iter().map(|(number, _)| number).collect();
        for (number, outcome) in numbers.into_iter().zip(outcomes) {
            match outcome {
                Ok(since) => self.subscriptions.set_since(number, since.into_iter().collect()),
                Err(error) => {
                    tracing::debug!(client = ?self.session.client, %error, "a subscription can't begin now");
                    self.leave(number);
                }
            }
        }
    }

    pub(super) fn on_unsubscribe(
        &mut self,
        unsubscribe: Unsubscribe<'_>,
        output: &mut Vec<u8>,
    ) -> Result<(), Close> {
        let mut codes = Vec::new();
        for filter in unsubscribe.filters {
            let filter = &*expand_queue(filter);
            let Some(number) = self.subscriptions.find(filter) else {
                codes.push(reason::NO_SUBSCRIPTION_EXISTED);
                continue;
            };
            self.leave(number);
            self.unsubscribed(filter.to_owned());
            codes.push(reason::SUCCESS);
        }
        self.must_save = true;
        let fits = self
            .outbound
            .fit(output, |output| encode::unsuback(output, self.version, unsubscribe.packet_id, &codes));
        fits.then_some(()).ok_or_else(too_large)
    }

    /// Ends all subscriptions of the connection.
    pub(super) fn leave_all(&mut self) {
        let numbers: Vec<u32> = self.subscriptions.numbers().collect();
        for number in numbers {
            self.leave(number);
        }
    }

    fn leave(&mut self, number: u32) {
        let Some(ended) = self.subscriptions.remove(number) else { return };
        self.wants_system = self.subscriptions.has_system();
        self.retained.remove(&number);
        self.unjournaled.remove(&number);
        self.shared.leave(number);
        self.broker.unsubscribe(&ended.row.filter, &Subscriber { mailbox: self.mailbox.clone(), number });
    }
}
