//! The limits of each function of an app on this node, so that a function that waits leaves room for the others.
//!
//! An invocation needs a permit of its function and a place in the worker. Half of the places are reserved in equal
//! parts for the functions, and the other half is shared. A limit in `host.json` has Azure's meaning: all functions of
//! its kind share it.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::config::host_json::HostJson;
use crate::config::spec::{FunctionSpec, Trigger};
use crate::options::{CONCURRENCY, WORKER_PLACES};

/// See the module's header.
pub(super) struct Limits {
    functions: HashMap<String, FunctionLimits>,
    shared: Arc<Semaphore>,
    /// The HTTP requests that count for the whole app.
    requests: Arc<AtomicUsize>,
}

struct FunctionLimits {
    permits: Arc<Semaphore>,
    reserved: Arc<Semaphore>,
    /// The HTTP requests that are running or queued.
    requests: Arc<AtomicUsize>,
}

fn semaphore(permits: usize) -> Arc<Semaphore> {
    Arc::new(Semaphore::new(permits.clamp(1, WORKER_PLACES)))
}

impl Limits {
    pub(super) fn new(
        functions: &[Arc<FunctionSpec>],
        host: &HostJson,
        settings: &BTreeMap<String, String>,
        default: usize,
    ) -> Limits {
        let setting = |name: &str| {
            let (_, text) = settings.iter().find(|(key, _)| key.eq_ignore_ascii_case(name))?;
            text.trim().parse::<usize>().ok().filter(|limit| *limit > 0)
        };
        let of_app = setting(CONCURRENCY);
        let (http, activities) = (host.http_concurrency.map(semaphore), host.activities.map(semaphore));
        let reserved = (WORKER_PLACES / 2 / functions.len().max(1)).max(1);
        let requests = Arc::<AtomicUsize>::default();
        let limits = |spec: &Arc<FunctionSpec>| {
            let (of_kind, default) = match spec.trigger {
                Ok(Trigger::Http(_)) => (http.clone(), default),
                Ok(Trigger::Activity(_)) => (activities.clone(), default / 2),
                _ => (None, default),
            };
            let own = setting(&format!("{CONCURRENCY}__{}", spec.name)).map(semaphore);
            let limits = FunctionLimits {
                permits: own.or(of_kind).unwrap_or_else(|| semaphore(of_app.unwrap_or(default))),
                reserved: semaphore(reserved),
                requests: host.http_outstanding.map_or_else(Arc::default, |_| requests.clone()),
            };
            (spec.name.clone(), limits)
        };
        let shared = semaphore(WORKER_PLACES.saturating_sub(reserved * functions.len()));
        Limits { functions: functions.iter().map(limits).collect(), shared, requests }
    }

    /// Waits until the function may start another invocation. `None` if the app has no such function.
    pub(super) async fn admit(&self, function: &str) -> Option<[OwnedSemaphorePermit; 2]> {
        let limits = self.functions.get(function)?;
        let permit = limits.permits.clone().acquire_owned().await.ok()?;
        let place = tokio::select! {
            biased;
            place = limits.reserved.clone().acquire_owned() => place,
            place = self.shared.clone().acquire_owned() => place,
        };
        Some([permit, place.ok()?])
    }

    /// The counter for the outstanding HTTP requests of a function, or else of the app's other routes.
    pub(super) fn requests(&self, function: &str) -> &Arc<AtomicUsize> {
        self.functions.get(function).map_or(&self.requests, |limits| &limits.requests)
    }
}
