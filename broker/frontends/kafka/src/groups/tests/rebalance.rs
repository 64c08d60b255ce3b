//! Joining, leaving, timeouts, static members and failovers.

use std::time::Duration;

use bytes::Bytes;
use fleetline_devices::level_limits::DOCUMENT_BYTES_MAX;
use fleetline_hub::memory::Fate;
use fleetline_kafka::*;

use super::{Consumer, GROUP, Node, OWNER, PARTITION, REBALANCE, SESSION, hub, pass, stable};

const SECOND: Duration = Duration::from_secs(1);

#[tokio::test(start_paused = true)]
async fn members_that_start_together_share_a_generation_on_any_node() {
    let hub = hub();
    let (node, other) = (Node::start(&hub, 1), Node::start(&hub, 2));
    let mut first = Consumer::new(&node).offering(&["sticky", "range"]);
    let mut second = Consumer::new(&other).offering(&["roundrobin", "range"]);
    assert_eq!(first.join_once().await.error_code, ErrorCode::MEMBER_ID_REQUIRED);
    assert!(first.id().starts_with("client-"));

    let (a, b) = tokio::join!(first.join(), second.join());
    assert_eq!((a.generation_id, b.generation_id, a.protocol_name.as_str()), (1, 1, "range"));
    let (leader, follower) = if a.leader == first.id() { (a, b) } else { (b, a) };
    assert_eq!((leader.members.len(), follower.members.len()), (2, 0));
    assert!(leader.members.iter().all(|member| member.metadata == "for range"));
    assert_eq!(other.describe().await.group_state, "CompletingRebalance");

    // Joining again with the same metadata repeats the response.
    let (first, second) = stable(first, second).await;
    assert_eq!((first.generation, second.heartbeat().await), (1, ErrorCode::NONE));
    let group = other.describe().await;
    assert_eq!((group.group_state.as_str(), group.protocol_data.as_str()), ("Stable", "range"));
    assert_eq!(group.members[0].member_assignment, group.members[0].member_id);
    assert_eq!(
        (group.members[0].client_id.as_str(), group.members[0].client_host.as_str()),
        ("client", OWNER.host)
    );
    assert_eq!(other.list().await, [GROUP]);
}

#[tokio::test(start_paused = true)]
async fn old_versions_join_without_the_extra_round() {
    let node = Node::start(&hub(), 1);
    let request = JoinGroupRequest { rebalance_timeout_ms: -1, ..Consumer::new(&node).request };
    let joined = JoinGroupResponse::try_from(node.ask_as(&OWNER, 0, request.into()).await).unwrap();
    assert_eq!((joined.error_code, joined.generation_id), (ErrorCode::NONE, 1));
    assert_eq!(joined.leader, joined.member_id);
}

#[tokio::test(start_paused = true)]
async fn a_new_member_starts_a_rebalance_and_old_generations_cannot_commit() {
    let node = Node::start(&hub(), 1);
    let mut first = Consumer::new(&node);
    first.rebalance().await;
    let old = first.clone();
    let mut second = Consumer::new(&node);
    let existing = async {
        assert_eq!(first.keep_alive(SESSION).await, ErrorCode::REBALANCE_IN_PROGRESS);
        assert_eq!(first.commit(5).await, ErrorCode::NONE);
        first.join().await
    };
    let (joined, _) = tokio::join!(existing, second.join());
    assert_eq!((joined.generation_id, joined.leader), (2, first.id()));
    assert_eq!(first.commit(6).await, ErrorCode::REBALANCE_IN_PROGRESS);

    let (first, _second) = stable(first, second).await;
    assert_eq!(old.commit(7).await, ErrorCode::ILLEGAL_GENERATION);
    assert_eq!(old.heartbeat().await, ErrorCode::ILLEGAL_GENERATION);
    assert_eq!(node.committed(GROUP, super::TOPIC).await, 5);
    assert_eq!(first.commit(8).await, ErrorCode::NONE);
}

#[tokio::test(start_paused = true)]
async fn members_that_leave_or_fall_silent_are_removed() {
    let node = Node::start(&hub(), 1);
    let (mut first, silent) = stable(Consumer::new(&node), Consumer::new(&node)).await;
    assert_eq!(first.keep_alive(SESSION - SECOND).await, ErrorCode::NONE);
    assert_eq!(first.keep_alive(3 * SECOND).await, ErrorCode::REBALANCE_IN_PROGRESS);
    first.rebalance().await;
    assert_eq!(silent.heartbeat().await, ErrorCode::UNKNOWN_MEMBER_ID);
    assert_eq!(node.describe().await.members.len(), 1);

    assert_eq!(first.leave().await, ErrorCode::NONE);
    assert_eq!(first.leave().await, ErrorCode::UNKNOWN_MEMBER_ID);
    assert_eq!(node.describe().await.group_state, "Empty");
}

#[tokio::test(start_paused = true)]
async fn a_rebalance_goes_on_without_a_member_that_only_sends_heartbeats() {
    let node = Node::start(&hub(), 1);
    let mut stuck = Consumer::new(&node);
    stuck.rebalance().await;
    let mut second = Consumer::new(&node);
    let heartbeats = async {
        let mut count = 0;
        while stuck.keep_alive(SESSION).await == ErrorCode::REBALANCE_IN_PROGRESS {
            count += 1;
        }
        count
    };
    // The new member waits for longer than its session.
    let (count, joined) = tokio::join!(heartbeats, second.join());
    assert!(count >= REBALANCE.as_secs() - 2, "{count}");
    assert_eq!((joined.error_code, joined.members.len()), (ErrorCode::NONE, 1));
    assert_eq!(stuck.heartbeat().await, ErrorCode::UNKNOWN_MEMBER_ID);
}

#[tokio::test(start_paused = true)]
async fn a_leader_that_never_assigns_is_replaced() {
    let node = Node::start(&hub(), 1);
    let (mut first, mut second) = (Consumer::new(&node), Consumer::new(&node));
    let (joined, _) = tokio::join!(first.join(), second.join());
    let (leader, mut follower) = if joined.leader == first.id() { (first, second) } else { (second, first) };
    let (heartbeat, synced) = tokio::join!(leader.keep_alive(2 * REBALANCE), follower.sync(Vec::new()));
    assert_eq!(
        (heartbeat, synced.error_code),
        (ErrorCode::UNKNOWN_MEMBER_ID, ErrorCode::REBALANCE_IN_PROGRESS)
    );
    assert_eq!(follower.rebalance().await, follower.id());
}

#[tokio::test(start_paused = true)]
async fn a_static_member_restarts_without_a_rebalance_and_fences_its_old_id() {
    let hub = hub();
    let (node, _successor) = (Node::start(&hub, 1), Node::start(&hub, 2));
    let instance = |name: &str| Consumer::new(&node).with_instance_id(name);
    let (a, b) = stable(instance("a"), instance("b")).await;
    // One of the two is the leader, which must not compute assignments again.
    let (mut new_a, mut new_b) = (instance("a"), instance("b"));
    for (old, new) in [(&a, &mut new_a), (&b, &mut new_b)] {
        let joined = new.join_once().await;
        assert_eq!((joined.error_code, joined.generation_id, joined.members.len()), (ErrorCode::NONE, 1, 0));
        assert_ne!(joined.leader, joined.member_id);
        assert_eq!(new.sync(Vec::new()).await.assignment, old.id());
        assert_eq!(old.heartbeat().await, ErrorCode::FENCED_INSTANCE_ID);
    }

    hub.lead(PARTITION, Some(2));
    assert_eq!(
        (new_a.heartbeat().await, a.commit(1).await),
        (ErrorCode::NONE, ErrorCode::FENCED_INSTANCE_ID)
    );

    let members = vec![LeavingMember { group_instance_id: Some("b".into()), ..Default::default() }];
    let request = LeaveGroupRequest { group_id: GROUP.into(), members, ..Default::default() };
    let left = LeaveGroupResponse::try_from(node.ask(request.into()).await).unwrap();
    assert_eq!(left.members[0].error_code, ErrorCode::NONE);
    assert_eq!(new_a.heartbeat().await, ErrorCode::REBALANCE_IN_PROGRESS);
}

#[tokio::test(start_paused = true)]
async fn a_new_coordinator_continues_without_a_rebalance() {
    let hub = hub();
    let (_first_leader, node) = (Node::start(&hub, 1), Node::start(&hub, 2));
    // The members don't fit into one document.
    let mut large = Consumer::new(&node);
    large.request.protocols[0].metadata = Bytes::from(vec![7; 200_000]);
    let (large, small) = stable(large, Consumer::new(&node)).await;
    let before = node.describe().await;

    hub.lose(1);
    hub.lead(PARTITION, None);
    assert_eq!(small.heartbeat().await, ErrorCode::NOT_COORDINATOR);
    pass(3 * SESSION).await;
    hub.lead(PARTITION, Some(2));
    assert_eq!(small.commit(3).await, ErrorCode::NONE);
    assert_eq!(node.describe().await, before);

    assert_eq!((large.leave().await, small.leave().await), (ErrorCode::NONE, ErrorCode::NONE));
    assert!(hub.devices(PARTITION).documents("kafka/m/", "", 10).unwrap().is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_waiting_member_learns_that_the_coordinator_has_moved() {
    let hub = hub();
    let (node, other) = (Node::start(&hub, 1), Node::start(&hub, 2));
    Consumer::new(&node).rebalance().await;
    let (mut local, mut forwarded) = (Consumer::new(&node), Consumer::new(&other));
    let failover = async {
        pass(SECOND).await;
        hub.lead(PARTITION, Some(2));
    };
    let (local, forwarded, ()) = tokio::join!(local.join(), forwarded.join(), failover);
    assert_eq!(
        (local.error_code, forwarded.error_code),
        (ErrorCode::NOT_COORDINATOR, ErrorCode::NOT_COORDINATOR)
    );
}

#[tokio::test(start_paused = true)]
async fn an_assignment_that_was_not_stored_is_not_given_out() {
    let hub = hub();
    let mut consumer = Consumer::new(&Node::start(&hub, 1));
    consumer.join().await;
    hub.asks.next(Fate::lost());
    let assignment = SyncGroupAssignment { member_id: consumer.id(), assignment: "all".into() };
    let synced = consumer.sync(vec![assignment]).await;
    assert_eq!((synced.error_code, synced.assignment.len()), (ErrorCode::NOT_COORDINATOR, 0));
    assert_eq!(consumer.rebalance().await, consumer.id());
}

#[tokio::test(start_paused = true)]
async fn a_slow_write_does_not_end_the_session_of_a_member_that_waits_behind_it() {
    let hub = hub();
    let node = Node::start(&hub, 1);
    let (first, second) = stable(Consumer::new(&node), Consumer::new(&node)).await;
    let release = hub.asks.hold(Fate::done());
    let slow_disk = async {
        pass(2 * SESSION).await;
        drop(release);
    };
    let (commit, heartbeat, ()) = tokio::join!(first.commit(1), second.keep_alive(SECOND), slow_disk);
    assert_eq!((commit, heartbeat), (ErrorCode::NONE, ErrorCode::NONE));
    assert_eq!(first.heartbeat().await, ErrorCode::NONE);
}

#[tokio::test(start_paused = true)]
async fn invalid_members_are_refused_and_disturb_nobody() {
    let node = Node::start(&hub(), 1);
    let mut member = Consumer::new(&node);
    member.rebalance().await;
    let valid = || Consumer::new(&node).request;
    let huge = vec![JoinGroupProtocol { name: "range".into(), metadata: vec![0; 1 << 20].into() }];
    let cases = [
        (JoinGroupRequest { group_id: "$fn-site-store".to_owned(), ..valid() }, ErrorCode::INVALID_GROUP_ID),
        (JoinGroupRequest { group_id: String::new(), ..valid() }, ErrorCode::INVALID_GROUP_ID),
        (JoinGroupRequest { group_id: "g".repeat(257), ..valid() }, ErrorCode::INVALID_GROUP_ID),
        (JoinGroupRequest { session_timeout_ms: 5_999, ..valid() }, ErrorCode::INVALID_SESSION_TIMEOUT),
        (JoinGroupRequest { member_id: "stranger".into(), ..valid() }, ErrorCode::UNKNOWN_MEMBER_ID),
        (
            JoinGroupRequest { protocol_type: "connect".into(), ..valid() },
            ErrorCode::INCONSISTENT_GROUP_PROTOCOL,
        ),
        (Consumer::new(&node).offering(&["sticky"]).request, ErrorCode::INCONSISTENT_GROUP_PROTOCOL),
        (Consumer::new(&node).offering(&[]).request, ErrorCode::INCONSISTENT_GROUP_PROTOCOL),
        (JoinGroupRequest { protocols: huge, ..valid() }, ErrorCode::GROUP_MAX_SIZE_REACHED),
    ];
    for (request, code) in cases {
        assert_eq!(JoinGroupResponse::try_from(node.ask(request.into()).await).unwrap().error_code, code);
    }
    assert_eq!(member.heartbeat().await, ErrorCode::NONE);
}

#[tokio::test(start_paused = true)]
async fn a_list_has_the_state_of_each_group() {
    let hub = hub();
    let (_coordinator, node) = (Node::start(&hub, 1), Node::start(&hub, 2));
    Consumer::new(&node).rebalance().await;
    assert_eq!(node.commit(super::commit_request("idle", super::TOPIC, 1)).await, ErrorCode::NONE);
    let list = async |states: &[&str], types: &[&str]| {
        let request = ListGroupsRequest {
            states_filter: states.iter().map(ToString::to_string).collect(),
            types_filter: types.iter().map(ToString::to_string).collect(),
        };
        let groups = ListGroupsResponse::try_from(node.ask(request.into()).await).unwrap().groups;
        groups.iter().map(|group| format!("{} {}", group.group_id, group.group_state)).collect::<Vec<_>>()
    };
    assert_eq!(list(&[], &[]).await, ["app Stable", "idle Empty"]);
    assert_eq!(list(&["STABLE"], &["Classic"]).await, ["app Stable"]);
    assert!(list(&[], &["consumer"]).await.is_empty());
}

#[tokio::test(start_paused = true)]
async fn the_fields_of_flexible_versions_are_forwarded() {
    let hub = hub();
    let (_coordinator, node) = (Node::start(&hub, 1), Node::start(&hub, 2));
    let mut consumer = Consumer::new(&node);
    assert_eq!(consumer.join().await.protocol_type.as_deref(), Some("consumer"));
    assert_eq!(consumer.sync(Vec::new()).await.protocol_name.as_deref(), Some("range"));
}

#[tokio::test(start_paused = true)]
async fn a_group_that_outgrows_a_full_partition_keeps_its_members() {
    let hub = hub();
    let node = Node::start(&hub, 1);
    let mut consumer = Consumer::new(&node);
    consumer.rebalance().await;
    hub.exhaust_documents(PARTITION);

    let mut grown = consumer.clone();
    grown.request.protocols[0].metadata = vec![0; DOCUMENT_BYTES_MAX].into();
    assert_eq!(grown.join().await.error_code, ErrorCode::NONE);
    assert_ne!(grown.sync(Vec::new()).await.error_code, ErrorCode::NONE);
    assert_eq!(consumer.heartbeat().await, ErrorCode::NONE);

    // A rebalance that needs no further document still works.
    assert_eq!(consumer.rebalance().await, consumer.id());
}
