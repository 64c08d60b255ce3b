//! The entry point for group requests: checks the caller's permissions, and builds each response.
//!
//! A caller that is restricted to streams may use only the groups of its policy. Any caller can commit, fetch and delete
//! offsets only in the topics that it may read.

use std::collections::BTreeSet;

use fleetline_hub::devices::hub::AskError;
use fleetline_kafka::{
    DeletableGroupResult, DeleteGroupsRequest, DeleteGroupsResponse, DescribeGroupsRequest,
    DescribeGroupsResponse, DescribedGroup, ErrorCode, HeartbeatResponse, JoinGroupResponse,
    LeaveGroupResponse, ListGroupsRequest, ListGroupsResponse, ListedGroup, OffsetCommitRequest,
    OffsetCommitResponse, OffsetCommitTopic, OffsetDeleteRequest, OffsetDeleteResponse, OffsetFetchGroup,
    OffsetFetchGroupResponse, OffsetFetchPartitionResponse, OffsetFetchRequest, OffsetFetchResponse,
    OffsetFetchTopic, OffsetFetchTopicResponse, PartitionResult, Request, RequestHeader, Response,
    SyncGroupResponse, TopicResult,
};
use fleetline_types::PartitionId;
use fleetline_types::streams::{SERVICE_GROUP_REFUSAL, is_service_group};
use futures::future::join_all;
use futures::{StreamExt, stream};

use super::coordinator::Sender;
use super::documents::{GROUPS, GroupRow};
use super::membership::Outcome;
use super::offsets::Committed;
use super::{EMPTY_STATE, Groups, UNKNOWN_STATE, refuse, refuse_foreign, store};

/// The most bytes of a group's name. Event Hubs has the same limit.
pub(super) const GROUP_NAME_BYTES_MAX: usize = 256;
/// The first version of OffsetFetch with a list of groups.
const FIRST_BATCHED_FETCH_VERSION: i16 = 8;
/// The first version of ListGroups with the state of each group.
const FIRST_STATE_VERSION: i16 = 4;
/// The type of the groups with the classic rebalance protocol.
const GROUP_TYPE: &str = "classic";
/// How many groups of one request are read at the same time.
const CONCURRENCY: usize = 8;
/// The estimated size at which an OffsetFetch response gets no further group. Clients ask again for the other groups.
const FETCHED_BYTES_MAX: usize = 2 << 20;

/// The client that has sent a request.
pub(crate) struct Caller<'a> {
    /// Its IP address.
    pub(crate) host: &'a str,
    /// The name of its policy.
    pub(crate) policy: &'a str,
    /// Whether it may use only the groups of its policy.
    pub(crate) is_restricted: bool,
    /// Whether it may only look at the groups of other policies.
    pub(crate) is_observer: bool,
    /// Whether it may read at least one topic.
    pub(crate) may_use_groups: bool,
    /// Whether it may read the topic with this name.
    pub(crate) may_read: &'a (dyn Fn(&str) -> bool + Sync),
}

impl Groups {
    /// Answers a request about groups or their offsets. Returns `None` for any other request.
    ///
    /// JoinGroup and SyncGroup wait for the other members, which can take minutes. The future can be dropped at any time.
    pub(crate) async fn handle(
        &self,
        caller: &Caller<'_>,
        header: &RequestHeader,
        request: Request,
    ) -> Option<Response> {
        Some(match request {
            Request::JoinGroup(join) => {
                let (group, member_id) = (join.group_id.clone(), join.member_id.clone());
                let outcome = self.send(caller, header, &group, join.into()).await;
                outcome.unwrap_or_else(|error_code| {
                    JoinGroupResponse { error_code, member_id, ..Default::default() }.into()
                })
            }
            Request::SyncGroup(sync) => {
                let group = sync.group_id.clone();
                let outcome = self.send(caller, header, &group, sync.into()).await;
                outcome.unwrap_or_else(|error_code| {
                    SyncGroupResponse { error_code, ..Default::default() }.into()
                })
            }
            Request::Heartbeat(heartbeat) => {
                let group = heartbeat.group_id.clone();
                let outcome = self.send(caller, header, &group, heartbeat.into()).await;
                outcome.unwrap_or_else(|error_code| {
                    HeartbeatResponse { error_code, ..Default::default() }.into()
                })
            }
            Request::LeaveGroup(leave) => {
                let group = leave.group_id.clone();
                let outcome = self.send(caller, header, &group, leave.into()).await;
                outcome.unwrap_or_else(|error_code| {
                    LeaveGroupResponse { error_code, ..Default::default() }.into()
                })
            }
            Request::OffsetCommit(commit) => self.commit_offsets(caller, header, commit).await.into(),
            Request::OffsetFetch(fetch) => self.fetch_offsets(caller, header.version, fetch).await.into(),
            Request::OffsetDelete(delete) => self.delete_offsets(caller, header, delete).await.into(),
            Request::DescribeGroups(describe) => self.describe(caller, header, describe).await.into(),
            Request::DeleteGroups(delete) => self.delete(caller, header, delete).await.into(),
            Request::ListGroups(list) => match self.list(caller, header, &list).await {
                Ok(groups) => ListGroupsResponse { groups, ..Default::default() }.into(),
                Err(error_code) => ListGroupsResponse { error_code, ..Default::default() }.into(),
            },
            _ => return None,
        })
    }

    /// Whether a stored group belongs to another policy. It is `false` if the group can't be read now.
    pub(crate) async fn is_foreign(&self, group: &str, policy: &str) -> bool {
        let stored = GROUPS.get_unconfirmed(&*self.devices, self.partition_of(group), group).await;
        stored.is_ok_and(|stored| stored.value.is_some_and(|row| row.owner != policy))
    }

    /// Checks that the caller may use a group with this name.
    fn check(&self, caller: &Caller<'_>, group: &str) -> Result<(), ErrorCode> {
        let (code, reason) = if !caller.may_use_groups {
            (ErrorCode::GROUP_AUTHORIZATION_FAILED, "the policy may not read events")
        } else if !(1..=GROUP_NAME_BYTES_MAX).contains(&group.len()) {
            (ErrorCode::INVALID_GROUP_ID, "the name of a group must have 1 to 256 bytes")
        } else {
            return Ok(());
        };
        Err(refuse(group, code, &format_args!("{reason} (client {})", caller.host)))
    }

    async fn send(
        &self,
        caller: &Caller<'_>,
        header: &RequestHeader,
        group: &str,
        request: Request,
    ) -> Outcome {
        self.check(caller, group)?;
        // The offsets that an earlier release has stored under such a name can still be read and deleted.
        if is_service_group(group) && matches!(request, Request::JoinGroup(_) | Request::OffsetCommit(_)) {
            return Err(refuse(group, ErrorCode::INVALID_GROUP_ID, &format_args!("{SERVICE_GROUP_REFUSAL}")));
        }
        let sender = Sender {
            host: caller.host.to_owned(),
            policy: caller.policy.to_owned(),
            is_restricted: caller.is_restricted
                || (caller.is_observer && !matches!(request, Request::DescribeGroups(_))),
        };
        self.coordinate(group, sender, header, request).await
    }

    async fn commit_offsets(
        &self,
        caller: &Caller<'_>,
        header: &RequestHeader,
        mut request: OffsetCommitRequest,
    ) -> OffsetCommitResponse {
        let is_denied = |name: &str| caller.may_use_groups && !(caller.may_read)(name);
        let denied: Vec<_> = request.topics.extract_if(.., |topic| is_denied(&topic.name)).collect();
        let outcome = self.send(caller, header, &request.group_id, request.clone().into()).await;
        let mut response = expected(outcome).unwrap_or_else(|code| refused_commit(&request, code));
        response
            .topics
            .extend(denied.iter().map(|topic| failed_commit(topic, ErrorCode::TOPIC_AUTHORIZATION_FAILED)));
        response
    }

    async fn delete_offsets(
        &self,
        caller: &Caller<'_>,
        header: &RequestHeader,
        mut request: OffsetDeleteRequest,
    ) -> OffsetDeleteResponse {
        let denied: Vec<_> = request.topics.extract_if(.., |topic| !(caller.may_read)(&topic.name)).collect();
        let group = request.group_id.clone();
        match expected::<OffsetDeleteResponse>(self.send(caller, header, &group, request.into()).await) {
            Ok(mut response) => {
                for topic in denied {
                    let code = ErrorCode::TOPIC_AUTHORIZATION_FAILED;
                    response.topics.push(failed_topic(&topic.name, topic.partitions, code));
                }
                response
            }
            Err(error_code) => OffsetDeleteResponse { error_code, ..Default::default() },
        }
    }

    /// A group's offsets. Afterward, this node knows their streams, and the `asked` topics that exist. Otherwise it would
    /// report no offset, and the consumer would skip records.
    ///
    /// Every temporary failure is `COORDINATOR_LOAD_IN_PROGRESS`. After the other coordinator errors, librdkafka doesn't repeat
    /// OffsetFetch, and leaves the partitions unread until their next assignment.
    async fn committed(
        &self,
        caller: &Caller<'_>,
        group: &str,
        asked: &[OffsetFetchTopic],
    ) -> Result<Committed, ErrorCode> {
        self.check(caller, group)?;
        let partition = self.partition_of(group);
        let unreadable = |error: AskError| refuse(group, ErrorCode::COORDINATOR_LOAD_IN_PROGRESS, &error);
        if caller.is_restricted
            && let Some(row) = GROUPS.get(&*self.devices, partition, group).await.map_err(unreadable)?.value
            && row.owner != caller.policy
        {
            return Err(refuse_foreign(group, caller.policy, &row.owner));
        }
        let committed = Committed::read(&*self.devices, partition, group).await.map_err(unreadable)?;
        let may_be_behind = committed.is_ahead_of(self.devices.settings().streams())
            || asked.iter().any(|topic| self.topics.find(&topic.name).is_none());
        if may_be_behind && !self.topics.refresh().await {
            let reason = "this node can't confirm that it knows the group's topics";
            return Err(refuse(group, ErrorCode::COORDINATOR_LOAD_IN_PROGRESS, &reason));
        }
        Ok(committed)
    }

    async fn fetch_offsets(
        &self,
        caller: &Caller<'_>,
        version: i16,
        request: OffsetFetchRequest,
    ) -> OffsetFetchResponse {
        if version < FIRST_BATCHED_FETCH_VERSION {
            let asked = OffsetFetchGroup { group_id: request.group_id, topics: request.topics };
            let OffsetFetchGroupResponse { topics, error_code, .. } = self.fetch_group(caller, asked).await;
            return OffsetFetchResponse { topics, error_code, ..Default::default() };
        }
        let mut asked = request.groups.into_iter();
        let mut groups = Vec::new();
        let mut bytes = 0;
        while bytes < FETCHED_BYTES_MAX && !asked.as_slice().is_empty() {
            let mut reads = Vec::new();
            for group in asked.by_ref().take(CONCURRENCY) {
                reads.push(self.fetch_group(caller, group));
            }
            for group in join_all(reads).await {
                bytes += fetched_bytes(&group);
                groups.push(group);
            }
        }
        groups.extend(asked.map(|group| OffsetFetchGroupResponse {
            group_id: group.group_id,
            topics: Vec::new(),
            error_code: ErrorCode::COORDINATOR_LOAD_IN_PROGRESS,
        }));
        OffsetFetchResponse { groups, ..Default::default() }
    }

    async fn fetch_group(&self, caller: &Caller<'_>, request: OffsetFetchGroup) -> OffsetFetchGroupResponse {
        let OffsetFetchGroup { group_id, topics: asked } = request;
        let read = self.committed(caller, &group_id, asked.as_deref().unwrap_or_default()).await;
        let mut committed = match read {
            Ok(committed) => committed,
            Err(error_code) => {
                // Versions 0 and 1 have error codes only for partitions.
                let topics = asked.iter().flatten().map(|topic| failed_fetch(topic, error_code)).collect();
                return OffsetFetchGroupResponse { group_id, topics, error_code };
            }
        };
        let asked = asked.unwrap_or_else(|| {
            let mut all = committed.partitions(&self.topics);
            all.retain(|topic| (caller.may_read)(&topic.name));
            all
        });
        let topics = asked.iter().map(|topic| {
            if (caller.may_read)(&topic.name) {
                committed.take(&self.topics, topic)
            } else {
                failed_fetch(topic, ErrorCode::TOPIC_AUTHORIZATION_FAILED)
            }
        });
        OffsetFetchGroupResponse { group_id, topics: topics.collect(), error_code: ErrorCode::NONE }
    }

    async fn describe(
        &self,
        caller: &Caller<'_>,
        header: &RequestHeader,
        request: DescribeGroupsRequest,
    ) -> DescribeGroupsResponse {
        let mut groups = Vec::new();
        for group_id in distinct(request.groups) {
            let single = DescribeGroupsRequest { groups: vec![group_id.clone()], ..Default::default() };
            match expected::<DescribeGroupsResponse>(
                self.send(caller, header, &group_id, single.into()).await,
            ) {
                Ok(response) => groups.extend(response.groups),
                Err(error_code) => groups.push(DescribedGroup { error_code, group_id, ..Default::default() }),
            }
        }
        DescribeGroupsResponse { groups, ..Default::default() }
    }

    async fn delete(
        &self,
        caller: &Caller<'_>,
        header: &RequestHeader,
        request: DeleteGroupsRequest,
    ) -> DeleteGroupsResponse {
        let mut results = Vec::new();
        for group_id in distinct(request.groups_names) {
            let error_code = self.delete_group(caller, header, &group_id).await.err().unwrap_or_default();
            results.push(DeletableGroupResult { group_id, error_code });
        }
        DeleteGroupsResponse { results, ..Default::default() }
    }

    async fn delete_group(&self, caller: &Caller<'_>, header: &RequestHeader, group: &str) -> Outcome {
        let topics = self.committed(caller, group, &[]).await?.partitions(&self.topics);
        if topics.iter().any(|topic| !(caller.may_read)(&topic.name)) {
            let reason = "the group has offsets in a topic that the policy may not read";
            return Err(refuse(group, ErrorCode::GROUP_AUTHORIZATION_FAILED, &reason));
        }
        self.send(caller, header, group, DeleteGroupsRequest { groups_names: vec![group.to_owned()] }.into())
            .await
    }

    /// The groups that the caller may use. Other groups cause no error, as with Apache Kafka.
    async fn list(
        &self,
        caller: &Caller<'_>,
        header: &RequestHeader,
        request: &ListGroupsRequest,
    ) -> Result<Vec<ListedGroup>, ErrorCode> {
        if !caller.may_use_groups || !passes(&request.types_filter, GROUP_TYPE) {
            return Ok(Vec::new());
        }
        let mut listed = Vec::new();
        for partition in 0..self.devices.partitions() {
            let groups = store::groups(&*self.devices, PartitionId(partition)).await;
            let mut entries = Vec::new();
            for group in
                groups.map_err(|error| refuse("", ErrorCode::COORDINATOR_LOAD_IN_PROGRESS, &error))?
            {
                if !caller.is_restricted || group.value.owner == caller.policy {
                    entries.push(self.listed(header.version, group.key, group.value));
                }
            }
            listed.extend(stream::iter(entries).buffered(CONCURRENCY).collect::<Vec<ListedGroup>>().await);
        }
        // The filter can be long, so it is searched only once for each state.
        let mut states: BTreeSet<String> = listed.iter().map(|group| group.group_state.clone()).collect();
        states.retain(|state| passes(&request.states_filter, state));
        listed.retain(|group| states.contains(&group.group_state));
        Ok(listed)
    }

    /// The entry of a group in a list. Only its coordinator knows the state of a group that has stored members.
    async fn listed(&self, version: i16, group_id: String, row: GroupRow) -> ListedGroup {
        let group_state = if row.member_parts > 0 && version >= FIRST_STATE_VERSION {
            self.description(&group_id)
                .await
                .map_or_else(|| UNKNOWN_STATE.to_owned(), |group| group.group_state)
        } else {
            EMPTY_STATE.to_owned()
        };
        ListedGroup {
            group_id,
            protocol_type: row.protocol_type,
            group_state,
            group_type: GROUP_TYPE.to_owned(),
        }
    }
}

/// Whether a filter of ListGroups admits a value. An empty filter admits every value.
fn passes(filter: &[String], value: &str) -> bool {
    filter.is_empty() || filter.iter().any(|wanted| wanted.trim().eq_ignore_ascii_case(value))
}

/// The approximate size of a group's offsets in a response.
fn fetched_bytes(group: &OffsetFetchGroupResponse) -> usize {
    let partitions = group.topics.iter().flat_map(|topic| &topic.partitions);
    partitions.map(|partition| 20 + partition.metadata.as_ref().map_or(0, String::len)).sum()
}

/// The coordinator's response as the type that belongs to the request.
fn expected<R: TryFrom<Response>>(outcome: Outcome) -> Result<R, ErrorCode> {
    R::try_from(outcome?).map_err(|_| ErrorCode::UNKNOWN_SERVER_ERROR)
}

/// The names in their order, without repetitions.
pub(crate) fn distinct(mut names: Vec<String>) -> Vec<String> {
    let mut seen = BTreeSet::new();
    names.retain(|name| seen.insert(name.clone()));
    names
}

fn failed_topic(name: &str, partitions: impl IntoIterator<Item = i32>, error_code: ErrorCode) -> TopicResult {
    let partitions =
        partitions.into_iter().map(|partition_index| PartitionResult { partition_index, error_code });
    TopicResult { name: name.to_owned(), partitions: partitions.collect() }
}

fn failed_fetch(topic: &OffsetFetchTopic, error_code: ErrorCode) -> OffsetFetchTopicResponse {
    let failed = |&partition_index: &i32| OffsetFetchPartitionResponse {
        partition_index,
        error_code,
        ..Default::default()
    };
    OffsetFetchTopicResponse {
        name: topic.name.clone(),
        partitions: topic.partition_indexes.iter().map(failed).collect(),
    }
}

/// The response that refuses a whole OffsetCommit.
pub(crate) fn refused_commit(request: &OffsetCommitRequest, code: ErrorCode) -> OffsetCommitResponse {
    let topics = request.topics.iter().map(|topic| failed_commit(topic, code)).collect();
    OffsetCommitResponse { topics, ..Default::default() }
}

fn failed_commit(topic: &OffsetCommitTopic, code: ErrorCode) -> TopicResult {
    failed_topic(&topic.name, topic.partitions.iter().map(|commit| commit.partition_index), code)
}
