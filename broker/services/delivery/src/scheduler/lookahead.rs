//! Tries the messages behind those at which a partition has stopped.
//!
//! A failure alone doesn't tell whether the message or the destination is at fault. A later message that succeeds shows that the
//! destination works, whatever the error was. Each try takes a token of the endpoint's budget.
//!
//! Not here: the search among other senders, which keeps each sender's order (`failure_probe`).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use fleetline_routes::{Output, Position};
use fleetline_types::Offset;
use parking_lot::Mutex;

use super::dispatch::{Dispatch, Source};
use crate::call_limits::Outlet;
use crate::failure::Failure;
use crate::owner::Owner;
use crate::parked::{Parking, sender_of};

/// After this many server errors for the same message, its sender's later messages may overtake it.
pub(crate) const SUSPECT_FAILURES: usize = 5;
/// How many of them are tried after each further error.
pub(crate) const OVERTAKERS_MAX: usize = 10;
/// The pages that are read for those messages.
const PAGES_MAX: usize = 1024;

/// The log from a stopped follower's position on.
pub(crate) struct Lookahead {
    pub(crate) owner: Arc<dyn Owner>,
    pub(crate) parking: Arc<Parking>,
    /// The follower's position at the start, and the outputs after its current position that it has finished.
    pub(crate) from: Offset,
    pub(crate) finished: Arc<Mutex<BTreeSet<Position>>>,
}

impl Lookahead {
    /// Whether an output still has to be sent, and could succeed.
    pub(super) fn is_pending(&self, outlet: &Outlet, output: &Output) -> bool {
        let is_finished = self.finished.lock().contains(&Position::before(output));
        let is_passed = self.parking.progress.report.lock().next > Some(output.message.offset.0);
        !is_finished
            && !is_passed
            && !self.parking.slow_calls.find(output).is_some_and(|call| call.has_succeeded())
            && outlet.inspect(output).is_ok()
    }

    /// Whether the output would overtake waiting messages of its sender. A rehearsal overtakes nothing.
    pub(super) fn is_behind_queue(&self, outlet: &Outlet, output: &Output) -> bool {
        !outlet.limits.stores_positions && self.parking.index.lock().has_held(&sender_of(output))
    }

    /// Tries the outputs from `next` on, and returns the first that succeeds. Call this only directly after the first pending
    /// output has failed again, so that the end of an outage doesn't change the order.
    pub(crate) async fn overtake(&self, outlet: &Outlet, next: &mut Position) -> Option<Position> {
        let mut tries_left = OVERTAKERS_MAX;
        *next = Position::at(self.from.0).max(*next);
        for _ in 0..PAGES_MAX {
            let page = self.owner.outputs_from(Offset(next.offset), Duration::ZERO).await.ok()?;
            for output in &page.outputs {
                if Position::before(output) < *next
                    || !self.is_pending(outlet, output)
                    || self.is_behind_queue(outlet, output)
                {
                    continue;
                }
                *next = Position::before(output);
                if tries_left == 0 || !self.parking.progress.endpoint.gate.try_token() {
                    return None;
                }
                tries_left -= 1;
                match Dispatch::new(outlet, &self.parking, Source::Ahead).send_one(output).await {
                    Ok(()) => return Some(*next),
                    Err(Failure::Refused { .. } | Failure::Suspect(_)) => {}
                    Err(_) => return None,
                }
            }
            if page.next.0 <= next.offset {
                break;
            }
            *next = Position::at(page.next.0);
            tokio::task::yield_now().await;
        }
        None
    }
}
