//! Moves replicas and leadership to the nodes where they belong.

pub(crate) mod conditions;
pub(crate) mod disk_monitor;
pub(crate) mod leader_commands;
pub(crate) mod leader_transfer;
pub(crate) mod learners;
pub(crate) mod moves;
pub(crate) mod pace;
pub(crate) mod planner;
pub(crate) mod reconcile;
pub(crate) mod space;
pub(crate) mod step_down;
