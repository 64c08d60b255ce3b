//! Committing, fetching and deleting offsets, their expiry, and restores.

use std::time::Duration;

use fleetline_devices::EventRow;
use fleetline_hub::devices::hub::LeaseState;
use fleetline_hub::memory::Fate;
use fleetline_hub::named_streams::{self, StreamRetention};
use fleetline_kafka::*;

use super::{Consumer, GROUP, Node, OWNER, PARTITION, TOPIC, commit_request, fetch_request, hub, pass};
use crate::groups::documents::{COUNTS, GROUPS, GroupRow};
use crate::groups::store::GROUPS_PER_PARTITION_MAX;
use crate::groups::{Caller, DOCUMENTS, Groups, SWEEP_INTERVAL};

const DAY: Duration = Duration::from_secs(24 * 60 * 60);

async fn delete(node: &Node, group: &str) -> ErrorCode {
    let request = DeleteGroupsRequest { groups_names: vec![group.into()] };
    DeleteGroupsResponse::try_from(node.ask(request.into()).await).unwrap().results[0].error_code
}

#[tokio::test(start_paused = true)]
async fn offsets_are_committed_without_membership_and_can_move_backwards() {
    let hub = hub();
    let (node, other) = (Node::start(&hub, 1), Node::start(&hub, 2));
    assert_eq!((node.committed(GROUP, TOPIC).await, node.committed(GROUP, "unknown").await), (-1, -1));
    assert_eq!(node.describe().await.group_state, "Dead");
    for offset in [9, 4] {
        assert_eq!(other.commit(commit_request(GROUP, TOPIC, offset)).await, ErrorCode::NONE);
        assert_eq!(node.committed(GROUP, TOPIC).await, offset);
    }

    let mut request = commit_request(GROUP, TOPIC, 5);
    request.topics[0].partitions[0].committed_metadata = Some("m".repeat(4097));
    assert_eq!(node.commit(request.clone()).await, ErrorCode::OFFSET_METADATA_TOO_LARGE);
    request.topics[0].partitions[0].committed_metadata = Some("note".into());
    assert_eq!(node.commit(request.clone()).await, ErrorCode::NONE);
    request.topics[0].partitions[0].partition_index = 1;
    assert_eq!(node.commit(request).await, ErrorCode::UNKNOWN_TOPIC_OR_PARTITION);

    let all = other.ask(fetch_request(GROUP, None).into()).await;
    let partition = OffsetFetchPartitionResponse {
        committed_offset: 5,
        metadata: Some("note".into()),
        ..Default::default()
    };
    let topic = OffsetFetchTopicResponse { name: TOPIC.into(), partitions: vec![partition] };
    assert_eq!(OffsetFetchResponse::try_from(all).unwrap().groups[0].topics, [topic]);

    Consumer::new(&node).rebalance().await;
    assert_eq!(node.commit(commit_request(GROUP, TOPIC, 6)).await, ErrorCode::UNKNOWN_MEMBER_ID);
}

#[tokio::test(start_paused = true)]
async fn a_commit_of_more_partitions_than_fit_into_a_log_entry_is_stored_and_deleted() {
    let hub = hub();
    let node = Node::start(&hub, 1);
    let mut request = OffsetCommitRequest { group_id: GROUP.into(), ..Default::default() };
    for name in ["a", "b", "c", "d"] {
        named_streams::create(&*hub.node(1), name, 64, StreamRetention::default()).await.unwrap();
        let commit = |partition_index| OffsetCommitPartition { partition_index, ..Default::default() };
        request
            .topics
            .push(OffsetCommitTopic { name: name.into(), partitions: (0..64).map(commit).collect() });
    }
    let stored = || hub.devices(PARTITION).documents("kafka/o/", "", 1000).unwrap().len();
    assert_eq!((node.commit(request).await, stored()), (ErrorCode::NONE, 256));

    // A stream that is created again starts without offsets.
    named_streams::delete(&*hub.node(1), "a").await.unwrap();
    named_streams::create(&*hub.node(1), "a", 1, StreamRetention::default()).await.unwrap();
    assert_eq!((node.committed(GROUP, "a").await, node.committed(GROUP, "b").await), (-1, 0));
    assert_eq!((delete(&node, GROUP).await, stored()), (ErrorCode::NONE, 0));
}

/// A consumer that is told of no offset jumps to the end by default.
#[tokio::test(start_paused = true)]
async fn a_node_that_has_missed_a_new_stream_does_not_hide_its_offsets() {
    for replaces_stream in [false, true] {
        let hub = hub();
        let (coordinator, behind) = (Node::start(&hub, 1), hub.node(2));
        let node = Node(Groups::new(behind.clone()));
        let deleted = if replaces_stream { "alarms" } else { "other" };
        hub.create_stream(deleted, 1);
        behind.fall_behind();
        behind.set_refresh_failing(true);
        named_streams::delete(&*hub.node(1), deleted).await.unwrap();
        hub.create_stream("alarms", 1);
        for (group, topic) in [(GROUP, "alarms"), ("telemetry", TOPIC)] {
            assert_eq!(coordinator.commit(commit_request(group, topic, 7)).await, ErrorCode::NONE);
        }

        let named = vec![OffsetFetchTopic { name: "alarms".into(), partition_indexes: vec![0] }];
        for topics in [Some(named), None] {
            let response = node.ask(fetch_request(GROUP, topics).into()).await;
            let code = OffsetFetchResponse::try_from(response).unwrap().groups[0].error_code;
            // The only coordinator error after which librdkafka asks again.
            assert_eq!(code, ErrorCode::COORDINATOR_LOAD_IN_PROGRESS, "{replaces_stream}");
        }
        assert_eq!(node.committed("telemetry", TOPIC).await, 7);
        behind.set_refresh_failing(false);
        assert_eq!(node.committed(GROUP, "alarms").await, 7);
    }
}

#[tokio::test(start_paused = true)]
async fn a_coordinator_that_has_missed_a_recreated_stream_changes_offsets_only_with_a_lease() {
    let hub = hub();
    let (behind, current) = (hub.node(1), hub.node(2));
    let _coordinator = Groups::new(behind.clone());
    let node = Node(Groups::new(current.clone()));
    hub.create_stream("alarms", 1);
    assert_eq!(node.commit(commit_request(GROUP, "alarms", 3)).await, ErrorCode::NONE);
    behind.fall_behind();
    behind.set_refresh_failing(true);
    behind.set_lease(LeaseState::Lost);
    named_streams::delete(&*current, "alarms").await.unwrap();
    hub.create_stream("alarms", 1);

    let unavailable = ErrorCode::COORDINATOR_NOT_AVAILABLE;
    assert_eq!(node.commit(commit_request(GROUP, "alarms", 7)).await, unavailable);
    let topics = vec![OffsetDeleteTopic { name: "alarms".into(), partitions: vec![0] }];
    let response = node.ask(OffsetDeleteRequest { group_id: GROUP.into(), topics }.into()).await;
    assert_eq!(OffsetDeleteResponse::try_from(response).unwrap().error_code, unavailable);
    assert_eq!(node.describe().await.error_code, ErrorCode::NONE);

    behind.set_lease(LeaseState::Expired);
    assert_eq!(node.commit(commit_request(GROUP, "alarms", 7)).await, ErrorCode::NONE);
    assert_eq!(node.committed(GROUP, "alarms").await, 7);
}

#[tokio::test(start_paused = true)]
async fn only_groups_without_members_are_deleted() {
    let node = Node::start(&hub(), 1);
    let delete_offset = async || {
        let topics = vec![OffsetDeleteTopic { name: TOPIC.into(), partitions: vec![0] }];
        let response = node.ask(OffsetDeleteRequest { group_id: GROUP.into(), topics }.into()).await;
        OffsetDeleteResponse::try_from(response).unwrap().error_code
    };
    assert_eq!(delete(&node, GROUP).await, ErrorCode::GROUP_ID_NOT_FOUND);
    let mut consumer = Consumer::new(&node);
    consumer.rebalance().await;
    assert_eq!(consumer.commit(3).await, ErrorCode::NONE);
    assert_eq!(node.commit(commit_request("app/devices", TOPIC, 8)).await, ErrorCode::NONE);
    assert_eq!(
        (delete(&node, GROUP).await, delete_offset().await),
        (ErrorCode::NON_EMPTY_GROUP, ErrorCode::NON_EMPTY_GROUP)
    );

    consumer.leave().await;
    assert_eq!((delete_offset().await, node.committed(GROUP, TOPIC).await), (ErrorCode::NONE, -1));
    assert_eq!(delete(&node, GROUP).await, ErrorCode::NONE);
    assert_eq!(node.list().await, ["app/devices"]);
    assert_eq!(node.committed("app/devices", TOPIC).await, 8);
}

#[tokio::test(start_paused = true)]
async fn a_delayed_commit_of_an_old_coordinator_changes_nothing() {
    let hub = hub();
    let (node, _successor) = (Node::start(&hub, 1), Node::start(&hub, 2));
    let mut consumer = Consumer::new(&node);
    consumer.rebalance().await;
    hub.asks.next(Fate::stray());
    assert_eq!(consumer.commit(1).await, ErrorCode::NOT_COORDINATOR);
    hub.lead(PARTITION, Some(2));
    assert_eq!(consumer.commit(2).await, ErrorCode::NONE);
    assert!(hub.asks.deliver_stray(0));
    assert_eq!(node.committed(GROUP, TOPIC).await, 2);
}

#[tokio::test(start_paused = true)]
async fn offsets_expire_seven_days_after_the_last_commit_or_member() {
    let hub = hub();
    let node = Node::start(&hub, 1);
    assert_eq!(node.commit(commit_request("unused", TOPIC, 1)).await, ErrorCode::NONE);
    let mut consumer = Consumer::new(&node);
    consumer.request.session_timeout_ms = 1_800_000;
    consumer.rebalance().await;
    assert_eq!(consumer.commit(2).await, ErrorCode::NONE);

    hub.advance((7 * DAY).as_millis() as u64);
    for _ in 0..5 {
        pass(SWEEP_INTERVAL / 4).await;
        assert_eq!(consumer.heartbeat().await, ErrorCode::NONE);
    }
    assert_eq!(node.list().await, [GROUP]);
    assert_eq!(node.committed("unused", TOPIC).await, -1);

    consumer.leave().await;
    pass(6 * DAY).await;
    assert_eq!(node.committed(GROUP, TOPIC).await, 2);
    pass(DAY + 2 * SWEEP_INTERVAL).await;
    assert_eq!((node.list().await.len(), node.committed(GROUP, TOPIC).await), (0, -1));
}

#[tokio::test(start_paused = true)]
async fn a_commit_can_extend_the_retention() {
    let hub = hub();
    let node = Node::start(&hub, 1);
    let commit = async |group: &str, days: u32| {
        let retention_time_ms = (days * DAY).as_millis() as i64;
        let request = OffsetCommitRequest { retention_time_ms, ..commit_request(group, TOPIC, 1) };
        assert_eq!(node.commit(request).await, ErrorCode::NONE);
    };
    commit("short", 1).await;
    commit(GROUP, 30).await;
    // Neither members nor a commit without a retention time change it.
    let mut consumer = Consumer::new(&node);
    consumer.rebalance().await;
    assert_eq!(consumer.commit(2).await, ErrorCode::NONE);
    consumer.leave().await;
    for (days, groups) in [(6, 2), (23, 1), (1, 0)] {
        hub.advance((days * DAY).as_millis() as u64);
        pass(2 * SWEEP_INTERVAL).await;
        assert_eq!(node.list().await.len(), groups);
    }
}

#[tokio::test(start_paused = true)]
async fn a_partition_stores_a_limited_number_of_groups() {
    let hub = hub();
    let (node, devices) = (Node::start(&hub, 1), hub.node(1));
    for number in 1..GROUPS_PER_PARTITION_MAX {
        GROUPS.upsert(&*devices, PARTITION, &number.to_string(), &GroupRow::default()).await.unwrap();
    }
    COUNTS.upsert(&*devices, PARTITION, "groups", &(GROUPS_PER_PARTITION_MAX - 1)).await.unwrap();
    assert_eq!(node.commit(commit_request("last", TOPIC, 1)).await, ErrorCode::NONE);
    assert_eq!(node.commit(commit_request(GROUP, TOPIC, 1)).await, ErrorCode::POLICY_VIOLATION);
    assert_eq!(delete(&node, "last").await, ErrorCode::NONE);
    assert_eq!(node.commit(commit_request(GROUP, TOPIC, 1)).await, ErrorCode::NONE);
}

#[tokio::test(start_paused = true)]
async fn callers_touch_only_the_offsets_of_topics_that_they_may_read() {
    let node = Node::start(&hub(), 1);
    assert_eq!(node.commit(commit_request(GROUP, TOPIC, 4)).await, ErrorCode::NONE);
    let may_read = |topic: &str| topic == "other";
    for (may_use_groups, code) in
        [(true, ErrorCode::TOPIC_AUTHORIZATION_FAILED), (false, ErrorCode::GROUP_AUTHORIZATION_FAILED)]
    {
        let caller = Caller { host: "192.0.2.8", may_use_groups, may_read: &may_read, ..OWNER };
        let response = node.ask_as(&caller, 7, commit_request(GROUP, TOPIC, 9).into()).await;
        assert_eq!(
            OffsetCommitResponse::try_from(response).unwrap().topics[0].partitions[0].error_code,
            code
        );

        let topics = Some(vec![OffsetFetchTopic { name: TOPIC.into(), partition_indexes: vec![0] }]);
        let response = node.ask_as(&caller, 5, fetch_request(GROUP, topics).into()).await;
        let fetched = OffsetFetchResponse::try_from(response).unwrap().topics.remove(0).partitions.remove(0);
        assert_eq!((fetched.error_code, fetched.committed_offset), (code, -1));
        let response = node.ask_as(&caller, 5, fetch_request(GROUP, None).into()).await;
        assert!(OffsetFetchResponse::try_from(response).unwrap().topics.is_empty());

        let topics = vec![OffsetDeleteTopic { name: TOPIC.into(), partitions: vec![0] }];
        node.ask_as(&caller, 0, OffsetDeleteRequest { group_id: GROUP.into(), topics }.into()).await;
        let response =
            node.ask_as(&caller, 1, DeleteGroupsRequest { groups_names: vec![GROUP.into()] }.into()).await;
        let deleted = DeleteGroupsResponse::try_from(response).unwrap();
        assert_eq!(deleted.results[0].error_code, ErrorCode::GROUP_AUTHORIZATION_FAILED);
        assert_eq!(node.committed(GROUP, TOPIC).await, 4);
    }
}

#[tokio::test(start_paused = true)]
async fn a_restore_converts_offsets_and_drops_members() {
    let hub = hub();
    let node = Node::start(&hub, 1);
    hub.store_records(PARTITION, &vec![EventRow { device: "d".into(), ..EventRow::default() }; 5]);
    let mut consumer = Consumer::new(&node);
    consumer.rebalance().await;
    assert_eq!(consumer.commit(2).await, ErrorCode::NONE);
    for (group, offset) in [("start", 0), ("beyond", 99)] {
        assert_eq!(node.commit(commit_request(group, TOPIC, offset)).await, ErrorCode::NONE);
    }

    let restored = hub.restore(&[hub.back_up(PARTITION).uncommitted_from(0)], DOCUMENTS).unwrap();
    restored.start(1);
    restored.lead(PARTITION, Some(1));
    consumer.node = Node::start(&restored, 1);
    let start = restored.streams(PARTITION).head().unwrap().next.0 as i64 - 5;
    assert!(start > 99, "{start}");
    assert_eq!(consumer.node.committed("start", TOPIC).await, 0, "it stays before the gap");
    assert_eq!(consumer.node.committed(GROUP, TOPIC).await, start + 2);
    assert_eq!(consumer.node.committed("beyond", TOPIC).await, start + 5);
    assert_eq!(consumer.commit(3).await, ErrorCode::UNKNOWN_MEMBER_ID);
    assert_eq!(consumer.node.describe().await.group_state, "Empty");
}

#[tokio::test(start_paused = true)]
async fn the_offsets_in_an_old_backup_get_a_new_retention_time() {
    let hub = hub();
    let node = Node::start(&hub, 1);
    assert_eq!(node.commit(commit_request(GROUP, TOPIC, 0)).await, ErrorCode::NONE);
    let backup = hub.back_up(PARTITION);
    hub.advance((8 * DAY).as_millis() as u64);

    let restored = hub.restore(&[backup], DOCUMENTS).unwrap();
    restored.start(1);
    restored.lead(PARTITION, Some(1));
    let node = Node::start(&restored, 1);
    pass(2 * SWEEP_INTERVAL).await;
    assert_ne!(node.committed(GROUP, TOPIC).await, -1);

    restored.advance((7 * DAY).as_millis() as u64);
    pass(2 * SWEEP_INTERVAL).await;
    assert_eq!(node.committed(GROUP, TOPIC).await, -1);
}

#[tokio::test(start_paused = true)]
async fn one_request_fetches_the_offsets_of_many_groups() {
    let node = Node::start(&hub(), 1);
    let mut groups = Vec::new();
    for offset in 0..20 {
        let group_id = format!("reader-{offset}");
        assert_eq!(node.commit(commit_request(&group_id, TOPIC, offset)).await, ErrorCode::NONE);
        groups.push(OffsetFetchGroup { group_id, topics: None });
    }
    groups.push(OffsetFetchGroup::default());
    let response = node.ask(OffsetFetchRequest { groups, ..Default::default() }.into()).await;
    let mut groups = OffsetFetchResponse::try_from(response).unwrap().groups;
    assert_eq!(groups.pop().unwrap().error_code, ErrorCode::INVALID_GROUP_ID);
    assert!(groups.iter().map(|group| group.topics[0].partitions[0].committed_offset).eq(0..20));
}
