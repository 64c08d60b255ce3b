//! Operations on apps: deploy, validate, roll back, configure, remove, and run from a local directory.

mod consumer_groups;
pub(crate) mod declared;
pub(crate) mod deployer;
mod first_streams;
pub(crate) mod keys;
pub(crate) mod local;
pub(crate) mod removal;
pub(crate) mod validate;
