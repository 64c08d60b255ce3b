//! The effect on a cluster's clients when its nodes are killed one after the other: messages that are lost or come
//! twice, and how long nothing is acknowledged.
//!
//! `topics` runs this case, with three nodes of each system that has clusters. Clients keep their sessions, and go on at
//! the next node that takes them, as the standard wants it.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use fleetline_mqtt::QoS;
use fleetline_session::{Door, Event, Session};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use crate::Outcome;
use crate::mqtt::brokers::Brokers;
use crate::results::Noticed;

/// Of the cluster.
pub const NODES: usize = 3;
/// How long a node is away, and how long all are there before the next one goes.
const DOWNTIME: Duration = Duration::from_secs(2);
const TIME_BETWEEN_KILLS: Duration = Duration::from_secs(5);
/// Messages a second of each publisher.
const PUBLISH_INTERVAL: Duration = Duration::from_millis(10);
/// How long the last acknowledgements may take.
const LAST_ACK_TIMEOUT: Duration = Duration::from_secs(30);
/// Once nothing has come to anybody for so long, nothing more will.
const DRAIN_SILENCE: Duration = Duration::from_secs(10);

/// Some publishers, numbered from 0 on, and readers of the same messages.
struct Group {
    name: &'static str,
    publishers: usize,
    /// The filters that each reader subscribes to.
    filters: &'static [&'static str],
    qos: QoS,
}

/// From one to many, from many to one, in pairs; the last ones exactly once.
const GROUPS: [Group; 3] = [
    Group { name: "news", publishers: 1, filters: &["news/#"; 8], qos: QoS::AtLeastOnce },
    Group { name: "site", publishers: 8, filters: &["site/#"], qos: QoS::AtLeastOnce },
    Group {
        name: "once",
        publishers: 4,
        filters: &["once/0", "once/1", "once/2", "once/3"],
        qos: QoS::ExactlyOnce,
    },
];

/// Each connection goes to the next node.
#[derive(Clone)]
struct Turns {
    nodes: Arc<Vec<SocketAddr>>,
    next: Arc<AtomicUsize>,
}

impl Door for Turns {
    type Io = TcpStream;

    async fn open(self) -> Option<TcpStream> {
        let node = self.nodes[self.next.fetch_add(1, Ordering::Relaxed) % self.nodes.len()];
        let stream = timeout(Duration::from_secs(1), TcpStream::connect(node)).await.ok()?.ok()?;
        stream.set_nodelay(true).ok()?;
        Some(stream)
    }
}

/// How often each number of each topic has come to a reader.
type Seen = BTreeMap<String, Vec<u8>>;

/// Kills each node once, and counts.
///
/// # Errors
/// When a client gets no subscription or a node doesn't start again.
pub async fn measure(brokers: &mut Brokers) -> Outcome<Noticed> {
    let door = Turns { nodes: Arc::new(brokers.addresses.clone()), next: Arc::default() };
    let (done, until) = watch::channel(false);
    let mut readers = JoinSet::new();
    let mut publishers = JoinSet::new();
    let come = Arc::new(AtomicUsize::new(0));
    for (at, group) in GROUPS.iter().enumerate() {
        for (number, filter) in group.filters.iter().enumerate() {
            let (subscribed, mut is_subscribed) = watch::channel(false);
            let name = format!("reader-{}-{number}", group.name);
            let reader = Reader { group: at, filter, come: come.clone(), seen: Seen::new() };
            readers.spawn(reader.read(name, group.qos, door.clone(), subscribed, until.clone()));
            timeout(LAST_ACK_TIMEOUT, is_subscribed.wait_for(|is| *is)).await??;
        }
    }
    let (stop, stopped) = watch::channel(false);
    let begun = Instant::now();
    for (at, group) in GROUPS.iter().enumerate() {
        for number in 0..group.publishers {
            let topic = format!("{}/{number}", group.name);
            publishers.spawn(publish(topic, group.qos, door.clone(), stopped.clone(), at));
        }
    }
    for node in 0..NODES {
        sleep(TIME_BETWEEN_KILLS).await;
        brokers.servers.kill(node)?;
        sleep(DOWNTIME).await;
        brokers.servers.restart(node)?;
    }
    sleep(TIME_BETWEEN_KILLS).await;
    stop.send_replace(true);
    let mut sent: Vec<BTreeMap<String, u64>> = vec![BTreeMap::new(); GROUPS.len()];
    let mut noticed = Noticed::default();
    while let Some(published) = publishers.join_next().await {
        let Published { group, topic, count, gap } = published?;
        noticed.acknowledged += count;
        noticed.gap = noticed.gap.max(gap);
        sent[group].insert(topic, count);
    }
    noticed.took = begun.elapsed();
    let mut known = 0;
    while known != come.load(Ordering::Relaxed) {
        known = come.load(Ordering::Relaxed);
        sleep(DRAIN_SILENCE).await;
    }
    done.send_replace(true);
    while let Some(read) = readers.join_next().await {
        let read = read?;
        let (lost, doubled) = compare(&sent[read.group], read.filter, &read.seen);
        noticed.lost += lost;
        if GROUPS[read.group].qos == QoS::ExactlyOnce {
            noticed.doubled += doubled;
        }
    }
    Ok(noticed)
}

/// Of what was sent and the filter wants: what hasn't come, and what has come again.
fn compare(sent: &BTreeMap<String, u64>, filter: &str, seen: &Seen) -> (u64, u64) {
    let wanted =
        |topic: &str| filter.strip_suffix('#').map_or(topic == filter, |start| topic.starts_with(start));
    let mut lost = 0;
    let mut doubled = 0;
    for (topic, count) in sent.iter().filter(|(topic, _)| wanted(topic)) {
        let times = seen.get(topic).map(Vec::as_slice).unwrap_or_default();
        for number in 0..*count as usize {
            match times.get(number).copied().unwrap_or_default() {
                0 => lost += 1,
                1 => {}
                _ => doubled += 1,
            }
        }
    }
    (lost, doubled)
}

struct Published {
    group: usize,
    topic: String,
    /// So many were acknowledged, in their order.
    count: u64,
    gap: Duration,
}

async fn publish(
    topic: String,
    qos: QoS,
    door: Turns,
    mut stopped: watch::Receiver<bool>,
    group: usize,
) -> Published {
    let mut session = Session::new(format!("publisher-{}", topic.replace('/', "-")), "", door);
    let mut count = 0;
    let mut sent = 0u64;
    let mut next = Instant::now();
    let mut gap = Duration::ZERO;
    let mut heard = Instant::now();
    let mut ends = None;
    loop {
        let is_over = ends.is_some();
        if is_over && session.is_done() || ends.is_some_and(|ends| Instant::now() > ends) {
            return Published { group, topic, count, gap };
        }
        tokio::select! {
            event = session.next() => if let Event::Done(_) = event {
                gap = gap.max(heard.elapsed());
                heard = Instant::now();
                count += 1;
            },
            () = tokio::time::sleep_until(next), if !is_over && session.has_room() => {
                session.publish(&topic, qos, false, sent.to_string());
                sent += 1;
                next += PUBLISH_INTERVAL;
            }
            _ = stopped.wait_for(|is| *is), if !is_over => ends = Some(Instant::now() + LAST_ACK_TIMEOUT),
        }
    }
}

/// A subscriber that counts the messages that it receives.
struct Reader {
    group: usize,
    filter: &'static str,
    /// Messages that have come to all readers.
    come: Arc<AtomicUsize>,
    seen: Seen,
}

impl Reader {
    async fn read(
        mut self,
        name: String,
        qos: QoS,
        door: Turns,
        subscribed: watch::Sender<bool>,
        mut done: watch::Receiver<bool>,
    ) -> Reader {
        let mut session = Session::new(name, "", door);
        session.subscribe(self.filter, qos);
        loop {
            let event = tokio::select! {
                event = session.next() => event,
                _ = done.wait_for(|is| *is) => return self,
            };
            match event {
                Event::Subscribed => drop(subscribed.send_replace(true)),
                Event::Came(message) | Event::Kept(message) => {
                    self.come.fetch_add(1, Ordering::Relaxed);
                    let times = self.seen.entry(message.topic).or_default();
                    if let Ok(number) = message.text.parse::<usize>() {
                        times.resize(times.len().max(number + 1), 0);
                        times[number] = times[number].saturating_add(1);
                    }
                }
                Event::Done(_) => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Messages that a reader didn't subscribe to aren't missing, and duplicates aren't lost.
    #[test]
    fn losses_are_counted() {
        let sent = BTreeMap::from([("a/0".to_owned(), 4), ("a/1".to_owned(), 2), ("b/0".to_owned(), 9)]);
        let seen = Seen::from([("a/0".to_owned(), vec![1, 0, 3])]);
        assert_eq!(compare(&sent, "a/#", &seen), (4, 1));
        assert_eq!(compare(&sent, "a/0", &seen), (2, 1));
        assert_eq!(compare(&sent, "c", &seen), (0, 0));
    }
}
