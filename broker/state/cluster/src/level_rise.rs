//! Decides when the cluster's feature level rises automatically.
//!
//! The control group's leader (in `broker/node`) calls this module and proposes the result. A rollback to the
//! previous release works until the level rises. The level therefore rises only after a delay (the option
//! `upgrade_after`) that starts when the last node supports it. `fleetline cluster upgrade finish` skips the delay.
//!
//! The leader measures the delay with its monotonic clock, not the wall clock. A new leader restarts the delay.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::state::ControlState;

impl ControlState {
    /// The highest feature level that all nodes know; the cluster's own when there are none.
    pub fn level_known_by_all(&self) -> u32 {
        let known = self.nodes.values().map(|member| member.feature_level).min();
        known.unwrap_or(self.settings.feature_level)
    }
}

/// Since when all nodes know the levels to come, as one leader has seen it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Rising(BTreeMap<u32, Duration>);

impl Rising {
    /// The level that the cluster should go to now, because all nodes have known it for `wait`. `now` is the time
    /// since any moment, the same in all calls.
    pub fn due(&mut self, state: &ControlState, now: Duration, wait: Duration) -> Option<u32> {
        let current = state.settings.feature_level;
        let known = state.level_known_by_all();
        self.0.retain(|level, _| *level > current && *level <= known);
        for level in current.saturating_add(1)..=known {
            self.0.entry(level).or_insert(now);
        }
        self.0.iter().rev().find(|(_, since)| now.saturating_sub(**since) >= wait).map(|(level, _)| *level)
    }
}

#[cfg(test)]
mod tests {
    use fleetline_types::NodeId;

    use super::*;
    use crate::state::Member;

    fn state(current: u32, known: &[u32]) -> ControlState {
        let mut state = ControlState::default();
        state.settings.feature_level = current;
        for (id, level) in known.iter().enumerate() {
            let member = Member { feature_level: *level, ..Member::default() };
            state.nodes.insert(NodeId(id as u64 + 1), member);
        }
        state
    }

    /// A level rises a day after the last node knows it. A node that goes back, or joins with an older release,
    /// restarts the day.
    #[test]
    fn a_day_after_the_last_node() {
        let hours = |hours: u64| Duration::from_secs(hours * 3600);
        let mut rising = Rising::default();
        let steps = [
            (0, state(1, &[2, 1, 1]), None),
            (30, state(1, &[2, 2, 1]), None),
            (31, state(1, &[2, 2, 2]), None),
            (54, state(1, &[2, 2, 2]), None),
            (55, state(1, &[2, 2, 2]), Some(2)),
            (56, state(1, &[2, 1, 2]), None),
            (57, state(1, &[2, 3, 2]), None),
            (80, state(1, &[4, 3, 3]), None),
            (81, state(1, &[4, 3, 3]), Some(2)),
            (82, state(2, &[4, 3, 3]), None),
            (104, state(2, &[4, 3, 3]), Some(3)),
            (105, state(3, &[4, 3, 3]), None),
        ];
        for (at, state, expected) in steps {
            assert_eq!(rising.due(&state, hours(at), hours(24)), expected, "hour {at}");
        }
        assert_eq!(rising, Rising::default());
        assert_eq!(Rising::default().due(&state(1, &[]), hours(999), hours(24)), None);
    }
}
