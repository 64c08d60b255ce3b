//! Policies that are restricted to streams can use only their own groups.

use super::*;

/// It may read the group's topic, so only the group's owner decides.
const PAGER: Caller<'static> = Caller { policy: "pager", is_restricted: true, ..OWNER };
const DENIED: ErrorCode = ErrorCode::GROUP_AUTHORIZATION_FAILED;

async fn error_of(node: &Node, caller: &Caller<'_>, request: impl Into<Request>) -> ErrorCode {
    let request: Request = request.into();
    match node.ask_as(caller, request.api_key().max_version(), request).await {
        Response::JoinGroup(response) => response.error_code,
        Response::SyncGroup(response) => response.error_code,
        Response::Heartbeat(response) => response.error_code,
        Response::LeaveGroup(response) => response.error_code,
        Response::OffsetFetch(response) => response.groups[0].error_code,
        Response::OffsetDelete(response) => response.error_code,
        Response::OffsetCommit(response) => response.topics[0].partitions[0].error_code,
        Response::DescribeGroups(response) => response.groups[0].error_code,
        Response::DeleteGroups(response) => response.results[0].error_code,
        other => panic!("{other:?}"),
    }
}

#[tokio::test(start_paused = true)]
async fn a_restricted_policy_can_not_touch_the_group_of_another_policy() {
    let hub = hub();
    let nodes = [Node::start(&hub, 1), Node::start(&hub, 2)];
    let mut consumer = Consumer::new(&nodes[0]);
    consumer.rebalance().await;
    let group = || GROUP.to_owned();
    let members = vec![LeavingMember { member_id: consumer.id(), ..Default::default() }];
    let requests: [Request; 9] = [
        Consumer::new(&nodes[0]).request.into(),
        SyncGroupRequest { group_id: group(), ..Default::default() }.into(),
        HeartbeatRequest { group_id: group(), ..Default::default() }.into(),
        LeaveGroupRequest { group_id: group(), members, ..Default::default() }.into(),
        commit_request(GROUP, TOPIC, 9).into(),
        fetch_request(GROUP, None).into(),
        OffsetDeleteRequest { group_id: group(), topics: Vec::new() }.into(),
        DescribeGroupsRequest { groups: vec![group()], ..Default::default() }.into(),
        DeleteGroupsRequest { groups_names: vec![group()] }.into(),
    ];
    for node in &nodes {
        for request in &requests {
            assert_eq!(error_of(node, &PAGER, request.clone()).await, DENIED, "{request:?}");
        }
    }
    assert_eq!(consumer.heartbeat().await, ErrorCode::NONE);

    assert_eq!(error_of(&nodes[1], &PAGER, commit_request("own", TOPIC, 1)).await, ErrorCode::NONE);
    let listed = nodes[0].ask_as(&PAGER, 0, ListGroupsRequest::default().into()).await;
    let listed = ListGroupsResponse::try_from(listed).unwrap().groups;
    assert!(listed.iter().map(|group| group.group_id.as_str()).eq(["own"]));
    assert_eq!(nodes[0].list().await, [GROUP, "own"]);
}

#[tokio::test(start_paused = true)]
async fn the_owner_survives_a_failover_and_changes_only_with_a_join() {
    let hub = hub();
    let nodes = [Node::start(&hub, 1), Node::start(&hub, 2)];
    let node = &nodes[0];
    let commit = || commit_request(GROUP, TOPIC, 1);
    assert_eq!(error_of(node, &PAGER, commit()).await, ErrorCode::NONE);
    // An administrator resets the offset.
    assert_eq!(node.commit(commit()).await, ErrorCode::NONE);
    hub.lead(PARTITION, Some(2));
    assert_eq!(error_of(node, &Caller { policy: "other", ..PAGER }, commit()).await, DENIED);
    assert_eq!(error_of(node, &PAGER, commit()).await, ErrorCode::NONE);

    Consumer::new(node).rebalance().await;
    hub.lead(PARTITION, Some(1));
    assert_eq!(error_of(node, &PAGER, Consumer::new(node).request).await, DENIED);
}

#[tokio::test(start_paused = true)]
async fn a_refused_join_leaves_the_owner_as_it_is() {
    let node = Node::start(&hub(), 1);
    assert_eq!(error_of(&node, &PAGER, commit_request(GROUP, TOPIC, 1)).await, ErrorCode::NONE);
    let join = JoinGroupRequest { session_timeout_ms: 1, ..Consumer::new(&node).request };
    assert_eq!(error_of(&node, &OWNER, join).await, ErrorCode::INVALID_SESSION_TIMEOUT);
    assert_eq!(error_of(&node, &PAGER, commit_request(GROUP, TOPIC, 2)).await, ErrorCode::NONE);
}

#[tokio::test(start_paused = true)]
async fn an_observer_sees_the_groups_of_other_policies_and_changes_only_its_own() {
    let hub = hub();
    let nodes = [Node::start(&hub, 1), Node::start(&hub, 2)];
    let observer = Caller { policy: "monitor", is_observer: true, ..OWNER };
    assert_eq!(nodes[0].commit(commit_request(GROUP, TOPIC, 1)).await, ErrorCode::NONE);
    let groups = || vec![GROUP.to_owned()];
    for node in &nodes {
        let rows: [(Request, ErrorCode); 7] = [
            (Consumer::new(node).request.into(), DENIED),
            (commit_request(GROUP, TOPIC, 9).into(), DENIED),
            (OffsetDeleteRequest { group_id: GROUP.to_owned(), topics: Vec::new() }.into(), DENIED),
            (DeleteGroupsRequest { groups_names: groups() }.into(), DENIED),
            (DescribeGroupsRequest { groups: groups(), ..Default::default() }.into(), ErrorCode::NONE),
            (fetch_request(GROUP, None).into(), ErrorCode::NONE),
            (commit_request("own", TOPIC, 9).into(), ErrorCode::NONE),
        ];
        for (request, expected) in rows {
            let name = request.api_key().name();
            assert_eq!(error_of(node, &observer, request).await, expected, "{name}");
        }
    }
    assert_eq!(nodes[0].committed(GROUP, TOPIC).await, 1);
}
