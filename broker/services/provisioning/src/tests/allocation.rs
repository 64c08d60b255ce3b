//! Linked hubs and moves. The linked hub is another in-memory hub; the interoperability tests call a real hub and a real webhook.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicI64, Ordering};

use async_trait::async_trait;
use fleetline_devices::{DeleteDevice, PatchTwin};
use fleetline_dps::DpsCode;
use fleetline_dps::enrollment::{Enrollment, InitialTwin};
use fleetline_dps::registration::{Status, Substatus};
use fleetline_hub::memory::Fate;
use fleetline_hub::outbound::PAUSED_SETTING;
use fleetline_iothub::model::ExportImportDevice;
use fleetline_settings::definitions::linked_hubs::LINKED_HUBS;

use super::*;
use crate::allocation::policy::{by_weight, candidates};
use crate::allocation::registry::{OwnRegistry, Registry, Twin};
use crate::allocation::steps::{Step, StepKind, StepReply};
use crate::documents::{RECORDS, Record};

pub(super) const HERE: &str = "hub.example";
pub(super) const WEST: &str = "west.example";

/// The steps of a move that a linked hub takes.
#[derive(Clone, Copy, Debug)]
pub(super) enum Steps {
    /// As Azure IoT Hub.
    None,
    /// The device moves through the service API, but its deletion depends on its twin.
    OnlyDelete,
    All,
}

/// A hub whose connection breaks after a number of half-calls: before a request arrives, or before its response does.
pub(super) struct Unreliable {
    registry: OwnRegistry,
    pub(super) steps: parking_lot::Mutex<Steps>,
    pub(super) remaining: AtomicI64,
    pub(super) on_half_call: parking_lot::Mutex<Option<Box<dyn Fn() + Send>>>,
    /// A hub in which the device's tag becomes 7 during the next change of an identity.
    pub(super) concurrent_write: parking_lot::Mutex<Option<OwnRegistry>>,
}

impl Unreliable {
    async fn call<T>(&self, request: impl Future<Output = Result<T, DpsError>>) -> Result<T, DpsError> {
        let pass = || {
            self.on_half_call.lock().iter().for_each(|interfere| interfere());
            match self.remaining.fetch_sub(1, Ordering::Relaxed) {
                1.. => Ok(()),
                _ => Err(DpsError::new(DpsCode::UNAVAILABLE, "the connection has broken")),
            }
        };
        // A concurrent registration gets its turn.
        tokio::task::yield_now().await;
        pass()?;
        let result = request.await;
        pass().and(result)
    }
}

#[async_trait]
impl Registry for Unreliable {
    async fn identity(&self, device_id: &str) -> Result<Option<ExportImportDevice>, DpsError> {
        self.call(self.registry.identity(device_id)).await
    }

    async fn twin(&self, device_id: &str) -> Result<Twin, DpsError> {
        self.call(self.registry.twin(device_id)).await
    }

    async fn modules(&self, device_id: &str) -> Result<Vec<String>, DpsError> {
        self.call(self.registry.modules(device_id)).await
    }

    async fn has_own_data(&self, device_id: &str) -> Result<bool, DpsError> {
        self.call(self.registry.has_own_data(device_id)).await
    }

    async fn apply(&self, change: ExportImportDevice) -> Result<(), DpsError> {
        let other_hub = self.concurrent_write.lock().take();
        if let Some(other_hub) = other_hub {
            let twin: InitialTwin = serde_json::from_value(json!({ "tags": { "v": 7 } })).unwrap();
            other_hub.replace_twin(&change.id, &twin, None).await.unwrap();
        }
        self.call(self.registry.apply(change)).await
    }

    async fn replace_twin(
        &self,
        device_id: &str,
        twin: &InitialTwin,
        etag: Option<&str>,
    ) -> Result<(), DpsError> {
        self.call(self.registry.replace_twin(device_id, twin, etag)).await
    }

    async fn step(&self, device_id: &str, step: Step) -> Result<Option<StepReply>, DpsError> {
        let steps = *self.steps.lock();
        match (steps, step.step) {
            (Steps::All, _) | (Steps::OnlyDelete, StepKind::Delete) => {
                self.call(self.registry.step(device_id, step)).await
            }
            _ => self.call(async { Ok(None) }).await,
        }
    }
}

pub(super) struct TwoHubs {
    pub(super) here: World,
    pub(super) west: World,
    pub(super) link: Arc<Unreliable>,
}

impl TwoHubs {
    pub(super) fn new(steps: Steps) -> TwoHubs {
        let hubs = TwoHubs::linking(World::new(), World::new());
        *hubs.link.steps.lock() = steps;
        hubs
    }

    pub(super) fn linking(here: World, west: World) -> TwoHubs {
        here.hub.put("linked-hubs", json!({ "hubs": { "west": { "host": WEST } } }).to_string());
        let link = Arc::new(Unreliable {
            registry: OwnRegistry(west.hub.node(1)),
            steps: parking_lot::Mutex::new(Steps::All),
            remaining: i64::MAX.into(),
            on_half_call: parking_lot::Mutex::new(None),
            concurrent_write: parking_lot::Mutex::new(None),
        });
        let setting = here.hub.settings().get(&LINKED_HUBS).hubs["west"].clone();
        for node in [&here.first, &here.second] {
            node.allocator.linked.lock().push((setting.clone(), link.clone()));
        }
        TwoHubs { here, west, link }
    }

    pub(super) fn world(&self, host: &str) -> &World {
        if host == HERE { &self.here } else { &self.west }
    }

    pub(super) async fn enroll(&self, host: &str, more: Value) {
        let fields =
            json!({ "allocationPolicy": "static", "iotHubs": [host], "initialTwin": { "tags": { "v": 0 } } });
        self.here.ok("PUT /enrollments/pump", &with(with(with_keys(KEY), &fields), &more)).await;
    }

    pub(super) async fn register(&self) -> Result<Operation, DpsError> {
        self.here.register(&self.here.device("pump", KEY)).await
    }

    /// The hub and the substatus of a registration that must succeed.
    pub(super) async fn assigned(&self) -> (String, Substatus) {
        let state = self.register().await.unwrap().registration_state;
        (state.assigned_hub.unwrap(), state.substatus.unwrap())
    }

    pub(super) fn set_tag(&self, host: &str, value: i64) {
        let key = DeviceKey::device("pump");
        let tags = json!({ "v": value }).to_string().into();
        let patch = PatchTwin { key: key.clone(), tags, condition: Condition::any(), ..PatchTwin::default() };
        self.world(host).hub.apply_to(&key, Op::PatchTwin(patch));
    }

    pub(super) fn tag(&self, host: &str) -> Value {
        serde_json::from_slice::<Value>(&self.world(host).identity("pump").unwrap().twin.tags).unwrap()["v"]
            .take()
    }

    /// The hubs that let the device in.
    pub(super) fn enabled_in(&self) -> Vec<&'static str> {
        let is_enabled =
            |host: &&str| self.world(host).identity("pump").is_some_and(|view| !view.device.spec.disabled);
        [HERE, WEST].into_iter().filter(is_enabled).collect()
    }
}

fn policy(updates: bool, migrates: bool) -> Value {
    json!({ "reprovisionPolicy": { "updateHubAssignment": updates, "migrateDeviceData": migrates } })
}

#[tokio::test]
async fn the_reprovision_policy_decides_what_moves() {
    let hubs = TwoHubs::new(Steps::None);
    hubs.enroll(WEST, json!({})).await;
    let first = hubs.register().await.unwrap();
    assert_eq!(hubs.west.identity("pump").unwrap().device.spec.auth.primary_key, KEY);
    assert_eq!((hubs.enabled_in(), hubs.tag(WEST)), (vec![WEST], json!(0)));
    assert_eq!(hubs.register().await.unwrap(), first, "an unchanged registration writes nothing");

    hubs.set_tag(WEST, 1);
    hubs.enroll(HERE, policy(false, false)).await;
    assert_eq!(hubs.assigned().await, (WEST.to_owned(), Substatus::InitialAssignment));
    hubs.enroll(HERE, policy(true, true)).await;
    assert_eq!(hubs.assigned().await, (HERE.to_owned(), Substatus::DeviceDataMigrated));
    assert_eq!((hubs.west.identity("pump").is_none(), hubs.tag(HERE)), (true, json!(1)));
    hubs.enroll(WEST, policy(true, false)).await;
    assert_eq!(hubs.assigned().await, (WEST.to_owned(), Substatus::DeviceDataReset));
    assert_eq!((hubs.here.identity("pump").is_none(), hubs.tag(WEST)), (true, json!(0)));

    hubs.set_tag(WEST, 2);
    hubs.enroll(WEST, with(with_keys(OTHER_KEY), &policy(true, false))).await;
    hubs.here.register(&hubs.here.device("pump", OTHER_KEY)).await.unwrap();
    assert_eq!(hubs.west.identity("pump").unwrap().device.spec.auth.primary_key, OTHER_KEY);
    assert_eq!(hubs.tag(WEST), 0);
}

/// The connection breaks at every point of a move, in both directions. Another node then continues, towards the same hub or back.
#[tokio::test]
async fn an_interrupted_move_loses_nothing_and_enables_at_most_one_identity() {
    for (from, to, finally) in
        [(HERE, WEST, WEST), (HERE, WEST, HERE), (WEST, HERE, HERE), (WEST, HERE, WEST)]
    {
        for half_calls in 0.. {
            let hubs = TwoHubs::new(Steps::None);
            hubs.enroll(from, json!({})).await;
            hubs.assigned().await;
            hubs.set_tag(from, 1);
            hubs.enroll(to, json!({})).await;
            hubs.link.remaining.store(half_calls, Ordering::Relaxed);
            let Err(error) = hubs.register().await else {
                assert!(half_calls >= 6, "the move has made only {half_calls} half-calls");
                break;
            };
            let case = format!("from {from} to {to} and then {finally}, broken after {half_calls}");
            assert!(error.is_transient() && hubs.enabled_in().len() <= 1, "{case}");
            let is_still_at_home = hubs.enabled_in() == [from];
            if is_still_at_home {
                hubs.set_tag(from, 2);
            }

            hubs.link.remaining.store(i64::MAX, Ordering::Relaxed);
            hubs.enroll(finally, json!({})).await;
            let device = hubs.here.device("pump", KEY);
            hubs.here.first.register(&device, RegistrationRequest::default()).await.unwrap();
            assert_eq!(hubs.enabled_in(), [finally], "{case}");
            assert_eq!(hubs.tag(finally), if is_still_at_home { 2 } else { 1 }, "{case}");
            assert!(hubs.here.identity("pump").is_none() || hubs.west.identity("pump").is_none(), "{case}");
        }
    }
}

#[tokio::test]
async fn a_twin_that_changes_while_it_is_copied_is_copied_again() {
    let hubs = TwoHubs::new(Steps::None);
    hubs.enroll(HERE, json!({})).await;
    hubs.assigned().await;
    hubs.enroll(WEST, json!({})).await;
    *hubs.link.concurrent_write.lock() = Some(OwnRegistry(hubs.here.hub.node(1)));
    assert!(hubs.register().await.unwrap_err().is_transient());
    assert_eq!(hubs.enabled_in(), [HERE]);
    assert_eq!(hubs.assigned().await.0, WEST);
    assert_eq!((hubs.enabled_in(), hubs.tag(WEST)), (vec![WEST], json!(7)));
}

#[tokio::test]
async fn a_disabled_device_cannot_escape_to_another_hub() {
    for (from, to) in [(HERE, WEST), (WEST, HERE), (WEST, WEST)] {
        let hubs = TwoHubs::new(Steps::None);
        hubs.enroll(from, json!({})).await;
        hubs.assigned().await;
        hubs.world(from).disable_identity("pump");
        hubs.enroll(to, json!({})).await;
        assert_eq!(hubs.register().await.unwrap().status, Status::Disabled);
        assert!(hubs.enabled_in().is_empty(), "from {from} to {to}");
    }
}

#[tokio::test]
async fn a_device_whose_registration_was_deleted_moves_with_its_data() {
    for steps in [Steps::None, Steps::All] {
        for (from, to, more) in [
            (WEST, HERE, policy(true, true)),
            (WEST, HERE, policy(false, false)),
            (HERE, WEST, policy(false, false)),
        ] {
            let hubs = TwoHubs::new(steps);
            hubs.enroll(from, json!({})).await;
            hubs.assigned().await;
            hubs.set_tag(from, 1);
            hubs.here.ok("DELETE /registrations/pump", &Value::Null).await;
            for request in ["GET /registrations/pump", "DELETE /registrations/pump"] {
                assert_eq!(hubs.here.call(request, "", &Value::Null).await.status, 404, "{request}");
            }
            assert_eq!(hubs.here.ok("GET /hub/provisioning/registrations", &Value::Null).await, json!([]));
            hubs.here.first.clean_up(hubs.here.hub.partition_of("pump")).await.unwrap();
            hubs.enroll(to, more).await;
            assert_eq!(hubs.assigned().await, (to.to_owned(), Substatus::DeviceDataMigrated));
            assert_eq!((hubs.enabled_in(), hubs.tag(to)), (vec![to], json!(1)), "{steps:?}, from {from}");
        }
    }
}

#[tokio::test]
async fn a_deleted_registration_is_forgotten_with_its_device() {
    let hubs = TwoHubs::new(Steps::None);
    hubs.enroll(WEST, json!({})).await;
    hubs.assigned().await;
    hubs.here.ok("DELETE /registrations/pump", &Value::Null).await;
    let (here, key) = (&hubs.here.hub, DeviceKey::device("pump"));
    let delete = DeleteDevice { key: key.clone(), condition: Condition::any() };
    hubs.west.hub.apply_to(&key, Op::DeleteDevice(delete));
    // The linked hub is down at first.
    for (remaining, records) in [(0, 1), (i64::MAX, 0)] {
        hubs.link.remaining.store(remaining, Ordering::Relaxed);
        hubs.here.first.clean_up(here.partition_of("pump")).await.unwrap();
        assert_eq!(
            here.devices(here.partition_of("pump")).documents("dps/r/", "", 9).unwrap().len(),
            records
        );
    }
}

#[tokio::test]
async fn a_device_leaves_a_dead_hub_once_that_hub_is_unlinked() {
    let hubs = TwoHubs::new(Steps::None);
    hubs.enroll(WEST, json!({})).await;
    hubs.assigned().await;
    hubs.link.remaining.store(0, Ordering::Relaxed);
    hubs.here.hub.put("linked-hubs", "{}");
    let failed = hubs.register().await.unwrap();
    assert_eq!((failed.status, failed.registration_state.error_code), (Status::Failed, Some(400_207)));
    hubs.enroll(HERE, json!({})).await;
    assert_eq!(hubs.assigned().await.0, HERE);
}

#[test]
fn weights_divide_the_devices_and_a_new_hub_moves_only_its_share() {
    let world = World::new();
    let allocate = |hubs: Value| {
        world.hub.put("linked-hubs", json!({ "ownWeight": 3, "hubs": hubs }).to_string());
        let settings = world.hub.settings();
        let all = candidates(&settings, &Enrollment::default());
        let host =
            |number| by_weight(&settings, &all, &format!("d{number}")).unwrap().host(&settings).to_owned();
        (0..4000).map(host).collect::<Vec<String>>()
    };
    let before = allocate(json!({ "a": { "host": "a" }, "z": { "host": "z", "weight": 0 } }));
    let after = allocate(json!({ "a": { "host": "a" }, "b": { "host": "b", "weight": 4 } }));
    assert!(before.iter().zip(&after).all(|(old, new)| old == new || new == "b"));
    let mut shares = BTreeMap::<&str, i32>::new();
    after.iter().for_each(|host| *shares.entry(host).or_default() += 1);
    for (host, expected) in [(HERE, 1500), ("a", 500), ("b", 2000)] {
        assert!((shares[host] - expected).abs() < 120, "{shares:?}");
    }
    assert!(!before.contains(&"z".to_owned()));
}

#[tokio::test]
async fn an_allocation_that_cannot_work_is_refused() {
    let hubs = TwoHubs::new(Steps::None);
    let webhook = |url: &str| json!({ "allocationPolicy": "custom", "customAllocationDefinition": { "webhookUrl": url } });
    for (fields, expected) in [
        (json!({ "iotHubs": ["east.example"] }), "linked-hubs"),
        (json!({ "allocationPolicy": "static" }), "exactly one hub"),
        (json!({ "allocationPolicy": "custom" }), "webhookUrl"),
        (webhook("ftp://hook.example"), "webhookUrl"),
        (webhook("https://user:password@hook.example"), "webhookUrl"),
    ] {
        let reply = hubs.here.call("PUT /enrollments/pump", "", &with(with_keys(KEY), &fields)).await;
        assert!(reply.status == 400 && reply.body.to_string().contains(expected), "{fields}: {}", reply.body);
    }
}

#[tokio::test]
async fn the_key_in_a_webhook_url_is_hidden_and_survives_an_update() {
    let world = World::new();
    let url = "https://hook.example/api/allocate?code=secret";
    let fields = json!({ "allocationPolicy": "custom", "customAllocationDefinition": { "webhookUrl": url } });
    world.ok("PUT /enrollments/pump", &with(with_keys(KEY), &fields)).await;
    let shown = world.ok("GET /enrollments/pump", &Value::Null).await;
    assert_eq!(shown["customAllocationDefinition"]["webhookUrl"], "https://hook.example/api/allocate?****");
    world.ok("PUT /enrollments/pump", &shown).await;
    let stored = world.first.enrollment(crate::enrollments::Kind::Individual, "pump").await.unwrap();
    assert_eq!(stored.custom_allocation_definition.unwrap().webhook_url, url);
    // The key must not be sent to another address.
    let mut redirected = shown;
    redirected["customAllocationDefinition"]["webhookUrl"] = json!("https://other.example/?****");
    assert_eq!(world.call("PUT /enrollments/pump", "", &redirected).await.status, 400);
}

#[tokio::test]
async fn an_unreachable_webhook_or_linked_hub_is_a_health_issue() {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    // It closes each connection at once.
    std::thread::spawn(move || listener.incoming().for_each(drop));
    let custom = json!({ "allocationPolicy": "custom", "customAllocationDefinition": { "webhookUrl": format!("http://{address}") } });
    for fields in [custom, json!({ "iotHubs": [WEST] })] {
        let world = World::new();
        let connection_string = format!("HostName={address};SharedAccessKeyName=p;SharedAccessKey={KEY}");
        let west = json!({ "host": WEST, "connectionString": connection_string });
        world.hub.put("linked-hubs", json!({ "hubs": { "west": west } }).to_string());
        world.ok("PUT /enrollments/pump", &with(with_keys(KEY), &fields)).await;
        drop(world.register(&world.device("pump", KEY)).await);
        let issues = [world.first.health_issues(), world.second.health_issues()].concat();
        assert!(matches!(&issues[..], [issue] if issue.id == "provisioning-failing"), "{fields}: {issues:?}");
    }
}

#[tokio::test]
async fn a_restored_hub_calls_neither_webhooks_nor_linked_hubs() {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    listener.set_nonblocking(true).unwrap();
    let address = listener.local_addr().unwrap();
    let world = World::new();
    let connection_string = format!("HostName={address};SharedAccessKeyName=p;SharedAccessKey={KEY}");
    let west = json!({ "host": WEST, "connectionString": connection_string });
    world.hub.put("linked-hubs", json!({ "hubs": { "west": west } }).to_string());
    world.hub.put(PAUSED_SETTING, "2026-01-01T00:00:00Z");
    let custom = json!({ "allocationPolicy": "custom", "customAllocationDefinition": { "webhookUrl": format!("http://{address}") } });
    for fields in [custom, json!({ "iotHubs": [WEST] })] {
        world.ok("PUT /enrollments/pump", &with(with_keys(KEY), &fields)).await;
        let error = world.register(&world.device("pump", KEY)).await.unwrap_err();
        assert!(error.is_transient() && error.message.contains("fleetline cluster resume"), "{error}");
    }
    assert!(world.first.health_issues().is_empty() && world.second.health_issues().is_empty());
    assert!(listener.accept().is_err());
    world.ok("PUT /enrollments/pump", &with(with_keys(KEY), &json!({ "iotHubs": [HERE] }))).await;
    assert_eq!(world.register(&world.device("pump", KEY)).await.unwrap().status, Status::Assigned);
}

/// The second node of this hub has missed the link.
fn hubs_with_a_node_behind() -> TwoHubs {
    let mut here = World::new();
    here.fall_behind();
    let hubs = TwoHubs::linking(here, World::new());
    *hubs.link.steps.lock() = Steps::None;
    hubs
}

#[tokio::test(start_paused = true)]
async fn a_node_that_has_missed_a_link_assigns_a_device_to_the_linked_hub() {
    let hubs = hubs_with_a_node_behind();
    hubs.enroll(WEST, json!({})).await;
    assert!(hubs.here.second.devices.settings().get(&LINKED_HUBS).hubs.is_empty());

    let device = hubs.here.device("pump", KEY);
    let operation = hubs.here.second.register(&device, RegistrationRequest::default()).await.unwrap();
    assert_eq!(operation.registration_state.assigned_hub.as_deref(), Some(WEST));
}

/// A move to the linked hub stops at every point, or ends. The device then returns through the node that is behind.
#[tokio::test(start_paused = true)]
async fn a_node_that_has_missed_a_link_gives_a_device_no_second_identity() {
    for half_calls in 0.. {
        let hubs = hubs_with_a_node_behind();
        let device = hubs.here.device("pump", KEY);
        let (current, behind) = (&hubs.here.first, &hubs.here.second);
        hubs.enroll(HERE, json!({})).await;
        current.register(&device, RegistrationRequest::default()).await.unwrap();
        hubs.set_tag(HERE, 5);
        hubs.enroll(WEST, json!({})).await;
        hubs.link.remaining.store(half_calls, Ordering::Relaxed);
        let has_moved = current.register(&device, RegistrationRequest::default()).await.is_ok();
        hubs.link.remaining.store(i64::MAX, Ordering::Relaxed);

        hubs.enroll(HERE, json!({})).await;
        if let Err(error) = behind.register(&device, RegistrationRequest::default()).await {
            assert!(error.is_transient(), "{error}");
            behind.register(&device, RegistrationRequest::default()).await.unwrap();
        }
        assert_eq!((hubs.enabled_in(), hubs.tag(HERE)), (vec![HERE], json!(5)), "after {half_calls}");
        if has_moved {
            break;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_that_has_missed_a_link_keeps_the_record_of_a_device_in_that_hub() {
    for deletion in ["DELETE /registrations/pump", "DELETE /enrollments/pump"] {
        let mut hubs = hubs_with_a_node_behind();
        hubs.enroll(WEST, json!({})).await;
        let device = hubs.here.device("pump", KEY);
        hubs.here.first.register(&device, RegistrationRequest::default()).await.unwrap();
        // The first node serves the service API.
        std::mem::swap(&mut hubs.here.first, &mut hubs.here.second);
        hubs.here.ok(deletion, &Value::Null).await;

        let partition = hubs.here.hub.partition_of("pump");
        hubs.here.first.clean_up(partition).await.unwrap();
        assert_eq!(
            hubs.here.hub.devices(partition).documents("dps/r/", "", 9).unwrap().len(),
            1,
            "{deletion}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_that_freezes_during_a_move_does_not_create_the_identity_again() {
    for half_calls in 0.. {
        let hubs = hubs_with_a_node_behind();
        let device = hubs.here.device("pump", KEY);
        let (current, behind) = (&hubs.here.first, &hubs.here.second);
        hubs.enroll(HERE, json!({})).await;
        current.register(&device, RegistrationRequest::default()).await.unwrap();
        hubs.set_tag(HERE, 5);
        // The node reads the enrollment and the record, and freezes before it reads the identity.
        let reads = &hubs.here.hub.questions;
        (0..2).for_each(|_| reads.next(Fate::done()));
        let thaw = reads.hold(Fate::done());
        let mut frozen = Box::pin(behind.register(&device, RegistrationRequest::default()));
        assert!(tokio::time::timeout(std::time::Duration::from_millis(1), &mut frozen).await.is_err());

        hubs.enroll(WEST, json!({})).await;
        hubs.link.remaining.store(half_calls, Ordering::Relaxed);
        let has_moved = current.register(&device, RegistrationRequest::default()).await.is_ok();
        hubs.link.remaining.store(i64::MAX, Ordering::Relaxed);
        thaw.send(()).unwrap();
        drop(frozen.await);

        current.register(&device, RegistrationRequest::default()).await.unwrap();
        assert_eq!((hubs.enabled_in(), hubs.tag(WEST)), (vec![WEST], json!(5)), "after {half_calls}");
        if has_moved {
            break;
        }
    }
}

/// The identity is in the record's partition, or in another one.
#[tokio::test(start_paused = true)]
async fn a_node_that_freezes_before_it_creates_an_identity_leaves_none_after_the_first_link() {
    for shares_partition in [true, false] {
        let mut here = World::new();
        here.fall_behind();
        let hubs = TwoHubs::linking(here, World::new());
        let hub = &hubs.here.hub;
        let fits = |id: &String| (hub.partition_of(id) == hub.partition_of("pump")) == shares_partition;
        let id = (0..100).map(|number| format!("pump{number}")).find(fits).unwrap();
        let device = hubs.here.device("pump", KEY);
        hubs.enroll(HERE, json!({ "deviceId": id })).await;
        let thaw = hub.asks.hold(Fate::done());
        let mut frozen = Box::pin(hubs.here.second.register(&device, RegistrationRequest::default()));
        assert!(tokio::time::timeout(std::time::Duration::from_millis(1), &mut frozen).await.is_err());

        hubs.enroll(WEST, json!({ "deviceId": id })).await;
        hubs.here.first.register(&device, RegistrationRequest::default()).await.unwrap();
        thaw.send(()).unwrap();
        assert!(frozen.await.unwrap_err().is_transient());
        assert!(hubs.here.identity(&id).is_none() && hubs.west.identity(&id).is_some(), "{id}");

        // Without links, the fence stops nothing.
        hub.put("linked-hubs", "{}");
        hubs.enroll(HERE, json!({ "deviceId": id })).await;
        assert_eq!(hubs.assigned().await.0, HERE);
    }
}

#[tokio::test(start_paused = true)]
async fn a_registration_whose_record_has_changed_survives_a_lost_answer() {
    let world = World::new();
    world.ok("PUT /enrollments/pump", &with_keys(KEY)).await;
    let device = world.device("pump", KEY);
    // The node reads the enrollment and the record, and waits before it reads the identity.
    let reads = &world.hub.questions;
    (0..2).for_each(|_| reads.next(Fate::done()));
    let thaw = reads.hold(Fate::done());
    let mut waiting = Box::pin(world.register(&device));
    assert!(tokio::time::timeout(std::time::Duration::from_millis(1), &mut waiting).await.is_err());

    let partition = world.hub.partition_of("pump");
    RECORDS.upsert(&*world.first.devices, partition, "pump", &Record::default()).await.unwrap();
    reads.next(Fate::done());
    reads.next(Fate::lost());
    thaw.send(()).unwrap();
    assert_eq!(waiting.await.unwrap().status, Status::Assigned);
    assert!(!reads.is_scripted());
}
