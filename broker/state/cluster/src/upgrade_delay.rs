//! Decides when the cluster's feature level rises automatically.
//!
//! A rollback to the previous release works until the level rises. The level therefore rises only after a delay (the option
//! `upgrade_after`) that starts when the last node supports it. `fleetline cluster upgrade finish` skips the delay.
//!
//! The control group's leader (in `broker/node`) calls this module and proposes the result. It stores the start of the delay, so
//! that neither a restart nor a new leader begins it again. A rollback of a node does, and so does a restore (`after_restore`).
//!
//! Not here: the rise itself (`level_rise`).

use std::time::Duration;

use fleetline_types::{NodeId, TimestampMs};

use crate::{ControlCommand, ControlState};

/// The hub setting with the level that all nodes support, and since when they do, in milliseconds since 1970: `6 1800000000000`.
pub const SETTING: &str = "level-supported-since";

/// How long a machine may take to set its clock after its start. The leader doesn't use the time before that.
const CLOCK_SETTLES_AFTER: Duration = Duration::from_secs(600);
/// How far the stored time may be in the future, because the clocks of two leaders differ.
const CLOCK_TOLERANCE_MS: u64 = 60_000;

/// What the leader must do.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Propose this change of the stored time.
    Store(ControlCommand),
    /// Raise the feature level to this level.
    Raise(u32),
}

impl ControlState {
    /// The highest feature level that all nodes know; the cluster's own when there are none.
    pub fn level_known_by_all(&self) -> u32 {
        let known = self.nodes.values().map(|member| member.feature_level).min();
        known.unwrap_or(self.settings.feature_level)
    }
}

/// The next step of a leader that has been running for `uptime`, or `None` if it must wait.
pub fn next_step(state: &ControlState, now: TimestampMs, uptime: Duration, delay: Duration) -> Option<Step> {
    let known = state.level_known_by_all();
    if known <= state.settings.feature_level {
        return to_clear(state).map(Step::Store);
    }
    if delay.is_zero() {
        return Some(Step::Raise(known));
    }
    if uptime < CLOCK_SETTLES_AFTER.min(delay / 10) {
        return None;
    }
    // A time in the future comes from a wrong clock, and could delay the rise for years.
    match since_ms(state, known).filter(|since| *since <= now.0.saturating_add(CLOCK_TOLERANCE_MS)) {
        Some(since) => {
            (Duration::from_millis(now.0.saturating_sub(since)) >= delay).then_some(Step::Raise(known))
        }
        None => Some(Step::Store(state.to_put(SETTING, format!("{known} {}", now.0)))),
    }
}

/// The command that `node` must propose before it registers with `level`, if it last ran an earlier release. A leader of that
/// release has left the stored time in place during the rollback.
pub fn to_restart(state: &ControlState, node: NodeId, level: u32) -> Option<ControlCommand> {
    state.nodes.get(&node).filter(|member| member.feature_level < level).and_then(|_| to_clear(state))
}

fn to_clear(state: &ControlState) -> Option<ControlCommand> {
    (!state.hub_value(SETTING).is_empty()).then(|| state.to_put(SETTING, ""))
}

/// The stored time, if it is about this level.
fn since_ms(state: &ControlState, level: u32) -> Option<u64> {
    let mut words = state.words(SETTING);
    (words.next()?.parse() == Ok(level)).then(|| words.next()?.parse().ok())?
}

#[cfg(test)]
mod tests {
    use fleetline_state::StateBatch;

    use super::*;
    use crate::{ControlReply, Member};

    const HOUR: Duration = Duration::from_secs(3600);
    const DAY: Duration = Duration::from_secs(24 * 3600);

    /// A hub at level 5 whose nodes support these levels.
    fn hub(known: &[u32]) -> ControlState {
        let mut state = ControlState::default();
        state.settings.feature_level = 5;
        (1..).zip(known).for_each(|(node, level)| register(&mut state, node, *level));
        state
    }

    fn register(state: &mut ControlState, node: u64, feature_level: u32) {
        state.nodes.insert(NodeId(node), Member { feature_level, ..Member::default() });
    }

    fn apply(state: &mut ControlState, command: &ControlCommand) {
        assert_eq!(state.apply(command, &mut StateBatch::default()), ControlReply::Done);
    }

    /// Lets a leader that started an hour ago act at this hour. Returns the level that is due.
    fn lead(state: &mut ControlState, hour: u64) -> Option<u32> {
        match next_step(state, TimestampMs(hour * 3_600_000), HOUR, DAY)? {
            Step::Store(command) => {
                apply(state, &command);
                None
            }
            Step::Raise(to) => Some(to),
        }
    }

    #[test]
    fn the_level_rises_a_day_after_the_last_node_whichever_node_leads() {
        let mut state = hub(&[6, 6, 5]);
        assert_eq!([0, 30].map(|hour| lead(&mut state, hour)), [None, None]);
        register(&mut state, 3, 6);
        assert_eq!([31, 54, 55].map(|hour| lead(&mut state, hour)), [None, None, Some(6)]);
        assert_eq!(state.hub_value(SETTING), "6 111600000");
        state.settings.feature_level = 6;
        assert_eq!(lead(&mut state, 56), None);
        assert_eq!(state.hub_value(SETTING), "");
    }

    #[test]
    fn a_rollback_restarts_the_delay() {
        for does_leader_notice in [true, false] {
            let mut state = hub(&[6, 6]);
            lead(&mut state, 0);
            assert_eq!(to_restart(&state, NodeId(2), 6), None, "an ordinary restart");
            register(&mut state, 2, 5);
            if does_leader_notice {
                lead(&mut state, 1);
            } else {
                let command = to_restart(&state, NodeId(2), 6).unwrap();
                apply(&mut state, &command);
            }
            register(&mut state, 2, 6);
            assert_eq!([30, 53, 54].map(|hour| lead(&mut state, hour)), [None, None, Some(6)]);
        }
    }

    #[test]
    fn a_time_in_the_future_is_replaced() {
        let mut state = hub(&[6]);
        assert_eq!([90_000, 1, 24, 25].map(|hour| lead(&mut state, hour)), [None, None, None, Some(6)]);
    }

    #[test]
    fn a_clock_that_may_not_be_set_yet_decides_nothing() {
        let mut state = hub(&[6]);
        lead(&mut state, 100);
        for now_ms in [0, u64::MAX] {
            assert_eq!(next_step(&state, TimestampMs(now_ms), Duration::from_secs(60), DAY), None);
        }
    }

    #[test]
    fn without_a_delay_the_level_rises_at_once() {
        let step = |known| next_step(&hub(known), TimestampMs(0), Duration::ZERO, Duration::ZERO);
        assert_eq!([step(&[6, 6]), step(&[6, 5]), step(&[])], [Some(Step::Raise(6)), None, None]);
    }
}
