//! The notice about deployed apps with access rules that have no effect.
//!
//! Release 0.3.0 dropped an `accessControl` beside a definition, so its packages don't show whether a workflow had one. Such a
//! workflow is reported until it is deployed again.

use fleetline_runtime::health::{Finding, issue};
use fleetline_workflow::project::ignored_access_control;

use super::deployed::{App, Catalog};
use super::manifest::Manifest;
use super::shown_responses;

const ID: &str = "workflow-access-not-enforced";

/// The workflows of the active version that may have lost their `accessControl` when they were deployed.
pub(super) fn may_lack_access_rules(manifest: &Manifest) -> Vec<String> {
    let Some(version) = manifest.active() else { return Vec::new() };
    if let Some(names) = &version.may_lack_access_rules {
        return names.clone();
    }
    // Release 0.3.0 always hid the responses, and had no setting for that.
    let has_setting = matches!(shown_responses::choice(&manifest.settings), Ok(Some(_)));
    if version.shows_responses || has_setting {
        Vec::new()
    } else {
        manifest.workflows.keys().cloned().collect()
    }
}

/// A health issue for each app that may have lost its rules, or has rules that the hub can't enforce.
pub(crate) fn access_issues(catalog: &Catalog) -> Vec<Finding> {
    catalog.apps.values().filter_map(|app| lost_rules(app).or_else(|| ignored_rules(app))).collect()
}

fn lost_rules(app: &App) -> Option<Finding> {
    let workflows = may_lack_access_rules(&app.manifest);
    let (name, first) = (&app.name, workflows.first()?);
    let others = match workflows.len() - 1 {
        0 => String::new(),
        count => format!(" and {count} more"),
    };
    let what = format!(
        "the workflow app {name} may be from release 0.3.0, which ignored an accessControl beside a definition, so its URLs \
         may work from any address (workflow {first}{others})"
    );
    let todo = "check the addresses in the app's own files, not in an export, and deploy them again with \
                `fleetline workflows deploy`";
    Some(issue(ID, name, what, todo))
}

fn ignored_rules(app: &App) -> Option<Finding> {
    let mut workflows = app.package.workflows.iter();
    let ignored = workflows.find_map(|(name, stored)| ignored_access_control(name, &stored.definition))?;
    let what = format!("the workflow app {} has access rules without effect: {ignored}", app.name);
    let todo = "restrict the callers with allowedCallerIpAddresses, remove the other rules, and deploy the app again";
    Some(issue(ID, &app.name, what, todo))
}
