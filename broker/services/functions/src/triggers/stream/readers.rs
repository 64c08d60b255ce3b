//! Declares the stream functions as readers, so that retention by time waits for them, also while they are disabled or can't run.

use std::collections::BTreeMap;
use std::sync::Arc;

use async_trait::async_trait;
use fleetline_hub::stream::HubError;
use fleetline_runtime::cursor::Start;
use fleetline_runtime::documents::hub_error;
use fleetline_runtime::readers::{Reader, ReaderKind, Readers};
use fleetline_types::{Offset, PartitionId, TimestampMs};
use parking_lot::Mutex;

use super::backlogs::{self, BACKLOGS};
use super::{GroupNames, StreamFunction};
use crate::app::{App, Source};
use crate::config::host_json::Initial;
use crate::config::spec::{FunctionSpec, StreamKind};
use crate::context::Core;
use crate::error::FunctionsError;
use crate::former_rules;
use crate::hosting::HostedApps;
use crate::ids::dead_letter_owner;
use crate::storage::app_store::AppStore;
use crate::storage::manifest::{self, Manifest, Version};

/// See the module's header.
pub(crate) struct FunctionReaders {
    core: Arc<Core>,
    store: Arc<AppStore>,
    apps: Arc<HostedApps>,
    /// The apps that this node doesn't host, because it is starting or runs no functions. They start no workers.
    unhosted: Mutex<BTreeMap<String, Arc<App>>>,
}

impl FunctionReaders {
    pub(crate) fn new(core: Arc<Core>, store: Arc<AppStore>, apps: Arc<HostedApps>) -> FunctionReaders {
        FunctionReaders { core, store, apps, unhosted: Mutex::default() }
    }

    /// The current revision of each app.
    async fn current_apps(&self) -> Result<Vec<Arc<App>>, HubError> {
        let mut apps = self.apps.all();
        apps.retain(|app| !app.is_replaced());
        let mut wanted = manifest::all(self.core.cluster.as_ref());
        wanted.retain(|name, _| apps.iter().all(|app| app.name != *name));
        self.unhosted
            .lock()
            .retain(|name, app| wanted.get(name).is_some_and(|manifest| manifest.revision() == app.revision));
        for (name, manifest) in &wanted {
            let Some(version) = manifest.active() else { continue };
            let known = self.unhosted.lock().get(name).cloned();
            let app = match known {
                Some(app) => app,
                None => self.load(name, manifest, version).await.map_err(|error| {
                    HubError::Unavailable(format!("the functions of the app {name} ({error})"))
                })?,
            };
            self.unhosted.lock().insert(name.clone(), app.clone());
            apps.push(app);
        }
        Ok(apps)
    }

    async fn load(
        &self,
        name: &str,
        manifest: &Manifest,
        version: &Version,
    ) -> Result<Arc<App>, FunctionsError> {
        let mut stored = self.store.read(name, version).await?;
        former_rules::migrate(&self.core, &self.store, name, manifest, &mut stored).await?;
        let source = Source::Stored(version.archive.clone());
        Ok(App::new(self.core.clone(), name, manifest.revision(), manifest, version, source, stored))
    }
}

#[async_trait]
impl Readers for FunctionReaders {
    fn kind(&self) -> ReaderKind {
        ReaderKind::Function
    }

    async fn of_partition(&self, partition: PartitionId) -> Result<Vec<Reader>, HubError> {
        let mut readers = Vec::new();
        for app in self.current_apps().await? {
            for spec in &app.functions {
                let (reader, key) = if spec.trigger.is_err() {
                    stopped_reader(&app, spec)
                } else if let Some(function) = StreamFunction::of(&app, spec)
                    && function.partitions().contains(&partition)
                {
                    let reader = Reader {
                        groups: function.groups(),
                        processed: function.stats.positions().get(&partition).copied(),
                        ..Reader::new(function.origin(), function.start())
                    };
                    (reader, function.backlogs_key())
                } else {
                    continue;
                };
                let owner = dead_letter_owner(&app.name, &spec.name);
                let of_letters = self.core.dead_letters.first_needed(&owner, partition).await?;
                let stored = BACKLOGS.get_unconfirmed(&*self.core.devices, partition, &key).await;
                let of_backlogs = stored.map_err(hub_error)?.value.and_then(|backlogs| backlogs.first());
                let earlier = of_letters.into_iter().chain(of_backlogs.map(Offset)).min();
                readers.push(Reader { earlier, ..reader });
            }
        }
        Ok(readers)
    }
}

/// A function that can't run continues at its checkpoints once it is repaired. Its stream isn't known, so it holds only the partitions
/// that have such a checkpoint. Also returns the key of its backlogs.
fn stopped_reader(app: &App, spec: &FunctionSpec) -> (Reader, String) {
    let named = spec.metadata.trigger().and_then(|binding| binding.text("consumerGroup"));
    let names = GroupNames::new(&app.name, &spec.name, named.filter(|group| !group.is_empty()));
    let key = backlogs::key(app, &spec.name, &names);
    let uses_plain = !names.is_default() && !app.private_groups.contains(&names.private);
    let groups = std::iter::once(names.private).chain(uses_plain.then_some(names.plain)).collect();
    (Reader { groups, ..Reader::new(format!("{}/{}", app.name, spec.name), Start::Latest) }, key)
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
