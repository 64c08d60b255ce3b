//! Finds another node for an invocation that this node can't run.
//!
//! A load balancer sends clients to every node, but not every node has workers of every kind. A node that can't run the function says
//! so without running anything, so the next node may be tried. A call whose response is lost is never repeated here, because the
//! function may have run.
//!
//! Not here: streams, timers, queues and blobs, which only nodes with workers take.

use std::time::Duration;

use fleetline_hub::stream::HubError;
use fleetline_runtime::rpc::Method;

use crate::context::Core;

/// The time that a forwarded call may take in addition to the function's timeout.
pub(crate) const FORWARDING_MARGIN: Duration = Duration::from_secs(10);

/// Asks the other nodes in turn, until `outcome` finds one in a response. `None` if no node has run the function.
pub(crate) async fn to_another_node<Q, R, T>(
    core: &Core,
    method: Method<Q, R>,
    request: &Q,
    limit: Duration,
    outcome: impl Fn(R) -> Option<T>,
) -> Result<Option<T>, HubError> {
    let cluster = core.cluster.as_ref();
    let mut others = cluster.alive();
    others.retain(|node| *node != cluster.node());
    let first = core.random_number() as usize % others.len().max(1);
    others.rotate_left(first);
    for node in others {
        match method.call(cluster, node, request, limit).await.map(&outcome) {
            // The node has no workers, doesn't know the method, or wasn't reached.
            Ok(None) | Err(HubError::Unavailable(_)) => {}
            answered => return answered,
        }
    }
    Ok(None)
}
