//! The logins that the authentication service has accepted lately.
//!
//! Invariant: the cache holds no password. Its keys are HMACs of requests, with a secret of this process.

use std::collections::HashMap;
use std::time::Duration;

use bytes::Bytes;
use http::Request;
use parking_lot::Mutex;
use prost::Message;
use ring::hmac;
use tokio::time::Instant;

use crate::clients::admission::Consent;

/// The size of each of the two generations. When the newer one is full, the older one is dropped.
const GENERATION_BYTES_MAX: usize = 4 << 20;
/// The approximate memory of an entry, beside the texts of its grant.
const ENTRY_BYTES: usize = 256;
/// The same for a rule.
const RULE_BYTES: usize = 48;

pub(super) type Key = [u8; 32];

#[derive(Default)]
struct Generation {
    entries: HashMap<Key, Consent>,
    bytes: usize,
}

pub(super) struct Cache {
    secret: hmac::Key,
    lifetime: Duration,
    /// The newer generation first.
    generations: Mutex<[Generation; 2]>,
}

impl Cache {
    pub(super) fn new(secret: &[u8], lifetime: Duration) -> Cache {
        Cache { secret: hmac::Key::new(hmac::HMAC_SHA256, secret), lifetime, generations: Mutex::default() }
    }

    pub(super) fn key(&self, request: &Request<Bytes>) -> Key {
        let mut context = hmac::Context::with_key(&self.secret);
        // Neither a header nor a query has a line break.
        for value in request.headers().values() {
            context.update(value.as_bytes());
            context.update(b"\n");
        }
        for part in [request.uri().query().unwrap_or_default().as_bytes(), &b"\n"[..], &request.body()[..]] {
            context.update(part);
        }
        let mut key = Key::default();
        key.copy_from_slice(context.sign().as_ref());
        key
    }

    pub(super) fn get(&self, key: &Key) -> Option<Consent> {
        let generations = self.generations.lock();
        let found = generations.iter().find_map(|generation| generation.entries.get(key))?;
        (Instant::now() < found.until().min(found.asked + self.lifetime)).then(|| found.clone())
    }

    pub(super) fn insert(&self, key: Key, consent: &Consent) {
        if self.lifetime.is_zero() {
            return;
        }
        let grant = &consent.grant;
        let bytes =
            ENTRY_BYTES + grant.encoded_len() + RULE_BYTES * (grant.publish.len() + grant.subscribe.len());
        let mut generations = self.generations.lock();
        let [newer, older] = &mut *generations;
        if newer.bytes + bytes > GENERATION_BYTES_MAX {
            *older = std::mem::take(newer);
        }
        newer.entries.insert(key, consent.clone());
        newer.bytes += bytes;
        metrics::gauge!("fleetline_topics_auth_cache_bytes").set((newer.bytes + older.bytes) as f64);
    }

    pub(super) fn remove(&self, key: &Key) {
        for generation in self.generations.lock().iter_mut() {
            generation.entries.remove(key);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_oldest_entries_make_room() {
        let minute = Duration::from_secs(60);
        let cache = Cache::new(b"secret", minute);
        let consent = Consent {
            grant: Arc::default(),
            asked: Instant::now(),
            trusted_until: Instant::now() + minute,
            expires: Instant::now() + minute,
            uses_address: false,
            version: 1,
        };
        let key = |number: usize| cache.key(&Request::new(Bytes::from(number.to_string())));
        let count = 2 * GENERATION_BYTES_MAX / ENTRY_BYTES + 1;
        (0..count).for_each(|number| cache.insert(key(number), &consent));
        assert!(cache.get(&key(0)).is_none() && cache.get(&key(count - 2)).is_some());
    }
}
