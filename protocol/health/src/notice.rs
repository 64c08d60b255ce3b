//! Decides which health issues are notices. A notice is listed, but changes no exit code and fires no alert.
//!
//! An issue is a failure if something fails now, or will fail soon unless an operator acts. All other issues are notices.

use crate::{Finding, State};

/// The IDs that are always notices.
const NOTICES: [&str; 25] = [
    // Advice about the configuration.
    "called-by-other-cluster",
    "cluster-key-differs",
    "device-authority-ends",
    "device-authority-inactive",
    "files-folder-not-shared",
    "function-binding-outdated",
    "function-value-invalid",
    "hub-file-differs",
    "hub-file-outdated",
    "memory-tight",
    "no-room-for-rebuild",
    "no-spare-copy",
    "releases-differ",
    "retention-shortened",
    "setting-converted",
    "setting-target-missing",
    "short-key",
    "uploads-one-copy",
    "workflow-access-not-enforced",
    // An operator has asked for this state.
    "endpoint-paused",
    "node-in-maintenance",
    // The hub moves or fills the replicas by itself.
    "replica-behind",
    "zone-majority",
    // These forecasts assume that the client stays away for the whole retention time.
    "mqtt-backlog-bytes",
    "mqtt-backlog-limit",
];

/// The expiry of a certificate is a notice while more than this many seconds are left.
const EXPIRY_FAILURE_S: i64 = 90 * 24 * 60 * 60;
/// The use of a limit is a notice below this percentage.
const USAGE_FAILURE_PERCENT: u64 = 95;

impl Finding {
    /// The same issue, with the state [`State::Notice`] if its ID is always a notice.
    #[must_use]
    pub(crate) fn classified(mut self) -> Finding {
        if NOTICES.contains(&self.id.as_str()) {
            self.state = State::Notice;
        }
        self
    }

    /// Whether the issue is only advice.
    pub fn is_notice(&self) -> bool {
        self.state == State::Notice
    }
}

impl State {
    /// The state of an issue about a number that grows slowly toward its limit.
    pub fn of_usage(used: u64, limit: u64) -> State {
        if used * 100 < limit * USAGE_FAILURE_PERCENT { State::Notice } else { State::Degraded }
    }

    /// The state of an issue about a certificate that expires in `left_s` seconds.
    pub(crate) fn of_expiry(left_s: i64) -> State {
        match left_s {
            ..=0 => State::Unavailable,
            1..=EXPIRY_FAILURE_S => State::Degraded,
            _ => State::Notice,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::Watch;

    #[test]
    fn a_notice_is_listed_last_and_changes_no_overall_state() {
        let found =
            ["uploads-one-copy", "development-key"].map(|id| Finding::new(id, State::Degraded, "", ""));
        let listed = Watch::default().look(found.into(), Duration::ZERO);
        let states: Vec<_> = listed.iter().map(|issue| (issue.id.as_str(), issue.state.name())).collect();
        assert_eq!(states, [("development-key", "degraded"), ("uploads-one-copy", "notice")]);
        assert_eq!((Watch::worst(&listed), Watch::worst(&listed[1..])), (Some(State::Degraded), None));
    }

    #[test]
    fn a_notice_becomes_a_failure_close_to_the_limit() {
        assert_eq!([949, 950].map(|used| State::of_usage(used, 1000)), [State::Notice, State::Degraded]);
        let states = [91, 90, 0].map(|days| State::of_expiry(days * 24 * 60 * 60));
        assert_eq!(states, [State::Notice, State::Degraded, State::Unavailable]);
    }

    #[test]
    fn the_manual_lists_the_same_notices() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference/health.md");
        let page = std::fs::read_to_string(path).unwrap();
        let section = page.split("\n## ").find(|section| section.starts_with("Notices")).unwrap();
        let first_cells = section.lines().filter_map(|line| line.split('|').nth(1));
        let mut listed: Vec<&str> = first_cells.flat_map(|cell| cell.split('`').skip(1).step_by(2)).collect();
        let mut notices = NOTICES;
        listed.sort_unstable();
        notices.sort_unstable();
        assert_eq!(listed, notices);
    }
}
