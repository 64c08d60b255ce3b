//! The observations of topic clients, as a history.

use fleetline_checker::{History, Kind, Outcome, Record, Recorder, hash_bytes};
use fleetline_session::Message;
use fleetline_topics::matching::matches;
use parking_lot::Mutex;
use tokio::time::Instant;

/// The numbers of publishers, of topics per publisher, of state topics, and of clients with wills.
const PUBLISHERS: u64 = 4;
pub(super) const TOPICS: u64 = 3;
pub(super) const STATES: u64 = 2;
pub(super) const WILLS: u64 = 2;
/// The publisher that mixes all levels of QoS: the last one.
pub(super) const MIXED: u64 = PUBLISHERS - 1;

pub(super) fn stream_topic(publisher: u64, number: u64) -> String {
    format!("line/{publisher}/{}", number % TOPICS)
}

pub(super) fn state_topic(state: u64) -> String {
    format!("state/{state}/now")
}

/// The topic on which a client with a will publishes its status.
pub(super) fn will_topic(client: u64) -> String {
    format!("state/will{client}/now")
}

/// The topics whose retained messages together exceed a connection's buffer.
pub(super) const FULL: &str = "full/#";

pub(super) fn full_topics() -> impl Iterator<Item = String> {
    (0..40).map(|number| format!("full/{number}"))
}

fn topics() -> Vec<String> {
    let streams = (0..PUBLISHERS).flat_map(|of| (0..TOPICS).map(move |number| stream_topic(of, number)));
    streams.chain(states()).chain(full_topics()).collect()
}

/// The topics whose retained messages change during a run.
pub(super) fn states() -> Vec<String> {
    (0..STATES).map(state_topic).chain((0..WILLS).map(will_topic)).collect()
}

#[derive(Default)]
struct Inner {
    recorder: Recorder,
    acknowledged: u64,
}

pub(super) struct Observations {
    begun: Instant,
    inner: Mutex<Inner>,
}

/// A published message that is in flight.
pub(super) struct Sent {
    pub(super) publish: Record,
    retain: bool,
}

impl Observations {
    pub(super) fn new(begun: Instant) -> Observations {
        Observations { begun, inner: Mutex::default() }
    }

    pub(super) fn process(&self) -> u32 {
        self.inner.lock().recorder.process()
    }

    pub(super) fn stamp(&self) -> u64 {
        self.inner.lock().recorder.stamp(self.begun.elapsed())
    }

    fn add(&self, record: Record) {
        self.inner.lock().recorder.add(record);
    }

    pub(super) fn history(&self) -> History {
        self.inner.lock().recorder.history()
    }

    pub(super) fn acknowledged(&self) -> u64 {
        self.inner.lock().acknowledged
    }

    /// Begins a publication at the current time.
    pub(super) fn begin_publish(
        &self,
        process: u32,
        topic: &str,
        text: &str,
        qos: u64,
        retain: bool,
    ) -> Sent {
        let key = hash_bytes(topic.as_bytes());
        let value = value(text);
        let invoke = self.stamp();
        let publish = Record { key, value, epoch: qos, invoke, ..Record::new(Kind::Publish, process, 0) };
        Sent { publish, retain }
    }

    /// Records the outcome of a publication, which may have taken effect until `complete`.
    pub(super) fn record_published(&self, sent: &Sent, outcome: Outcome, complete: u64) {
        let publish = Record { outcome, complete: complete.max(sent.publish.invoke), ..sent.publish };
        if outcome == Outcome::Ok {
            self.inner.lock().acknowledged += 1;
        }
        // A removal has no text that would identify it on arrival.
        if publish.value != 0 {
            self.add(publish);
        }
        if sent.retain {
            self.add(Record { kind: Kind::Write, epoch: 0, ..publish });
        }
    }

    /// The client got no acknowledgement and never sends the message again. A partitioned node may still store it, so
    /// it is exempt from the client's order (P23). It still must not replace a later retained message (P24).
    pub(super) fn record_abandoned(&self, sent: &Sent) {
        let publish = Record { outcome: Outcome::Unknown, complete: self.stamp(), ..sent.publish };
        self.add(Record { process: self.process(), ..publish });
        if sent.retain {
            self.add(Record { kind: Kind::Write, epoch: 0, ..publish });
        }
    }

    /// Records an audience's subscription to each topic that `filter` matches.
    pub(super) fn subscribed(&self, process: u32, filter: &str, qos: u64, invoke: u64) {
        let complete = self.stamp();
        for topic in topics().iter().filter(|topic| matches(filter, topic)) {
            let key = hash_bytes(topic.as_bytes());
            self.add(Record {
                key,
                epoch: qos,
                invoke,
                complete,
                ..Record::new(Kind::Subscribe, process, 0)
            });
        }
    }

    /// Records the arrival of a message.
    pub(super) fn record_arrival(&self, process: u32, message: &Message, order: Order) {
        let at = self.stamp();
        let key = hash_bytes(message.topic.as_bytes());
        let text = &message.text;
        let partition = match order {
            Order::OfPublisher => 0,
            Order::OfTopic => key as u32,
            Order::None => value(text) as u32,
        };
        let arrived = Record::new(Kind::Arrive, process, partition);
        if !text.is_empty() {
            self.add(Record { key, value: value(text), invoke: at, complete: at, ..arrived });
        }
    }

    /// Records a read of a topic's retained message that began at `invoke`. An empty text means that there is none.
    pub(super) fn record_retained(&self, process: u32, topic: &str, text: &str, invoke: u64) {
        let key = hash_bytes(topic.as_bytes());
        let value = value(text);
        let complete = self.stamp();
        self.add(Record { key, value, invoke, complete, ..Record::new(Kind::Get, process, 0) });
    }

    /// Records that an audience receives no further messages.
    pub(super) fn quiet(&self, process: u32) {
        let at = self.stamp();
        self.add(Record { invoke: at, complete: at, ..Record::new(Kind::Quiet, process, 0) });
    }
}

/// The order that is guaranteed to an audience.
#[derive(Clone, Copy)]
pub(super) enum Order {
    OfPublisher,
    /// The order within each topic, for the members of a shared subscription.
    OfTopic,
    /// No order. For example, a QoS 2 message that is bound to an offline member of a shared subscription is overtaken.
    None,
}

fn value(text: &str) -> u64 {
    if text.is_empty() { 0 } else { hash_bytes(text.as_bytes()) }
}
