//! Decides whether new rules permit everything that earlier rules permitted, so that a connection can stay open.
//!
//! Invariant: the answer `true` is certain. The answer `false` isn't: for example, an allow rule may have been replaced by
//! several narrower rules that together match the same topics.

use std::collections::HashMap;

use fleetline_topics::matching::{covers, overlap};

/// A filter, and whether it allows its topics. In a list, the first rule that matches a topic decides.
pub(super) type OrderedRule<'a> = (&'a str, bool);

/// The rules of a list in which a deny rule wins over every allow rule.
pub(super) fn deny_first<'a>(allow: &'a [String], deny: &'a [String]) -> Vec<OrderedRule<'a>> {
    let deny = deny.iter().map(|filter| (filter.as_str(), false));
    deny.chain(allow.iter().map(|filter| (filter.as_str(), true))).collect()
}

/// The positions and filters of the allow rules or of the deny rules.
fn of_kind<'a>(rules: &[OrderedRule<'a>], allows: bool) -> Vec<(usize, &'a str)> {
    rules.iter().enumerate().filter(|(_, rule)| rule.1 == allows).map(|(at, rule)| (at, rule.0)).collect()
}

/// Whether `now` permits every topic that `before` permits.
///
/// That holds if each old allow rule is covered by a new allow rule, and each deny rule that precedes the new rule either
/// doesn't touch the old rule, or is covered by a deny rule that preceded the old rule.
pub(super) fn includes(now: &[OrderedRule<'_>], before: &[OrderedRule<'_>]) -> bool {
    if now == before {
        return true;
    }
    let (allowed, denied_before) = (of_kind(now, true), of_kind(before, false));
    // With the position in `before` from which on its topics were already decided.
    let denied: Vec<(usize, &str, usize)> = of_kind(now, false)
        .into_iter()
        .map(|(at, filter)| {
            let old = denied_before.iter().find(|(_, old)| covers(old, filter));
            (at, filter, old.map_or(usize::MAX, |(old_at, _)| *old_at))
        })
        .collect();
    // Most rules are unchanged, and an ACL can have a thousand of them.
    let unchanged: HashMap<&str, usize> = allowed.iter().rev().map(|(at, filter)| (*filter, *at)).collect();
    of_kind(before, true).into_iter().all(|(old_at, old)| {
        let is_reached = |new_at: usize| {
            let mut earlier = denied.iter().take_while(|(at, ..)| *at < new_at);
            earlier.all(|(_, filter, decided_at)| *decided_at < old_at || !overlap(filter, old))
        };
        unchanged.get(old).is_some_and(|at| is_reached(*at))
            || allowed.iter().find(|(_, filter)| covers(filter, old)).is_some_and(|(at, _)| is_reached(*at))
    })
}

#[cfg(test)]
mod tests {
    use fleetline_topics::matching::matches;
    use proptest::prelude::*;

    use super::*;

    /// Deny rules start with `!`.
    fn rules(text: &str) -> Vec<OrderedRule<'_>> {
        text.split_whitespace().map(|rule| (rule.trim_start_matches('!'), !rule.starts_with('!'))).collect()
    }

    #[test]
    fn only_a_pure_gain_includes_the_old_rules() {
        for (before, now, expected) in [
            ("", "a", true),
            ("a/#", "a/# b/#", true),
            ("a/1 a/2", "a/+", true),
            ("!a/x a/#", "a/#", true),
            ("!a/+/x a/#", "!a/1/x a/#", true),
            ("!a/x a/# !#", "!a/x a/# !b/x b/# !#", true),
            ("!a/x a/#", "a/# !a/x", true),
            ("a/# !a/x", "!a/x a/#", false),
            ("a/# b", "a/# c", false),
            ("a/#", "a/+", false),
            ("a/#", "!+/x #", false),
            ("!a/1/x a/#", "!a/+/x a/#", false),
            ("$SYS/#", "#", false),
        ] {
            assert_eq!(includes(&rules(now), &rules(before)), expected, "from {before} to {now}");
        }
    }

    /// All topics of up to three levels that the filters of the property test tell apart.
    fn topics() -> Vec<String> {
        let mut topics: Vec<String> = ["a", "b", "c", "$s"].map(str::to_owned).into();
        for at in 0..4 + 12 {
            let longer = ["a", "b", "c"].map(|level| format!("{}/{level}", topics[at]));
            topics.extend(longer);
        }
        topics
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(2000))]

        /// Each rule belongs to the old list, the new list or both.
        #[test]
        fn an_included_list_permits_nothing_more(
            all in prop::collection::vec(("((a|b|\\+|\\$s)/([ab+]/)?)?[ab+#]", any::<bool>(), 0..4_u8), 0..7),
            turn in 0..7_usize,
        ) {
            let without = |side: u8| -> Vec<OrderedRule<'_>> {
                all.iter().filter(|rule| rule.2 != side).map(|rule| (rule.0.as_str(), rule.1)).collect()
            };
            let (before, mut now) = (without(0), without(1));
            if turn < now.len() {
                now.rotate_left(turn);
            }
            let permits = |rules: &[OrderedRule<'_>], topic: &str| {
                rules.iter().find(|rule| matches(rule.0, topic)).is_some_and(|rule| rule.1)
            };
            if includes(&now, &before) {
                for topic in topics() {
                    prop_assert!(permits(&now, &topic) || !permits(&before, &topic), "{}", topic);
                }
            }
        }
    }
}
