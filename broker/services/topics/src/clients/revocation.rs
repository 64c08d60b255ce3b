//! Ends the connections of this node whose credentials or permissions have changed.
//!
//! ```text
//! a client is changed ─► every node is called, and reviews that client's connections
//!        a node doesn't answer ─► the name goes into the journal, and the caller waits for one LEASE
//! every node with connections reads the journal ─► reviews the new names ─► its lease is extended
//! ```
//!
//! Invariant: a connection of a stored client accepts and delivers messages only while it has a lease. So when the call that
//! changes a client returns, each node has either ended its connections or has stopped serving them. This needs clocks that
//! run at about the same rate, but not clocks that agree.
//!
//! Groups and anonymous clients depend on settings, whose versions each node follows. A node that has lost the settings lease
//! may miss a change. It doesn't extend the lease of stored clients, and closes the connections of anonymous clients.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use fleetline_hub::devices::connections::Link;
use fleetline_hub::devices::hub::LeaseState;
use fleetline_runtime::{Codec, Table};
use fleetline_settings::definitions::mqtt_anonymous::MQTT_ANONYMOUS;
use fleetline_settings::definitions::mqtt_auth_service::MQTT_AUTH_SERVICE;
use fleetline_settings::definitions::mqtt_groups::MQTT_GROUPS;
use fleetline_types::PartitionId;
use futures::StreamExt;
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep};

use super::admission::Admission;
use super::permissions::{Origin, Rights};
use super::rows::CLIENTS;
use crate::document_store::DocumentStore;
use crate::error::TopicsError;

/// The name of the journal's document, in the first topic partition.
pub(crate) const JOURNAL: &str = "mqtt/changed-clients";
const JOURNALS: Table<Journal> = Table::new(JOURNAL, Codec::protobuf());
/// Bytes of the names in the journal. A node that has missed more reviews all its clients.
const JOURNAL_BYTES_MAX: usize = 4 << 10;
/// How long a read of the journal, or of the client itself, lets a connection work. It outlasts a leader election.
pub(crate) const LEASE: Duration = Duration::from_secs(10);
/// How often the journal is read, and the versions of the settings are compared.
const FOLLOW_EVERY: Duration = Duration::from_secs(1);
/// How often all clients are reviewed, in case a node died between changing a client and announcing it.
const REVIEW_EVERY: Duration = Duration::from_secs(300);
/// The pause after a review of all clients that couldn't read some of them.
const RETRY_AFTER: Duration = Duration::from_secs(10);
/// Clients that are read at a time.
const READS_AT_ONCE: usize = 16;

/// The latest changes that some node didn't confirm.
#[derive(Clone, PartialEq, Eq, Message)]
struct Journal {
    /// How many names were ever added.
    #[prost(uint64, tag = "1")]
    count: u64,
    /// The latest of them, oldest first.
    #[prost(string, repeated, tag = "2")]
    names: Vec<String>,
}

impl Journal {
    fn add(&mut self, name: &str) {
        self.count += 1;
        self.names.push(name.to_owned());
        while self.encoded_len() > JOURNAL_BYTES_MAX {
            self.names.remove(0);
        }
    }

    /// The names after the first `seen`; `None` if the journal no longer has all of them.
    fn since(&self, seen: u64) -> Option<&[String]> {
        let new = usize::try_from(self.count.checked_sub(seen)?).ok()?;
        self.names.get(self.names.len().checked_sub(new)?..)
    }
}

/// A connection, and the fingerprint of its permissions.
struct Admitted {
    link: Weak<Link>,
    client_id: Box<str>,
    fingerprint: u64,
    /// Set for a client of the authentication service.
    admission: Option<Weak<Admission>>,
}

impl Admitted {
    /// Ends the connection unless it would get the same permissions now. Returns whether it goes on.
    fn keep_if_same(&self, now: Option<Rights>) -> bool {
        let Some(link) = self.link.upgrade() else { return false };
        let is_same = now.is_some_and(|now| now.fingerprint == self.fingerprint);
        if !is_same {
            link.set(Link::LAPSED);
        }
        is_same
    }
}

/// Adds a connection. Ended connections are removed only when the list is full, because a whole fleet may share it.
fn push<T>(list: &mut Vec<T>, item: T, admitted: impl Fn(&T) -> &Admitted) {
    if list.len() == list.capacity() {
        list.retain(|item| admitted(item).link.strong_count() > 0);
        list.reserve_exact(list.len().max(1));
    }
    list.push(item);
}

/// The connections of this node, by their login or their anonymous address.
pub(super) struct Revocations {
    documents: DocumentStore,
    by_name: Mutex<HashMap<String, Vec<Admitted>>>,
    anonymous: Mutex<Vec<(Admitted, IpAddr)>>,
    arrived: Notify,
    /// Counts the changes that this node has heard of, so that a login can tell whether it overlapped one.
    changes: AtomicU64,
    /// How many names of the journal have been reviewed.
    seen: tokio::sync::Mutex<u64>,
    /// Serializes this node's writes of the journal.
    writing: tokio::sync::Mutex<()>,
    lease: watch::Sender<Instant>,
}

impl Revocations {
    pub(super) fn new(documents: DocumentStore) -> Revocations {
        Revocations {
            documents,
            by_name: Mutex::default(),
            anonymous: Mutex::default(),
            arrived: Notify::new(),
            changes: AtomicU64::new(0),
            seen: tokio::sync::Mutex::new(0),
            writing: tokio::sync::Mutex::new(()),
            lease: watch::Sender::new(Instant::now()),
        }
    }

    /// The origin of a login that is about to read its client.
    pub(super) fn origin(&self, name: &str) -> Origin {
        let changes = self.changes.load(Ordering::SeqCst);
        Origin::Client { name: name.to_owned(), changes, lease: Instant::now() + LEASE }
    }

    /// Registers a connection, and ends it if its permissions have changed during its login.
    pub(super) async fn add(&self, rights: &Rights, client_id: &str, link: &Arc<Link>) {
        let admitted = Admitted {
            link: Arc::downgrade(link),
            client_id: client_id.into(),
            fingerprint: rights.fingerprint,
            admission: rights.admission.as_ref().map(Arc::downgrade),
        };
        match &rights.origin {
            Origin::Open => return,
            Origin::Anonymous(address) => {
                let mut anonymous = self.anonymous.lock();
                if admitted.keep_if_same(Rights::anonymous(
                    &self.documents.devices.settings(),
                    *address,
                    client_id,
                )) {
                    push(&mut anonymous, (admitted, *address), |(admitted, _)| admitted);
                }
            }
            Origin::Client { name, changes, .. } => {
                push(self.by_name.lock().entry(name.clone()).or_default(), admitted, |admitted| admitted);
                if self.changes.load(Ordering::SeqCst) != *changes && self.review(name).await.is_err() {
                    link.set(Link::LAPSED);
                }
            }
        }
        self.arrived.notify_one();
    }

    /// Waits until this node has a lease, and returns its end.
    pub(super) async fn lease(&self) -> Instant {
        let mut lease = self.lease.subscribe();
        // The sender lives as long as `self`.
        drop(lease.wait_for(|until| *until > Instant::now()).await);
        *lease.borrow()
    }

    /// Ends the connections of a client that has changed, and of those that the journal names.
    pub(super) async fn on_changed(&self, name: &str) -> Result<(), TopicsError> {
        self.changes.fetch_add(1, Ordering::SeqCst);
        self.review(name).await?;
        if self.by_name.lock().is_empty() {
            return Ok(());
        }
        self.follow_journal().await
    }

    async fn review(&self, name: &str) -> Result<(), TopicsError> {
        if !self.by_name.lock().contains_key(name) {
            return Ok(());
        }
        let found = self.documents.get(CLIENTS, name).await?.value;
        let settings = self.documents.devices.settings();
        self.retain(name, |admitted| {
            let grant = match &admitted.admission {
                Some(admission) => Some(admission.upgrade()?.consent().grant),
                None => None,
            };
            Rights::of_login(found.as_ref(), grant.as_deref(), name, &admitted.client_id, &settings)
        });
        Ok(())
    }

    /// Keeps the connections of a client that have the permissions that `now` gives them.
    fn retain(&self, name: &str, now: impl Fn(&Admitted) -> Option<Rights>) {
        let mut by_name = self.by_name.lock();
        let Some(connections) = by_name.get_mut(name) else { return };
        connections.retain(|admitted| admitted.keep_if_same(now(admitted)));
        if connections.is_empty() {
            by_name.remove(name);
        }
    }

    /// Reviews every client that has connections here, even if some can't be read.
    async fn review_all(&self) -> Result<(), TopicsError> {
        self.changes.fetch_add(1, Ordering::SeqCst);
        let names: Vec<String> = self.by_name.lock().keys().cloned().collect();
        let reviews = futures::stream::iter(names).map(|name| async move { self.review(&name).await });
        let mut reviews = reviews.buffer_unordered(READS_AT_ONCE);
        let mut outcome = Ok(());
        while let Some(reviewed) = reviews.next().await {
            outcome = outcome.and(reviewed);
        }
        outcome
    }

    fn review_anonymous(&self) {
        let mut anonymous = self.anonymous.lock();
        let settings = self.documents.devices.settings();
        anonymous.retain(|(admitted, address)| {
            admitted.keep_if_same(Rights::anonymous(&settings, *address, &admitted.client_id))
        });
    }

    /// Adds the name of a changed client to the journal.
    pub(super) async fn record(&self, name: &str) -> Result<(), TopicsError> {
        let _turn = self.writing.lock().await;
        let add = |journal: Option<&Journal>| {
            let mut journal = journal.cloned().unwrap_or_default();
            journal.add(name);
            Ok(Some(journal))
        };
        JOURNALS.update(&*self.documents.devices, PartitionId::of_topics(0), "", add).await.map(drop)
    }

    /// Reviews the clients that are new in the journal, and extends the lease.
    async fn follow_journal(&self) -> Result<(), TopicsError> {
        let mut seen = self.seen.lock().await;
        let asked = Instant::now();
        let stored = JOURNALS.get(&*self.documents.devices, PartitionId::of_topics(0), "").await?;
        let journal = stored.value.unwrap_or_default();
        match journal.since(*seen) {
            Some(names) => {
                self.changes.fetch_add(names.len() as u64, Ordering::SeqCst);
                for name in names {
                    if self.review(name).await.is_err() {
                        // This client has changed in some way. The other clients must not wait for its partition.
                        self.retain(name, |_| None);
                    }
                }
            }
            None => self.review_all().await?,
        }
        *seen = journal.count;
        if !self.has_lost_settings() {
            self.lease.send_replace(asked + LEASE);
        }
        Ok(())
    }

    fn has_lost_settings(&self) -> bool {
        self.documents.devices.settings_lease() == LeaseState::Lost
    }

    /// Sends the anonymous clients to another node.
    fn close_anonymous(&self) {
        self.anonymous.lock().retain(|(admitted, _)| {
            let Some(link) = admitted.link.upgrade() else { return false };
            link.set(Link::SHUTDOWN);
            true
        });
    }

    fn is_empty(&self) -> bool {
        self.by_name.lock().is_empty() && self.anonymous.lock().is_empty()
    }

    /// Follows the journal and the settings for as long as this node has connections. Never returns.
    pub(super) async fn run(self: Arc<Self>) {
        loop {
            while self.is_empty() {
                self.arrived.notified().await;
            }
            tokio::select! {
                biased;
                () = self.keep_lease() => {}
                () = self.follow_settings() => {}
            }
        }
    }

    async fn keep_lease(&self) {
        loop {
            sleep(FOLLOW_EVERY).await;
            let has_clients = !self.by_name.lock().is_empty();
            if has_clients && let Err(error) = self.follow_journal().await {
                tracing::debug!(%error, "the changes of MQTT clients can't be read now");
            }
        }
    }

    /// Returns when there is no connection left.
    async fn follow_settings(&self) {
        let mut versions = (0, 0);
        let mut anonymous = 0;
        let mut due = Instant::now() + REVIEW_EVERY;
        while !self.is_empty() {
            sleep(FOLLOW_EVERY).await;
            if self.has_lost_settings() {
                self.close_anonymous();
            }
            let settings = self.documents.devices.settings();
            let is_due = due <= Instant::now();
            if is_due || anonymous != settings.version(&MQTT_ANONYMOUS) {
                anonymous = settings.version(&MQTT_ANONYMOUS);
                self.review_anonymous();
            }
            let current = (settings.version(&MQTT_GROUPS), settings.version(&MQTT_AUTH_SERVICE));
            if is_due || versions != current {
                versions = current;
                let reviewed = self.review_all().await;
                let reviewed =
                    reviewed.inspect_err(|error| tracing::debug!(%error, "an MQTT client can't be read now"));
                due = Instant::now() + if reviewed.is_ok() { REVIEW_EVERY } else { RETRY_AFTER };
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use fleetline_devices::DeviceKey;
    use fleetline_hub::devices::connections::Connections;
    use fleetline_hub::memory::{MemoryHub, MemoryOptions};
    use tokio::time::timeout;

    use super::*;

    /// The node still reaches the journal's partition.
    #[tokio::test(start_paused = true)]
    async fn open_connections_need_the_settings_lease() {
        let hub = MemoryHub::new(MemoryOptions { topics: 1, ..MemoryOptions::default() });
        let node = hub.node(1);
        let revocations = Revocations::new(DocumentStore::new(node.clone(), 1));
        let stranger = Connections::new(1).register(DeviceKey::device("stranger"));
        let link = Arc::downgrade(&stranger.link);
        let admitted = Admitted { link, client_id: "stranger".into(), fingerprint: 0, admission: None };
        revocations.anonymous.lock().push((admitted, IpAddr::from([10, 0, 0, 1])));

        node.set_lease(LeaseState::Lost);
        revocations.follow_journal().await.unwrap();
        assert!(timeout(FOLLOW_EVERY, revocations.lease()).await.is_err());
        drop(timeout(2 * FOLLOW_EVERY, revocations.follow_settings()).await);
        assert!(stranger.link.has(Link::SHUTDOWN));

        node.set_lease(LeaseState::Held);
        revocations.follow_journal().await.unwrap();
        assert!(timeout(FOLLOW_EVERY, revocations.lease()).await.is_ok());
    }

    #[test]
    fn the_journal_says_when_it_has_lost_names() {
        let mut journal = Journal::default();
        assert_eq!(journal.since(0), Some(&[][..]));
        journal.add("a");
        assert_eq!(journal.encode_to_vec(), b"\x08\x01\x12\x01a");
        (0..1000).for_each(|number| journal.add(&format!("pump-{number}")));
        assert!(journal.encoded_len() <= JOURNAL_BYTES_MAX);
        assert_eq!(journal.since(999).unwrap(), ["pump-998", "pump-999"]);
        assert_eq!((journal.since(1), journal.since(1002)), (None, None));
    }
}
