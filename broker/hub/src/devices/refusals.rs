//! Remembers the refused logins of each device on this node: their count, and the last reason and address.
//!
//! A refused device isn't told the reason. Front ends record it here, and operators query all nodes for it (`GET
//! /hub/refusals/{device}`). The entries are lost when the process ends.
//!
//! Anybody can invent a device ID, and many logins are refused before the registry is read. So a name first enters a list of
//! [`UNCONFIRMED_MAX`] names. `fleetline_runtime::trouble` looks it up, and moves a registered device to a second list.
//!
//! Invariant: invented names never evict an entry of that second list.
//!
//! `broker/access` and the leaders decide whether to refuse a login, and the front ends count refusals in their
//! metrics.

use std::cmp::Reverse;
use std::net::IpAddr;

use parking_lot::Mutex;
use tokio::sync::Notify;

use super::trouble::{REGISTERED_MAX, Recent, Trouble, TroubleQuery};
use crate::log_limit::LogLimit;

/// The maximum number of names that aren't known to be registered devices.
const UNCONFIRMED_MAX: usize = 1024;
/// The maximum length of a device ID. A longer name can't be a device.
const NAME_BYTES_MAX: usize = 128;
/// The maximum length of a reason, in characters.
const REASON_MAX: usize = 300;

/// A refusal.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct DeviceRefusal {
    /// When, in milliseconds since 1970.
    #[prost(uint64, tag = "1")]
    pub at_ms: u64,
    /// Why, for operators.
    #[prost(string, tag = "2")]
    pub reason: String,
}

/// The last refusals of this node.
#[derive(Debug, Default)]
pub struct Refusals {
    lists: Mutex<Lists>,
    /// Signals that a name needs to be looked up.
    added: Notify,
    log_limit: LogLimit,
}

/// A name is in at most one of the lists.
#[derive(Debug, Default)]
struct Lists {
    registered: Recent<REGISTERED_MAX>,
    unconfirmed: Recent<UNCONFIRMED_MAX>,
    /// The entries of `unconfirmed` from this number on haven't been looked up.
    unchecked_from: u64,
}

impl Lists {
    fn get(&self, device: &str) -> Option<&Trouble> {
        self.registered.get(device).or_else(|| self.unconfirmed.get(device))
    }

    fn take_unchecked(&mut self, limit: usize) -> Vec<Trouble> {
        let mut taken = Vec::new();
        for (number, entry) in self.unconfirmed.starting_at(self.unchecked_from).take(limit) {
            self.unchecked_from = number + 1;
            taken.push(entry.clone());
        }
        taken
    }
}

impl Refusals {
    /// Records and logs the refusal of a device whose address is unknown.
    pub fn note(&self, device: &str, reason: &str, now_ms: u64) {
        self.note_from(device, None, reason, now_ms);
    }

    /// Records and logs the refusal of a device.
    pub fn note_from(&self, device: &str, address: Option<IpAddr>, reason: &str, now_ms: u64) {
        if device.is_empty() || device.len() > NAME_BYTES_MAX {
            return;
        }
        let reason: String = reason.chars().take(REASON_MAX).collect();
        if let Some(suppressed) = self.log_limit.allow((device, &reason)) {
            tracing::warn!(
                device,
                reason,
                suppressed,
                "a device was refused; `fleetline device show` prints its last refusal"
            );
        }
        self.remember_from(device, address, reason, now_ms);
    }

    /// Keeps a refusal without logging it. The caller limits the length of `name` and `reason`.
    pub fn remember(&self, name: &str, reason: String, now_ms: u64) {
        self.remember_from(name, None, reason, now_ms);
    }

    /// Like [`Refusals::remember`], with the client's address.
    pub fn remember_from(&self, name: &str, address: Option<IpAddr>, reason: String, now_ms: u64) {
        let address = address.map(|address| address.to_canonical().to_string()).unwrap_or_default();
        let trouble = Trouble::once(name, now_ms, reason, address);
        let mut lists = self.lists.lock();
        if lists.registered.get(name).is_some() {
            lists.registered.add(trouble);
        } else {
            lists.unconfirmed.add(trouble);
            self.added.notify_one();
        }
    }

    /// Waits for entries whose names must be looked up in the registry, and returns the oldest `limit`. A name is returned again
    /// after its next refusal.
    pub async fn unchecked(&self, limit: usize) -> Vec<Trouble> {
        loop {
            let taken = self.lists.lock().take_unchecked(limit);
            if !taken.is_empty() {
                return taken;
            }
            self.added.notified().await;
        }
    }

    /// Protects an entry of [`Refusals::unchecked`] whose device is registered, even if it was evicted during the lookup.
    pub fn confirm(&self, checked: Trouble) {
        let mut lists = self.lists.lock();
        let current = lists.unconfirmed.remove(&checked.device).unwrap_or(checked);
        lists.registered.add(current);
    }

    /// The selected entries, in order. A name that isn't known to be registered is found only by a query for that name.
    pub fn select(&self, query: &TroubleQuery) -> Vec<Trouble> {
        let lists = self.lists.lock();
        match &query.device {
            Some(device) => query.select(lists.get(device)),
            None => query.select(lists.registered.newest_first()),
        }
    }

    /// The newest refusals on this node with the names of their devices, newest first.
    pub fn newest(&self, limit: usize) -> Vec<(String, DeviceRefusal)> {
        let lists = self.lists.lock();
        let mut all: Vec<&Trouble> =
            lists.unconfirmed.newest_first().chain(lists.registered.newest_first()).collect();
        all.sort_by_key(|entry| Reverse(entry.last_ms));
        all.into_iter().take(limit).map(|entry| (entry.device.clone(), last_refusal(entry))).collect()
    }

    /// A device's last refusal on this node.
    pub fn last_of(&self, device: &str) -> Option<DeviceRefusal> {
        self.lists.lock().get(device).map(last_refusal)
    }
}

fn last_refusal(entry: &Trouble) -> DeviceRefusal {
    DeviceRefusal { at_ms: entry.last_ms, reason: entry.cause.clone() }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The last refusal replaces earlier ones, and unknown devices evict only the oldest entries.
    #[test]
    fn the_latest_refusals_are_kept() {
        let refusals = Refusals::default();
        refusals.note("old", "a", 1);
        refusals.note("d", "token has expired", 2);
        refusals.note("d", &"x".repeat(1000), 3);
        refusals.note(&"n".repeat(1000), "a", 4);
        let last = refusals.last_of("d").unwrap();
        assert_eq!((last.at_ms, last.reason.len()), (3, REASON_MAX));
        for stranger in 0..UNCONFIRMED_MAX - 1 {
            refusals.note(&format!("s{stranger}"), "a", 5);
        }
        assert!(refusals.last_of("old").is_none() && refusals.last_of("d").is_some());
        assert_eq!(refusals.newest(usize::MAX).len(), UNCONFIRMED_MAX);
    }

    #[tokio::test]
    async fn invented_names_evict_no_registered_device() {
        let refusals = Refusals::default();
        let flood =
            || (0..2 * REGISTERED_MAX).for_each(|number| refusals.note(&format!("s{number}"), "a", 2));
        refusals.note("d", "first", 1);
        let checked = refusals.unchecked(9).await.remove(0);
        flood();
        refusals.confirm(checked);
        flood();
        refusals.note_from("d", "::ffff:192.0.2.1".parse().ok(), "second", 3);
        let expected = Trouble::once("d", 3, "second".to_owned(), "192.0.2.1".to_owned());
        let listed = refusals.select(&TroubleQuery { limit: 9, ..TroubleQuery::default() });
        assert_eq!(listed, [Trouble { count: 2, first_ms: 1, ..expected }]);
    }
}
