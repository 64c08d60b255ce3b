//! Resetting and deleting consumer groups.

use std::time::Duration;

use fleetline_hub::stream::{Hub, HubError};
use fleetline_types::{MemberId, Offset, PartitionId};
use http::Method;
use serde_json::{Value, json};

use crate::integration::world::World;

const GROUP: &str = "site/7";
const PATH: &str = "groups/site%2F7";

/// Each partition has 10 old and 10 new records. A consumer has read 15 of each, and is still a member.
async fn consume(world: &World) -> (MemberId, u64) {
    let hub = world.hub.node(1);
    for _ in 0..2 {
        world.hub.advance(1_000);
        (0..3).for_each(|number| world.store(PartitionId(number), &[("plane", &b"1"[..]); 10]));
    }
    let assignment = hub.group_join(GROUP, None, "reader", Duration::from_secs(60)).await.unwrap();
    for (partition, epoch) in &assignment.owned {
        hub.claim(*partition, GROUP, assignment.member, *epoch).await.unwrap();
        hub.checkpoint(*partition, GROUP, *epoch, Offset(15)).await.unwrap();
    }
    (assignment.member, assignment.owned[0].1)
}

async fn reset(world: &World, body: Value) -> u16 {
    world.ask("iothubowner", Method::PATCH, &format!("{PATH}/offsets"), &body.to_string()).await.0
}

/// The offsets at which a new consumer starts.
async fn start_offsets(world: &World) -> Vec<Option<u64>> {
    let hub = world.hub.node(1);
    let assignment = hub.group_join(GROUP, None, "next", Duration::from_secs(60)).await.unwrap();
    let mut offsets = Vec::new();
    for (partition, epoch) in assignment.owned {
        let claimed = hub.claim(partition, GROUP, assignment.member, epoch).await.unwrap();
        offsets.push(claimed.next.map(|next| next.0));
    }
    hub.group_leave(GROUP, assignment.member).await.unwrap();
    offsets
}

/// A reset moves offsets in both directions, and fences the consumer that stored the old offsets.
#[tokio::test]
async fn the_next_consumer_starts_at_the_new_offsets() {
    let world = World::new();
    let (member, old_epoch) = consume(&world).await;
    let hub = world.hub.node(1);
    hub.group_leave(GROUP, member).await.unwrap();
    for (body, expected) in [
        (json!({ "to": "earliest" }), [0, 0, 0]),
        (json!({ "to": "latest" }), [20, 20, 20]),
        (json!({ "to": { "time": world.hub.now_ms() } }), [10, 10, 10]),
        (json!({ "to": { "offset": 3 }, "partition": 1 }), [10, 3, 10]),
    ] {
        assert_eq!(reset(&world, body.clone()).await, 200, "{body}");
        let late = hub.checkpoint(PartitionId(0), GROUP, old_epoch, Offset(19)).await;
        assert!(matches!(late, Err(HubError::Fenced { .. })), "{late:?}");
        assert_eq!(start_offsets(&world).await, expected.map(Some), "{body}");
    }
    assert_eq!(world.ask("iothubowner", Method::DELETE, PATH, "").await.0, 200);
    assert_eq!(world.get("groups").await["names"], json!([]));
    assert_eq!(start_offsets(&world).await, [None; 3]);
}

#[tokio::test]
async fn a_refused_change_leaves_the_offsets() {
    let world = World::new();
    let (member, _) = consume(&world).await;
    assert_eq!(reset(&world, json!({ "to": "earliest" })).await, 409, "the group has a member");
    assert_eq!(world.ask("iothubowner", Method::DELETE, PATH, "").await.0, 409);
    world.hub.node(1).group_leave(GROUP, member).await.unwrap();
    for (body, status) in [
        (json!({}), 400),
        (json!({ "to": "yesterday" }), 400),
        (json!({ "to": "latest", "partitions": [1] }), 400),
        (json!({ "to": { "offset": 3 } }), 400),
        (json!({ "to": { "offset": 21 }, "partition": 0 }), 400),
        (json!({ "to": "latest", "partition": 3 }), 404),
    ] {
        assert_eq!(reset(&world, body.clone()).await, status, "{body}");
    }
    assert_eq!(world.ask("service", Method::DELETE, PATH, "").await.0, 403);
    assert_eq!(world.ask("iothubowner", Method::DELETE, "groups/%24bridges", "").await.0, 400);
    world.hub.lead(PartitionId(2), None);
    assert_eq!(reset(&world, json!({ "to": "earliest" })).await, 503);
    world.hub.lead(PartitionId(2), Some(1));
    assert_eq!(start_offsets(&world).await, [Some(15); 3]);
}

#[tokio::test]
async fn an_unknown_group_is_not_created() {
    let world = World::new();
    for path in ["groups/unknown", "groups/a%00b"] {
        let offsets = format!("{path}/offsets");
        assert_eq!(
            world.ask("iothubowner", Method::PATCH, &offsets, r#"{"to":"latest"}"#).await.0,
            404,
            "{path}"
        );
        assert_eq!(world.ask("iothubowner", Method::DELETE, path, "").await.0, 404, "{path}");
    }
    assert_eq!(world.get("groups").await["names"], json!([]));
}

#[tokio::test]
async fn a_start_marker_is_not_listed_as_a_group() {
    let world = World::new();
    consume(&world).await;
    world.hub.node(1).claim(PartitionId(0), "$start/site/7", MemberId(1234), 1).await.unwrap();
    assert_eq!(world.get("groups").await["names"], json!([GROUP]));
}
