//! The REST client of the client crate against real nodes.

use std::time::Duration;

use fleetline_client::ErrorKind;
use fleetline_client::rest::{Feedback, Message, RestClient, RestOptions};
use fleetline_local_cluster::{ClusterOptions, Device, LocalCluster};
use tokio::time::{sleep, timeout};

fn options(cluster: &LocalCluster) -> RestOptions {
    RestOptions::from_context(cluster.context(), "iothubowner").unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_call_that_its_caller_gave_up_moves_the_client_to_another_node() {
    let mut cluster = LocalCluster::start(&ClusterOptions { nodes: 3, partitions: 1 }).unwrap();
    cluster.wait_control_voters(3).unwrap();
    Device::create(&cluster, "fan").unwrap();
    let mut options = options(&cluster);
    options.addresses = [2, 0, 1].map(|place| cluster.node(place).addresses().https.to_string()).into();
    options.request_timeout = Duration::MAX;
    let hub = RestClient::new(options);
    hub.twin("fan").await.unwrap();
    cluster.node(2).pause_and_wait().unwrap();
    // This is shorter than the head start of a connection attempt.
    let impatient = Duration::from_millis(900);
    let reads = async { while !matches!(timeout(impatient, hub.twin("fan")).await, Ok(Ok(_))) {} };
    timeout(Duration::from_secs(120), reads).await.expect("every call goes to the frozen node");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_service_sees_a_full_queue_and_reads_the_feedback_of_its_purge() {
    let cluster = LocalCluster::start(&ClusterOptions { nodes: 1, partitions: 1 }).unwrap();
    Device::create(&cluster, "bell").unwrap();
    let mut options = options(&cluster);
    options.retry_time = Duration::MAX;
    let hub = RestClient::new(options);
    let mut watched = Message::new("ring");
    watched.feedback = Some(Feedback::Full);
    let id = hub.send_message("bell", &watched).await.unwrap();
    for _ in 1..50 {
        hub.send_message("bell", &Message::new("ring")).await.unwrap();
    }
    assert_eq!(hub.send_message("bell", &watched).await.unwrap_err().kind(), ErrorKind::DeviceQueueFull);

    assert!(hub.receive_feedback().await.unwrap().is_none());
    hub.purge_messages("bell").await.unwrap();
    let receive = async || loop {
        match hub.receive_feedback().await.unwrap() {
            Some(batch) => return batch,
            None => sleep(Duration::from_millis(100)).await,
        }
    };
    let abandoned = receive().await;
    hub.abandon_feedback(&abandoned).await.unwrap();
    let batch = receive().await;
    let records: Vec<_> =
        batch.records.iter().map(|record| (record.device(), record.message_id(), record.status())).collect();
    assert_eq!(records, [("bell", id.as_str(), "Purged")]);
    assert_eq!(hub.complete_feedback(&abandoned).await.unwrap_err().kind(), ErrorKind::Conflict);
    hub.complete_feedback(&batch).await.unwrap();
    assert!(hub.receive_feedback().await.unwrap().is_none());
}
