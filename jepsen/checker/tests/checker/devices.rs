//! The checks of connected devices find each violation, and accept the nearest behavior that is correct.

use std::ops::Range;

use fleetline_checker::operations::{
    Connection, Desired, Device, DeviceObservations, Failure, MethodCall, NodeFault, check_desired,
    check_reachable,
};
use serde_json::{Value, json};

const LIMIT: u64 = 15_000;

fn desired(second: u64, version: u64, mut properties: Value) -> Desired {
    properties["$version"] = json!(version);
    Desired::parse(second * 1000, &properties).unwrap()
}

fn fault(seconds: Range<u64>, node: usize) -> NodeFault {
    NodeFault {
        name: "a freeze".to_owned(),
        nodes: vec![node],
        from: seconds.start * 1000,
        to: seconds.end * 1000,
    }
}

/// 100 s in which a device at node 0 is called through node 1 each second, and the calls in `outage` fail. It gets one patch.
fn observe(outage: Range<u64>, faults: &[NodeFault]) -> DeviceObservations {
    let call = |second: u64| MethodCall {
        from: second * 1000,
        to: second * 1000 + 500,
        error: outage.contains(&second).then(|| "status 404".to_owned()),
    };
    let properties = json!({ "a": 1, "nested": { "b": 2, "c": 3 } });
    let patches = vec![desired(1, 2, properties.clone())];
    let device = Device {
        name: "the device".to_owned(),
        nodes: [0, 1],
        connections: vec![Connection { twin: desired(0, 1, json!({})), patches, closed: None }],
        calls: (0..100).map(call).collect(),
        desired: vec![desired(1, 2, properties)],
    };
    DeviceObservations { faults: faults.to_vec(), devices: vec![device] }
}

/// Closes the device's connection, and opens the next one a second later.
fn reconnect(observed: &mut DeviceObservations, second: u64) {
    let device = &mut observed.devices[0];
    device.connections[0].closed = Some((second * 1000, "reset".to_owned()));
    let twin = Desired { at: (second + 1) * 1000, ..device.desired[0].clone() };
    device.connections.push(Connection { twin, patches: Vec::new(), closed: None });
}

/// Like [`observe`] without an outage, but with further answers to the service and further patches.
fn change(at_hub: &[Desired], patches: &[Desired], faults: &[NodeFault]) -> DeviceObservations {
    let mut observed = observe(0..0, faults);
    observed.devices[0].desired.extend_from_slice(at_hub);
    observed.devices[0].connections[0].patches.extend_from_slice(patches);
    observed
}

#[track_caller]
fn assert_violated(result: Result<(), Failure>, part: &str) {
    assert!(matches!(&result, Err(Failure::Violated(text)) if text.contains(part)), "{result:?}");
}

#[test]
fn an_open_connection_may_be_unreachable_for_15_seconds_after_the_repair() {
    for node in [0, 1] {
        let check = |outage| check_reachable(&observe(outage, &[fault(10..40, node)]), LIMIT);
        assert_eq!(check(10..56), Ok(()));
        assert_violated(check(10..57), "from 41.0 s to 56.5 s (last fault: a freeze): status 404");
    }
}

#[test]
fn a_fault_of_another_node_excuses_no_unreachable_connection() {
    assert_violated(check_reachable(&observe(10..40, &[fault(10..40, 2)]), LIMIT), "from 10.0 s to 25.5 s");
}

#[test]
fn an_unreachable_connection_must_be_closed_in_time() {
    let check = |second| {
        let mut observed = observe(10..second + 5, &[fault(10..40, 0)]);
        reconnect(&mut observed, second);
        check_reachable(&observed, LIMIT)
    };
    assert_eq!(check(56), Ok(()));
    assert_violated(check(57), "stayed connected");
}

#[test]
fn one_slow_call_is_no_outage() {
    let mut observed = observe(99..100, &[]);
    observed.devices[0].calls[99].to += 10 * LIMIT;
    assert_eq!(check_reachable(&observed, LIMIT), Ok(()));
}

#[test]
fn a_replacement_must_name_what_it_removes() {
    let replaced = json!({ "a": 1, "nested": { "b": 2 } });
    let at_hub = [desired(5, 3, replaced.clone())];
    let check = |patch| check_desired(&change(&at_hub, &[desired(5, 3, patch)], &[fault(0..100, 0)]), LIMIT);
    assert_eq!(check(json!({ "a": 1, "nested": { "b": 2, "c": null } })), Ok(()));
    assert_violated(check(replaced), "`nested.c` of version 3");
}

#[test]
fn a_patch_may_skip_versions_if_it_has_their_changes() {
    let at_hub = [desired(5, 3, json!({ "a": 1 })), desired(5, 4, json!({ "a": { "d": 4 } }))];
    let check = |patch| check_desired(&change(&at_hub, &[desired(6, 4, patch)], &[]), LIMIT);
    assert_eq!(check(json!({ "a": { "d": 4, "e": null }, "nested": null })), Ok(()));
    assert_violated(check(json!({ "a": { "d": 4 } })), "`nested` of version 4");
}

#[test]
fn old_patches_and_versions_that_the_service_never_saw_are_no_difference() {
    let at_hub = [desired(6, 4, json!({ "a": 3 }))];
    let patches = [
        desired(5, 3, json!({ "a": 3 })),
        desired(5, 2, json!({ "a": 1 })),
        desired(6, 4, json!({ "nested": null })),
    ];
    assert_eq!(check_desired(&change(&at_hub, &patches, &[]), LIMIT), Ok(()));
}

#[test]
fn a_change_must_arrive_within_15_seconds_of_the_repair() {
    let at_hub = [desired(10, 3, json!({ "a": 1 }))];
    let check = |second, faults: &[NodeFault]| {
        check_desired(&change(&at_hub, &[desired(second, 3, json!({ "nested": null }))], faults), LIMIT)
    };
    assert_eq!(check(25, &[]), Ok(()));
    assert_violated(check(26, &[]), "still had version 2 at 25.5 s, but the hub had version 3 at 10.0 s");
    assert_eq!(check(56, &[fault(9..40, 0)]), Ok(()));
    assert_violated(check(57, &[fault(9..40, 0)]), "still had version 2 at 56.5 s");
}

#[test]
fn only_a_recent_fault_excuses_a_closed_connection() {
    let check = |faults: &[NodeFault]| {
        let mut observed = observe(0..0, faults);
        reconnect(&mut observed, 50);
        check_desired(&observed, LIMIT)
    };
    assert_eq!(check(&[fault(10..20, 2)]), Ok(()));
    assert_violated(
        check(&[fault(10..19, 0), fault(51..60, 0)]),
        "disconnected at 50.0 s without a fault: reset",
    );
}

#[test]
fn devices_without_answers_or_patches_show_nothing() {
    let mut observed = observe(0..100, &[fault(0..100, 0)]);
    observed.devices[0].connections[0].patches.clear();
    for observed in [observed, DeviceObservations::default()] {
        assert!(matches!(check_reachable(&observed, LIMIT), Err(Failure::Vacuous(_))));
        assert!(matches!(check_desired(&observed, LIMIT), Err(Failure::Vacuous(_))));
    }
}

#[test]
fn a_settled_device_is_connected_answers_and_has_the_earlier_changes() {
    assert!(observe(0..0, &[]).is_settled(50_000));
    assert!(!observe(51..100, &[]).is_settled(50_000));
    let behind = change(&[desired(40, 3, json!({}))], &[], &[]);
    assert!(behind.is_settled(39_000) && !behind.is_settled(40_000));
    let mut closed = observe(0..0, &[]);
    closed.devices[0].connections[0].closed = Some((90_000, String::new()));
    assert!(!closed.is_settled(50_000));
}
