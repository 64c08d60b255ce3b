//! What the authentication service has granted a client, and the evaluation of its ACL: the first matching rule decides.
//!
//! Invariants:
//! 1. The deny rules of the hub's settings come before the ACL, and their allow rules after it.
//! 2. An [`Acl`] doesn't depend on the order of rules that can't contradict each other. A service may read them from a hash map,
//!    and a changed result can close the client's connection.

use fleetline_acl::filter::Subject;
use fleetline_acl::{Permissions, Rules};
use fleetline_topics::matching::{covers, matches, overlap};
use prost::Message;

use super::inclusion::{OrderedRule, includes};

/// What the authentication service has granted a client. The client's session stores it.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct GrantRow {
    /// The rules for publishing, in the order of their evaluation.
    #[prost(message, repeated, tag = "1")]
    pub(crate) publish: Vec<RuleRow>,
    /// The same for subscribing.
    #[prost(message, repeated, tag = "2")]
    pub(crate) subscribe: Vec<RuleRow>,
    /// A topic that no rule matches is denied, whatever the hub's settings allow.
    #[prost(bool, tag = "3")]
    pub(crate) is_complete: bool,
    /// The client's attributes as a JSON object, or empty.
    #[prost(string, tag = "4")]
    pub(crate) attributes: String,
}

/// A rule of an ACL.
#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct RuleRow {
    /// A filter with the hub's variables.
    #[prost(string, tag = "1")]
    pub(crate) filter: String,
    #[prost(bool, tag = "2")]
    pub(crate) allows: bool,
    /// The [cases](case) in which it doesn't apply.
    #[prost(uint32, tag = "3")]
    pub(crate) except: u32,
}

/// The bit for a QoS and a retain flag. A subscription counts as not retained.
pub(super) fn case(qos: u8, retain: bool) -> u32 {
    1 << (qos.min(2) + 3 * u8::from(retain))
}

/// The cases without the retain flag.
pub(super) const NOT_RETAINED: u32 = 0b000_111;
/// The cases with the retain flag.
pub(super) const RETAINED: u32 = 0b111_000;
pub(super) const ALL_CASES: u32 = NOT_RETAINED | RETAINED;

/// A rule with its variables replaced.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct Rule {
    /// Even for a deny rule, and odd for an allow rule. It is above the ranks of the earlier rules that contradict it.
    rank: u32,
    filter: String,
    except: u32,
}

impl Rule {
    fn allows(&self) -> bool {
        self.rank % 2 == 1
    }
}

/// The rules for publishing or for subscribing, sorted by rank.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct RuleList(Vec<Rule>);

impl RuleList {
    /// `fill` returns the filters of a rule of `acl`, with their variables replaced.
    fn new(
        denied: &[String],
        acl: &[RuleRow],
        allowed: &[String],
        fill: impl Fn(&RuleRow) -> Vec<String>,
    ) -> RuleList {
        let mut list = RuleList::default();
        denied.iter().for_each(|filter| list.push(vec![filter.clone()], false, 0));
        acl.iter().for_each(|rule| list.push(fill(rule), rule.allows, rule.except));
        allowed.iter().for_each(|filter| list.push(vec![filter.clone()], true, 0));
        list.0.sort_unstable();
        list.0.dedup();
        list
    }

    /// Adds a rule, unless an earlier rule overrides all of it. The first filter is its own, and the others follow from that.
    fn push(&mut self, filters: Vec<String>, allows: bool, except: u32) {
        let Some(own) = filters.first() else { return };
        let mut rank = u32::from(allows);
        for earlier in self.0.iter().filter(|rule| rule.allows() != allows && overlap(&rule.filter, own)) {
            if earlier.except & !except == 0 && covers(&earlier.filter, own) {
                return;
            }
            rank = rank.max(earlier.rank + 1);
        }
        self.0.extend(filters.into_iter().map(|filter| Rule { rank, filter, except }));
    }

    fn applying(&self, case: u32) -> impl Iterator<Item = &Rule> {
        self.0.iter().filter(move |rule| rule.except & case == 0)
    }

    fn ordered(&self, case: u32) -> Vec<OrderedRule<'_>> {
        self.applying(case).map(|rule| (rule.filter.as_str(), rule.allows())).collect()
    }

    /// Whether it certainly permits everything that `other` permits, in each of these cases.
    fn includes(&self, other: &RuleList, cases: u32) -> bool {
        let has_conditions = self.0.iter().chain(&other.0).any(|rule| rule.except & cases != 0);
        let each = (0..u32::BITS).map(|bit| 1 << bit).filter(|case: &u32| case & cases != 0);
        each.take(if has_conditions { usize::MAX } else { 1 })
            .all(|case| includes(&self.ordered(case), &other.ordered(case)))
    }

    /// Whether the first rule that `decides` is an allow rule.
    fn allows(&self, case: u32, decides: impl Fn(&Rule) -> bool) -> bool {
        self.applying(case).find(|rule| decides(rule)).is_some_and(Rule::allows)
    }
}

/// The permissions of a client of the authentication service. Its methods mean the same as those of [`Permissions`].
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Acl {
    publish: RuleList,
    subscribe: RuleList,
}

impl Acl {
    /// `settings` are the rules of the setting `mqtt-auth-service` and of the client's groups.
    pub(super) fn new(grant: &GrantRow, settings: &Rules, subject: Subject<'_>) -> Acl {
        let settings = Permissions::new(settings, subject);
        let Rules { publish, subscribe, deny_publish, deny_subscribe } = settings.filters();
        let list = |denied: &[String], acl: &[RuleRow], allowed: &[String], is_publish: bool| {
            let mut earlier = acl.iter().take_while(|rule| rule.allows || rule.filter != "#");
            let denies_the_rest = earlier.any(|rule| rule.allows && overlap(&rule.filter, "#"));
            RuleList::new(denied, acl, if grant.is_complete { &[] } else { allowed }, |rule| {
                if rule.allows {
                    return subject.allowed(&rule.filter).into_iter().collect();
                }
                // The usual final "deny #" says nothing about topics that start with `$`.
                if denies_the_rest && rule.filter == "#" {
                    return vec![rule.filter.clone()];
                }
                // A deny rule can stand for several filters, such as that of the copies of Sparkplug births.
                let mut rules = Rules::default();
                let filters = if is_publish { &mut rules.deny_publish } else { &mut rules.deny_subscribe };
                filters.push(rule.filter.clone());
                Permissions::new(&rules, subject).filters().filters().cloned().collect()
            })
        };
        Acl {
            publish: list(deny_publish, &grant.publish, publish, true),
            subscribe: list(deny_subscribe, &grant.subscribe, subscribe, false),
        }
    }

    /// Whether it certainly permits everything that `other` permits.
    pub(super) fn includes(&self, other: &Acl) -> bool {
        self.publish.includes(&other.publish, ALL_CASES)
            && self.subscribe.includes(&other.subscribe, NOT_RETAINED)
    }

    pub(super) fn may_publish(&self, topic: &str, qos: u8, retain: bool) -> bool {
        !topic.starts_with('$') && self.publish.allows(case(qos, retain), |rule| matches(&rule.filter, topic))
    }

    pub(super) fn may_receive(&self, topic: &str, qos: u8) -> bool {
        self.subscribe.allows(case(qos, false), |rule| matches(&rule.filter, topic))
    }

    pub(super) fn may_receive_all(&self, filter: &str, qos: u8) -> bool {
        let decides = |rule: &Rule| {
            if rule.allows() { covers(&rule.filter, filter) } else { overlap(&rule.filter, filter) }
        };
        self.subscribe.allows(case(qos, false), decides)
    }

    pub(super) fn may_receive_some(&self, filter: &str, qos: u8) -> bool {
        let decides = |rule: &Rule| {
            if rule.allows() { overlap(&rule.filter, filter) } else { covers(&rule.filter, filter) }
        };
        self.subscribe.allows(case(qos, false), decides)
    }

    /// The topics that a subscription may receive, in parts. In each part, a deny rule wins.
    pub(super) fn receivable(&self, qos: u8) -> Vec<Rules> {
        let rules: Vec<&Rule> = self.subscribe.applying(case(qos, false)).collect();
        let mut parts = Vec::new();
        let mut denied = Vec::new();
        for run in rules.chunk_by(|one, next| one.allows() == next.allows()) {
            let filters = run.iter().map(|rule| rule.filter.clone());
            if run[0].allows() {
                parts.push(Rules {
                    subscribe: filters.collect(),
                    deny_subscribe: denied.clone(),
                    ..Rules::default()
                });
            } else {
                denied.extend(filters);
            }
        }
        parts
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn rule(filter: &str, allows: bool) -> RuleRow {
        RuleRow { filter: filter.to_owned(), allows, except: 0 }
    }

    fn acl(rules: &[RuleRow], settings: &Rules) -> Acl {
        let grant = GrantRow { publish: rules.to_vec(), subscribe: rules.to_vec(), ..GrantRow::default() };
        Acl::new(
            &grant,
            settings,
            Subject { name: Some("ann"), client_id: Some("p/admin"), attributes: None },
        )
    }

    #[test]
    fn the_acl_comes_between_the_deny_rules_and_the_allow_rules_of_the_settings() {
        let (publish, deny_publish) = (vec!["public/#".to_owned()], vec!["+/+/key".to_owned()]);
        let settings = Rules { publish, deny_publish, ..Rules::default() };
        let rules = [rule("own/%u/lock", false), rule("own/%u/#", true), rule("#", false)];
        let topics = ["own/ann/lamp", "own/ann/lock", "own/ann/key", "own/bob/lamp", "public/a"];
        let found = acl(&rules, &settings);
        assert_eq!(
            topics.map(|topic| found.may_publish(topic, 0, false)),
            [true, false, false, false, false]
        );
        assert!(acl(&rules[..2], &settings).may_publish("public/a", 0, false));
        let complete = GrantRow { is_complete: true, ..GrantRow::default() };
        assert!(!Acl::new(&complete, &settings, Subject::default()).may_publish("public/a", 0, false));
    }

    #[test]
    fn the_order_of_rules_that_do_not_contradict_each_other_changes_nothing() {
        let rules = [("a/x", false), ("b/x", false), ("a/1", true), ("a/#", true), ("b/#", true)];
        let rules = rules.map(|(filter, allows)| rule(filter, allows));
        let before = acl(&rules, &Rules::default());
        for order in [[1, 0, 4, 3, 2], [2, 1, 4, 0, 3]] {
            assert_eq!(acl(&order.map(|at| rules[at].clone()), &Rules::default()), before);
        }
        assert_eq!(
            ["a/1", "a/x", "b/1"].map(|topic| before.may_publish(topic, 0, false)),
            [true, false, true]
        );
    }

    #[test]
    fn a_final_deny_rule_leaves_the_copies_of_births_to_a_later_allow_rule() {
        let birth = "$sparkplug/certificates/spBv1.0/open/NBIRTH/edge";
        let settings = Rules { subscribe: vec!["$sparkplug/#".to_owned()], ..Rules::default() };
        let rules = [rule("own/#", true), rule("#", false), rule("$sparkplug/#", true)];
        assert!(acl(&rules, &Rules::default()).may_receive(birth, 0));
        assert!(acl(&rules[..2], &settings).may_receive(birth, 0));
        assert!(!acl(&rules[..2], &Rules::default()).may_receive(birth, 0));
        // A client that may receive nothing at all gets no births either.
        assert!(!acl(&rules[1..2], &settings).may_receive(birth, 0));
    }

    #[test]
    fn a_deny_rule_covers_copies_of_births_and_longer_client_ids() {
        let rules = [
            rule("$sparkplug/#", true),
            rule("spBv1.0/secret/#", false),
            rule("ids/%c/admin", false),
            rule("ids/%c/#", true),
        ];
        let found = acl(&rules, &Rules::default());
        assert!(!found.may_receive("$sparkplug/certificates/spBv1.0/secret/NBIRTH/edge", 0));
        assert!(found.may_receive("$sparkplug/certificates/spBv1.0/open/NBIRTH/edge", 0));
        assert!(!found.may_receive_all("$sparkplug/#", 0) && !found.may_publish("$sparkplug/a", 0, false));
        assert!(!found.may_publish("ids/p/admin", 0, false) && found.may_publish("ids/p/admin/a", 0, false));
    }

    #[test]
    fn a_new_condition_is_a_loss() {
        let with = |except: u32| acl(&[RuleRow { except, ..rule("a/#", true) }], &Rules::default());
        for except in [case(0, false), case(2, false), case(1, true), RETAINED] {
            assert!(with(0).includes(&with(except)) && !with(except).includes(&with(0)), "{except:b}");
        }
    }

    proptest! {
        #[test]
        fn the_first_matching_rule_decides(
            rules in prop::collection::vec(
                ("([ab+]/){0,2}[ab+#]", any::<bool>(), prop_oneof![Just(0), 0..ALL_CASES]),
                0..8,
            ),
            filter in "([ab+]/){0,2}[ab+#]",
            messages in prop::collection::vec(("([ab]/){0,3}[ab]", 0..3_u8, any::<bool>()), 30),
        ) {
            let rules: Vec<_> =
                rules.into_iter().map(|(filter, allows, except)| RuleRow { filter, allows, except }).collect();
            let found = acl(&rules, &Rules::default());
            for (topic, qos, retain) in messages {
                let expected = |retain: bool| {
                    let mut applying = rules.iter().filter(|rule| rule.except & case(qos, retain) == 0);
                    applying.find(|rule| matches(&rule.filter, &topic)).is_some_and(|rule| rule.allows)
                };
                prop_assert_eq!(found.may_publish(&topic, qos, retain), expected(retain));
                prop_assert_eq!(found.may_receive(&topic, qos), expected(false));
                let includes = |part: &Rules| Permissions::new(part, Subject::default()).may_receive(&topic);
                prop_assert_eq!(found.receivable(qos).iter().any(includes), expected(false));
                if matches(&filter, &topic) {
                    prop_assert!(expected(false) || !found.may_receive_all(&filter, qos));
                    prop_assert!(!expected(false) || found.may_receive_some(&filter, qos));
                }
            }
        }
    }
}
