//! The topic rules as this node uses them.
//!
//! The rules are a setting of the control group, which nodes learn at different times. So a change takes two steps
//! (`topic_rule_change`):
//!
//! ```text
//! old rules ──► old rules, and one prefix is closed ──► new rules
//!                   every node confirms this step
//! ```
//!
//! Invariant: a node that hasn't heard of the new rules yet has the prefix closed. It makes publishers wait and refuses
//! subscriptions there, so no two nodes ever place a topic differently.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use fleetline_hub::cluster::{Cluster, RawSetting};
use fleetline_hub::stream::HubError;
use fleetline_topics::partitioning;
use fleetline_topics::partitioning::Reach;
use fleetline_topics::rules::{Rules, is_below};
use fleetline_types::PartitionId;
use parking_lot::RwLock;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep_until};

/// The setting that holds the topic rules. A rule change and a restore write it.
pub const SETTING: &str = "topic-placement";
/// A change that hasn't ended after this time is cancelled: the node that began it is probably gone.
const ABANDONED_AFTER: Duration = Duration::from_secs(30);

/// The stored form.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct RulesSetting {
    /// The number of levels in a key, by prefix.
    pub(crate) rules: BTreeMap<String, usize>,
    pub(crate) change: Option<Change>,
    /// How often the rules have changed, and when they last did.
    pub(crate) changes: u64,
    pub(crate) changed_ms: u64,
}

/// A rule that is being added, replaced or removed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Change {
    pub(crate) prefix: String,
    /// `None` removes the rule.
    pub(crate) levels: Option<usize>,
}

impl RulesSetting {
    pub(crate) fn encode(&self) -> Bytes {
        serde_json::to_vec(self).unwrap_or_default().into()
    }

    /// The setting after its change.
    pub(crate) fn changed(mut self) -> RulesSetting {
        match self.change.take() {
            Some(Change { prefix, levels: Some(levels) }) => self.rules.insert(prefix, levels),
            Some(Change { prefix, levels: None }) => self.rules.remove(&prefix),
            None => None,
        };
        self
    }

    pub(crate) fn rules(&self) -> Result<Rules, String> {
        let mut rules = Rules::default();
        self.rules.iter().try_for_each(|(prefix, levels)| rules.set(prefix, *levels))?;
        Ok(rules)
    }
}

/// One version of the setting.
#[derive(Debug, Default)]
pub(crate) struct RulesVersion {
    pub(crate) version: u64,
    pub(crate) stored: RulesSetting,
    pub(crate) rules: Rules,
    /// The rules after the change, while there is one.
    next: Option<Rules>,
}

impl RulesVersion {
    /// # Errors
    /// Why the rules, or the rules after the change, are invalid.
    pub(crate) fn new(version: u64, stored: RulesSetting) -> Result<RulesVersion, String> {
        let rules = stored.rules()?;
        let mut next = None;
        if let Some(Change { prefix, levels }) = &stored.change {
            let next = next.insert(rules.clone());
            match levels {
                Some(levels) => next.set(prefix, *levels)?,
                None if next.remove(prefix) => {}
                None => return Err(format!("there is no rule for {prefix:?}")),
            }
        }
        Ok(RulesVersion { version, stored, rules, next })
    }

    /// Whether the change is about this topic.
    pub(crate) fn moves_topic(&self, topic: &str) -> bool {
        self.stored.change.as_ref().is_some_and(|change| is_below(topic, &change.prefix))
    }

    /// Whether the filter may reach other partitions after the change.
    pub(crate) fn moves_filter(&self, filter: &str) -> bool {
        self.next.as_ref().is_some_and(|next| next.key_of_filter(filter) != self.rules.key_of_filter(filter))
    }
}

/// Maps topics and filters to partitions.
pub(crate) struct Placement {
    cluster: Arc<dyn Cluster>,
    partitions: u32,
    /// There is neither a rule nor a change, so messages need no lock.
    is_default: AtomicBool,
    view: RwLock<Arc<RulesVersion>>,
}

/// The error for what has to wait until a change has ended.
pub(crate) fn changing() -> HubError {
    HubError::Busy { reason: "a topic rule is being changed".to_owned(), retry_after_ms: 1000 }
}

impl Placement {
    pub(crate) fn new(cluster: Arc<dyn Cluster>, partitions: u32) -> Arc<Placement> {
        let placement =
            Placement { cluster, partitions, is_default: AtomicBool::new(true), view: RwLock::default() };
        placement.refresh();
        Arc::new(placement)
    }

    /// Loads the newest version of the setting that this node knows.
    pub(crate) fn refresh(&self) -> Arc<RulesVersion> {
        let RawSetting { version, value, .. } = self.cluster.setting(SETTING);
        let mut view = self.view.write();
        if version > view.version {
            let stored = serde_json::from_slice(&value).map_err(|error| error.to_string());
            match stored.and_then(|stored| RulesVersion::new(version, stored)) {
                Ok(new) => *view = Arc::new(new),
                Err(error) => {
                    tracing::error!(%error, "the topic rules can't be read, so the previous ones stay")
                }
            }
            self.is_default.store(view.stored == RulesSetting::default(), Ordering::SeqCst);
        }
        view.clone()
    }

    /// Follows the setting for as long as the node runs.
    pub(crate) async fn follow(self: Arc<Self>) {
        let mut changes = self.cluster.changes();
        // The version that was seen last, and when its change counts as abandoned.
        let mut seen = (0, Instant::now());
        loop {
            let view = self.refresh();
            if seen.0 != view.version {
                seen = (view.version, Instant::now() + ABANDONED_AFTER);
            }
            tokio::select! {
                biased;
                changed = changes.changed() => if changed.is_err() {
                    return;
                },
                () = sleep_until(seen.1), if view.stored.change.is_some() => {
                    self.cancel(&view).await;
                    seen.1 = Instant::now() + ABANDONED_AFTER;
                }
            }
        }
    }

    /// Ends a change without effect, unless the setting has another version by now.
    pub(crate) async fn cancel(&self, view: &RulesVersion) {
        let stored = RulesSetting { change: None, ..view.stored.clone() };
        if let Err(error) = self.cluster.devices().put_setting(SETTING, stored.encode(), view.version).await {
            tracing::debug!(%error, "the change of a topic rule isn't cancelled by this node");
        }
        self.refresh();
    }

    fn is_default(&self) -> bool {
        self.is_default.load(Ordering::SeqCst)
    }

    pub(crate) fn partition_of(&self, topic: &str) -> PartitionId {
        if self.is_default() {
            return partitioning::partition_of(topic, self.partitions);
        }
        self.view.read().rules.partition_of(topic, self.partitions)
    }

    pub(crate) fn reach(&self, filter: &str) -> Reach {
        if self.is_default() {
            return partitioning::reach(filter, self.partitions);
        }
        self.view.read().rules.reach(filter, self.partitions)
    }

    pub(crate) fn moves_topic(&self, topic: &str) -> bool {
        !self.is_default() && self.view.read().moves_topic(topic)
    }

    pub(crate) fn moves_filter(&self, filter: &str) -> bool {
        !self.is_default() && self.view.read().moves_filter(filter)
    }
}
