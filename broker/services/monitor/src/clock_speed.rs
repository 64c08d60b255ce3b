//! [`Pace`], which notices when the hub's time runs much faster than real time.
//!
//! The hub's time does that for minutes after the machine was suspended, or after its clock was set forward. Devices keep their own
//! pace meanwhile, so all of them would seem silent.
//!
//! Not here: a single jump, which the timeline sees as a gap.

use std::time::Duration;

use tokio::time::Instant;

/// The least time over which the two clocks are compared.
const WINDOW: Duration = Duration::from_secs(1);
/// The time races after this many fast windows in a row.
const FAST_WINDOWS: u32 = 3;

#[derive(Clone, Copy, Default)]
pub(crate) struct Pace {
    /// Both clocks at the start of the current window.
    start: Option<(Instant, u64)>,
    fast_windows: u32,
}

impl Pace {
    /// Takes a reading of both clocks, and returns whether the hub's time races.
    pub(crate) fn is_racing(&mut self, now: Instant, clock_ms: u64) -> bool {
        let (start, start_ms) = *self.start.get_or_insert((now, clock_ms));
        let real = now.duration_since(start);
        if real >= WINDOW {
            let is_fast = Duration::from_millis(clock_ms.saturating_sub(start_ms)) > real + real / 2;
            self.fast_windows = if is_fast { self.fast_windows.saturating_add(1) } else { 0 };
            self.start = Some((now, clock_ms));
        }
        self.fast_windows >= FAST_WINDOWS
    }
}
