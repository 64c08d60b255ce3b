//! [`Timeline`], the time of a monitor and the periods in which devices couldn't send. It turns a duration into a deadline.
//!
//! Time is the enqueue time of records, or the clock at the log's confirmed end. It never decreases.
//!
//! Invariants:
//! 1. A new interruption only postpones deadlines.
//! 2. A timer restarts after its first outage, and only pauses during further outages. It gets the grace period once, and
//!    again after each period in which the hub has refused devices.

use serde::{Deserialize, Serialize};

/// While timers run, the time is advanced and stored this often, so that a longer gap reveals an outage.
pub(crate) const HEARTBEAT_MS: u64 = 30_000;
/// A longer gap is an outage.
pub(crate) const GAP_MS_MAX: u64 = 2 * HEARTBEAT_MS;
/// The outages that are remembered. The same number of other interruptions is remembered besides them.
const INTERRUPTIONS_MAX: usize = 32;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Interruption {
    from_ms: u64,
    to_ms: u64,
    /// Otherwise a node has started, was lost or has stalled, and devices only need time to reconnect.
    is_outage: bool,
    /// The hub had no settings lease, so it has refused the devices that depend on a CA or a policy.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    is_refusal: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct Timeline {
    now_ms: u64,
    /// Whether timers were running at `now_ms`. Otherwise there are no heartbeats, and a gap means nothing.
    pub(crate) has_heartbeat: bool,
    /// Whether the last interruption is an outage that still lasts.
    is_suspended: bool,
    /// The nodes that were alive at the last check.
    nodes: Vec<u64>,
    interruptions: Vec<Interruption>,
}

impl Timeline {
    pub(crate) fn now_ms(&self) -> u64 {
        self.now_ms
    }

    pub(crate) fn is_suspended(&self) -> bool {
        self.is_suspended
    }

    /// Whether anything but the time differs.
    pub(crate) fn has_news_for(&self, stored: &Timeline) -> bool {
        (self.has_heartbeat, self.is_suspended) != (stored.has_heartbeat, stored.is_suspended)
            || self.nodes != stored.nodes
            || self.interruptions != stored.interruptions
    }

    pub(crate) fn advance(&mut self, to_ms: u64) {
        if to_ms <= self.now_ms {
            return;
        }
        if self.is_suspended {
            if let Some(outage) = self.interruptions.last_mut() {
                outage.to_ms = to_ms;
            }
        } else if self.has_heartbeat && to_ms - self.now_ms > GAP_MS_MAX {
            self.add_outage(to_ms);
        }
        self.now_ms = to_ms;
    }

    /// Starts an outage that lasts until [`Timeline::resume`].
    pub(crate) fn suspend(&mut self) {
        if !self.is_suspended {
            self.add_outage(self.now_ms);
            self.is_suspended = true;
        }
    }

    pub(crate) fn resume(&mut self) {
        self.is_suspended = false;
    }

    /// Compares the live nodes with those of the last check.
    pub(crate) fn check_nodes(&mut self, nodes: Vec<u64>, clock_ms: u64) {
        if nodes != self.nodes {
            self.nodes = nodes;
            self.disturb(clock_ms);
        }
    }

    /// A node has started, was lost or has stalled, at some time until `clock_ms`.
    pub(crate) fn disturb(&mut self, clock_ms: u64) {
        self.disturb_as(clock_ms, false);
    }

    /// The hub has refused some devices until `clock_ms`.
    pub(crate) fn refuse(&mut self, clock_ms: u64) {
        self.disturb_as(clock_ms, true);
    }

    fn disturb_as(&mut self, clock_ms: u64, is_refusal: bool) {
        if !self.has_heartbeat || self.is_suspended {
            return;
        }
        let from_ms = self.now_ms;
        // Both would cover the same timers, and only the first would count.
        let known = self.interruptions.pop_if(|last| !last.is_outage && last.from_ms == from_ms);
        let is_refusal = is_refusal || known.is_some_and(|known| known.is_refusal);
        self.add(Interruption { from_ms, to_ms: clock_ms.max(from_ms), is_outage: false, is_refusal });
    }

    fn add_outage(&mut self, to_ms: u64) {
        self.add(Interruption { from_ms: self.now_ms, to_ms, is_outage: true, is_refusal: false });
    }

    fn add(&mut self, interruption: Interruption) {
        self.interruptions.push(interruption);
        let is_alike = |found: &Interruption| found.is_outage == interruption.is_outage;
        if self.interruptions.iter().filter(|found| is_alike(found)).count() > INTERRUPTIONS_MAX
            && let Some(oldest) = self.interruptions.iter().position(is_alike)
        {
            self.interruptions.remove(oldest);
        }
    }

    /// When a timer that started at `start_ms` ends, unless there are further interruptions.
    pub(crate) fn deadline(&self, start_ms: u64, duration_ms: u64, grace_ms: u64) -> u64 {
        let mut deadline = start_ms.saturating_add(duration_ms);
        let (mut has_restarted, mut had_grace) = (false, false);
        for interruption in self.interruptions.iter().filter(|found| found.to_ms > start_ms) {
            let Interruption { from_ms, to_ms, is_outage, is_refusal } = *interruption;
            if deadline < from_ms {
                break;
            }
            if is_outage && has_restarted {
                deadline = deadline.saturating_add(to_ms.saturating_sub(from_ms));
            } else if is_outage {
                deadline = deadline.max(to_ms.saturating_add(duration_ms));
                (has_restarted, had_grace) = (true, false);
            }
            let grace_end = to_ms.saturating_add(grace_ms);
            if grace_ms > 0 && (!had_grace || is_refusal) && deadline < grace_end {
                (deadline, had_grace) = (grace_end, true);
            }
        }
        deadline
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: u64 = 60_000;

    /// Lets the hub run until this minute.
    fn run(timeline: &mut Timeline, minute: u64) {
        while timeline.now_ms < minute * MINUTE {
            timeline.advance(timeline.now_ms + HEARTBEAT_MS);
        }
    }

    #[test]
    fn a_timer_restarts_after_its_first_outage_and_pauses_in_later_outages() {
        let mut timeline = Timeline { has_heartbeat: true, ..Timeline::default() };
        let deadline = |timeline: &Timeline| timeline.deadline(0, 100 * MINUTE, 0) / MINUTE;
        run(&mut timeline, 60);
        assert_eq!(deadline(&timeline), 100);
        timeline.advance(200 * MINUTE);
        assert_eq!(deadline(&timeline), 300);
        run(&mut timeline, 260);
        timeline.advance(400 * MINUTE);
        assert_eq!(deadline(&timeline), 440);
        assert_eq!(timeline.deadline(400 * MINUTE, MINUTE, 5 * MINUTE), 401 * MINUTE);
    }

    #[test]
    fn a_flapping_node_postpones_a_timer_once_and_an_outage_once_more() {
        let mut timeline = Timeline { has_heartbeat: true, ..Timeline::default() };
        let deadline = |timeline: &Timeline| timeline.deadline(0, 2 * MINUTE, 5 * MINUTE) / MINUTE;
        for minute in 1..=4 {
            run(&mut timeline, minute);
            timeline.check_nodes(vec![minute], minute * MINUTE);
            assert_eq!(deadline(&timeline), 6);
        }
        assert_eq!(timeline.deadline(0, 2 * MINUTE, 0), 2 * MINUTE);
        timeline.advance(60 * MINUTE);
        assert_eq!(deadline(&timeline), 65);
    }

    #[test]
    fn a_refusal_gives_the_grace_period_again() {
        let mut timeline = Timeline { has_heartbeat: true, ..Timeline::default() };
        timeline.disturb(1);
        run(&mut timeline, 1);
        timeline.refuse(19 * MINUTE);
        timeline.disturb(20 * MINUTE);
        assert_eq!(timeline.deadline(0, 2 * MINUTE, 5 * MINUTE), 25 * MINUTE);
    }
}
