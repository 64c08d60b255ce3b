//! Declares the workflows with triggers on records to the runtime, so that retention waits for them while they are disabled too.

use async_trait::async_trait;
use fleetline_hub::stream::HubError;
use fleetline_runtime::cursor::Start;
use fleetline_runtime::readers::{Reader, ReaderKind, Readers};
use fleetline_types::{PartitionId, TimestampMs};

use super::{named_streams, records, streams};
use crate::apps::Source;
use crate::engine::resources::Resources;

#[async_trait]
impl Readers for Resources {
    fn kind(&self) -> ReaderKind {
        ReaderKind::Workflow
    }

    async fn of_partition(&self, partition: PartitionId) -> Result<Vec<Reader>, HubError> {
        if !self.apps.are_all_current() {
            return Err(HubError::Unavailable("the catalog of workflow apps".to_owned()));
        }
        let mut readers = Vec::new();
        for deployed in self.with_positions() {
            let id = &deployed.workflow.id;
            let found = if partition.stream_number().is_some() {
                named_streams::group_in(self, &deployed, partition)
            } else {
                records::reads(&deployed, partition)
                    .then(|| (streams::group(id), Source::of_partition(partition)))
            };
            if let Some((group, source)) = found {
                let start = Start::At(TimestampMs(deployed.workflow.state.start_of(&source).first_ms()));
                readers.push(Reader { groups: vec![group], ..Reader::new(id.clone(), start) });
            }
        }
        Ok(readers)
    }
}
