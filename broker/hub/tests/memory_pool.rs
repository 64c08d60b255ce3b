//! Connections under a memory limit.
#![allow(clippy::unwrap_used)]

use std::future::{pending, poll_fn};
use std::io;
use std::task::{Context, Poll};

use fleetline_hub::memory_pool::input::{InputShare, PAUSED_TURN, TURN_TIMEOUT, reserve};
use fleetline_hub::memory_pool::output::{STALL_TIMEOUT, batch_bytes, unless_stalled};
use fleetline_hub::memory_pool::{MemoryPool, Purpose};
use fleetline_hub::socket_io::{Broken, InputHandler, Wire, poll_read, poll_within};
use futures::FutureExt;
use futures::future::join_all;
use tokio::io::{AsyncWriteExt, DuplexStream, duplex};
use tokio::time::{Instant, timeout};

const MIB: usize = 1 << 20;

fn limited(is_under_pressure: bool) -> MemoryPool {
    let pool = MemoryPool::default();
    pool.set_limit(Purpose::Input, MIB);
    pool.set_limit(Purpose::Output, MIB);
    pool.set_pressure(is_under_pressure);
    pool
}

/// Receives a message of which the peer sends `sent` bytes. Returns the highest usage of the budget meanwhile.
async fn receive(pool: MemoryPool, size: usize, sent: usize) -> io::Result<usize> {
    let (mut peer, mut socket) = duplex(size);
    peer.write_all(&vec![7; sent]).await?;
    let mut share = InputShare::new(pool.clone());
    let mut input = Vec::new();
    let mut peak = 0;
    while input.len() < size {
        poll_fn(|cx| poll_within(&mut share, &mut socket, &mut input, cx)).await?;
        peak = peak.max(pool.account(Purpose::Input).used());
        tokio::task::yield_now().await;
    }
    Ok(peak)
}

#[tokio::test(start_paused = true)]
async fn many_large_messages_all_arrive_in_little_memory() {
    let pool = limited(false);
    let peaks = join_all((0..100).map(|_| tokio::spawn(receive(pool.clone(), MIB / 4, MIB / 4)))).await;
    let peak = peaks.into_iter().map(|peak| peak.unwrap().unwrap()).max().unwrap();
    assert!((MIB..3 * MIB).contains(&peak), "{peak}");
    assert_eq!(pool.account(Purpose::Input).used(), 0);
}

#[tokio::test(start_paused = true)]
async fn an_unfinished_message_ends_its_connection_only_when_memory_is_short() {
    let pool = limited(false);
    assert!(timeout(10 * TURN_TIMEOUT, receive(pool.clone(), MIB, MIB / 2)).await.is_err());
    pool.set_pressure(true);
    assert_eq!(receive(pool.clone(), MIB, MIB / 2).await.unwrap_err().kind(), io::ErrorKind::TimedOut);
}

/// A connection that has no room for more input once it holds `room` bytes.
struct Stalling {
    wire: Wire<DuplexStream>,
    held: usize,
    room: usize,
}

impl InputHandler for Stalling {
    type Io = DuplexStream;
    type End = Broken;

    fn wire(&mut self) -> &mut Wire<DuplexStream> {
        &mut self.wire
    }

    fn has_room(&self) -> bool {
        self.held < self.room
    }

    fn held_bytes(&self) -> usize {
        self.held
    }

    fn received(&mut self, bytes: &[u8], _: &mut Context<'_>) -> Result<(), Broken> {
        self.held += bytes.len();
        Ok(())
    }
}

impl Stalling {
    async fn new(pool: &MemoryPool, room: usize) -> Stalling {
        let (mut peer, socket) = duplex(room);
        peer.write_all(&vec![7; room]).await.unwrap();
        Stalling { wire: Wire::within(pool.clone(), socket), held: 0, room }
    }

    /// Returns when the connection must close.
    async fn run(&mut self) -> Broken {
        poll_fn(|cx| poll_read(self, cx).err().map_or(Poll::Pending, Poll::Ready)).await
    }
}

/// Checks that all turns are free soon, while `stalled` keeps running.
async fn assert_turns_are_passed_on(pool: &MemoryPool, stalled: impl Future) {
    let others = async {
        tokio::time::sleep(2 * PAUSED_TURN).await;
        timeout(PAUSED_TURN, join_all((0..4).map(|_| reserve(pool, MIB)))).await
    };
    tokio::select! {
        _ = stalled => panic!("the stalled connection was closed"),
        turns = others => assert_eq!(turns.unwrap().iter().flatten().count(), 4),
    }
}

#[tokio::test(start_paused = true)]
async fn a_connection_that_is_not_read_passes_its_turn_on() {
    let pool = limited(true);
    assert_turns_are_passed_on(&pool, Stalling::new(&pool, MIB / 8).await.run()).await;
}

#[tokio::test(start_paused = true)]
async fn a_connection_that_stalls_in_the_queue_takes_no_turn() {
    let pool = limited(true);
    let turns = join_all((0..4).map(|_| reserve(&pool, MIB))).await;
    let mut connection = Stalling::new(&pool, MIB).await;
    assert!(timeout(PAUSED_TURN, connection.run()).await.is_err());
    connection.room = 0;
    drop(turns);
    assert_turns_are_passed_on(&pool, connection.run()).await;

    connection.room = MIB;
    assert!(timeout(PAUSED_TURN, connection.run()).await.is_err());
    assert_eq!(connection.held, MIB);
}

#[tokio::test(start_paused = true)]
async fn a_connection_passes_its_turn_on_during_a_slow_step() {
    let pool = limited(true);
    let mut share = InputShare::new(pool.clone());
    let mut input = Vec::new();
    while input.len() < MIB / 8 {
        poll_fn(|cx| poll_within(&mut share, &mut tokio::io::repeat(7), &mut input, cx)).await.unwrap();
    }
    assert_turns_are_passed_on(&pool, share.pause_during(pending::<()>())).await;
}

#[tokio::test(start_paused = true)]
async fn stalled_connections_beyond_the_budget_are_closed_only_under_pressure() {
    for (is_under_pressure, expected) in [(true, 6), (false, 0)] {
        let pool = limited(is_under_pressure);
        let stall = || async { Stalling::new(&pool, MIB / 2).await.run().await };
        let ends = join_all((0..8).map(|_| timeout(10 * TURN_TIMEOUT, stall()))).await;
        assert_eq!((ends.iter().flatten().count(), pool.account(Purpose::Input).used()), (expected, 0));
    }
}

#[tokio::test(start_paused = true)]
async fn small_messages_pass_while_large_requests_are_refused() {
    let pool = limited(true);
    let reservations = join_all((0..6).map(|_| reserve(&pool, MIB))).await;
    assert_eq!(reservations.iter().flatten().count(), 4);
    assert!(reserve(&pool, 1000).await.is_some());
    receive(pool.clone(), 1000, 1000).await.unwrap();
    drop(reservations);
    assert!(reserve(&pool, MIB).await.is_some());
}

#[tokio::test(start_paused = true)]
async fn slow_requests_do_not_block_other_senders() {
    let pool = limited(true);
    let slow = join_all((0..4).map(|_| async {
        let request = std::pin::pin!(pending::<()>());
        reserve(&pool, MIB).await.unwrap().run(request).await;
    }));
    tokio::select! {
        biased;
        _ = slow => unreachable!(),
        reservation = reserve(&pool, MIB) => assert!(reservation.is_some()),
    }
}

#[tokio::test(start_paused = true)]
async fn a_slow_reader_is_given_up_only_under_pressure() {
    let pool = limited(false);
    let blocked = |bytes| unless_stalled(&pool, bytes, pending::<()>());
    assert!(timeout(10 * STALL_TIMEOUT, blocked(2 * MIB)).await.is_err());
    pool.set_pressure(true);
    assert_eq!(blocked(2 * MIB).now_or_never(), Some(None));
    assert_eq!(unless_stalled(&pool, 2 * MIB, async { 7 }).await, Some(7));

    let (_peer, socket) = duplex(100);
    let mut wire = Wire::within(pool.clone(), socket);
    let mut output = vec![0; MIB / 2];
    let start = Instant::now();
    let end = poll_fn(|cx| wire.poll_write(&mut output, cx).err().map_or(Poll::Pending, Poll::Ready)).await;
    assert_eq!((end, pool.account(Purpose::Output).used()), (Broken::Socket, 0));
    assert!(start.elapsed() >= STALL_TIMEOUT);
}

#[tokio::test(start_paused = true)]
async fn small_blocked_writes_are_counted_and_shrink_the_batches() {
    let pool = limited(true);
    assert_eq!(batch_bytes(&pool), MIB);
    let writes = (0..200).map(|_| unless_stalled(&pool, 10_000, pending::<()>()));
    let mut writes: futures::stream::FuturesUnordered<_> = writes.collect();
    assert!(timeout(10 * STALL_TIMEOUT, futures::StreamExt::next(&mut writes)).await.is_err());
    assert_eq!((pool.account(Purpose::Output).used(), batch_bytes(&pool)), (2_000_000, 8 << 10));
    drop(writes);
    assert_eq!(batch_bytes(&pool), MIB);
}

#[tokio::test(start_paused = true)]
async fn output_that_grows_behind_a_blocked_write_is_counted() {
    let pool = limited(false);
    let (_peer, socket) = duplex(100);
    let mut wire = Wire::within(pool.clone(), socket);
    let mut output = Vec::with_capacity(MIB);
    for _ in 0..20 {
        output.extend_from_slice(&[0; 5_000]);
        poll_fn(|cx| Poll::Ready(wire.poll_write(&mut output, cx))).await.unwrap();
        assert_eq!(pool.account(Purpose::Output).used(), output.capacity());
        assert!(output.capacity() <= 2 * wire.left(&output));
    }
}
