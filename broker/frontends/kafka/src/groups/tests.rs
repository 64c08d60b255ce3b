//! Tests of consumer groups on the in-memory hub, with tokio's paused clock.

mod offsets;
mod owners;
mod rebalance;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use fleetline_hub::memory::{MemoryHub, MemoryOptions};
use fleetline_kafka::*;
use fleetline_types::PartitionId;

use super::{Caller, Groups};

/// The hub has one partition, so it holds every group.
const PARTITION: PartitionId = PartitionId(0);
const GROUP: &str = "app";
/// The topic of the device stream.
const TOPIC: &str = "hub";
const SESSION: Duration = Duration::from_secs(10);
const REBALANCE: Duration = Duration::from_secs(60);

const OWNER: Caller<'static> = Caller {
    host: "192.0.2.7",
    policy: "service",
    is_restricted: false,
    is_observer: false,
    may_use_groups: true,
    may_read: &read_all,
};

fn read_all(_: &str) -> bool {
    true
}

/// Two nodes. Node 1 leads.
fn hub() -> Arc<MemoryHub> {
    let hub = MemoryHub::new(MemoryOptions { nodes: 2, ..MemoryOptions::default() });
    hub.set(|settings| settings.host_name = "hub.example".to_owned());
    hub
}

/// Lets time pass on the paused clock, which moves only when all tasks wait.
async fn pass(time: Duration) {
    tokio::time::sleep(time).await;
}

/// The groups of one node.
#[derive(Clone)]
struct Node(Arc<Groups>);

impl Node {
    fn start(hub: &Arc<MemoryHub>, node: u64) -> Node {
        let groups = Groups::new(hub.node(node));
        tokio::spawn(groups.clone().run());
        Node(groups)
    }

    async fn ask_as(&self, caller: &Caller<'_>, version: i16, request: Request) -> Response {
        let client_id = Some("client".to_owned());
        let header = RequestHeader { api_key: request.api_key(), version, correlation_id: 1, client_id };
        self.0.handle(caller, &header, request).await.unwrap()
    }

    /// Sends a request in its highest version.
    async fn ask(&self, request: Request) -> Response {
        self.ask_as(&OWNER, request.api_key().max_version(), request).await
    }

    async fn describe(&self) -> DescribedGroup {
        let request = DescribeGroupsRequest { groups: vec![GROUP.into()], ..Default::default() };
        DescribeGroupsResponse::try_from(self.ask(request.into()).await).unwrap().groups.remove(0)
    }

    async fn list(&self) -> Vec<String> {
        let response =
            ListGroupsResponse::try_from(self.ask(ListGroupsRequest::default().into()).await).unwrap();
        assert_eq!(response.error_code, ErrorCode::NONE);
        response.groups.into_iter().map(|group| group.group_id).collect()
    }

    async fn commit(&self, request: OffsetCommitRequest) -> ErrorCode {
        let response = OffsetCommitResponse::try_from(self.ask(request.into()).await).unwrap();
        response.topics[0].partitions[0].error_code
    }

    /// The committed offset in partition 0 of a topic.
    async fn committed(&self, group: &str, topic: &str) -> i64 {
        let topics = Some(vec![OffsetFetchTopic { name: topic.into(), partition_indexes: vec![0] }]);
        let response = self.ask(fetch_request(group, topics).into()).await;
        let response = OffsetFetchResponse::try_from(response).unwrap().groups.remove(0);
        let partition = &response.topics[0].partitions[0];
        assert_eq!((response.error_code, partition.error_code), (ErrorCode::NONE, ErrorCode::NONE));
        partition.committed_offset
    }
}

/// A commit for partition 0 from a client that isn't a member.
fn commit_request(group: &str, topic: &str, committed_offset: i64) -> OffsetCommitRequest {
    let partitions = vec![OffsetCommitPartition { committed_offset, ..Default::default() }];
    let topics = vec![OffsetCommitTopic { name: topic.into(), partitions }];
    OffsetCommitRequest { group_id: group.into(), topics, ..Default::default() }
}

/// An OffsetFetch for one group, in any version.
fn fetch_request(group: &str, topics: Option<Vec<OffsetFetchTopic>>) -> OffsetFetchRequest {
    let groups = vec![OffsetFetchGroup { group_id: group.into(), topics: topics.clone() }];
    OffsetFetchRequest { group_id: group.into(), topics, groups, require_stable: false }
}

/// A consumer in [`GROUP`].
#[derive(Clone)]
struct Consumer {
    node: Node,
    request: JoinGroupRequest,
    generation: i32,
}

impl Consumer {
    fn new(node: &Node) -> Consumer {
        let request = JoinGroupRequest {
            group_id: GROUP.into(),
            session_timeout_ms: SESSION.as_millis() as i32,
            rebalance_timeout_ms: REBALANCE.as_millis() as i32,
            protocol_type: "consumer".into(),
            ..Default::default()
        };
        Consumer { node: node.clone(), request, generation: -1 }.offering(&["range"])
    }

    fn offering(mut self, protocols: &[&str]) -> Consumer {
        let protocol =
            |name: &&str| JoinGroupProtocol { name: (*name).into(), metadata: format!("for {name}").into() };
        self.request.protocols = protocols.iter().map(protocol).collect();
        self
    }

    fn with_instance_id(mut self, instance_id: &str) -> Consumer {
        self.request.group_instance_id = Some(instance_id.into());
        self
    }

    fn id(&self) -> String {
        self.request.member_id.clone()
    }

    /// Sends one JoinGroup.
    async fn join_once(&mut self) -> JoinGroupResponse {
        let response = JoinGroupResponse::try_from(self.node.ask(self.request.clone().into()).await).unwrap();
        self.request.member_id.clone_from(&response.member_id);
        self.generation = response.generation_id;
        response
    }

    /// Joins, with the extra round for a member id if that is required.
    async fn join(&mut self) -> JoinGroupResponse {
        let response = self.join_once().await;
        if response.error_code == ErrorCode::MEMBER_ID_REQUIRED { self.join_once().await } else { response }
    }

    async fn sync(&self, assignments: Vec<SyncGroupAssignment>) -> SyncGroupResponse {
        let request = SyncGroupRequest {
            group_id: GROUP.into(),
            generation_id: self.generation,
            member_id: self.id(),
            group_instance_id: self.request.group_instance_id.clone(),
            assignments,
            ..Default::default()
        };
        SyncGroupResponse::try_from(self.node.ask(request.into()).await).unwrap()
    }

    /// Joins and syncs, and returns the assignment. A leader assigns to each member its own id.
    async fn rebalance(&mut self) -> Bytes {
        let joined = self.join().await;
        assert_eq!(joined.error_code, ErrorCode::NONE);
        let assign = |member: JoinGroupMember| SyncGroupAssignment {
            assignment: member.member_id.clone().into(),
            member_id: member.member_id,
        };
        let synced = self.sync(joined.members.into_iter().map(assign).collect()).await;
        assert_eq!(synced.error_code, ErrorCode::NONE);
        synced.assignment
    }

    async fn heartbeat(&self) -> ErrorCode {
        let request = HeartbeatRequest {
            group_id: GROUP.into(),
            generation_id: self.generation,
            member_id: self.id(),
            group_instance_id: self.request.group_instance_id.clone(),
        };
        HeartbeatResponse::try_from(self.node.ask(request.into()).await).unwrap().error_code
    }

    /// Sends a heartbeat every second until it gets an error, or until `limit` has passed.
    async fn keep_alive(&self, limit: Duration) -> ErrorCode {
        for _ in 0..limit.as_secs() {
            pass(Duration::from_secs(1)).await;
            let code = self.heartbeat().await;
            if code != ErrorCode::NONE {
                return code;
            }
        }
        ErrorCode::NONE
    }

    async fn commit(&self, offset: i64) -> ErrorCode {
        let request = OffsetCommitRequest {
            generation_id: self.generation,
            member_id: self.id(),
            group_instance_id: self.request.group_instance_id.clone(),
            ..commit_request(GROUP, TOPIC, offset)
        };
        self.node.commit(request).await
    }

    /// Leaves with version 1, as librdkafka does.
    async fn leave(&self) -> ErrorCode {
        let request = LeaveGroupRequest { group_id: GROUP.into(), member_id: self.id(), members: Vec::new() };
        LeaveGroupResponse::try_from(self.node.ask_as(&OWNER, 1, request.into()).await).unwrap().error_code
    }
}

/// Makes both consumers members of one generation.
async fn stable(mut first: Consumer, mut second: Consumer) -> (Consumer, Consumer) {
    let assignments = tokio::join!(first.rebalance(), second.rebalance());
    assert_eq!(assignments, (Bytes::from(first.id()), Bytes::from(second.id())));
    assert_eq!(first.generation, second.generation);
    (first, second)
}
