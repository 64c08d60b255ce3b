//! Connections under a memory limit. The budgets are global, so these tests have their own process and run one at a time.
#![allow(clippy::unwrap_used)]

use std::future::{pending, poll_fn};
use std::io;
use std::task::Poll;

use fleetline_hub::budgets::input::{InputShare, TURN_TIMEOUT, reserve};
use fleetline_hub::budgets::output::{STALL_TIMEOUT, unless_stalled};
use fleetline_hub::budgets::{INPUT, OUTPUT, set_pressure};
use fleetline_hub::socket_io::{Broken, Wire, poll_within};
use futures::FutureExt;
use futures::future::join_all;
use tokio::io::{AsyncWriteExt, duplex};
use tokio::sync::{Mutex, MutexGuard};
use tokio::time::{Instant, timeout};

const MIB: usize = 1 << 20;

async fn limited(is_under_pressure: bool) -> MutexGuard<'static, ()> {
    static ALONE: Mutex<()> = Mutex::const_new(());
    let alone = ALONE.lock().await;
    INPUT.set(MIB);
    OUTPUT.set(MIB);
    set_pressure(is_under_pressure);
    alone
}

/// Receives a message of which the peer sends `sent` bytes. Returns the highest usage of the budget meanwhile.
async fn receive(size: usize, sent: usize) -> io::Result<usize> {
    let (mut peer, mut socket) = duplex(size);
    peer.write_all(&vec![7; sent]).await?;
    let mut share = InputShare::default();
    let mut input = Vec::new();
    let mut peak = 0;
    while input.len() < size {
        poll_fn(|cx| poll_within(&mut share, &mut socket, &mut input, cx)).await?;
        peak = peak.max(INPUT.used());
        tokio::task::yield_now().await;
    }
    Ok(peak)
}

#[tokio::test(start_paused = true)]
async fn many_large_messages_all_arrive_in_little_memory() {
    let _alone = limited(false).await;
    let peaks = join_all((0..100).map(|_| tokio::spawn(receive(MIB / 4, MIB / 4)))).await;
    let peak = peaks.into_iter().map(|peak| peak.unwrap().unwrap()).max().unwrap();
    assert!((MIB..3 * MIB).contains(&peak), "{peak}");
    assert_eq!(INPUT.used(), 0);
}

#[tokio::test(start_paused = true)]
async fn an_unfinished_message_ends_its_connection_only_when_memory_is_short() {
    let _alone = limited(false).await;
    assert!(timeout(10 * TURN_TIMEOUT, receive(MIB, MIB / 2)).await.is_err());
    set_pressure(true);
    assert_eq!(receive(MIB, MIB / 2).await.unwrap_err().kind(), io::ErrorKind::TimedOut);
}

#[tokio::test(start_paused = true)]
async fn small_messages_pass_while_large_requests_are_refused() {
    let _alone = limited(true).await;
    let reservations = join_all((0..6).map(|_| reserve(MIB))).await;
    assert_eq!(reservations.iter().flatten().count(), 4);
    assert!(reserve(1000).await.is_some());
    receive(1000, 1000).await.unwrap();
    drop(reservations);
    assert!(reserve(MIB).await.is_some());
}

#[tokio::test(start_paused = true)]
async fn slow_requests_do_not_block_other_senders() {
    let _alone = limited(true).await;
    let slow = join_all((0..4).map(|_| async {
        let request = std::pin::pin!(pending::<()>());
        reserve(MIB).await.unwrap().run(request).await;
    }));
    tokio::select! {
        biased;
        _ = slow => unreachable!(),
        reservation = reserve(MIB) => assert!(reservation.is_some()),
    }
}

#[tokio::test(start_paused = true)]
async fn a_slow_reader_is_given_up_only_under_pressure() {
    let _alone = limited(false).await;
    let blocked = |bytes| unless_stalled(bytes, pending::<()>());
    assert!(timeout(10 * STALL_TIMEOUT, blocked(2 * MIB)).await.is_err());
    set_pressure(true);
    assert_eq!(blocked(2 * MIB).now_or_never(), Some(None));
    assert_eq!(unless_stalled(2 * MIB, async { 7 }).await, Some(7));

    let (_peer, socket) = duplex(100);
    let mut wire = Wire::new(socket);
    let mut output = vec![0; MIB / 2];
    let start = Instant::now();
    let end = poll_fn(|cx| wire.poll_write(&mut output, cx).err().map_or(Poll::Pending, Poll::Ready)).await;
    assert_eq!((end, OUTPUT.used()), (Broken::Socket, 0));
    assert!(start.elapsed() >= STALL_TIMEOUT);
}
