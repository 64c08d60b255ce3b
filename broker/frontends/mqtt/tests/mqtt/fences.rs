//! Fencing: the records of an ended session are removed from their batches, and all other records are kept.

use std::sync::atomic::Ordering;

use fleetline_hub::memory::Fate;
use fleetline_hub::stream::HubError;
use fleetline_mqtt::Version;

use crate::integration::client::{Client, settle};
use crate::integration::world::World;

/// A batch with records of several devices is refused because one device is fenced. The batch is rebuilt without that
/// device's records, and the other records are acknowledged in order.
#[tokio::test(start_paused = true)]
async fn a_batch_is_rebuilt_without_the_fenced_device() {
    let world = World::new().await;
    world.add("c");
    let mut a = world.connect("a").await;
    let mut b = world.connect("b").await;
    let mut c = world.connected("c", Version::V5, |_| {}).await;
    // The first appends are held, so that later records of several devices share batches.
    let first = world.hub.appends.hold(Fate::done());
    let second = world.hub.appends.hold(Fate::done());
    let others: Vec<_> = (0..2).map(|_| world.hub.appends.hold(Fate::done())).collect();
    let before = world.hub.counts.appends.lock().len();
    for number in 1..=30 {
        a.telemetry("a", &number.to_string(), number).await;
        c.telemetry("c", &number.to_string(), number).await;
        b.telemetry("b", &number.to_string(), number).await;
        if number % 5 == 0 {
            settle().await;
        }
    }
    // Four batches are in flight, and the remaining records fill the fifth.
    assert_eq!(world.hub.counts.appends.lock().len() - before, 4);
    world.hub.silent.store(true, Ordering::SeqCst);
    world.disable("c");
    first.send(()).unwrap();
    second.send(()).unwrap();
    others.into_iter().for_each(|other| other.send(()).unwrap());
    let acks: Vec<String> = (1..=30).map(|number| format!("puback {number}")).collect();
    assert_eq!((a.take(30).await, b.take(30).await), (acks.clone(), acks));
    let last = c.until_end().await;
    assert_eq!(last.last().unwrap(), "disconnect 0x87");
    // No record of `c` is stored, so none was acknowledged.
    assert_eq!(last.len(), 1, "{last:?}");
    let records = world.records();
    for device in ["a", "b"] {
        let prefix = format!("{device} ");
        let of: Vec<u16> = records
            .iter()
            .filter_map(|line| line.strip_prefix(&prefix))
            .map(|number| number.parse().unwrap())
            .collect();
        assert_eq!(of, Vec::from_iter(1..=30), "{device}");
    }
    assert_eq!(records.len(), 60);
}

/// A batch is stored, its response is lost, and a fence then refuses the retry. The records of other devices aren't
/// stored twice, and their later records are stored.
#[tokio::test(start_paused = true)]
async fn a_fence_after_a_lost_response_duplicates_no_record() {
    let world = World::new().await;
    let mut a = world.connect("a").await;
    let mut b = world.connect("b").await;
    let opened = world.hub.appends.hold_answer(Fate::done());
    b.telemetry("b", "0", 10).await;
    settle().await;
    let lost = world.hub.appends.hold_answer(Fate::done());
    a.telemetry("a", "1", 1).await;
    settle().await;
    world.hub.appends.next(Fate::unheard());
    b.telemetry("b", "1", 11).await;
    settle().await;
    let last = world.hub.appends.hold(Fate::done());
    // Both devices share a batch, because their records arrive while the window is full.
    a.telemetry("a", "2", 2).await;
    settle().await;
    b.telemetry("b", "2", 12).await;
    a.telemetry("a", "3", 3).await;
    b.telemetry("b", "3", 13).await;
    settle().await;
    world.hub.silent.store(true, Ordering::SeqCst);
    world.disable("a");
    opened.send(()).unwrap();
    lost.send(()).unwrap();
    last.send(()).unwrap();
    assert_eq!(b.take(4).await, ["puback 10", "puback 11", "puback 12", "puback 13"]);
    let received = a.until_end().await;
    assert!(received.len() <= 1, "{received:?}");
    let records = world.records();
    let of_b: Vec<&String> = records.iter().filter(|line| line.starts_with("b ")).collect();
    assert_eq!(of_b, ["b 0", "b 1", "b 2", "b 3"]);
    // Only the record from before the fence is stored.
    assert_eq!(records.iter().filter(|line| line.starts_with("a ")).count(), 1);
}

/// A batch with records of both devices is stored, its response is lost, and then one device is fenced.
#[tokio::test(start_paused = true)]
async fn a_fence_after_a_lost_response_keeps_a_mixed_batch() {
    let world = World::new().await;
    let mut a = world.connect("a").await;
    let mut b = world.connect("b").await;
    let held: Vec<_> = (0..4).map(|_| world.hub.appends.hold(Fate::done())).collect();
    for number in 1..=4 {
        b.telemetry("b", &number.to_string(), number).await;
        settle().await;
    }
    a.telemetry("a", "5", 5).await;
    b.telemetry("b", "5", 5).await;
    a.telemetry("a", "6", 6).await;
    settle().await;
    world.hub.appends.next(Fate::unheard());
    world.hub.appends.next(Fate::refused(HubError::Unavailable("partition 0".into())));
    held.into_iter().for_each(|held| held.send(()).unwrap());
    // The mixed batch is stored when the fence comes; the gateway doesn't know, and waits.
    settle().await;
    assert!(world.records().contains(&"a 6".to_owned()) && a.now().await.is_none());
    world.hub.silent.store(true, Ordering::SeqCst);
    world.disable("a");
    b.telemetry("b", "6", 6).await;
    let acks: Vec<String> = (1..=6).map(|number| format!("puback {number}")).collect();
    assert_eq!(b.take(6).await, acks);
    let mut records = world.records();
    records.sort();
    assert_eq!(records, ["a 5", "a 6", "b 1", "b 2", "b 3", "b 4", "b 5", "b 6"]);
}

/// A batch that has only records of an ended session is dropped. Later batches are stored.
#[tokio::test(start_paused = true)]
async fn a_batch_of_only_fenced_records_is_dropped() {
    for unknown in [false, true] {
        let world = World::new().await;
        let mut a = world.connect("a").await;
        let mut b = world.connect("b").await;
        b.telemetry("b", "1", 1).await;
        assert_eq!(b.next().await, "puback 1");
        let held =
            if unknown { world.hub.appends.hold(Fate::lost()) } else { world.hub.appends.hold(Fate::done()) };
        a.telemetry("a", "1", 1).await;
        settle().await;
        world.hub.silent.store(true, Ordering::SeqCst);
        world.disable("a");
        held.send(()).unwrap();
        for number in 2..=5 {
            b.telemetry("b", &number.to_string(), number).await;
            settle().await;
        }
        let acks: Vec<String> = (2..=5).map(|number| format!("puback {number}")).collect();
        assert_eq!(b.take(4).await, acks, "{unknown}");
        let records: Vec<String> = (1..=5).map(|number| format!("b {number}")).collect();
        assert_eq!(world.records(), records, "{unknown}");
    }
}

/// Puts a batch of `a` and `c` in flight, and a batch of `b` behind it, with these fates. Then fences `c` before the
/// first batch can be sent again. Returns the world and the clients `a` and `b`.
async fn two_behind_a_fence(first: Fate, second: Fate) -> (World, Client, Client) {
    let world = World::new().await;
    world.add("c");
    let mut a = world.connect("a").await;
    let mut b = world.connect("b").await;
    let mut c = world.connect("c").await;
    let mut held: Vec<_> = (0..4).map(|_| world.hub.appends.hold(Fate::done())).collect();
    for number in 1..=4 {
        b.telemetry("b", &number.to_string(), number).await;
        settle().await;
    }
    c.telemetry("c", "1", 1).await;
    a.telemetry("a", "1", 1).await;
    settle().await;
    let gates = [first, second].map(|script| world.hub.appends.hold(script));
    held.remove(0).send(()).unwrap();
    settle().await;
    b.telemetry("b", "5", 5).await;
    settle().await;
    held.into_iter().for_each(|held| held.send(()).unwrap());
    settle().await;
    assert_eq!(world.hub.counts.appends.lock().len(), 6);
    // No retry succeeds before the fence.
    world.hub.appends.next(unavailable());
    gates.into_iter().for_each(|gate| gate.send(()).unwrap());
    settle().await;
    world.hub.silent.store(true, Ordering::SeqCst);
    world.disable("c");
    (world, a, b)
}

fn unavailable() -> Fate {
    Fate::refused(HubError::Unavailable("partition 0".into()))
}

async fn assert_all_stored_once(world: &World, a: &mut Client, b: &mut Client, of_c: &[&str]) {
    assert_eq!(a.next().await, "puback 1");
    assert_eq!(b.take(5).await.last().unwrap(), "puback 5");
    while world.hub.appends.deliver_stray(0) {}
    for number in 6..=9 {
        b.telemetry("b", &number.to_string(), number).await;
        assert_eq!(b.next().await, format!("puback {number}"));
    }
    let mut records = world.records();
    records.sort();
    let mut expected = vec!["a 1".to_owned()];
    expected.extend((1..=9).map(|number| format!("b {number}")));
    expected.extend(of_c.iter().map(|body| format!("c {body}")));
    assert_eq!(records, expected);
}

/// Both batches were stored, and both responses were lost. A fence then refuses the retry of the first batch. Both
/// batches are known to be stored, so neither is stored again under another sequence number.
#[tokio::test(start_paused = true)]
async fn two_lost_answers_and_a_fence() {
    let (world, mut a, mut b) = two_behind_a_fence(Fate::unheard(), Fate::unheard()).await;
    assert_all_stored_once(&world, &mut a, &mut b, &["1"]).await;
}

/// The first batch was never stored, and shrinks. The second batch gets a new sequence number, and its first attempt
/// arrives late with the old number. It isn't stored twice, and the next batch isn't mistaken for it.
#[tokio::test(start_paused = true)]
async fn a_late_batch_after_a_fence_is_stored_once() {
    let (world, mut a, mut b) = two_behind_a_fence(unavailable(), Fate::stray()).await;
    assert_all_stored_once(&world, &mut a, &mut b, &[]).await;
}

/// Neither batch was stored, and both may arrive late.
#[tokio::test(start_paused = true)]
async fn two_late_arrivals_and_a_fence() {
    let (world, mut a, mut b) = two_behind_a_fence(Fate::stray(), Fate::stray()).await;
    assert_all_stored_once(&world, &mut a, &mut b, &[]).await;
}
