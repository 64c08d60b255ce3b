//! The health issues of a hub that has taken an address of another hub whose nodes still run, as each side sees them.

use fleetline_types::NodeId;

use crate::{Finding, State};

const RESTORED: &str = "restored-beside-old-nodes";
const FOUNDED: &str = "founded-beside-old-nodes";
const AT_ADDRESS: &str = "other-hub-at-address";

/// The issue of a restored node whose former peers still run. `peers` describes them.
pub fn restored_beside_old_nodes(node: NodeId, peers: &[String]) -> Finding {
    let what = format!(
        "it refuses clients, because it was restored while nodes of the original hub still run ({}), and those may have \
         newer data",
        peers.join(", ")
    );
    let todo = "to keep the restored hub, stop all nodes of the original hub, and this node then becomes ready by itself. \
                To keep the original hub, stop this node, and start it with its previous data directory";
    Finding { node: Some(node.0), ..Finding::new(RESTORED, State::Unavailable, what, todo) }
}

/// The issue of an unused hub that the nodes of another cluster call. `callers` describes them.
pub fn founded_beside_old_nodes(node: NodeId, callers: &[String]) -> Finding {
    let what = format!(
        "it refuses clients, because it has created a new hub in an empty data directory, while another cluster expects a \
         member at its address ({})",
        callers.join(", ")
    );
    let todo = "stop this node, and start it with its original data directory; check the mount and the option `data`. If \
                that data is lost, empty the directory, start the node with `--join` and a token of the other cluster, and \
                run `fleetline cluster replace OLD NEW`. To keep the new hub instead, run `fleetline cluster resume`";
    Finding { node: Some(node.0), ..Finding::new(FOUNDED, State::Unavailable, what, todo) }
}

/// The notice of a working hub that callers take for another cluster. `callers` describes them.
pub fn called_by_other_cluster(node: NodeId, callers: &[String]) -> Finding {
    let what = format!("another cluster expects a member at its address ({})", callers.join(", "));
    let todo = "if this node has the wrong data directory, start it with the right directory. Otherwise stop the callers, or \
                remove this address from their cluster (`fleetline cluster decommission ID --force`)";
    Finding { node: Some(node.0), ..Finding::new("called-by-other-cluster", State::Notice, what, todo) }
}

/// The issue of a member at whose `address` another hub answers. `cluster` is that hub's ID, or `None` for a restored copy of
/// this hub.
pub fn other_hub_at_address(member: NodeId, address: &str, cluster: Option<&str>) -> Finding {
    let id = member.0;
    let hub =
        cluster.map_or("a restored copy of this hub".to_owned(), |cluster| format!("cluster {cluster}"));
    let what = format!("another hub ({hub}) answers at {address}, the address of node {id}");
    let mut todo = format!(
        "stop that process, and start node {id} with its original data directory. If that data is lost, join a node with an \
         empty directory, and run `fleetline cluster replace {id} NEW`"
    );
    if cluster.is_none() {
        todo += ". To keep the restored hub instead, stop all nodes of this hub";
    }
    Finding { subject: format!("node {id}"), ..Finding::new(AT_ADDRESS, State::Degraded, what, todo) }
}

impl Finding {
    /// Whether this is the issue of a node that refuses clients because the nodes of another hub still run.
    pub fn is_beside_old_nodes(&self) -> bool {
        [RESTORED, FOUNDED].contains(&self.id.as_str())
    }

    /// The member at whose address another hub answers, if this is such an issue.
    pub fn displaced_node(&self) -> Option<NodeId> {
        self.subject.strip_prefix("node ").filter(|_| self.id == AT_ADDRESS)?.parse().ok().map(NodeId)
    }

    /// Whether this issue calls one of the `displaced` nodes down. A restart wouldn't bring such a node back.
    pub fn calls_down(&self, displaced: &[NodeId]) -> bool {
        self.id == "node-away" && displaced.iter().any(|node| self.subject == format!("node {}", node.0))
    }
}
