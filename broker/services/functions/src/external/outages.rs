//! Remembers which bindings can't use their services, for `fleetline cluster health`.

use std::collections::BTreeMap;

use fleetline_runtime::health::{Finding, issue};
use parking_lot::Mutex;

/// Shorter outages aren't reported.
const REPORTED_AFTER_MS: u64 = 10_000;
/// An outage ends this long after its last failure, because nobody may be calling the function any more.
const FORGOTTEN_AFTER_MS: u64 = 180_000;

/// The names of an app, a function and a binding.
type Place<'a> = [&'a str; 3];

struct Outage {
    first_ms: u64,
    last_ms: u64,
    reason: String,
}

/// At most one outage for each binding of the hosted apps.
#[derive(Default)]
pub(crate) struct Outages(Mutex<BTreeMap<[String; 3], Outage>>);

impl Outages {
    /// Records a failure, and returns whether it begins an outage.
    pub(crate) fn failed(&self, place: Place<'_>, reason: &str, now_ms: u64) -> bool {
        let key = place.map(str::to_owned);
        let mut all = self.0.lock();
        let ongoing = all.get(&key).filter(|outage| now_ms < outage.last_ms + FORGOTTEN_AFTER_MS);
        let first_ms = ongoing.map(|outage| outage.first_ms);
        all.insert(
            key,
            Outage { first_ms: first_ms.unwrap_or(now_ms), last_ms: now_ms, reason: reason.to_owned() },
        );
        first_ms.is_none()
    }

    pub(crate) fn answered(&self, place: Place<'_>) {
        self.0.lock().retain(|key, _| *key != place);
    }

    pub(crate) fn forget_app(&self, app: &str) {
        self.0.lock().retain(|key, _| key[0] != app);
    }

    pub(crate) fn issues(&self, now_ms: u64) -> Vec<Finding> {
        let mut issues = Vec::new();
        for ([app, function, binding], outage) in self.0.lock().iter() {
            if (outage.first_ms + REPORTED_AFTER_MS..outage.last_ms + FORGOTTEN_AFTER_MS).contains(&now_ms) {
                let what = format!(
                    "the binding {binding} of the function {app}/{function} fails: {}",
                    outage.reason
                );
                let todo = "repair the service, or the app setting with its connection string";
                issues.push(issue("binding-failing", &format!("{app}/{function}/{binding}"), what, todo));
            }
        }
        issues
    }
}
