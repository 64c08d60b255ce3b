//! Tells the operator what a deployment, a rollback or a change of settings leaves behind. Called by `deployer`.
//!
//! Invariant: a function doesn't leave its event hub or its consumer group without a warning, if it has a backlog or dead letters
//! there. Its checkpoints stay, so the previous version continues where it has stopped.

use fleetline_bindings::placement::event_hub;
use fleetline_hub::stream::HubError;
use fleetline_types::PartitionId;
use fleetline_worker::LogLevel;
use futures::future::try_join_all;

use crate::config::spec::{FunctionSpec, Trigger};
use crate::context::Core;
use crate::event_hubs::TELEMETRY;
use crate::external::connection::Settings;
use crate::ids::dead_letter_owner;
use crate::storage::app_store::AppStore;
use crate::storage::function_metadata::StoredApp;
use crate::storage::manifest::Manifest;
use crate::triggers::stream::GroupNames;

/// A function with a stream trigger.
struct Reader {
    function: String,
    can_run: bool,
    event_hub: String,
    /// Its event hub is a named stream.
    is_stream: bool,
    groups: GroupNames,
}

impl Reader {
    fn all(core: &Core, app: &str, stored: &StoredApp, settings: &Settings) -> Vec<Reader> {
        let own = core.hub_name();
        let mut readers = Vec::new();
        for (metadata, error) in stored.functions() {
            let spec = FunctionSpec::read(metadata, None, settings, false);
            let (Ok(Trigger::Stream(trigger)), Some(groups)) = (&spec.trigger, GroupNames::of(app, &spec))
            else {
                continue;
            };
            let name = trigger.named_stream.clone().or_else(|| event_hub(&trigger.hub_name, &own));
            let name = name.unwrap_or_else(|| TELEMETRY.to_owned());
            readers.push(Reader {
                function: spec.name.clone(),
                can_run: error.is_none(),
                is_stream: trigger.named_stream.is_some() || stored.named_streams.contains(&name),
                event_hub: name,
                groups,
            });
        }
        readers
    }

    fn has_same_source(&self, other: &Reader) -> bool {
        self.event_hub == other.event_hub && self.is_stream == other.is_stream
    }

    /// Whether `next` starts at this reader's checkpoints. A renamed function inherits only a plain group.
    fn is_continued_by(&self, next: &Reader, manifest: &Manifest) -> bool {
        let is_private = self.groups.is_default() || manifest.private_groups.contains(&self.groups.private);
        self.has_same_source(next)
            && self.groups.plain == next.groups.plain
            && (self.function == next.function || !is_private)
    }

    fn partitions(&self, core: &Core) -> Vec<PartitionId> {
        if self.is_stream {
            core.stream(&self.event_hub).map(|stream| stream.partition_ids().collect()).unwrap_or_default()
        } else {
            core.partitions().collect()
        }
    }

    /// The records after its checkpoint in a partition, and whether it has dead letters there.
    async fn left_in(&self, core: &Core, app: &str, partition: PartitionId) -> Result<(u64, bool), HubError> {
        let mut found = core.hub.checkpoint_read(partition, &self.groups.private).await?;
        if found.next.is_none() {
            found = core.hub.checkpoint_read(partition, &self.groups.plain).await?;
        }
        let end = found.high_watermark;
        let records = core.hub.count_records(partition, found.next.unwrap_or(end)..end).await?;
        let owner = dead_letter_owner(app, &self.function);
        Ok((records, core.dead_letters.has_dead_letters(&owner, partition).await?))
    }

    /// `next` is the function of the same name in the new version. With `has_successor`, another function takes the backlog over.
    async fn warning(
        &self,
        core: &Core,
        app: &str,
        next: Option<&Reader>,
        has_successor: bool,
    ) -> Option<String> {
        let Reader { function, event_hub: from, .. } = self;
        let mut reads = Vec::new();
        for partition in self.partitions(core) {
            reads.push(self.left_in(core, app, partition));
        }
        let left = tokio::time::timeout(core.options.peer_timeout, try_join_all(reads)).await;
        let left = left.ok().and_then(Result::ok);
        let records: Option<u64> = left.as_ref().map(|left| left.iter().map(|(records, _)| records).sum());
        let records = if has_successor { Some(0) } else { records };
        let moved = next.filter(|next| !self.has_same_source(next));
        let keeps_letters =
            next.is_some_and(|next| self.has_same_source(next) || (!self.is_stream && !next.is_stream));
        let loses_letters = !keeps_letters && left.iter().flatten().any(|(_, has_letters)| *has_letters);
        if moved.is_none() && records == Some(0) && !loses_letters {
            return None;
        }
        let change = match moved {
            Some(next) => format!("moves from the event hub {from:?} to {:?}", next.event_hub),
            None => format!("stops reading the event hub {from:?} in the group {:?}", self.groups.plain),
        };
        let records =
            records.map_or_else(|| "an unknown number of".to_owned(), |count| format!("up to {count}"));
        let letters = if loses_letters { " and its dead letters" } else { "" };
        Some(format!(
            "function {function} {change}, and leaves {records} unprocessed records{letters} there; to process them, return to \
             the previous version and settings before they expire"
        ))
    }
}

/// The warnings for replacing the active version of `manifest` with `stored` and its `settings`. They never hold a change up.
pub(super) async fn of_change(
    core: &Core,
    store: &AppStore,
    app: &str,
    manifest: &Manifest,
    stored: &StoredApp,
    settings: &Settings,
) -> Vec<String> {
    let Some(active) = manifest.active() else { return Vec::new() };
    let before = match store.stored(app, active).await {
        // The names in an app that wasn't validated don't say what it reads.
        Ok(Some(before)) if before.is_validated => before,
        Ok(Some(_)) => return Vec::new(),
        _ => {
            return vec![
                "the previous version can't be read, so its functions may leave a backlog behind".to_owned(),
            ];
        }
    };
    let mut warnings = Vec::new();
    let readers = Reader::all(core, app, stored, settings);
    for reader in Reader::all(core, app, &before, &manifest.settings) {
        let next = readers.iter().find(|next| next.function == reader.function);
        if reader.can_run && !next.is_some_and(|next| reader.is_continued_by(next, manifest)) {
            let has_successor = readers.iter().any(|other| reader.is_continued_by(other, manifest));
            warnings.extend(reader.warning(core, app, next, has_successor).await);
        }
    }
    warnings
}

/// Logs the warnings of a change that has taken effect. The node's log gets them too, because the app's log is only in memory.
pub(super) fn log(core: &Core, app: &str, warnings: &[String]) {
    for warning in warnings {
        tracing::warn!(app, ?warning, "a change of a function app needs attention");
        core.say(app, "", LogLevel::Warning, warning.as_str());
    }
}
