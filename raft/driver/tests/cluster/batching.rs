//! Proposals that arrive while others are in flight.

use bytes::Bytes;
use fleetline_raft_group::{Command, Group};
use futures::FutureExt;
use futures::future::join_all;

use crate::integration::{TestCluster, on_virtual_time};

async fn index_of(group: &Group, bytes: usize) -> u64 {
    let command = Command { head: Bytes::from_static(b"a"), body: Bytes::from(vec![0; bytes]) };
    let reply = group.propose(command).await.unwrap();
    u64::from_be_bytes(reply.0.as_ref().try_into().unwrap())
}

/// They stand in the log in the order in which they were made, whether they gathered or were large enough to follow.
#[test]
fn order_stays() {
    on_virtual_time(async {
        let cluster = TestCluster::start(3).await;
        let group = cluster.nodes[&cluster.leader().await].group();
        for bytes in [10, 20_000, 100_000] {
            let all =
                join_all((0..40).map(|number| index_of(&group, if number % 5 == 0 { 1 } else { bytes })));
            let found = all.await;
            let first = found[0];
            assert_eq!(found, (first..first + 40).collect::<Vec<u64>>(), "{bytes}");
        }
    });
}

/// An abandoned proposal delays no other proposal, whether it is in flight or waiting.
#[test]
fn the_next_follow_those_that_nobody_waits_for() {
    on_virtual_time(async {
        let cluster = TestCluster::start(3).await;
        let group = cluster.nodes[&cluster.leader().await].group();
        let first = index_of(&group, 1).await;
        for _ in 0..3 {
            assert!(index_of(&group, 1).now_or_never().is_none());
        }
        assert_eq!(index_of(&group, 1).await, first + 4);
    });
}
