//! The cluster, consumer groups, functions, the negotiation of the live feed.

use std::time::Duration;

use fleetline_console::FeedScope;
use fleetline_devices::DeviceKey;
use fleetline_hub::stream::Hub;
use fleetline_types::{MemberId, Offset, PartitionId};
use http::Method;
use serde_json::json;

use crate::integration::world::World;

/// Nodes, every partition (those elsewhere too), and devices counted over all partitions.
#[tokio::test(start_paused = true)]
async fn the_cluster_as_it_is() {
    let world = World::new();
    for number in 0..7 {
        world.add_device(&format!("plane-{number}"));
    }
    world.put(DeviceKey::device("off"), true);
    world.connect("plane-3");
    world.tell("plane-3", "{}");
    let status = world.get("status").await;
    assert_eq!(
        (&status["cluster"], &status["node"], &status["controlLeader"]),
        (&json!("memory"), &json!(1), &json!(1))
    );
    assert_eq!(status["nodes"][1]["alive"], false);
    let expected = json!({ "registered": 8, "connected": 1, "disabled": 1, "partitionsMissing": 0 });
    assert_eq!(status["devices"], expected);
    let partitions = status["partitions"].as_array().unwrap();
    assert_eq!(partitions.len(), 3);
    assert!(partitions.iter().all(|one| one["info"]["term"] == 2 && one["info"]["replicationLag"] == 3));
    assert_eq!(partitions[1]["leader"], 2);
    let ends: u64 = partitions.iter().map(|one| one["info"]["end"].as_u64().unwrap()).sum();
    assert_eq!(ends, 1);
    assert_eq!(status["live"], json!({ "watchers": 0 }));
    // Counts are cached for a short time.
    world.add_device("later");
    assert_eq!(world.get("status").await["devices"]["registered"], 8);
    tokio::time::advance(std::time::Duration::from_secs(3)).await;
    assert_eq!(world.get("status").await["devices"]["registered"], 9);
}

/// The list of nodes has this node's report and those of the other nodes.
#[tokio::test]
async fn node_reports() {
    let answer = World::new().get("nodes").await;
    let nodes = answer["nodes"].as_array().unwrap();
    let cpus: Vec<_> = nodes.iter().map(|node| json!([node["node"], node["cpus"]])).collect();
    assert_eq!(cpus, [json!([1, 4]), json!([2, 8])]);
}

/// Two groups: `alarms` has read 90 of 100 records of two partitions, `archive` has claimed one.
async fn read(world: &World) {
    let hub = world.hub.node(1);
    let alarms = hub.group_join("alarms", None, "reader", Duration::from_secs(60)).await.unwrap().member;
    for partition in [PartitionId(0), PartitionId(1)] {
        world.store(partition, &[("plane", &b"1"[..]); 100]);
        hub.claim(partition, "alarms", alarms, 2).await.unwrap();
        hub.checkpoint(partition, "alarms", 2, Offset(90)).await.unwrap();
    }
    hub.claim(PartitionId(0), "archive", MemberId(9), 1).await.unwrap();
}

/// Lag by group and partition; an unavailable partition is left out, and makes the total lag unknown.
#[tokio::test]
async fn groups() {
    let world = World::new();
    read(&world).await;
    let answer = world.get("groups").await;
    let groups = answer["groups"].as_array().unwrap();
    assert_eq!(groups.iter().map(|group| group["group"].clone()).collect::<Vec<_>>(), ["alarms", "archive"]);
    assert_eq!((&groups[0]["lag"], groups[0]["partitions"].as_array().unwrap().len()), (&json!(20), 2));
    assert_eq!(groups[0]["state"]["members"][0]["name"], "reader");
    // Claimed and never checkpointed: all of it is still to be read.
    assert_eq!(
        groups[1]["partitions"],
        json!([{ "partition": 0, "next": null, "end": 100, "lag": 100, "epoch": 1 }])
    );
    assert_eq!(answer["more"], false);
    let age_ms = async || world.get("groups?group=alarms").await["groups"][0]["lagAgeMs"].as_u64().unwrap();
    let before = age_ms().await;
    world.hub.advance(5000);
    assert!(age_ms().await >= before + 5000);
    world.hub.lead(PartitionId(1), None);
    assert_eq!(answer["missingPartitions"], json!([]));
    assert_eq!(world.get("groups").await["missingPartitions"], json!([1]));
    let groups = world.get("groups").await["groups"].clone();
    assert_eq!((&groups[0]["lag"], groups[0]["partitions"].as_array().unwrap().len()), (&json!(null), 1));
}

/// The lag of a group beyond the limit is null, not zero.
#[tokio::test]
async fn groups_beyond_the_bound() {
    let world = World::with(300, FeedScope::Led, true);
    read(&world).await;
    let answer = world.get("groups").await;
    let groups = answer["groups"].as_array().unwrap();
    assert_eq!((&groups[0]["lag"], &groups[1]["lag"]), (&json!(20), &json!(null)));
    assert_eq!(answer["more"], true);
    assert_eq!(answer["names"], json!(["alarms", "archive"]));
    assert_eq!(world.get("groups?group=archive").await["groups"][0]["lag"], 100);
}

/// A node without functions and without a live feed.
#[tokio::test]
async fn absent_services() {
    let world = World::with(1, FeedScope::Led, false);
    for (method, path) in [(Method::GET, "functions"), (Method::POST, "negotiate")] {
        assert_eq!(world.ask("service", method, path, "").await.0, 404, "{path}");
    }
    let status = world.get("status").await;
    assert_eq!((&status["functions"], &status["live"]), (&json!(false), &json!(null)));
    // Without a live feed, `run` returns at once.
    world.console.clone().run().await;
}

/// The page gets an address and a token in its policy's name.
#[tokio::test]
async fn the_way_to_the_live_feed() {
    let world = World::new();
    let (status, answer) = world.ask("service", Method::POST, "negotiate", "").await;
    assert_eq!(status, 200);
    // It ends with the sign-in.
    let token = format!("token-for-service-until-{}", world.hub.now_ms() / 1_000 + 600);
    assert_eq!(answer, json!({ "url": "/client/?hub=console", "accessToken": token }));
    assert_eq!(world.get("functions").await["functions"][0]["name"], "low-altitude");
}

#[tokio::test]
async fn the_live_feed_ends_before_a_long_session() {
    let world = World::new();
    let now = world.hub.now_ms() / 1_000;
    let (key, day) = (crate::integration::world::POLICY_KEY, fleetline_console::limits::TOKEN_TTL_MAX);
    let token = fleetline_access::console_token::sign("service", key, day, now).unwrap();
    let reply = world.send(Method::POST, "/console/api/negotiate", Some(&token), "", "10.1.2.3").await;
    let answer: serde_json::Value = serde_json::from_slice(&reply.body).unwrap();
    assert_eq!(answer["accessToken"], format!("token-for-service-until-{}", now + 600));
}
