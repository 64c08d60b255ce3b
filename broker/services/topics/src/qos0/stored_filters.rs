//! The filters of topics that another service reads from the log, so that their QoS 0 messages must be stored.
//!
//! Each publisher caches the filters. A message then costs an atomic load of their version, and takes no lock.

use std::sync::{Arc, OnceLock};

use tokio::sync::watch;

type Filters = Arc<[String]>;

/// Empty until a service has provided its filters.
pub(crate) type StoredFilters = Arc<OnceLock<watch::Receiver<Filters>>>;

/// One publisher's view of the [`StoredFilters`].
#[derive(Debug, Default)]
pub(super) struct FilterCache(Option<(watch::Receiver<Filters>, Filters)>);

impl FilterCache {
    pub(super) fn current(&mut self, source: &StoredFilters) -> &[String] {
        if self.0.as_ref().is_none_or(|(seen, _)| seen.has_changed().unwrap_or(true)) {
            self.0 = source.get().cloned().map(|mut seen| {
                let filters = seen.borrow_and_update().clone();
                (seen, filters)
            });
        }
        self.0.as_ref().map(|(_, filters)| &filters[..]).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_filters_are_read_only_after_a_change() {
        let only = |filter: &str| Filters::from([filter.to_owned()]);
        let (source, mut cache) = (StoredFilters::default(), FilterCache::default());
        assert!(cache.current(&source).is_empty());
        let sender = watch::Sender::new(only("first"));
        source.set(sender.subscribe()).unwrap();
        assert_eq!(cache.current(&source), ["first"]);
        sender.send_replace(only("second"));
        assert_eq!(cache.current(&source), ["second"]);
        // Only a reader that takes the lock can see a change without a new version.
        sender.send_if_modified(|filters| {
            *filters = only("unannounced");
            false
        });
        assert_eq!(cache.current(&source), ["second"]);
    }
}
