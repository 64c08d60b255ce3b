//! Members of a consumer group on a real node: marks, and permanent failures.

use std::time::Duration;

use fleetline_client::{
    Client, ClientError, ClientOptions, GroupError, GroupEvent, GroupMember, HubError, MemberOptions, Offset,
    PartitionId,
};
use fleetline_local_cluster::{ClusterOptions, LocalCluster};
use tokio::time::timeout;

/// A member that has read its first batch, and stores marks only when it leaves.
async fn reading(client: &Client) -> GroupMember {
    let mut options = MemberOptions::default();
    options.checkpoint_interval = Duration::from_secs(3600);
    options.group.session_timeout = Duration::from_secs(120);
    let mut member = GroupMember::join(client, "billing", options).await.unwrap();
    while !matches!(member.next().await.unwrap(), GroupEvent::Batch(_)) {}
    member
}

async fn failure(mut member: GroupMember) -> HubError {
    loop {
        match timeout(Duration::from_secs(600), member.next()).await.expect("the member says nothing") {
            Ok(_) => {}
            Err(GroupError::Client(ClientError::Hub(error))) => return error,
            Err(error) => panic!("{error}"),
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_stores_its_marks_and_reports_permanent_failures() {
    let cluster = LocalCluster::start(&ClusterOptions { nodes: 1, partitions: 1 }).unwrap();
    let folder = cluster.root().join("billing");
    cluster.fleetline(&["client", "create", "billing", "--folder", folder.to_str().unwrap()]).unwrap();
    cluster.fleetline(&["stream", "create", "jobs", "--partitions", "1"]).unwrap();
    cluster.fleetline(&["stream", "produce", "--count", "2"]).unwrap();
    cluster.fleetline(&["stream", "produce", "--stream", "jobs", "--count", "2"]).unwrap();
    let client = Client::connect(ClientOptions::from_context(&folder).unwrap()).await.unwrap();

    let member = reading(&client).await;
    member.mark(PartitionId(0), Offset(1)).unwrap();
    member.leave().await.unwrap();
    assert_eq!(client.admin().checkpoint(PartitionId(0), "billing").await.unwrap().next, Some(Offset(1)));

    let member = reading(&client.stream("jobs").await.unwrap()).await;
    cluster.fleetline(&["stream", "delete", "jobs", "--yes"]).unwrap();
    let deleted = failure(member).await;
    assert!(matches!(deleted, HubError::NotFound(_)), "{deleted}");

    let member = reading(&client).await;
    cluster.fleetline(&["client", "revoke", folder.join("client.pem").to_str().unwrap()]).unwrap();
    let revoked = failure(member).await;
    assert!(matches!(revoked, HubError::Forbidden(_)), "{revoked}");
}
