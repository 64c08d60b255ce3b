//! Old copies of a data directory, and how the peers of a starting node detect them.
//!
//! The decision is the product's (`fleetline_raft_transport::starts`). Not here: the handshake that carries it. A starting
//! node meets all running nodes at once.

use std::time::Duration;

use fleetline_raft_transport::starts;
use fleetline_types::situation;
use tokio::time::sleep;

use crate::cluster::Cluster;
use crate::node::SimNode;
use crate::rng::Rng;

/// Whether the running nodes admit this start. If not, the node has retired its directory, and must start again.
pub(crate) fn is_admitted(cluster: &Cluster, node: &SimNode) -> bool {
    for peer in cluster.nodes.iter().filter(|peer| peer.id != node.id && peer.running().is_some()) {
        let met = starts::meet(
            (node.id, &mut node.history.borrow_mut()),
            (peer.id, &mut peer.history.borrow_mut()),
        );
        match met {
            Ok(()) => {}
            Err(copy) if copy == node.id && node.is_copy.take() => {
                node.history.borrow_mut().retire();
                node.forgotten.set(true);
                return false;
            }
            Err(copy) => cluster.watch.fail(format!("P17: {copy} is wrongly rejected as an old copy")),
        }
    }
    true
}

/// A node comes back with a copy of its disk from before its last start. The copy is often started several times before it
/// reaches a peer, as when its address is in use.
pub(crate) async fn start_from_old_copy(
    cluster: &Cluster,
    rng: &mut Rng,
    node: &SimNode,
    downtime: Duration,
) -> Result<(), String> {
    let node_index = node.id.0 - 1;
    let disk = node.disk.borrow().crash_all_kept();
    let state = node.state.borrow().crash(rng.next());
    let history = node.history.borrow().clone();
    cluster.die(node_index, false, rng.next());
    cluster.start(node_index).await?;
    sleep(Duration::from_millis(rng.below(3000))).await;
    cluster.die(node_index, false, rng.next());
    node.disk.replace(disk);
    node.state.replace(state);
    node.history.replace(history);
    node.is_copy.set(true);
    for _ in 0..rng.below(4) {
        situation("an old copy is started, and reaches no peer");
        drop(
            node.open_log(cluster.clock(node_index))
                .map_err(|error| format!("P17: a copy can't start: {error}"))?,
        );
        node.reset(false, rng.next());
    }
    sleep(downtime).await;
    cluster.start(node_index).await
}
