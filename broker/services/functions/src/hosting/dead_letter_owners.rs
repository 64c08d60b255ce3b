//! Tells the delivery service which functions can have dead letters. Its commands call them `function:APP.FUNCTION`.
//!
//! Invariant: the delivery service deletes only the dead letters of apps that don't exist. It would otherwise delete those of an
//! app that this node hasn't loaded, or of a function that a rollback brings back.

use std::sync::{Arc, Weak};

use fleetline_delivery::owners::{OwnerKind, OwnerNames};
use fleetline_hub::cluster::Cluster;

use super::hosted_apps::HostedApps;
use super::local_names::LocalNames;
use crate::ids::dead_letter_owner;
use crate::storage::manifest;

/// The functions of the cluster, as owners of dead letters.
pub(crate) fn dead_letter_owners(
    cluster: Arc<dyn Cluster>,
    apps: Weak<HostedApps>,
    local: Arc<LocalNames>,
) -> Arc<OwnerKind> {
    OwnerKind::of_dead_letters(cluster.clone(), "function", move || {
        let mut owners = OwnerNames::default();
        for setting in cluster.settings_with(manifest::PREFIX) {
            // A deleted app leaves an empty setting, so the sum never falls.
            owners.version += setting.version;
            if !setting.value.is_empty() {
                owners.kept_prefixes.push(dead_letter_owner(&setting.name[manifest::PREFIX.len()..], ""));
            }
        }
        for name in local.all() {
            owners.version += 1;
            owners.kept_prefixes.push(dead_letter_owner(&name, ""));
        }
        for app in apps.upgrade().map(|apps| apps.all()).unwrap_or_default() {
            for name in &app.dead_letter_owners {
                let owner = dead_letter_owner(&app.name, name);
                if !app.functions.iter().any(|spec| spec.name == *name && spec.active().is_some()) {
                    owners.stopped.push(owner.clone());
                }
                owners.names.push(owner);
            }
        }
        owners
    })
}
