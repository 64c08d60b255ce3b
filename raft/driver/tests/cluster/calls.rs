//! Calls between brokers, as they arrive.

use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use fleetline_raft_driver::{CallError, PeerService};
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

/// Waits for `operation` seconds, and answers with the id of its task. Operation 1 panics instead.
struct TaskId;

#[async_trait]
impl PeerService for TaskId {
    async fn on_call(&self, _: NodeId, _: GroupId, operation: u32, _: Bytes) -> Result<Bytes, String> {
        tokio::time::sleep(Duration::from_secs(u64::from(operation))).await;
        assert_ne!(operation, 1, "this call panics on purpose");
        Ok(Bytes::from(tokio::task::id().to_string()))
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

/// Sixteen of these calls would fill a TCP connection's limit of unanswered requests.
#[test]
fn forwarded_appends_leave_room_for_replication() {
    on_virtual_time(async {
        let cluster = TestCluster::start(3).await;
        cluster.nodes[&NodeId(2)].driver.set_service(Arc::new(TaskId));
        let batch = Bytes::from(vec![0; 4 << 20]);
        let burst = |from: u64| {
            let (driver, limit) = (&cluster.nodes[&NodeId(from)].driver, Duration::from_secs(60));
            let call = |_| driver.call(NodeId(2), Lane::append_of(GROUP), GROUP, 10, batch.clone(), limit);
            futures::future::join_all((0..16).map(call))
        };
        // Each peer has its own limit, and answered calls no longer count.
        let (first, other) = tokio::join!(burst(1), burst(3));
        for answers in [first, other, burst(1).await] {
            let refused = answers.iter().filter(|answer| matches!(answer, Err(CallError::NotSent { .. })));
            assert_eq!((answers.iter().flatten().count(), refused.count()), (11, 5));
        }
    });
}
