//! Ownership of a partition within a consumer group: receivers with and without epochs, on one node and across nodes.

use std::time::Duration;

use fleetline_amqp::performative::{Detach, Performative, Role};

use crate::integration::client::{Client, Wish, written};
use crate::integration::consumers::{address, append_texts, bodies, consumer};
use crate::integration::world::World;

fn epoch(epoch: i64) -> Vec<u8> {
    written(|w| {
        w.map(|w| {
            w.symbol("com.microsoft:receiver-name");
            w.string(&format!("reader-{epoch}"));
            w.symbol("com.microsoft:epoch");
            w.long(epoch);
        });
    })
}

async fn with_epoch(client: &mut Client, number: i64) -> Result<u32, String> {
    let properties = epoch(number);
    let wish = Wish { properties: &properties, ..Wish::default() };
    client.try_attach(0, Role::Receiver, &address(0), wish).await
}

/// Epochs on one node: the highest has it, the latest of equals, five without.
#[tokio::test(start_paused = true)]
async fn epochs() {
    let world = World::new().await;
    let mut client = consumer(&world).await;
    let mut plain = Vec::new();
    for _ in 0..5 {
        plain.push(client.attach(Role::Receiver, &address(0)).await);
    }
    let sixth = client.try_attach(0, Role::Receiver, &address(0), Wish::default()).await;
    assert_eq!(sixth.unwrap_err(), "amqp:resource-limit-exceeded");
    let mut other = consumer(&world).await;
    let first = with_epoch(&mut other, 0).await.unwrap();
    for handle in plain {
        assert_eq!(client.detached(handle).await, "amqp:link:stolen");
    }
    let without = client.try_attach(0, Role::Receiver, &address(0), Wish::default()).await;
    assert_eq!(without.unwrap_err(), "amqp:link:stolen");
    let equal = with_epoch(&mut client, 0).await.unwrap();
    assert_eq!(other.detached(first).await, "amqp:link:stolen");
    let higher = with_epoch(&mut other, 5).await.unwrap();
    assert_eq!(client.detached(equal).await, "amqp:link:stolen");
    assert_eq!(with_epoch(&mut client, 4).await.unwrap_err(), "amqp:link:stolen");
    assert_eq!(with_epoch(&mut client, -1).await.unwrap_err(), "com.microsoft:argument-out-of-range");
    // It leaves: its epoch holds nobody off any more.
    other.detach(higher).await;
    let free = client.attach(Role::Receiver, &address(0)).await;
    client.credit(0, free, 0, 1).await;
    append_texts(&world, &["x"]).await;
    assert_eq!(bodies(&mut client, free, 1).await, ["x"]);
}

/// The same between nodes, and after a node that is gone.
#[tokio::test(start_paused = true)]
async fn epochs_between_nodes() {
    let world = World::new().await;
    let far = world.on_node(2);
    let mut near_client = consumer(&world).await;
    let mut far_client = consumer(&far).await;
    let near = with_epoch(&mut near_client, 3).await.unwrap();
    assert_eq!(with_epoch(&mut far_client, 2).await.unwrap_err(), "amqp:link:stolen");
    let plain = far_client.try_attach(0, Role::Receiver, &address(0), Wish::default()).await;
    assert_eq!(plain.unwrap_err(), "amqp:link:stolen");
    // It lives for hours, and is still there.
    for _ in 0..10 {
        tokio::time::sleep(Duration::from_secs(100)).await;
        near_client.alive().await;
        far_client.alive().await;
    }
    assert_eq!(with_epoch(&mut far_client, 2).await.unwrap_err(), "amqp:link:stolen");
    with_epoch(&mut far_client, 3).await.unwrap();
    assert_eq!(near_client.detached(near).await, "amqp:link:stolen");
    // The far node dies without a word.
    far_client.served.abort();
    assert_eq!(with_epoch(&mut near_client, 0).await.unwrap_err(), "amqp:link:stolen");
    tokio::time::sleep(Duration::from_secs(61)).await;
    with_epoch(&mut near_client, 0).await.unwrap();
}

/// Without epochs it is five over all nodes; those of a node that has died make room at once, and one with an
/// epoch ends them all.
#[tokio::test(start_paused = true)]
async fn plain_receivers_between_nodes() {
    let world = World::new().await;
    let far = world.on_node(2);
    let mut near_client = consumer(&world).await;
    let mut far_client = consumer(&far).await;
    let mut near = Vec::new();
    for _ in 0..2 {
        near.push(near_client.attach(Role::Receiver, &address(0)).await);
    }
    for _ in 0..3 {
        far_client.attach(Role::Receiver, &address(0)).await;
    }
    let sixth = near_client.try_attach(0, Role::Receiver, &address(0), Wish::default()).await;
    assert_eq!(sixth.unwrap_err(), "amqp:resource-limit-exceeded");
    far_client.served.abort();
    world.hub.lose(2);
    for _ in 0..3 {
        near.push(near_client.attach(Role::Receiver, &address(0)).await);
    }
    let last = world.on_node(3);
    let mut last_client = consumer(&last).await;
    let owner = with_epoch(&mut last_client, 0).await.unwrap();
    for handle in near {
        assert_eq!(near_client.detached(handle).await, "amqp:link:stolen");
    }
    last_client.credit(0, owner, 0, 1).await;
    append_texts(&world, &["x"]).await;
    assert_eq!(bodies(&mut last_client, owner, 1).await, ["x"]);
}

/// A receiver whose socket is gone, and one that is given up while it opens, hold nobody off.
#[tokio::test(start_paused = true)]
async fn claims_are_given_back() {
    let world = World::new().await;
    let far = world.on_node(2);
    let mut far_client = consumer(&far).await;
    let mut gone = consumer(&world).await;
    with_epoch(&mut gone, 7).await.unwrap();
    let served = std::mem::replace(&mut gone.served, tokio::spawn(async {}));
    drop(gone);
    served.await.unwrap();
    let handle = with_epoch(&mut far_client, 3).await.unwrap();
    far_client.detach(handle).await;
    for has_socket in [true, false] {
        let mut client = consumer(&world).await;
        world.hub.asks.held.send_replace(true);
        tokio::select! {
            _ = with_epoch(&mut client, 7) => panic!("the leader has said nothing"),
            _ = tokio::time::sleep(Duration::from_secs(1)) => {}
        }
        // The links before it are those of `$cbs`.
        client.send(0, &Performative::Detach(Detach { handle: 2, closed: true, error: None }), &[]).await;
        tokio::time::sleep(Duration::from_secs(1)).await;
        let served = std::mem::replace(&mut client.served, tokio::spawn(async {}));
        let kept = has_socket.then_some(client);
        tokio::time::sleep(Duration::from_secs(1)).await;
        world.hub.asks.held.send_replace(false);
        // Long before the lease is over.
        tokio::time::sleep(Duration::from_secs(10)).await;
        let handle = with_epoch(&mut far_client, 3).await.unwrap();
        far_client.detach(handle).await;
        drop(kept);
        served.await.unwrap();
    }
}

/// The receiver that loses a partition is told both names, whether the winner is on the same node or not.
#[tokio::test(start_paused = true)]
async fn receivers_are_named() {
    for is_far in [false, true] {
        let world = World::new().await;
        let far = world.on_node(2);
        let mut loser = consumer(&world).await;
        let mut winner = consumer(if is_far { &far } else { &world }).await;
        with_epoch(&mut loser, 1).await.unwrap();
        with_epoch(&mut winner, 2).await.unwrap();
        let detach_error = loser
            .find(|seen| match &seen.performative {
                Performative::Detach(detach) => detach.error.map(|error| error.description),
                _ => None,
            })
            .await;
        assert_eq!(
            detach_error,
            "receiver 'reader-2' with epoch 2 has taken the partition from receiver 'reader-1' with epoch 1"
        );
    }
}
