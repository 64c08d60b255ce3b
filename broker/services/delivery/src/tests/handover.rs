//! Deliveries at a planned stop or leader transfer.

use fleetline_runtime::leader::leading_term;

use super::*;

const DEVICES: usize = 6;
const MESSAGES: usize = 4;

/// Each device's messages are together in the log, so the lanes are far ahead of the checkpoint.
fn start_with_backlog(limits: Limits) -> (World, Arc<Mock>) {
    let (world, mock) = start(limits, 1);
    *mock.delay.lock() = Duration::from_secs(3);
    for at in 0..DEVICES * MESSAGES {
        send(&world.hub, &format!("d{}", at / MESSAGES), &format!("{at:02}"));
    }
    (world, mock)
}

async fn expect_each_once(world: &World, mock: &Mock) {
    until(async || mock.received().len() >= DEVICES * MESSAGES).await;
    until(async || world.status("out").await["backlog"] == 0).await;
    let mut received = mock.received();
    received.sort();
    assert_eq!(received, (0..DEVICES * MESSAGES).map(|at| format!("{at:02}")).collect::<Vec<_>>());
    assert_eq!(mock.calls(), received.len());
}

#[tokio::test(start_paused = true)]
async fn the_next_leader_repeats_no_call_of_a_stopped_node() {
    // With few calls in flight, some lanes wait for their turn when the pause begins.
    for in_flight in [8, 2] {
        let (world, mock) = start_with_backlog(Limits { in_flight, ..one_by_one() });
        sleep(Duration::from_secs(4)).await;
        let calls = mock.calls();
        assert!(calls > mock.received().len(), "calls are open");
        assert!(world.cluster(1).open_calls().stop().await);
        assert_eq!((mock.calls(), mock.received().len()), (calls, calls));
        world.fail_over(1, 2);
        expect_each_once(&world, &mock).await;
    }
}

#[tokio::test(start_paused = true)]
async fn deliveries_resume_after_an_abandoned_transfer() {
    let (world, mock) = start_with_backlog(one_by_one());
    sleep(Duration::from_secs(1)).await;
    let (node, partition) = (world.cluster(1), PartitionId(0));
    let pause =
        node.open_calls().of_leader(partition, leading_term(&*node.devices(), partition).unwrap()).pause();
    let calls = mock.calls();
    sleep(Duration::from_secs(60)).await;
    assert!(pause.finish_calls().await && mock.calls() == calls);
    drop(pause);
    expect_each_once(&world, &mock).await;
}

#[tokio::test(start_paused = true)]
async fn a_stop_saves_the_checkpoint_without_waiting() {
    let (world, mock) = start(Limits::default(), 1);
    send(&world.hub, "d", "1");
    mock.expect(&["1"]).await;
    let calls = world.cluster(1).open_calls();
    assert!(calls.stop().await);
    assert_eq!(calls.since_stop(), Duration::ZERO);
    world.fail_over(1, 2);
    send(&world.hub, "d", "2");
    mock.expect(&["1", "2"]).await;
}
