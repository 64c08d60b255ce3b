//! Publishers, subscribers and shared subscriptions whose sessions outlive connections and nodes. Also the clients that
//! write and read retained messages.

use std::collections::HashMap;
use std::time::Duration;

use fleetline_checker::Outcome;
use fleetline_mqtt::{QoS, split_shared};
use fleetline_session::{Event, Session};
use fleetline_topics::matching::matches;
use fleetline_types::situation;
use tokio::io::DuplexStream;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::cluster::Balancer;
use super::seen::{FULL, MIXED, Order, STATES, Sent, full_topics, state_topic, states, stream_topic};
use super::{LIVENESS_TIMEOUT, RunContext};
use crate::rng::Rng;

/// The scale of a connection's random lifetime, in milliseconds.
const CONNECTION_LIFETIME_MS: u64 = 8000;
/// The longest time for which a connection stays half-open on the server.
const HALF_OPEN_MS: u64 = 3000;
/// Bytes that each of the full topics retains.
const FULL_BYTES: usize = 3000;
/// A shared subscription whose members use QoS 2.
const EXACT: &str = "$share/exact/line/1/#";
/// The suffix of the QoS 0 messages of the publisher that mixes QoS levels.
const UNACKNOWLEDGED: &str = " unacknowledged";
/// How long a visitor stays subscribed.
const VISIT: Duration = Duration::from_secs(2);

/// A session whose connections break at random. The server may notice a break late.
struct Client {
    session: Session<Balancer>,
    rng: Rng,
    breaks: Instant,
}

impl Client {
    fn new(run_context: &RunContext, name: &str, stream: u64) -> Client {
        let session = Session::new(name.to_owned(), "", Balancer(run_context.cluster.clone()));
        let mut rng = run_context.rng(3000 + stream);
        let breaks = Instant::now() + Duration::from_millis(rng.below(CONNECTION_LIFETIME_MS));
        Client { session, rng, breaks }
    }

    /// The next event. Returns `None` at `until`, or when it is time to break the connection.
    async fn next(&mut self, until: Instant) -> Option<Event> {
        tokio::select! {
            biased;
            event = self.session.next() => Some(event),
            () = sleep_until(until.min(self.breaks)) => {
                if Instant::now() >= self.breaks {
                    self.drop_connection();
                }
                None
            }
        }
    }

    fn drop_connection(&mut self) {
        self.breaks = Instant::now()
            + Duration::from_millis(CONNECTION_LIFETIME_MS / 4 + self.rng.below(CONNECTION_LIFETIME_MS));
        let Some(open) = self.session.lose() else { return };
        let half_open = Duration::from_millis(self.rng.below(2) * self.rng.below(HALF_OPEN_MS));
        tokio::spawn(hold(open, half_open));
    }
}

/// Keeps the server's side of a connection open after its client has abandoned it.
async fn hold(open: DuplexStream, time: Duration) {
    sleep(time).await;
    drop(open);
}

fn qos_of(number: u64) -> QoS {
    [QoS::AtMostOnce, QoS::AtLeastOnce, QoS::ExactlyOnce][number as usize]
}

/// Publishes retained messages that together exceed a connection's buffer.
pub(super) async fn fill(run_context: &RunContext) -> Result<(), String> {
    let seen = &run_context.seen;
    let process = run_context.seen.process();
    let mut client = Client::new(run_context, "filler", 400);
    let mut sent = HashMap::new();
    for (number, topic) in (0..).zip(full_topics()) {
        let text = format!("full {number}{}", ".".repeat(FULL_BYTES));
        sent.insert(text.clone(), seen.begin_publish(process, &topic, &text, 2, true));
        client.session.publish(&topic, QoS::ExactlyOnce, true, text);
    }
    let filled = async {
        while !client.session.is_done() {
            if let Some(Event::Done(text)) = client.next(Instant::now() + LIVENESS_TIMEOUT).await
                && let Some(sent) = sent.remove(&text)
            {
                seen.record_published(&sent, Outcome::Ok, seen.stamp());
            }
        }
    };
    timeout(LIVENESS_TIMEOUT, filled)
        .await
        .map_err(|_| "liveness: topics can't be filled in a calm cluster".to_owned())
}

/// Starts the readers that subscribe before anything is published, and the readers that subscribe later. The members of
/// a shared subscription count as one audience.
pub(super) async fn readers(run_context: &RunContext) -> Result<Vec<JoinHandle<()>>, String> {
    let share = run_context.seen.process();
    let exact = run_context.seen.process();
    let new = || run_context.seen.process();
    // In runs where QoS 0 messages may bypass the log, narrow the filter, so that some topics have no shared
    // subscriber.
    let may_bypass_log = run_context.cluster.nodes == 1 || run_context.seed.is_multiple_of(3);
    let shared = if may_bypass_log { "$share/all/line/1/#" } else { "$share/all/line/#" };
    let all = [
        ("once", "#", 2, new(), 0),
        ("often", "line/+/+", 1, new(), 0),
        ("one", "line/1/#", 2, new(), 0),
        ("slow", "line/#", 1, new(), 40),
        ("member1", shared, 1, share, 0),
        ("member2", shared, 1, share, 0),
        ("member3", shared, 1, share, 10),
        ("exact1", EXACT, 2, exact, 0),
        ("exact2", EXACT, 2, exact, 10),
    ];
    let mut tasks = Vec::new();
    for (number, reader) in (0..).zip(all) {
        let (subscribed, is_subscribed) = tokio::sync::oneshot::channel();
        tasks.push(tokio::spawn(read(run_context.clone(), number, reader, Some(subscribed))));
        let outcome = timeout(LIVENESS_TIMEOUT, is_subscribed).await;
        outcome.map_err(|_| format!("liveness: {} can't subscribe in a calm cluster", reader.0))?.ok();
    }
    let late =
        [("late1", "state/#"), ("late2", "state/#"), ("late3", "state/#"), ("late4", FULL), ("late5", FULL)];
    for (number, (name, filter)) in (50..).zip(late) {
        let late = (name, filter, 2, new(), 0);
        let run_context = run_context.clone();
        tasks.push(tokio::spawn(async move {
            sleep(Duration::from_millis(run_context.rng(number).below(12_000))).await;
            read(run_context, number, late, None).await;
        }));
    }
    Ok(tasks)
}

/// A reader's name, filter, QoS, audience, and longest processing time per message in milliseconds.
type Reader = (&'static str, &'static str, u64, u32, u64);

async fn read(
    run_context: RunContext,
    number: u64,
    (name, filter, qos, audience, slow_ms): Reader,
    subscribed: Option<tokio::sync::oneshot::Sender<()>>,
) {
    let seen = run_context.seen.clone();
    let mut done = run_context.done.clone();
    let mut subscribed = subscribed;
    let mut client = Client::new(&run_context, name, number);
    let (wanted, order) = match split_shared(filter) {
        Ok(Some((_, filter))) if qos == 2 || !run_context.cluster.shares_keep_order() => {
            (filter, Order::None)
        }
        Ok(Some((_, filter))) => (filter, Order::OfTopic),
        _ => (filter, Order::OfPublisher),
    };
    let begun = seen.stamp();
    client.session.subscribe(filter, qos_of(qos));
    // The reader's view of each topic's current value.
    let mut view: HashMap<String, String> = HashMap::new();
    while !*done.borrow() {
        let event = tokio::select! {
            event = client.next(Instant::now() + LIVENESS_TIMEOUT) => event,
            _ = done.changed() => break,
        };
        match event {
            Some(Event::Subscribed) => {
                seen.subscribed(audience, wanted, qos, begun);
                match subscribed.take() {
                    Some(subscribed) => drop(subscribed.send(())),
                    // Break the connection before the retained messages arrive.
                    None if client.rng.below(2) == 0 => client.drop_connection(),
                    None => {}
                }
            }
            Some(Event::Came(message)) => {
                // A share can't know when a message of QoS 0 has arrived, and may give the next one to another member.
                let is_unordered = matches!(order, Order::OfTopic) && message.text.ends_with(UNACKNOWLEDGED);
                seen.record_arrival(audience, &message, if is_unordered { Order::None } else { order });
                view.insert(message.topic, message.text);
            }
            Some(Event::Kept(message)) => {
                seen.record_retained(audience, &message.topic, &message.text, begun);
                view.insert(message.topic, message.text);
            }
            Some(Event::Done(_)) | None => {}
        }
        // A slow reader speeds up once publishing has stopped, so that it finishes soon.
        if slow_ms > 0 && !run_context.stopped() {
            sleep(Duration::from_millis(client.rng.below(slow_ms))).await;
        }
    }
    // End-to-end QoS 2 has no duplicates, so the last received message is the topic's retained message.
    let qos2_topics =
        (0..STATES).filter(|number| change_qos(*number) == 2).map(state_topic).chain(full_topics());
    for topic in qos2_topics.filter(|topic| name.starts_with("late") && matches(wanted, topic)) {
        let now = seen.stamp();
        seen.record_retained(audience, &topic, view.get(&topic).map_or("", String::as_str), now);
    }
    seen.quiet(audience);
}

/// The QoS with which a state is published.
fn change_qos(number: u64) -> u64 {
    1 + number % 2
}

/// Starts the publishers, and the clients that read retained messages.
pub(super) fn writers(run_context: &RunContext) -> Vec<JoinHandle<()>> {
    let streams = (0..MIXED).map(|number| tokio::spawn(publish(run_context.clone(), number)));
    let streams = streams.chain([tokio::spawn(publish_mixed(run_context.clone()))]);
    let states = (0..STATES).map(|number| tokio::spawn(change(run_context.clone(), number)));
    streams.chain(states).chain([tokio::spawn(visit(run_context.clone()))]).collect()
}

/// Publishes a stream of messages, large ones among them.
async fn publish(run_context: RunContext, number: u64) {
    let seen = &run_context.seen;
    let process = run_context.seen.process();
    let mut client = Client::new(&run_context, &format!("publisher{number}"), 100 + number);
    let qos = 1 + number % 2;
    let (mut sent, mut count): (HashMap<String, Sent>, u64) = (HashMap::new(), 0);
    let mut due = Instant::now();
    while !run_context.stopped() || !client.session.is_done() {
        if let Some(Event::Done(text)) = client.next(due.max(Instant::now() + Duration::from_millis(1))).await
            && let Some(sent) = sent.remove(&text)
        {
            seen.record_published(&sent, Outcome::Ok, seen.stamp());
        }
        if run_context.stopped() || Instant::now() < due || !client.session.has_room() {
            continue;
        }
        let size = if client.rng.below(20) == 0 { client.rng.below(60_000) as usize } else { 0 };
        let text = format!("{number} {count}{}", ".".repeat(size));
        let topic = stream_topic(number, count);
        // Publisher 0 mixes in QoS 0 messages, but only on a single node. In a cluster, an isolated node may deliver
        // them late.
        let is_mixed = number == 0 && run_context.cluster.nodes == 1;
        let qos = if is_mixed && client.rng.below(3) == 0 { 0 } else { qos };
        let publish = seen.begin_publish(process, &topic, &text, qos, false);
        client.session.publish(&topic, qos_of(qos), false, text.clone());
        match qos {
            0 => seen.record_published(&publish, Outcome::Ok, seen.stamp()),
            _ => drop(sent.insert(text, publish)),
        }
        count += 1;
        // Sometimes many at once.
        let pause = if client.rng.below(8) == 0 { 500 } else { 10 };
        due = Instant::now() + Duration::from_millis(client.rng.below(pause));
    }
}

/// Publishes a stream in which each message has a QoS of its own.
///
/// A QoS 0 message is never resent, so its order is guaranteed only within a connection. It is recorded in the
/// publisher's order if acknowledged messages of the same connection surround it. Otherwise it is recorded under a
/// separate process.
async fn publish_mixed(run_context: RunContext) {
    let seen = &run_context.seen;
    let process = run_context.seen.process();
    let mut client = Client::new(&run_context, &format!("publisher{MIXED}"), 100 + MIXED);
    let mut sent: HashMap<String, Sent> = HashMap::new();
    // Messages of QoS 0, each with its connection if that has carried a higher QoS before it.
    let mut unconfirmed: Vec<(Sent, Option<u64>)> = Vec::new();
    let mut count = 0;
    let mut due = Instant::now();
    let mut last_connection = None;
    while !run_context.stopped() || !client.session.is_done() {
        if let Some(Event::Done(text)) = client.next(due.max(Instant::now() + Duration::from_millis(1))).await
            && let Some(done) = sent.remove(&text)
        {
            seen.record_published(&done, Outcome::Ok, seen.stamp());
            let is_surrounded = |(earlier, connection): &mut (Sent, Option<u64>)| {
                earlier.publish.invoke < done.publish.invoke
                    && connection.is_some()
                    && *connection == client.session.connection()
            };
            for (earlier, _) in unconfirmed.extract_if(.., is_surrounded) {
                seen.record_published(&earlier, Outcome::Ok, earlier.publish.invoke);
            }
        }
        if run_context.stopped() || Instant::now() < due || !client.session.has_room() {
            continue;
        }
        let qos = client.rng.below(3);
        let connection = client.session.connection();
        let ending = if qos == 0 { UNACKNOWLEDGED } else { "" };
        let text = format!("{MIXED} {count}{ending}");
        let topic = stream_topic(MIXED, count);
        let publish = seen.begin_publish(process, &topic, &text, qos, false);
        client.session.publish(&topic, qos_of(qos), false, text.clone());
        if qos == 0 {
            unconfirmed.push((publish, connection.filter(|_| connection == last_connection)));
        } else {
            sent.insert(text, publish);
            last_connection = connection;
        }
        count += 1;
        // After a long pause, a QoS 0 message may bypass the log in a cluster too.
        let pause = if client.rng.below(8) == 0 { 1500 } else { 10 };
        due = Instant::now() + Duration::from_millis(client.rng.below(pause));
    }
    for (mut alone, _) in unconfirmed {
        alone.publish.process = seen.process();
        seen.record_published(&alone, Outcome::Ok, alone.publish.invoke);
    }
}

/// Replaces a topic's retained message, and sometimes removes it, one change at a time.
async fn change(run_context: RunContext, number: u64) {
    let seen = &run_context.seen;
    let process = run_context.seen.process();
    let mut client = Client::new(&run_context, &format!("state{number}"), 200 + number);
    let topic = state_topic(number);
    let qos = change_qos(number);
    for count in 0.. {
        if run_context.stopped() {
            return;
        }
        let text = if client.rng.below(6) == 0 { String::new() } else { format!("state{number} {count}") };
        let sent = seen.begin_publish(process, &topic, &text, qos, true);
        client.session.publish(&topic, qos_of(qos), true, text);
        while !client.session.is_done() {
            client.next(Instant::now() + LIVENESS_TIMEOUT).await;
        }
        seen.record_published(&sent, Outcome::Ok, seen.stamp());
        // Some values stay for a while, so that a reader can notice if an older value reappears.
        let longest = if client.rng.below(3) == 0 { 3000 } else { 300 };
        let pause = Instant::now() + Duration::from_millis(client.rng.below(longest));
        while Instant::now() < pause {
            client.next(pause).await;
        }
    }
}

/// Repeatedly connects with a new client ID, and reads retained messages.
async fn visit(run_context: RunContext) {
    let seen = &run_context.seen;
    let process = run_context.seen.process();
    let mut rng = run_context.rng(9);
    for count in 0.. {
        if run_context.stopped() {
            return;
        }
        let mut client = Client::new(&run_context, &format!("visitor{count}"), 300 + count);
        let filters = ["state/#", "+/0/now", "state/1/now"];
        let begun = seen.stamp();
        client.session.subscribe(filters[rng.below(3) as usize], qos_of(rng.below(3)));
        let until = Instant::now() + VISIT;
        while Instant::now() < until {
            if let Some(Event::Kept(message)) = client.next(until).await {
                situation("a visitor is told what a topic retains");
                seen.record_retained(process, &message.topic, &message.text, begun);
            }
        }
    }
}

/// Reads the retained messages of all state topics at the end. A topic without a message is recorded as empty.
pub(super) async fn read_all_retained(run_context: &RunContext) {
    let seen = &run_context.seen;
    let process = run_context.seen.process();
    let begun = seen.stamp();
    let mut session = Session::new("last".to_owned(), "", Balancer(run_context.cluster.clone()));
    session.subscribe("state/#", QoS::AtLeastOnce);
    let until = Instant::now() + 2 * VISIT;
    let mut retained = HashMap::new();
    while let Ok(event) = timeout(until - Instant::now(), session.next()).await {
        if let Event::Kept(message) = event {
            retained.insert(message.topic, message.text);
        }
    }
    for topic in states() {
        seen.record_retained(process, &topic, retained.get(&topic).map_or("", String::as_str), begun);
    }
}
