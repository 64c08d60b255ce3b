//! The running readers, and which messages each of them has received.
//!
//! A message is identified by its [`stamp`], which `quiet::devices` makes unique and increasing. So neither a repeated
//! delivery nor a message of an earlier phase can hide a missing message.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use serde_json::Value;
use tokio::task::JoinSet;

use super::function::Memory;
use crate::load::{DRAIN, Tally};
use crate::report::round;
use crate::{Outcome, stamp};

/// The names of the readers in errors.
pub const GROUP: &str = "the consumer group";
pub const WEBHOOK: &str = "the webhook";
pub const BROWSER: &str = "a SignalR client";
const FUNCTION: &str = "the function";
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// What one reader has received in the current phase.
struct Received {
    /// The last stamp before the phase.
    after: u64,
    stamps: HashSet<u64>,
    /// From the due time of each message to its first arrival.
    latencies: Tally,
    /// All deliveries, including those of earlier phases.
    deliveries: u64,
}

impl Received {
    fn after(after: u64) -> Outcome<Received> {
        Ok(Received { after, stamps: HashSet::new(), latencies: Tally::new()?, deliveries: 0 })
    }
}

/// Where a reader notes its messages.
#[derive(Clone)]
pub struct Inbox(Arc<Mutex<Received>>);

impl Inbox {
    /// Notes the messages in bytes that cut no message in two.
    pub fn receive(&self, bytes: &[u8]) {
        stamp::Scanner::default().scan(bytes, |stamp| self.note(stamp));
    }

    pub fn note(&self, stamp: u64) {
        let mut received = self.0.lock();
        received.deliveries += 1;
        if stamp > received.after && received.stamps.insert(stamp) {
            received.latencies.received(stamp::now().saturating_sub(stamp), 1);
        }
    }

    fn messages(&self) -> u64 {
        self.0.lock().stamps.len() as u64
    }

    fn deliveries(&self) -> u64 {
        self.0.lock().deliveries
    }
}

#[derive(Default)]
pub struct Readers {
    inboxes: Vec<(&'static str, Inbox)>,
    /// A task ends only with an error.
    tasks: JoinSet<Outcome<()>>,
    /// The function without outputs, which has to be asked for its messages.
    function: Option<(Memory, Inbox)>,
    /// The latencies of the phase's twin updates.
    twin_updates: Option<Arc<Mutex<Tally>>>,
}

impl Readers {
    /// Adds a reader that must receive all messages from the next phase on.
    pub fn inbox(&mut self, name: &'static str) -> Outcome<Inbox> {
        let inbox = Inbox(Arc::new(Mutex::new(Received::after(0)?)));
        self.inboxes.push((name, inbox.clone()));
        Ok(inbox)
    }

    pub fn spawn(&mut self, task: impl Future<Output = Outcome<()>> + Send + 'static) {
        self.tasks.spawn(task);
    }

    pub fn add_function(&mut self, memory: Memory) -> Outcome<()> {
        self.function = Some((memory, self.inbox(FUNCTION)?));
        Ok(())
    }

    pub fn remove_function(&mut self) {
        self.function = None;
        self.inboxes.retain(|(name, _)| *name != FUNCTION);
    }

    /// Where devices note their twin updates.
    pub fn twin_updates(&mut self) -> Outcome<Arc<Mutex<Tally>>> {
        Ok(self.twin_updates.insert(Arc::new(Mutex::new(Tally::new()?))).clone())
    }

    /// From now on, only messages with a later stamp count.
    pub fn begin_phase(&self, last_stamp: u64) -> Outcome<()> {
        for (_, inbox) in &self.inboxes {
            *inbox.0.lock() = Received::after(last_stamp)?;
        }
        if let Some(updates) = &self.twin_updates {
            *updates.lock() = Tally::new()?;
        }
        Ok(())
    }

    /// Waits until each reader has all messages of the phase.
    ///
    /// # Errors
    /// When a reader fails, or messages are missing and nothing has arrived for [`DRAIN`].
    pub async fn wait_for(&mut self, messages: u64) -> Outcome<()> {
        let mut progress = (0, Instant::now());
        loop {
            if let Some(ended) = self.tasks.try_join_next() {
                ended??;
            }
            if let Some((memory, inbox)) =
                self.function.as_ref().filter(|(_, inbox)| inbox.messages() < messages)
            {
                inbox.receive(&memory.take().await?);
            }
            let Some(missing) = self.missing(messages) else { return Ok(()) };
            let deliveries: u64 = self.inboxes.iter().map(|(_, inbox)| inbox.deliveries()).sum();
            if deliveries > progress.0 {
                progress = (deliveries, Instant::now());
            } else if progress.1.elapsed() > DRAIN {
                return Err(missing.into());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Describes the first reader that lacks some of the phase's messages.
    fn missing(&self, messages: u64) -> Option<String> {
        let (name, inbox) = self.inboxes.iter().find(|(_, inbox)| inbox.messages() < messages)?;
        Some(format!("{name} has received only {} of {messages} messages", inbox.messages()))
    }

    /// Adds the fields of the browsers and of the twin updates, for a phase of this length.
    ///
    /// # Errors
    /// When devices should update their twins, and no update was confirmed.
    pub fn add_figures(&self, details: &mut Value, seconds: f64) -> Outcome<()> {
        let mut browsers = Tally::new()?;
        for (_, inbox) in self.inboxes.iter().filter(|(name, _)| *name == BROWSER) {
            browsers.add(std::mem::replace(&mut inbox.0.lock().latencies, Tally::new()?))?;
        }
        if browsers.done() > 0 {
            add_latencies(details, "browser", &browsers);
        }
        if let Some(updates) = &self.twin_updates {
            let updates = updates.lock();
            if updates.done() == 0 {
                return Err("no twin update was confirmed".into());
            }
            details["twin_per_s"] = round(updates.done() as f64 / seconds).into();
            add_latencies(details, "twin", &updates);
        }
        Ok(())
    }
}

fn add_latencies(details: &mut Value, name: &str, tally: &Tally) {
    details[format!("{name}_p50_ms")] = round(tally.millis(0.5)).into();
    details[format!("{name}_p99_ms")] = round(tally.millis(0.99)).into();
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn repeated_and_earlier_messages_hide_no_loss() {
        let mut readers = Readers::default();
        let (group, webhook) = (readers.inbox(GROUP).unwrap(), readers.inbox(WEBHOOK).unwrap());
        group.note(9);
        readers.begin_phase(10).unwrap();
        group.receive(br#"[{"time":"@0000000000000011"},{"time":"@0000000000000012"}]"#);
        [10, 11, 11].into_iter().for_each(|stamp| webhook.note(stamp));
        assert_eq!(readers.missing(2).unwrap(), "the webhook has received only 1 of 2 messages");
        webhook.note(12);
        assert_eq!(readers.missing(2), None);
        readers.begin_phase(12).unwrap();
        assert_eq!(readers.missing(1).unwrap(), "the consumer group has received only 0 of 1 messages");
    }

    #[tokio::test]
    async fn a_failed_reader_ends_the_wait() {
        let mut readers = Readers::default();
        readers.inbox(BROWSER).unwrap();
        readers.spawn(async { Err("disconnected".into()) });
        assert_eq!(readers.wait_for(1).await.unwrap_err().to_string(), "disconnected");
    }

    #[test]
    fn only_browsers_and_twins_have_latencies() {
        let (mut readers, mut details) = (Readers::default(), json!({}));
        readers.inbox(GROUP).unwrap().note(stamp::now());
        readers.add_figures(&mut details, 2.0).unwrap();
        assert_eq!(details, json!({}));
        readers.inbox(BROWSER).unwrap().note(stamp::now() - 5_000_000);
        let updates = readers.twin_updates().unwrap();
        updates.lock().received(100, 6);
        readers.add_figures(&mut details, 2.0).unwrap();
        assert!(details["browser_p50_ms"].as_f64().unwrap() > 4900.0, "{details}");
        assert_eq!((&details["twin_per_s"], &details["twin_p99_ms"]), (&json!(3.0), &json!(0.1)));
        readers.begin_phase(0).unwrap();
        assert!(readers.add_figures(&mut details, 2.0).is_err());
    }
}
