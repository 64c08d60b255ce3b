//! The stored loss of an endpoint counts only the deleted messages that it hasn't delivered.

use std::collections::BTreeSet;

use fleetline_runtime::{Codec, Table};

use super::*;

/// Faster lanes, witnesses and running calls deliver messages ahead of the cursor.
#[tokio::test(start_paused = true)]
async fn the_loss_is_exact_whichever_call_is_running_during_the_deletion() {
    for lanes in [1, 8] {
        for calls in 1..=6 {
            let (world, mock) = start(Limits { lanes, ..one_by_one() }, 1);
            *mock.delay.lock() = Duration::from_secs(1);
            mock.fail_on("a", Failure::endpoint("down"));
            for body in ["a1", "b1", "c1", "a2", "b2", "c2", "a3", "b3", "c3"] {
                send(&world.hub, &body[..1], body);
            }
            until(async || mock.calls() >= calls).await;
            world.hub.trim(0, 8);
            sleep(Duration::from_secs(5)).await;
            mock.accept_all();
            sleep(Duration::from_secs(300)).await;
            let received = BTreeSet::from_iter(mock.received());
            assert!(received.contains("c3"));
            let lost = world.status("out").await["lost"].as_u64().unwrap_or(0);
            assert_eq!(lost, 9 - received.len() as u64, "{lanes} lanes, call {calls}: {received:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_slow_delivery_takes_back_the_loss_that_the_leader_has_assumed() {
    let (world, mock) = start(Limits { is_ordered: true, ..Limits::default() }, 1);
    *mock.delay.lock() = Duration::from_secs(8);
    send_all(&world.hub, "d", &["1", "2", "3"]);
    until(async || mock.calls() == 1).await;
    world.hub.trim(0, 2);
    let assumed = json!({ "reader": "endpoint:out", "records": 2, "until": 2, "assumedFrom": 0 }).to_string();
    let losses = Table::new("losses/", Codec::TEXT);
    losses.upsert(&*world.hub.node(1), PartitionId(0), "0/endpoint:out", &assumed).await.unwrap();
    assert_eq!(world.status("out").await["lost"], 2);
    mock.expect(&["1", "2", "3"]).await;
    until(async || world.status("out").await["lost"] == 0).await;
}
