//! The notice about deployed apps with access rules that have no effect.

use std::collections::BTreeMap;

use fleetline_runtime::health::{Finding, issue};
use fleetline_workflow::project::ignored_access_control;
use parking_lot::Mutex;

use super::deployed::Catalog;

const ID: &str = "workflow-access-not-enforced";

/// The versions whose hub file has had postponed access rules on this node, by app.
#[derive(Default)]
pub(crate) struct Unenforced(Mutex<BTreeMap<String, u64>>);

impl Unenforced {
    /// Notes whether the hub file that describes a deployed version has access rules that the version lacks.
    pub(crate) fn note(&self, app: &str, version: u64, has_rules: bool) {
        let mut versions = self.0.lock();
        if has_rules {
            versions.insert(app.to_owned(), version);
        } else {
            versions.remove(app);
        }
    }

    /// A health issue for each app with such rules, or with rules that the hub can't enforce.
    pub(crate) fn issues(&self, catalog: &Catalog) -> Vec<Finding> {
        let mut versions = self.0.lock();
        versions.retain(|app, _| !catalog.is_complete || catalog.apps.contains_key(app));
        let issues = catalog.apps.iter().filter_map(|(name, app)| {
            if versions.get(name) == Some(&app.version) {
                let what = format!("the workflow app {name} doesn't enforce the accessControl in its hub file yet");
                let todo = "check its addresses, because it takes effect when the file is applied after the upgrade is finished";
                return Some(issue(ID, name, what, todo));
            }
            let mut workflows = app.package.workflows.iter();
            let ignored = workflows.find_map(|(name, stored)| ignored_access_control(name, &stored.definition))?;
            let what = format!("the workflow app {name} has access rules without effect: {ignored}");
            let todo = "restrict the callers with allowedCallerIpAddresses, remove the other rules, and deploy the app again";
            Some(issue(ID, name, what, todo))
        });
        issues.collect()
    }
}
