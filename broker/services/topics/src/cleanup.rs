//! The periodic sweep that removes what has expired: sessions, shared subscriptions without members, deduplication names, and
//! the cursors that bridges don't use.
//!
//! Each node sweeps the partitions that it leads. The sweep also publishes the wills of failed nodes (`sessions::expiry`), and
//! closes connections that have lost their sessions (`sessions::fencing`).

use std::time::Duration;

use fleetline_runtime::leader::leading_term;
use fleetline_types::{NodeId, PartitionId};
use tokio::time::{Instant, sleep};

use crate::bridges::cursors::delete_unused_cursors;
use crate::broker::Broker;
use crate::error::TopicsError;
use crate::sessions::lost_nodes::{NODE_LOST_AFTER, NodeWatch};
use crate::sessions::store::Sessions;
use crate::shared_subscriptions::absent_members::delete_abandoned_shares;

/// The interval between sweeps, and the number of sessions that add a second to it.
const SWEEP_INTERVAL: Duration = Duration::from_secs(10);
const SESSIONS_PER_EXTRA_SECOND: u64 = 5000;
/// An early sweep waits for this fraction of the added time, which limits the load while a link keeps failing.
const EARLY_SWEEP_DIVISOR: u32 = 8;
/// How often the topology is checked between sweeps.
const TOPOLOGY_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How often the leftovers of interrupted deletions are removed.
const LEFTOVERS_INTERVAL: Duration = Duration::from_secs(300);

/// The live nodes, and the topic partitions that this node leads. A change of either starts the next sweep early.
#[derive(PartialEq)]
struct Topology {
    alive: Vec<NodeId>,
    led: Vec<PartitionId>,
}

impl Topology {
    fn of(broker: &Broker) -> Topology {
        let led =
            broker.partitions().filter(|partition| leading_term(&*broker.devices, *partition).is_some());
        Topology { alive: broker.cluster.alive(), led: led.collect() }
    }
}

/// Waits for the next sweep. It starts early if the topology differs from `seen`, if a node has been unreachable for too long,
/// or if a node may have missed the end of a session. The last sweep began at `swept`, and found `session_count` sessions.
async fn wait_for_sweep(
    broker: &Broker,
    nodes: &mut NodeWatch,
    swept: Instant,
    seen: &Topology,
    session_count: u64,
) {
    let extra = Duration::from_secs(session_count / SESSIONS_PER_EXTRA_SECOND);
    let end = Instant::now() + SWEEP_INTERVAL + extra;
    sleep(extra / EARLY_SWEEP_DIVISOR).await;
    while Instant::now() < end {
        sleep(TOPOLOGY_CHECK_INTERVAL).await;
        let away: Vec<NodeId> = nodes.away.keys().copied().collect();
        nodes.probe(&*broker.cluster, |node| away.contains(node)).await;
        let has_returned = nodes.away.len() < away.len();
        let is_pending = |since: &Instant| *since + NODE_LOST_AFTER > swept;
        let is_lost =
            nodes.away.values().any(|since| is_pending(since) && since.elapsed() >= NODE_LOST_AFTER);
        if broker.sessions.take_sweep_request() || has_returned || is_lost || Topology::of(broker) != *seen {
            return;
        }
    }
}

/// Sweeps the partitions that this node leads, until it is cancelled.
pub(crate) async fn run_cleanup(broker: &Broker) {
    let mut nodes = NodeWatch::default();
    let mut session_count = 0;
    let mut swept = Instant::now();
    let mut seen = Topology::of(broker);
    let mut leftovers_deleted = Instant::now();
    loop {
        wait_for_sweep(broker, &mut nodes, swept, &seen, session_count).await;
        session_count = 0;
        swept = Instant::now();
        seen = Topology::of(broker);
        broker.retained.evict_if_idle();
        for partition in (0..broker.devices.partitions()).map(PartitionId).chain(broker.partitions()) {
            if leading_term(&*broker.devices, partition).is_some() {
                log_failure(
                    partition,
                    delete_unused_cursors(&*broker.devices, &broker.tails, partition).await,
                );
            }
        }
        let led = Topology::of(broker).led;
        if led.is_empty() {
            // Nodes aren't watched meanwhile, so earlier absences prove nothing later.
            nodes.away.clear();
            continue;
        }
        nodes.probe(&*broker.cluster, |_| true).await;
        for partition in &led {
            session_count += sweep(broker, *partition, &mut nodes).await;
        }
        if leftovers_deleted.elapsed() >= LEFTOVERS_INTERVAL {
            leftovers_deleted = Instant::now();
            let sessions = broker.sessions.clone();
            broker.tasks.spawn(async move {
                for partition in led {
                    log_failure(partition, delete_leftovers(&sessions, partition).await);
                }
            });
        }
    }
}

/// Sweeps one partition, and returns its number of sessions.
async fn sweep(broker: &Broker, partition: PartitionId, nodes: &mut NodeWatch) -> u64 {
    let swept = broker.sessions.sweep(partition, nodes, &broker.tasks, &broker.retained).await;
    let session_count = swept.as_ref().copied().unwrap_or_default();
    log_failure(partition, swept.map(drop).map_err(TopicsError::from));
    log_failure(partition, delete_abandoned_shares(&broker.documents, &broker.sessions, partition).await);
    log_failure(partition, broker.sessions.release_old_names(partition).await);
    session_count
}

fn log_failure(partition: PartitionId, outcome: Result<(), TopicsError>) {
    if let Err(error) = outcome {
        tracing::debug!(%partition, %error, "a cleanup step failed, and is repeated in the next sweep");
    }
}

async fn delete_leftovers(sessions: &Sessions, partition: PartitionId) -> Result<(), TopicsError> {
    sessions.delete_of_removed_logins(partition).await?;
    Ok(sessions.delete_orphans(partition).await?)
}

#[cfg(test)]
mod tests {
    use fleetline_devices::{ConnectionPlace, DeviceKey};
    use fleetline_hub::devices::connections::Connections;
    use fleetline_hub::memory::{MemoryHub, MemoryOptions};
    use fleetline_topics::message::Outgoing;
    use fleetline_topics::partitioning::PARTITIONS_SETTING;
    use fleetline_types::TimestampMs;

    use super::*;
    use crate::clients::Rights;
    use crate::service::{Topics, TopicsOptions};
    use crate::sessions::open::{OpenRequest, Opened};
    use crate::sessions::rows::WillRow;
    use crate::shared_subscriptions::rows::{GRACE_PERIOD_MS, MemberRow, SHARE, SHARES, ShareRow};

    /// Each of the three writes of a will takes up to 100 ms, so one session after the other would take minutes.
    #[tokio::test(start_paused = true)]
    async fn wills_of_a_dead_node_are_published_together() {
        let hub = MemoryHub::new(MemoryOptions { partitions: 1, topics: 1, ..MemoryOptions::default() });
        hub.put(PARTITIONS_SETTING, "1".to_owned());
        let topics = Topics::new(hub.node(1), Connections::new(1), TopicsOptions::default());
        let broker = topics.opened().unwrap();
        let partition = PartitionId::of_topics(0);
        let batch = Outgoing { topic: "status", ..Outgoing::default() }.batch(TimestampMs(1)).unwrap();
        let will = Some(WillRow { partition: partition.0, batch, ..WillRow::default() });
        for connection in 0..1000 {
            let opening =
                OpenRequest { client: connection.to_string(), will: will.clone(), ..OpenRequest::default() };
            let place = ConnectionPlace { node: 2, incarnation: 1, connection };
            broker.sessions.open(&opening, &Rights::all(), &place, || true).await.unwrap();
        }
        *hub.asks.delay_max.lock() = Duration::from_millis(50);
        tokio::spawn(topics.clone().run());
        sleep(SWEEP_INTERVAL + NODE_LOST_AFTER - TOPOLOGY_CHECK_INTERVAL).await;
        assert_eq!(hub.records_in(partition).len(), 0, "the node may still return");
        sleep(5 * TOPOLOGY_CHECK_INTERVAL).await;
        assert_eq!(hub.records_in(partition).len(), 1000);
    }

    #[tokio::test(start_paused = true)]
    async fn a_share_is_deleted_with_the_last_session_of_its_members() {
        let hub = MemoryHub::new(MemoryOptions { partitions: 1, topics: 1, ..MemoryOptions::default() });
        hub.put(PARTITIONS_SETTING, "1".to_owned());
        let topics = Topics::new(hub.node(1), Connections::new(1), TopicsOptions::default());
        let broker = topics.opened().unwrap();
        let partition = PartitionId::of_topics(0);
        let opening = OpenRequest { client: "kept".to_owned(), expiry_secs: 3600, ..OpenRequest::default() };
        let Opened { session, .. } = broker
            .sessions
            .open(&opening, &Rights::all(), &ConnectionPlace::default(), || true)
            .await
            .unwrap();
        // The share's own estimate is wrong in both directions.
        for (client, until_ms) in [("kept", 0), ("deleted", u64::MAX)] {
            let member = MemberRow {
                client: client.to_owned(),
                until_ms,
                session: session.row.since,
                ..MemberRow::default()
            };
            let share = ShareRow { members: vec![member], ..ShareRow::default() };
            broker.documents.put(SHARES, &format!("{client}/a"), 0, &share).await.unwrap();
        }
        hub.advance(2 * GRACE_PERIOD_MS);
        sweep(broker, partition, &mut NodeWatch::default()).await;
        assert_eq!(broker.documents.keys(partition, SHARE).await.unwrap(), ["kept/a"]);
    }

    /// A node restarts during a sweep. Only the sessions of its old process lose their connections.
    #[tokio::test(start_paused = true)]
    async fn a_node_that_has_just_started_keeps_its_sessions() {
        let hub = MemoryHub::new(MemoryOptions { partitions: 1, topics: 1, ..MemoryOptions::default() });
        hub.put(PARTITIONS_SETTING, "1".to_owned());
        let connections = Connections::new(2);
        let topics = Topics::new(hub.node(1), connections.clone(), TopicsOptions::default());
        let broker = topics.opened().unwrap();
        let partition = PartitionId::of_topics(0);
        let connection = connections.register(DeviceKey::device("/new"));
        for (client, incarnation) in [("new", 2), ("old", 1)] {
            let opening =
                OpenRequest { client: client.to_owned(), expiry_secs: 60, ..OpenRequest::default() };
            let place = ConnectionPlace { node: 1, incarnation, connection: connection.link.id };
            broker.sessions.open(&opening, &Rights::all(), &place, || true).await.unwrap();
        }
        let mut nodes = NodeWatch { now: [(NodeId(1), 1)].into(), ..NodeWatch::default() };
        sweep(broker, partition, &mut nodes).await;
        let sessions = broker.sessions.list(partition, "", 9).await.unwrap();
        let owned: Vec<_> =
            sessions.iter().map(|stored| (stored.client.as_str(), stored.row.owner.is_some())).collect();
        assert_eq!(owned, [("new", true), ("old", false)]);
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_session_with_another_owner_counts_as_taken_over() {
        let hub = MemoryHub::new(MemoryOptions { partitions: 1, topics: 1, ..MemoryOptions::default() });
        hub.put(PARTITIONS_SETTING, "1".to_owned());
        let connections = Connections::new(1);
        let topics = Topics::new(hub.node(1), connections.clone(), TopicsOptions::default());
        let broker = topics.opened().unwrap();
        let [taken, ended] = ["/taken", "/ended"].map(|key| connections.register(DeviceKey::device(key)));
        taken.link.opened(1);
        ended.link.opened(1);
        let opening = OpenRequest { client: "taken".to_owned(), ..OpenRequest::default() };
        let elsewhere = ConnectionPlace { node: 2, incarnation: 1, connection: 1 };
        broker.sessions.open(&opening, &Rights::all(), &elsewhere, || true).await.unwrap();
        let no_owners = [u64::from(PartitionId::of_topics(0).0)];
        crate::sessions::fencing::on_call(&broker.sessions, &connections, NodeId(1), &no_owners)
            .await
            .unwrap();
        assert!(taken.link.is_over() && !taken.link.is_interrupted());
        assert!(ended.link.is_over() && ended.link.is_interrupted());
    }

    /// With this many sessions, the regular interval is 30 seconds.
    #[tokio::test(start_paused = true)]
    async fn a_node_that_may_have_missed_the_end_of_a_session_gets_an_early_sweep() {
        for (event, is_early) in
            [("link", true), ("thaw", true), ("request", true), ("request for a dead node", false)]
        {
            let options = MemoryOptions { partitions: 1, topics: 1, nodes: 2, ..MemoryOptions::default() };
            let hub = MemoryHub::new(options);
            hub.put(PARTITIONS_SETTING, "1".to_owned());
            let [topics, _other] = [1, 2]
                .map(|node| Topics::new(hub.node(node), Connections::new(node), TopicsOptions::default()));
            let broker = topics.opened().unwrap();
            match event {
                "thaw" => hub.stall(2),
                "request" => {}
                _ => hub.link(1, 2, false),
            }
            let mut nodes = NodeWatch::default();
            nodes.probe(&*broker.cluster, |_| true).await;
            let seen = Topology::of(broker);
            match event {
                "link" => hub.link(1, 2, true),
                "thaw" => hub.resume(2),
                _ => broker.sessions.request_sweep(&[2]),
            }
            let swept = Instant::now();
            wait_for_sweep(broker, &mut nodes, swept, &seen, 100_000).await;
            assert_eq!(swept.elapsed() < Duration::from_secs(5), is_early, "{event}");
        }
    }
}
