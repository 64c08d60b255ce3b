//! Remembers which topics of its filter a subscription has ever been permitted.
//!
//! A filter may be wider than its permissions on purpose, and then nothing waits for its forbidden topics. But if a change of
//! permissions takes topics away, their messages wait for the permission to return. The scopes tell the two cases apart.
//! A subscription from before feature level 4 has none. Its earlier permissions are unknown, so all its topics count as permitted.
//!
//! Invariant: a scope decides only whether a message waits. It never permits a delivery.

use fleetline_acl::Rules;
use fleetline_topics::matching::{covers, matches, overlap};
use prost::Message;

use super::rows::{ScopeRow, SubscriptionRow};
use crate::clients::permissions::Rights;

/// The size limit of a subscription's scopes. The oldest scopes are dropped first.
const SCOPES_BYTES_MAX: usize = 8 << 10;

impl ScopeRow {
    /// `None` if the rules allow no part of the filter.
    fn of(rules: &Rules, filter: &str) -> Option<ScopeRow> {
        let overlapping = |rules: &[String]| -> Vec<String> {
            rules.iter().filter(|rule| overlap(rule, filter)).cloned().collect()
        };
        let is_covered = |rules: &[String]| rules.iter().any(|rule| covers(rule, filter));
        let (allow, deny) = (overlapping(&rules.subscribe), overlapping(&rules.deny_subscribe));
        (!allow.is_empty() && !is_covered(&deny))
            .then(|| ScopeRow { allow: if is_covered(&allow) { Vec::new() } else { allow }, deny })
    }

    fn is_whole(&self) -> bool {
        self.allow.is_empty() && self.deny.is_empty()
    }

    /// Whether it includes a topic that matches its filter.
    fn includes(&self, topic: &str) -> bool {
        let has_match = |rules: &[String]| rules.iter().any(|rule| matches(rule, topic));
        (self.allow.is_empty() || has_match(&self.allow)) && !has_match(&self.deny)
    }
}

/// Whether a subscription with these scopes may ever have been permitted a topic that matches its filter.
pub(crate) fn was_permitted(scopes: &[ScopeRow], topic: &str) -> bool {
    scopes.is_empty() || scopes.iter().any(|scope| scope.includes(topic))
}

impl SubscriptionRow {
    /// A filter without wildcards and a shared subscription are never partly forbidden, and nothing waits for QoS 0.
    fn needs_scopes(&self) -> bool {
        self.qos > 0 && self.filter.contains(['+', '#']) && !self.filter.starts_with("$share/")
    }

    /// Gives a stored subscription without scopes its whole filter as its scope. Returns whether it had none.
    pub(super) fn note_unknown_scope(&mut self) -> bool {
        let is_unknown = self.needs_scopes() && self.scopes.is_empty();
        if is_unknown {
            self.scopes.push(ScopeRow::default());
        }
        is_unknown
    }

    /// Adds the scopes of these permissions, and returns whether any is new.
    pub fn note_scope(&mut self, rights: &Rights) -> bool {
        if !self.needs_scopes() || self.scopes.iter().any(ScopeRow::is_whole) {
            return false;
        }
        let bytes = |scopes: &[ScopeRow]| scopes.iter().map(Message::encoded_len).sum::<usize>();
        let parts = rights.receivable(self.qos as u8);
        let current: Vec<ScopeRow> =
            parts.iter().filter_map(|rules| ScopeRow::of(rules, &self.filter)).collect();
        if current.iter().all(|scope| self.scopes.contains(scope)) || bytes(&current) > SCOPES_BYTES_MAX {
            return false;
        }
        let is_whole = current.iter().any(ScopeRow::is_whole);
        self.scopes.retain(|scope| !is_whole && !current.contains(scope));
        self.scopes.extend(current);
        while bytes(&self.scopes) > SCOPES_BYTES_MAX {
            self.scopes.remove(0);
        }
        true
    }

    /// Whether it may ever have been permitted a topic that matches its filter.
    pub fn was_permitted(&self, topic: &str) -> bool {
        was_permitted(&self.scopes, topic)
    }
}
