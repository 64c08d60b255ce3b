//! Matches one filter against one topic or another filter.

/// The first character of system topics.
pub const SYSTEM: char = '$';

/// Whether a filter matches a topic.
///
/// [MQTT-4.7.2-1], [MQTT5-4.7.2-1]: a wildcard at the front matches no topic that begins with `$`.
pub fn matches(filter: &str, topic: &str) -> bool {
    if topic.starts_with(SYSTEM) && filter.starts_with(['+', '#']) {
        return false;
    }
    let mut topic = levels(topic);
    let mut filter = levels(filter);
    loop {
        match (filter.next(), topic.next()) {
            // `a/#` matches `a` too ([MQTT5-4.7.1.2]).
            (Some(b"#"), _) | (None, None) => return true,
            (Some(b"+"), Some(_)) => {}
            (Some(wanted), Some(level)) if wanted == level => {}
            _ => return false,
        }
    }
}

/// Levels are short: the search of a text takes longer to begin than this does to end.
fn levels(text: &str) -> impl Iterator<Item = &[u8]> {
    text.as_bytes().split(|byte| *byte == b'/')
}

/// The next topic after `topic`, in byte order, that the filter could match. `None` if it matches no later topic.
pub fn next_possible(filter: &str, topic: &str) -> Option<String> {
    let mut filter = filter.split('/');
    let mut begins = 0;
    for level in topic.split('/') {
        let above = &topic[..begins];
        // The byte behind `/` is `0`.
        let beyond = || above.strip_suffix('/').map(|above| format!("{above}0"));
        match filter.next() {
            Some("#") => break,
            Some(wanted) if wanted == "+" || wanted == level => begins += level.len() + 1,
            Some(wanted) => {
                // `a-b` sorts between `a` and `a/b`.
                let firsts = [format!("{above}{wanted}"), format!("{above}{wanted}/")];
                return firsts.into_iter().find(|first| first.as_str() > topic).or_else(beyond);
            }
            None => return beyond(),
        }
    }
    Some(format!("{topic}\0"))
}

/// Whether each topic that `inner` matches is one that `outer` matches.
pub fn covers(outer: &str, inner: &str) -> bool {
    if inner.starts_with(SYSTEM) && outer.starts_with(['+', '#']) {
        return false;
    }
    let mut inner = inner.split('/');
    let mut outer = outer.split('/');
    loop {
        match (outer.next(), inner.next()) {
            (Some("#"), _) | (None, None) => return true,
            // `a/#` reaches `a`, which `a/+` doesn't.
            (Some(_) | None, Some("#")) => return false,
            (Some("+"), Some(_)) => {}
            (Some(wanted), Some(level)) if wanted == level => {}
            _ => return false,
        }
    }
}

/// Whether there is a topic that both match.
pub fn overlap(one: &str, other: &str) -> bool {
    if one.starts_with(SYSTEM) != other.starts_with(SYSTEM) {
        return false;
    }
    let mut one = one.split('/');
    let mut other = other.split('/');
    loop {
        match (one.next(), other.next()) {
            (Some("#"), _) | (_, Some("#")) | (None, None) => return true,
            (Some("+"), Some(_)) | (Some(_), Some("+")) => {}
            (Some(level), Some(wanted)) if level == wanted => {}
            _ => return false,
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn filters_and_topics() {
        let cases = [
            ("sport/tennis/player1/#", "sport/tennis/player1", true),
            ("sport/tennis/player1/#", "sport/tennis/player1/ranking", true),
            ("sport/tennis/player1/#", "sport/tennis/player1/score/wimbledon", true),
            ("sport/#", "sport", true),
            ("#", "sport/tennis", true),
            ("sport/tennis/+", "sport/tennis/player1", true),
            ("sport/tennis/+", "sport/tennis/player1/ranking", false),
            ("sport/+", "sport", false),
            ("sport/+", "sport/", true),
            ("+/+", "/finance", true),
            ("/+", "/finance", true),
            ("+", "/finance", false),
            ("#", "$SYS/broker/uptime", false),
            ("+/monitor/Clients", "$SYS/monitor/Clients", false),
            ("$SYS/#", "$SYS/broker/uptime", true),
            ("$SYS/monitor/+", "$SYS/monitor/Clients", true),
            ("a/b", "a/b", true),
            ("a/b", "A/b", false),
            ("a/b", "a/b/c", false),
        ];
        for (filter, topic, expected) in cases {
            assert_eq!(matches(filter, topic), expected, "{filter} {topic}");
        }
    }

    #[test]
    fn filters_within_filters() {
        let cases = [
            ("#", "a/+/#", true),
            ("a/#", "a/#", true),
            ("a/#", "a/b/+", true),
            ("a/#", "a", true),
            ("a/+", "a/#", false),
            ("a/+", "a/b", true),
            ("a/b", "a/+", false),
            ("+/b", "a/b", true),
            ("#", "$SYS/#", false),
            ("$SYS/#", "$SYS/broker/#", true),
        ];
        for (outer, inner, expected) in cases {
            assert_eq!(covers(outer, inner), expected, "{outer} {inner}");
        }
    }

    #[test]
    fn filters_that_meet() {
        let cases = [
            ("a/#", "+/b", true),
            ("a/#", "a", true),
            ("a/+", "a", false),
            ("a/+/c", "a/b/+", true),
            ("a/b", "a/c", false),
            ("#", "$SYS/#", false),
        ];
        for (one, other, expected) in cases {
            assert_eq!((overlap(one, other), overlap(other, one)), (expected, expected), "{one} {other}");
        }
    }

    #[test]
    fn searches_leap() {
        let cases = [
            ("site/+/state", "site/1/alarm/7", Some("site/1/state")),
            ("site/+/state/#", "site/1/state-old", Some("site/1/state/")),
            ("site/+/state", "site/1/state/7", Some("site/1/state0")),
            ("site/+/state", "site/1/zone", Some("site/10")),
            ("site/+/state", "site/1/state", Some("site/1/state\0")),
            ("site/#", "site/1", Some("site/1\0")),
            ("site/#", "sites", None),
        ];
        for (filter, topic, expected) in cases {
            assert_eq!(next_possible(filter, topic).as_deref(), expected, "{filter} {topic}");
        }
    }

    proptest! {
        /// A search gets on, and leaps over nothing that it wants.
        #[test]
        fn nothing_is_leapt_over(filter in "((a|a-|a0||\\+)/){0,2}(a|a-|a0||\\+|#)", topics in prop::collection::vec("[-a0/]{1,6}", 60)) {
            for topic in &topics {
                let next = next_possible(&filter, topic);
                prop_assert!(next.as_ref().is_none_or(|next| next > topic));
                for later in topics.iter().filter(|later| *later > topic && matches(&filter, later)) {
                    prop_assert!(next.as_ref().is_some_and(|next| next <= later), "{filter} {topic} {later}");
                }
            }
        }

        /// Filters that match one topic meet.
        #[test]
        fn whoever_shares_a_topic_meets(one in "([ab+]/){0,3}[ab+#]", other in "([ab+]/){0,3}[ab+#]", topic in "([ab]/){0,3}[ab]") {
            prop_assert!(overlap(&one, &other) || !(matches(&one, &topic) && matches(&other, &topic)));
        }

        /// A filter that is contained in another matches nothing that the outer filter doesn't.
        #[test]
        fn nothing_gets_out(outer in "([ab+]/){0,3}[ab+#]", inner in "([ab+]/){0,3}[ab+#]", topic in "([ab]/){0,3}[ab]") {
            if covers(&outer, &inner) && matches(&inner, &topic) {
                prop_assert!(matches(&outer, &topic), "{outer} {inner} {topic}");
            }
        }
    }
}
