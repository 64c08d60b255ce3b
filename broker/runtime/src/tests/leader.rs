//! Tasks start and end with terms and settings.

use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use fleetline_hub::cluster::Cluster;
use fleetline_types::{PartitionId, Term};
use tokio::sync::{mpsc, oneshot};

use super::{PARTITION, hub, settle};
use crate::leader::while_leading;

#[tokio::test(start_paused = true)]
async fn a_task_runs_for_one_term_while_it_is_wanted() {
    let hub = hub();
    let topics = PartitionId::of_topics(0);
    let (started, mut tasks) = mpsc::unbounded_channel();
    let node = hub.node(2);
    let supervisor = tokio::spawn(async move {
        let partitions = || node.setting("off").value.is_empty().then_some(topics);
        let task = |partition, term| {
            let (handle, guard) = oneshot::channel::<()>();
            started.send((partition, term, handle)).unwrap();
            async move { drop(guard.await) }
        };
        while_leading(&*node, partitions, task).await;
    });
    hub.lead(PARTITION, Some(2));
    settle().await;
    assert!(tasks.is_empty());

    hub.lead(topics, Some(2));
    settle().await;
    let (partition, term, first) = tasks.try_recv().unwrap();
    assert_eq!((partition, term), (topics, Term(2)));
    hub.put("unrelated", "1");
    settle().await;
    assert!(!first.is_closed() && tasks.is_empty());

    // The same node wins the next election.
    hub.lead(topics, Some(2));
    settle().await;
    let (_, term, second) = tasks.try_recv().unwrap();
    assert!(first.is_closed() && term == Term(3));

    hub.put("off", "1");
    settle().await;
    assert!(second.is_closed() && tasks.is_empty());

    hub.put("off", "");
    settle().await;
    let (_, _, third) = tasks.try_recv().unwrap();
    supervisor.abort();
    settle().await;
    assert!(third.is_closed());
}

#[tokio::test(start_paused = true)]
async fn a_task_that_panics_is_started_again() {
    let node = hub().node(1);
    let starts = Arc::new(AtomicU32::new(0));
    let task = |_, _| {
        let is_first = starts.fetch_add(1, Ordering::Relaxed) == 0;
        async move {
            assert!(!is_first, "the first task panics on purpose");
            pending().await
        }
    };
    tokio::select! {
        () = while_leading(&*node, || [PARTITION], task) => panic!("the supervisor has ended"),
        () = settle() => assert_eq!(starts.load(Ordering::Relaxed), 2),
    }
}

#[tokio::test(start_paused = true)]
async fn tasks_follow_the_partitions_of_named_streams() {
    let hub = hub();
    let (started, mut tasks) = mpsc::unbounded_channel();
    let node = hub.node(2);
    tokio::spawn(async move {
        let partitions = || node.hub().streams().partitions().collect::<Vec<_>>();
        let task = |partition, _| {
            let (handle, guard) = oneshot::channel::<()>();
            started.send((partition, handle)).unwrap();
            async move { drop(guard.await) }
        };
        while_leading(&*node, partitions, task).await;
    });
    let second = hub.create_stream("alarms", 2).partition(1).unwrap();
    settle().await;
    assert!(tasks.is_empty());
    hub.lead(second, Some(2));
    let (partition, mut handle) = tasks.recv().await.unwrap();
    assert_eq!(partition, second);
    fleetline_hub::named_streams::delete(&*hub.node(1), "alarms").await.unwrap();
    handle.closed().await;
}
