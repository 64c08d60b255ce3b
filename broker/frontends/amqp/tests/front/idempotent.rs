//! Idempotent Event Hubs producers.

use fleetline_amqp::Writer;
use fleetline_amqp::message::FORMAT_BATCH;
use fleetline_amqp::performative::Role;
use fleetline_amqp::value::Value;
use fleetline_hub::memory::Fate;
use fleetline_iothub::bag::SystemProperty;

use crate::integration::client::{Client, Wish, data, message, written};
use crate::integration::senders::batch;
use crate::integration::world::World;

const ID: &str = "com.microsoft:producer-id";
const EPOCH: &str = "com.microsoft:producer-epoch";
const SEQUENCE: &str = "com.microsoft:producer-sequence-number";

/// A producer's ID, epoch and sequence number.
type State = (i64, i16, i32);

fn write_state(w: &mut Writer<'_>, (id, epoch, sequence): State) {
    for (name, value) in
        [(ID, Value::Long(id)), (EPOCH, Value::Short(epoch)), (SEQUENCE, Value::Int(sequence))]
    {
        w.symbol(name);
        w.value(&value);
    }
}

/// Attaches to partition 0. Returns the link and the state that the hub reports, in the types that .NET requires.
async fn attach(client: &mut Client, properties: &[u8]) -> (u32, State) {
    let wish = Wish { capabilities: &["com.microsoft:idempotent-producer"], properties, ..Wish::default() };
    let link = client.try_attach(0, Role::Sender, "telemetry/Partitions/0", wish).await.unwrap();
    match [ID, EPOCH, SEQUENCE].map(|name| client.link_properties.get(name)) {
        [Some(Value::Long(id)), Some(Value::Short(epoch)), Some(Value::Int(last))] => {
            (link, (id, epoch, last))
        }
        other => panic!("{other:?}"),
    }
}

async fn send(client: &mut Client, link: u32, (id, epoch, first): State, bodies: &[&str]) -> String {
    let event = |(sequence, body): (i32, &&str)| {
        message(|w| {
            w.message_annotations(|w| write_state(w, (id, epoch, sequence))).data(body.as_bytes());
        })
    };
    let events: Vec<Vec<u8>> = (first..).zip(bodies).map(event).collect();
    let delivery = client.give(0, link, FORMAT_BATCH, false, &batch(None, &events)).await;
    client.outcome(delivery).await
}

#[tokio::test(start_paused = true)]
async fn a_batch_that_is_resent_through_another_node_is_stored_once() {
    let world = World::new().await;
    let mut client = world.service().await;
    let (link, (id, epoch, last)) = attach(&mut client, &[]).await;
    assert_eq!((epoch, last), (0, -1));
    assert_eq!(send(&mut client, link, (id, 0, 0), &["a", "b"]).await, "accepted");
    world.hub.appends.next(Fate::unheard());
    assert_eq!(send(&mut client, link, (id, 0, 2), &["c"]).await, "com.microsoft:timeout");
    assert_eq!(world.bodies(), ["a", "b", "c"]);

    // .NET attaches without its state, and keeps using its former ID.
    let other_node = world.on_node(2);
    let mut client = other_node.service().await;
    let (link, _) = attach(&mut client, &[]).await;
    assert_eq!(send(&mut client, link, (id, 0, 2), &["c"]).await, "accepted");
    // Node attaches with its state, and continues with the state in the answer.
    let (link, state) = attach(&mut client, &written(|w| w.map(|w| write_state(w, (id, 0, 2))))).await;
    assert_eq!(state, (id, 0, 2));
    assert_eq!(send(&mut client, link, (id, 0, 3), &["d"]).await, "accepted");
    assert_eq!(world.bodies(), ["a", "b", "c", "d"]);
    let is_original = |(number, _): (u8, _)| number == SystemProperty::Original.number();
    assert!(!world.hub.records().iter().any(|record| record.system().any(is_original)));
}

#[tokio::test(start_paused = true)]
async fn gaps_former_epochs_and_missing_annotations_are_refused() {
    let world = World::new().await;
    let mut client = world.service().await;
    let (link, (id, ..)) = attach(&mut client, &[]).await;
    for (state, outcome) in [
        ((id, 0, 5), "com.microsoft:out-of-order-sequence"),
        ((id, 1, 0), "accepted"),
        ((id, 1, 2), "com.microsoft:out-of-order-sequence"),
        ((id, 0, 0), "com.microsoft:producer-epoch-stolen"),
        ((-1, 0, 0), "com.microsoft:argument-out-of-range"),
    ] {
        assert_eq!(send(&mut client, link, state, &["x"]).await, outcome, "{state:?}");
    }
    assert_eq!(client.deliver(link, &data("plain")).await, "com.microsoft:argument-error");
    assert_eq!(world.bodies(), ["x"]);
}

/// Otherwise the producer's first batch would count as a duplicate of the former producer's first batch.
#[tokio::test(start_paused = true)]
async fn an_id_without_a_sequence_number_is_replaced() {
    let world = World::new().await;
    let mut client = world.service().await;
    let only_id = written(|w| {
        w.map(|w| {
            w.symbol(ID);
            w.long(77);
        });
    });
    let (_, (id, _, last)) = attach(&mut client, &only_id).await;
    assert!(id != 77 && last == -1, "{id} {last}");
}
