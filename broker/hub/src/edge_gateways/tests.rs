//! Logins and revocations of gateways on the in-memory hub, whose changes complete no revocation by themselves.

use std::sync::atomic::Ordering;

use fleetline_batch::{BatchBuilder, Compression, Producer, RecordRef};
use fleetline_devices::{AuthRow, Condition, DeleteDevice, DeviceSpec, OpenSession, PutDevice};
use fleetline_iothub::sas::{SasKey, generate_token};
use fleetline_types::TimestampMs;

use super::*;
use crate::memory::{Fate, MemoryHub, MemoryNode, MemoryOptions};
use crate::session::{self, OpenError};

const KEY: &str = "AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=";
const OTHER_KEY: &str = "BBECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=";

struct World {
    hub: Arc<MemoryHub>,
    node: Arc<MemoryNode>,
    /// A child of the gateway `g` in another partition.
    child: DeviceKey,
}

fn gateway() -> DeviceKey {
    DeviceKey::device("g")
}

fn keys(key: &str) -> AuthRow {
    AuthRow { primary_key: key.to_owned(), secondary_key: key.to_owned(), ..AuthRow::default() }
}

impl World {
    fn new() -> World {
        let hub = MemoryHub::new(MemoryOptions { partitions: 4, ..MemoryOptions::default() });
        let mut names = (0..100).map(|number| format!("child{number}"));
        let child =
            DeviceKey::device(names.find(|id| hub.partition_of(id) != hub.partition_of("g")).unwrap());
        let world = World { node: hub.node(1), hub, child };
        world.put(&gateway(), |spec| spec.edge = true);
        world.put(&DeviceKey::module("g", EDGE_HUB), |spec| spec.auth = keys(KEY));
        let scope = world.hub.view(&gateway()).device.scope();
        world.put(&world.child, |spec| spec.parent_scopes = vec![scope]);
        world.put(&world.in_scope()[1], |_| {});
        world.put(&world.in_scope()[2], |_| {});
        world
    }

    /// The child, its module, and a module of the gateway.
    fn in_scope(&self) -> [DeviceKey; 3] {
        [self.child.clone(), DeviceKey::module(&self.child.device, "m"), DeviceKey::module("g", "m")]
    }

    fn put(&self, key: &DeviceKey, change: impl FnOnce(&mut DeviceSpec)) {
        let new = DeviceSpec { auth: keys(OTHER_KEY), ..DeviceSpec::default() };
        let mut spec = self.hub.find(key).map_or(new, |view| view.device.spec);
        change(&mut spec);
        let put =
            PutDevice { key: key.clone(), spec, condition: Condition::upsert(), ..PutDevice::default() };
        self.hub.apply_to(key, Op::PutDevice(put));
    }

    async fn open_with(&self, key: &DeviceKey, shown: Shown) -> Result<(), OpenError> {
        let open = OpenSession { key: key.clone(), place: self.node.place(), ..OpenSession::default() };
        let (partition, proof) = (self.hub.partition_of(&key.device), Proof { shown: Some(shown) });
        session::open(&*self.node, partition, open, proof).await.map(drop)
    }

    /// Logs in for `key` with a token that `signing_key` has signed for the gateway.
    async fn open(&self, key: &DeviceKey, signing_key: &str) -> Result<(), OpenError> {
        let token = generate_token(
            "h/devices/g/modules/$edgeHub",
            &SasKey::from_base64(signing_key).unwrap(),
            9,
            None,
        );
        self.open_with(
            key,
            Shown::Gateway(GatewayProof { device: "g".to_owned(), token, scope: String::new() }),
        )
        .await
    }

    async fn open_all(&self) {
        for key in self.in_scope() {
            assert_eq!(self.open(&key, KEY).await, Ok(()), "{key:?}");
        }
    }

    async fn is_refused(&self, key: &DeviceKey, signing_key: &str) -> bool {
        matches!(self.open(key, signing_key).await, Err(OpenError::Refused(ErrorCode::IotHubUnauthorized, _)))
    }

    fn connected(&self) -> [bool; 3] {
        self.in_scope().map(|key| {
            self.hub.find(&key).and_then(|view| view.session).is_some_and(|session| session.connected)
        })
    }

    fn has_revocation(&self) -> bool {
        self.hub.devices(self.hub.partition_of("g")).document(&Revocation::name("g")).unwrap().is_some()
    }

    /// A batch with a record of the child, from a node that knows all fences so far.
    fn batch(&self) -> Bytes {
        let mut builder = BatchBuilder::new(1 << 10);
        builder.set_fence(
            self.hub.devices(self.hub.partition_of(&self.child.device)).head().unwrap().fence.max(1),
        );
        let device = self.child.device.as_bytes();
        let record = RecordRef {
            device,
            time: TimestampMs(1),
            endpoints: 1,
            system: &[],
            properties: &[],
            body: b"late",
        };
        builder.push(&record).unwrap();
        builder.finish(Producer::default(), Compression::None).unwrap()
    }
}

#[tokio::test(start_paused = true)]
async fn a_gateway_acts_only_in_its_scope() {
    let world = World::new();
    world.open_all().await;
    assert!(world.is_refused(&world.child, OTHER_KEY).await);
    let stranger = DeviceKey::device("stranger");
    assert!(world.is_refused(&stranger, KEY).await);
    // The scope of an earlier gateway with the same ID.
    world.put(&stranger, |spec| spec.parent_scopes = vec!["ms-azure-iot-edge://g-1".to_owned()]);
    assert!(world.is_refused(&stranger, KEY).await);
    assert_eq!(world.connected(), [true; 3]);
}

#[tokio::test(start_paused = true)]
async fn a_child_that_leaves_the_scope_loses_only_the_sessions_of_the_gateway() {
    let world = World::new();
    world.open_all().await;
    world.put(&world.child, |spec| spec.auth = keys(KEY));
    assert_eq!(world.connected(), [true; 3]);
    assert_eq!(world.open_with(&world.child, Shown::Policy(true)).await, Ok(()));
    world.put(&world.child, |spec| spec.parent_scopes.clear());
    assert_eq!(world.connected(), [true, false, true]);
    assert!(world.is_refused(&world.child, KEY).await);
}

#[tokio::test(start_paused = true)]
async fn each_revocation_fences_the_sessions_although_their_node_is_not_told() {
    let revocations: [fn(&World); 5] = [
        |world| world.put(&gateway(), |spec| spec.disabled = true),
        |world| world.put(&gateway(), |spec| spec.edge = false),
        |world| world.put(&gateway(), |spec| spec.device_scope = "ms-azure-iot-edge://g-2".to_owned()),
        |world| world.put(&DeviceKey::module("g", EDGE_HUB), |spec| spec.auth = keys(OTHER_KEY)),
        |world| {
            let delete = DeleteDevice { key: gateway(), condition: Condition::any() };
            world.hub.apply_to(&gateway(), Op::DeleteDevice(delete));
        },
    ];
    for (case, revoke) in revocations.into_iter().enumerate() {
        let world = World::new();
        world.open_all().await;
        complete_revocation(&*world.node, "g").await.unwrap();
        assert_eq!(world.connected(), [true; 3], "case {case}");
        world.hub.silent.store(true, Ordering::SeqCst);
        let batch = world.batch();
        revoke(&world);
        complete_revocation(&*world.node, "g").await.unwrap();
        assert_eq!((world.connected(), world.has_revocation()), ([false; 3], false), "case {case}");
        let stored = world.hub.store(world.hub.partition_of(&world.child.device), batch);
        assert!(matches!(stored, Err(HubError::Fenced { .. })), "case {case}: {stored:?}");
        assert!(world.is_refused(&world.child, KEY).await, "case {case}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_leader_completes_an_interrupted_revocation() {
    let world = World::new();
    world.open_all().await;
    let partition = world.hub.partition_of(&world.child.device);
    world.hub.lead(world.hub.partition_of("g"), Some(1));
    world.hub.lead(partition, None);
    world.put(&DeviceKey::module("g", EDGE_HUB), |spec| spec.auth = keys(OTHER_KEY));
    assert!(complete_revocation(&*world.node, "g").await.is_err());
    assert_eq!((world.connected(), world.has_revocation()), ([true, true, false], true));
    world.hub.lead(partition, Some(1));
    // A session with the new key stays.
    assert_eq!(world.open(&world.child, OTHER_KEY).await, Ok(()));
    // The clock is paused, so this runs exactly one round.
    drop(tokio::time::timeout(POLL_INTERVAL * 3 / 2, follow(world.node.clone())).await);
    assert_eq!((world.connected(), world.has_revocation()), ([true, false, false], false));
}

#[tokio::test(start_paused = true)]
async fn a_login_that_a_revocation_overtakes_opens_no_session() {
    let world = World::new();
    // The token's check and the two reads of the grant pass, and the request that opens the session waits.
    for _ in 0..3 {
        world.hub.questions.next(Fate::done());
    }
    let release = world.hub.questions.hold(Fate::done());
    let revoke = async {
        while world.hub.questions.is_scripted() {
            tokio::task::yield_now().await;
        }
        world.put(&gateway(), |spec| spec.disabled = true);
        complete_revocation(&*world.node, "g").await.unwrap();
        release.send(()).unwrap();
    };
    let (is_refused, ()) = tokio::join!(world.is_refused(&world.child, KEY), revoke);
    assert!(is_refused);
    assert_eq!(world.hub.view(&world.child).session.map(|session| session.connected), Some(false));
}
