//! Device requests on a node that is cut off from the other replicas of its partition.

use std::collections::BTreeSet;

use fleetline_cluster::ControlCommand;
use fleetline_devices::{
    Ask, Bulk, BulkItem, CommandRow, Commit, Connect, DeviceCommand, DeviceKey, Op, OpenSession, SendCommand,
};
use fleetline_env::real::RealClock;
use fleetline_hub::devices::hub::MethodCall;
use fleetline_hub::devices::trouble::TroubleQuery;
use fleetline_hub::session::{self, OpenError};
use fleetline_raft_driver::PeerService;
use fleetline_raft_transport::memory::{MemNetwork, MemOptions};
use fleetline_runs::Turn;
use fleetline_types::{FEATURE_LEVEL, TimestampMs};
use tokio::time::{sleep, timeout};

use super::test_hub::{login, put_device};
use super::*;
use crate::replicas::test_kit::{PARTITION, driver_of, three_voters};

const HANG_TIMEOUT: Duration = Duration::from_secs(60);

async fn devices_on(hosting: &Arc<LocalReplicas>) -> Arc<NodeDevices> {
    let driver = driver_of(hosting);
    let control = Control::start(driver.clone(), hosting).await.unwrap().0;
    NodeDevices::new(DevicesParts {
        lease: crate::settings_lease::SettingsLease::new(driver.clone(), control.clone()),
        driver,
        control,
        hosting: hosting.clone(),
        clock: Arc::new(HubTime::new(Arc::new(RealClock::new()), TimestampMs(0))),
        connections: Connections::new(1),
        partitions: 2,
        config: NodeConfig::default(),
        host_names: Vec::new(),
        pool: MemoryPool::default(),
        audit: Audit::off(),
        address_rule: Arc::default(),
    })
}

/// Makes node 1 a hub, and creates a device.
async fn start_leader(hosting: &Arc<LocalReplicas>) -> (Arc<NodeDevices>, DeviceKey) {
    let devices = devices_on(hosting).await;
    let group = devices.driver.group(GroupId::CONTROL).unwrap();
    group.initialize(&BTreeSet::from([NodeId(1)])).await.unwrap();
    let bootstrap = ControlCommand::Bootstrap {
        cluster: "c".to_owned(),
        partitions: 2,
        replicas: 3,
        authority_pem: String::new(),
        authority_key_pem: String::new(),
    };
    devices.control.propose(&bootstrap).await.unwrap();
    devices.control.propose(&ControlCommand::RaiseFeatureLevel { to: FEATURE_LEVEL }).await.unwrap();
    let hosted = hosting.partition(PARTITION).unwrap();
    let key = DeviceKey::device("d");
    let created = hosted.change_devices(DeviceCommand::new(put_device(&key))).await.unwrap();
    assert_eq!(created.error, None);
    (devices, key)
}

async fn log_in(devices: &NodeDevices, key: &DeviceKey) -> Result<(), OpenError> {
    let Connect { open, proof } = login(key);
    let open = OpenSession { place: devices.place(), ..open };
    let opening = session::open(devices, PARTITION, open, proof);
    timeout(HANG_TIMEOUT, opening).await.expect("the login gets a response").map(drop)
}

#[tokio::test(start_paused = true)]
async fn a_leader_without_a_majority_tells_a_login_to_try_again() {
    let network = MemNetwork::new(MemOptions::default());
    let (nodes, _groups) = three_voters(&network).await;
    let (leader, key) = start_leader(&nodes[0]).await;
    assert_eq!(log_in(&leader, &key).await, Ok(()));
    network.isolate(NodeId(1));
    assert_eq!(log_in(&leader, &key).await, Err(OpenError::Unavailable));
}

#[tokio::test(start_paused = true)]
async fn the_leader_refuses_a_long_lifetime_and_sets_the_default_for_all_senders() {
    let network = MemNetwork::new(MemOptions::default());
    let (nodes, _groups) = three_voters(&network).await;
    let (leader, key) = start_leader(&nodes[0]).await;
    let expiring = |expires_ms| {
        Op::SendCommand(SendCommand {
            key: key.clone(),
            command: CommandRow { expires_ms, ..CommandRow::default() },
        })
    };
    let in_days = |days: u64| leader.now_ms() + days * 86_400_000;
    let refusal = leader.change(PARTITION, expiring(in_days(31))).await.unwrap_err();
    assert!(format!("{refusal:?}").contains("at most 2592000 seconds"), "{refusal:?}");
    let hours_of = |row: &CommandRow| (row.expires_ms - leader.now_ms()).div_ceil(3_600_000);
    let stored = leader.change(PARTITION, expiring(in_days(30))).await.unwrap().command.unwrap();
    assert_eq!(hours_of(&stored), 720);
    let send = expiring(0);

    let items = vec![BulkItem { op: Some(send) }];
    let mut of_function =
        Request::Commit(Commit { changes: Bulk { ops: items.clone() }, ..Commit::default() });
    cloud_to_device::set_lifetimes(&*leader, &mut of_function);
    let Request::Commit(of_function) = of_function else { panic!() };
    let of_run =
        RunCommit { turns: vec![Turn { changes: items, ..Turn::default() }], ..RunCommit::default() };
    for items in
        [&of_function.changes.ops, &cloud_to_device::with_lifetimes(&*leader, &of_run).turns[0].changes]
    {
        let Some(Op::SendCommand(send)) = &items[0].op else { panic!() };
        assert_eq!(hours_of(&send.command), 1);
    }
}

#[tokio::test(start_paused = true)]
async fn a_follower_reads_newer_fences_from_its_own_replica() {
    let network = MemNetwork::new(MemOptions::default());
    let (nodes, _groups) = three_voters(&network).await;
    let (leader, key) = start_leader(&nodes[0]).await;
    let follower = devices_on(&nodes[1]).await;
    log_in(&leader, &key).await.unwrap();
    // Each further login fences the previous session.
    let mut numbers: Vec<u32> = Vec::new();
    for _ in 0..3 {
        log_in(&leader, &key).await.unwrap();
        numbers.push(leader.hosted(PARTITION).unwrap().device_head().fence);
    }
    sleep(Duration::from_secs(5)).await;
    network.isolate(NodeId(2));

    let after = |number: u32| Request::Fences(Ask { after: u64::from(number), limit: 10, ..Ask::default() });
    let answer = follower.ask(PARTITION, after(numbers[0])).await.unwrap();
    let listed: Vec<u32> = answer.fences.iter().map(|fence| fence.number).collect();
    assert_eq!(listed, [numbers[1], numbers[2]]);
    let newest = follower.ask(PARTITION, after(numbers[2])).await;
    assert!(newest.is_err(), "only the leader knows that there is no newer fence");
}

#[tokio::test(start_paused = true)]
async fn the_leader_counts_each_takeover_once() {
    let network = MemNetwork::new(MemOptions::default());
    let (nodes, _groups) = three_voters(&network).await;
    let (leader, key) = start_leader(&nodes[0]).await;
    for _ in 0..3 {
        log_in(&leader, &key).await.unwrap();
    }
    let hosted = leader.hosted(PARTITION).unwrap();
    tokio::join!(leader.drain_outbox(&hosted), leader.drain_outbox(&hosted));
    let found =
        leader.connections.disconnects().select(&TroubleQuery { limit: 9, ..TroubleQuery::default() });
    assert_eq!(
        Vec::from_iter(found.iter().map(|entry| (entry.count, entry.cause.as_str()))),
        [(2, "takenOver")]
    );
}

/// Otherwise all devices of a crashed node would be listed as in trouble.
#[tokio::test(start_paused = true)]
async fn a_device_that_leaves_an_unreachable_or_restarted_node_is_no_takeover() {
    let network = MemNetwork::new(MemOptions::default());
    let (nodes, _groups) = three_voters(&network).await;
    let (leader, key) = start_leader(&nodes[0]).await;
    // The fourth member isn't running.
    for id in 1..=4 {
        let add = ControlCommand::AddNode {
            disk_id: format!("disk-{id}"),
            client_address: format!("c{id}"),
            peer_address: format!("n{id}"),
            zone: String::new(),
            feature_level: FEATURE_LEVEL,
        };
        leader.control.propose_and_refresh(&add).await.unwrap();
    }
    assert!(!leader.driver.transport().is_up(NodeId(4)));
    leader.incarnations.lock().extend([(NodeId(2), 1), (NodeId(4), 1)]);
    // The process 1 is running on each node.
    for (node, incarnation) in [(4, 1), (2, 0), (1, 0), (2, 1), (1, 1), (2, 1)] {
        let Connect { mut open, proof } = login(&key);
        (open.place.node, open.place.incarnation) = (node, incarnation);
        session::open(&*leader, PARTITION, open, proof).await.unwrap();
    }
    leader.drain_outbox(&leader.hosted(PARTITION).unwrap()).await;
    let found =
        leader.connections.disconnects().select(&TroubleQuery { limit: 9, ..TroubleQuery::default() });
    assert_eq!(
        Vec::from_iter(found.iter().map(|entry| entry.count)),
        [2],
        "only running processes were taken over"
    );
}

/// Answers only calls to the gateway.
struct GatewayCalls(Arc<NodeDevices>);

#[async_trait]
impl PeerService for GatewayCalls {
    async fn on_call(&self, _: NodeId, _: GroupId, _: u32, body: Bytes) -> Result<Bytes, String> {
        Ok(self.0.at_gateway(GatewayCall::decode(body).unwrap()).await.encode_to_vec().into())
    }

    fn is_long(&self, operation: u32, body: &Bytes) -> bool {
        crate::wiring::peer_calls::is_long(operation, body)
    }
}

/// Sixteen of these calls would fill a TCP connection's limit of unanswered requests. The device never answers.
#[tokio::test(start_paused = true)]
async fn direct_methods_leave_room_for_heartbeats() {
    let network = MemNetwork::new(MemOptions::default());
    let (nodes, _groups) = three_voters(&network).await;
    let gateway = devices_on(&nodes[0]).await;
    gateway.driver.set_service(Arc::new(GatewayCalls(gateway.clone())));
    let peers = [devices_on(&nodes[1]).await, devices_on(&nodes[2]).await];
    let device = gateway.connections.register(DeviceKey::device("d"));
    device.link.opened(1);
    let method = MethodCall {
        place: ConnectionPlace { connection: device.link.id, ..gateway.place() },
        epoch: 1,
        payload: Bytes::from(vec![0; 4 << 20]),
        timeout_ms: 1000,
        ..MethodCall::default()
    };
    let call = GatewayCall { method: Some(method), ..GatewayCall::default() };
    let burst = |from: usize| {
        futures::future::join_all((0..16).map(|_| peers[from].call_gateway(NodeId(1), call.clone())))
    };
    // Each peer has its own limit, and answered calls no longer count.
    let (first, other) = tokio::join!(burst(0), burst(1));
    for answers in [first, other, burst(0).await] {
        let outcomes: Vec<u32> =
            answers.into_iter().map(|answer| answer.unwrap().method.unwrap().outcome).collect();
        let count = |wanted: u32| outcomes.iter().filter(|outcome| **outcome == wanted).count();
        assert_eq!((count(MethodAnswer::TIMED_OUT), count(MethodAnswer::BUSY)), (8, 8));
    }
}

#[tokio::test]
async fn a_rate_limit_applies_before_its_request_returns() {
    let network = MemNetwork::new(MemOptions::default());
    let (nodes, _groups) = three_voters(&network).await;
    let (devices, _) = start_leader(&nodes[0]).await;
    for (value, is_on) in [(r#"{"device":{"messages":1}}"#, true), ("{}", false)] {
        let version = devices.control.view().hub_version("limits");
        devices.put_setting("limits", value.into(), version).await.unwrap();
        assert_eq!(devices.connections.limiter().is_on(), is_on);
    }
}
