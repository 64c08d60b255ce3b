//! Requests at a node whose lease on the settings has ended.

use fleetline_hub::devices::hub::LeaseState;

use crate::integration::world::World;

#[tokio::test]
async fn a_request_waits_for_the_settings_that_the_node_has_missed() {
    let world = World::new();
    world.add_device("d").await;
    let mut policies = world.owner("GET", "/hub/settings/policies", &[], "").await.json();
    policies.as_object_mut().unwrap().remove("service").unwrap();
    let service = world.policy("service");
    assert_eq!(world.request(&service, "GET", "/twins/d", &[], b"").await.status, 200);

    world.node.fall_behind();
    world.node.set_lease(LeaseState::Expired);
    world.hub.put("policies", policies.to_string());
    assert_eq!(world.request(&service, "GET", "/twins/d", &[], b"").await.status, 401);
    assert_eq!(world.owner("GET", "/twins/d", &[], "").await.status, 200);
}

#[tokio::test]
async fn without_a_lease_only_devices_with_their_own_keys_are_served() {
    let world = World::new();
    world.add_device("d").await;
    world.node.set_lease(LeaseState::Lost);
    let events = "/devices/d/messages/events";
    assert_eq!(world.device("d", "POST", events, &[], b"x").await.status, 204);
    let routes = [
        ("POST", events),
        ("GET", "/twins/d"),
        ("GET", "/hub/settings/policies"),
        ("POST", "/alarms/messages"),
    ];
    for (method, target) in routes {
        let reply = world.owner(method, target, &[], "").await;
        assert_eq!((reply.status, reply.header("retry-after")), (503, Some("1")), "{target}");
    }
}
