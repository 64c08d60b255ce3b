//! Tells whether a group has finished changing its voters. `LocalCluster` waits for that before a test may kill a node.
//!
//! During a change, a group lists its old and its new voters, and needs a majority of each. So a group that grows from one voter
//! to three already lists three, but stops without the first. The change is complete when a majority has the final membership.

use std::net::SocketAddr;

use serde_json::Value;

use crate::http::http_get;

/// The `/status` documents of the nodes that have answered.
pub(crate) struct NodeViews(Vec<Value>);

/// Whether the node votes in a final membership of at least `count` voters. The
/// old releases of the upgrade tests don't report changes.
fn votes(view: &Value, voters: &Value, is_changing: &Value, count: usize) -> bool {
    is_changing.as_bool() != Some(true)
        && voters.as_array().is_some_and(|voters| voters.len() >= count && voters.contains(&view["node"]))
}

impl NodeViews {
    /// Asks the nodes at these operations addresses.
    pub(crate) fn read(addresses: &[SocketAddr]) -> NodeViews {
        let read = |address: &SocketAddr| -> Option<Value> {
            let (200, text) = http_get(*address, "/status").ok()? else { return None };
            serde_json::from_str(&text).ok()
        };
        NodeViews(addresses.iter().filter_map(read).collect())
    }

    pub(crate) fn has_control_voters(&self, count: usize) -> bool {
        self.has_majority(count, |view| {
            votes(view, &view["control_voters"], &view["control_voters_changing"], count)
        })
    }

    pub(crate) fn has_partition_voters(&self, partition: &Value, count: usize) -> bool {
        self.has_majority(count, |view| {
            let mut replicas = view["partitions"].as_array().into_iter().flatten();
            replicas.any(|replica| {
                replica["partition"] == *partition
                    && votes(view, &replica["voters"], &replica["voters_changing"], count)
            })
        })
    }

    fn has_majority(&self, count: usize, agrees: impl Fn(&Value) -> bool) -> bool {
        self.0.iter().filter(|&view| agrees(view)).count() > count / 2
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_change_is_complete_when_a_majority_of_the_voters_have_finished_it() {
        for (finished, expected) in
            [(vec![], false), (vec![1], false), (vec![1, 4], false), (vec![1, 3], true)]
        {
            let view = |node: u64| {
                let is_changing = !finished.contains(&node);
                json!({
                    "node": node, "control_voters": [1, 2, 3], "control_voters_changing": is_changing,
                    "partitions": [{ "partition": 7, "voters": [1, 2, 3], "voters_changing": is_changing }],
                })
            };
            let views = NodeViews((1..=4).map(view).collect());
            assert_eq!(views.has_control_voters(3), expected, "{finished:?}");
            assert_eq!(views.has_partition_voters(&json!(7), 3), expected, "{finished:?}");
            assert!(!views.has_control_voters(5) && !views.has_partition_voters(&json!(8), 3));
        }
    }
}
