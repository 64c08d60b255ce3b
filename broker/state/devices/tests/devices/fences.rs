//! Fences (P11, P12), with batches as gateways make them.

use bytes::Bytes;
use fleetline_batch::{BatchBuilder, Compression, Producer, RecordRef};
use fleetline_devices::level_limits::FENCES_KEPT;
use fleetline_devices::*;
use fleetline_iothub::errors::ErrorCode;
use fleetline_state::memory::MemState;
use fleetline_state::{KeyKind, StateBatch, StateStore};
use fleetline_types::{GroupId, LogId};
use prost::Message;

use crate::integration::kit::*;

fn d() -> DeviceKey {
    DeviceKey::device("d")
}

fn batch(devices: &[&str], compression: Compression) -> Bytes {
    let mut builder = BatchBuilder::default();
    for device in devices {
        let body = &[7; 200];
        builder.push(&RecordRef { device: device.as_bytes(), body, ..RecordRef::default() }).unwrap();
    }
    builder.finish(Producer::default(), compression).unwrap()
}

fn passes(hub: &Hub, fence: u32, devices: &[&str]) -> bool {
    hub.state.batch_passes(fence, &batch(devices, Compression::None)).unwrap()
}

/// A batch from before the fence is refused if it names the device. Batches of other devices, later batches and batches
/// that aren't from a gateway are accepted.
#[test]
fn a_fence_refuses_earlier_batches_of_its_device() {
    let mut hub = Hub::with(&["d", "e"]);
    assert_eq!(hub.state.head().fence, 0);
    assert!(passes(&hub, 1, &["d"]));
    hub.ok(disable(d(), true));
    let first = hub.state.head().fence;
    assert_eq!(first, 2, "1 means that the gateway has seen no fence");
    for (fence, devices, pass) in [
        (1, &["d"][..], false),
        (1, &["e", "x", "d"], false),
        (1, &["e", "x"], true),
        (2, &["d"], true),
        (3, &["d"], true),
        (0, &["d"], true),
    ] {
        assert_eq!(passes(&hub, fence, devices), pass, "{fence} {devices:?}");
        let packed = batch(&devices.repeat(20), Compression::Lz4);
        assert_eq!(hub.state.batch_passes(fence, &packed).unwrap(), pass, "compressed");
    }
    // After a later fence of another device, the first fence still applies to gateways that haven't seen it.
    hub.ok(disable(DeviceKey::device("e"), true));
    assert!(!passes(&hub, 1, &["d"]) && passes(&hub, 2, &["d"]) && !passes(&hub, 2, &["e"]));
    // After the device is enabled again, batches from before it was disabled are still refused, also after a reload.
    hub.ok(disable(d(), false));
    hub.state = load(&hub.store);
    assert!(!passes(&hub, 1, &["d"]) && passes(&hub, 3, &["d", "e"]));
    assert!(hub.state.batch_passes(1, &Bytes::from_static(b"no batch")).unwrap(), "the stream refuses it");
}

/// Every revocation of access fences, and nothing else does.
#[test]
fn only_revocations_raise_a_fence() {
    let with_keys = |primary: &str, secondary: &str| {
        put_spec(
            d(),
            DeviceSpec { auth: auth(primary, secondary), ..DeviceSpec::default() },
            Condition::any(),
        )
    };
    let reason = DeviceSpec { status_reason: "r".into(), ..DeviceSpec::default() };
    let table: Vec<(&str, Op, bool)> = vec![
        ("nothing changes", put(d(), Condition::any()), false),
        ("a reason", put_spec(d(), reason, Condition::any()), false),
        ("primary key", with_keys("YQ==", ""), true),
        ("secondary key", with_keys("", "YQ=="), true),
        ("disabled", disable(d(), true), true),
        ("deleted", delete(d(), Condition::any()), true),
        ("enabled, as it was", disable(d(), false), false),
        ("twin", desired(&d(), "{}", Condition::any()), false),
    ];
    for (what, op, fences) in table {
        let mut hub = Hub::with(&["d"]);
        let epoch = hub.open(&d(), place(1, 1)).session.epoch;
        let version = hub.auth(&d());
        hub.ok(op);
        assert_eq!(hub.state.head().fence > 0, fences, "{what}");
        let wake = Effect::Wake { place: place(1, 1), key: d(), epoch, wake: Wake::Fenced };
        assert_eq!(hub.effects.contains(&wake), fences, "{what}");
        assert_eq!(hub.state.head().connected, u64::from(!fences), "{what}");
        let reply = hub.apply(reported(&d(), epoch, "{}", 0));
        assert_eq!(reply.error.is_some(), fences, "{what}");
        let reply = hub.apply(open(&d(), version, place(1, 2)));
        assert_eq!(reply.error.is_some(), fences, "{what}: an outdated credential check");
    }
}

/// A device's fence ends its modules' sessions. A module's fence ends only that module's session.
#[test]
fn a_device_fence_includes_its_modules() {
    let [m, n] = ["m", "n"].map(|module| DeviceKey::module("d", module));
    let set_up = || {
        let mut hub = Hub::with(&["d"]);
        for key in [&m, &n] {
            hub.ok(put(key.clone(), Condition::absent()));
        }
        let epochs = [d(), m.clone(), n.clone()].map(|key| hub.open(&key, place(1, 1)).session.epoch);
        (hub, epochs)
    };
    let connected = |hub: &Hub| -> Vec<String> {
        hub.query().connected(b"", 9).unwrap().rows.into_iter().map(|(key, _)| key.text()).collect()
    };
    let last = |hub: &Hub| hub.query().fences(hub.state.head().fence - 1, 9).unwrap().unwrap().pop().unwrap();

    let (mut hub, _) = set_up();
    hub.ok(disable(d(), true));
    assert_eq!(connected(&hub), [""; 0]);
    assert!(last(&hub).with_modules && last(&hub).key == d());

    let keys = DeviceSpec { auth: auth("YQ==", "YQ=="), ..DeviceSpec::default() };
    for op in [
        put_spec(m.clone(), keys, Condition::any()),
        disable(m.clone(), true),
        delete(m.clone(), Condition::any()),
    ] {
        let (mut hub, [_, _, epoch]) = set_up();
        hub.ok(op.clone());
        assert_eq!(connected(&hub), ["d", "d/n"], "{op:?}");
        assert!(!last(&hub).with_modules && last(&hub).key == m);
        // Batches name devices, so all batches of the module's device are inspected.
        assert!(!passes(&hub, 1, &["d"]));
        hub.ok(reported(&n, epoch, "{}", 0));
    }

    let (mut hub, [_, epoch, _]) = set_up();
    hub.open(&m, place(2, 2));
    assert_eq!(connected(&hub), ["d", "d/m", "d/n"]);
    hub.refused(reported(&m, epoch, "{}", 0), ErrorCode::DeviceConnectionClosedRemotely);
}

/// The earlier records of a deleted device are refused, even after a device with the same ID is created.
#[test]
fn a_fence_outlives_the_recreation_of_its_device() {
    let mut hub = Hub::with(&["d"]);
    let epoch = hub.open(&d(), place(1, 1)).session.epoch;
    hub.ok(delete(d(), Condition::any()));
    let fence = hub.state.head().fence;
    hub.ok(put(d(), Condition::absent()));
    let session = hub.open(&d(), place(1, 2)).session;
    assert!(session.epoch > epoch);
    assert!(!passes(&hub, fence - 1, &["d"]) && passes(&hub, fence, &["d"]));
    hub.refused(reported(&d(), epoch, "{}", 0), ErrorCode::DeviceConnectionClosedRemotely);
}

/// Fences after a number are listed in pages. A gateway that is behind the whole list gets `None`.
#[test]
fn fences_are_listed_in_pages() {
    let mut hub = Hub::with(&["d"]);
    assert_eq!(hub.query().fences(1, 9).unwrap(), Some(Vec::new()));
    for n in 0..6 {
        hub.ok(disable(d(), n % 2 == 0));
    }
    let numbers = |after, limit| -> Vec<u32> {
        hub.query().fences(after, limit).unwrap().unwrap().iter().map(|row| row.number).collect()
    };
    assert_eq!(numbers(1, 9), [2, 3, 4]);
    assert_eq!(numbers(1, 2), [2, 3]);
    assert_eq!(numbers(3, 9), [4]);
    assert_eq!(numbers(4, 9), [0; 0]);
    assert_eq!(numbers(9, 9), [0; 0]);
    let indexes: Vec<u64> = hub.query().fences(1, 9).unwrap().unwrap().iter().map(|row| row.index).collect();
    assert!(indexes.is_sorted());
}

/// The list holds 100,000 fences. A gateway that has missed a removed fence is told so, and its batches are still
/// checked against the device's own fence row.
#[test]
fn the_oldest_fences_leave_the_list() {
    let store = MemState::new();
    let group = GroupId::of_partition(PARTITION);
    let mut rows = StateBatch::default();
    let last = FENCES_KEPT + 1;
    for number in 2..=last {
        let row = FenceRow {
            key: DeviceKey::device("e"),
            with_modules: false,
            index: 1,
            number,
            ..FenceRow::default()
        };
        rows.put(group, KeyKind::FenceLog, number.to_be_bytes().to_vec(), row.encode_to_vec());
    }
    let head = DeviceHead { fence: last, fence_oldest: 2, ..DeviceHead::default() };
    rows.put(group, KeyKind::DeviceHead, Bytes::new(), head.encode_to_vec());
    store.write(rows).unwrap();
    let mut hub = Hub { state: load(&store), store, ..Hub::new() };
    assert!(hub.query().fences(1, 1).unwrap().is_some());
    hub.ok(put(d(), Condition::absent()));
    hub.ok(disable(d(), true));
    let head = hub.state.head();
    assert_eq!((head.fence_oldest, head.fence), (3, last + 1));
    assert_eq!(hub.query().fences(1, 1).unwrap(), None);
    assert_eq!(hub.query().fences(2, 1).unwrap().unwrap()[0].number, 3);
    assert!(!passes(&hub, 1, &["d"]));
}

/// From feature level 2 on, a device's fence row is deleted when its last fence leaves the list, so short-lived devices
/// leave no rows. A gateway that is behind the whole list is therefore refused, and its next batch is accepted.
#[test]
fn a_fence_row_is_deleted_with_its_list_entry() {
    let rows = |hub: &Hub| crate::integration::steps::rows::<FenceRow>(hub, KeyKind::Fence, b"").len();
    for (level, left) in [(1, 20), (2, 3)] {
        let mut hub = Hub::new();
        hub.state.set_limits(DeviceLimits { fences_kept: 3, ..DeviceLimits::at(level) });
        for number in 0..20 {
            let key = DeviceKey::device(format!("once-{number}"));
            hub.ok(put(key.clone(), Condition::absent()));
            hub.ok(delete(key, Condition::any()));
        }
        assert_eq!(rows(&hub), left);
        let last = hub.state.head().fence;
        assert!(!passes(&hub, last - 1, &["once-19"]) && passes(&hub, last - 3, &["d"]));
        assert_eq!(passes(&hub, last - 4, &["d"]), level == 1);
        assert!(!passes(&hub, 1, &["once-0"]) && passes(&hub, last, &["once-0"]));
        // A device that is fenced repeatedly keeps its row while any of its fences is listed.
        hub.ok(put(d(), Condition::absent()));
        for n in 0..6 {
            hub.ok(disable(d(), n % 2 == 0));
        }
        assert!(!passes(&hub, hub.state.head().fence - 1, &["d"]));
        assert_eq!(rows(&hub), if level == 1 { 21 } else { 1 });
    }
}

/// Fences work as before when their numbers wrap around.
#[test]
fn fence_numbers_wrap_around() {
    let store = MemState::new();
    let group = GroupId::of_partition(PARTITION);
    let mut rows = StateBatch::default();
    let last = u32::MAX - 1;
    let row = FenceRow {
        key: DeviceKey::device("e"),
        with_modules: false,
        index: 1,
        number: last,
        ..FenceRow::default()
    };
    rows.put(group, KeyKind::FenceLog, last.to_be_bytes().to_vec(), row.encode_to_vec());
    rows.put(group, KeyKind::Fence, b"e".to_vec(), row.encode_to_vec());
    let head = DeviceHead { fence: last, fence_oldest: last, ..DeviceHead::default() };
    rows.put(group, KeyKind::DeviceHead, Bytes::new(), head.encode_to_vec());
    store.write(rows).unwrap();
    let mut state = load(&store);
    state.set_limits(DeviceLimits { fences_kept: 4, ..DeviceLimits::at(2) });
    // This bypasses the checks of `Hub`, which assume consecutive numbers.
    let mut index = 0;
    let mut apply = |state: &mut DeviceState, op: Op| {
        index += 1;
        let mut out = StateBatch::default();
        let command = DeviceCommand { now_ms: START, op: Some(op) };
        assert_eq!(state.apply(LogId::new(1, index), &command, &mut out).unwrap().error, None);
        state.end_of_round(&mut out);
        store.write(out).unwrap();
        state.published();
    };
    apply(&mut state, put(d(), Condition::absent()));
    let query = DeviceQuery::new(&store, PARTITION);
    let passes = |state: &DeviceState, fence: u32, device: &str| {
        state.batch_passes(fence, &batch(&[device], Compression::None)).unwrap()
    };
    let mut numbers = vec![last];
    for n in 0..7 {
        apply(&mut state, disable(d(), n % 2 == 0));
        if n % 2 == 1 {
            continue;
        }
        let before = *numbers.last().unwrap();
        let now = state.head().fence;
        numbers.push(now);
        assert!(!passes(&state, before, "d") && passes(&state, now, "d") && passes(&state, before, "x"));
        let listed = query.fences(before, 9).unwrap().unwrap();
        assert_eq!(listed.iter().map(|row| row.number).collect::<Vec<_>>(), [now]);
    }
    assert_eq!(numbers, [last, u32::MAX, 2, 3, 4]);
    let listed = |after, limit| {
        let rows = query.fences(after, limit).unwrap();
        rows.map(|rows| rows.iter().map(|row| row.number).collect::<Vec<_>>())
    };
    assert_eq!(listed(last, 9), Some(vec![u32::MAX, 2, 3, 4]));
    assert_eq!(listed(last, 2), Some(vec![u32::MAX, 2]));
    assert_eq!((listed(last - 1, 9), passes(&state, last - 1, "x")), (None, false));
    assert_eq!((listed(4, 9), listed(5, 9)), (Some(vec![]), Some(vec![])));
}
