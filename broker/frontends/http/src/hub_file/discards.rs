//! Collects the data that a checked hub file would discard: by its settings, by its changed entries, and by pruning.

use fleetline_hub::http::rest::RestError;
use fleetline_runtime::discards::{DiscardCheck, Discards};
use fleetline_settings::hub_file::{self, ChangeAction};
use futures::future::join_all;

use super::planning::Planned;
use super::request::Context;

pub(super) async fn of_plan(
    context: &Context,
    check: &DiscardCheck,
    planned: &Planned,
) -> Result<Discards, RestError> {
    let current = context.devices.settings();
    let mut all = vec![planned.plan.discards()];
    for section in
        hub_file::sections().filter(|section| planned.steps.contains_key(section.documented_name()))
    {
        if hub_file::is_setting(section) {
            let (before, after) = (current.json(section), planned.plan.settings.json(section));
            all.push(check.of_setting(section, &before, &after).await);
        } else if let Some(resources) = context.resources(section) {
            let mut deletions = Vec::new();
            for change in &planned.report.changes {
                if change.section == section.name && change.action == ChangeAction::Delete {
                    deletions.push(resources.discards_of_deletion(&change.name));
                }
            }
            for discards in join_all(deletions).await {
                all.push(discards?);
            }
        }
    }
    Ok(all.into_iter().collect())
}
