//! Reads the retained messages that match a filter, page by page, as fast as the client takes them.
//!
//! Many clients often want the same pages at once, after an outage or because they run the same program. So subscribers share
//! recent pages (`page_cache`). A subscriber gets all changes after its subscription from the log, and the partition's tail
//! knows whether a retained message has changed since a page was read.
//!
//! A reader without a subscription, such as a listing, doesn't use the cache.

use std::sync::Arc;

use bytes::Bytes;
use fleetline_devices::{AskDocuments, Request};
use fleetline_hub::devices::hub::DeviceHub;
use fleetline_hub::stream::HubError;
use fleetline_runtime::{Codec, Table};
use fleetline_topics::{Message, message};
use fleetline_types::{Offset, PartitionId, TimestampMs, situation};

use super::cursor::RetainedCursor;
use super::page_cache::{Key, PAGE_SIZE, Page, PageCache, name};
use crate::delivery::tails::Tails;
use crate::error::hub_error;
use crate::tasks::Tasks;

/// The bytes of a partition that are read ahead, and the number of partitions that are read ahead.
const AHEAD_BYTES: usize = 4 << 20;
const AHEAD_PARTITIONS: usize = 2;

/// The retained messages by topic, as stored batches.
pub(super) const RETAINED_MESSAGES: Table<Bytes> = Table::new(message::RETAINED, Codec::RAW);

/// Reads retained messages.
pub struct RetainedReader {
    pub(super) devices: Arc<dyn DeviceHub>,
    tails: Arc<Tails>,
    cache: PageCache,
    tasks: Tasks,
}

impl RetainedReader {
    pub(crate) fn new(devices: Arc<dyn DeviceHub>, tails: Arc<Tails>, tasks: Tasks) -> RetainedReader {
        let cache = PageCache::new(&devices.memory_pool());
        RetainedReader { devices, tails, cache, tasks }
    }

    /// A cursor before the first retained message that matches a filter.
    pub(crate) fn cursor(&self, filter: &str) -> RetainedCursor {
        let mut partitions = self.tails.reached(filter);
        // Device partitions retain nothing.
        partitions.retain(|partition| partition.number_of_topics().is_some());
        RetainedCursor::from(filter, partitions, String::new())
    }

    /// Frees the cached pages if none was used since the last call.
    pub(crate) fn evict_if_idle(&self) {
        self.cache.evict_if_idle();
    }

    /// Reads the next page that has messages. Returns `false` at the end. `since` gives the offset from which the subscriber
    /// gets a partition's messages from the log, or `None` for a reader without a subscription.
    ///
    /// # Errors
    /// When a partition doesn't answer. The call can be repeated.
    pub async fn read_retained(
        self: &Arc<Self>,
        cursor: &mut RetainedCursor,
        since: impl Fn(PartitionId) -> Option<Offset>,
    ) -> Result<bool, HubError> {
        loop {
            let Some(partition) = cursor.partitions.last().copied() else { return Ok(false) };
            let Some(from) = cursor.next.clone() else {
                cursor.partitions.pop();
                (cursor.from, cursor.next) = (String::new(), Some(String::new()));
                (cursor.page, cursor.seen, cursor.end) = (Arc::default(), 0, None);
                continue;
            };
            // A filter without wildcards matches one message at most.
            let is_over = cursor.is_one() && !from.is_empty();
            let key = Key { partition, prefix: name(cursor.literal()), from };
            let page = match since(partition).filter(|_| !cursor.is_one()) {
                _ if is_over => Arc::default(),
                None => Arc::new(self.page(&key, cursor.is_one()).await?),
                Some(start) => {
                    let page = self.shared_page(&key, start, &mut cursor.end).await?;
                    if page.is_full() {
                        self.read_ahead(cursor, &key, &page, &since);
                    }
                    page
                }
            };
            (cursor.from, cursor.next) = (key.from, page.next(&cursor.filter));
            (cursor.page, cursor.seen) = (page, 0);
            if !cursor.page.messages.is_empty() {
                return Ok(true);
            }
        }
    }

    /// Starts to read what follows a full page while that page is sent. Each page says where the next page starts, so only
    /// different partitions can be read concurrently. Each partition is read ahead once, even if its pages are evicted before
    /// they are used.
    fn read_ahead(
        self: &Arc<Self>,
        cursor: &mut RetainedCursor,
        key: &Key,
        page: &Page,
        since: impl Fn(PartitionId) -> Option<Offset>,
    ) {
        let current = cursor.partitions.len() - 1;
        let later = current.saturating_sub(AHEAD_PARTITIONS)..cursor.not_begun.min(current);
        cursor.not_begun = later.start;
        let first =
            |partition: &PartitionId| Key { partition: *partition, from: String::new(), ..key.clone() };
        let later = cursor.partitions[later].iter().map(|partition| (first(partition), AHEAD_BYTES));
        let next = page.next(&cursor.filter).map(|from| (Key { from, ..key.clone() }, 0));
        for (mut key, mut room) in next.into_iter().chain(later).filter(|(key, _)| !self.cache.has(key)) {
            let Some(since) = since(key.partition) else { continue };
            let reader = self.clone();
            let filter = cursor.filter.clone();
            self.tasks.spawn(async move {
                // If this fails, the page is read again when it is needed.
                while let Ok(page) = reader.shared_page(&key, since, &mut None).await
                    && let Some(from) = page.next(&filter).filter(|_| page.is_full())
                    && let Some(left) = room.checked_sub(page.bytes())
                {
                    (key.from, room) = (from, left);
                    if reader.cache.has(&key) {
                        return;
                    }
                }
            });
        }
    }

    /// The next retained message that hasn't expired, for a reader without a subscription.
    ///
    /// # Errors
    /// When a partition doesn't answer. The call can be repeated.
    pub async fn next_retained(
        self: &Arc<Self>,
        cursor: &mut RetainedCursor,
    ) -> Result<Option<(PartitionId, Message)>, HubError> {
        loop {
            while let Some((partition, message)) = cursor.take() {
                if message.lives_by(|| TimestampMs(self.devices.now_ms())) != Some(0) {
                    return Ok(Some((partition, message.clone())));
                }
            }
            if !self.read_retained(cursor, |_| None).await? {
                return Ok(None);
            }
        }
    }

    /// A page for a subscriber that gets the messages from `since` on from the log. Like a fresh read, it reflects all
    /// messages that were acknowledged before the subscriber asked.
    async fn shared_page(
        &self,
        key: &Key,
        since: Offset,
        end: &mut Option<Offset>,
    ) -> Result<Arc<Page>, HubError> {
        // The newest change that the tail has seen, if the tail has reached `up_to`.
        let changed = |up_to: Offset| {
            let seen = self.tails.tail(key.partition).retained_before();
            seen.filter(|(_, now)| *now >= up_to)
        };
        let Some((before, now)) = changed(since) else { return self.page(key, false).await.map(Arc::new) };
        let (entry, is_cached) = self.cache.at(key, before, now);
        if is_cached {
            let end = match *end {
                Some(end) => end,
                None => *end.insert(self.end_of(key.partition).await?),
            };
            if !changed(end).is_some_and(|(before, _)| entry.has(before)) {
                return self.page(key, false).await.map(Arc::new);
            }
            situation("clients share what was read of retained messages");
        }
        let read = async || {
            let page = Arc::new(self.page(key, false).await?);
            self.cache.count(key, &entry, &page);
            Ok::<_, HubError>(page)
        };
        entry.page.get_or_try_init(read).await.cloned()
    }

    /// An offset after all messages that were acknowledged before this call.
    async fn end_of(&self, partition: PartitionId) -> Result<Offset, HubError> {
        // No document has an empty name, so the answer has only the end of the log.
        let answer = self.devices.ask(partition, Request::Documents(AskDocuments::one(""))).await?;
        Ok(Offset(answer.end))
    }

    async fn page(&self, key: &Key, is_one: bool) -> Result<Page, HubError> {
        let prefix = topic_in(&key.prefix);
        if is_one {
            let found =
                RETAINED_MESSAGES.get(&*self.devices, key.partition, prefix).await.map_err(hub_error)?;
            return Ok(Page {
                messages: found.value.iter().filter_map(message::of_document).collect(),
                last: None,
            });
        }
        let mut scan = RETAINED_MESSAGES
            .scan(&*self.devices, key.partition, prefix)
            .starting_at(topic_in(&key.from))
            .page_size(PAGE_SIZE);
        let mut entries = scan.next_page().await.map_err(hub_error)?.unwrap_or_default();
        let messages = entries.iter().filter_map(|entry| message::of_document(&entry.value)).collect();
        Ok(Page { messages, last: entries.pop().map(|entry| entry.key) })
    }
}

/// The topic in a document name, which may be empty.
fn topic_in(name: &str) -> &str {
    name.strip_prefix(message::RETAINED).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::super::tests::{retain, topics};
    use super::*;
    use crate::delivery::tail::Subscriber;
    use crate::service::Topics;

    const TOPICS: usize = PAGE_SIZE as usize + 100;

    async fn retain_state(topics: &Topics, number: usize, payload: &str) {
        retain(topics, &format!("site/{number}/state"), payload).await;
    }

    /// Subscribes, and returns the retained messages and their first page.
    async fn subscribe_and_read(topics: &Arc<Topics>, filter: &str) -> (BTreeMap<String, Bytes>, Arc<Page>) {
        let open = topics.opened().unwrap();
        let subscriber = Subscriber { mailbox: Arc::default(), number: 1 };
        let since: BTreeMap<_, _> = open.subscribe(filter, &subscriber).await.unwrap().into_iter().collect();
        let mut cursor = RetainedCursor::new(open, filter);
        let mut received = BTreeMap::new();
        let mut first = None;
        while open
            .retained
            .read_retained(&mut cursor, |partition| since.get(&partition).copied())
            .await
            .unwrap()
        {
            first.get_or_insert(cursor.page.clone());
            while let Some((_, message)) = cursor.take() {
                received.insert(message.topic().to_owned(), message.payload().clone());
            }
        }
        (received, first.unwrap())
    }

    /// Only the beginnings of large branches that the filter doesn't match are read.
    #[tokio::test]
    async fn branches_that_do_not_match_are_skipped() {
        let topics = topics(1);
        for (branch, number) in
            ["alarm", "zone"].into_iter().flat_map(|of| (0..3 * PAGE_SIZE).map(move |n| (of, n)))
        {
            retain(&topics, &format!("site/1/{branch}/{number}"), "other").await;
        }
        for number in [1, 10, 2] {
            retain_state(&topics, number, "wanted").await;
        }
        let (received, _) = subscribe_and_read(&topics, "site/+/state").await;
        assert_eq!(Vec::from_iter(received.keys()), ["site/1/state", "site/10/state", "site/2/state"]);
        // One page for each branch, one for the other sites, and one for the end.
        assert_eq!(topics.opened().unwrap().retained.cache.state.lock().entries.len(), 4);
    }

    /// While the first page is sent, exactly two more partitions are read ahead. Later changes there are still seen.
    #[tokio::test(start_paused = true)]
    async fn partitions_are_read_ahead() {
        let topics = topics(4);
        for number in 0..4 * TOPICS {
            retain_state(&topics, number, "old").await;
        }
        let open = topics.opened().unwrap();
        let since = open.subscribe("#", &Subscriber { mailbox: Arc::default(), number: 1 }).await.unwrap();
        let since = BTreeMap::from_iter(since);
        let mut cursor = RetainedCursor::new(open, "#");
        open.retained.read_retained(&mut cursor, |partition| since.get(&partition).copied()).await.unwrap();
        tokio::time::sleep(std::time::Duration::from_secs(1)).await;
        let pages_of = |partition: &PartitionId| {
            topics
                .opened()
                .unwrap()
                .retained
                .cache
                .state
                .lock()
                .entries
                .keys()
                .filter(|key| key.partition == *partition)
                .count()
        };
        assert_eq!(Vec::from_iter(cursor.partitions.iter().map(pages_of)), [0, 2, 2, 2]);
        for number in 0..20 {
            retain_state(&topics, number, "new").await;
        }
        let (all, _) = subscribe_and_read(&topics, "#").await;
        assert_eq!((all.len(), all.values().filter(|text| *text == "new").count()), (4 * TOPICS, 20));
    }

    /// A page is read once for all clients until it changes. A client that subscribes after a change gets that change.
    #[tokio::test]
    async fn clients_share_pages() {
        let topics = topics(1);
        for number in 0..TOPICS {
            retain_state(&topics, number, "old").await;
        }
        // The first subscriber starts the tail.
        let (all, first) = subscribe_and_read(&topics, "#").await;
        assert_eq!(all.len(), TOPICS);
        let (again, shared) = subscribe_and_read(&topics, "#").await;
        assert!(again == all && Arc::ptr_eq(&first, &shared));
        for round in 0..3 {
            let text = format!("new {round}");
            retain_state(&topics, 7, &text).await;
            // Before the tail has seen the change, and after.
            for pause in [0, 20] {
                tokio::time::sleep(std::time::Duration::from_millis(pause)).await;
                let (now, _) = subscribe_and_read(&topics, "site/+/state").await;
                assert_eq!((now.len(), now["site/7/state"].as_ref()), (TOPICS, text.as_bytes()));
            }
        }
        let (_, after) = subscribe_and_read(&topics, "#").await;
        assert!(
            !Arc::ptr_eq(&first, &after)
                && topics.opened().unwrap().retained.cache.state.lock().memory.bytes()
                    > TOPICS * size_of::<Message>()
        );
        topics.opened().unwrap().retained.cache.evict_if_idle();
        topics.opened().unwrap().retained.cache.evict_if_idle();
        assert_eq!(topics.opened().unwrap().retained.cache.state.lock().memory.bytes(), 0);
    }
}
