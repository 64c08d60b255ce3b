//! The section `consumer-groups` of the hub file. A group exists while a partition of the device stream has its checkpoint.

use async_trait::async_trait;
use fleetline_access::Action;
use fleetline_hub::stream::ReadFrom;
use fleetline_runtime::consumer_groups::ChangeError;
use fleetline_runtime::resources::hub_file::messaging::CONSUMER_GROUPS;
use fleetline_runtime::resources::{
    Entry, Listing, Plan, ResourceError, ResourceKind, ResourceResult, Resources, Stored,
};
use fleetline_types::streams::is_hub_group;
use serde_json::{Value, json};

use super::group_offsets::{change_error, groups};
use crate::console::Console;

/// The longest name that a partition accepts.
const NAME_BYTES_MAX: usize = 256;

fn failed(error: ChangeError) -> ResourceError {
    change_error(error).into()
}

#[async_trait]
impl Resources for Console {
    fn kind(&self) -> ResourceKind {
        ResourceKind::new(
            &CONSUMER_GROUPS,
            &[Action::ReadStatus],
            &[Action::WriteConsumerGroups],
            Action::WriteConsumerGroups,
        )
    }

    async fn list(&self, _from: &str) -> ResourceResult<Listing> {
        Ok(groups(self).names().await?.into_iter().map(|name| (name, json!({}))).collect())
    }

    async fn read(&self, name: &str) -> ResourceResult<Option<Stored>> {
        Ok(groups(self).names().await?.contains(name).then(|| json!({}).into()))
    }

    async fn check(&self, entry: Entry<'_>, _plan: &Plan) -> ResourceResult<Value> {
        if is_hub_group(entry.name)
            || entry.name.len() > NAME_BYTES_MAX
            || entry.name.contains(char::is_control)
        {
            let text = format!(
                "a group's name has at most {NAME_BYTES_MAX} bytes of printable text, and only $Default starts with $"
            );
            return Err(ResourceError::invalid("", text));
        }
        Ok(json!({}))
    }

    async fn write(&self, entry: Entry<'_>) -> ResourceResult<()> {
        let from = if entry.value["start"] == "latest" { ReadFrom::Latest } else { ReadFrom::Earliest };
        groups(self).create(entry.name, from).await.map_err(failed)
    }

    async fn delete(&self, name: &str, _current: &Stored) -> ResourceResult<()> {
        groups(self).delete(name).await.map_err(failed)
    }
}
