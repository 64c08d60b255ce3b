//! MQTT topic clients: publishers and subscribers whose sessions outlive connections and nodes.
//!
//! ```text
//!   publishers, QoS 1 and 2 ── any node      what was acknowledged
//!   readers with a session each ── any node  what came, and how often
//!   members of a share ── any node           what came to one of them
//! ```
//! Checked at the end by `fleetline_checker::check_topics`: all that was acknowledged came to every reader and to each share,
//! what was published with QoS 2 came once to the reader and the share that asked for that, each publisher's messages in order (its topics
//! share their first two levels), and nothing that nobody has sent.

use std::collections::{BTreeMap, HashSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use fleetline_checker::{History, Kind, Outcome, Record, topic_violations};
use fleetline_cli::Call;
use fleetline_mqtt::QoS;
use fleetline_session::{Event, Message, Session};
use http::{Method, StatusCode};
use parking_lot::Mutex;
use serde_json::json;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{MissedTickBehavior, interval, sleep};

use super::relay::{Relay, relay};
use super::{Answer, Asker};
use crate::load::Shared;

const PASSWORD: &str = "a secret of this campaign";
/// Publishers, of which every second has QoS 2.
const PUBLISHERS: u64 = 4;
/// Topics of each.
const TOPICS: u64 = 5;
/// Messages that all publish in a campaign, at the most, and the shortest time between two of one.
const MESSAGES_MAX: u32 = 400_000;
const EVERY_MIN: Duration = Duration::from_millis(5);
/// Publishers wait while a subscriber is this many messages behind, so that reading the backlog at the end takes little time.
const BACKLOG_MAX: u64 = 5_000;
/// Once faults are over, a client gives up after this time without progress.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(120);
/// The client with QoS 2, the one with QoS 1, and two that share for each of both; and who of them should have everything together.
const READERS: [(&str, &str, &str, QoS); 6] = [
    ("once", "once", "chaos/#", QoS::ExactlyOnce),
    ("often", "often", "chaos/+/+", QoS::AtLeastOnce),
    ("member1", SHARE, "$share/all/chaos/#", QoS::AtLeastOnce),
    ("member2", SHARE, "$share/all/chaos/#", QoS::AtLeastOnce),
    ("exact1", EXACT, "$share/exact/chaos/#", QoS::ExactlyOnce),
    ("exact2", EXACT, "$share/exact/chaos/#", QoS::ExactlyOnce),
];
const AUDIENCES: [&str; 4] = ["once", "often", SHARE, EXACT];
const EXACT: &str = "the share with QoS 2";
const SHARE: &str = "the share";

/// A message: its publisher and its number there.
type Name = (u64, u64);

/// The published and the received messages.
#[derive(Default)]
struct Seen {
    sent: BTreeMap<u64, u64>,
    acknowledged: HashSet<Name>,
    /// By audience, in the order of arrival.
    came: BTreeMap<&'static str, Vec<Name>>,
}

/// All of them.
pub struct Topics {
    seen: Arc<Mutex<Seen>>,
    publishers: Vec<JoinHandle<()>>,
    readers: Vec<JoinHandle<()>>,
    done: watch::Sender<bool>,
}

/// Makes the clients and starts them, for a campaign that `lasts` so long.
///
/// # Errors
/// When no port is free.
pub(super) async fn start(
    shared: &Shared,
    nodes: &[SocketAddr],
    service: &mut Asker,
    lasts: Duration,
) -> Result<Topics, String> {
    let door = relay(nodes.to_vec()).await.map_err(|error| error.to_string())?;
    configure(service).await?;
    let publishers: Vec<String> = (0..PUBLISHERS).map(|number| format!("publisher{number}")).collect();
    for name in publishers.iter().map(String::as_str).chain(READERS.map(|(name, ..)| name)) {
        let client = json!({ "password": PASSWORD, "publish": ["chaos/#"], "subscribe": ["chaos/#"] });
        service.insist(|| Call::new(Method::PUT, &["hub", "mqtt", "clients", name]).json(&client)).await;
    }
    let seen = Arc::<Mutex<Seen>>::default();
    let (done, until) = watch::channel(false);
    let mut readers = Vec::new();
    for reader in READERS {
        let (subscribed, mut is_subscribed) = watch::channel(false);
        let work = read(seen.clone(), door, reader, subscribed, until.clone());
        readers.push(tokio::spawn(work));
        // It must receive all messages published from now on.
        drop(is_subscribed.wait_for(|is| *is).await);
    }
    let every = (lasts * PUBLISHERS as u32 / MESSAGES_MAX).max(EVERY_MIN);
    let stop = || shared.stop.clone();
    let publishers = (0..PUBLISHERS).zip(publishers);
    let publishers = publishers
        .map(|(number, name)| tokio::spawn(publish(seen.clone(), door, (number, name), every, stop())))
        .collect();
    Ok(Topics { seen, publishers, readers, done })
}

/// Adapts the setting `mqtt` to this workload.
async fn configure(service: &mut Asker) -> Result<(), String> {
    let setting = json!({
        // The checker demands the order of each topic from a share, but a new hub's shares are work queues.
        "sharedSubscriptions": "orderPerTopic",
        // Health rightly warns of a backlog near this limit, whose default is below `BACKLOG_MAX`.
        "maxQueuedMessages": 4 * BACKLOG_MAX,
    });
    loop {
        let call = Call::new(Method::PUT, &["hub", "settings", "mqtt"]).json(&setting).if_match("*");
        match service.ask(call.map_err(|error| error.to_string())?).await {
            Answer::Done(_) => return Ok(()),
            Answer::Refused(status @ (StatusCode::NOT_FOUND | StatusCode::BAD_REQUEST)) => {
                return Err(format!("the hub refuses the setting mqtt with status {status}"));
            }
            Answer::Refused(_) | Answer::Unknown => sleep(Duration::from_millis(200)).await,
        }
    }
}

/// Publishes until told to stop, and until all of it is acknowledged.
async fn publish(
    seen: Arc<Mutex<Seen>>,
    door: Relay,
    (publisher, name): (u64, String),
    every: Duration,
    stop: watch::Receiver<bool>,
) {
    let qos = if publisher % 2 == 0 { QoS::AtLeastOnce } else { QoS::ExactlyOnce };
    let mut session = Session::new(name, PASSWORD, door);
    let mut next = 0;
    let mut due = interval(every);
    due.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut given_up = Instant::now() + PROGRESS_TIMEOUT;
    while Instant::now() < given_up {
        let is_over = *stop.borrow();
        if !is_over {
            given_up = Instant::now() + PROGRESS_TIMEOUT;
        } else if session.is_done() {
            return;
        }
        tokio::select! {
            event = session.next() => if let Event::Done(text) = event {
                seen.lock().acknowledged.extend(name_of(&text));
            },
            _ = due.tick() => if !is_over && session.has_room() && seen.lock().backlog() < BACKLOG_MAX {
                session.publish(&topic_of((publisher, next)), qos, false, format!("{publisher} {next}"));
                next += 1;
                seen.lock().sent.insert(publisher, next);
            },
        }
    }
}

fn topic_of((publisher, number): Name) -> String {
    format!("chaos/{publisher}/{}", number % TOPICS)
}

/// Parses the name in a message.
fn name_of(text: &str) -> Option<Name> {
    let (of, number) = text.split_once(' ')?;
    Some((of.parse().ok()?, number.parse().ok()?))
}

/// The name of a received message. One that nobody can have published to its topic gets a name that was never sent.
fn identify(message: &Message) -> Name {
    name_of(&message.text).filter(|name| topic_of(*name) == message.topic).unwrap_or((u64::MAX, 0))
}

/// Reads until told to stop.
async fn read(
    seen: Arc<Mutex<Seen>>,
    door: Relay,
    (name, audience, filter, qos): (&'static str, &'static str, &'static str, QoS),
    subscribed: watch::Sender<bool>,
    mut done: watch::Receiver<bool>,
) {
    let mut session = Session::new(name.to_owned(), PASSWORD, door);
    session.subscribe(filter, qos);
    loop {
        let event = tokio::select! {
            event = session.next() => event,
            _ = done.wait_for(|is| *is) => return,
        };
        match event {
            Event::Subscribed => drop(subscribed.send_replace(true)),
            Event::Came(message) | Event::Kept(message) => {
                seen.lock().came.entry(audience).or_default().push(identify(&message))
            }
            Event::Done(_) => {}
        }
    }
}

impl Topics {
    /// Waits until everything has come, and says what is wrong.
    pub async fn verify(self) -> Vec<String> {
        for publisher in self.publishers {
            drop(publisher.await);
        }
        // A subscriber that is slower than the publishers has a backlog. It is waited for as long as the backlog shrinks.
        let mut missing = self.seen.lock().missing();
        let mut progressed = Instant::now();
        eprintln!("MQTT topics: backlog of {AUDIENCES:?} when publishing ended: {missing:?}");
        while missing != [0; AUDIENCES.len()] && progressed.elapsed() < PROGRESS_TIMEOUT {
            let before = self.seen.lock().arrivals();
            sleep(Duration::from_secs(2)).await;
            // Counting what is missing keeps the readers waiting, so it is done only now and then while messages arrive.
            if self.seen.lock().arrivals() == before || progressed.elapsed() >= PROGRESS_TIMEOUT / 2 {
                let now = self.seen.lock().missing();
                if now != missing {
                    (missing, progressed) = (now, Instant::now());
                }
            }
        }
        // Duplicates may arrive late.
        sleep(Duration::from_secs(2)).await;
        self.done.send_replace(true);
        for reader in self.readers {
            drop(reader.await);
        }
        let seen = self.seen.lock();
        eprintln!("MQTT topics: {} messages acknowledged, missing: {missing:?}", seen.acknowledged.len());
        seen.verify()
    }
}

impl Seen {
    fn arrivals(&self) -> usize {
        self.came.values().map(Vec::len).sum()
    }

    /// How far the slowest audience is behind. A message that came twice counts twice, so this can be too low.
    fn backlog(&self) -> u64 {
        let slowest = AUDIENCES.iter().map(|audience| self.came.get(audience).map_or(0, Vec::len)).min();
        self.sent.values().sum::<u64>().saturating_sub(slowest.unwrap_or_default() as u64)
    }

    /// How many acknowledged messages each audience hasn't received.
    fn missing(&self) -> [usize; AUDIENCES.len()] {
        AUDIENCES.map(|audience| {
            let came: HashSet<Name> = self.came.get(audience).into_iter().flatten().copied().collect();
            self.acknowledged.difference(&came).count()
        })
    }

    fn verify(&self) -> Vec<String> {
        if self.acknowledged.is_empty() {
            return vec!["no message of an MQTT topic was acknowledged".to_owned()];
        }
        topic_violations(&self.history()).into_iter().map(|found| found.to_string()).collect()
    }

    /// The observations in a valid order: all subscriptions, then the publications, then the deliveries.
    fn history(&self) -> History {
        let mut records: Vec<Record> = Vec::new();
        let mut add = |record: Record| {
            let now = records.len() as u64;
            records.push(Record { invoke: now, complete: now, ..record });
        };
        let value = |(of, number): Name| (of << 32) | number;
        let topic = |name: Name| (name.0 << 32) | (name.1 % TOPICS);
        let audiences = || (PUBLISHERS as u32..).zip(AUDIENCES);
        for (process, name) in audiences() {
            let epoch = if name == "once" || name == EXACT { 2 } else { 1 };
            for key in (0..PUBLISHERS).flat_map(|of| (0..TOPICS).map(move |number| topic((of, number)))) {
                add(Record { key, epoch, ..Record::new(Kind::Subscribe, process, 0) });
            }
        }
        for (of, next) in &self.sent {
            for name in (0..*next).map(|number| (*of, number)) {
                let is_known = self.acknowledged.contains(&name);
                let outcome = if is_known { Outcome::Ok } else { Outcome::Unknown };
                let publish =
                    Record { outcome, epoch: 1 + of % 2, ..Record::new(Kind::Publish, *of as u32, 0) };
                add(Record { key: topic(name), value: value(name), ..publish });
            }
        }
        for (process, audience) in audiences() {
            for came in self.came.get(audience).into_iter().flatten().copied() {
                let partition = match audience {
                    // Its members take turns: what holds is the order of each topic.
                    SHARE => (came.1 % TOPICS) as u32,
                    // Messages that are bound to an offline member are overtaken.
                    EXACT => came.1 as u32,
                    _ => 0,
                };
                let key = topic(came);
                let value = value(came);
                add(Record { key, value, ..Record::new(Kind::Arrive, process, partition) });
            }
            add(Record::new(Kind::Quiet, process, 0));
        }
        History::from_records(records)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each kind of fault is found, and none where there is none.
    #[test]
    fn faults_are_found() {
        let good = || {
            let all = vec![(0, 0), (1, 0), (0, 5), (1, 5)];
            let came = AUDIENCES.map(|audience| (audience, all.clone()));
            let sent = [(0, 6), (1, 6)].into();
            let acknowledged = all.into_iter().collect();
            Seen { sent, acknowledged, came: came.into() }
        };
        assert!(good().missing() == [0; 4] && good().verify().is_empty());
        let check = |change: fn(&mut Seen), expected: &str| {
            let mut seen = good();
            change(&mut seen);
            let wrong = seen.verify();
            assert!(wrong.len() == 1 && wrong[0].contains(expected), "{expected}: {wrong:?}");
        };
        check(|seen| seen.came.get_mut("often").unwrap().truncate(3), "NeverArrived");
        check(|seen| seen.came.get_mut(SHARE).unwrap().truncate(3), "NeverArrived");
        check(|seen| seen.came.get_mut("once").unwrap().push((1, 0)), "ArrivedTwice");
        check(|seen| seen.came.get_mut(EXACT).unwrap().push((1, 0)), "ArrivedTwice");
        check(|seen| seen.came.get_mut("once").unwrap().push((1, 6)), "PhantomMessage");
        check(|seen| seen.came.get_mut("often").unwrap().swap(0, 2), "ArrivedLate");
        check(|seen| *seen = Seen::default(), "no message");
    }

    #[test]
    fn a_message_on_another_topic_was_never_sent() {
        let on = |topic: &str| identify(&Message { topic: topic.to_owned(), text: "1 7".to_owned() });
        assert_eq!((on("chaos/1/2"), on("chaos/1/3")), ((1, 7), (u64::MAX, 0)));
    }
}
