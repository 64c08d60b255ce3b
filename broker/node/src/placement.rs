//! Moves replicas and leadership to the nodes where they belong.

pub(crate) mod disk_monitor;
pub(crate) mod disk_space;
pub(crate) mod full_streams;
pub(crate) mod intervals;
pub(crate) mod leader_commands;
pub(crate) mod leader_transfer;
pub(crate) mod learners;
pub(crate) mod moves;
pub(crate) mod node_conditions;
pub(crate) mod planner;
pub(crate) mod reconcile;
pub(crate) mod step_down;
