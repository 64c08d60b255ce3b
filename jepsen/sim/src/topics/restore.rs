//! The hub is backed up under load, is lost a little later, and is restored. Its clients go on with their sessions.
//!
//! The partitions are backed up at different moments, so a session can be ahead of the partitions that it reads.
//!
//! Checked, as `docs/reference/recovery.md#mqtt-topics` states it:
//! 1. Each subscriber and each share gets every message that was acknowledged before the backup or published after the restore.
//! 2. With QoS 2, a message that was received long before the backup doesn't come again.
//! 3. Each topic retains the last message that was published after the restore.
//!
//! This runs after the history has been checked, because a restore loses acknowledged messages on purpose.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use fleetline_mqtt::QoS;
use fleetline_node::steps::document_kinds;
use fleetline_session::{Door, Event, Session};
use parking_lot::Mutex;
use tokio::io::DuplexStream;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};

use super::cluster::{Balancer, Cluster};
use super::{LIVENESS_TIMEOUT, RunContext};
use crate::memory_faults::MemoryCluster;
use crate::options::Options;
use crate::rng::Rng;

/// Sessions and shares have saved their positions after this time.
const SAVE_TIME: Duration = Duration::from_secs(15);
/// After this time subscribers have everything. The hub waits 15 seconds for the lost nodes.
const DELIVERY_TIME: Duration = Duration::from_secs(60);
/// Topics of each publisher.
const TOPICS: u64 = 4;
/// The name, audience, filter and QoS of each subscriber. The members of a share are one audience.
const SUBSCRIBERS: [(&str, &str, &str, QoS); 6] = [
    ("restore-qos1", "a QoS 1 session", "restore/#", QoS::AtLeastOnce),
    ("restore-qos2", "a QoS 2 session", "restore/#", QoS::ExactlyOnce),
    ("restore-a1", "a QoS 1 share", "$share/a/restore/#", QoS::AtLeastOnce),
    ("restore-a2", "a QoS 1 share", "$share/a/restore/#", QoS::AtLeastOnce),
    ("restore-b1", "a QoS 2 share", "$share/b/restore/#", QoS::ExactlyOnce),
    ("restore-b2", "a QoS 2 share", "$share/b/restore/#", QoS::ExactlyOnce),
];
const OFFLINE: &str = "a session that was offline";

/// The hub's address. It leads to the restored hub once that exists.
#[derive(Clone)]
struct Address(Arc<Mutex<Arc<Cluster>>>);

impl Door for Address {
    type Io = DuplexStream;

    async fn open(self) -> Option<DuplexStream> {
        let cluster = self.0.lock().clone();
        Balancer(cluster).open().await
    }
}

/// The clients' observations.
#[derive(Default)]
struct Observed {
    /// How often each audience has received each message.
    received: BTreeMap<&'static str, BTreeMap<String, u32>>,
    acknowledged: BTreeSet<String>,
    /// Messages that were first published to the restored hub.
    after_restore: BTreeSet<String>,
    /// The last message of each topic that was published to the restored hub.
    latest: BTreeMap<String, String>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// No new messages are published.
    Paused,
    Original,
    Restored,
    Ended,
}

#[derive(Clone)]
struct Clients {
    address: Address,
    observed: Arc<Mutex<Observed>>,
    phase: watch::Receiver<Phase>,
}

impl Clients {
    async fn subscribe(&self, name: &str, filter: &str, qos: QoS) -> Result<Session<Address>, String> {
        let mut session = Session::new(name.to_owned(), "", self.address.clone());
        session.subscribe(filter, qos);
        let subscribed = timeout(LIVENESS_TIMEOUT, session.next()).await;
        subscribed.map_err(|_| format!("liveness: {name} can't subscribe in a calm cluster"))?;
        Ok(session)
    }

    fn receive(&self, mut session: Session<Address>, audience: &'static str) -> JoinHandle<()> {
        let observed = self.observed.clone();
        tokio::spawn(async move {
            loop {
                if let Event::Came(message) = session.next().await {
                    let received = &mut observed.lock().received;
                    *received.entry(audience).or_default().entry(message.text).or_default() += 1;
                }
            }
        })
    }

    async fn publish(self, number: u64, qos: QoS, mut rng: Rng) {
        let mut session = Session::new(format!("restore-publisher{number}"), "", self.address.clone());
        for count in 0.. {
            let phase = *self.phase.borrow();
            if phase == Phase::Ended && session.is_done() {
                return;
            }
            if matches!(phase, Phase::Original | Phase::Restored) && session.has_room() {
                let topic = format!("restore/{number}/{}", count % TOPICS);
                let text = format!("{number} {count}");
                if phase == Phase::Restored {
                    let mut observed = self.observed.lock();
                    observed.after_restore.insert(text.clone());
                    observed.latest.insert(topic.clone(), text.clone());
                }
                session.publish(&topic, qos, true, text);
            }
            let due = Instant::now() + Duration::from_millis(20 + rng.below(300));
            while let Ok(event) = tokio::time::timeout_at(due, session.next()).await {
                if let Event::Done(text) = event {
                    self.observed.lock().acknowledged.insert(text);
                }
            }
        }
    }

    /// The retained messages that a new subscriber gets.
    async fn retained(&self) -> Result<BTreeMap<String, String>, String> {
        let mut session = self.subscribe("restore-visitor", "restore/#", QoS::AtLeastOnce).await?;
        let mut retained = BTreeMap::new();
        while let Ok(event) = timeout(SAVE_TIME, session.next()).await {
            if let Event::Kept(message) = event {
                retained.insert(message.topic, message.text);
            }
        }
        Ok(retained)
    }
}

pub(super) async fn check(run_context: &RunContext, options: &Options) -> Result<(), String> {
    let mut rng = run_context.rng(7000);
    let (phase, phases) = watch::channel(Phase::Original);
    let address = Address(Arc::new(Mutex::new(run_context.cluster.clone())));
    let clients = Clients { address, observed: Arc::default(), phase: phases };
    let mut receivers = Vec::new();
    for (name, audience, filter, qos) in SUBSCRIBERS {
        receivers.push(clients.receive(clients.subscribe(name, filter, qos).await?, audience));
    }
    let mut offline = clients.subscribe("restore-offline", "restore/#", QoS::ExactlyOnce).await?;
    drop(offline.lose());
    let publishers = [(1, QoS::AtLeastOnce), (2, QoS::ExactlyOnce)].map(|(number, qos)| {
        tokio::spawn(clients.clone().publish(number, qos, run_context.rng(7000 + number)))
    });

    sleep(Duration::from_secs(2)).await;
    phase.send_replace(Phase::Paused);
    sleep(SAVE_TIME).await;
    let settled = clients.observed.lock().acknowledged.clone();
    phase.send_replace(Phase::Original);
    sleep(Duration::from_secs(2)).await;
    let before_backup = clients.observed.lock().acknowledged.clone();
    let restored = back_up_and_restore(&run_context.cluster, options, &mut rng, &phase).await?;
    *clients.address.0.lock() = restored;
    phase.send_replace(Phase::Restored);
    receivers.push(clients.receive(offline, OFFLINE));
    sleep(Duration::from_secs(4)).await;
    phase.send_replace(Phase::Ended);
    super::ended(publishers.into(), "the restored hub doesn't acknowledge a message").await?;
    sleep(DELIVERY_TIME).await;
    receivers.iter().for_each(JoinHandle::abort);

    let retained = clients.retained().await?;
    let observed = clients.observed.lock();
    observed.check_deliveries(&before_backup, &settled)?;
    match observed.latest.iter().find(|(topic, text)| retained.get(*topic) != Some(text)) {
        Some((topic, text)) => {
            Err(format!("after a restore {topic} retains {:?} instead of {text:?}", retained.get(topic)))
        }
        None => Ok(()),
    }
}

/// Backs up the partitions in a random order, lets the hub run on, loses it, and starts the restored hub.
async fn back_up_and_restore(
    cluster: &Cluster,
    options: &Options,
    rng: &mut Rng,
    phase: &watch::Sender<Phase>,
) -> Result<Arc<Cluster>, String> {
    let mut partitions = cluster.hub.partition_ids();
    let mut backup = Vec::new();
    while !partitions.is_empty() {
        let partition = partitions.swap_remove(rng.below(partitions.len() as u64) as usize);
        backup.push(cluster.hub.back_up(partition));
        sleep(Duration::from_millis(rng.below(2500))).await;
    }
    // A QoS 2 subscriber discards a message whose packet id it still holds, and the backup can't know those ids.
    // So the handshakes end before the hub is lost.
    phase.send_replace(Phase::Paused);
    sleep(SAVE_TIME).await;
    (1..=cluster.nodes).for_each(|node| cluster.kill(node));
    let hub = cluster.hub.restore(&backup, &document_kinds());
    Ok(Cluster::of_hub(hub.map_err(|error| error.to_string())?, options))
}

impl Observed {
    /// The `settled` messages were received and saved as such before the backup.
    fn check_deliveries(
        &self,
        before_backup: &BTreeSet<String>,
        settled: &BTreeSet<String>,
    ) -> Result<(), String> {
        if settled.is_empty() || self.after_restore.is_empty() {
            return Err("liveness: nothing was published around the restore".to_owned());
        }
        let audiences = SUBSCRIBERS.map(|(_, audience, _, qos)| (audience, qos));
        for (audience, qos) in audiences.into_iter().chain([(OFFLINE, QoS::ExactlyOnce)]) {
            let count = |text: &String| self.received.get(audience)?.get(text).copied();
            let mut owed = before_backup.iter().chain(&self.after_restore);
            if let Some(text) = owed.find(|text| count(text).is_none()) {
                return Err(format!("after a restore {audience} never gets the message {text:?}"));
            }
            if qos == QoS::ExactlyOnce
                && let Some(text) = settled.iter().find(|text| count(text) > Some(1))
            {
                return Err(format!("after a restore {audience} gets the old message {text:?} again"));
            }
        }
        Ok(())
    }
}
