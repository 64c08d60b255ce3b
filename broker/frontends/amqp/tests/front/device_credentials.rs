//! Changes of a device's keys while it is connected.

use std::time::Duration;

use fleetline_devices::{
    AuthRow, CloseSession, Condition, DeleteDevice, DeviceKey, DeviceSpec, Op, PutDevice,
};

use crate::integration::client::{Client, data};
use crate::integration::world::{DEVICE_KEY, POLICY_KEY, World};

const EVENTS: &str = "/devices/a/messages/events";
const MODULE_EVENTS: &str = "/devices/a/modules/m/messages/events";
const SECOND: &str = "CBECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=";
const THIRD: &str = "DBECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=";

fn set_keys(world: &World, key: &DeviceKey, primary: &str, secondary: &str) {
    let auth = AuthRow { primary_key: primary.into(), secondary_key: secondary.into(), ..AuthRow::default() };
    let spec = DeviceSpec { auth, ..DeviceSpec::default() };
    let put = PutDevice { key: key.clone(), spec, condition: Condition::upsert(), ..PutDevice::default() };
    world.hub.apply_to(key, Op::PutDevice(put));
}

/// The device `a` with two keys. It is connected with the first, and has a link for telemetry.
async fn connected() -> (World, Client, u32) {
    let world = World::new().await;
    set_keys(&world, &DeviceKey::device("a"), DEVICE_KEY, SECOND);
    let mut client = world.device("a").await;
    let events = client.sender(EVENTS).await;
    (world, client, events)
}

#[tokio::test(start_paused = true)]
async fn a_device_and_its_module_stay_connected_until_their_own_key_is_removed() {
    let (world, mut client, events) = connected().await;
    set_keys(&world, &DeviceKey::module("a", "m"), POLICY_KEY, POLICY_KEY);
    let token = world.signed("hub.example/devices/a/modules/m", POLICY_KEY, 3600, None);
    assert_eq!(client.put_token(&token).await, 200);
    let of_module = client.sender(MODULE_EVENTS).await;

    set_keys(&world, &DeviceKey::device("a"), THIRD, DEVICE_KEY);
    for link in [events, of_module] {
        assert_eq!(client.deliver(link, &data("x")).await, "accepted");
    }
    set_keys(&world, &DeviceKey::device("a"), SECOND, THIRD);
    assert_eq!(client.detached(events).await, "amqp:unauthorized-access");
    assert_eq!(client.deliver(of_module, &data("y")).await, "accepted");
    assert_eq!(world.bodies(), ["x", "x", "y"]);
}

#[tokio::test(start_paused = true)]
async fn a_session_relies_on_the_key_of_its_newest_token() {
    let (world, mut client, events) = connected().await;
    assert_eq!(client.put_token(&world.signed("hub.example/devices/a", SECOND, 3600, None)).await, 200);
    tokio::time::sleep(Duration::from_secs(1)).await;
    set_keys(&world, &DeviceKey::device("a"), THIRD, SECOND);
    assert_eq!(client.deliver(events, &data("x")).await, "accepted");
    set_keys(&world, &DeviceKey::device("a"), THIRD, DEVICE_KEY);
    assert_eq!(client.detached(events).await, "amqp:unauthorized-access");
}

#[tokio::test(start_paused = true)]
async fn a_deleted_device_gets_no_takeover_error() {
    let (world, mut client, events) = connected().await;
    let key = DeviceKey::device("a");
    world
        .hub
        .apply_to(&key, Op::DeleteDevice(DeleteDevice { key: key.clone(), condition: Condition::any() }));
    assert_eq!(client.detached(events).await, "amqp:unauthorized-access");
}

/// A leader ends the sessions of a silent node like this.
#[tokio::test(start_paused = true)]
async fn a_device_whose_session_has_no_successor_gets_a_retryable_error() {
    let (world, mut client, events) = connected().await;
    let key = DeviceKey::device("a");
    let epoch = world.hub.view(&key).session.unwrap().epoch;
    let close = CloseSession { key: key.clone(), epoch, fence: true, ..CloseSession::default() };
    world.hub.apply_to(&key, Op::CloseSession(close));
    assert_eq!(client.detached(events).await, "amqp:internal-error");
}

/// Makes `g` an IoT Edge gateway, and returns its scope and the token of its `$edgeHub`.
fn add_gateway(world: &World) -> (String, String) {
    let key = DeviceKey::device("g");
    let spec = DeviceSpec { edge: true, ..DeviceSpec::default() };
    let put = PutDevice { key: key.clone(), spec, condition: Condition::upsert(), ..PutDevice::default() };
    world.hub.apply_to(&key, Op::PutDevice(put));
    set_keys(world, &DeviceKey::module("g", "$edgeHub"), THIRD, THIRD);
    (
        world.hub.view(&key).device.scope(),
        world.signed("hub.example/devices/g/modules/%24edgeHub", THIRD, 3600, None),
    )
}

#[tokio::test(start_paused = true)]
async fn a_gateway_shares_one_connection_until_it_is_revoked() {
    let world = World::new().await;
    let (scope, token) = add_gateway(&world);
    let key = DeviceKey::device("a");
    let spec = DeviceSpec { parent_scopes: vec![scope], ..DeviceSpec::default() };
    let put = PutDevice { key: key.clone(), spec, condition: Condition::upsert(), ..PutDevice::default() };
    world.hub.apply_to(&key, Op::PutDevice(put));
    set_keys(&world, &DeviceKey::module("a", "m"), SECOND, SECOND);
    let mut client = world.client_of(std::slice::from_ref(&token)).await;
    let (events, of_module) = (client.sender(EVENTS).await, client.sender(MODULE_EVENTS).await);
    assert_eq!(client.put_token(&token).await, 200);
    for link in [events, of_module] {
        assert_eq!(client.deliver(link, &data("x")).await, "accepted");
    }
    client.detach(of_module).await;
    set_keys(&world, &DeviceKey::module("g", "$edgeHub"), SECOND, SECOND);
    fleetline_hub::edge_gateways::complete_revocation(&*world.hub.node(2), "g").await.unwrap();
    assert_eq!(client.detached(events).await, "amqp:unauthorized-access");
    assert_eq!(world.bodies(), ["x", "x"]);
    let ends = [key, DeviceKey::module("a", "m")].map(|key| world.hub.view(&key).session.unwrap());
    assert_eq!(ends.each_ref().map(|session| session.reason().name()), ["revoked", "clientDisconnect"]);
    assert_eq!(ends.map(|session| session.address), ["10.1.2.3"; 2]);
}
