//! Members in a long-running service: where a group starts, marks, hung handlers and refused claims.

use std::time::Duration;

use fleetline_client::model::ReadFrom;
use fleetline_client::{
    Client, ClientError, GroupError, GroupEvent, GroupMember, GroupOptions, HubError, MemberOptions, NodeId,
    Offset, PartitionId, partition_of_key,
};
use fleetline_hub::stream::Hub;
use futures::future::select;
use futures::{FutureExt, StreamExt};
use tokio::time::{Instant, sleep, timeout};

use crate::integration::backlog::NEVER;
use crate::integration::fake::FakeNode;
use crate::integration::nodes::Nodes;

const P0: PartitionId = PartitionId(0);

pub async fn join(client: &Client, options: MemberOptions) -> GroupMember {
    GroupMember::join(client, "readers", options).await.unwrap()
}

/// Skips events until `pick` accepts one.
pub async fn until<T>(member: &mut GroupMember, pick: impl Fn(GroupEvent) -> Option<T>) -> T {
    loop {
        if let Some(found) = pick(timeout(NEVER, member.next()).await.expect("nothing happens").unwrap()) {
            return found;
        }
    }
}

fn first_offset(event: GroupEvent) -> Option<Offset> {
    if let GroupEvent::Batch(batch) = event { Some(batch.first_offset()) } else { None }
}

fn assigned(event: GroupEvent) -> Option<Option<Offset>> {
    if let GroupEvent::Assigned { next, .. } = event { Some(next) } else { None }
}

/// Waits until the group's checkpoint in the first partition is `next`.
pub async fn until_stored(client: &Client, next: Offset) {
    let stored = async {
        while client.admin().checkpoint(P0, "readers").await.unwrap().next != Some(next) {
            sleep(Duration::from_millis(20)).await;
        }
    };
    timeout(NEVER, stored).await.expect("the checkpoint was not stored");
}

#[tokio::test]
async fn a_group_from_the_end_gets_what_arrives_between_two_members() {
    let nodes = Nodes::start(1, 1);
    nodes.store.fill(P0, 3, 1);
    let client = nodes.client().await;
    let options = from_the_end();
    let mut first = join(&client, options.clone()).await;
    assert_eq!(until(&mut first, assigned).await, None);
    first.leave().await.unwrap();
    nodes.store.fill(P0, 1, 1);
    assert_eq!(until(&mut join(&client, options).await, first_offset).await, Offset(3));
}

#[tokio::test]
async fn a_running_member_keeps_its_start_when_a_restore_loses_the_group() {
    let nodes = Nodes::start(1, 1);
    nodes.store.fill(P0, 3, 1);
    let client = nodes.client().await;
    let mut member = join(&client, from_the_end()).await;
    until(&mut member, assigned).await;
    nodes.store.follow_clock(P0);
    nodes.store.fill(P0, 2, 1);
    nodes.store.forget_group("readers");
    assert_eq!(until(&mut member, assigned).await, None);
    assert_eq!(client.admin().checkpoint(P0, "readers").await.unwrap().next, Some(Offset(3)));
    assert_eq!(until(&mut member, first_offset).await, Offset(3));
}

fn from_the_end() -> MemberOptions {
    let group = GroupOptions { start: ReadFrom::Latest, ..GroupOptions::default() };
    MemberOptions { group, ..MemberOptions::default() }
}

/// One of the members owns nothing at first, and the claims of the other are slow.
#[tokio::test]
async fn no_join_returns_before_every_partition_has_its_start() {
    let nodes = Nodes::start(1, 2);
    let mut options = nodes.options(Some(&nodes.authority.client));
    options.request_timeout = NEVER;
    let client = Client::connect(options).await.unwrap();
    nodes.store.refuse_claims(Some(HubError::Unavailable("scripted".into())));
    let mut joins = select(Box::pin(join(&client, from_the_end())), Box::pin(join(&client, from_the_end())));
    assert!(timeout(Duration::from_secs(1), &mut joins).await.is_err(), "a member has joined too early");
    nodes.store.refuse_claims(None);
    let _members = joins.await;
    for partition in client.partitions() {
        nodes.store.fill(partition, 1, 1);
        assert_eq!(client.admin().checkpoint(partition, "readers").await.unwrap().next, Some(Offset(0)));
    }
}

#[tokio::test]
async fn a_refused_group_cannot_join_at_the_end() {
    let nodes = Nodes::start(1, 1);
    let client = nodes.client().await;
    nodes.store.refuse_claims(Some(HubError::Invalid("too many groups".into())));
    assert!(GroupMember::join(&client, "readers", from_the_end()).await.is_err());
    assert!(client.group("others", from_the_end().group).await.is_err());
}

/// Of two partitions, the partition that doesn't coordinate the group.
fn other_partition() -> PartitionId {
    PartitionId(1 - partition_of_key(b"readers", 2).0)
}

/// Joins without waiting for the starts that `options` don't require.
async fn join_impatiently(nodes: &Nodes, options: MemberOptions) -> Result<GroupMember, GroupError> {
    let mut client_options = nodes.options(Some(&nodes.authority.client));
    client_options.request_timeout = NEVER;
    let client = Client::connect(client_options).await.unwrap();
    GroupMember::join(&client, "readers", MemberOptions { start_wait: Some(Duration::ZERO), ..options }).await
}

/// A member has joined and left while a partition with 3 old records was down. Returns that partition.
async fn after_a_late_start() -> (Nodes, PartitionId) {
    let (nodes, down) = (Nodes::start(1, 2), other_partition());
    nodes.store.fill(down, 3, 1);
    nodes.store.hold_claims([down]);
    let options = MemberOptions { require_start: false, ..from_the_end() };
    let mut first = join_impatiently(&nodes, options).await.unwrap();
    until(&mut first, assigned).await;
    first.leave().await.unwrap();
    nodes.store.hold_claims([]);
    nodes.store.follow_clock(down);
    (nodes, down)
}

/// Lets another member join, and returns the start that it stores.
async fn start_of_successor(nodes: &Nodes, partition: PartitionId) -> Option<Offset> {
    let client = nodes.client().await;
    let _successor = join(&client, from_the_end()).await;
    client.admin().checkpoint(partition, "readers").await.unwrap().next
}

#[tokio::test]
async fn a_successor_knows_the_start_of_a_partition_that_was_down_during_the_join() {
    let (nodes, down) = after_a_late_start().await;
    nodes.store.fill(down, 2, 1);
    nodes.store.trim(down, 2);
    assert_eq!(start_of_successor(&nodes, down).await, Some(Offset(3)));
    assert_eq!(nodes.client().await.admin().groups().await.unwrap(), ["readers"]);
}

#[tokio::test]
async fn records_that_are_deleted_after_a_late_start_cause_a_gap() {
    let (nodes, down) = after_a_late_start().await;
    nodes.store.fill(down, 2, 1);
    nodes.store.trim(down, 4);
    let mut successor = join(&nodes.client().await, from_the_end()).await;
    let read = |event| matches!(event, GroupEvent::Gap { .. } | GroupEvent::Batch(_)).then_some(event);
    let event = until(&mut successor, read).await;
    assert!(matches!(event, GroupEvent::Gap { asked: Offset(0), start: Offset(4), .. }), "{event:?}");
}

#[tokio::test]
async fn a_partition_without_new_records_has_no_gap_after_a_late_start() {
    let (nodes, down) = after_a_late_start().await;
    nodes.store.trim(down, 3);
    assert_eq!(start_of_successor(&nodes, down).await, Some(Offset(3)));
}

#[tokio::test]
async fn a_new_group_that_can_have_no_marker_starts_at_the_end() {
    let nodes = Nodes::start(1, 1);
    nodes.store.fill(P0, 3, 1);
    nodes.store.refuse_markers();
    assert_eq!(start_of_successor(&nodes, P0).await, Some(Offset(3)));
}

#[tokio::test]
async fn a_join_fails_if_its_late_start_cannot_be_stored() {
    let nodes = Nodes::start(1, 2);
    nodes.store.hold_claims([other_partition()]);
    nodes.store.refuse_markers();
    let options = MemberOptions { require_start: false, ..from_the_end() };
    let Err(error) = join_impatiently(&nodes, options).await else { panic!("the member has joined") };
    assert!(error.to_string().contains("can't be stored"), "{error}");
}

#[tokio::test]
async fn a_member_joins_beside_an_owner_that_stores_no_start() {
    let nodes = Nodes::start(1, 1);
    let node = FakeNode { node: NodeId(1), store: nodes.store.clone() };
    let old = Hub::group_join(&node, "readers", None, "stalled", NEVER).await.unwrap();
    Hub::claim(&node, P0, "readers", old.member, old.owned[0].1).await.unwrap();
    let mut new = join_impatiently(&nodes, from_the_end()).await.unwrap();
    nodes.store.follow_clock(P0);
    nodes.store.fill(P0, 1, 1);
    Hub::group_leave(&node, "readers", old.member).await.unwrap();
    assert_eq!(until(&mut new, first_offset).await, Offset(0));
}

/// No claim is answered, so the 33rd can begin only when the turn of another has ended.
#[tokio::test]
async fn claims_take_turns_and_unanswered_claims_give_up_their_turns() {
    let nodes = Nodes::start(1, 33);
    let mut options = nodes.options(Some(&nodes.authority.client));
    options.request_timeout = NEVER * 2;
    let client = Client::connect(options).await.unwrap();
    nodes.store.hold_claims(client.partitions());
    let began = Instant::now();
    let _member = join(&client, MemberOptions::default()).await;
    timeout(NEVER, nodes.store.wait_held_claims(33)).await.expect("unanswered claims block the last claim");
    assert!(began.elapsed() >= Duration::from_secs(2), "more than 32 claims began at once");
}

#[tokio::test]
async fn a_partition_that_was_empty_reports_a_gap() {
    let nodes = Nodes::start(1, 1);
    let client = nodes.client().await;
    let mut first = join(&client, MemberOptions::default()).await;
    until(&mut first, assigned).await;
    first.leave().await.unwrap();
    nodes.store.fill(P0, 5, 1);
    nodes.store.trim(P0, 4);
    let mut second = join(&client, MemberOptions::default()).await;
    let read = |event| matches!(event, GroupEvent::Gap { .. } | GroupEvent::Batch(_)).then_some(event);
    let event = until(&mut second, read).await;
    assert!(matches!(event, GroupEvent::Gap { asked: Offset(0), start: Offset(4), .. }), "{event:?}");
}

#[tokio::test]
async fn marks_are_stored_in_the_background() {
    let nodes = Nodes::start(1, 1);
    nodes.store.fill(P0, 2, 1);
    let client = nodes.client().await;
    let mut member = join(&client, MemberOptions::default()).await;
    let process = async {
        loop {
            let offset = until(&mut member, first_offset).await;
            member.mark(P0, offset.plus(1)).unwrap();
        }
    };
    tokio::select! {
        () = process => {}
        () = until_stored(&client, Offset(2)) => {}
    }
}

#[tokio::test]
async fn a_hung_handler_loses_its_partitions_and_joins_again() {
    let nodes = Nodes::start(1, 1);
    nodes.store.fill(P0, 1, 1);
    let client = nodes.client().await;
    let handler_timeout = Some(Duration::from_millis(200));
    let mut hung = join(&client, MemberOptions { handler_timeout, ..Default::default() }).await;
    until(&mut hung, first_offset).await;
    let mut other = join(&client, MemberOptions::default()).await;
    assert_eq!(until(&mut other, first_offset).await, Offset(0));
    other.leave().await.unwrap();
    assert!(matches!(hung.next().await.unwrap(), GroupEvent::Lost(P0)));
    assert_eq!(until(&mut hung, first_offset).await, Offset(0));
}

#[tokio::test]
async fn a_handler_that_hangs_after_a_cancelled_wait_loses_its_partitions() {
    let nodes = Nodes::start(1, 1);
    nodes.store.fill(P0, 1, 1);
    let client = nodes.client().await;
    let group = GroupOptions { revoke_timeout: NEVER * 2, ..GroupOptions::default() };
    let handler_timeout = Some(Duration::from_millis(200));
    let mut hung = join(&client, MemberOptions { group, handler_timeout, ..Default::default() }).await;
    until(&mut hung, first_offset).await;
    let mut events = hung.events();
    while events.next().now_or_never().is_some() {}
    let mut other = join(&client, MemberOptions::default()).await;
    assert_eq!(until(&mut other, first_offset).await, Offset(0));
    other.leave().await.unwrap();
    let reads_again = async { while first_offset(events.next().await.unwrap().unwrap()).is_none() {} };
    timeout(NEVER, reads_again).await.expect("the member doesn't join again");
}

#[tokio::test]
async fn a_refused_claim_is_an_error_until_its_cause_is_gone() {
    let nodes = Nodes::start(1, 1);
    nodes.store.refuse_claims(Some(HubError::Invalid("too many groups".into())));
    let mut member = nodes.client().await.group("readers", GroupOptions::default()).await.unwrap();
    let refused = timeout(NEVER, member.next()).await.expect("the member says nothing");
    assert!(
        matches!(refused, Err(GroupError::Client(ClientError::Hub(HubError::Invalid(_))))),
        "{refused:?}"
    );
    nodes.store.refuse_claims(None);
    while !matches!(timeout(NEVER, member.next()).await.unwrap(), Ok(GroupEvent::Assigned { .. })) {}
}
