//! A temporary failure gets an answer after which the SDKs try again.

use std::time::Duration;

use fleetline_amqp::performative::{Attach, Performative, Role};
use fleetline_amqp::terminus::Target;
use fleetline_hub::devices::hub::LeaseState;
use fleetline_hub::devices::revocation;
use fleetline_hub::stream::HubError;
use tokio::time::Instant;

use crate::integration::client::{Client, Wish, data};
use crate::integration::consumers::{address, consumer};
use crate::integration::world::{POLICY_KEY, World};

const EVENTS_OF_A: &str = "/devices/a/messages/events";
const EVENTS_OF_B: &str = "/devices/b/messages/events";

fn set_leaders(world: &World, are_present: bool) {
    *world.hub.asks.failing.lock() = (!are_present).then(|| HubError::Unavailable("partition".into()));
}

/// The frames until the end of the stream, except those that only grant credit or accept an earlier request.
async fn last_frames(client: &mut Client, earlier_requests: u32) -> Vec<String> {
    let mut frames = Vec::new();
    while let Some(seen) = client.next().await {
        frames.push(match seen.performative {
            Performative::Flow(_) => continue,
            Performative::Disposition(disposition) if disposition.first < earlier_requests => continue,
            Performative::End(end) => format!("end {} {}", seen.channel, end.error.unwrap().condition),
            Performative::Close(close) => format!("close {}", close.error.unwrap().condition),
            other => format!("{other:?}"),
        });
    }
    frames
}

#[tokio::test(start_paused = true)]
async fn a_service_gets_the_same_end_from_a_stop_and_from_a_lost_lease() {
    for (is_stop, is_consumer) in [(true, true), (true, false), (false, true), (false, false)] {
        let world = World::new().await;
        tokio::spawn(revocation::follow(world.node.clone(), world.connections.clone()));
        let (mut client, source) = if is_consumer {
            (consumer(&world).await, address(0))
        } else {
            let token = world.signed_by_text("sb://hub.example", "service");
            (world.client_of(&[token]).await, "/messages/serviceBound/feedback".to_owned())
        };
        client.begin(3).await;
        client.try_attach(3, Role::Receiver, &source, Wish::default()).await.unwrap();
        if is_stop {
            world.context.stop();
        } else {
            world.node.set_lease(LeaseState::Lost);
        }
        let expected = [
            "end 0 amqp:link:detach-forced",
            "end 3 amqp:link:detach-forced",
            "close amqp:connection:forced",
        ];
        let expected = if is_consumer { &expected[2..] } else { &expected[..] };
        assert_eq!(last_frames(&mut client, 1).await, expected, "is_stop: {is_stop}");
    }
}

/// The Node SDK reconnects as soon as it has read `close`, so the end of the stream must not wait for its answer.
#[tokio::test(start_paused = true)]
async fn the_stream_of_an_event_hubs_client_ends_right_after_close() {
    let world = World::new().await;
    let mut client = consumer(&world).await;
    client.try_attach(0, Role::Receiver, &address(0), Wish::default()).await.unwrap();
    world.context.stop();
    client.find(|seen| matches!(seen.performative, Performative::Close(_)).then_some(())).await;
    let closed_at = Instant::now();
    assert_eq!(client.closed().await, "end of stream");
    assert_eq!(closed_at.elapsed(), Duration::ZERO);
}

/// The request must stay unsettled. Otherwise the Node SDK's `open` never returns.
#[tokio::test(start_paused = true)]
async fn a_single_device_loses_its_socket_if_its_token_cannot_be_checked() {
    let world = World::new().await;
    let mut renewing = world.device("a").await;
    renewing.sender(EVENTS_OF_A).await;
    let mut new = world.client().await;
    new.cbs().await;
    set_leaders(&world, false);
    for client in [&mut new, &mut renewing] {
        let id = client.send_token("a", &world.token("a")).await;
        assert_eq!(last_frames(client, id).await, [""; 0]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_single_device_loses_its_socket_if_its_session_cannot_be_opened() {
    for has_lease in [true, false] {
        let world = World::new().await;
        let token = world.signed("hub.example/devices/a", POLICY_KEY, 3600, Some("device"));
        let mut client = world.client_of(&[token]).await;
        if has_lease {
            set_leaders(&world, false);
        } else {
            world.node.set_lease(LeaseState::Lost);
        }
        let mut target = Vec::new();
        Target { address: Some(EVENTS_OF_A), ..Target::default() }.write(&mut target);
        let attach = Attach { target_raw: &target, ..Attach::new("events", 7, Role::Sender) };
        client.send(0, &Performative::Attach(Box::new(attach)), &[]).await;
        assert_eq!(last_frames(&mut client, 1).await, [""; 0], "has_lease: {has_lease}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_other_devices_of_a_connection_stay_connected() {
    let world = World::new().await;
    let mut client = world.device("b").await;
    let other = client.sender(EVENTS_OF_B).await;
    set_leaders(&world, false);
    let id = client.send_token("a", &world.token("a")).await;
    assert_eq!(client.outcome(id).await, "amqp:internal-error");
    assert_eq!(client.token_status(id).await, 503);
    set_leaders(&world, true);
    assert_eq!(client.put_token(&world.token("a")).await, 200);
    set_leaders(&world, false);
    for _ in 0..40 {
        let attached = client.try_attach(0, Role::Sender, EVENTS_OF_A, Wish::default()).await;
        assert_eq!(attached.unwrap_err(), "amqp:internal-error");
    }
    set_leaders(&world, true);
    let events = client.sender(EVENTS_OF_A).await;
    for link in [other, events] {
        assert_eq!(client.deliver(link, &data("x")).await, "accepted");
    }
}

/// Event Hubs SDKs retry after the status. The Node service SDK retries only after the rejection.
#[tokio::test(start_paused = true)]
async fn the_token_of_a_service_gets_503_without_a_lease() {
    let world = World::new().await;
    let of_service = world.signed("hub.example", POLICY_KEY, 3600, Some("service"));
    let of_reader = world.signed_by_text("sb://hub.example/telemetry", "service");
    world.node.set_lease(LeaseState::Lost);
    for (token, outcome) in [(of_service, "amqp:internal-error"), (of_reader, "accepted")] {
        let mut client = world.client().await;
        client.cbs().await;
        let id = client.send_token("anything", &token).await;
        assert_eq!(client.outcome(id).await, outcome);
        assert_eq!(client.token_status(id).await, 503);
    }
}
