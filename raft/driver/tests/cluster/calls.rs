//! Calls between brokers, as they arrive.

use std::collections::BTreeSet;
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use fleetline_raft_driver::{CallError, PeerService};
use fleetline_raft_group::Command;
use fleetline_raft_transport::Lane;
use fleetline_raft_transport::memory::{MemNetwork, MemOptions};
use fleetline_types::{GroupId, NodeId};
use parking_lot::Mutex;

use super::{Duration, GROUP, TestCluster, TestNode, on_virtual_time};

/// Notes in which order calls are begun.
struct Begun(Arc<Mutex<Vec<u32>>>);

#[async_trait]
impl PeerService for Begun {
    async fn on_call(&self, _: NodeId, _: GroupId, operation: u32, _: Bytes) -> Result<Bytes, String> {
        self.0.lock().push(operation);
        tokio::task::yield_now().await;
        Ok(Bytes::new())
    }
}

/// Calls of one lane of appends are begun in the order in which they were sent, though each has a task: the
/// scheduler of several threads runs the newest task first.
#[test]
fn appends_are_begun_in_order() {
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_time().build().unwrap();
    let calls = async {
        let network = MemNetwork::new(MemOptions::default());
        let from = TestNode::start(&network, 1).await;
        let to = TestNode::start(&network, 2).await;
        let begun = Arc::new(Mutex::new(Vec::new()));
        to.driver.set_service(Arc::new(Begun(begun.clone())));
        let call = |operation| {
            let limit = Duration::from_secs(60);
            from.driver.call(NodeId(2), Lane::append_of(GROUP), GROUP, operation, Bytes::new(), limit)
        };
        call(0).await.unwrap();
        let answers = futures::future::join_all((1..100).map(call)).await;
        assert!(answers.iter().all(Result::is_ok));
        let order = begun.lock().clone();
        assert_eq!(order, (0..100).collect::<Vec<_>>());
    };
    runtime.block_on(calls);
}

/// The operation that [`TaskId`] declares as long.
const LONG: u32 = 50;

/// Waits for `operation` seconds, and answers with the id of its task. Operation 1 panics instead.
struct TaskId;

#[async_trait]
impl PeerService for TaskId {
    async fn on_call(&self, _: NodeId, _: GroupId, operation: u32, _: Bytes) -> Result<Bytes, String> {
        tokio::time::sleep(Duration::from_secs(u64::from(operation))).await;
        assert_ne!(operation, 1, "this call panics on purpose");
        Ok(Bytes::from(tokio::task::id().to_string()))
    }

    fn is_long(&self, operation: u32, _: &Bytes) -> bool {
        operation == LONG
    }
}

/// Neither the panic of another call nor the replica's stop loses the answer.
#[test]
fn a_forwarded_append_ends_in_the_task_of_its_group() {
    on_virtual_time(async {
        let cluster = TestCluster::start(3).await;
        let (from, to) = (&cluster.nodes[&NodeId(1)], &cluster.nodes[&NodeId(2)]);
        to.driver.set_service(Arc::new(TaskId));
        let (sender, task) = tokio::sync::oneshot::channel();
        to.group().spawn(async move { sender.send(tokio::task::id().to_string()).unwrap() });
        let call = |operation| {
            let limit = Duration::from_secs(10);
            from.driver.call(NodeId(2), Lane::append_of(GROUP), GROUP, operation, Bytes::new(), limit)
        };
        let stop = async {
            tokio::time::sleep(Duration::from_secs(2)).await;
            to.driver.stop_group(GROUP).await;
        };
        let (panicked, answer, ()) = tokio::join!(call(1), call(3), stop);
        assert!(panicked.is_err());
        assert_eq!(answer.unwrap(), Bytes::from(task.await.unwrap()));
    });
}

/// Makes `count` calls at once. Returns how many were answered, and how many were refused as busy.
async fn burst(
    from: &TestNode,
    to: NodeId,
    lane: Lane,
    operation: u32,
    count: usize,
    bytes: usize,
) -> (usize, usize) {
    let body = Bytes::from(vec![0; bytes]);
    let mut calls = tokio::task::JoinSet::new();
    for _ in 0..count {
        let (driver, body) = (from.driver.clone(), body.clone());
        calls.spawn(
            async move { driver.call(to, lane, GROUP, operation, body, Duration::from_secs(60)).await },
        );
    }
    let answers = calls.join_all().await;
    let refused = answers.iter().filter(|answer| answer.as_ref().is_err_and(CallError::is_busy));
    (answers.iter().flatten().count(), refused.count())
}

/// Sixteen of these calls would fill a TCP connection's limit of unanswered requests.
#[test]
fn calls_leave_room_for_raft_on_every_lane() {
    on_virtual_time(async {
        let cluster = TestCluster::start(3).await;
        cluster.nodes[&NodeId(2)].driver.set_service(Arc::new(TaskId));
        for lane in Lane::ALL {
            let from = |node: u64| burst(&cluster.nodes[&NodeId(node)], NodeId(2), lane, 10, 16, 4 << 20);
            // Each peer has its own limit, and answered calls no longer count.
            let (first, other) = tokio::join!(from(1), from(3));
            assert_eq!([first, other, from(1).await], [(11, 5); 3], "{lane:?}");
        }
    });
}

#[test]
fn long_calls_leave_room_for_short_calls_and_other_lanes() {
    on_virtual_time(async {
        let cluster = TestCluster::start(3).await;
        let (from, to) = (&cluster.nodes[&NodeId(1)], NodeId(2));
        cluster.nodes[&to].driver.set_service(Arc::new(TaskId));
        for (bytes, long, short) in [(0, 16_384, 4096), (4 << 20, 9, 2)] {
            let after = |seconds: u64, lane: Lane, operation: u32, count: usize| async move {
                tokio::time::sleep(Duration::from_secs(seconds)).await;
                burst(from, to, lane, operation, count, bytes).await
            };
            let answers = tokio::join!(
                after(0, Lane::Bulk, LONG, long + 1),
                after(5, Lane::Bulk, 10, short + 1),
                after(10, Lane::append_of(GROUP), 2, 1),
            );
            assert_eq!(answers, ((long, 1), (short, 1), (1, 0)));
        }
    });
}

#[test]
fn a_forwarded_proposal_is_repeated_until_its_lane_has_room() {
    on_virtual_time(async {
        let cluster = TestCluster::start(3).await;
        let leader = cluster.leader().await;
        let from = &cluster.nodes[&NodeId(leader.0 % 3 + 1)];
        cluster.nodes[&leader].driver.set_service(Arc::new(TaskId));
        let begun = tokio::time::Instant::now();
        let propose = async {
            tokio::time::sleep(Duration::from_secs(5)).await;
            let command = Command { head: Bytes::from_static(b"key"), body: Bytes::from_static(b"value") };
            let (nodes, limit) = (BTreeSet::from([leader]), Duration::from_secs(60));
            from.driver.propose_anywhere(GROUP, command, &nodes, limit).await.unwrap();
            begun.elapsed()
        };
        let (calls, committed) = tokio::join!(burst(from, leader, Lane::Control, 10, 11, 4 << 20), propose);
        assert_eq!(calls, (11, 0));
        assert!(committed >= Duration::from_secs(10), "{committed:?}");
    });
}
