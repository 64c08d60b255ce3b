//! Declares the stream functions as readers, so that retention by time waits for them, also while they are disabled.

use std::sync::Arc;

use async_trait::async_trait;
use fleetline_hub::stream::HubError;
use fleetline_runtime::cursor::Start;
use fleetline_runtime::readers::{Reader, ReaderKind, Readers};
use fleetline_types::{PartitionId, TimestampMs};

use super::StreamFunction;
use crate::config::host_json::Initial;
use crate::config::spec::StreamKind;
use crate::context::Core;
use crate::hosting::HostedApps;
use crate::storage::manifest;

/// See the module's header.
pub(crate) struct FunctionReaders {
    pub(crate) core: Arc<Core>,
    pub(crate) apps: Arc<HostedApps>,
}

#[async_trait]
impl Readers for FunctionReaders {
    fn kind(&self) -> ReaderKind {
        ReaderKind::Function
    }

    async fn of_partition(&self, partition: PartitionId) -> Result<Vec<Reader>, HubError> {
        let apps = self.apps.all();
        for (name, manifest) in manifest::all(self.core.cluster.as_ref()) {
            let is_hosted = apps.iter().any(|app| app.name == name && !app.is_replaced());
            if manifest.active().is_some() && !is_hosted {
                return Err(HubError::Unavailable(format!("the functions of the app {name}")));
            }
        }
        let functions = apps
            .iter()
            .flat_map(|app| app.functions.iter().filter_map(move |spec| StreamFunction::of(app, spec)));
        let reader = |function: Arc<StreamFunction>| Reader {
            groups: function.groups(),
            processed: function.stats.positions().get(&partition).copied(),
            ..Reader::new(function.origin(), function.start())
        };
        Ok(functions.filter(|function| function.partitions().contains(&partition)).map(reader).collect())
    }
}

impl StreamFunction {
    /// Where the function begins in a partition without a checkpoint.
    pub(super) fn start(&self) -> Start {
        match self.app.host.initial {
            // `host.json` describes only event hubs, and a queue keeps its messages for its first reader.
            _ if self.trigger.kind == StreamKind::ServiceBus => Start::Earliest,
            Initial::Start => Start::Earliest,
            Initial::End if self.is_stream_new => Start::Earliest,
            Initial::End => Start::Latest,
            Initial::Time(ms) => Start::At(TimestampMs(ms)),
        }
    }

    /// The groups that may have its checkpoints, in the order of their precedence. It may have moved to its private group on another node.
    pub(super) fn groups(&self) -> Vec<String> {
        let mut groups = vec![self.names.private.clone(), self.group.clone()];
        groups.dedup();
        groups
    }
}
