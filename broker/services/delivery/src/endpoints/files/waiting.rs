//! Writes resent dead letters, and the messages of a sender that has waited for room in the budget of dead letters.
//!
//! The file of their range is complete by then, so each batch gets its own file. The name follows from the batch, and no plan can
//! take it. A repeated batch is therefore written once, unless it has other bounds.

use async_trait::async_trait;
use fleetline_hub::grid::guid_of;
use fleetline_routes::{JsonText, Output};

use super::name::name_with_suffix;
use super::storage::exists;
use super::typed_value::check_types;
use super::upload::Upload;
use super::{FileEndpoint, MINUTE_MS, Plan};
use crate::destination::{Batch, Destination, Limits};
use crate::failure::{Failure, Unfit};

#[async_trait]
impl Destination for FileEndpoint {
    /// As for stored positions, the scheduler must wait until no follower can put a waiting message into the file of its range.
    fn limits(&self) -> Limits {
        Limits { is_ordered: true, stores_positions: true, ..Limits::default() }
    }

    fn inspect(&self, output: &Output) -> Result<(), Unfit> {
        check_types(&self.setting, output).map_err(Unfit::Refused)
    }

    async fn deliver(&self, batch: Batch<'_>) -> Result<(), Failure> {
        for (index, output) in batch.outputs.iter().enumerate() {
            if let Err(Unfit::Refused(reason)) = self.inspect(output) {
                return Err(Failure::refused_at(index, reason));
            }
        }
        self.write_batch(batch).await.map_err(Failure::endpoint)
    }
}

impl FileEndpoint {
    async fn write_batch(&self, batch: Batch<'_>) -> Result<(), String> {
        let (Some(start), Some(end)) = (batch.outputs.first(), batch.outputs.last()) else { return Ok(()) };
        let (first, last) = (start.message.offset.0, end.message.offset.0);
        let (generation, minute) = (self.context.generation, start.message.enqueued.0 / MINUTE_MS);
        let mut suffix = format!("_{generation}-{first}-{}-{last}-{}", start.index, end.index);
        if !batch.is_held {
            // Changed routes can give a dead letter the index under which another output of its record was written.
            suffix = format!("{suffix}-{:.8}", guid_of(&[&*start.route, &format!("{:?}", start.scope)]));
        }
        let format = &self.setting.file_name_format;
        let name = name_with_suffix(format, &self.context.hub_name, batch.partition, minute, &suffix);
        let store = self.storage.open().await?;
        if exists(&store, &self.storage.path(&name)?).await? {
            return Ok(());
        }
        let mut selected = Vec::new();
        for output in batch.outputs {
            // A stored output lacks most of its declared names.
            let object = output.selected.as_ref().and_then(JsonText::parse);
            let members = object.as_ref().and_then(JsonText::members).unwrap_or_default();
            for name in output.declared.iter().chain(members.iter().map(|(name, _)| name)) {
                if !selected.contains(name) {
                    selected.push(name.clone());
                }
            }
        }
        let _permit = self.uploads.acquire().await;
        let plan = Plan { generation, first, next: last + 1, name, minute, number: 0 };
        let mut upload = Upload::new(self, store, &plan, selected)?;
        if let Err(reason) = upload.append(batch.outputs.to_vec()).await {
            upload.abort().await;
            return Err(reason);
        }
        upload.finish().await.map(drop)
    }
}
