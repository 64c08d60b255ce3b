//! The observations of the simulated devices. The gateways write it, and `connected` reads it.
//!
//! Invariant: a message belongs to the window in which it was due, however late its acknowledgement is.

use std::collections::BTreeMap;

use tokio::time::Instant;

use super::NODES;
use crate::Outcome;
use crate::load::Tally;

#[derive(Default)]
pub struct Observed {
    /// For each node, the devices that have all their links and their twin subscription.
    pub online: [usize; NODES],
    /// The number of refusals and lost connections of each kind.
    pub refusals: BTreeMap<String, u64>,
    pub window: Option<Window>,
}

impl Observed {
    pub fn refused(&mut self, kind: String) {
        *self.refusals.entry(kind).or_default() += 1;
    }

    /// The window that measures a message, given the first node of its device and the time at which it was due.
    pub fn window_of(&mut self, home: usize, due: Instant) -> Option<&mut Window> {
        self.window.as_mut().filter(|window| {
            home < window.nodes && window.start <= due && window.end.is_none_or(|end| due < end)
        })
    }
}

/// A period in which messages are measured.
pub struct Window {
    /// Only the devices that started on this many first nodes count.
    nodes: usize,
    pub start: Instant,
    pub end: Option<Instant>,
    /// The messages that were due, including those of offline devices.
    pub due: u64,
    pub tally: Tally,
}

impl Window {
    pub fn open(nodes: usize) -> Outcome<Window> {
        Ok(Window { nodes, start: Instant::now(), end: None, due: 0, tally: Tally::new()? })
    }

    pub fn unacknowledged(&self) -> u64 {
        self.due.saturating_sub(self.tally.done())
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_closed_window_still_takes_its_own_messages() {
        let now = Instant::now();
        let at = |seconds| now + Duration::from_secs(seconds);
        let window = Window { start: at(1), end: Some(at(3)), ..Window::open(2).unwrap() };
        let mut observed = Observed { window: Some(window), ..Observed::default() };
        let counted = [0, 1, 2, 3].map(|second| observed.window_of(1, at(second)).is_some());
        assert_eq!(counted, [false, true, true, false]);
        assert!(observed.window_of(2, at(2)).is_none(), "a device of the killed node");
    }
}
