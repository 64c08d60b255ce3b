//! The lease under which this node accepts the credentials that the hub settings hold.
//!
//! ```text
//! every second:  node ──Renew──► voters of the control group ──newer settings──► a majority has answered: lease
//! a revocation:  node ──Revoke──► all nodes ──the leases that they granted──► wait for the leases of silent nodes
//! ```
//!
//! Invariant: once [`SettingsLease::complete_revocation`] has returned, each node has the revocation or has no lease. `rules`
//! explains why.
//!
//! Renewals don't involve the control group's leader or its log. They continue during an election, and the group stays
//! quiescent. A hub with one node needs no lease.
//!
//! The front ends decide which requests need the lease (`fleetline_hub::devices::settings_lease`).

mod messages;
pub(crate) mod retention_poll;
mod rules;

use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use fleetline_health::{Finding, State};
use fleetline_hub::devices::hub::LeaseState;
use fleetline_hub::periodic;
use fleetline_native::HubError;
use fleetline_raft_driver::Driver;
use fleetline_raft_transport::Lane;
use fleetline_types::{GroupId, NodeId};
use futures::StreamExt;
use futures::stream::{BoxStream, select_all, unfold};
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use self::messages::{Renew, Renewed, Revoke, Revoked};
use self::rules::{Answers, Moment, Nodes, Report, Revocation, Witness};
use crate::control_group::Control;
use crate::peer_operation;

/// The longest time between the starts of two renewals.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(1);
/// The same when requests wait for a renewal. Unauthenticated clients can cause any number of them.
const RENEWAL_INTERVAL_MIN: Duration = Duration::from_millis(20);
/// The pause before a node is asked again.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
const CALL_TIMEOUT: Duration = Duration::from_secs(8);
/// A renewal fails after so many intervals. They are counted, because a process that gets no CPU hasn't heard its peers either.
const RENEWAL_INTERVALS_MAX: u32 = 8;
/// How long a request waits for a renewal.
const REQUEST_WAIT: Duration = Duration::from_secs(10);
/// The same after a renewal has failed.
const REQUEST_WAIT_WHEN_LOST: Duration = Duration::from_secs(3);
/// How long the log may take to bring the entries that a renewal has shown.
const CATCH_UP_WAIT: Duration = Duration::from_secs(3);
/// How long a revocation may take.
const REVOCATION_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Status {
    Unneeded,
    /// No renewal has succeeded yet.
    Starting,
    /// The renewal that began at this moment has succeeded.
    Renewed(Moment),
    /// The last renewal has failed.
    Lost,
}

/// This node's lease, and the leases that it grants.
pub(crate) struct SettingsLease {
    driver: Arc<Driver>,
    control: Control,
    /// The zero of the monotonic times.
    origin: Instant,
    status: watch::Sender<Status>,
    renewal_wanted: Notify,
    witness: Mutex<Option<Witness>>,
    witness_wanted: Notify,
}

impl SettingsLease {
    pub(crate) fn new(driver: Arc<Driver>, control: Control) -> Arc<SettingsLease> {
        Arc::new(SettingsLease {
            driver,
            control,
            origin: Instant::now(),
            status: watch::Sender::new(Status::Starting),
            renewal_wanted: Notify::new(),
            witness: Mutex::new(None),
            witness_wanted: Notify::new(),
        })
    }

    /// Renews the lease for as long as the node runs.
    pub(crate) async fn run(self: Arc<Self>) {
        tokio::join!(self.keep_renewing(), self.keep_witnessing());
    }

    pub(crate) fn state(&self) -> LeaseState {
        self.state_of(*self.status.borrow())
    }

    fn state_of(&self, status: Status) -> LeaseState {
        match status {
            Status::Unneeded => LeaseState::Held,
            Status::Renewed(asked) if rules::is_valid(asked, self.now()) => LeaseState::Held,
            Status::Renewed(_) | Status::Starting => LeaseState::Expired,
            Status::Lost => LeaseState::Lost,
        }
    }

    /// Waits for a renewal that begins after this call. That also serves a node whose renewals take longer than a lease.
    pub(crate) async fn renew(&self) -> Result<(), HubError> {
        let called = self.origin.elapsed();
        let mut status = self.status.subscribe();
        let limit = match *status.borrow() {
            Status::Unneeded => return Ok(()),
            Status::Lost => REQUEST_WAIT_WHEN_LOST,
            Status::Starting | Status::Renewed(_) => REQUEST_WAIT,
        };
        self.renewal_wanted.notify_one();
        let renewed = status.wait_for(|status| match status {
            Status::Unneeded => true,
            Status::Renewed(asked) => asked.monotonic >= called,
            Status::Starting | Status::Lost => false,
        });
        let is_renewed = timeout(limit, renewed).await.is_ok();
        is_renewed.then_some(()).ok_or_else(|| {
            HubError::Unavailable("the control group, which must confirm this node's credentials,".to_owned())
        })
    }

    /// Whether a renewal succeeds, and this node then applies the log as far as the nodes that have answered. That covers the
    /// settings which a renewal doesn't bring, except for a change that those nodes haven't applied yet.
    pub(crate) async fn is_up_to_date(&self) -> bool {
        if self.renew().await.is_err() {
            return false;
        }
        let Ok(newest) = self.control.publisher().map(|view| view.credentials().index) else { return false };
        let mut applied = self.control.applied();
        let caught_up = applied.wait_for(|applied| applied.is_some_and(|id| id.index.0 >= newest));
        timeout(CATCH_UP_WAIT, caught_up).await.is_ok_and(|applied| applied.is_ok())
    }

    /// Waits until no node accepts a credential that was revoked before this call.
    ///
    /// # Errors
    /// `Unknown` if too few nodes answer.
    pub(crate) async fn complete_revocation(&self) -> Result<(), HubError> {
        if self.control.is_alone() {
            return Ok(());
        }
        timeout(REVOCATION_TIMEOUT, self.announce_revocation()).await.map_err(|_| {
            HubError::Unknown("the change is stored, but too few nodes have confirmed it".to_owned())
        })
    }

    /// The health issue, if the lease is lost.
    pub(crate) fn finding(&self) -> Option<Finding> {
        let what = "no majority of the control group confirms its settings, so it accepts only devices with their own \
                    credentials";
        let todo = "start the nodes that are down (`fleetline cluster status`), and check the network between the nodes";
        (self.state() == LeaseState::Lost).then(|| Finding {
            node: Some(self.driver.node().0),
            ..Finding::new("settings-unconfirmed", State::Unavailable, what.to_owned(), todo)
        })
    }

    /// Whether this node has reached another node at this address.
    pub(crate) fn is_peer_at(&self, address: IpAddr) -> bool {
        let reached = self.driver.transport().reached_addresses();
        reached.borrow().values().any(|peer| peer.ip().to_canonical() == address)
    }

    fn now(&self) -> Moment {
        let wall = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        Moment { monotonic: self.origin.elapsed(), wall }
    }

    fn members(&self) -> Nodes {
        self.control.view().nodes.keys().copied().collect()
    }

    /// The control group's voters according to this node's log. Empty while they change.
    fn voters(&self) -> Nodes {
        let status = self.driver.group(GroupId::CONTROL).map(|group| group.status());
        status.filter(|status| !status.joint).map(|status| status.voters).unwrap_or_default()
    }

    /// Returns when this node is alone in its hub, or when it no longer is.
    async fn until_alone_is(&self, is_alone: bool) {
        let mut applied = self.control.applied();
        while self.control.is_alone() != is_alone {
            if applied.changed().await.is_err() {
                // The node is stopping.
                std::future::pending::<()>().await;
            }
        }
    }

    async fn keep_renewing(&self) {
        loop {
            if self.control.is_alone() {
                // The next witness must not rely on grants from before this time.
                *self.witness.lock() = None;
                self.status.send_replace(Status::Unneeded);
                self.until_alone_is(false).await;
                // A lone node has made all revocations itself.
                self.status.send_replace(Status::Renewed(self.now()));
                continue;
            }
            let asked = self.now();
            let gives_up = async {
                for _ in 0..RENEWAL_INTERVALS_MAX {
                    sleep(RENEWAL_INTERVAL).await;
                }
            };
            let status = tokio::select! {
                () = self.until_alone_is(true) => continue,
                () = self.ask_majority() => Status::Renewed(asked),
                () = gives_up => Status::Lost,
            };
            if self.control.is_alone() {
                continue;
            }
            match (self.status.send_replace(status), status) {
                (Status::Lost, Status::Lost) => {}
                (Status::Lost, _) => tracing::info!("this node's settings are confirmed again"),
                (_, Status::Lost) => tracing::warn!(
                    "no majority of the control group confirms this node's settings, so it refuses their credentials"
                ),
                _ => {}
            }
            let begun = self.origin + asked.monotonic;
            sleep_until(begun + RENEWAL_INTERVAL_MIN).await;
            tokio::select! {
                () = periodic::tick_after(begun, RENEWAL_INTERVAL) => {}
                () = self.renewal_wanted.notified() => {}
            }
        }
    }

    /// Returns when this node has applied everything that was committed before the call.
    async fn catch_up(&self) {
        while self.control.refresh().await.is_err() {
            sleep(RETRY_INTERVAL).await;
        }
    }

    /// Returns when a majority of witnesses has answered, and this node has their settings.
    async fn ask_majority(&self) {
        let mut answers = Answers::default();
        let mut asked = Nodes::new();
        let mut replies = futures::stream::SelectAll::new();
        let mut nodes = self.voters();
        loop {
            // A joining node must first get the rest of the state from the log.
            if self.control.view().nodes.contains_key(&self.driver.node()) {
                let new = nodes.into_iter().filter(|node| asked.insert(*node));
                replies.extend(new.map(|node| repeat(node, move || self.ask_for_lease(node))));
            }
            let mut pause = std::pin::pin!(sleep(RENEWAL_INTERVAL));
            loop {
                tokio::select! {
                    Some((node, voters)) = replies.next() => answers.add(node, voters),
                    () = &mut pause => break,
                }
                if answers.majority().is_some() {
                    return;
                }
            }
            // This node may have missed a change of the voters.
            nodes = self.members();
        }
    }

    /// Gets the settings of `node` if they are newer, and returns the voters for which it is a witness.
    async fn ask_for_lease(&self, node: NodeId) -> Result<Nodes, String> {
        let view = self.control.publisher()?;
        let known = view.credentials();
        let request = Renew::new(&known).encode_to_vec().into();
        let answer = if node == self.driver.node() {
            self.on_renew(node, request)?
        } else {
            self.call(node, peer_operation::RENEW_LEASE, request).await?
        };
        let answer = Renewed::decode(answer).map_err(|error| error.to_string())?;
        view.learn_level(answer.level);
        let (voters, newest) = answer.read(known)?;
        view.learn(newest);
        Ok(voters)
    }

    /// Answers a request for a lease.
    pub(crate) fn on_renew(&self, from: NodeId, body: Bytes) -> Result<Bytes, String> {
        let request = Renew::decode(body).map_err(|error| error.to_string())?;
        if !self.control.view().nodes.contains_key(&from) {
            return Err(format!("node {} is not a member", from.0));
        }
        // The lease is recorded before the settings are read, so a concurrent revocation is either sent along or reported.
        let voters = self.as_witness(|witness| {
            witness.grant(from, request.index, self.origin.elapsed());
            witness.voters.clone()
        });
        let mut answer = request.answer(&voters, self.control.publisher()?.credentials())?;
        answer.level = self.control.view().settings.feature_level;
        Ok(answer.encode_to_vec().into())
    }

    async fn announce_revocation(&self) {
        self.catch_up().await;
        let Ok(view) = self.control.publisher() else { return std::future::pending().await };
        let request = Bytes::from(Revoke { index: view.credentials().index }.encode_to_vec());
        let members = self.members();
        let request = &request;
        let mut reports =
            select_all(members.iter().map(|&node| repeat(node, move || self.tell(node, request.clone()))));
        let mut revocation = Revocation::new(members);
        loop {
            let end = revocation.complete_at();
            tokio::select! {
                biased;
                () = sleep_until(self.origin + end.unwrap_or_default()), if end.is_some() => return,
                Some((node, report)) = reports.next() => revocation.add(node, report, self.origin.elapsed()),
                else => std::future::pending().await,
            }
        }
    }

    async fn tell(&self, node: NodeId, request: Bytes) -> Result<Report, String> {
        let answer = if node == self.driver.node() {
            self.on_revoke(node, request).await?
        } else {
            self.call(node, peer_operation::REVOKE, request).await?
        };
        Ok(Revoked::decode(answer).map_err(|error| error.to_string())?.into())
    }

    /// Gets the settings with a revocation, and reports the leases that this node has granted.
    pub(crate) async fn on_revoke(&self, from: NodeId, body: Bytes) -> Result<Bytes, String> {
        let Revoke { index } = Revoke::decode(body).map_err(|error| error.to_string())?;
        let view = self.control.publisher()?;
        if view.credentials().index < index && self.control.view().nodes.contains_key(&self.driver.node()) {
            self.ask_for_lease(from).await?;
        }
        if view.credentials().index < index {
            return Err("the settings haven't arrived yet".to_owned());
        }
        // A node that has just been removed can still have a lease.
        let holders = (1..self.control.view().settings.next_node).map(NodeId).collect();
        let report = self.as_witness(|witness| witness.report(&holders, index, self.origin.elapsed()));
        Ok(Revoked::from(report).encode_to_vec().into())
    }

    /// Calls `act` if this node is a witness, and returns the default otherwise.
    fn as_witness<T: Default>(&self, act: impl FnOnce(&mut Witness) -> T) -> T {
        let voters = self.voters();
        let mut witness = self.witness.lock();
        witness.take_if(|witness| witness.voters != voters);
        if witness.is_none() {
            self.witness_wanted.notify_one();
        }
        witness.as_mut().map(act).unwrap_or_default()
    }

    /// Makes a voter a witness after its start, and after each change of the voters.
    async fn keep_witnessing(&self) {
        loop {
            self.witness_wanted.notified().await;
            let voters = self.voters();
            if self.witness.lock().is_some() || !voters.contains(&self.driver.node()) {
                continue;
            }
            if self.control.refresh().await.is_ok() && self.voters() == voters {
                *self.witness.lock() = Some(Witness::new(voters, self.origin.elapsed()));
            } else {
                sleep(RETRY_INTERVAL).await;
            }
        }
    }

    async fn call(&self, node: NodeId, operation: u32, body: Bytes) -> Result<Bytes, String> {
        let answer = self.driver.call(node, Lane::Control, GroupId::CONTROL, operation, body, CALL_TIMEOUT);
        answer.await.map_err(|error| error.to_string())
    }
}

/// The answers of a node that is asked again and again.
fn repeat<'a, T, F>(node: NodeId, ask: impl Fn() -> F + Copy + Send + 'a) -> BoxStream<'a, (NodeId, T)>
where
    T: Send + 'a,
    F: Future<Output = Result<T, String>> + Send + 'a,
{
    let next = move |mut is_first: bool| async move {
        loop {
            if !std::mem::take(&mut is_first) {
                sleep(RETRY_INTERVAL).await;
            }
            let answer = ask();
            match answer.await {
                Ok(answer) => return Some(((node, answer), false)),
                Err(reason) => tracing::debug!(%node, reason, "a call about the settings lease has failed"),
            }
        }
    };
    unfold(true, next).boxed()
}
