//! Records are stored once and acknowledged in order, whatever the outcomes of the appends are.

use fleetline_hub::memory::Fate;
use fleetline_hub::stream::HubError;
use fleetline_mqtt::Version;

use crate::integration::client::{Client, settle};
use crate::integration::world::World;

/// Sends a record, and waits until the front end has handled it, so that the next record starts a new batch.
async fn send_in_own_batch(client: &mut Client, device: &str, number: u16) {
    client.telemetry(device, &number.to_string(), number).await;
    settle().await;
}

/// The expected stored records with these numbers.
fn stored(device: &str, numbers: impl IntoIterator<Item = u16>) -> Vec<String> {
    numbers.into_iter().map(|number| format!("{device} {number}")).collect()
}

fn acks(numbers: impl IntoIterator<Item = u16>) -> Vec<String> {
    numbers.into_iter().map(|number| format!("puback {number}")).collect()
}

/// [MQTT-4.6.0-2]: PUBACKs are sent in the order of the PUBLISH packets, even if later batches finish first. Each
/// PUBACK is sent after its record is stored.
#[tokio::test(start_paused = true)]
async fn pubacks_keep_their_order_when_later_batches_finish_first() {
    let world = World::new().await;
    let first = world.hub.appends.hold_answer(Fate::done());
    let second = world.hub.appends.hold_answer(Fate::done());
    let mut a = world.connect("a").await;
    let mut b = world.connect("b").await;
    send_in_own_batch(&mut a, "a", 1).await;
    send_in_own_batch(&mut b, "b", 1).await;
    send_in_own_batch(&mut a, "a", 2).await;
    send_in_own_batch(&mut b, "b", 2).await;
    assert_eq!(world.hub.counts.appends.lock().len(), 4);
    assert_eq!(world.records(), ["a 1", "b 1", "a 2", "b 2"]);
    // Batches 2 to 4 are answered, but no PUBACK may be sent before batch 1 is answered.
    second.send(()).unwrap();
    assert_eq!((a.now().await, b.now().await), (None, None));
    first.send(()).unwrap();
    assert_eq!((a.take(2).await, b.take(2).await), (acks(1..=2), acks(1..=2)));
}

/// The stream refuses a batch that overtakes an earlier batch. The refused batch is resent after the earlier batch.
#[tokio::test(start_paused = true)]
async fn a_batch_that_overtakes_is_resent() {
    let world = World::new().await;
    let first = world.hub.appends.hold(Fate::done());
    let mut a = world.connect("a").await;
    for number in 1..=4 {
        send_in_own_batch(&mut a, "a", number).await;
    }
    // The later batches have overtaken batch 1, and were refused.
    assert_eq!((world.hub.counts.appends.lock().len(), world.records().len()), (4, 0));
    send_in_own_batch(&mut a, "a", 5).await;
    assert_eq!(a.now().await, None);
    first.send(()).unwrap();
    assert_eq!(a.take(5).await, acks(1..=5));
    assert_eq!(world.records(), stored("a", 1..=5));
    // All but the first were refused and sent again, once.
    assert_eq!(world.hub.counts.appends.lock().len(), 5 + 4);
}

/// After any failure of an append, its records are stored once, in order, and acknowledged.
#[tokio::test(start_paused = true)]
async fn records_are_stored_once_after_any_append_failure() {
    let errors = [
        HubError::Unavailable("partition 0".into()),
        HubError::NotLeader { what: "partition 0".into(), leader: None },
        HubError::Busy { reason: "queue".into(), retry_after_ms: 5 },
        HubError::DiskFull("/data".into()),
        HubError::Unknown("never proposed".into()),
        HubError::Internal("broken".into()),
    ];
    for error in errors {
        for first_failure in 0..3 {
            let world = World::new().await;
            let mut a = world.connect("a").await;
            for _ in 0..first_failure {
                world.hub.appends.next(Fate::done());
            }
            for _ in 0..3 {
                world.hub.appends.next(Fate::refused(error.clone()));
            }
            for number in 1..=4 {
                a.telemetry("a", &number.to_string(), number).await;
                tokio::task::yield_now().await;
            }
            assert_eq!(a.take(4).await, acks(1..=4), "{error} at {first_failure}");
            assert_eq!(world.records(), stored("a", 1..=4), "{error} at {first_failure}");
        }
    }
}

/// Batches whose responses are lost are resent and stored once, whether one response is lost or several in a row.
#[tokio::test(start_paused = true)]
async fn records_are_stored_once_after_lost_responses() {
    for lost in 1..=4 {
        let world = World::new().await;
        let mut a = world.connect("a").await;
        let mut b = world.connect("b").await;
        for _ in 0..lost {
            world.hub.appends.next(Fate::unheard());
        }
        for number in 1..=4 {
            send_in_own_batch(&mut a, "a", number).await;
            send_in_own_batch(&mut b, "b", number).await;
        }
        assert_eq!((a.take(4).await, b.take(4).await), (acks(1..=4), acks(1..=4)), "{lost}");
        let mut records = world.records();
        records.sort();
        let expected: Vec<String> = stored("a", 1..=4).into_iter().chain(stored("b", 1..=4)).collect();
        assert_eq!(records, expected, "{lost}");
    }
}

/// If a partition has forgotten this gateway's producer, the producer starts again. No record is lost or stays
/// unacknowledged.
#[tokio::test(start_paused = true)]
async fn a_forgotten_producer_loses_no_record() {
    let world = World::new().await;
    let mut a = world.connect("a").await;
    for number in 1..=3 {
        send_in_own_batch(&mut a, "a", number).await;
    }
    world.hub.forget_producers();
    let late = world.hub.appends.hold(Fate::done());
    for number in 4..=7 {
        send_in_own_batch(&mut a, "a", number).await;
    }
    late.send(()).unwrap();
    assert_eq!(a.take(7).await, acks(1..=7));
    assert_eq!(world.records(), stored("a", 1..=7));
    // The producer continues with its new sequence numbers.
    let before = world.hub.counts.appends.lock().len();
    send_in_own_batch(&mut a, "a", 8).await;
    assert_eq!((a.next().await, world.hub.counts.appends.lock().len()), ("puback 8".to_owned(), before + 1));
}

/// The PUBACKs of twin requests and method responses stay in order with the PUBACKs of telemetry.
#[tokio::test(start_paused = true)]
async fn twin_requests_between_records() {
    let world = World::new().await;
    let mut a = world.connected("a", Version::V5, |_| {}).await;
    let late = world.hub.appends.hold_answer(Fate::done());
    send_in_own_batch(&mut a, "a", 1).await;
    a.publish("$iothub/twin/PATCH/properties/reported/?$rid=1", b"{\"x\":1}", 2).await;
    a.publish("$iothub/methods/res/200/?$rid=99", b"{}", 3).await;
    send_in_own_batch(&mut a, "a", 4).await;
    assert_eq!(a.now().await, None);
    late.send(()).unwrap();
    assert_eq!(a.take(4).await, acks(1..=4));
}
