//! One task for each group that is in use on this node. The task handles the group's requests one at a time.
//!
//! The first request starts the task, which loads the group. The task ends when the group has no members and gets no
//! requests, when the partition's term ends, or when a write may have left its view out of date. Requests that it hasn't
//! answered then get `NOT_COORDINATOR`, which clients repeat.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use fleetline_hub::devices::hub::{AskError, DeviceHub};
use fleetline_kafka::{
    DeleteGroupsResponse, DescribeGroupsResponse, ErrorCode, HeartbeatResponse, JoinGroupRequest,
    LeaveGroupRequest, LeaveGroupResponse, LeavingMemberResult, OffsetCommitRequest, OffsetCommitResponse,
    OffsetDeleteRequest, OffsetDeleteResponse, Request, RequestHeader,
};
use fleetline_runtime::leader::leading_term;
use fleetline_types::{PartitionId, Term};
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

use super::documents::{GroupRow, MembersRow};
use super::membership::{Client, Membership, Outcome, Reply};
use super::offsets::Changes;
use super::store::Store;
use super::{refuse, refuse_foreign};
use crate::topics::Topics;

/// The most groups that a node coordinates at a time.
const ACTIVE_GROUPS_MAX: usize = 10_000;
/// The size of all members' metadata and assignments at which a node refuses new members.
const MEMBER_BYTES_MAX: usize = 256 << 20;
/// The most requests that wait for one group's task.
const QUEUE_MAX: usize = 4096;
/// How long the task of a stored group without members waits for further requests.
const IDLE_TIME: Duration = Duration::from_secs(30);

/// The client that has sent a request. The default is the hub itself.
#[derive(Default)]
pub(super) struct Sender {
    /// Its IP address.
    pub(super) host: String,
    pub(super) policy: String,
    /// Whether it may use only the groups of its policy.
    pub(super) is_restricted: bool,
}

/// A request about a single group.
pub(super) struct Job {
    pub(super) header: RequestHeader,
    pub(super) request: Request,
    pub(super) sender: Sender,
    /// Makes a DeleteGroups leave the group alone unless its retention time has passed.
    pub(super) only_if_expired: bool,
}

/// The task of a group. Dropping this handle stops the task.
struct Handle {
    _task: AbortOnDropHandle<()>,
    partition: PartitionId,
    term: Term,
    jobs: mpsc::Sender<(Job, Reply)>,
}

/// The tasks of all groups that this node coordinates.
pub(super) struct Coordinators {
    devices: Arc<dyn DeviceHub>,
    topics: Arc<Topics>,
    active: Mutex<HashMap<String, Handle>>,
    member_bytes: AtomicUsize,
}

/// Stops the tasks of a partition's groups when it is dropped, except for the tasks of later terms.
pub(super) struct Leadership {
    coordinators: Arc<Coordinators>,
    partition: PartitionId,
    term: Term,
}

impl Drop for Leadership {
    fn drop(&mut self) {
        let mut active = self.coordinators.active.lock();
        active.retain(|_, handle| handle.partition != self.partition || handle.term > self.term);
        report_active(active.len());
    }
}

impl Coordinators {
    pub(super) fn new(devices: Arc<dyn DeviceHub>, topics: Arc<Topics>) -> Arc<Coordinators> {
        metrics::gauge!("fleetline_kafka_groups_max").set(ACTIVE_GROUPS_MAX as f64);
        metrics::gauge!("fleetline_kafka_group_bytes_max").set(MEMBER_BYTES_MAX as f64);
        Arc::new(Coordinators {
            devices,
            topics,
            active: Mutex::default(),
            member_bytes: AtomicUsize::new(0),
        })
    }

    pub(super) fn leadership(self: &Arc<Self>, partition: PartitionId, term: Term) -> Leadership {
        Leadership { coordinators: self.clone(), partition, term }
    }

    /// Hands a request to the group's task, and waits for the outcome.
    pub(super) async fn submit(self: &Arc<Self>, partition: PartitionId, group: &str, job: Job) -> Outcome {
        let (reply, outcome) = oneshot::channel();
        self.enqueue(partition, group, job, reply)?;
        outcome.await.unwrap_or(Err(ErrorCode::NOT_COORDINATOR))
    }

    fn enqueue(
        self: &Arc<Self>,
        partition: PartitionId,
        group: &str,
        job: Job,
        reply: Reply,
    ) -> Result<(), ErrorCode> {
        let overloaded = |reason: &str| refuse(group, ErrorCode::COORDINATOR_NOT_AVAILABLE, &reason);
        let mut active = self.active.lock();
        let term = leading_term(&*self.devices, partition).ok_or(ErrorCode::NOT_COORDINATOR)?;
        if active.get(group).is_none_or(|handle| handle.term != term || handle.jobs.is_closed()) {
            active.remove(group);
            if active.len() >= ACTIVE_GROUPS_MAX {
                return Err(overloaded("this node coordinates too many groups"));
            }
            let (jobs, queue) = mpsc::channel(QUEUE_MAX);
            let task = tokio::spawn(self.clone().coordinate(partition, group.to_owned(), term, queue));
            active.insert(
                group.to_owned(),
                Handle { _task: AbortOnDropHandle::new(task), partition, term, jobs },
            );
            report_active(active.len());
        }
        let is_queued = active.get(group).is_some_and(|handle| handle.jobs.try_send((job, reply)).is_ok());
        if is_queued { Ok(()) } else { Err(overloaded("too many requests wait for this group")) }
    }

    async fn coordinate(
        self: Arc<Self>,
        partition: PartitionId,
        group: String,
        term: Term,
        mut queue: mpsc::Receiver<(Job, Reply)>,
    ) {
        let outcome = match Coordinator::load(self.clone(), partition, group.clone()).await {
            Ok(mut coordinator) => coordinator.run(term, &mut queue).await,
            Err(error) => Err(error),
        };
        if let Err(error) = outcome {
            refuse(&group, ErrorCode::NOT_COORDINATOR, &error);
            self.retire(&group, term, || true);
        }
    }

    /// Forgets a group's task if `is_done`, and returns whether it did. No request is queued in between.
    fn retire(&self, group: &str, term: Term, is_done: impl FnOnce() -> bool) -> bool {
        let mut active = self.active.lock();
        if !is_done() {
            return false;
        }
        if active.get(group).is_some_and(|handle| handle.term == term) {
            active.remove(group);
            report_active(active.len());
        }
        true
    }
}

fn report_active(groups: usize) {
    metrics::gauge!("fleetline_kafka_groups").set(groups as f64);
}

/// The state of one group's task.
struct Coordinator {
    shared: Arc<Coordinators>,
    group: String,
    store: Store,
    membership: Membership,
    /// Whether the group is stored, or has been counted as a stored group.
    is_counted: bool,
    /// This group's share of [`Coordinators::member_bytes`].
    counted_bytes: usize,
}

impl Drop for Coordinator {
    fn drop(&mut self) {
        self.count_bytes(0);
    }
}

impl Coordinator {
    async fn load(
        shared: Arc<Coordinators>,
        partition: PartitionId,
        group: String,
    ) -> Result<Coordinator, AskError> {
        let (store, members) = Store::load(shared.devices.clone(), partition, group.clone()).await?;
        let membership = Membership::new(group.clone(), store.row(), members, Instant::now());
        Ok(Coordinator { shared, group, is_counted: store.exists(), store, membership, counted_bytes: 0 })
    }

    /// Handles requests and timeouts until the group is idle. After an error, the group must be loaded again.
    async fn run(&mut self, term: Term, queue: &mut mpsc::Receiver<(Job, Reply)>) -> Result<(), AskError> {
        self.flush().await?;
        let mut jobs = Vec::new();
        loop {
            let deadline = self.membership.next_deadline();
            let idle_time = if self.store.exists() { IDLE_TIME } else { Duration::ZERO };
            let wake = deadline.unwrap_or_else(|| Instant::now() + idle_time);
            match tokio::time::timeout_at(wake, queue.recv_many(&mut jobs, QUEUE_MAX)).await {
                Ok(0) => return Ok(()),
                Err(_)
                    if deadline.is_none() && self.shared.retire(&self.group, term, || queue.is_empty()) =>
                {
                    return Ok(());
                }
                _ => {}
            }
            // Sessions are checked against the time at which the queue was emptied. So a heartbeat that waits behind a
            // slow write doesn't cost a member its session.
            let emptied = Instant::now();
            for (job, reply) in std::mem::take(&mut jobs) {
                self.handle(job, reply).await?;
                self.flush().await?;
            }
            self.membership.advance(emptied);
            self.flush().await?;
            self.count_bytes(self.membership.bytes());
        }
    }

    /// Stores the members if they have changed, and then sends the responses.
    async fn flush(&mut self) -> Result<(), AskError> {
        if let Some(members) = self.membership.take_change() {
            let (protocol_type, generation) = (self.membership.protocol_type(), self.membership.generation());
            self.store.write_members(protocol_type, generation, &members).await?;
        }
        self.membership.send_outbox();
        Ok(())
    }

    fn count_bytes(&mut self, bytes: usize) {
        if bytes != self.counted_bytes {
            self.shared.member_bytes.fetch_add(bytes, Ordering::Relaxed);
            let before = self.shared.member_bytes.fetch_sub(self.counted_bytes, Ordering::Relaxed);
            metrics::gauge!("fleetline_kafka_group_bytes").set((before - self.counted_bytes) as f64);
            self.counted_bytes = bytes;
        }
    }

    async fn handle(&mut self, job: Job, reply: Reply) -> Result<(), AskError> {
        let now = Instant::now();
        let Sender { policy, is_restricted, .. } = &job.sender;
        let owner = &self.store.row().owner;
        if *is_restricted && self.is_counted && policy != owner {
            self.membership.respond(reply, Err(refuse_foreign(&self.group, policy, owner)));
            return Ok(());
        }
        if !self.is_counted {
            self.store.set_owner(policy).await?;
        }
        let outcome: Outcome = match &job.request {
            Request::JoinGroup(request) => return self.join(&job, request, reply).await,
            Request::SyncGroup(request) => {
                self.membership.sync(request, reply, now);
                return Ok(());
            }
            Request::Heartbeat(request) => {
                self.membership.heartbeat(request, now).map(|()| HeartbeatResponse::default().into())
            }
            Request::LeaveGroup(request) => self.leave(request, job.header.version, now),
            Request::OffsetCommit(request) => self.commit(request, now).await?,
            Request::OffsetDelete(request) => self.delete_offsets(request).await?,
            Request::DeleteGroups(_) => self.delete(job.only_if_expired).await?,
            Request::DescribeGroups(_) => Ok(self.describe().into()),
            _ => Err(ErrorCode::INVALID_REQUEST),
        };
        self.membership.respond(reply, outcome);
        Ok(())
    }

    async fn join(&mut self, job: &Job, request: &JoinGroupRequest, reply: Reply) -> Result<(), AskError> {
        let is_new_member = request.member_id.is_empty();
        let refusal = if is_new_member && self.shared.member_bytes.load(Ordering::Relaxed) >= MEMBER_BYTES_MAX
        {
            let reason = "the members of this node's groups use too much memory";
            Some(refuse(&self.group, ErrorCode::COORDINATOR_NOT_AVAILABLE, &reason))
        } else {
            self.count_group().await?.err()
        };
        if let Some(code) = refusal {
            self.membership.respond(reply, Err(code));
            return Ok(());
        }
        let mut random = [0; 16];
        self.shared.devices.random(&mut random);
        let client = Client {
            id: job.header.client_id.as_deref().unwrap_or_default(),
            host: &job.sender.host,
            version: job.header.version,
            random: u128::from_be_bytes(random),
        };
        // A valid join takes the group over. Otherwise a restricted policy could create a group before its real users do.
        if self.membership.join(request, &client, reply, Instant::now()) {
            self.store.set_owner(&job.sender.policy).await?;
        }
        Ok(())
    }

    /// Counts a new group against the limit of its partition.
    async fn count_group(&mut self) -> Result<Result<(), ErrorCode>, AskError> {
        if !self.is_counted && !self.store.reserve().await? {
            let reason =
                "the partition of this group has too many groups: delete groups that are no longer used";
            return Ok(Err(refuse(&self.group, ErrorCode::POLICY_VIOLATION, &reason)));
        }
        self.is_counted = true;
        Ok(Ok(()))
    }

    fn leave(&mut self, request: &LeaveGroupRequest, version: i16, now: Instant) -> Outcome {
        if version < 3 {
            self.membership.leave(&request.member_id, None, now)?;
        }
        let members = request.members.iter().map(|member| {
            let left = self.membership.leave(&member.member_id, member.group_instance_id.as_deref(), now);
            LeavingMemberResult {
                member_id: member.member_id.clone(),
                group_instance_id: member.group_instance_id.clone(),
                error_code: left.err().unwrap_or_default(),
            }
        });
        Ok(LeaveGroupResponse { members: members.collect(), ..Default::default() }.into())
    }

    async fn commit(&mut self, request: &OffsetCommitRequest, now: Instant) -> Result<Outcome, AskError> {
        if let Err(code) = self.membership.check_commit(request, now) {
            return Ok(Err(code));
        }
        let Changes { documents, results } =
            Changes::of_commit(&self.group, &self.shared.topics, &request.topics);
        if !documents.is_empty()
            && let Err(code) = self.count_group().await?
        {
            return Ok(Err(code));
        }
        self.store.set_retention(request.retention_time_ms);
        let written = self.store.write_offsets(documents).await;
        // The member's heartbeats have waited behind this request on its connection.
        self.membership.renew(&request.member_id, Instant::now());
        match written {
            Ok(()) => Ok(Ok(OffsetCommitResponse { topics: results, ..Default::default() }.into())),
            // Nothing is uncertain after a full disk or a busy leader, so the members can go on.
            Err(AskError::Hub(error)) if error.is_definite() => {
                Ok(Err(refuse(&self.group, ErrorCode::COORDINATOR_NOT_AVAILABLE, &error)))
            }
            Err(error) => Err(error),
        }
    }

    async fn delete_offsets(&mut self, request: &OffsetDeleteRequest) -> Result<Outcome, AskError> {
        if let Err(code) = self.check_empty() {
            return Ok(Err(code));
        }
        let Changes { documents, results } =
            Changes::of_deletion(&self.group, &self.shared.topics, &request.topics);
        self.store.write_offsets(documents).await?;
        Ok(Ok(OffsetDeleteResponse { topics: results, ..Default::default() }.into()))
    }

    async fn delete(&mut self, only_if_expired: bool) -> Result<Outcome, AskError> {
        if let Err(code) = self.check_empty() {
            return Ok(Err(code));
        }
        if !only_if_expired || self.store.has_expired() {
            self.store.delete().await?;
            let (row, members) = (GroupRow::default(), MembersRow::default());
            self.membership = Membership::new(self.group.clone(), &row, members, Instant::now());
            self.is_counted = false;
            tracing::info!(group = self.group.as_str(), expired = only_if_expired, "deleted a Kafka group");
        }
        Ok(Ok(DeleteGroupsResponse::default().into()))
    }

    fn check_empty(&self) -> Result<(), ErrorCode> {
        if !self.store.exists() {
            Err(ErrorCode::GROUP_ID_NOT_FOUND)
        } else if self.membership.has_members() {
            Err(ErrorCode::NON_EMPTY_GROUP)
        } else {
            Ok(())
        }
    }

    fn describe(&self) -> DescribeGroupsResponse {
        let mut group = self.membership.describe();
        if !self.store.exists() {
            "Dead".clone_into(&mut group.group_state);
        }
        DescribeGroupsResponse { groups: vec![group], ..Default::default() }
    }
}
