//! The status line that the demo updates while it replays the recording.

use std::sync::atomic::Ordering;
use std::time::Duration;

use fleetline_telemetry::Metrics;
use tokio::sync::watch;
use tokio::time::{Instant, interval};

use crate::replay::{Counters, View};
use crate::statistics::{AlarmCounter, Counts};
use crate::terminal::{Line, many, time_of_day};

/// How often metrics are read: rendering all of them takes a millisecond or two.
const METRICS_INTERVAL: Duration = Duration::from_secs(1);

/// Writes the line.
pub(crate) async fn show(
    line: &Line,
    view: watch::Receiver<View>,
    counters: &Counters,
    seen: &AlarmCounter,
    metrics: &Metrics,
) {
    let mut ticks = interval(line.every());
    let mut counts = Counts::read(metrics);
    let mut counted = Instant::now();
    let mut before = 0u64;
    let mut rate = 0.0;
    let mut last = Instant::now();
    loop {
        ticks.tick().await;
        if counted.elapsed() >= METRICS_INTERVAL {
            (counts, counted) = (Counts::read(metrics), Instant::now());
        }
        let sent = counters.acknowledged.load(Ordering::Relaxed);
        let passed = last.elapsed().as_secs_f64();
        if passed > 0.0 {
            let now = (sent - before) as f64 / passed;
            // Average over about a second, because rows come in bursts.
            let weight = (passed / 1.5).min(1.0);
            rate = if before == 0 { now } else { rate * (1.0 - weight) + now * weight };
            (before, last) = (sent, Instant::now());
        }
        line.write(text(&view.borrow(), rate, counts, counters, seen));
    }
}

fn text(view: &View, rate: f64, counts: Counts, counters: &Counters, seen: &AlarmCounter) -> String {
    let load = |counter: &std::sync::atomic::AtomicU64| counter.load(Ordering::Relaxed);
    let mut text = format!(
        "{}  {} in flight  {rate:.0} msg/s  {} routed  {}  {}  {}",
        time_of_day(view.moment.place),
        view.in_air,
        counts.routed,
        many(counts.invocations, "call"),
        many(load(&seen.alarms), "alarm"),
        many(counts.pages, "page"),
    );
    if counts.failures > 0 {
        text += &format!("  {} failed", many(counts.failures, "call"));
    }
    if view.lag >= Duration::from_millis(500) {
        let waits = if view.waits { ", replay paused" } else { "" };
        text += &format!("  hub is {:.1} s behind{waits}", view.lag.as_secs_f64());
    }
    if load(&counters.refused) > 0 {
        text += &format!("  {} refused", many(load(&counters.refused), "flight"));
    }
    if let Some(error) = counters.last_error() {
        text += &format!("  ({error})");
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::clock::Moment;

    /// The line shows the progress, and errors only when there are some.
    #[test]
    fn lines() {
        let moment = Moment { round: 0, place: 1_533_099_600_000 };
        let mut view = View { moment, in_air: 7, ..View::default() };
        let counters = Counters::default();
        let seen = AlarmCounter::default();
        let counts = Counts { invocations: 1, failures: 0, pages: 2, routed: 9 };
        let of = |view: &View, counts| text(view, 41.7, counts, &counters, &seen);
        assert_eq!(of(&view, counts), "05:00:00  7 in flight  42 msg/s  9 routed  1 call  0 alarms  2 pages");
        (view.lag, view.waits) = (Duration::from_millis(2100), true);
        let shown = of(&view, Counts { failures: 3, ..counts });
        assert!(shown.ends_with("  3 calls failed  hub is 2.1 s behind, replay paused"), "{shown}");
    }
}
