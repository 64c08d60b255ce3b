//! Joining and leaving, with two nodes on an in-memory network.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use fleetline_cluster::ControlCommand;
use fleetline_cluster::removal_check::Departure;
use fleetline_config::NodeConfig;
use fleetline_env::real::RealClock;
use fleetline_raft_driver::PeerService;
use fleetline_raft_group::Group;
use fleetline_raft_transport::memory::{MemNetwork, MemOptions};
use fleetline_types::{GroupId, NodeId, PartitionId};

use crate::control_group::Control;
use crate::membership::decommission::Decommissioner;
use crate::membership::join_tokens::JoinTokens;
use crate::membership::membership_check::MembershipCheck;
use crate::pki::certificates::Certificates;
use crate::replicas::test_kit::{driver_of, start};
use crate::storage::data_dir::Identity;

struct Node {
    control: Control,
    group: Group,
    membership: Arc<MembershipCheck>,
    decommissioner: Decommissioner,
    join_tokens: JoinTokens,
    _directory: tempfile::TempDir,
}

struct MembershipCalls(Arc<MembershipCheck>);

#[async_trait]
impl PeerService for MembershipCalls {
    async fn on_call(&self, from: NodeId, _: GroupId, _: u32, _: Bytes) -> Result<Bytes, String> {
        self.0.on_call(from).await
    }
}

async fn node(network: &MemNetwork, id: u64) -> Node {
    let hosting = start(network, id).await.0;
    let driver = driver_of(&hosting);
    let (control, group) = Control::start(driver.clone(), &hosting).await.unwrap();
    let directory = tempfile::tempdir().unwrap();
    let identity = Identity { format: 1, cluster: "c".to_owned(), node: id, partitions: 2, peers: [].into() };
    let certificates = Certificates::open(
        &NodeConfig::default(),
        directory.path().join("certs"),
        &identity,
        &["n".to_owned()],
    );
    let join_tokens = JoinTokens {
        control: control.clone(),
        certificates: certificates.unwrap(),
        clock: Arc::new(RealClock::new()),
        cluster: identity.cluster,
        partitions: 2,
        era: 0,
        hosts: Vec::new(),
    };
    let membership = Arc::new(MembershipCheck::new(driver.clone(), control.clone(), Arc::default()));
    driver.set_service(Arc::new(MembershipCalls(membership.clone())));
    let decommissioner = Decommissioner::new(driver, control.clone());
    Node { control, group, membership, decommissioner, join_tokens, _directory: directory }
}

fn add(disk: &str) -> ControlCommand {
    ControlCommand::AddNode {
        disk_id: disk.to_owned(),
        client_address: format!("{disk}:1"),
        peer_address: format!("{disk}:2"),
        zone: String::new(),
        feature_level: 1,
    }
}

fn bootstrap() -> ControlCommand {
    ControlCommand::Bootstrap {
        cluster: "c".to_owned(),
        partitions: 2,
        replicas: 1,
        authority_pem: String::new(),
        authority_key_pem: String::new(),
    }
}

/// Node 2 has no replica. That prevents the removal of node 3 only while the partition is placed on both nodes.
#[tokio::test(start_paused = true)]
async fn a_replica_that_moves_away_during_the_check_does_not_prevent_a_removal() {
    let network = MemNetwork::new(MemOptions::default());
    let one = node(&network, 1).await;
    let _two = node(&network, 2).await;
    one.group.initialize(&BTreeSet::from([NodeId(1)])).await.unwrap();
    for command in [bootstrap(), add("a"), add("b"), add("dead")] {
        one.control.propose(&command).await.unwrap();
    }
    let place = async |nodes: &[u64], epoch: u64| {
        let (partition, replicas) = (PartitionId(0), nodes.iter().copied().map(NodeId).collect());
        let placed = ControlCommand::SetPlacement { partition, replicas, expected_epoch: epoch - 1 };
        one.control.propose(&placed).await.unwrap();
        one.control.propose(&ControlCommand::PlacementReached { partition, epoch }).await.unwrap();
    };
    place(&[1, 2, 3], 1).await;
    let remove = Departure::Remove { node: NodeId(3), force: true };
    let refusal = one.decommissioner.depart(remove).await.unwrap_err().to_string();
    assert!(refusal.contains("2 can't vote"), "{refusal}");

    let (removed, ()) = tokio::join!(one.decommissioner.depart(remove), async {
        tokio::time::sleep(Duration::from_secs(1)).await;
        place(&[1], 2).await;
    });
    removed.unwrap();
}

/// No command treats a reachable node as lost. A node that is removed normally learns it from the others, and keeps running
/// until every group has removed it.
#[tokio::test]
async fn a_node_leaves_and_learns_it() {
    let network = MemNetwork::new(MemOptions::default());
    let one = node(&network, 1).await;
    let two = node(&network, 2).await;
    one.group.initialize(&BTreeSet::from([NodeId(1)])).await.unwrap();
    assert_eq!(two.membership.is_member().await, None, "there is no cluster yet");
    for command in [bootstrap(), add("a"), add("b")] {
        one.control.propose(&command).await.unwrap();
    }
    one.group.add_learner(NodeId(2)).await.unwrap();
    assert_eq!([one.membership.is_member().await, two.membership.is_member().await], [Some(true); 2]);

    let remove = |node, force| Departure::Remove { node: NodeId(node), force };
    let refused = [
        (remove(2, true), "node 2 answers"),
        (remove(1, false), "votes in the control group"),
        (Departure::Replace { old: NodeId(1), new: NodeId(2) }, "node 1 answers"),
    ];
    for (departure, text) in refused {
        let error = one.decommissioner.depart(departure).await.unwrap_err().to_string();
        assert!(error.contains(text), "{departure:?}: {error}");
    }

    // The same holds for a node that joins during the check. Probing a dead node takes seconds.
    one.control.propose(&add("dead")).await.unwrap();
    let replace = Departure::Replace { old: NodeId(2), new: NodeId(4) };
    let (replaced, joined) = tokio::join!(one.decommissioner.depart(replace), async {
        tokio::time::sleep(Duration::from_millis(500)).await;
        one.control.propose(&add("late")).await
    });
    assert!(replaced.is_err() && joined.is_ok(), "{replaced:?}");
    assert_eq!(two.membership.is_member().await, Some(true));

    one.decommissioner.depart(remove(2, false)).await.unwrap();
    assert_eq!(
        [one.membership.is_member().await, two.membership.is_member().await],
        [Some(true), Some(false)]
    );
    assert!(!two.membership.is_out_of_all().await, "the control group still fills it");
    one.group.remove_learners(&BTreeSet::from([NodeId(2)])).await.unwrap();
    assert!(two.membership.is_out_of_all().await && !one.membership.is_out_of_all().await);
}

/// Two nodes race for the last use of a token at different members, and one gets in. It may repeat its request until its
/// first start. The token expires within a day. A node that is refused for its address doesn't use the token up.
#[tokio::test]
async fn the_last_use_of_a_token() {
    let network = MemNetwork::new(MemOptions::default());
    let one = node(&network, 1).await;
    let two = node(&network, 2).await;
    one.group.initialize(&BTreeSet::from([NodeId(1)])).await.unwrap();
    let authority = fleetline_pki::Authority::create("c").unwrap();
    let bootstrap = ControlCommand::Bootstrap {
        cluster: "c".to_owned(),
        partitions: 2,
        replicas: 1,
        authority_pem: authority.certificate_pem().to_owned(),
        authority_key_pem: authority.key_pem(),
    };
    for command in [bootstrap, add("a"), add("b")] {
        one.control.propose(&command).await.unwrap();
    }
    one.group.add_learner(NodeId(2)).await.unwrap();
    let day = Duration::from_secs(24 * 3600);
    let refusal = one.join_tokens.create(day + Duration::from_secs(1), 1).await.unwrap_err().to_string();
    assert!(refusal.contains("at most one day") && one.control.view().tokens.is_empty(), "{refusal}");
    let token = one.join_tokens.create(day, 1).await.unwrap();
    let ends = one.control.view().tokens.values().next().unwrap().expires;
    assert!(ends <= one.join_tokens.clock.wall().plus_ms(24 * 3600 * 1000));
    drop(two.control.watch().wait_for(|state| !state.tokens.is_empty()).await);

    let csr_pem = fleetline_pki::CertificateRequest::generate().unwrap().csr_pem;
    let join = |disk: &str| fleetline_hub::stream::JoinRequest {
        secret: token.clone(),
        csr_pem: csr_pem.clone(),
        client_address: format!("{disk}:1"),
        peer_address: format!("{disk}:2"),
        zone: String::new(),
        disk_id: disk.to_owned(),
        feature_level: 1,
    };
    let copied = fleetline_hub::stream::JoinRequest { peer_address: "a:2".to_owned(), ..join("e") };
    let refusal = one.join_tokens.admit(copied).await.unwrap_err().to_string();
    assert!(refusal.contains("node 1 is running, and already has the address a:2"), "{refusal}");
    let (here, there) = tokio::join!(one.join_tokens.admit(join("c")), two.join_tokens.admit(join("d")));
    assert!(here.is_ok() != there.is_ok(), "{here:?} {there:?}");
    let (joined, disk) = here.map(|reply| (reply, "c")).or(there.map(|reply| (reply, "d"))).unwrap();
    assert_eq!(one.join_tokens.admit(join(disk)).await.unwrap().node, joined.node);
    assert!(
        one.join_tokens.admit(join("a")).await.unwrap_err().to_string().contains("already belongs to node 1")
    );
    assert_eq!(one.control.view().nodes.len(), 3);
}
