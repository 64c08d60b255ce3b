//! Declares the workflows with triggers on records to the runtime, so that retention waits for them while they are disabled too.

use std::sync::Arc;

use async_trait::async_trait;
use fleetline_hub::stream::HubError;
use fleetline_runtime::cursor::Start;
use fleetline_runtime::readers::{Reader, ReaderKind, Readers};
use fleetline_types::streams::StreamCatalog;
use fleetline_types::{PartitionId, TimestampMs};

use super::{named_streams, records, streams};
use crate::apps::{App, Source, Workflow};
use crate::engine::resources::{Deployed, Resources};

/// A workflow as a reader of a partition, and the source that the partition belongs to. `None` if it has no position there.
pub(crate) fn reader_in(
    catalog: &StreamCatalog,
    app: &Arc<App>,
    workflow: &Arc<Workflow>,
    partition: PartitionId,
) -> Option<(Reader, Source)> {
    let deployed = Deployed { app: app.clone(), workflow: workflow.clone() };
    let (group, source) = if partition.stream_number().is_some() {
        named_streams::group_in(catalog, &deployed, partition)?
    } else {
        records::reads(&deployed, partition)
            .then(|| (streams::group(&workflow.id), Source::of_partition(partition)))?
    };
    let start = Start::At(TimestampMs(workflow.state.start_of(&source).first_ms()));
    Some((Reader { groups: vec![group], ..Reader::new(workflow.id.clone(), start) }, source))
}

#[async_trait]
impl Readers for Resources {
    fn kind(&self) -> ReaderKind {
        ReaderKind::Workflow
    }

    async fn of_partition(&self, partition: PartitionId) -> Result<Vec<Reader>, HubError> {
        if !self.apps.are_all_current() {
            return Err(HubError::Unavailable("the catalog of workflow apps".to_owned()));
        }
        let settings = self.devices.settings();
        let reader = |Deployed { app, workflow }| reader_in(settings.streams(), &app, &workflow, partition);
        Ok(self.with_positions().into_iter().filter_map(reader).map(|(reader, _)| reader).collect())
    }
}
