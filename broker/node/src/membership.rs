//! How nodes join and leave the cluster.

pub(crate) mod advertised_address;
pub(crate) mod cloned_data_dir;
pub(crate) mod decommission;
pub(crate) mod expel;
pub(crate) mod join;
pub(crate) mod join_tokens;
pub(crate) mod live_members;
pub(crate) mod membership_check;
pub(crate) mod peer_addresses;
pub(crate) mod peer_contact;
pub(crate) mod reachability;
pub(crate) mod removed_node;
pub(crate) mod restart_lock;
pub(crate) mod seeds;
mod staggered_attempts;
#[cfg(test)]
mod tests;
