//! Moves the messages of senders' backlogs from the log into their queues, when those have become short.
//!
//! It always reads for the sender that is furthest behind, and serves every other sender whose backlog starts in the same page.
//! Senders that recover together therefore share one pass over the log. A busy sender that has recovered gets no refill,
//! because its backlog is sent directly (`backlog_round`).

use std::time::Duration;

use fleetline_hub::stream::HubError;
use fleetline_types::Offset;
use tokio::time::sleep;

use crate::owner::Owner;
use crate::parked::Parking;

/// The shortest time between two searches for short queues, unless there was something to read.
const SCAN_INTERVAL: Duration = Duration::from_millis(10);
/// How often a paused owner is asked again, and the pause after an error of the hub.
const PAUSE: Duration = Duration::from_secs(1);

/// What a step has found.
enum Step {
    Read,
    /// No sender with a backlog has a short queue.
    Idle,
    /// The owner is paused, or the log doesn't have the records yet.
    Unavailable,
}

/// Never returns.
pub(crate) async fn run(owner: &dyn Owner, parking: &Parking) {
    loop {
        match step(owner, parking).await {
            Ok(Step::Read) => tokio::task::yield_now().await,
            Ok(Step::Idle) => {
                parking.refillable.notified().await;
                sleep(SCAN_INTERVAL).await;
            }
            Ok(Step::Unavailable) => sleep(PAUSE).await,
            Err(error) => {
                tracing::debug!(%error, "reading the backlog of a sender failed, and will be retried");
                sleep(PAUSE).await;
            }
        }
    }
}

async fn step(owner: &dyn Owner, parking: &Parking) -> Result<Step, HubError> {
    if !parking.index.lock().has_backlogs() {
        return Ok(Step::Idle);
    }
    parking.save_backlogs().await?;
    let Some(Ok(outlet)) = owner.outlet() else { return Ok(Step::Unavailable) };
    parking.choose_direct_backlogs();
    // The follower must not find a message again that its destination has stored under the sender's position.
    let passed = if outlet.limits.stores_positions { parking.passed() } else { u64::MAX };
    let Some(from) = parking.refill_from(passed) else { return Ok(Step::Idle) };
    let senders = |end: Offset| parking.index.lock().backlogs_starting_in(&(from..end.0));
    let page = owner.backlog_from(Offset(from), &senders).await?;
    if page.next.0 <= from {
        return Ok(Step::Unavailable);
    }
    parking.refill(from..page.next.0.min(passed), page.outputs).await?;
    Ok(Step::Read)
}
