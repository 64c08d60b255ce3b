//! Decides whether the hub has healed after a mistake. It only observes, and waits as long as the hub makes progress.

use std::collections::BTreeSet;
use std::io;
use std::process::Command;
use std::time::{Duration, Instant};

use fleetline_local_cluster::http_get;
use tokio::runtime::Handle;

use crate::episodes::ledger::PARTITIONS;
use crate::episodes::testbed::{Testbed, WAIT_LIMIT, failure};
use crate::observer::health_issues;
use crate::read_back::connect;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Notices that a wait makes no progress. Only a new obstacle is progress, so a hub that alternates between two states has none.
struct Progress {
    /// The obstacles so far, without their numbers, which may count seconds or attempts.
    seen: BTreeSet<String>,
    last: Instant,
}

impl Progress {
    fn is_stuck(&mut self, obstacle: &str, now: Instant) -> bool {
        if self.seen.insert(obstacle.replace(|c: char| c.is_ascii_digit(), "")) {
            self.last = now;
        }
        now - self.last > WAIT_LIMIT
    }
}

/// Waits until `check` finds no obstacle. Fails if a node exits, or if there is no progress.
pub fn wait_for(
    bed: &mut Testbed<'_>,
    mut check: impl FnMut(&mut Testbed<'_>) -> Result<(), String>,
) -> io::Result<()> {
    let mut progress = Progress { seen: BTreeSet::new(), last: Instant::now() };
    while let Err(obstacle) = check(bed) {
        if progress.is_stuck(&obstacle, Instant::now()) {
            return failure(format!("no progress for {} s: {obstacle}", WAIT_LIMIT.as_secs()));
        }
        bed.wait(POLL_INTERVAL, |_| false)?;
    }
    Ok(())
}

/// Waits until the nodes at `places` are ready, and every partition has acknowledged a new record.
pub fn require_service(bed: &mut Testbed<'_>, places: &[usize]) -> io::Result<()> {
    wait_for(bed, |bed| check_ready(bed, places))?;
    let since = bed.clients.ledger.lock().next();
    wait_for(bed, |bed| {
        let has_stored = bed.clients.ledger.lock().all_stored_since(since);
        has_stored.then_some(()).ok_or_else(|| "a partition acknowledges no record".to_owned())
    })
}

/// Waits until all nodes serve, health is clean, and the cluster knows its members' addresses.
///
/// Restarts in quick succession cause `leaders-lost` for 40 seconds, so only the last mistake of an episode waits for its end.
pub fn require_healed(bed: &mut Testbed<'_>, is_last: bool) -> io::Result<()> {
    let places = bed.all();
    require_service(bed, &places)?;
    wait_for(bed, |bed| {
        check_health(bed, is_last)?;
        check_members(bed)?;
        check_ready(bed, &places)
    })
}

/// Fails with the answer of the first of these nodes that isn't ready.
pub fn check_ready(bed: &mut Testbed<'_>, places: &[usize]) -> Result<(), String> {
    places.iter().try_for_each(|place| {
        let reason = match http_get(bed.cluster.node(*place).addresses().ops, "/readyz") {
            Ok((200, _)) => return Ok(()),
            Ok((_, text)) => text,
            Err(error) => error.to_string(),
        };
        Err(format!("{} isn't ready: {}", bed.name(*place), reason.trim()))
    })
}

fn check_health(bed: &Testbed<'_>, counts_elections: bool) -> Result<(), String> {
    let output = Command::new(&bed.demands.binary)
        .args(["cluster", "health", "--json"])
        .env("FLEETLINE_CONTEXT", bed.cluster.context())
        .output()
        .map_err(|error| error.to_string())?;
    let mut issues = health_issues(&output.stdout).ok_or_else(|| {
        format!("`cluster health` gives no report: {}", String::from_utf8_lossy(&output.stderr).trim())
    })?;
    issues.retain(|(id, _)| counts_elections || id != "leaders-lost");
    if issues.is_empty() { Ok(()) } else { Err(format!("`cluster health` reports {issues:?}")) }
}

/// A wrong address that the cluster has kept may do no harm until the next restart, so health alone would miss it.
fn check_members(bed: &mut Testbed<'_>) -> Result<(), String> {
    let ask =
        async { connect(&bed.cluster.context()).await?.admin().metadata().await.map_err(io::Error::other) };
    let metadata = Handle::current().block_on(ask).map_err(|error| error.to_string())?;
    if metadata.partitions != PARTITIONS {
        return Err(format!("the hub has {} partitions", metadata.partitions));
    }
    if metadata.nodes.len() != bed.cluster.len() {
        return Err(format!(
            "the cluster has {} members instead of {}",
            metadata.nodes.len(),
            bed.cluster.len()
        ));
    }
    metadata.nodes.iter().try_for_each(|member| {
        let addresses = bed.cluster.place_of(member.node.0).map(|place| bed.cluster.node(place).addresses());
        let is_right = addresses.is_some_and(|own| {
            member.client_address == own.client.to_string() && member.peer_address == own.peer.to_string()
        });
        if is_right && !member.draining { Ok(()) } else { Err(format!("the cluster still lists {member:?}")) }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_new_obstacle_extends_the_wait() {
        let begun = Instant::now();
        let mut progress = Progress { seen: BTreeSet::new(), last: begun };
        let almost = WAIT_LIMIT - Duration::from_secs(1);
        assert!(!progress.is_stuck("no leader for 1 s", begun));
        assert!(!progress.is_stuck("catching up", begun + almost));
        assert!(!progress.is_stuck("no leader for 200 s", begun + 2 * almost));
        assert!(progress.is_stuck("catching up", begun + 3 * almost));
    }
}
