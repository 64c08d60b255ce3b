//! The messages that a session or a shared subscription waits for in one partition, according to its document.

use std::collections::BTreeMap;
use std::sync::Arc;

use fleetline_hub::stream::HubError;
use fleetline_topics::Message;
use fleetline_types::PartitionId;

use super::rows::{ANY_SUSPENDED, Owner, Queue, Queued};
use super::store::Backlogs;
use crate::clients::grant::GrantRow;
use crate::clients::permissions::Rights;
use crate::positions::CursorRow;
use crate::sessions::ownership::StoredIdentity;
use crate::sessions::rows::{ScopeRow, StoredSession};
use crate::sessions::scopes::was_permitted;
use crate::shared_subscriptions::rows::{SHARES, ShareRow, topic_hash};

/// The approximate memory of a waiter and of each filter while messages are matched, beside their texts.
const WAITER_BYTES: usize = 400;
const FILTER_BYTES: usize = 400;

/// A subscription with QoS 1 or 2.
pub(super) struct Filter {
    pub(super) text: Box<str>,
    /// The hash of its text, which is neither 0 nor [`ANY_SUSPENDED`].
    pub(super) hash: u32,
    /// Its backlog has a limit of its own, so that it can't displace the messages of the other subscriptions.
    pub(super) is_suspended: bool,
    /// The next offset to read for this filter.
    next: u64,
    no_local: bool,
    scopes: Vec<ScopeRow>,
}

impl Filter {
    fn new(text: &str, next: u64) -> Filter {
        Filter {
            text: text.into(),
            hash: topic_hash(text).clamp(1, ANY_SUSPENDED - 1),
            is_suspended: false,
            next,
            no_local: false,
            scopes: Vec::new(),
        }
    }
}

/// Whether a filter waits for a message.
pub(super) enum Want {
    No,
    Yes,
    /// The filter has lost the permission for the message's topic, but not for all its topics.
    WhenPermitted,
}

/// A session or a shared subscription in one partition.
pub(crate) struct Waiter {
    pub(super) owner: Owner,
    pub(super) partition: PartitionId,
    /// A connection has the session, so its client may be further than the document says.
    pub(super) is_connected: bool,
    /// The session ends with its connection, which therefore never saves its progress.
    pub(super) is_unsaved: bool,
    pub(super) filters: Vec<Filter>,
    /// The unfinished messages that were sent or withheld, in order. They are needed whatever the filters are.
    pub(super) open: Vec<u64>,
    /// The messages among them that were withheld, in order.
    withheld: Vec<u64>,
    /// The session's withheld messages in all partitions, which share one limit. Set only if `withheld` isn't empty.
    pub(super) withheld_in_all: usize,
    /// Its cursor.
    next: u64,
    /// The later messages that are done, in order.
    done: Vec<u64>,
    /// Where reading continues for the parked topics of a share, by their hashes.
    parked: BTreeMap<u32, u64>,
    /// The session's login, and the address of an anonymous client. Both may be empty.
    login: Box<str>,
    anonymous_from: Box<str>,
    /// The permissions that the authentication service has granted the session's login.
    grant: Option<Arc<GrantRow>>,
}

/// The waiters of one owner, while they are collected.
struct Waiters {
    owner: Owner,
    by_partition: BTreeMap<u32, Waiter>,
}

impl Waiters {
    fn new(owner: Owner, cursors: &[CursorRow]) -> Waiters {
        let mut waiters = Waiters { owner, by_partition: BTreeMap::new() };
        for cursor in cursors {
            let waiter = waiters.of(cursor.partition);
            waiter.next = cursor.next;
            waiter.done.clone_from(&cursor.done);
        }
        waiters
    }

    fn of(&mut self, partition: u32) -> &mut Waiter {
        self.by_partition.entry(partition).or_insert_with(|| Waiter {
            owner: self.owner.clone(),
            partition: PartitionId(partition),
            is_connected: false,
            is_unsaved: false,
            filters: Vec::new(),
            open: Vec::new(),
            withheld: Vec::new(),
            withheld_in_all: 0,
            next: u64::MAX,
            done: Vec::new(),
            parked: BTreeMap::new(),
            login: Box::default(),
            anonymous_from: Box::default(),
            grant: None,
        })
    }

    /// Returns the waiters that have a filter or an unfinished message.
    fn finish(self) -> Vec<Waiter> {
        let mut waiters: Vec<Waiter> = self.by_partition.into_values().collect();
        waiters.retain(|waiter| !waiter.filters.is_empty() || !waiter.open.is_empty());
        for waiter in &mut waiters {
            waiter.open.sort_unstable();
            waiter.withheld.sort_unstable();
            waiter.done.sort_unstable();
        }
        waiters
    }
}

impl Waiter {
    /// The waiters of a session whose row has all its subscriptions.
    pub(crate) fn of_session(stored: &StoredSession) -> Vec<Waiter> {
        let StoredSession { client, row, extension, .. } = stored;
        let mut waiters = Waiters::new(Owner::Session(Arc::from(client.as_str())), &row.cursors);
        for open in row.open.iter().filter(|open| open.retained == 0 && !open.received) {
            waiters.of(open.partition).open.push(open.offset);
        }
        let all_withheld = row.withheld.as_ref().map_or(&[][..], |withheld| &withheld.messages[..]);
        for withheld in all_withheld {
            let waiter = waiters.of(withheld.partition);
            waiter.open.push(withheld.offset);
            waiter.withheld.push(withheld.offset);
            waiter.withheld_in_all = all_withheld.len();
        }
        for subscription in row.subscriptions.iter().filter(|subscription| subscription.qos > 0) {
            for since in &subscription.since {
                let waiter = waiters.of(since.partition);
                let (is_suspended, no_local) = (subscription.suspended, subscription.no_local);
                // The cursor moves on without a suspended subscription.
                let next = if is_suspended { since.next } else { since.next.max(waiter.next) };
                waiter.filters.push(Filter {
                    is_suspended,
                    no_local,
                    scopes: subscription.scopes.clone(),
                    ..Filter::new(&subscription.filter, next)
                });
            }
        }
        let grant: Option<Arc<GrantRow>> = extension.grant.clone().map(Arc::from);
        for waiter in waiters.by_partition.values_mut() {
            waiter.grant.clone_from(&grant);
            waiter.is_connected = row.owner.is_some();
            waiter.is_unsaved = row.expiry_secs == 0;
            waiter.anonymous_from = extension.anonymous_from.as_str().into();
            if extension.login_is_identity {
                waiter.login = row.login.as_str().into();
            }
        }
        waiters.finish()
    }

    pub(super) fn of_share(share: &str, row: &ShareRow) -> Vec<Waiter> {
        let mut waiters = Waiters::new(Owner::Share(Arc::from(share)), &row.cursors);
        let filter = share.split_once('/').map_or("", |(_, filter)| filter);
        for waiter in waiters.by_partition.values_mut() {
            waiter.filters.push(Filter::new(filter, waiter.next));
        }
        for open in row.open.iter().chain(row.members.iter().flat_map(|member| &member.bound)) {
            waiters.of(open.partition).open.push(open.offset);
        }
        for parked in &row.parked {
            waiters.of(parked.partition).parked.insert(parked.topic, parked.from);
        }
        waiters.finish()
    }

    /// Reads the waiters of an owner. There are none if it has ended.
    pub(super) async fn find(backlogs: &Backlogs, owner: &Owner) -> Result<Vec<Waiter>, HubError> {
        match owner {
            Owner::Session(client) => match backlogs.sessions.find(client).await? {
                Some(stored) => Waiter::of_stored(backlogs, stored).await,
                None => Ok(Vec::new()),
            },
            Owner::Share(share) => {
                let row = backlogs.documents.get(SHARES, share).await?.value;
                Ok(row.map(|row| Waiter::of_share(share, &row)).unwrap_or_default())
            }
        }
    }

    /// The waiters of a session's document. There are none if the session has expired.
    pub(super) async fn of_stored(
        backlogs: &Backlogs,
        stored: StoredSession,
    ) -> Result<Vec<Waiter>, HubError> {
        if backlogs.sessions.is_over(&stored.row) {
            return Ok(Vec::new());
        }
        Ok(backlogs.sessions.complete(stored).await?.as_ref().map(Waiter::of_session).unwrap_or_default())
    }

    /// The approximate memory use, in bytes.
    pub(super) fn memory(&self) -> usize {
        let filters: usize = self.filters.iter().map(|filter| FILTER_BYTES + 2 * filter.text.len()).sum();
        let scopes = self.filters.iter().flat_map(|filter| &filter.scopes);
        let rules: usize =
            scopes.flat_map(|scope| scope.allow.iter().chain(&scope.deny)).map(|rule| 32 + rule.len()).sum();
        WAITER_BYTES
            + filters
            + rules
            + 48 * (self.open.len() + self.parked.len())
            + 8 * (self.done.len() + self.withheld.len())
    }

    /// The first offset that it reads for a parked topic.
    fn first_parked(&self) -> u64 {
        self.parked.values().copied().fold(u64::MAX, u64::min)
    }

    /// The first offset that it may need.
    pub(super) fn first(&self) -> u64 {
        let unread = self.filters.iter().map(|filter| filter.next);
        unread.chain(self.open.first().copied()).fold(self.first_parked(), u64::min)
    }

    fn is_open(&self, offset: u64) -> bool {
        self.open.binary_search(&offset).is_ok()
    }

    pub(super) fn is_withheld(&self, offset: u64) -> bool {
        self.withheld.binary_search(&offset).is_ok()
    }

    /// Whether its document says that a subscription or a message waits for a permission.
    pub(super) fn awaits_permission(&self) -> bool {
        !self.withheld.is_empty() || self.filters.iter().any(|filter| filter.is_suspended)
    }

    /// The filters that may have yet to deliver a queued message.
    fn awaiting(&self, queued: Queued) -> impl Iterator<Item = &Filter> {
        let is_parked = queued.offset >= self.first_parked();
        let own = self
            .filters
            .iter()
            .filter(move |filter| [0, ANY_SUSPENDED, filter.hash].contains(&queued.filter));
        own.filter(move |filter| is_parked || queued.offset >= filter.next)
    }

    /// How many messages of its pruned queue count toward each limit: that of the active subscriptions, and that of the suspended
    /// subscriptions and the withheld messages.
    pub(super) fn lengths(&self, queue: &Queue) -> [usize; 2] {
        let is_active = |queued: &&Queued| {
            if self.is_open(queued.offset) {
                return !self.is_withheld(queued.offset);
            }
            queued.filter != ANY_SUSPENDED && self.awaiting(**queued).any(|filter| !filter.is_suspended)
        };
        let active = queue.messages.iter().filter(is_active).count();
        [active, queue.messages.len() - active]
    }

    /// Removes the finished and the expired messages from its queue, and a loss that it has passed.
    pub(super) fn prune(&self, queue: &mut Queue, now_ms: u64) {
        queue.messages.retain(|queued| {
            let is_over = queued.has_expired(now_ms) || self.done.binary_search(&queued.offset).is_ok();
            // A message that was sent is sent again although it has expired.
            self.is_open(queued.offset) || !is_over && self.awaiting(*queued).next().is_some()
        });
        if queue.lost_before <= self.first() {
            queue.lost_before = 0;
        }
    }

    /// Whether it waits for a message that matches one of its filters. `rights` are those of [`Waiter::narrowing_rights`].
    pub(super) fn wants(&self, filter: &Filter, message: &Message, rights: Option<&Rights>) -> Want {
        let offset = message.offset.0;
        let is_parked = || self.parked.get(&topic_hash(message.topic())).is_some_and(|from| offset >= *from);
        let is_unread = (offset >= filter.next || is_parked()) && self.done.binary_search(&offset).is_err();
        let is_own = || matches!(&self.owner, Owner::Session(client) if message.is_by(client));
        if !is_unread || (filter.no_local && is_own()) {
            return Want::No;
        }
        let Some(rights) = rights.filter(|rights| !rights.may_have(message.topic())) else {
            return Want::Yes;
        };
        if !was_permitted(&filter.scopes, message.topic()) {
            Want::No
        } else if rights.may_have_part(&filter.text) {
            Want::WhenPermitted
        } else {
            // The whole subscription waits for its permission to return.
            Want::Yes
        }
    }

    /// The login whose permissions can be narrower than the filters. It is empty for a share, and without wildcards.
    fn identity(&self) -> StoredIdentity<'_> {
        match &self.owner {
            Owner::Session(client) if self.filters.iter().any(|filter| filter.text.contains(['+', '#'])) => {
                StoredIdentity {
                    client,
                    login: &self.login,
                    anonymous_from: &self.anonymous_from,
                    grant: self.grant.as_deref(),
                }
            }
            _ => StoredIdentity { client: "", login: "", anonymous_from: "", grant: None },
        }
    }

    /// For each waiter: its permissions, if a filter is wider than they are. Forbidden messages would otherwise fill its queue.
    pub(super) async fn narrowing_rights(
        backlogs: &Backlogs,
        waiters: &[&Waiter],
    ) -> Result<Vec<Option<Box<Rights>>>, HubError> {
        let identities: Vec<_> = waiters.iter().map(|waiter| waiter.identity()).collect();
        let all = backlogs.sessions.rights_of(&identities).await?;
        let narrowing = waiters.iter().zip(all).map(|(waiter, rights)| {
            let narrows =
                |rights: &Rights| waiter.filters.iter().any(|filter| !rights.may_subscribe(&filter.text));
            rights.filter(narrows).map(Box::new)
        });
        Ok(narrowing.collect())
    }
}
