//! Resetting, deleting and expiring the consumer groups of the device stream and of a named stream.

use std::sync::Arc;
use std::time::Duration;

use fleetline_hub::cluster::Cluster;
use fleetline_hub::memory::MemoryHub;
use fleetline_hub::named_streams::Source;
use fleetline_hub::stream::{Hub, HubError, ReadFrom};
use fleetline_types::{MemberId, PartitionId};
use serde_json::json;

use super::{PARTITION, hub};
use crate::Service;
use crate::consumer_groups::{ChangeError, ConsumerGroups, GroupExpiry};

const SESSION: Duration = Duration::from_secs(1800);

fn groups_of(hub: &Arc<MemoryHub>, stream: Source) -> ConsumerGroups {
    let node = hub.node(1);
    ConsumerGroups::new(Cluster::hub(&*node), Cluster::devices(&*node), stream)
}

async fn names(groups: &ConsumerGroups) -> Vec<String> {
    groups.names().await.unwrap().into_iter().collect()
}

#[tokio::test(start_paused = true)]
async fn a_group_of_a_named_stream_is_reset_and_deleted_once_its_members_have_left() {
    let hub = hub();
    let stream = hub.create_stream("alarms", 3);
    let (named, devices) = (groups_of(&hub, Source::Named(stream.clone())), groups_of(&hub, Source::Devices));
    for groups in [&named, &devices] {
        groups.create("g", ReadFrom::Earliest).await.unwrap();
    }
    let member = hub.node(1).group_join(&stream.group_name("g"), None, "c", SESSION).await.unwrap().member;
    let request = br#"{"to":"latest","partition":2}"#;
    assert!(matches!(named.reset("g", request).await, Err(ChangeError::InUse(_))));
    assert!(matches!(named.delete("g").await, Err(ChangeError::InUse(_))));

    hub.node(1).group_leave(&stream.group_name("g"), member).await.unwrap();
    assert_eq!(named.reset("g", request).await, Ok(json!({ "partitions": [{ "partition": 2, "next": 0 }] })));
    let coordinator = stream.partition(0).unwrap();
    hub.node(1).claim(coordinator, "$start/g", MemberId(1234), 1).await.unwrap();
    named.delete("g").await.unwrap();
    assert!(hub.node(1).group_list(coordinator).await.unwrap().is_empty());
    assert!(names(&named).await.is_empty());
    assert_eq!(names(&devices).await, ["g"]);
}

#[tokio::test(start_paused = true)]
async fn a_group_is_deleted_although_another_partition_is_full() {
    let hub = hub();
    let node = hub.node(1);
    for number in 0..1000 {
        node.claim(PARTITION, &format!("pod-{number}"), MemberId(1), 1).await.unwrap();
    }
    node.claim(PartitionId(1), "late", MemberId(1), 1).await.unwrap();
    assert!(matches!(node.claim(PARTITION, "late", MemberId(1), 1).await, Err(HubError::Invalid(_))));
    let groups = groups_of(&hub, Source::Devices);
    groups.delete("late").await.unwrap();
    assert_eq!(names(&groups).await.len(), 1000);
}

#[tokio::test(start_paused = true)]
async fn a_name_with_a_dollar_sign_protects_only_the_groups_of_the_hub() {
    let hub = hub();
    let (node, groups) = (hub.node(1), groups_of(&hub, Source::Devices));
    let protected = ["$bridges", "$fn-app-f", "$route/archive/1", "$start/g", "$stream/0/4/g"];
    for name in protected.into_iter().chain(["$mine", "$routes"]) {
        node.claim(PARTITION, name, MemberId(1), 1).await.unwrap();
        assert_eq!(groups.delete(name).await.is_err(), protected.contains(&name), "{name}");
    }
    assert_eq!(node.group_list(PARTITION).await.unwrap(), protected);
}

#[tokio::test(start_paused = true)]
async fn only_groups_that_were_unused_for_the_whole_time_expire() {
    let hub = hub();
    let node = hub.node(1);
    let groups = groups_of(&hub, Source::Devices);
    for name in ["abandoned", "returns", "running"] {
        groups.create(name, ReadFrom::Earliest).await.unwrap();
    }
    node.claim(PARTITION, "$route/archive", MemberId(1), 1).await.unwrap();
    node.group_join("running", None, "c", SESSION).await.unwrap();
    let _services = [1, 2].map(|node| tokio::spawn(GroupExpiry::new(hub.node(node)).run()));
    let pass = |seconds| tokio::time::sleep(Duration::from_secs(seconds));
    pass(1000).await;
    assert_eq!(names(&groups).await.len(), 3, "expiry is off by default");

    hub.put("group-expiry", r#"{"idleSeconds":60}"#);
    pass(59).await;
    assert_eq!(names(&groups).await.len(), 3);
    let member = node.group_join("returns", None, "c", SESSION).await.unwrap().member;
    node.group_leave("returns", member).await.unwrap();
    // The next leader continues the idle periods.
    hub.lead(PARTITION, Some(2));
    pass(10).await;
    assert_eq!(names(&groups).await, ["returns", "running"]);
    pass(70).await;
    assert_eq!(names(&groups).await, ["running"]);
    assert!(node.group_list(PARTITION).await.unwrap().contains(&"$route/archive".to_owned()));
}
