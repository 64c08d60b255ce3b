//! The timing of the planner and the reconciler.
//!
//! They normally take a step about every second. The partitions for MQTT topics are created while the hub's first MQTT
//! client waits, and those of a named stream while its creator waits. So both tasks start as soon as such partitions appear,
//! and take their next steps quickly.

use std::sync::Arc;
use std::time::Duration;

use fleetline_cluster::ControlState;
use fleetline_hub::periodic;
use tokio::sync::watch;
use tokio::time::{Instant, Interval, MissedTickBehavior, interval, sleep};

/// The pause between two steps while a client waits.
const QUICK_STEP: Duration = Duration::from_millis(20);
/// How long the steps stay quick. Anything slower is waiting for something else, such as a node that is down.
const QUICK_FOR: Duration = Duration::from_secs(3);
/// Rarer ticks start longer work, which keeps its full interval after a delay.
const ALIGNED_MAX: Duration = Duration::from_secs(2);

/// Tells a task when to take its next step.
pub(crate) struct Pace {
    ticks: Interval,
    control: watch::Receiver<Arc<ControlState>>,
    /// The last seen value of [`added_partitions`].
    seen: (u32, u64),
    quick_until: Instant,
}

/// Changes when the hub may have got partitions.
fn added_partitions(state: &ControlState) -> (u32, u64) {
    (state.topic_partitions(), state.streams_version())
}

impl Pace {
    /// A step at each tick, and quick steps for a while once new partitions appear.
    pub(crate) fn new(ticks: Interval, control: watch::Receiver<Arc<ControlState>>) -> Pace {
        let seen = added_partitions(&control.borrow());
        Pace { ticks, control, seen, quick_until: Instant::now() }
    }

    /// Waits until the next step is due.
    pub(crate) async fn next(&mut self) {
        if Instant::now() < self.quick_until {
            return sleep(QUICK_STEP).await;
        }
        let control = &mut self.control;
        let seen = self.seen;
        let appear = async {
            let state = control.wait_for(|state| added_partitions(state) != seen).await.ok()?;
            Some(added_partitions(&state))
        };
        tokio::select! {
            biased;
            Some(seen) = appear => {
                self.seen = seen;
                self.quick_until = Instant::now() + QUICK_FOR;
            }
            _ = self.ticks.tick() => {}
        }
    }
}

/// Ticks at once, and then at this interval. Frequent ticks share their wake-ups with the node's other loops.
pub(crate) fn ticks(every: Duration) -> Interval {
    if every <= ALIGNED_MAX { periodic::interval(every) } else { spaced_ticks(every) }
}

/// Ticks that stay a full interval apart after a delay, so that counting them measures time.
pub(crate) fn spaced_ticks(every: Duration) -> Interval {
    let mut ticks = interval(every);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    ticks
}

#[cfg(test)]
mod tests {
    use fleetline_cluster::HubSetting;

    use super::*;

    async fn time_of_step(pace: &mut Pace) -> Duration {
        let begun = Instant::now();
        pace.next().await;
        begun.elapsed()
    }

    #[tokio::test(start_paused = true)]
    async fn steps_are_quick_only_while_topic_partitions_are_new() {
        let second = Duration::from_secs(1);
        let control = watch::Sender::new(Arc::new(ControlState::default()));
        let mut pace = Pace::new(ticks(second), control.subscribe());
        pace.next().await;
        assert_eq!(time_of_step(&mut pace).await, second);
        let mut state = ControlState::default();
        state.hub.insert("topic-partitions".to_owned(), HubSetting { version: 1, value: "4".into() });
        control.send_replace(Arc::new(state));
        assert_eq!(time_of_step(&mut pace).await, Duration::ZERO);
        assert_eq!(time_of_step(&mut pace).await, QUICK_STEP);
        sleep(QUICK_FOR).await;
        pace.next().await;
        assert_eq!(time_of_step(&mut pace).await, second);
    }
}
