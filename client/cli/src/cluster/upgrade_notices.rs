//! Finds the policies, IP rules, CAs and routing endpoints that an upgrade affects, for `fleetline cluster upgrade`.
//!
//! An upgraded node reports them as health notices. Before the first node is upgraded, the CLI derives the same notices from the
//! hub's settings.

use fleetline_client::model::Report;
use fleetline_client::{Admin, NodeId};
use fleetline_health::{Finding, SETTING_CONVERTED, setting_converted};
use fleetline_saved::escape;
use fleetline_settings::migration;

use crate::hub::HubArgs;
use crate::rest::Rest;
use crate::{CliError, ContextArgs, hub_settings};

/// The part of a node's answer to [`Report::Readiness`] that has its notices.
#[derive(serde::Deserialize)]
struct Readiness {
    notices: Vec<Finding>,
}

/// Prints the notices on standard error. `upgraded` is a node that runs this release.
pub(super) async fn print(context: &ContextArgs, admin: &Admin, upgraded: Option<NodeId>) {
    let found = match upgraded {
        Some(node) => of_node(admin, node).await,
        None => of_settings(context).await,
    };
    match found {
        Ok(found) => {
            for Finding { what, todo, .. } in found {
                progress!("warning: {}\nhint: {}", escape::line(&what), escape::line(&todo));
            }
        }
        Err(error) => progress!(
            "warning: the settings were not checked, so read the upgrade steps in the changelog: {}",
            escape::line(&error.to_string())
        ),
    }
}

async fn of_node(admin: &Admin, node: NodeId) -> Result<Vec<Finding>, CliError> {
    let info = admin.metadata().await?.nodes.into_iter().find(|info| info.node == node);
    let info = info.ok_or_else(|| CliError::Failed(format!("node {} is no member", node.0)))?;
    // The report has the notices of the node's latest health check, and a node that has just started has made no check yet.
    let (info, checked) = admin.report_of(info, Report::Findings, "findings").await;
    checked?;
    let (_, report) = admin.report_of(info, Report::Readiness, "readiness").await;
    let Readiness { notices: mut found } =
        serde_json::from_str(&report?).map_err(|error| CliError::Failed(error.to_string()))?;
    found.retain(|finding| finding.id == SETTING_CONVERTED);
    Ok(found)
}

async fn of_settings(context: &ContextArgs) -> Result<Vec<Finding>, CliError> {
    let hub = HubArgs::of_context(context);
    let mut rest =
        Rest::new(hub.ok_or_else(|| CliError::Failed("the context has no HTTPS port".to_owned()))?);
    let mut found = Vec::new();
    for setting in migration::converted_settings().into_iter().filter_map(fleetline_settings::find) {
        let stored = hub_settings::read(&mut rest, setting).await?.value.to_string();
        for notice in migration::notices(setting.name, stored.as_bytes()) {
            found.push(setting_converted(&notice.subject, &notice.entries, notice.text));
        }
    }
    Ok(found)
}
