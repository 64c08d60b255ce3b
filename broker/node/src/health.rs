//! Health issues, readiness, status and metrics of this node.

pub(crate) mod catch_up;
pub(crate) mod cluster_key;
pub(crate) mod consumer_groups;
pub(crate) mod gauges;
pub(crate) mod issues;
pub(crate) mod kept_log;
pub(crate) mod leadership;
pub(crate) mod lost_data;
pub(crate) mod probes;
pub(crate) mod quorum;
pub(crate) mod readiness;
pub(crate) mod rebuild_space;
pub(crate) mod redundancy;
pub(crate) mod retention;
pub(crate) mod setting_defects;
pub(crate) mod short_keys;
pub(crate) mod snapshot_space;
pub(crate) mod state_size;
pub(crate) mod status;
