//! Gets the current retention settings from the control group's voters, for a node whose log can't confirm its own.
//!
//! A full disk refuses the control group's entries, and only retention can make room. So the poll writes nothing, needs no
//! leader, and brings the settings along. Each node reports its applied settings and the end of its log.
//!
//! Invariant: the result has every change that was committed before the poll. Such a change is in the log of one node of any
//! majority, and the result is applied at least as far as each log of one majority goes. Voters that agree on the voters have
//! missed no change of them, because that change needs a majority of them too.
//!
//! Not here: when to trim (`maintenance::retention`).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use fleetline_partition::RetentionPolicy;
use fleetline_types::streams::StreamCatalog;
use fleetline_types::{GroupId, NodeId};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use prost::Message;

use super::SettingsLease;
use super::rules::{Answers, Nodes};
use crate::control_group::Control;
use crate::peer_operation;

/// The settings that decide which records are deleted.
#[derive(Clone)]
pub(crate) struct RetentionSettings {
    pub(crate) hub: RetentionPolicy,
    pub(crate) streams: Arc<StreamCatalog>,
    /// The cluster's feature level.
    pub(crate) level: u32,
}

impl RetentionSettings {
    /// The settings that this node has applied.
    pub(crate) fn applied(control: &Control) -> RetentionSettings {
        let level = control.view().settings.feature_level;
        RetentionSettings { hub: control.retention(), streams: control.streams(), level }
    }
}

/// One node's answer to the poll.
#[derive(Clone, PartialEq, prost::Message)]
struct RetentionReport {
    /// Empty while the voters change, and if the node's log has lost entries.
    #[prost(uint64, repeated, tag = "1")]
    voters: Vec<u64>,
    /// The index of the last entry in the node's log, which may be uncommitted.
    #[prost(uint64, tag = "2")]
    last: u64,
    /// The following settings have all changes up to this index.
    #[prost(uint64, tag = "3")]
    applied: u64,
    #[prost(uint64, tag = "4")]
    time_ms: u64,
    #[prost(uint64, tag = "5")]
    bytes: u64,
    /// The encoded catalog of named streams.
    #[prost(bytes = "bytes", tag = "6")]
    streams: Bytes,
    /// The cluster's feature level.
    #[prost(uint32, tag = "7")]
    level: u32,
}

/// The newest of the reported settings, if a majority of the voters has no later entry.
fn confirmed(reports: &BTreeMap<NodeId, RetentionReport>) -> Option<RetentionSettings> {
    let newest = reports.values().max_by_key(|report| report.applied)?;
    let mut answers = Answers::default();
    for (node, report) in reports {
        if report.last <= newest.applied {
            answers.add(*node, report.voters.iter().copied().map(NodeId).collect());
        }
    }
    answers.majority()?;
    let hub = RetentionPolicy { time: Duration::from_millis(newest.time_ms), bytes: newest.bytes };
    Some(RetentionSettings {
        hub,
        streams: Arc::new(StreamCatalog::decode(&newest.streams)?),
        level: newest.level,
    })
}

impl SettingsLease {
    /// Asks each node once. `None` if the answers don't rule out a newer change.
    pub(crate) async fn poll_retention(&self) -> Option<RetentionSettings> {
        let mut open = FuturesUnordered::new();
        for node in self.members() {
            open.push(self.ask_for_retention(node));
        }
        let mut reports = BTreeMap::new();
        while let Some(answer) = open.next().await {
            reports.extend(answer);
            if let Some(settings) = confirmed(&reports) {
                return Some(settings);
            }
        }
        None
    }

    async fn ask_for_retention(&self, node: NodeId) -> Option<(NodeId, RetentionReport)> {
        let answer = if node == self.driver.node() {
            self.on_retention_poll()
        } else {
            self.call(node, peer_operation::RETENTION, Bytes::new()).await.ok()?
        };
        let report = RetentionReport::decode(answer).ok()?;
        if let Ok(view) = self.control.publisher() {
            view.learn_level(report.level);
        }
        Some((node, report))
    }

    /// Answers the poll.
    pub(crate) fn on_retention_poll(&self) -> Bytes {
        // The voters are read first, so the log is at least as new.
        let voters = self.voters();
        let log = self.driver.log().state(GroupId::CONTROL);
        let voters = if log.amnesia { Nodes::new() } else { voters };
        // The index is read first, so the settings are at least as new.
        let applied = *self.control.applied().borrow();
        let RetentionSettings { hub, streams, level } = RetentionSettings::applied(&self.control);
        let report = RetentionReport {
            voters: voters.iter().map(|node| node.0).collect(),
            last: log.last.map_or(0, |id| id.index.0),
            applied: applied.map_or(0, |id| id.index.0),
            time_ms: u64::try_from(hub.time.as_millis()).unwrap_or(u64::MAX),
            bytes: hub.bytes,
            streams: StreamCatalog::encode(&streams).into(),
            level,
        };
        report.encode_to_vec().into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The applied index of the confirmed settings. Nodes 1, 2 and so on report their voters, last entry and applied entry.
    fn confirmed_index(nodes: &[(&[u64], u64, u64)]) -> Option<u64> {
        let mut reports = BTreeMap::new();
        for (id, &(voters, last, applied)) in (1..).zip(nodes) {
            let voters = voters.to_vec();
            let report = RetentionReport { voters, last, applied, bytes: applied, ..Default::default() };
            reports.insert(NodeId(id), report);
        }
        confirmed(&reports).map(|settings| settings.hub.bytes)
    }

    #[test]
    fn settings_are_confirmed_when_a_majority_has_no_later_entry() {
        let all: &[u64] = &[1, 2, 3];
        assert_eq!(confirmed_index(&[(all, 5, 5)]), None);
        assert_eq!(confirmed_index(&[(all, 5, 5), (all, 9, 9)]), Some(9));
        // Node 3 may have committed entry 10 with node 2.
        assert_eq!(confirmed_index(&[(all, 9, 9), (all, 10, 9)]), None);
        // The disks of two nodes are too full for that entry.
        assert_eq!(confirmed_index(&[(all, 8, 8), (all, 10, 9), (all, 9, 8)]), Some(9));
        // Node 2 has lost entries, or knows other voters.
        assert_eq!(confirmed_index(&[(all, 5, 5), (&[], 5, 5)]), None);
        assert_eq!(confirmed_index(&[(all, 5, 5), (&[2, 4, 5], 7, 7)]), None);
    }
}
