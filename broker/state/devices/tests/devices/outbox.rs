//! The outbox: each event becomes a record once, in order.

use fleetline_devices::*;
use fleetline_state::StateBatch;

use crate::integration::kit::*;

/// An append must start at the outbox's first event, and must not exceed its last event. Appended events leave the
/// outbox.
#[test]
fn events_are_appended_in_order() {
    let mut hub = Hub::with(&["a", "b", "c"]);
    assert_eq!(hub.query().outbox(2).unwrap().1.len(), 2);
    for (first, count, fits) in
        [(0, 3, true), (0, 1, true), (0, 0, true), (0, 4, false), (1, 1, false), (0, u64::MAX, false)]
    {
        assert_eq!(hub.state.outbox_fits(first, count).is_ok(), fits, "{first} {count}");
    }
    let mut out = StateBatch::default();
    hub.state.outbox_appended(0, 2, &mut out).unwrap();
    hub.end_round(out);
    assert!(hub.state.outbox_fits(0, 2).is_err(), "the same append again");
    let (first, events) = hub.query().outbox(9).unwrap();
    assert_eq!((first, events.len(), events[0].device.as_str()), (2, 1, "c"));
    let mut out = StateBatch::default();
    assert!(hub.state.outbox_appended(2, 2, &mut out).is_err());
    assert_eq!(out.ops, []);
    hub.state.outbox_appended(2, 1, &mut out).unwrap();
    hub.end_round(out);
    assert_eq!(hub.query().outbox(9).unwrap(), (3, Vec::new()));
    // The numbering continues after a reload.
    hub.state = load(&hub.store);
    hub.ok(put(DeviceKey::device("d"), Condition::absent()));
    assert_eq!(hub.query().outbox(9).unwrap().0, 3);
}

/// Several events in one round cause one effect.
#[test]
fn new_events_notify_the_leader_once_per_round() {
    let mut hub = Hub::with(&["a"]);
    assert_eq!(hub.effects, [Effect::Outbox]);
    let item = |id: &str| BulkItem { op: Some(put(DeviceKey::device(id), Condition::absent())) };
    hub.ok(Op::Bulk(Bulk { ops: vec![item("b"), item("c")] }));
    assert_eq!(hub.effects, [Effect::Outbox]);
}
