//! Finds out whether one message causes repeated server errors, by trying the messages that follow it.
//!
//! A later message that succeeds has overtaken the failing messages. Those are set aside, and are retried apart from their
//! sender's other messages. Unlike the search in `witness`, this works with a single sender, and at every feature level.

use std::collections::BTreeSet;
use std::time::Duration;

use fleetline_routes::{Output, Position};
use fleetline_types::Offset;

use crate::destination::Batch;
use crate::failure::Failure;
use crate::outlet::Outlet;
use crate::owner::Owner;
use crate::parked::{Parking, sender_of};

/// After this many server errors for the same message, later messages are tried.
pub(crate) const SUSPECT_FAILURES: usize = 5;
/// How many messages are tried after each further error.
pub(crate) const PROBES_MAX: usize = 10;
/// After this many errors, a follower starts again at its first message, because an outage may have ended.
const ROUNDS_MAX: usize = 10;
/// The pages that are read after one error.
const PAGES_MAX: usize = 1024;

/// The server errors since a follower last made progress.
pub(crate) struct Probes {
    failures: usize,
    /// Where the next round continues.
    next: Option<Position>,
}

impl Probes {
    pub(crate) const NONE: Probes = Probes { failures: 0, next: None };

    /// Counts a failure, and returns whether later messages should be tried.
    pub(crate) fn count(&mut self, failure: &Failure) -> bool {
        self.failures = if failure.is_suspect() { self.failures + 1 } else { 0 };
        if self.failures.is_multiple_of(ROUNDS_MAX) {
            self.next = None;
        }
        self.failures >= SUSPECT_FAILURES
    }

    /// Tries the next outputs that aren't `finished`. Returns the output that was delivered.
    pub(crate) async fn run(
        &mut self,
        owner: &dyn Owner,
        parking: &Parking,
        outlet: &Outlet,
        from: Offset,
        finished: &BTreeSet<Position>,
    ) -> Option<Position> {
        let is_candidate = |output: &Output| {
            !finished.contains(&Position::before(output))
                && outlet.inspect(output).is_ok()
                && !parking.index.lock().has_held(&sender_of(output))
        };
        let mut next = self.next.take().unwrap_or_default().max(Position::at(from.0));
        let mut tries = 0;
        for _ in 0..PAGES_MAX {
            let page = owner.outputs_from(Offset(next.offset), Duration::ZERO).await.ok()?;
            for output in &page.outputs {
                let position = Position::before(output);
                if position < next || !is_candidate(output) {
                    continue;
                }
                if tries == PROBES_MAX {
                    self.next = Some(position);
                    return None;
                }
                tries += 1;
                let batch = Batch::new(parking.progress.partition, std::slice::from_ref(output));
                let long_call = outlet.long_call();
                let call_timeout = outlet.call_timeout().filter(|_| long_call.is_none());
                let _permit = outlet.admit().await;
                match outlet.deliver(Batch { is_resend: true, call_timeout, ..batch }).await {
                    Ok(()) => return Some(position),
                    Err(Failure::Suspect(_) | Failure::Refused { .. }) => {}
                    Err(_) => return None,
                }
            }
            if page.next.0 <= next.offset {
                break;
            }
            next = Position::at(page.next.0);
            tokio::task::yield_now().await;
        }
        None
    }
}
