//! Pages of retained messages that were read recently, shared by the clients of this node.

use std::collections::HashMap;
use std::hash::Hash;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use fleetline_hub::memory_pool::{MemoryPool, Purpose, Reservation};
use fleetline_topics::{Message, matching, message};
use fleetline_types::{Offset, PartitionId, mutant};
use parking_lot::Mutex;
use tokio::sync::OnceCell;

/// Retained messages that are read at a time.
pub(super) const PAGE_SIZE: u32 = 500;
/// The size limit of a node's cache.
const BYTES_MAX: usize = 64 << 20;
/// The approximate memory of a page without its messages.
const PAGE_BYTES: usize = 1024;

/// Some retained messages of a partition.
#[derive(Debug, Default)]
pub(super) struct Page {
    pub(super) messages: Vec<Message>,
    /// The topic of its last document; `None` at the end of the partition.
    pub(super) last: Option<String>,
}

impl Page {
    pub(super) fn is_full(&self) -> bool {
        self.messages.len() == PAGE_SIZE as usize
    }

    /// The name at which the next page starts. It skips the topics that the filter can't match, so at most one page of an
    /// unwanted branch is read.
    pub(super) fn next(&self, filter: &str) -> Option<String> {
        matching::next_possible(filter, self.last.as_ref()?).map(|topic| name(&topic))
    }

    pub(super) fn bytes(&self) -> usize {
        PAGE_BYTES + self.messages.iter().map(Message::memory).sum::<usize>()
    }
}

/// The document name of a topic's retained message.
pub(super) fn name(topic: &str) -> String {
    format!("{}{topic}", message::RETAINED)
}

/// The first name that may follow this one.
pub(super) fn behind(name: &str) -> String {
    format!("{name}\0")
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Key {
    pub(super) partition: PartitionId,
    /// The prefix of the page's document names.
    pub(super) prefix: String,
    /// The name to begin at.
    pub(super) from: String,
}

/// A page that is being read, or was read.
#[derive(Debug)]
pub(super) struct CachedEntry {
    /// The page reflects all changes before this offset.
    pub(super) as_of: Offset,
    pub(super) page: OnceCell<Arc<Page>>,
}

impl CachedEntry {
    /// Whether the page is current, if the last change was before this offset.
    pub(super) fn has(&self, changed: Offset) -> bool {
        self.as_of >= changed || mutant("retained messages are given that were replaced meanwhile")
    }
}

/// Pages that were read lately.
#[derive(Debug)]
pub(crate) struct PageCache {
    pub(super) state: Mutex<State>,
    pub(super) is_used: AtomicBool,
}

#[derive(Debug)]
pub(super) struct State {
    /// The pages, each with its size.
    pub(super) entries: HashMap<Key, (Arc<CachedEntry>, usize)>,
    pub(super) memory: Reservation,
}

impl PageCache {
    pub(super) fn new(pool: &MemoryPool) -> PageCache {
        let memory = pool.account(Purpose::RetainedMessages).share(BYTES_MAX).charge(0);
        PageCache {
            state: Mutex::new(State { entries: HashMap::new(), memory }),
            is_used: AtomicBool::new(false),
        }
    }

    /// Frees all pages if none was used since the last call.
    pub(crate) fn evict_if_idle(&self) {
        if !self.is_used.swap(false, Ordering::Relaxed) {
            self.forget(&mut self.state.lock());
        }
    }

    pub(super) fn forget(&self, state: &mut State) {
        state.entries = HashMap::new();
        state.memory.resize(0);
        metrics::gauge!("fleetline_topics_retained_bytes").set(0.0);
    }

    /// Whether this page is being read, or was read.
    pub(super) fn has(&self, key: &Key) -> bool {
        self.state.lock().entries.contains_key(key)
    }

    /// A cached page that reflects all changes before `changed`, or a new entry that will reflect all changes before `now`.
    /// The second value says whether the page was cached.
    pub(super) fn at(&self, key: &Key, changed: Offset, now: Offset) -> (Arc<CachedEntry>, bool) {
        self.is_used.store(true, Ordering::Relaxed);
        let mut state = self.state.lock();
        if let Some((entry, _)) = state.entries.get(key)
            && entry.has(changed)
        {
            return (entry.clone(), true);
        }
        let entry = Arc::new(CachedEntry { as_of: now, page: OnceCell::new() });
        if let Some((_, bytes)) = state.entries.insert(key.clone(), (entry.clone(), 0)) {
            state.memory.shrink(bytes);
        }
        (entry, false)
    }

    /// Accounts for a page that was read. If the cache is too large then, all pages are dropped.
    pub(super) fn count(&self, key: &Key, entry: &Arc<CachedEntry>, page: &Page) {
        let mut state = self.state.lock();
        let Some((_, bytes)) = state.entries.get_mut(key).filter(|(now, _)| Arc::ptr_eq(now, entry)) else {
            return;
        };
        let size = page.bytes() + key.prefix.len() + key.from.len();
        *bytes = size;
        state.memory.grow(size);
        metrics::gauge!("fleetline_topics_retained_bytes").set(state.memory.bytes() as f64);
        if !state.memory.account().has_room() {
            self.forget(&mut state);
        }
    }
}
