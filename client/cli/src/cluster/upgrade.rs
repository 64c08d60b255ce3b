//! `fleetline cluster upgrade`: the release and feature level of each node, and what comes next.

use std::collections::BTreeMap;

use fleetline_client::model::{ClusterChange, Release};
use fleetline_client::{Admin, NodeId, NodeRelease};
use fleetline_types::{Feature, LEVEL_MIN};
use serde_json::{Value, json};

use super::availability_check::Survey;
use super::{UpgradeStep, upgrade_notices};
use crate::output::Format;
use crate::{CliError, ContextArgs};

pub(super) async fn run(
    context: &ContextArgs,
    admin: &Admin,
    step: Option<UpgradeStep>,
    format: Format,
) -> Result<(), CliError> {
    let upgrade = Upgrade::of(admin.releases().await?);
    if step == Some(UpgradeStep::Finish) {
        let to = upgrade.known_by_all()?;
        if to > upgrade.level {
            admin.change(ClusterChange::FinishUpgrade).await?;
            // With nodes of two later releases, the level rises only to that of the earlier release.
            if let Some(old) = upgrade.old_nodes() {
                progress!("warning: the upgrade is not complete. Upgrade these nodes too: {old}");
            }
            if !format.print_json(&Upgrade { level: to, ..upgrade }.json(None)) {
                say!(
                    "the cluster moves to feature level {to}; no node can be downgraded to the previous release"
                );
            }
            return Ok(());
        }
        upgrade.check_complete()?;
    }
    if !Feature::ExplicitAccess.is_enabled_at(upgrade.level) {
        let is_upgraded =
            |node: &Node| node.version.is_some() && Feature::ExplicitAccess.is_enabled_at(node.knows);
        let upgraded = upgrade.nodes.iter().find(|(_, node)| is_upgraded(node)).map(|(id, _)| *id);
        upgrade_notices::print(context, admin, upgraded).await;
    }
    let busy = Survey::take(admin).await?.obstacle(None);
    if !format.print_json(&upgrade.json(busy.as_deref())) {
        say!("{}", upgrade.text(busy.as_deref()));
    }
    Ok(())
}

/// A node's reported release.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Node {
    /// The node's release. `None` if the node does not respond.
    version: Option<String>,
    /// The highest feature level that the node supports.
    knows: u32,
}

/// The progress of an upgrade.
struct Upgrade {
    nodes: BTreeMap<NodeId, Node>,
    /// The cluster's feature level.
    level: u32,
}

impl Upgrade {
    fn of(releases: Vec<NodeRelease>) -> Upgrade {
        let releases: Vec<(NodeId, Option<Release>)> =
            releases.into_iter().map(|node| (node.node.node, node.release.ok())).collect();
        // Nodes follow the control group, so the highest reported level is the most recent.
        let newest =
            releases.iter().filter_map(|(_, release)| release.as_ref()).max_by_key(|release| release.level);
        let newest = newest.cloned().unwrap_or_default();
        let known: BTreeMap<NodeId, u32> = newest.known.iter().copied().collect();
        let node = |(id, release): (NodeId, Option<Release>)| {
            let version = release.map(|release| release.version);
            (id, Node { version, knows: known.get(&id).copied().unwrap_or(1) })
        };
        Upgrade { level: newest.level.max(1), nodes: releases.into_iter().map(node).collect() }
    }

    fn known_by_all(&self) -> Result<u32, CliError> {
        let known = self.nodes.values().map(|node| node.knows).min();
        known.ok_or_else(|| CliError::Failed("no node is known yet".to_owned()))
    }

    /// The nodes that have an older release than others. Nodes that don't answer count by their feature level.
    fn old_nodes(&self) -> Option<String> {
        let newest = self.nodes.values().filter_map(Node::rank).max();
        let highest = self.nodes.values().map(|node| node.knows).max().unwrap_or_default();
        let is_old =
            |node: &Node| node.knows < highest || node.rank().is_some_and(|rank| Some(rank) < newest);
        let old = self.nodes.iter().filter(|(_, node)| is_old(node));
        let old: Vec<String> = old.map(|(id, _)| format!("node {}", id.0)).collect();
        (!old.is_empty()).then(|| old.join(", "))
    }

    /// Fails if some nodes still have an older release than others.
    fn check_complete(&self) -> Result<(), CliError> {
        let Some(old) = self.old_nodes() else { return Ok(()) };
        Err(CliError::Failed(format!(
            "the upgrade can't be finished, and the cluster stays at level {}. Upgrade these nodes first: {old}",
            self.level
        )))
    }

    /// The step that must precede a rolling upgrade, if the hub is below the lowest level at which this release serves.
    fn first_step(&self) -> Option<String> {
        (self.level < LEVEL_MIN).then(|| {
            format!(
                "run `fleetline cluster upgrade finish`, because a rolling upgrade needs feature level {LEVEL_MIN}. Otherwise \
                 back up the hub, stop all nodes, and start all nodes with the new binary"
            )
        })
    }

    /// The next node that lacks the newest release, once a rolling upgrade is possible.
    fn next(&self) -> Option<NodeId> {
        if self.level < LEVEL_MIN {
            return None;
        }
        let newest = self.nodes.values().filter_map(Node::rank).max()?;
        let behind = |(_, node): &(&NodeId, &Node)| node.rank().is_some_and(|rank| rank < newest);
        self.nodes.iter().find(behind).map(|(id, _)| *id)
    }

    /// The facts of [`Upgrade::text`].
    fn json(&self, busy: Option<&str>) -> Value {
        let nodes: Vec<Value> = self
            .nodes
            .iter()
            .map(|(id, node)| {
                json!({ "node": id.0, "release": node.version, "version": node.version, "level": node.knows })
            })
            .collect();
        let obstacle = self.first_step().or(busy.map(str::to_owned));
        json!({ "level": self.level, "nodes": nodes, "next": self.next().map(|node| node.0), "obstacle": obstacle })
    }

    /// `busy`: why no node should be stopped now.
    fn text(&self, busy: Option<&str>) -> String {
        let mut lines = Vec::new();
        for (id, node) in &self.nodes {
            let release = node.version.as_deref().unwrap_or("does not answer");
            lines.push(format!("node {:<4} {release:<16} knows level {}", id.0, node.knows));
        }
        lines.push(format!("cluster at level {}", self.level));
        if let Some(step) = self.first_step() {
            return format!("{}\nnext: {step}", lines.join("\n"));
        }
        let risen = "a day after the last node supports it (option upgrade_after), or immediately with `fleetline \
            cluster upgrade finish`";
        let known = self.nodes.values().map(|node| node.knows).min().unwrap_or(self.level);
        let level_rises = self.nodes.values().any(|node| node.knows > self.level);
        lines.push(match (self.next(), busy) {
            (Some(node), Some(busy)) => format!("next: node {}, but not yet: {busy}", node.0),
            (Some(node), None) if level_rises => {
                format!("next: node {}, which may be stopped now. The level rises {risen}.", node.0)
            }
            (Some(node), None) => format!("next: node {}, which may be stopped now.", node.0),
            (None, _) if known > self.level => format!("all nodes know level {known}: it rises {risen}."),
            (None, Some(busy)) => format!("next: nothing, but {busy}"),
            (None, None) => {
                "next: nothing, all nodes have one release and the cluster is at their level".to_owned()
            }
        });
        lines.join("\n")
    }
}

impl Node {
    /// Orders releases by feature level, and then by version number.
    fn rank(&self) -> Option<(u32, Vec<u64>)> {
        let numbers = self.version.as_ref()?.split(['.', '-', '+']).map_while(|part| part.parse().ok());
        Some((self.knows, numbers.collect()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn upgrade(level: u32, nodes: &[(Option<&str>, u32)]) -> Upgrade {
        let node = |(at, (version, knows)): (usize, &(Option<&str>, u32))| {
            (NodeId(at as u64 + 1), Node { version: version.map(str::to_owned), knows: *knows })
        };
        Upgrade { nodes: nodes.iter().enumerate().map(node).collect(), level }
    }

    /// The next step of an upgrade, from the first node to the raised level.
    #[test]
    fn what_comes_next() {
        let old = (Some("0.9.1"), 5);
        let new = (Some("0.10.0"), 6);
        let table = [
            (5, vec![old, old], None, "next: nothing"),
            (5, vec![new, old], None, "next: node 2, which may be stopped now"),
            (5, vec![new, old], Some("node 1 is down"), "next: node 2, but not yet: node 1 is down"),
            (5, vec![(Some("0.9.2"), 5), old], None, "next: node 2"),
            (5, vec![new, new], None, "all nodes know level 6: it rises a day after"),
            (6, vec![new, new], None, "next: nothing"),
            (5, vec![new, (None, 5)], Some("node 2 is down"), "next: nothing, but node 2 is down"),
        ];
        for (level, nodes, busy, expected) in table {
            let text = upgrade(level, &nodes).text(busy);
            let last = text.lines().last().unwrap();
            assert!(last.starts_with(expected), "{text}");
        }
        let text = upgrade(5, &[new, (None, 5)]).text(None);
        assert!(text.starts_with("node 1    0.10.0           knows level 6\nnode 2    does not answer  knows level 5\ncluster at"), "{text}");
    }

    #[test]
    fn a_script_learns_the_next_node_and_whether_it_may_stop() {
        let shown = upgrade(5, &[(Some("0.10.0"), 6), (Some("0.9.1"), 5)]).json(Some("node 1 is down"));
        assert_eq!((&shown["next"], &shown["obstacle"]), (&json!(2), &json!("node 1 is down")));
        assert_eq!(
            shown["nodes"][1],
            json!({ "node": 2, "release": "0.9.1", "version": "0.9.1", "level": 5 })
        );
    }

    #[test]
    fn a_hub_below_the_lowest_level_must_finish_its_last_upgrade_first() {
        let old = (Some("0.5.0"), 5);
        for nodes in [[old, old], [(None, 6), old], [(Some("0.6.0"), 6), old]] {
            let low = upgrade(4, &nodes);
            let text = low.text(None);
            assert!(text.contains("\nnext: run `fleetline cluster upgrade finish`"), "{text}");
            let shown = low.json(None);
            assert!(shown["next"].is_null() && shown["obstacle"].is_string(), "{shown}");
            assert_eq!(low.known_by_all().unwrap(), 5);
        }
    }

    #[test]
    fn finishing_fails_while_an_old_node_is_left() {
        let old = (Some("0.9.1"), 5);
        let new = (Some("0.10.0"), 6);
        for nodes in [[new, old], [new, (None, 5)], [(Some("0.9.2"), 5), old]] {
            let error = upgrade(5, &nodes).check_complete().unwrap_err().to_string();
            assert!(error.ends_with("Upgrade these nodes first: node 2"), "{error}");
        }
        upgrade(6, &[new, new, (None, 6)]).check_complete().unwrap();
    }
}
