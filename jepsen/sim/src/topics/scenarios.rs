//! Directed runs for sequences of events that random faults rarely produce. Each runs on a new hub, in place of the random
//! workload. The seed chooses the delays of calls and the mode of shared subscriptions.

use std::collections::HashSet;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use fleetline_hub::memory::Fate;
use fleetline_hub::stream::HubError;
use fleetline_mqtt::QoS;
use fleetline_session::{Door, Event, Session};
use fleetline_types::NodeId;
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};

use super::cluster::{Balancer, Cluster};
use super::wills::RawConnection;
use super::{LIVENESS_TIMEOUT, QUIET};
use crate::memory_faults::MemoryCluster;
use crate::options::{Options, Scenario};
use crate::report::Report;

/// The topic of messages and wills.
const TOPIC: &str = "scenario/1/first";
/// Another topic of the same partition.
const OTHER_TOPIC: &str = "scenario/1/second";
/// Long enough for a node to handle what it has received.
const MOMENT: Duration = Duration::from_secs(1);
/// Longer than a node tries to save the end of a connection.
const OUTAGE: Duration = Duration::from_secs(40);
/// Longer than a short will delay, the interval between sweeps, and the move of a share to another node.
const SETTLED: Duration = Duration::from_secs(15);
/// More messages than a member and the queue of a share hold together.
const PARKED_MESSAGES: usize = 1000;
/// More finished messages than a share's cursor lists, so that the cursor moves past the parked messages.
const LATER_MESSAGES: usize = 400;

pub(super) async fn run(scenario: Scenario, options: &Options) -> Result<Report, String> {
    let nodes = if scenario == Scenario::ParkedTopic { 2 } else { 1 };
    let cluster = Cluster::start(&Options { nodes, ..options.clone() });
    match scenario {
        Scenario::SlowLogReads => slow_log_reads(&cluster).await?,
        Scenario::RefusedWill => refused_will(&cluster).await?,
        Scenario::UnsavedDisconnect => unsaved_disconnect(&cluster).await?,
        Scenario::LateSessionWrite => late_session_write(&cluster).await?,
        Scenario::LateRetainedMessage => late_retained_message(&cluster).await?,
        Scenario::ParkedTopic => parked_topic(&cluster).await?,
    }
    Ok(Report { virtual_ms: cluster.begun.elapsed().as_millis() as u64, ..Report::default() })
}

async fn slow_log_reads(cluster: &Arc<Cluster>) -> Result<(), String> {
    let mut subscriber = subscribe(cluster, "subscriber", TOPIC).await?;
    let mut publisher = session(cluster, "publisher");
    publish(&mut publisher, TOPIC, 0..1).await?;
    let mut received = vec![receive(&mut subscriber).await?];
    cluster.hub.reads.held.send_replace(true);
    // A read that is already waiting still returns the first of these messages.
    publish(&mut publisher, TOPIC, 1..2).await?;
    publish(&mut publisher, TOPIC, 2..3).await?;
    publisher.publish(TOPIC, QoS::AtMostOnce, false, "3".to_owned());
    publish(&mut publisher, TOPIC, 4..5).await?;
    cluster.hub.reads.held.send_replace(false);
    while received.len() < 5 {
        received.push(receive(&mut subscriber).await?);
    }
    if received == ["0", "1", "2", "3", "4"] {
        Ok(())
    } else {
        Err(format!("P23: a publisher's messages arrive in the order {received:?}"))
    }
}

async fn refused_will(cluster: &Arc<Cluster>) -> Result<(), String> {
    let connection = connect_with_will(cluster, 0).await?;
    cluster.hub.asks.next(Fate::refused(unavailable()));
    drop(connection);
    expect_one_will(cluster).await
}

async fn unsaved_disconnect(cluster: &Arc<Cluster>) -> Result<(), String> {
    let connection = connect_with_will(cluster, 0).await?;
    *cluster.hub.asks.failing.lock() = Some(unavailable());
    drop(connection);
    sleep(OUTAGE).await;
    *cluster.hub.asks.failing.lock() = None;
    expect_one_will(cluster).await
}

async fn late_session_write(cluster: &Arc<Cluster>) -> Result<(), String> {
    let old = connect_with_will(cluster, 3).await?;
    let held_write = cluster.hub.asks.hold(Fate::done());
    drop(old);
    sleep(MOMENT).await;
    let mut new = connect_with_will(cluster, 0).await?;
    drop(held_write);
    if !new.ping_for(SETTLED).await {
        return Err("a client's new connection loses the session to its old connection".to_owned());
    }
    if cluster.stored(TOPIC) > 0 {
        return Err("P25: a delayed will is published although its client is back".to_owned());
    }
    drop(new);
    expect_one_will(cluster).await
}

async fn late_retained_message(cluster: &Arc<Cluster>) -> Result<(), String> {
    let mut old = session(cluster, "publisher");
    publish(&mut old, TOPIC, 0..1).await?;
    let held_append = cluster.hub.appends.hold(Fate::done());
    old.publish(TOPIC, QoS::AtLeastOnce, true, "old".to_owned());
    // This sends the message, which gets no acknowledgement.
    drop(timeout(MOMENT, old.next()).await);
    drop(old);
    // QoS 2 has its own path to the log, so it doesn't wait for the held append.
    let mut new = session(cluster, "publisher");
    new.publish(TOPIC, QoS::ExactlyOnce, true, "new".to_owned());
    wait_for_acknowledgements(&mut new).await?;
    drop(held_append);
    sleep(MOMENT).await;
    let mut subscriber = subscribe(cluster, "subscriber", TOPIC).await?;
    let retained = receive(&mut subscriber).await?;
    if retained == "new" {
        Ok(())
    } else {
        Err(format!("P24: a topic retains {retained:?}, which a later connection had replaced"))
    }
}

async fn parked_topic(cluster: &Arc<Cluster>) -> Result<(), String> {
    let filter = "$share/parked/scenario/1/#";
    let total = PARKED_MESSAGES + LATER_MESSAGES;
    let mut publisher = session(cluster, "publisher");
    let mut idle = subscribe(cluster, "idle", filter).await?;
    idle.stop_acknowledging();
    // The member that has the first message of a topic must get the later ones too.
    publish(&mut publisher, TOPIC, 0..1).await?;
    let received = Arc::new(Mutex::new(HashSet::from([receive(&mut idle).await?])));
    let idle = tokio::spawn(collect(idle, received.clone()));
    tokio::spawn(collect(subscribe(cluster, "free", filter).await?, received.clone()));
    publish(&mut publisher, TOPIC, 1..PARKED_MESSAGES).await?;
    publish(&mut publisher, OTHER_TOPIC, PARKED_MESSAGES..total).await?;
    sleep(SETTLED).await;
    for partition in cluster.partitions() {
        let other = if cluster.hub.leader(partition) == Some(NodeId(1)) { 2 } else { 1 };
        cluster.hub.lead(partition, Some(other));
    }
    sleep(SETTLED).await;
    idle.abort();
    sleep(QUIET).await;
    let missing = total - received.lock().len();
    if missing == 0 { Ok(()) } else { Err(format!("P22: {missing} messages of a share never arrive")) }
}

fn unavailable() -> HubError {
    HubError::Unavailable("a partition".to_owned())
}

fn session(cluster: &Arc<Cluster>, name: &str) -> Session<Balancer> {
    Session::new(name.to_owned(), "", Balancer(cluster.clone()))
}

async fn subscribe(cluster: &Arc<Cluster>, name: &str, filter: &str) -> Result<Session<Balancer>, String> {
    let mut subscriber = session(cluster, name);
    subscriber.subscribe(filter, QoS::AtLeastOnce);
    let answer = timeout(LIVENESS_TIMEOUT, subscriber.next()).await;
    match answer {
        Ok(Event::Subscribed) => Ok(subscriber),
        other => Err(format!("liveness: a healthy hub answers a subscription with {other:?}")),
    }
}

/// Publishes each number as a QoS 1 message, and waits for the acknowledgements.
async fn publish(
    publisher: &mut Session<Balancer>,
    topic: &str,
    numbers: Range<usize>,
) -> Result<(), String> {
    for number in numbers {
        if !publisher.has_room() {
            wait_for_acknowledgements(publisher).await?;
        }
        publisher.publish(topic, QoS::AtLeastOnce, false, number.to_string());
    }
    wait_for_acknowledgements(publisher).await
}

async fn wait_for_acknowledgements(publisher: &mut Session<Balancer>) -> Result<(), String> {
    while !publisher.is_done() {
        if timeout(LIVENESS_TIMEOUT, publisher.next()).await.is_err() {
            return Err("liveness: a message is never acknowledged".to_owned());
        }
    }
    Ok(())
}

/// The text of the next message.
async fn receive(subscriber: &mut Session<Balancer>) -> Result<String, String> {
    match timeout(LIVENESS_TIMEOUT, subscriber.next()).await {
        Ok(Event::Came(message) | Event::Kept(message)) => Ok(message.text),
        other => Err(format!("P22: a subscriber expects a message, and gets {other:?}")),
    }
}

/// Adds the text of each message to `received`, until it is cancelled.
async fn collect(mut subscriber: Session<Balancer>, received: Arc<Mutex<HashSet<String>>>) {
    loop {
        if let Event::Came(message) = subscriber.next().await {
            received.lock().insert(message.text);
        }
    }
}

async fn connect_with_will(cluster: &Arc<Cluster>, delay_secs: u32) -> Result<RawConnection, String> {
    let mut connection =
        RawConnection::new(Balancer(cluster.clone()).open().await.ok_or("no node is running")?);
    let connected = connection.connect("device", TOPIC, "offline", delay_secs).await;
    connected.ok_or("liveness: a healthy cluster refuses a client")?;
    sleep(MOMENT).await;
    Ok(connection)
}

async fn expect_one_will(cluster: &Cluster) -> Result<(), String> {
    sleep(QUIET).await;
    match cluster.stored(TOPIC) {
        1 => Ok(()),
        count => Err(format!("P25: the will of a lost connection was published {count} times")),
    }
}
