//! The section `consumer-groups` of the hub file. A group exists while a partition of the device stream has its checkpoint.

use std::collections::BTreeSet;

use async_trait::async_trait;
use fleetline_access::Action;
use fleetline_hub::stream::ReadFrom;
use fleetline_runtime::resources::hub_file::messaging::CONSUMER_GROUPS;
use fleetline_runtime::resources::{
    Entry, Listing, Plan, ResourceError, ResourceKind, ResourceResult, Resources, Stored,
};
use fleetline_types::PartitionId;
use futures::future::try_join_all;
use serde_json::{Value, json};

use super::group_offsets::{self, is_internal};
use crate::console::Console;
use crate::error::ConsoleError;

/// The longest name that a partition accepts.
const NAME_BYTES_MAX: usize = 256;

fn failed(error: ConsoleError) -> ResourceError {
    ResourceError::of_status(error.status().as_u16(), error.to_string())
}

async fn names(console: &Console) -> ResourceResult<BTreeSet<String>> {
    let lists = try_join_all(
        (0..console.devices.partitions()).map(|number| console.hub.group_list(PartitionId(number))),
    );
    Ok(lists.await?.into_iter().flatten().filter(|name| !is_internal(name)).collect())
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
        Ok(names(self).await?.into_iter().map(|name| (name, json!({}))).collect())
    }

    async fn read(&self, name: &str) -> ResourceResult<Option<Stored>> {
        Ok(names(self).await?.contains(name).then(|| json!({}).into()))
    }

    async fn check(&self, entry: Entry<'_>, _plan: &Plan) -> ResourceResult<Value> {
        if is_internal(entry.name)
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
        let mut targets = Vec::new();
        for partition in (0..self.devices.partitions()).map(PartitionId) {
            targets.push((partition, Some(self.hub.resolve(partition, from).await?)));
        }
        group_offsets::store(self, entry.name.to_owned(), targets).await.map_err(failed)
    }

    async fn delete(&self, name: &str, _current: &Stored) -> ResourceResult<()> {
        group_offsets::delete(self, name.to_owned()).await.map(drop).map_err(failed)
    }
}
