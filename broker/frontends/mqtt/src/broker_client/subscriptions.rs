//! The subscriptions of one connection, by number, by filter and by topic.
//!
//! Invariant: no lookup or change takes time in proportion to the number of subscriptions. Most clients have only a few, which
//! are searched one by one and cost no index.

use std::collections::BTreeMap;

use fleetline_topics::Message;
use fleetline_topics::index::Index;
use fleetline_topics::matching::matches;
use fleetline_topics_service::clients::Rights;
use fleetline_topics_service::sessions::SubscriptionRow;
use fleetline_types::{Offset, PartitionId};
use smallvec::SmallVec;

use super::shared_subscriptions::share_of;

/// With more subscriptions there is an index.
const UNINDEXED_MAX: usize = 16;

/// Numbers of subscriptions.
pub(super) type Numbers = SmallVec<u32, 4>;

/// A filter without the name of its share.
fn without_share_name(filter: &str) -> &str {
    share_of(filter).map_or(filter, |(_, filter)| filter)
}

/// A subscription of a connection.
pub(super) struct Subscription {
    pub(super) row: SubscriptionRow,
    pub(super) since: BTreeMap<PartitionId, Offset>,
    /// Its filter is wider than the client's permissions, so each message is checked.
    pub(super) is_narrowed: bool,
    /// The client has lost the permission for the filter. The subscription delivers nothing, and `row` keeps the start
    /// of its backlog.
    pub(super) is_suspended: bool,
    /// About how many bytes it takes in a saved session.
    pub(super) bytes: usize,
}

impl Subscription {
    /// Whether the client may receive a message that matches the filter.
    pub(super) fn is_permitted(&self, rights: &Rights, message: &Message) -> bool {
        !self.is_narrowed || rights.may_have_with(message.topic(), self.row.qos as u8)
    }

    /// Whether a matching message of the log is meant for this subscription of a client, whatever its permissions are.
    #[inline]
    pub(super) fn takes(&self, client: &str, partition: PartitionId, message: &Message) -> bool {
        let is_later = self.since.get(&partition).is_none_or(|from| message.offset >= *from);
        is_later && !(self.row.no_local && message.is_by(client))
    }
}

/// Whether a filter is for the `$SYS` topics.
fn is_system(filter: &str) -> bool {
    filter.starts_with("$SYS")
}

#[derive(Default)]
struct Lookup {
    by_filter: BTreeMap<Box<str>, u32>,
    /// By the filters without the names of shares.
    by_topic: Index<u32>,
}

impl Lookup {
    fn insert(&mut self, filter: &str, number: u32) {
        self.by_filter.insert(filter.into(), number);
        self.by_topic.insert(without_share_name(filter), number);
    }
}

#[derive(Default)]
pub(super) struct Subscriptions {
    /// Boxed, because the map allocates room for eleven values at once.
    by_number: BTreeMap<u32, Box<Subscription>>,
    last_number: u32,
    lookup: Option<Box<Lookup>>,
    /// How many subscriptions reach each partition.
    reached: BTreeMap<PartitionId, u32>,
    /// How many subscriptions are for `$SYS`.
    system: u32,
    bytes: usize,
}

impl Subscriptions {
    pub(super) fn len(&self) -> usize {
        self.by_number.len()
    }

    /// About how many bytes they take in a saved session.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn has_system(&self) -> bool {
        self.system > 0
    }

    /// The partitions that at least one subscription reaches.
    pub(super) fn reached(&self) -> impl Iterator<Item = PartitionId> {
        self.reached.keys().copied()
    }

    pub(super) fn numbers(&self) -> impl Iterator<Item = u32> {
        self.by_number.keys().copied()
    }

    pub(super) fn values(&self) -> impl Iterator<Item = &Subscription> {
        self.by_number.values().map(Box::as_ref)
    }

    pub(super) fn get(&self, number: &u32) -> Option<&Subscription> {
        self.by_number.get(number).map(Box::as_ref)
    }

    /// The caller must not change the filter, or the partitions in `since`.
    pub(super) fn get_mut(&mut self, number: &u32) -> Option<&mut Subscription> {
        self.by_number.get_mut(number).map(Box::as_mut)
    }

    /// The number of the subscription with exactly this filter.
    pub(super) fn find(&self, filter: &str) -> Option<u32> {
        match &self.lookup {
            Some(lookup) => lookup.by_filter.get(filter).copied(),
            None => self
                .by_number
                .iter()
                .find(|(_, subscription)| subscription.row.filter == filter)
                .map(|(number, _)| *number),
        }
    }

    /// The subscriptions that match a topic, including shared subscriptions, in the order of their numbers.
    pub(super) fn matching_with_shares(&self, topic: &str) -> Numbers {
        let Some(lookup) = &self.lookup else {
            let found = self
                .by_number
                .iter()
                .filter(|(_, subscription)| matches(without_share_name(&subscription.row.filter), topic));
            return found.map(|(number, _)| *number).collect();
        };
        let mut found = Vec::new();
        lookup.by_topic.matching(topic, &mut found);
        found.sort_unstable();
        found.into_iter().copied().collect()
    }

    /// The subscriptions that match a topic and aren't shared.
    pub(super) fn matching(&self, topic: &str) -> Numbers {
        let mut numbers = self.matching_with_shares(topic);
        numbers.retain(|number| {
            self.get(number).is_some_and(|subscription| share_of(&subscription.row.filter).is_none())
        });
        numbers
    }

    /// Adds a subscription with a new filter and an empty `since`. Returns its number.
    pub(super) fn insert(&mut self, subscription: Subscription) -> u32 {
        self.last_number += 1;
        self.bytes += subscription.bytes;
        self.system += u32::from(is_system(&subscription.row.filter));
        if self.lookup.is_none() && self.len() >= UNINDEXED_MAX {
            let lookup = self.lookup.insert(Box::default());
            self.by_number
                .iter()
                .for_each(|(number, subscription)| lookup.insert(&subscription.row.filter, *number));
        }
        if let Some(lookup) = &mut self.lookup {
            lookup.insert(&subscription.row.filter, self.last_number);
        }
        self.by_number.insert(self.last_number, Box::new(subscription));
        self.last_number
    }

    /// Sets the offset at which a subscription starts in each partition. Call this once for each subscription.
    pub(super) fn set_since(&mut self, number: u32, since: BTreeMap<PartitionId, Offset>) {
        let Some(subscription) = self.by_number.get_mut(&number) else { return };
        since.keys().for_each(|partition| *self.reached.entry(*partition).or_default() += 1);
        subscription.since = since;
    }

    /// Gives a subscription the options of a later SUBSCRIBE with the same filter.
    pub(super) fn change_options(&mut self, number: u32, row: SubscriptionRow) {
        if let Some(subscription) = self.by_number.get_mut(&number) {
            let scopes = std::mem::take(&mut subscription.row.scopes);
            subscription.row = SubscriptionRow { joined: subscription.row.joined, scopes, ..row };
        }
    }

    pub(super) fn remove(&mut self, number: u32) -> Option<Box<Subscription>> {
        let removed = self.by_number.remove(&number)?;
        let filter = removed.row.filter.as_str();
        self.bytes -= removed.bytes;
        self.system -= u32::from(is_system(filter));
        if let Some(lookup) = &mut self.lookup {
            lookup.by_filter.remove(filter);
            lookup.by_topic.remove(without_share_name(filter), &number);
        }
        for partition in removed.since.keys() {
            self.reached.entry(*partition).and_modify(|count| *count -= 1);
        }
        self.reached.retain(|_, count| *count > 0);
        Some(removed)
    }
}
