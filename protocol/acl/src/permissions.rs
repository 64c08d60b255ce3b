//! Allow and deny rules, and what they permit one connection.
//!
//! Invariant: a deny rule wins over every allow rule, whichever client, group or setting each comes from.

use fleetline_topics::matching::{covers, matches, overlap};
use fleetline_topics::sparkplug::CERTIFICATES;
use serde::{Deserialize, Serialize};

use crate::filter::Subject;

/// The topics whose births are copied below [`CERTIFICATES`].
const SPARKPLUG: &str = "spBv1.0/#";

/// Topic filters, which may contain variables.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Rules {
    /// Topics that the client may publish to.
    pub publish: Vec<String>,
    /// Topics that the client may receive.
    pub subscribe: Vec<String>,
    /// Topics that the client may never publish to.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub deny_publish: Vec<String>,
    /// Topics that the client may never receive.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub deny_subscribe: Vec<String>,
}

impl Rules {
    /// Whether there is a deny rule.
    pub fn denies(&self) -> bool {
        !self.deny_publish.is_empty() || !self.deny_subscribe.is_empty()
    }

    /// All filters.
    pub fn filters(&self) -> impl Iterator<Item = &String> {
        self.publish.iter().chain(&self.subscribe).chain(&self.deny_publish).chain(&self.deny_subscribe)
    }
}

/// The permissions of one connection: rules with their variables replaced.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Permissions(Rules);

impl Permissions {
    /// Applies rules to a client.
    pub fn new(rules: &Rules, subject: Subject<'_>) -> Permissions {
        // The ID `a/b` has a part of the topics of the ID `a`, so the deny rules of `a` apply to it too.
        let first_level = subject.client_id.and_then(|id| id.split_once('/')).map(|(first, _)| first);
        let parent = first_level.map(|first| Subject { client_id: Some(first), ..subject });
        let allowed =
            |filters: &[String]| filters.iter().filter_map(|filter| subject.allowed(filter)).collect();
        let denied = |filters: &[String]| -> Vec<String> {
            let subjects = std::iter::once(subject).chain(parent);
            subjects.flat_map(|subject| filters.iter().map(move |filter| subject.denied(filter))).collect()
        };
        let mut deny_subscribe = denied(&rules.deny_subscribe);
        let births = deny_subscribe.iter().filter(|filter| overlap(filter, SPARKPLUG));
        let copies: Vec<String> = births.map(|filter| format!("{CERTIFICATES}{filter}")).collect();
        deny_subscribe.extend(copies);
        Permissions(Rules {
            publish: allowed(&rules.publish),
            subscribe: allowed(&rules.subscribe),
            deny_publish: denied(&rules.deny_publish),
            deny_subscribe,
        })
    }

    /// The filters that apply.
    pub fn filters(&self) -> &Rules {
        &self.0
    }

    /// Whether the client may publish to a topic. Only the hub publishes to topics that start with `$`.
    #[inline]
    pub fn may_publish(&self, topic: &str) -> bool {
        !topic.starts_with('$')
            && any(&self.0.publish, matches, topic)
            && !any(&self.0.deny_publish, matches, topic)
    }

    /// Whether the client may receive a topic.
    #[inline]
    pub fn may_receive(&self, topic: &str) -> bool {
        any(&self.0.subscribe, matches, topic) && !any(&self.0.deny_subscribe, matches, topic)
    }

    /// Whether the client may receive every topic that a filter matches. Its messages then need no check.
    pub fn may_receive_all(&self, filter: &str) -> bool {
        any(&self.0.subscribe, covers, filter) && !any(&self.0.deny_subscribe, overlap, filter)
    }

    /// Whether a filter reaches an allowed topic, and doesn't lie within a deny rule.
    pub fn may_receive_some(&self, filter: &str) -> bool {
        any(&self.0.subscribe, overlap, filter) && !any(&self.0.deny_subscribe, covers, filter)
    }
}

fn any(rules: &[String], relation: impl Fn(&str, &str) -> bool, other: &str) -> bool {
    rules.iter().any(|rule| relation(rule, other))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn permissions(rules: Value, id: &str) -> Permissions {
        let subject = Subject { client_id: Some(id), ..Subject::default() };
        Permissions::new(&serde_json::from_value(rules).unwrap(), subject)
    }

    #[test]
    fn a_deny_rule_wins_in_its_own_direction() {
        let rules = json!({
            "publish": ["#", "home/a/lock"], "denyPublish": ["home/+/lock"],
            "subscribe": ["home/#"], "denySubscribe": ["home/camera/#"],
        });
        let client = permissions(rules, "c");
        assert!(client.may_publish("home/camera/1") && !client.may_publish("home/a/lock"));
        assert!(client.may_receive("home/a/lock") && !client.may_receive("home/camera"));
        let cases = [
            ("home/a/#", true, true),
            ("home/#", false, true),
            ("#", false, true),
            ("home/+/1", false, true),
            ("home/camera/+", false, false),
            ("other", false, false),
        ];
        for (filter, all, some) in cases {
            assert_eq!(
                (client.may_receive_all(filter), client.may_receive_some(filter)),
                (all, some),
                "{filter}"
            );
        }
    }

    #[test]
    fn the_copy_of_a_denied_birth_is_denied() {
        for deny in ["spBv1.0/secret/#", "+/secret/+/+"] {
            let client = permissions(json!({ "subscribe": ["$sparkplug/#"], "denySubscribe": [deny] }), "c");
            assert!(!client.may_receive("$sparkplug/certificates/spBv1.0/secret/NBIRTH/edge"), "{deny}");
            assert!(client.may_receive("$sparkplug/certificates/spBv1.0/open/NBIRTH/edge"));
            assert!(!client.may_receive_all("$sparkplug/#"));
        }
    }

    #[test]
    fn a_longer_client_id_does_not_avoid_a_deny_rule() {
        let rules = json!({ "publish": ["ids/%c/#"], "denyPublish": ["ids/%c/admin"] });
        assert!(!permissions(rules.clone(), "p/admin").may_publish("ids/p/admin"));
        let client = permissions(rules, "p/q");
        assert!(client.may_publish("ids/p/q/state") && !client.may_publish("ids/p/q/admin"));
    }
}
