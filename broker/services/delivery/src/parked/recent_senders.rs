//! [`RecentSenders`], a sample of the senders whose messages the destination has accepted.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::sync::atomic::{AtomicU64, Ordering};

use fleetline_routes::Output;

const SLOTS: usize = 64;

/// The hashes of some senders. A new sender can displace another sender.
pub(crate) struct RecentSenders([AtomicU64; SLOTS]);

/// The hash of an output's sender.
pub(crate) fn sender_hash(output: &Output) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(output.message.key())
}

impl RecentSenders {
    pub(crate) fn new() -> RecentSenders {
        RecentSenders([const { AtomicU64::new(0) }; SLOTS])
    }

    fn slot(&self, hash: u64) -> &AtomicU64 {
        &self.0[(hash % SLOTS as u64) as usize]
    }

    pub(crate) fn insert(&self, output: &Output) {
        let hash = sender_hash(output);
        self.slot(hash).store(hash, Ordering::Relaxed);
    }

    pub(crate) fn contains(&self, output: &Output) -> bool {
        let hash = sender_hash(output);
        self.slot(hash).load(Ordering::Relaxed) == hash
    }

    pub(crate) fn remove(&self, output: &Output) {
        let hash = sender_hash(output);
        let _ = self.slot(hash).compare_exchange(hash, 0, Ordering::Relaxed, Ordering::Relaxed);
    }
}
