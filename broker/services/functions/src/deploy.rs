//! What operators do with apps: deploy, validate, roll back, configure, remove, and run from a local directory.

pub(crate) mod consumer_groups;
mod declared;
mod first_streams;
pub(crate) mod local;
pub(crate) mod management;
pub(crate) mod removal;
pub(crate) mod validate;
