//! Reviews the connections of this node when their credentials or permissions may have changed. A connection that has only
//! gained permissions gets them, and any other change ends it (`admitted`).
//!
//! ```text
//! a client is changed ─► every node is called, and reviews that client's connections
//!        a node doesn't answer ─► the name goes into the journal, and the caller waits for one LEASE
//! every node with connections reads the journal ─► reviews the new names ─► its lease is extended
//! ```
//!
//! Invariant: a connection of a stored client accepts and delivers messages only while it has a lease. So when the call that
//! changes a client returns, each node has either reviewed its connections or has stopped serving them. This needs clocks
//! that run at about the same rate, but not clocks that agree.
//!
//! Groups and anonymous clients depend on settings, whose versions each node follows. A node that has lost the settings lease
//! may miss a change. It doesn't extend the lease of stored clients, and closes the connections of anonymous clients.

use std::collections::HashMap;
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

use super::admitted::Admitted;
use super::permissions::Origin;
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

#[derive(Default)]
struct ConnectionList(Vec<Weak<Admitted>>);

impl ConnectionList {
    /// Adds a connection. Ended connections are removed only when the list is full, because a whole fleet may share it.
    fn push(&mut self, admitted: &Arc<Admitted>) {
        if self.0.len() == self.0.capacity() {
            self.0.retain(|admitted| admitted.strong_count() > 0);
            self.0.reserve_exact(self.0.len().max(1));
        }
        self.0.push(Arc::downgrade(admitted));
    }

    /// Removes the ended connections, and returns the others.
    fn open(&mut self) -> Vec<Arc<Admitted>> {
        self.0.retain(|admitted| admitted.strong_count() > 0);
        self.0.iter().filter_map(Weak::upgrade).collect()
    }
}

/// The connections of this node, by their login.
pub(super) struct Revocations {
    documents: DocumentStore,
    by_name: Mutex<HashMap<String, ConnectionList>>,
    anonymous: Mutex<ConnectionList>,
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

    /// Registers a connection, and reviews it if its permissions may have changed during its login.
    pub(super) async fn add(&self, origin: &Origin, admitted: &Arc<Admitted>) {
        match origin {
            Origin::Open => return,
            Origin::Anonymous(_) => {
                self.anonymous.lock().push(admitted);
                admitted.review(&*self.documents.devices);
            }
            Origin::Client { name, changes, .. } => {
                self.by_name.lock().entry(name.clone()).or_default().push(admitted);
                if self.changes.load(Ordering::SeqCst) != *changes
                    && self.review_connections(name, std::slice::from_ref(admitted)).await.is_err()
                {
                    admitted.signal(Link::LAPSED);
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

    /// Reviews the connections of a client that has changed, and of those that the journal names.
    pub(super) async fn on_changed(&self, name: &str) -> Result<(), TopicsError> {
        self.changes.fetch_add(1, Ordering::SeqCst);
        self.review(name).await?;
        if self.by_name.lock().is_empty() {
            return Ok(());
        }
        self.follow_journal().await
    }

    /// The open connections of a client.
    fn connections_of(&self, name: &str) -> Vec<Arc<Admitted>> {
        let mut by_name = self.by_name.lock();
        let open = by_name.get_mut(name).map(ConnectionList::open).unwrap_or_default();
        if open.is_empty() {
            by_name.remove(name);
        }
        open
    }

    /// Leaves out the connections that arrive meanwhile, because their login may have read a newer version of the client. The
    /// caller has counted the change, so [`Revocations::add`] reviews those whose login began before it.
    async fn review(&self, name: &str) -> Result<(), TopicsError> {
        let connections = self.connections_of(name);
        if connections.is_empty() { Ok(()) } else { self.review_connections(name, &connections).await }
    }

    async fn review_connections(&self, name: &str, connections: &[Arc<Admitted>]) -> Result<(), TopicsError> {
        let versions: Vec<u64> = connections.iter().map(|admitted| admitted.version()).collect();
        let found = self.documents.get(CLIENTS, name).await?;
        for (admitted, version) in connections.iter().zip(versions) {
            admitted.review_stored(&*self.documents.devices, &found, version);
        }
        Ok(())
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
        let connections = self.anonymous.lock().open();
        for admitted in connections {
            admitted.review(&*self.documents.devices);
        }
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
                        self.connections_of(name).iter().for_each(|admitted| admitted.signal(Link::LAPSED));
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
        self.anonymous.lock().open().iter().for_each(|admitted| admitted.signal(Link::SHUTDOWN));
    }

    fn is_empty(&self) -> bool {
        self.by_name.lock().is_empty() && self.anonymous.lock().0.is_empty()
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
    use crate::clients::Rights;

    /// The node still reaches the journal's partition.
    #[tokio::test(start_paused = true)]
    async fn open_connections_need_the_settings_lease() {
        let hub = MemoryHub::new(MemoryOptions { topics: 1, ..MemoryOptions::default() });
        let node = hub.node(1);
        let revocations = Revocations::new(DocumentStore::new(node.clone(), 1));
        let stranger = Connections::new(1).register(DeviceKey::device("stranger"));
        let admitted = Admitted::new(&Rights::default(), "stranger", &stranger.link);
        revocations.anonymous.lock().push(&admitted);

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
