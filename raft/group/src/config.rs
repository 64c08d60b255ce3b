//! The timeouts and limits of a group, and their conversion to openraft's configuration.

use std::sync::Arc;
use std::time::Duration;

use fleetline_types::mutant;
use openraft::{Config, SnapshotPolicy};

use crate::GroupError;

/// Timings and bounds of all groups of a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupConfig {
    /// The heartbeat interval of an idle leader. A shorter interval detects failures sooner and costs CPU per group.
    /// Replication counts as a heartbeat. Default 500 ms.
    pub heartbeat: Duration,
    /// The shortest and longest silence after which a follower campaigns. Must be well above what a
    /// starved machine pauses for; a killed peer is noticed by its closed connection instead.
    /// Default 1500–3000 ms.
    pub election: (Duration, Duration),
    /// Entries in one append request at the most. Default 128.
    pub append_entries_max: u64,
    /// Payload bytes in one append request at the most (at least one entry goes). Default 1 MiB.
    pub append_bytes_max: u64,
    /// The maximum number of append requests in flight to one follower. Default 8.
    pub append_window: usize,
    /// How long a follower may take to store entries before they are sent again. Default 500 ms, for networks that
    /// lose messages; a connection of TCP breaks instead, and a slow disk isn't helped by more to write.
    pub append_timeout: Duration,
    /// How long a snapshot transfer may take. Default 10 min.
    pub snapshot_timeout: Duration,
    /// How long the log lets entries wait for a shared sync. Proposals then wait for nothing else. Default 0.
    pub ack_delay: Duration,
}

impl Default for GroupConfig {
    fn default() -> Self {
        GroupConfig {
            heartbeat: Duration::from_millis(500),
            election: (Duration::from_millis(1500), Duration::from_millis(3000)),
            append_entries_max: 128,
            append_bytes_max: 1 << 20,
            append_window: 8,
            append_timeout: Duration::from_millis(500),
            snapshot_timeout: Duration::from_secs(600),
            ack_delay: Duration::ZERO,
        }
    }
}

impl GroupConfig {
    /// The timings of a node, from its options `heartbeat`, `election_min` and `election_max`.
    pub fn of_node(heartbeat: Duration, election: (Duration, Duration)) -> GroupConfig {
        GroupConfig {
            // A node ticks once per heartbeat, and a leader sends at the first tick after its interval. With three quarters
            // of the time between ticks, that is every tick.
            heartbeat: heartbeat * 3 / 4,
            election,
            // Enough for a slow disk. A dead follower closes its connection instead.
            append_timeout: Duration::from_secs(10),
            ..GroupConfig::default()
        }
    }

    /// How long a peer may take to answer a heartbeat or a vote request. A slow disk can delay the answer, so this is never
    /// shorter than `append_timeout`.
    pub fn reply_timeout(&self) -> Duration {
        self.append_timeout.max(self.election.1)
    }

    /// openraft's form of it.
    ///
    /// # Errors
    /// When the timings contradict each other.
    pub(crate) fn to_openraft(&self, name: String) -> Result<Arc<Config>, GroupError> {
        let millis = |duration: Duration| duration.as_millis() as u64;
        let config = Config {
            cluster_name: name,
            heartbeat_interval: millis(self.heartbeat),
            heartbeat_min_interval: Some(millis(self.heartbeat) / 2),
            election_timeout_min: millis(self.election.0),
            election_timeout_max: millis(self.election.1),
            install_snapshot_timeout: millis(self.snapshot_timeout),
            max_payload_entries: self.append_entries_max,
            snapshot_policy: SnapshotPolicy::Never,
            // The log is data: what to purge is decided by retention, never by openraft.
            max_in_snapshot_log_to_keep: u64::MAX / 2,
            replication_lag_threshold: u64::MAX / 2,
            purge_batch_size: 256,
            enable_pre_vote: Some(true),
            enable_elect: !mutant("a silent leader is never replaced"),
            // Entries go to followers while this node's own sync still runs. A leader that restarts may
            // have lost such entries while a majority has them: going on in the same term, it would give
            // their ids to others. A new term makes it compare logs first.
            enable_leader_restore: Some(mutant("a leader goes on in its term after a restart")),
            // A follower that has demonstrably forgotten (it doesn't vote, see the driver's
            // `amnesia`) must be refilled; without this openraft stops the leader instead.
            allow_log_reversion: Some(true),
            api_channel_size: Some(4096),
            notification_channel_size: Some(4096),
            state_machine_channel_size: Some(256),
            ..Config::default()
        };
        config.validate().map(Arc::new).map_err(|error| GroupError::Config(error.to_string()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Settings that safety depends on aren't left to openraft's defaults: a restarted leader must be elected again,
    /// and a node that was away must not disturb a leader that has a majority.
    #[test]
    fn safety_switches() {
        let config = GroupConfig::default().to_openraft("g".to_owned()).unwrap();
        assert_eq!((config.enable_leader_restore, config.enable_pre_vote), (Some(false), Some(true)));
        assert_eq!(config.snapshot_policy, SnapshotPolicy::Never);
    }
}
