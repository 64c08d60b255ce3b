//! Operations on apps: deploy, validate, roll back, configure, remove, and run from a local directory.

mod consumer_groups;
pub(crate) mod declared;
pub(crate) mod deployer;
mod discards;
mod first_streams;
mod former_readers;
pub(crate) mod group_reservations;
pub(crate) mod keys;
mod loading;
pub(crate) mod local;
pub(crate) mod removal;
mod retention;
mod setting_changes;
pub(crate) mod validate;
mod version_groups;
