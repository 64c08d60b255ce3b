//! Health checks: pure functions that turn observations into health issues ([`Finding`]s) with remedies.
//!
//! The CLI calls [`cluster`] with the reports of all nodes (`cluster status`, `cluster health`). `broker/node` calls
//! it with one node's view, and calls [`node`] for that node itself. A [`Watch`] hides issues that have just begun
//! and may resolve themselves. The node's metrics, `/health` and the console show the rest.
//!
//! Invariants:
//! 1. An id never changes its meaning, because alerts and scripts depend on it. The texts are for people and may
//!    change.
//! 2. Each issue says what to do, as a command where possible.
//! 3. Only `notice.rs` decides which issues are advice.
//!
//! Not here: collecting observations, and alerts on rates, which need a history (`packaging/monitoring`).
#![deny(missing_docs)]

mod backup;
mod certificate;
mod client_certificate;
mod cluster;
mod issue_timer;
mod leadership;
mod lost_majority;
mod majority;
mod memory;
mod node;
mod notice;
mod rebuild;
mod redundancy;
mod restored;
mod retained;
mod two_hubs;
mod upgrade;

use serde::{Deserialize, Serialize};

pub use backup::backup;
pub use certificate::{Certificate, device_authority};
pub use client_certificate::ClientCertificate;
pub use cluster::{Cluster, cluster, no_changes};
pub use issue_timer::Watch;
pub use leadership::{blame_cut_links, cut_link, in_maintenance, is_caused_by_cut_link};
pub use lost_majority::Voters;
pub use majority::leader_without_majority;
pub use memory::{memory_pressure, memory_tight};
pub use node::{Bound, Node, node};
pub use rebuild::{
    CopyReason, WAITING_FOR_SPACE, correct_rebuild_promises, no_room_for_rebuild, waiting_for_space,
};
pub use redundancy::{too_few_replicas, waiting_for_seeds, zone_majority};
pub use restored::outbound_paused;
pub use retained::retained_limit;
pub use two_hubs::{
    called_by_other_cluster, founded_beside_old_nodes, other_hub_at_address, restored_beside_old_nodes,
};
pub use upgrade::{SETTING_CONVERTED, level_too_low, setting_converted, setting_not_migrated};

/// How bad it is.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, strum::IntoStaticStr,
)]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "lowercase")]
pub enum State {
    /// Some clients cannot use the hub, or a part of it.
    Unavailable,
    /// The hub works, but with less redundancy or headroom than it should have.
    Degraded,
    /// Advice. Nothing fails, and the hub counts as healthy.
    Notice,
}

impl State {
    /// The name in JSON and metrics.
    pub fn name(self) -> &'static str {
        self.into()
    }
}

/// Something that is wrong.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Finding {
    /// The stable identifier of the kind of issue.
    pub id: String,
    /// How bad it is.
    pub state: State,
    /// The subject, for an id that can occur more than once, such as a limit's name. Empty for the whole hub.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub subject: String,
    /// The node that it is about and that has found it; `None`: the hub as a whole.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<u64>,
    /// A description of the problem.
    pub what: String,
    /// The remedy.
    pub todo: String,
    /// For how many seconds it has been seen.
    #[serde(default)]
    pub lasts_s: u64,
}

impl Finding {
    /// An issue of the hub as a whole.
    pub fn new(id: &str, state: State, what: impl Into<String>, todo: impl Into<String>) -> Finding {
        Finding {
            id: id.to_owned(),
            state,
            subject: String::new(),
            node: None,
            what: what.into(),
            todo: todo.into(),
            lasts_s: 0,
        }
    }
}
