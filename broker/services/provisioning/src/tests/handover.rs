//! Moves between two Fleetline hubs, which must lose no acknowledged write.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;

use data_encoding::BASE64;
use fleetline_devices::{CommandRow, DeleteDevice, DeviceSpec, PatchTwin, PutDocument, Report, SendCommand};
use fleetline_dps::registration::{Status, Substatus};
use fleetline_hub::memory::PartitionBackup;
use fleetline_iothub::errors::ErrorCode;
use fleetline_twins::Section;
use fleetline_types::PartitionId;
use parking_lot::Mutex;

use super::allocation::{HERE, Steps, TwoHubs, WEST};
use super::*;
use crate::allocation::registry::{OwnRegistry, Registry};
use crate::allocation::steps::{Step, StepKind, is_unauthorized};

fn pump() -> DeviceKey {
    DeviceKey::device("pump")
}

/// Returns whether the hub has acknowledged the change.
fn try_apply(hub: &MemoryHub, op: Op) -> bool {
    let request = fleetline_devices::Request::Change(fleetline_devices::DeviceCommand::new(op));
    let answer = hub.answer(hub.partition_of("pump"), request).unwrap();
    answer.error.is_none() && answer.reply.is_some_and(|reply| reply.error.is_none())
}

fn patch(key: DeviceKey, tags: &Value, desired: &Value) -> Op {
    let [tags, desired] = [tags, desired].map(|part| part.to_string().into());
    Op::PatchTwin(PatchTwin { key, tags, desired, replace: false, condition: Condition::any() })
}

fn create(hub: &MemoryHub, key: DeviceKey, spec: DeviceSpec, tags: &Value) {
    let put = PutDevice {
        key,
        spec,
        condition: Condition::upsert(),
        new_primary_key: OTHER_KEY.to_owned(),
        new_secondary_key: OTHER_KEY.to_owned(),
        tags: tags.to_string().into(),
        ..PutDevice::default()
    };
    assert!(try_apply(hub, Op::PutDevice(put)));
}

fn message(key: DeviceKey, id: &str, bytes: usize) -> Op {
    let command =
        CommandRow { message_id: id.to_owned(), body: vec![7; bytes].into(), ..CommandRow::default() };
    Op::SendCommand(SendCommand { key, command })
}

fn queued(hub: &MemoryHub) -> Vec<String> {
    let rows = hub.devices(hub.partition_of("pump")).commands(&pump(), 0, hub.now_ms(), 100).unwrap();
    rows.into_iter().map(|row| row.message_id).collect()
}

fn tags(hub: &MemoryHub, key: &DeviceKey) -> Value {
    serde_json::from_slice(&hub.view(key).twin.tags).unwrap()
}

fn tickets(hubs: &TwoHubs) -> usize {
    let count =
        |hub: &MemoryHub| hub.devices(hub.partition_of("pump")).documents("dps/m/", "", 10).unwrap().len();
    count(&hubs.here.hub) + count(&hubs.west.hub)
}

fn delete(hub: &MemoryHub) {
    assert!(try_apply(hub, Op::DeleteDevice(DeleteDevice { key: pump(), condition: Condition::any() })));
}

fn back_up(hub: &MemoryHub) -> Vec<PartitionBackup> {
    hub.partition_ids().into_iter().map(|partition| hub.back_up(partition)).collect()
}

/// Replaces the provisioning hub with a hub that is restored from its backup a minute later.
fn restore_here(hubs: TwoHubs, backup: &[PartitionBackup]) -> TwoHubs {
    hubs.here.hub.advance(60_000);
    let hub = hubs.here.hub.restore(backup, crate::DOCUMENTS).unwrap();
    (1..=2).for_each(|node| hub.start(node));
    hub.partition_ids().into_iter().for_each(|partition| hub.lead(partition, Some(1)));
    TwoHubs::linking(World::on(hub), hubs.west)
}

/// The reason of a registration that must fail.
async fn failure(hubs: &TwoHubs) -> String {
    let state = hubs.register().await.unwrap().registration_state;
    assert_eq!(state.status, Status::Failed);
    state.error_message.unwrap()
}

/// The device is in `from`, and its enrollment names `to`.
async fn about_to_move(from: &str, to: &str) -> TwoHubs {
    let hubs = TwoHubs::new(Steps::All);
    hubs.enroll(from, json!({})).await;
    hubs.assigned().await;
    hubs.enroll(to, json!({})).await;
    hubs
}

/// Breaks the connection to the linked hub when the device has left this hub.
async fn between_hubs() -> TwoHubs {
    between(HERE, WEST).await
}

/// Breaks the connection to the linked hub when the device has left `from`.
async fn between(from: &str, to: &str) -> TwoHubs {
    for half_calls in 0..20 {
        let hubs = about_to_move(from, to).await;
        hubs.set_tag(from, 1);
        hubs.link.remaining.store(half_calls, Ordering::Relaxed);
        hubs.register().await.unwrap_err();
        if hubs.enabled_in().is_empty() {
            hubs.link.remaining.store(i64::MAX, Ordering::Relaxed);
            return hubs;
        }
    }
    panic!("the device has never left");
}

#[tokio::test]
async fn a_device_moves_there_and_back_with_all_its_data() {
    let hubs = about_to_move(HERE, WEST).await;
    let (here, module) = (&hubs.here.hub, DeviceKey::module("pump", "filter"));
    create(here, pump(), DeviceSpec { edge: true, ..here.view(&pump()).device.spec }, &json!({}));
    create(here, module.clone(), DeviceSpec::default(), &json!({ "m": 1 }));
    let offer = json!({ "id": 1, "sha256": "00", "url": "https://hub.example/updates/1/pump?sig=1.x" });
    let report = json!({ "temperature": 21, "update": { "id": 1, "state": "done" } }).to_string().into();
    for op in [
        patch(pump(), &json!({ "v": 1 }), &json!({ "limit": 2, "update": offer })),
        patch(DeviceKey::module("pump", "$edgeAgent"), &json!({ "a": 1 }), &json!({})),
        Op::Report(Report { key: pump(), auth_version: None, patch: report }),
        message(pump(), "first", 1),
        message(pump(), "second", 1),
    ] {
        assert!(try_apply(here, op));
    }
    let before = here.view(&pump());
    for host in [WEST, HERE] {
        hubs.enroll(host, json!({})).await;
        assert_eq!(hubs.assigned().await, (host.to_owned(), Substatus::DeviceDataMigrated));
        let hub = &hubs.world(host).hub;
        let after = hub.view(&pump());
        let [desired, reported] =
            [&after.twin.desired, &after.twin.reported].map(|part| Section::decode(part).unwrap());
        assert_eq!(
            json!([desired.document, reported.document]),
            json!([{ "limit": 2 }, { "temperature": 21 }])
        );
        assert!(desired.version >= Section::decode(&before.twin.desired).unwrap().version);
        assert_eq!((after.device.spec.edge, after.device.scope()), (true, before.device.scope()));
        assert_eq!(hub.view(&module).device.spec.auth.primary_key, OTHER_KEY);
        let all_tags =
            [pump(), module.clone(), DeviceKey::module("pump", "$edgeAgent")].map(|key| tags(hub, &key));
        assert_eq!(json!(all_tags), json!([{ "v": 1 }, { "m": 1 }, { "a": 1 }]));
        assert_eq!(queued(hub), ["first", "second"]);
        assert_eq!((hubs.enabled_in(), tickets(&hubs)), (vec![host], 0));
    }
}

#[tokio::test]
async fn the_live_twin_replaces_a_stale_copy_in_the_new_hub() {
    for steps in [Steps::None, Steps::All] {
        let hubs = TwoHubs::new(steps);
        hubs.enroll(HERE, json!({})).await;
        hubs.assigned().await;
        let here = &hubs.here.hub;
        create(&hubs.west.hub, pump(), DeviceSpec::default(), &json!({ "v": 0, "old": 0 }));
        create(here, pump(), DeviceSpec { edge: true, ..here.view(&pump()).device.spec }, &json!({}));
        let offer = json!({ "id": 1, "sha256": "00", "url": "https://hub.example/updates/1/pump?sig=1.x" });
        assert!(try_apply(here, patch(pump(), &json!({ "v": 1 }), &json!({ "update": offer }))));
        hubs.enroll(WEST, json!({})).await;
        assert_eq!(hubs.assigned().await, (WEST.to_owned(), Substatus::DeviceDataMigrated));
        let moved = hubs.west.hub.view(&pump());
        assert_eq!(tags(&hubs.west.hub, &pump()), json!({ "v": 1 }), "{steps:?}");
        assert!(Section::decode(&moved.twin.desired).unwrap().document.is_empty(), "{steps:?}");
        assert_eq!((moved.device.spec.edge, moved.device.spec.auth.primary_key.as_str()), (true, KEY));
    }
}

/// Both hubs get a write and a message around every request, and the connection breaks at every point. Both nodes then continue
/// at the same time, towards the same hub or back.
#[tokio::test]
async fn steady_writes_and_broken_connections_lose_nothing() {
    for (from, to, finally) in
        [(HERE, WEST, WEST), (HERE, WEST, HERE), (WEST, HERE, HERE), (WEST, HERE, WEST)]
    {
        for half_calls in 0.. {
            let hubs = about_to_move(from, to).await;
            let case = format!("from {from} to {to} and then {finally}, broken after {half_calls}");
            let acknowledged = Arc::new(Mutex::new((BTreeSet::new(), Vec::new())));
            let (both, noted) = ([hubs.here.hub.clone(), hubs.west.hub.clone()], acknowledged.clone());
            *hubs.link.on_half_call.lock() = Some(Box::new(move || {
                let (names, messages) = &mut *noted.lock();
                for hub in &both {
                    let name = format!("w{}", names.len());
                    if try_apply(hub, patch(pump(), &json!({ &name: 1 }), &json!({}))) {
                        names.insert(name.clone());
                    }
                    if try_apply(hub, message(pump(), &name, 1)) {
                        messages.push(name);
                    }
                }
            }));
            hubs.link.remaining.store(half_calls, Ordering::Relaxed);
            let is_finished = hubs.register().await.is_ok();
            assert!(hubs.enabled_in().len() <= 1, "{case}");

            hubs.link.remaining.store(i64::MAX, Ordering::Relaxed);
            hubs.enroll(finally, json!({})).await;
            let device = hubs.here.device("pump", KEY);
            let (one, other) = tokio::join!(
                hubs.register(),
                hubs.here.first.register(&device, RegistrationRequest::default())
            );
            assert!(
                [one, other].iter().all(|result| result.as_ref().err().is_none_or(DpsError::is_transient)),
                "{case}"
            );
            assert_eq!(hubs.assigned().await.0, finally, "{case}");
            assert_eq!((hubs.enabled_in(), tickets(&hubs)), (vec![finally], 0), "{case}");
            let hub = &hubs.world(finally).hub;
            let (names, messages) = &*acknowledged.lock();
            let kept = tags(hub, &pump());
            assert!(!names.is_empty() && names.iter().all(|name| kept[name] == 1), "{case}: {kept}");
            assert_eq!(&queued(hub), messages, "{case}");
            if is_finished {
                break;
            }
        }
    }
}

#[tokio::test]
async fn a_late_step_does_nothing() {
    let hubs = about_to_move(HERE, HERE).await;
    let (old, new) = (OwnRegistry(hubs.here.hub.node(1)), OwnRegistry(hubs.west.hub.node(1)));
    let step = |step, version, parcel| Step { version, parcel, ..Step::new(step, "t") };
    let take = async |hub: &OwnRegistry, step: Step| hub.step("pump", step).await.unwrap().unwrap();
    let old_ticket = take(&old, step(StepKind::Reserve, 0, None)).await.version;
    let new_ticket = take(&new, step(StepKind::Reserve, 0, None)).await.version;
    assert!(try_apply(&hubs.here.hub, message(pump(), "once", 1)));
    let parcel = take(&old, step(StepKind::Depart, old_ticket, None)).await.parcel;
    for _ in 0..2 {
        take(&new, step(StepKind::Arrive, new_ticket, parcel.clone())).await;
        take(&new, step(StepKind::Reserve, 0, None)).await;
        assert!(take(&new, step(StepKind::Cancel, 0, None)).await.version > 0, "the receipt stays");
    }
    assert_eq!(queued(&hubs.west.hub), ["once"]);

    // Only the departure that has arrived can be deleted.
    for departure in [None, Some("other".to_owned())] {
        take(&old, Step { departure, ..step(StepKind::Release, 0, None) }).await;
        assert_eq!(take(&old, step(StepKind::Depart, old_ticket, None)).await.parcel, parcel);
    }
    let departure = take(&new, step(StepKind::Inspect, 0, None)).await.departure;
    take(&old, Step { departure, ..step(StepKind::Release, 0, None) }).await;
    create(&hubs.here.hub, pump(), DeviceSpec::default(), &json!({}));
    take(&old, step(StepKind::Reserve, 0, None)).await;
    assert_eq!(take(&old, step(StepKind::Depart, old_ticket, None)).await.parcel, None);
    assert!(hubs.here.identity("pump").is_some());
}

#[tokio::test]
async fn a_device_between_hubs_is_never_forgotten() {
    let hubs = between_hubs().await;
    hubs.here.ok("DELETE /registrations/pump", &Value::Null).await;
    assert_eq!((hubs.tag(WEST), tickets(&hubs)), (json!(1), 0));

    let hubs = between_hubs().await;
    for partition in 0..4 {
        hubs.here.first.clean_up(PartitionId(partition)).await.unwrap();
    }
    assert_eq!((hubs.tag(WEST), tickets(&hubs)), (json!(1), 0));

    let hubs = between_hubs().await;
    hubs.here.hub.put("linked-hubs", "{}");
    hubs.enroll(HERE, json!({})).await;
    assert_eq!((hubs.register().await.unwrap().status, hubs.tag(HERE)), (Status::Disabled, json!(1)));
}

/// The connection breaks at every point, and the device is disabled as soon as the new hub has it.
#[tokio::test]
async fn unlinking_the_new_hub_does_not_undo_a_revocation_there() {
    let mut returns = 0;
    for half_calls in 0.. {
        let hubs = about_to_move(HERE, WEST).await;
        hubs.link.remaining.store(half_calls, Ordering::Relaxed);
        if hubs.register().await.is_ok() {
            break;
        }
        if hubs.enabled_in() == [WEST] {
            hubs.west.disable_identity("pump");
        }
        let before = hubs.enabled_in();
        hubs.here.hub.put("linked-hubs", "{}");
        hubs.here.first.finish_handover("pump").await.unwrap();
        assert_eq!(hubs.enabled_in(), before, "broken after {half_calls}");
        returns += usize::from(hubs.here.identity("pump").is_some() && hubs.west.identity("pump").is_some());
    }
    assert!(returns > 0);
}

#[tokio::test]
async fn a_node_that_has_missed_an_unlinking_brings_the_device_back() {
    let mut hubs = between_hubs().await;
    hubs.here.fall_behind();
    let links = hubs.here.first.allocator.linked.lock().clone();
    *hubs.here.second.allocator.linked.lock() = links;
    hubs.here.hub.put("linked-hubs", "{}");
    hubs.here.second.clean_up(hubs.here.hub.partition_of("pump")).await.unwrap();
    assert_eq!((hubs.enabled_in().len(), hubs.tag(HERE)), (0, json!(1)));
}

/// The code with which a hub refuses to delete the device.
fn refusal_of_deletion(hub: &MemoryHub) -> Option<ErrorCode> {
    let op = Op::DeleteDevice(DeleteDevice { key: pump(), condition: Condition::any() });
    let request = fleetline_devices::Request::Change(fleetline_devices::DeviceCommand::new(op));
    let answer = hub.answer(hub.partition_of("pump"), request).unwrap();
    ErrorCode::from_number(answer.error.or(answer.reply.and_then(|reply| reply.error))?.code)
}

/// Deleting an enrollment never revokes an identity, so the device still arrives.
#[tokio::test]
async fn both_hubs_refuse_to_delete_a_moving_device_until_it_has_arrived() {
    for (from, to) in [(HERE, WEST), (WEST, HERE)] {
        let hubs = between(from, to).await;
        hubs.here.ok("DELETE /enrollments/pump", &Value::Null).await;
        let refusals = || [from, to].map(|host| refusal_of_deletion(&hubs.world(host).hub));
        assert_eq!(refusals(), [Some(ErrorCode::DeviceLocked); 2], "from {from}");
        hubs.here.first.clean_up(hubs.here.hub.partition_of("pump")).await.unwrap();
        assert_eq!(hubs.tag(to), 1);
        assert_eq!(refusals(), [Some(ErrorCode::DeviceNotFound), None], "from {from}");
    }
}

#[tokio::test]
async fn an_unused_ticket_expires_and_a_parcel_does_not() {
    let hubs = between_hubs().await;
    hubs.link.remaining.store(0, Ordering::Relaxed);
    for (hours, in_new_hub) in [(23, ErrorCode::DeviceLocked), (2, ErrorCode::DeviceNotFound)] {
        for world in [&hubs.here, &hubs.west] {
            world.hub.advance(hours * 3_600_000);
            world.first.clean_up(world.hub.partition_of("pump")).await.unwrap();
        }
        assert_eq!(refusal_of_deletion(&hubs.here.hub), Some(ErrorCode::DeviceLocked));
        assert_eq!(refusal_of_deletion(&hubs.west.hub), Some(in_new_hub));
    }
    hubs.link.remaining.store(i64::MAX, Ordering::Relaxed);
    assert_eq!((hubs.assigned().await.0.as_str(), hubs.tag(WEST), tickets(&hubs)), (WEST, json!(1), 0));
}

/// The old hub is unlinked while it has the parcel. Neither a registration nor the cleanup gives the move up.
async fn with_old_hub_unlinked() -> TwoHubs {
    let hubs = between(WEST, HERE).await;
    hubs.here.hub.put("linked-hubs", "{}");
    hubs.here.first.clean_up(hubs.here.hub.partition_of("pump")).await.unwrap();
    let outdated = hubs.here.call("DELETE /registrations/pump", "if-match: \"old\"\r\n", &Value::Null).await;
    assert_eq!(outdated.status, 412);
    assert!(failure(&hubs).await.contains("link it again"));
    assert!(hubs.enabled_in().is_empty());
    hubs
}

#[tokio::test]
async fn a_move_waits_until_its_old_hub_is_linked_again() {
    let TwoHubs { here, west, .. } = with_old_hub_unlinked().await;
    let hubs = TwoHubs::linking(here, west);
    assert_eq!((hubs.assigned().await.0.as_str(), hubs.tag(HERE), tickets(&hubs)), (HERE, json!(1), 0));
}

#[tokio::test]
async fn an_operator_can_give_a_move_up_and_return_the_device_in_its_old_hub() {
    let hubs = with_old_hub_unlinked().await;
    hubs.here.ok("DELETE /registrations/pump", &Value::Null).await;
    assert_eq!((hubs.assigned().await.0.as_str(), hubs.tag(HERE)), (HERE, json!(0)));
    for status in [200, 400] {
        let reply =
            hubs.west.call("POST /hub/provisioning/moves/pump", "", &json!({ "step": "return" })).await;
        assert_eq!(reply.status, status, "{}", reply.body);
        assert_eq!((hubs.enabled_in(), hubs.tag(WEST), tickets(&hubs)), (vec![HERE], json!(1), 0));
    }
}

#[tokio::test]
async fn a_device_whose_move_a_restore_has_forgotten_gets_no_second_identity() {
    let hubs = about_to_move(WEST, HERE).await;
    hubs.set_tag(WEST, 1);
    let backup = back_up(&hubs.here.hub);
    let old = OwnRegistry(hubs.west.hub.node(1));
    let version = old.step("pump", Step::new(StepKind::Reserve, "t")).await.unwrap().unwrap().version;
    old.step("pump", Step { version, ..Step::new(StepKind::Depart, "t") }).await.unwrap();
    let hubs = restore_here(hubs, &backup);
    let error = hubs.register().await.unwrap_err();
    assert!(error.is_transient() && error.message.contains("`return`"), "{error}");
    hubs.west.ok("POST /hub/provisioning/moves/pump", &json!({ "step": "return" })).await;
    assert_eq!(hubs.register().await.unwrap().status, Status::Disabled);
    assert_eq!((hubs.here.identity("pump").is_none(), hubs.tag(WEST)), (true, json!(1)));
}

/// Packs the device in this hub, for a move that no record names.
async fn pack(world: &World) {
    let route = "POST /hub/provisioning/moves/pump";
    let version = world.ok(route, &json!({ "step": "reserve", "ticket": "t" })).await["version"].take();
    world.ok(route, &json!({ "step": "depart", "ticket": "t", "version": version })).await;
}

#[tokio::test]
async fn a_registration_whose_identity_is_refused_leaves_no_record() {
    let world = World::new();
    world.ok("PUT /enrollments/pump", &with_keys(KEY)).await;
    create(&world.hub, pump(), DeviceSpec::default(), &json!({}));
    pack(&world).await;
    let error = world.register(&world.device("pump", KEY)).await.unwrap_err();
    assert!(error.message.contains("is moving"), "{error}");
    assert_eq!(world.call("GET /registrations/pump", "", &Value::Null).await.status, 404);
}

#[tokio::test]
async fn enabling_a_returned_device_lets_its_modules_in_again() {
    let world = World::new();
    create(&world.hub, pump(), DeviceSpec { edge: true, ..DeviceSpec::default() }, &json!({}));
    create(&world.hub, DeviceKey::module("pump", "filter"), DeviceSpec::default(), &json!({}));
    pack(&world).await;
    world.ok("POST /hub/provisioning/moves/pump", &json!({ "step": "return" })).await;
    let spec = world.hub.view(&pump()).device.spec;
    assert!(spec.disabled);
    create(&world.hub, pump(), DeviceSpec { disabled: false, ..spec }, &json!({}));
    for module in ["", "$edgeAgent", "$edgeHub", "filter"] {
        assert!(!world.hub.view(&DeviceKey::module("pump", module)).device.spec.disabled, "{module}");
    }
}

/// A move through the service API is interrupted at every point before the device has left.
#[tokio::test]
async fn a_move_becomes_a_handover_when_the_linked_hub_gets_the_steps() {
    for (from, to) in [(HERE, WEST), (WEST, HERE)] {
        for half_calls in 0.. {
            let hubs = TwoHubs::new(Steps::None);
            hubs.enroll(from, json!({})).await;
            hubs.assigned().await;
            hubs.enroll(to, json!({})).await;
            hubs.link.remaining.store(half_calls, Ordering::Relaxed);
            drop(hubs.register().await);
            if hubs.enabled_in() != [from] {
                break;
            }
            hubs.link.remaining.store(i64::MAX, Ordering::Relaxed);
            *hubs.link.steps.lock() = Steps::All;
            assert!(try_apply(&hubs.world(from).hub, message(pump(), "kept", 1)));
            hubs.assigned().await;
            assert_eq!(hubs.enabled_in(), [to], "from {from}, broken after {half_calls}");
            assert_eq!(queued(&hubs.world(to).hub), ["kept"], "from {from}, broken after {half_calls}");
        }
    }
}

#[tokio::test]
async fn a_device_with_too_much_data_stays() {
    let hubs = about_to_move(HERE, WEST).await;
    let module = DeviceKey::module("pump", "filter");
    create(&hubs.here.hub, module.clone(), DeviceSpec::default(), &json!({}));
    for key in [pump(), module] {
        (0..40).for_each(|_| assert!(try_apply(&hubs.here.hub, message(key.clone(), "large", 60_000))));
    }
    let state = hubs.register().await.unwrap().registration_state;
    assert!(state.status == Status::Failed && state.error_message.unwrap().contains("queued messages"));
    assert_eq!((hubs.enabled_in(), queued(&hubs.here.hub).len(), tickets(&hubs)), (vec![HERE], 40, 0));
}

#[tokio::test]
async fn a_copy_with_its_own_data_stops_the_move_and_changes_neither_hub() {
    for steps in [Steps::None, Steps::All] {
        for (has_module, reason) in [(false, "both hubs"), (true, "the module deleted")] {
            let hubs = TwoHubs::new(steps);
            hubs.enroll(HERE, json!({})).await;
            hubs.assigned().await;
            let (here, west) = (&hubs.here.hub, &hubs.west.hub);
            create(west, pump(), DeviceSpec::default(), &json!({ "deleted": 1 }));
            if has_module {
                create(west, DeviceKey::module("pump", "deleted"), DeviceSpec::default(), &json!({}));
            } else {
                hubs.set_tag(WEST, 2);
            }
            let before = [here.view(&pump()), west.view(&pump())];
            hubs.enroll(WEST, json!({})).await;
            assert!(failure(&hubs).await.contains(reason), "{steps:?}");
            assert_eq!(([here.view(&pump()), west.view(&pump())], tickets(&hubs)), (before, 0), "{steps:?}");
            delete(west);
            assert_eq!(hubs.assigned().await.0, WEST, "{steps:?}");
            assert_eq!(tags(west, &pump()), json!({ "v": 0 }), "{steps:?}");
        }
    }
}

#[tokio::test]
async fn a_device_returns_if_its_copy_changes_during_the_move() {
    let hubs = between_hubs().await;
    create(&hubs.west.hub, pump(), DeviceSpec::default(), &json!({}));
    hubs.set_tag(WEST, 2);
    assert!(failure(&hubs).await.contains("both hubs"));
    assert_eq!((hubs.tag(HERE), hubs.tag(WEST), tickets(&hubs)), (json!(1), json!(2), 0));
}

/// The connection breaks at every point after the arrival.
#[tokio::test]
async fn a_device_that_is_deleted_after_its_arrival_does_not_arrive_again() {
    let mut cases = 0;
    for half_calls in 0.. {
        let hubs = about_to_move(HERE, WEST).await;
        hubs.link.remaining.store(half_calls, Ordering::Relaxed);
        if hubs.register().await.is_ok() {
            break;
        }
        if hubs.enabled_in() == [WEST] {
            cases += 1;
            delete(&hubs.west.hub);
            hubs.link.remaining.store(i64::MAX, Ordering::Relaxed);
            hubs.here.first.finish_handover("pump").await.unwrap();
            assert_eq!((hubs.enabled_in().len(), tickets(&hubs)), (0, 0), "broken after {half_calls}");
        }
    }
    assert!(cases > 0);
}

/// The backup is made before the move, or after its tickets are reserved. The device then lives in both hubs.
#[tokio::test]
async fn a_restored_hub_and_the_new_hub_both_keep_their_later_writes() {
    for half_calls in [0, 6] {
        let hubs = about_to_move(HERE, WEST).await;
        hubs.link.remaining.store(half_calls, Ordering::Relaxed);
        hubs.register().await.unwrap_err();
        let backup = back_up(&hubs.here.hub);
        hubs.link.remaining.store(i64::MAX, Ordering::Relaxed);
        assert_eq!(hubs.assigned().await.0, WEST);
        hubs.set_tag(WEST, 1);
        let hubs = restore_here(hubs, &backup);
        hubs.set_tag(HERE, 2);
        assert!(failure(&hubs).await.contains("out of date"), "broken after {half_calls}");
        assert_eq!((hubs.tag(WEST), hubs.tag(HERE), tickets(&hubs)), (json!(1), json!(2), 0));
        delete(&hubs.west.hub);
        assert_eq!((hubs.assigned().await.0.as_str(), hubs.tag(WEST)), (WEST, json!(2)));
    }
}

#[tokio::test]
async fn a_device_between_hubs_in_a_backup_does_not_regain_access() {
    for is_deleted in [false, true] {
        let hubs = between_hubs().await;
        let backup = back_up(&hubs.here.hub);
        assert_eq!(hubs.assigned().await.0, WEST);
        if is_deleted {
            delete(&hubs.west.hub);
        }
        let hubs = restore_here(hubs, &backup);
        hubs.here.first.finish_handover("pump").await.unwrap();
        assert_eq!(hubs.west.hub.view(&pump()).device.spec.disabled, is_deleted);
        assert_eq!((hubs.tag(WEST), tickets(&hubs)), (json!(1), 0));
    }
}

#[tokio::test]
async fn a_copy_in_a_restored_hub_is_not_taken_for_the_moved_device() {
    let hubs = between_hubs().await;
    let west = &hubs.west.hub;
    // The backup has a copy of the device, and is older than the ticket.
    create(west, pump(), DeviceSpec::default(), &json!({ "v": 0 }));
    let (name, _) = west.devices(west.partition_of("pump")).documents("dps/m/", "", 1).unwrap().remove(0);
    let forget = PutDocument { name, delete: true, condition: Condition::any(), ..PutDocument::default() };
    assert!(try_apply(west, Op::PutDocument(forget)));
    assert_eq!(hubs.assigned().await.0, WEST);
    assert_eq!((hubs.tag(WEST), tickets(&hubs)), (json!(1), 0));
}

#[tokio::test]
async fn a_device_does_not_leave_for_a_hub_that_is_down() {
    let hubs = about_to_move(HERE, WEST).await;
    // The third call reserves the ticket.
    hubs.link.remaining.store(6, Ordering::Relaxed);
    hubs.register().await.unwrap_err();
    hubs.here.first.clean_up(hubs.here.hub.partition_of("pump")).await.unwrap();
    assert_eq!((hubs.enabled_in(), tickets(&hubs)), (vec![HERE], 2));
}

fn forbid_sending(world: &World) {
    world.hub.set(|settings| {
        let policy = settings.policies.get_mut("iothubowner").unwrap();
        policy.actions = vec!["!cloudToDeviceMessages/send/action".to_owned()];
    });
}

#[tokio::test]
async fn a_device_does_not_leave_with_messages_that_could_not_return() {
    for messages in [0, 1] {
        let hubs = about_to_move(HERE, HERE).await;
        (0..messages).for_each(|_| assert!(try_apply(&hubs.here.hub, message(pump(), "m", 1))));
        forbid_sending(&hubs.here);
        let route = "POST /hub/provisioning/moves/pump";
        let version =
            hubs.here.ok(route, &json!({ "step": "reserve", "ticket": "t" })).await["version"].take();
        let reply =
            hubs.here.ok(route, &json!({ "step": "depart", "ticket": "t", "version": version })).await;
        let stays = messages > 0;
        assert_eq!((reply["refusal"].is_string(), reply["parcel"].is_null()), (stays, stays));
        assert_eq!(hubs.here.identity("pump").is_some(), stays);
    }
}

#[tokio::test]
async fn a_policy_that_cannot_send_moves_only_devices_without_messages() {
    for (messages, status) in [(0, 200), (1, 403)] {
        let hubs = about_to_move(HERE, HERE).await;
        (0..messages).for_each(|_| assert!(try_apply(&hubs.here.hub, message(pump(), "m", 1))));
        forbid_sending(&hubs.west);
        let (route, reserve) =
            ("POST /hub/provisioning/moves/pump", json!({ "step": "reserve", "ticket": "t" }));
        let version = hubs.here.ok(route, &reserve).await["version"].take();
        let depart = json!({ "step": "depart", "ticket": "t", "version": version });
        let parcel = hubs.here.ok(route, &depart).await["parcel"].take();
        let version = hubs.west.ok(route, &reserve).await["version"].take();
        let arrive = json!({ "step": "arrive", "ticket": "t", "version": version, "parcel": parcel });
        assert_eq!(hubs.west.call(route, "", &arrive).await.status, status);
        assert_eq!(hubs.west.identity("pump").is_some(), status == 200);
    }
}

#[tokio::test]
async fn the_route_refuses_bad_steps_and_weak_policies() {
    let world = World::new();
    let route = "POST /hub/provisioning/moves/pump";
    let reserve = json!({ "step": "reserve", "ticket": "t" });
    let version = world.ok(route, &reserve).await["version"].take();
    let arrive = |parcel: &[u8]| json!({ "step": "arrive", "ticket": "t", "version": version, "parcel": BASE64.encode(parcel) });
    for body in [arrive(b""), arrive(b"\xff"), json!({ "step": "reserve", "ticket": "a/b" }), json!({})] {
        assert_eq!(world.call(route, "", &body).await.status, 400, "{body}");
    }
    assert!(world.identity("pump").is_none());
    for policy in ["service", "registryReadWrite"] {
        let Reply { status, body, .. } = world.send(&world.policy_token(policy), route, "", &reserve).await;
        assert!(status == 401 && is_unauthorized(&body.to_string()), "{policy}: {status} {body}");
    }
}
