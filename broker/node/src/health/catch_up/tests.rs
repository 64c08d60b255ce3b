//! Three nodes on a network in memory. The tests change memberships by hand, one step at a time.

use async_trait::async_trait;
use bytes::Bytes;
use fleetline_batch::{BatchBuilder, Compression, Producer, RecordRef};
use fleetline_cluster::ControlCommand;
use fleetline_log::memory::MemLog;
use fleetline_raft_driver::PeerService;
use fleetline_raft_group::Group;
use fleetline_raft_transport::memory::{MemNetwork, MemOptions};
use fleetline_types::{ProducerId, TimestampMs};
use tokio::time::sleep;

use super::*;
use crate::health::readiness::has_working_group;
use crate::membership::peer_contact;
use crate::replicas::test_kit::{driver_of, start};

const STEP: Duration = Duration::from_millis(50);

struct Greetings(Arc<Driver>);

#[async_trait]
impl PeerService for Greetings {
    async fn on_call(&self, from: NodeId, _: GroupId, _: u32, _: Bytes) -> Result<Bytes, String> {
        peer_contact::answer(&self.0, from).await
    }
}

struct TestNode {
    driver: Arc<Driver>,
    control: Control,
    hosting: Arc<LocalReplicas>,
    log: Arc<MemLog>,
}

struct TestCluster {
    network: MemNetwork,
    nodes: Vec<TestNode>,
}

fn ids(nodes: &[u64]) -> BTreeSet<NodeId> {
    nodes.iter().copied().map(NodeId).collect()
}

impl TestCluster {
    /// All three nodes vote in the control group. Node 1 has partition 0, and node 2 has partition 1.
    async fn start() -> TestCluster {
        let network = MemNetwork::new(MemOptions::default());
        let mut nodes = Vec::new();
        for id in 1..=3 {
            let (hosting, log) = start(&network, id).await;
            let driver = driver_of(&hosting);
            driver.set_service(Arc::new(Greetings(driver.clone())));
            let control = Control::start(driver.clone(), &hosting).await.unwrap().0;
            nodes.push(TestNode { driver, control, hosting, log });
        }
        let cluster = TestCluster { network, nodes };
        let control = cluster.nodes[0].driver.group(GroupId::CONTROL).unwrap();
        control.initialize(&ids(&[1])).await.unwrap();
        let bootstrap = ControlCommand::Bootstrap {
            cluster: "c".to_owned(),
            partitions: 2,
            replicas: 3,
            authority_pem: String::new(),
            authority_key_pem: String::new(),
        };
        cluster.nodes[0].control.propose(&bootstrap).await.unwrap();
        for id in 1..=3 {
            cluster.register(id, &format!("n{id}")).await;
        }
        promote(&control, &[2, 3], &[1, 2, 3]).await;
        cluster.place(0, &[1]).await;
        cluster.place(1, &[2]).await;
        cluster
    }

    /// Applies a command on all nodes, and starts their replicas.
    async fn change(&self, command: ControlCommand) {
        self.nodes[0].control.propose(&command).await.unwrap();
        let state = self.nodes[0].control.view();
        for node in &self.nodes {
            node.hosting.follow(&state, &mut BTreeSet::new()).await.unwrap();
        }
    }

    async fn register(&self, id: u64, host: &str) {
        self.change(ControlCommand::AddNode {
            disk_id: format!("disk-{id}"),
            client_address: format!("{host}:1"),
            peer_address: format!("n{id}"),
            zone: String::new(),
            feature_level: 2,
        })
        .await;
    }

    /// Places a partition, and returns its group on the first of the nodes, which leads it.
    async fn place(&self, partition: u32, nodes: &[u64]) -> Group {
        let partition = PartitionId(partition);
        let replicas = nodes.iter().copied().map(NodeId).collect();
        let expected_epoch =
            self.nodes[0].control.view().placements.get(&partition).map_or(0, |now| now.epoch);
        self.change(ControlCommand::SetPlacement { partition, replicas, expected_epoch }).await;
        let group = self.nodes[nodes[0] as usize - 1].hosting.partition(partition).unwrap().group().clone();
        while group.read_barrier().await.is_err() {
            sleep(STEP).await;
        }
        if expected_epoch == 0 {
            self.change(ControlCommand::PlacementReached { partition, epoch: 1 }).await;
        }
        group
    }

    /// One attempt of node 3, as after a start.
    async fn attempt(&self) -> Result<(), String> {
        self.catch_up(&NodeConfig::default()).attempt().await
    }

    fn catch_up(&self, config: &NodeConfig) -> CatchUp {
        let node = &self.nodes[2];
        CatchUp::new(
            node.driver.clone(),
            node.control.clone(),
            node.hosting.clone(),
            config,
            Box::new(|_| false),
        )
    }

    async fn until_ready(&self) {
        while self.attempt().await.is_err() {
            sleep(STEP).await;
        }
    }

    async fn append_record(&self) {
        let mut builder = BatchBuilder::default();
        let record = RecordRef {
            device: b"d",
            time: TimestampMs(1),
            endpoints: 0,
            system: &[],
            properties: &[],
            body: b"21.5",
        };
        builder.push(&record).unwrap();
        let producer = Producer { id: ProducerId(7), epoch: 1, first_sequence: 0 };
        let batch = builder.finish(producer, Compression::None).unwrap();
        self.nodes[0].hosting.partition(PartitionId(0)).unwrap().append(batch).await.unwrap();
    }
}

async fn promote(group: &Group, learners: &[u64], voters: &[u64]) {
    for learner in learners {
        group.add_learner(NodeId(*learner)).await.unwrap();
    }
    group.change_voters(&ids(voters)).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_replica_with_records_must_vote() {
    let cluster = TestCluster::start().await;
    let group = cluster.place(0, &[1, 2, 3]).await;
    assert_eq!(cluster.attempt().await, Err(NotReady::Membership.describe("partition 0")));
    group.add_learner(NodeId(3)).await.unwrap();
    assert_eq!(cluster.attempt().await, Ok(()), "a new cluster doesn't wait for the promotion");

    cluster.append_record().await;
    assert_eq!(cluster.attempt().await, Err(NotReady::Vote.describe("partition 0")));
    promote(&group, &[2], &[1, 2, 3]).await;
    assert_eq!(cluster.attempt().await, Ok(()));
    cluster.nodes[2].log.set_amnesia(group.id());
    assert_eq!(cluster.attempt().await, Err(NotReady::Vote.describe("partition 0")));
}

#[tokio::test(start_paused = true)]
async fn a_voter_that_is_behind_is_not_ready() {
    let cluster = TestCluster::start().await;
    let group = cluster.place(0, &[1, 2, 3]).await;
    promote(&group, &[2, 3], &[1, 2, 3]).await;
    cluster.until_ready().await;
    cluster.nodes[2].driver.group(group.id()).unwrap().stop().await;
    cluster.append_record().await;
    assert_eq!(cluster.attempt().await, Err(NotReady::Entries.describe("partition 0")));
}

#[tokio::test(start_paused = true)]
async fn a_live_peer_must_be_reached_and_a_dead_peer_is_not_waited_for() {
    let cluster = TestCluster::start().await;
    cluster.place(0, &[1, 2, 3]).await.add_learner(NodeId(3)).await.unwrap();
    cluster.append_record().await;
    cluster.network.cut_both(NodeId(2), NodeId(3));
    assert_eq!(cluster.attempt().await.unwrap_err(), "node 2 is running, but can't be reached at n2");
    // Node 3 can't be promoted without node 2.
    cluster.network.kill(NodeId(2));
    cluster.network.heal_all();
    cluster.until_ready().await;
}

#[tokio::test(start_paused = true)]
async fn a_cut_link_delays_readiness_for_a_limited_time() {
    let cluster = TestCluster::start().await;
    cluster.network.cut_both(NodeId(2), NodeId(3));
    let mut catch_up = cluster.catch_up(&NodeConfig::default());
    assert!(catch_up.attempt().await.unwrap_err().contains("node 2 is running"));
    sleep(LINK_WAIT).await;
    assert_eq!(catch_up.attempt().await, Ok(()));
}

#[tokio::test(start_paused = true)]
async fn one_partition_without_a_leader_leaves_the_node_ready() {
    let cluster = TestCluster::start().await;
    promote(&cluster.place(1, &[2, 3]).await, &[3], &[2, 3]).await;
    cluster.until_ready().await;
    cluster.network.kill(NodeId(2));
    sleep(Duration::from_secs(5)).await;
    assert!(has_working_group(&cluster.nodes[2].driver));
    assert_eq!(cluster.attempt().await, Ok(()));

    cluster.network.kill(NodeId(1));
    sleep(Duration::from_secs(5)).await;
    assert!(!has_working_group(&cluster.nodes[2].driver));
    assert_eq!(cluster.attempt().await, Err(NotReady::Leader.describe("the control group")));
}

#[tokio::test(start_paused = true)]
async fn a_node_with_seeds_waits_to_replace_its_predecessor() {
    let cluster = TestCluster::start().await;
    cluster.register(3, "n2").await;
    let state = cluster.nodes[0].control.view();
    let found = [1, 2, 3].map(|id| predecessors(&state, NodeId(id), |_| false));
    assert_eq!(found, [vec![], vec![], vec![NodeId(2)]]);
    assert_eq!(
        predecessors(&state, NodeId(3), |node| node == NodeId(2)),
        [],
        "the two have swapped addresses"
    );
    assert_eq!(cluster.attempt().await, Ok(()), "without seeds an operator replaces it");

    let config = NodeConfig { seeds: "n1".to_owned(), cluster_key: "key".into(), ..NodeConfig::default() };
    let mut catch_up = cluster.catch_up(&config);
    assert!(catch_up.attempt().await.unwrap_err().contains("has not replaced node 2"));
    catch_up.replacement_wait = STEP;
    sleep(STEP).await;
    assert_eq!(catch_up.attempt().await, Ok(()));
}
