//! Follows the cluster's apps, and hosts each of them on this node.
//!
//! ```text
//!  settings function-app/* ─► reconcile ─► App + supervisor per app
//!                                            ├ scaler per stream function ─► member ─► runs
//!                                            ├ listener per queue or blob function
//!                                            └ timer per timer function
//!  HTTP mount, realtime events, calls of other nodes ─► App
//! ```
//!
//! A new revision of an app answers HTTP requests at once. Its other triggers take over when its worker has started and
//! the function's own invocations have finished, so that a timer or a partition never runs in two revisions on one node.

mod dead_letter_owners;
mod hosted_apps;
mod local_names;
mod reconciler;
mod supervisor;

pub(crate) use dead_letter_owners::dead_letter_owners;
pub(crate) use hosted_apps::HostedApps;
pub(crate) use local_names::LocalNames;
pub(crate) use reconciler::Reconciler;
