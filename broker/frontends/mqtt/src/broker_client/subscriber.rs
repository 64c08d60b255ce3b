//! Starts and ends the subscriptions of an MQTT client, and holds the sources from which they get messages.
//!
//! Not here: finding a subscription (`subscriptions`), and sending its messages (`delivery`).

use std::collections::BTreeSet;
use std::sync::Arc;

use fleetline_mqtt::{Dialect, FilterIter, RetainHandling, Subscribe, SubscribeOptions, Unsubscribe, reason};
use fleetline_settings::definitions::mqtt::MQTT;
use fleetline_topics::message::TOPIC_BYTES_MAX;
use fleetline_topics::names::check_length;
use fleetline_topics_service::sessions::{Session, SubscriptionRow};
use fleetline_topics_service::{Broker, Mailbox, RetainedCursor};

use super::client::Client;
use super::open_session::OpenSession;
use super::retained_backlog::RetainedBacklog;
use super::shared_subscriptions::{Memberships, expand_queue, is_malformed_share, share_of};
use super::subscriptions::{Subscription, Subscriptions};
use super::withheld::Withheld;
use crate::close_reason::Close;
use crate::refusal_log::Event;

/// A client whose subscriptions have this many bytes gets no more filters above [`TOPIC_BYTES_MAX`].
const LONG_FILTERS_BYTES_MAX: usize = 8 << 20;
/// Bytes of a subscription beside its filter, and of each partition that it reaches.
const ROW_BYTES: usize = 14;

/// A filter of a SUBSCRIBE that isn't refused.
struct Accepted {
    number: u32,
    sends_retained: bool,
}

/// The subscribing side of a connection.
pub(super) struct Subscriber {
    pub(super) subscriptions: Subscriptions,
    /// The live messages of the subscriptions that aren't shared.
    pub(super) mailbox: Arc<Mailbox>,
    pub(super) retained: RetainedBacklog,
    pub(super) shared: Memberships,
    pub(super) withheld: Withheld,
}

impl Subscriber {
    pub(super) fn new(broker: Arc<Broker>, session: &Session) -> Subscriber {
        Subscriber {
            subscriptions: Subscriptions::default(),
            mailbox: Arc::new(Mailbox::of(session.client.clone())),
            retained: RetainedBacklog::default(),
            shared: Memberships::new(broker, session),
            withheld: Withheld::default(),
        }
    }

    /// Adds a subscription that hasn't joined its partitions yet. Returns its number.
    pub(super) fn add(&mut self, client: &Client, row: SubscriptionRow) -> u32 {
        let is_narrowed = !client.rights.may_subscribe(&row.filter);
        let bytes = row.filter.len() + ROW_BYTES * (1 + client.broker.reached(&row.filter).len());
        let is_suspended = !client.rights.may_use_filter(&row.filter);
        let since = Default::default();
        self.subscriptions.insert(Subscription { row, since, is_narrowed, is_suspended, bytes })
    }

    /// The reason code with which a filter is refused, if it is.
    fn refusal(
        &self,
        client: &Client,
        filter: &str,
        qos: u8,
        is_new: bool,
        subscriptions_max: u32,
    ) -> Option<u8> {
        let is_full = self.subscriptions.len() >= subscriptions_max as usize
            || filter.len() > TOPIC_BYTES_MAX && self.subscriptions.bytes() >= LONG_FILTERS_BYTES_MAX;
        match () {
            () if check_length(filter).is_err() || is_malformed_share(filter) => {
                Some(reason::TOPIC_FILTER_INVALID)
            }
            () if !client.rights.may_use_filter_with(filter, qos) => Some(reason::NOT_AUTHORIZED),
            () if is_new && is_full => Some(reason::QUOTA_EXCEEDED),
            () => None,
        }
    }

    /// Handles a SUBSCRIBE. Returns the codes for its SUBACK.
    pub(super) async fn subscribe(
        &mut self,
        client: &Client,
        session: &mut OpenSession,
        subscribe: Subscribe<'_>,
    ) -> Result<Vec<u8>, Close> {
        if subscribe
            .filters
            .clone()
            .any(|(filter, options)| options.no_local && share_of(&expand_queue(filter)).is_some())
        {
            // [MQTT5-3.8.3-4]
            return Err(Close::error(reason::PROTOCOL_ERROR, "no_local"));
        }

        let subscriptions_max = client.context.gateway.hub.settings().get(&MQTT).max_subscriptions;
        let mut codes = Vec::new();
        let mut accepted = Vec::new();
        let mut new = BTreeSet::new();
        let mut new_shares = 0;
        for (filter, options) in subscribe.filters.clone() {
            let filter = &*expand_queue(filter);
            let existing = self.subscriptions.find(filter);
            let is_shared = share_of(filter).is_some();
            let is_new_share = is_shared && existing.is_none();
            let too_many =
                (is_new_share && !self.shared.has_room(new_shares)).then_some(reason::QUOTA_EXCEEDED);
            if let Some(code) = self
                .refusal(client, filter, options.qos.bits(), existing.is_none(), subscriptions_max)
                .or(too_many)
            {
                metrics::counter!("fleetline_topics_refused_total", "what" => "subscribe").increment(1);
                codes.push(code);
                continue;
            }
            let row = row_of(client, filter, options, subscribe.subscription_id);
            let number = match existing {
                Some(number) => {
                    self.shared.takes(number, row.qos);
                    self.subscriptions.change_options(number, row);
                    number
                }
                None => self.add(client, row),
            };
            if let Some(subscription) =
                self.subscriptions.get_mut(&number).filter(|_| session.is_persistent())
            {
                subscription.row.note_scope(&client.rights);
            }
            new.extend(existing.is_none().then_some(number));
            new_shares += usize::from(is_new_share);
            let wants_retained = match options.retain_handling {
                RetainHandling::Send => true,
                RetainHandling::SendIfNew => existing.is_none(),
                RetainHandling::DoNotSend => false,
            };
            // A share gets no retained messages.
            accepted.push(Accepted { number, sends_retained: wants_retained && !is_shared });
            codes.push(options.qos.bits());
        }
        if session.is_persistent() {
            let filters = self.filters_with_backlog(&accepted);
            client.broker.keep_telemetry_for(&filters).await;
        }
        self.start(client, session, &new).await;
        for Accepted { number, sends_retained } in accepted {
            if self.subscriptions.get(&number).is_none() {
                // Clients don't repeat a refused subscription, but they subscribe again after they reconnect.
                return Err(Close::error(reason::SERVER_BUSY, "unavailable"));
            }

            if sends_retained {
                self.queue_retained(&client.broker, number, new.contains(&number));
            }

            session.subscription_changed(number);
        }
        refuse_filters(client, subscribe.filters, &mut codes)?;
        // An acknowledged subscription must survive a failure of this node.
        session.save_before_sending();
        Ok(codes)
    }

    /// The accepted filters with QoS 1 or 2.
    fn filters_with_backlog(&self, accepted: &[Accepted]) -> Vec<&str> {
        let subscriptions = accepted.iter().filter_map(|accepted| self.subscriptions.get(&accepted.number));
        subscriptions
            .filter(|subscription| subscription.row.qos > 0)
            .map(|subscription| subscription.row.filter.as_str())
            .collect()
    }

    /// Makes a subscription get the retained messages that match it.
    fn queue_retained(&mut self, broker: &Broker, number: u32, is_new: bool) {
        let Some(subscription) = self.subscriptions.get(&number) else { return };
        // An existing subscription gets them after its backlog. That may lack the newest values, because its size is limited.
        let reached = subscription.since.keys().filter(|_| !is_new);
        let until = reached.filter_map(|partition| Some((*partition, broker.live_offset(*partition)?)));
        let messages = RetainedCursor::new(broker, &subscription.row.filter);
        self.retained.add(number, messages, until.collect());
    }

    /// Starts new subscriptions together. Those that can't start are removed again.
    async fn start(&mut self, client: &Client, session: &mut OpenSession, numbers: &BTreeSet<u32>) {
        let mut shares = Vec::new();
        for number in numbers {
            let subscription = self.subscriptions.get_mut(number);
            if let Some(subscription) =
                subscription.filter(|subscription| share_of(&subscription.row.filter).is_some())
            {
                subscription.row.joined = session.stored.number ^ u64::from(*number) << 48;
                shares.push((*number, subscription.row.clone()));
            }
        }
        for (number, error) in self.shared.join(shares).await {
            tracing::debug!(client = ?client.id, %error, "a share can't be joined now");
            self.stop(&client.broker, session, number);
        }
        let filter = |number: &u32| Some((*number, self.subscriptions.get(number)?.row.filter.as_str()));
        let filters: Vec<(u32, &str)> = numbers.iter().filter_map(filter).collect();
        if filters.is_empty() {
            return;
        }
        let outcomes = client.broker.subscribers.subscribe_all_anew(&self.mailbox, &filters).await;
        let numbers: Vec<u32> = filters.into_iter().map(|(number, _)| number).collect();
        for (number, outcome) in numbers.into_iter().zip(outcomes) {
            match outcome {
                Ok(since) => self.subscriptions.set_since(number, since.into_iter().collect()),
                Err(error) => {
                    tracing::debug!(client = ?client.id, %error, "a subscription can't begin now");
                    self.stop(&client.broker, session, number);
                }
            }
        }
    }

    /// Handles an UNSUBSCRIBE. Returns the codes for its UNSUBACK.
    pub(super) fn unsubscribe(
        &mut self,
        broker: &Broker,
        session: &mut OpenSession,
        unsubscribe: Unsubscribe<'_>,
    ) -> Vec<u8> {
        let mut codes = Vec::new();
        for filter in unsubscribe.filters {
            let filter = &*expand_queue(filter);
            let Some(number) = self.subscriptions.find(filter) else {
                codes.push(reason::NO_SUBSCRIPTION_EXISTED);
                continue;
            };
            if let Some(suspended) =
                self.subscriptions.get(&number).filter(|subscription| subscription.is_suspended)
            {
                self.shared.resign(&suspended.row);
            }
            self.stop(broker, session, number);
            self.withheld.check_again();
            session.unsubscribed(filter.to_owned());
            codes.push(reason::SUCCESS);
        }
        session.save_before_sending();
        codes
    }

    /// Stops all subscriptions, because the connection ends. Its DISCONNECT may have set a new session expiry interval.
    pub(super) async fn stop_all(
        &mut self,
        broker: &Broker,
        session: &mut OpenSession,
        expiry_secs: Option<u32>,
    ) {
        self.shared.end(expiry_secs).await;
        let numbers: Vec<u32> = self.subscriptions.numbers().collect();
        for number in numbers {
            self.stop(broker, session, number);
        }
    }

    fn stop(&mut self, broker: &Broker, session: &mut OpenSession, number: u32) {
        let Some(ended) = self.subscriptions.remove(number) else { return };
        self.retained.remove(number);
        session.subscription_stopped(number);
        self.shared.leave(number);
        let subscriber = fleetline_topics_service::Subscriber { mailbox: self.mailbox.clone(), number };
        broker.unsubscribe(&ended.row.filter, &subscriber);
    }
}

fn row_of(client: &Client, filter: &str, options: SubscribeOptions, id: Option<u32>) -> SubscriptionRow {
    SubscriptionRow {
        filter: filter.to_owned(),
        qos: u32::from(options.qos.bits()),
        no_local: options.no_local || client.is_bridge && share_of(filter).is_none(),
        retain_as_published: options.retain_as_published || client.is_bridge,
        id: id.unwrap_or_default(),
        ..SubscriptionRow::default()
    }
}

/// Logs the refused filters of a SUBSCRIBE, and turns `codes` (those of MQTT 5) into the codes that this client gets.
///
/// MQTT 3.1 has no failure code. Its standard grants a forbidden subscription, which then gets no messages. Any other
/// failure ends the connection, because the client would wait for messages that never come.
fn refuse_filters(client: &Client, filters: FilterIter<'_>, codes: &mut [u8]) -> Result<(), Close> {
    let refused = filters.zip(codes).filter(|(_, code)| **code >= reason::UNSPECIFIED_ERROR);
    for ((filter, options), code) in refused {
        let text = match *code {
            reason::NOT_AUTHORIZED => "the login has no permission to subscribe to this filter",
            reason::TOPIC_FILTER_INVALID => "the filter is too long, or is `$queue/` without a filter",
            _ => "the client or the shared subscription has reached its limit",
        };
        client.report(Event::SubscriptionRefused, filter, &text);
        *code = match (client.terms.dialect, *code) {
            (Dialect::V31, reason::NOT_AUTHORIZED) => options.qos.bits(),
            (Dialect::V31, code) => return Err(Close::error(code, "subscribe")),
            (Dialect::Standard, reason::NOT_AUTHORIZED) => client.terms.forbidden,
            (Dialect::Standard, code) => code,
        };
    }
    Ok(())
}
