//! The health issue `consumer-group-limit`: a partition that this node leads has little room for new consumer groups.
//!
//! Called by `issues`. `broker/state/streams` enforces the limit.

use std::collections::BTreeMap;

use fleetline_health::{Finding, State};
use fleetline_types::NodeId;
use fleetline_types::streams::StreamCatalog;

use crate::replicas::LocalReplicas;

/// The percentage of the limit from which on it is reported.
const NEAR_PERCENT: usize = 80;

/// One issue per stream, about its fullest partition.
pub(crate) fn findings(hosting: &LocalReplicas, streams: &StreamCatalog, node: NodeId) -> Vec<Finding> {
    let mut fullest: BTreeMap<Option<&str>, (usize, usize)> = BTreeMap::new();
    for partition in hosting.all().into_iter().filter(|partition| partition.group().is_leader()) {
        let stream = streams.of_partition(partition.id()).map(|stream| stream.name.as_str());
        // A name of an application's group, and a name of the hub's.
        for usage in ["app", "$hub"].into_iter().filter_map(|group| partition.checkpoint_usage(group).ok()) {
            let most = fullest.entry(stream).or_default();
            *most = usage.max(*most);
        }
    }
    fullest.into_iter().filter_map(|(stream, (used, limit))| finding(node, stream, used, limit)).collect()
}

fn finding(node: NodeId, stream: Option<&str>, used: usize, limit: usize) -> Option<Finding> {
    if used * 100 < limit * NEAR_PERCENT {
        return None;
    }
    let name = stream.map_or("the device stream".to_owned(), |name| format!("the stream {name}"));
    let flag = stream.map(|name| format!(" --stream {name}")).unwrap_or_default();
    let what =
        format!("{name} has {used} of at most {limit} consumer groups; at the limit, new groups are refused");
    let todo = format!(
        "list the groups with `fleetline stream groups{flag}`, and delete unused groups with `fleetline stream \
         group delete{flag} GROUP`; the setting `group-expiry` deletes them automatically"
    );
    let subject = stream.unwrap_or_default().to_owned();
    let issue = Finding::new("consumer-group-limit", State::of_usage(used as u64, limit as u64), what, todo);
    Some(Finding { node: Some(node.0), subject, ..issue })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_issue_appears_before_the_limit_and_names_the_stream() {
        assert_eq!(finding(NodeId(1), None, 799, 1000), None);
        let issue = finding(NodeId(1), Some("alarms"), 800, 1000).unwrap();
        assert!(
            issue.what.contains("800 of at most 1000") && issue.todo.contains("--stream alarms"),
            "{issue:?}"
        );
        assert!(issue.is_notice());
        assert_eq!(finding(NodeId(1), None, 1000, 1000).unwrap().state, State::Degraded);
    }
}
