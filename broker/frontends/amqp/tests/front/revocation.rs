//! Settings of the hub that let devices and services in, and are gone.

use fleetline_access::ip_filter::IpRule;
use fleetline_hub::devices::revocation::{self, REVOCATION_DELAY_MAX};
use tokio::time::Instant;

use crate::integration::world::{DEVICE_KEY, POLICY_KEY, World};

/// Links end with the key of the policy that they rest on, unless a newer token is there; everything ends when the
/// address is kept out.
#[tokio::test(start_paused = true)]
async fn what_let_them_in_is_gone() {
    const COMMANDS: &str = "/messages/devicebound";
    const EVENTS: &str = "/devices/a/messages/events";
    let world = World::new().await;
    tokio::spawn(revocation::follow(world.hub.node(1), world.connections.clone()));
    let of_device = |key: &str| world.signed("hub.example/devices/a", key, 1_000_000, Some("device"));
    let mut service = world.service().await;
    let sender = service.sender(COMMANDS).await;
    let mut device = world.client_of(&[of_device(POLICY_KEY)]).await;
    let events = device.sender(EVENTS).await;
    let mut own = world.device("b").await;
    own.sender("/devices/b/messages/events").await;

    let replace = |name: &'static str| {
        world.hub.set(move |settings| {
            let policy = settings.policies.get_mut(name).unwrap();
            (policy.primary_key, policy.secondary_key) = (DEVICE_KEY.to_owned(), DEVICE_KEY.to_owned());
        });
    };
    let begun = Instant::now();
    replace("service");
    assert_eq!(service.detached(sender).await, "amqp:unauthorized-access");
    assert!(begun.elapsed() < REVOCATION_DELAY_MAX, "{:?}", begun.elapsed());

    replace("device");
    assert!(matches!(device.put_token(&of_device(DEVICE_KEY)).await, 200 | 202));
    tokio::time::sleep(REVOCATION_DELAY_MAX).await;
    device.alive().await;
    assert_eq!(device.deliver(events, &crate::integration::client::data("21")).await, "accepted");
    world.hub.set(|settings| {
        settings.policies.remove("device");
    });
    assert_eq!(device.detached(events).await, "amqp:unauthorized-access");

    let begun = Instant::now();
    world.hub.set(|settings| {
        settings.access.ip_rules = vec![IpRule { mask: "10.0.0.0/8".into(), allow: false }];
    });
    assert_eq!(own.closed().await, "amqp:unauthorized-access");
    assert!(begun.elapsed() < REVOCATION_DELAY_MAX, "{:?}", begun.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_device_ends_with_the_policy_key_of_its_renewed_token() {
    let world = World::new().await;
    let set_secondary = |key: &'static str| {
        world.hub.set(move |settings| {
            key.clone_into(&mut settings.policies.get_mut("device").unwrap().secondary_key);
        });
    };
    set_secondary(DEVICE_KEY);
    tokio::spawn(revocation::follow(world.hub.node(1), world.connections.clone()));
    let token = |key: &str| world.signed("hub.example/devices/a", key, 1_000_000, Some("device"));
    let mut device = world.client_of(&[token(POLICY_KEY)]).await;
    let events = device.sender("/devices/a/messages/events").await;
    assert!(matches!(device.put_token(&token(DEVICE_KEY)).await, 200 | 202));

    let begun = Instant::now();
    set_secondary(POLICY_KEY);
    assert_eq!(device.detached(events).await, "amqp:unauthorized-access");
    assert!(begun.elapsed() < REVOCATION_DELAY_MAX, "{:?}", begun.elapsed());
}
