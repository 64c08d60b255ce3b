//! Tracks how long each health issue has existed, to hide transient issues.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::{Finding, State};

/// The issues that usually resolve themselves, with their grace periods in seconds: an election, a restart, a burst.
const GRACE_PERIODS_S: [(&str, u64); 7] = [
    ("partition-without-leader", 10),
    ("control-without-leader", 10),
    ("node-away", 60),
    ("near-bound", 300),
    ("clock-off", 60),
    ("memory-pressure", 60),
    // An upgrade takes its time.
    ("releases-differ", 24 * 60 * 60),
];

/// Remembers since when each thing has been found.
#[derive(Debug, Default)]
pub struct Watch {
    since: BTreeMap<(String, String), Duration>,
}

impl Watch {
    /// Takes all that is found now, at a time that only grows. Gives what has lasted, classified, the worst first.
    pub fn look(&mut self, found: Vec<Finding>, now: Duration) -> Vec<Finding> {
        let key = |finding: &Finding| (finding.id.clone(), finding.subject.clone());
        let since = found.iter().map(|finding| {
            let key = key(finding);
            let since = self.since.get(&key).copied().unwrap_or(now);
            (key, since)
        });
        self.since = since.collect();
        let lasting = found.into_iter().map(|finding| {
            let lasts_s = now.saturating_sub(self.since[&key(&finding)]).as_secs();
            Finding { lasts_s, ..finding.classified() }
        });
        let report_after_s =
            |id: &str| GRACE_PERIODS_S.iter().find(|(other, _)| *other == id).map_or(0, |(_, limit)| *limit);
        let mut findings: Vec<Finding> =
            lasting.filter(|finding| finding.lasts_s >= report_after_s(&finding.id)).collect();
        findings.sort_by_key(|finding| finding.state);
        findings
    }

    /// The worst state among some health issues. Notices don't count.
    pub fn worst(findings: &[Finding]) -> Option<State> {
        findings.iter().filter(|finding| !finding.is_notice()).map(|finding| finding.state).min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// An election is not reported, but a partition that stays without a leader is. The timer restarts when an issue
    /// returns.
    #[test]
    fn what_lasts() {
        let orphan = || Finding::new("partition-without-leader", State::Unavailable, "", "");
        let full = || Finding::new("disk-full-soon", State::Degraded, "", "");
        let mut watch = Watch::default();
        let mut ids = |found: Vec<Finding>, at: u64| {
            let reported = watch.look(found, Duration::from_secs(at));
            reported.into_iter().map(|finding| (finding.id, finding.lasts_s)).collect::<Vec<_>>()
        };
        assert_eq!(ids(vec![full(), orphan()], 100), [("disk-full-soon".to_owned(), 0)]);
        let both = [("partition-without-leader".to_owned(), 10), ("disk-full-soon".to_owned(), 10)];
        assert_eq!(ids(vec![full(), orphan()], 110), both);
        assert_eq!(ids(vec![], 111), []);
        assert_eq!(ids(vec![orphan()], 115), []);
    }
}
