//! The retained messages that new subscriptions have yet to get. They are looked up for many subscriptions at the same time.
//!
//! Each lookup is a round trip to a leader, and a client's other messages wait for all of them. Most lookups find one small
//! message or none. The number of concurrent lookups doubles as long as their results are small.

use std::collections::BTreeMap;
use std::sync::Arc;

use fleetline_hub::stream::HubError;
use fleetline_topics_service::{RetainedCursor, RetainedReader};
use fleetline_types::{Offset, PartitionId};
use futures::future::join_all;

use super::open_session::OpenSession;
use super::subscriptions::Subscriptions;

/// The most subscriptions in one survey.
const SURVEYED_MAX: usize = 1000;
/// The most concurrent lookups.
const WIDTH_MAX: u8 = 64;
/// Bytes of the results that wait for their turn. Results beyond that are read again later.
const BYTES_MAX: usize = 512 << 10;

/// The retained messages that a subscription has yet to get.
pub(super) struct PendingRetained {
    pub(super) messages: RetainedCursor,
    stage: Stage,
    /// The offsets from which the subscription gets messages from the log. By default, those at which it started.
    pub(super) until: BTreeMap<PartitionId, Offset>,
}

/// How far the retained messages of a subscription have been read.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    New,
    /// It is known which partitions are worth reading.
    Surveyed,
    /// The first page was read.
    Begun,
}

/// Reads a subscription's first page. `false`: no retained message matches.
async fn first_page(
    reader: &Arc<RetainedReader>,
    subscriptions: &Subscriptions,
    number: u32,
    pending: &mut PendingRetained,
) -> (u32, Result<bool, HubError>) {
    let since = subscriptions.get(&number).map(|subscription| &subscription.since);
    let until =
        |partition: PartitionId| pending.until.get(&partition).or_else(|| since?.get(&partition)).copied();
    (number, reader.read_retained(&mut pending.messages, until).await)
}

/// The pending retained messages of a connection. The newest subscription is served first.
pub(super) struct RetainedBacklog {
    pending: BTreeMap<u32, Box<PendingRetained>>,
    /// The messages of repeated subscriptions wait until the client has got its backlog.
    waiting: Option<Box<Waiting>>,
    /// For how many subscriptions retained messages are looked up at the same time.
    prefetch_width: u8,
}

#[derive(Default)]
struct Waiting {
    pending: BTreeMap<u32, Box<PendingRetained>>,
    /// The end of the backlog in each partition.
    ends: BTreeMap<PartitionId, Offset>,
}

impl Default for RetainedBacklog {
    fn default() -> RetainedBacklog {
        RetainedBacklog { pending: BTreeMap::new(), waiting: None, prefetch_width: 1 }
    }
}

impl RetainedBacklog {
    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.pending.is_empty()
    }

    pub(super) fn get(&self, number: u32) -> Option<&PendingRetained> {
        self.pending.get(&number).or_else(|| self.waiting.as_ref()?.pending.get(&number)).map(Box::as_ref)
    }

    pub(super) fn get_mut(&mut self, number: u32) -> Option<&mut PendingRetained> {
        let waiting = self.waiting.as_mut().and_then(|waiting| waiting.pending.get_mut(&number));
        self.pending.get_mut(&number).or(waiting).map(Box::as_mut)
    }

    /// Makes a subscription get the retained messages of this cursor, up to the offsets `until`. It first gets the log up to them.
    pub(super) fn add(
        &mut self,
        number: u32,
        messages: RetainedCursor,
        until: BTreeMap<PartitionId, Offset>,
    ) {
        self.remove(number);
        let pending = Box::new(PendingRetained { messages, stage: Stage::New, until });
        if pending.until.is_empty() {
            self.pending.insert(number, pending);
            return;
        }
        let waiting = self.waiting.get_or_insert_default();
        for (partition, until) in &pending.until {
            let end = waiting.ends.entry(*partition).or_default();
            *end = (*end).max(*until);
        }
        waiting.pending.insert(number, pending);
    }

    pub(super) fn remove(&mut self, number: u32) {
        self.pending.remove(&number);
        self.waiting.as_mut().and_then(|waiting| waiting.pending.remove(&number));
    }

    /// Releases the messages that wait for the backlog, if the client's `position` in each partition is beyond it. Returns
    /// whether it did.
    #[inline]
    pub(super) fn release(&mut self, position: impl Fn(PartitionId) -> Option<Offset>) -> bool {
        let has_passed = |waiting: &mut Box<Waiting>| {
            waiting.ends.retain(|partition, end| position(*partition).is_some_and(|at| at < *end));
            waiting.ends.is_empty()
        };
        let released = self.waiting.take_if(has_passed);
        released.map(|mut waiting| self.pending.append(&mut waiting.pending)).is_some()
    }

    /// Whether [`RetainedBacklog::prefetch`] has to be called before the next subscription can be served.
    pub(super) fn needs_prefetch(&self) -> bool {
        self.pending.last_key_value().is_some_and(|(_, pending)| pending.stage != Stage::Begun)
    }

    /// Takes out the messages that are sent next, with the number of their subscription.
    pub(super) fn take(&mut self) -> Option<(u32, Box<PendingRetained>)> {
        self.pending.pop_last()
    }

    /// Returns the messages that couldn't be sent yet.
    pub(super) fn put_back(&mut self, number: u32, pending: Box<PendingRetained>) {
        self.pending.insert(number, pending);
    }

    /// Frees the node that an emptied map keeps.
    #[inline]
    pub(super) fn release_memory(&mut self) {
        if self.pending.is_empty() {
            self.pending = BTreeMap::new();
        }
    }

    /// Drops the partitions without a match for the subscriptions whose retained messages are sent next.
    async fn survey(&mut self, reader: &RetainedReader, session: &mut OpenSession) -> Result<(), HubError> {
        let mut numbers = Vec::new();
        let mut wanted = Vec::new();
        for (number, pending) in self.pending.iter_mut().rev().take(SURVEYED_MAX) {
            if pending.stage != Stage::New {
                break;
            }
            numbers.push(*number);
            wanted.push(&mut pending.messages);
        }
        reader.survey_retained(wanted).await?;
        for number in numbers {
            let Some(pending) = self.pending.get_mut(&number) else { continue };
            pending.stage = Stage::Surveyed;
            if pending.messages.is_finished() {
                self.pending.remove(&number);
                session.subscription_changed(number);
            }
        }
        Ok(())
    }

    /// Reads the first page for the subscriptions whose retained messages are sent next.
    pub(super) async fn prefetch(
        &mut self,
        reader: &Arc<RetainedReader>,
        subscriptions: &Subscriptions,
        session: &mut OpenSession,
    ) -> Result<(), HubError> {
        if self.pending.last_key_value().is_some_and(|(_, pending)| pending.stage == Stage::New) {
            return self.survey(reader, session).await;
        }
        let mut reads = Vec::new();
        for (number, pending) in self.pending.iter_mut().rev().take(self.prefetch_width.into()) {
            if pending.stage != Stage::Begun {
                reads.push(first_page(reader, subscriptions, *number, pending));
            }
        }
        let outcomes = join_all(reads).await;
        let mut bytes = 0;
        let mut failure = None;
        for (number, outcome) in outcomes {
            let Some((pending, subscription)) = self.pending.get_mut(&number).zip(subscriptions.get(&number))
            else {
                continue;
            };
            match outcome {
                Ok(true) if bytes <= BYTES_MAX => {
                    bytes += pending.messages.page_bytes();
                    pending.stage = Stage::Begun;
                }
                Ok(true) => {
                    pending.messages =
                        RetainedCursor::resume(&subscription.row.filter, &pending.messages.row(Vec::new()))
                }
                Ok(false) => {
                    self.pending.remove(&number);
                    session.subscription_changed(number);
                }
                Err(error) => failure = Some(error),
            }
        }
        self.prefetch_width = if bytes <= BYTES_MAX { (2 * self.prefetch_width).min(WIDTH_MAX) } else { 1 };
        failure.map_or(Ok(()), Err)
    }
}
