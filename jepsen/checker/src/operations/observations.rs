//! The faults of a campaign, and what its probes saw meanwhile. All times are on one monotonic clock.

use std::collections::{BTreeMap, BTreeSet};

use serde::Serialize;

/// Milliseconds since the observations began.
pub type Millis = u64;

/// The input of the checks.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Observations {
    /// The faults.
    pub faults: Vec<Fault>,
    /// The attempts of devices. Those for one node and partition are in order, and don't overlap.
    pub probes: Vec<Probe>,
    /// The runs of `cluster health`, in order.
    pub health: Vec<HealthReport>,
    /// The acknowledged revocations.
    pub revocations: Vec<Revocation>,
    /// The attempts to use credentials, before and after their revocation.
    pub logins: Vec<Login>,
    /// The replicas over time, in order.
    pub censuses: Vec<Census>,
}

/// Something that the campaign did to the cluster.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Fault {
    /// Its description in messages.
    pub name: String,
    /// When it began.
    pub from: Millis,
    /// When it was repaired. `Millis::MAX` while it lasts.
    pub to: Millis,
    /// How many replicas of one partition it can impair. A cut link counts once: without one of its ends, the rest is connected.
    pub impaired: usize,
    /// The IDs of the health issues that name it. If there are none, any issue does.
    pub issues: Vec<String>,
    /// Whether health must name it even if all devices are served.
    pub must_be_reported: bool,
    /// Whether it slows all nodes equally, so that no other leader would do better.
    pub is_uniform: bool,
}

impl Fault {
    /// The value of [`Fault::impaired`] for a fault that may leave no majority, or that disturbs the devices' own links.
    pub const ALL: usize = usize::MAX;

    pub(super) fn overlaps(&self, from: Millis, to: Millis) -> bool {
        self.from <= to && from <= self.to
    }
}

/// One attempt of a device to log in at a node and to have a message acknowledged.
#[derive(Clone, Debug, Serialize)]
pub struct Probe {
    /// The node's number.
    pub node: usize,
    /// The device's partition.
    pub partition: u32,
    /// When it began.
    pub from: Millis,
    /// When it ended.
    pub to: Millis,
    /// Whether the node said that it was ready, both before and after the attempt.
    pub was_ready: bool,
    /// Why the device wasn't served. `None` if it was.
    pub error: Option<String>,
}

/// One run of `cluster health`.
#[derive(Clone, Debug, Serialize)]
pub struct HealthReport {
    /// When it began.
    pub from: Millis,
    /// When it ended.
    pub to: Millis,
    /// The ID and the description of each issue. `None` if the command gave no report.
    pub issues: Option<Vec<(String, String)>>,
}

/// Names a credential. It is never valid again after its revocation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct Credential {
    /// Its kind, such as `policy key`.
    pub kind: &'static str,
    /// Its number within the kind.
    pub number: u64,
}

/// A call that has revoked a credential.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Revocation {
    /// The credential.
    pub credential: Credential,
    /// When the call returned.
    pub returned: Millis,
}

/// One attempt to use a credential at a node.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Login {
    /// The credential.
    pub credential: Credential,
    /// The node's number.
    pub node: usize,
    /// When it began.
    pub from: Millis,
    /// Whether the node accepted the credential.
    pub was_accepted: bool,
}

/// The replicas that the nodes list at about one time.
#[derive(Clone, Debug, Serialize)]
pub struct Census {
    /// When the first node was asked.
    pub at: Millis,
    /// The number of copies that the operator wants of each partition.
    pub wanted: usize,
    /// The replicas by node ID and partition. Only the ready nodes that answered are here.
    pub nodes: BTreeMap<u64, BTreeMap<u32, Replica>>,
}

/// A replica's view of its group.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Replica {
    /// The IDs of the voters and learners.
    pub members: BTreeSet<u64>,
    /// The term, if the replica knows its leader.
    pub led_term: Option<u64>,
}

impl Observations {
    /// The attempts for each node and partition.
    pub(super) fn probe_series(&self) -> impl Iterator<Item = Vec<&Probe>> {
        let mut series: BTreeMap<_, Vec<&Probe>> = BTreeMap::new();
        for probe in &self.probes {
            series.entry((probe.node, probe.partition)).or_default().push(probe);
        }
        series.into_values()
    }

    /// The faults that were in effect at some time in this period.
    pub(super) fn faults_during(&self, from: Millis, to: Millis) -> impl Iterator<Item = &Fault> {
        self.faults.iter().filter(move |fault| fault.overlaps(from, to))
    }

    /// Describes [`Observations::faults_during`] for a message.
    pub(super) fn describe_faults(&self, from: Millis, to: Millis) -> String {
        let names: Vec<&str> = self.faults_during(from, to).map(|fault| fault.name.as_str()).collect();
        if names.is_empty() { "no fault".to_owned() } else { names.join(", ") }
    }

    /// Whether every group of so many replicas certainly had a healthy, connected majority throughout this period.
    pub(super) fn has_majority(&self, replicas: usize, from: Millis, to: Millis) -> bool {
        let impaired_at = |time| {
            self.faults_during(time, time).fold(0, |sum: usize, fault| sum.saturating_add(fault.impaired))
        };
        let mut beginnings = self.faults_during(from, to).map(|fault| fault.from.max(from));
        beginnings.all(|time| impaired_at(time) <= replicas.saturating_sub(1) / 2)
    }
}
