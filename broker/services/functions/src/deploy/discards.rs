//! Measures the backlogs, dead letters and Durable instances that a change of an app abandons (`fleetline_runtime::discards`).
//!
//! A function abandons its backlog when it leaves its event hub or its consumer group, because retention then stops waiting
//! for it. Its checkpoints stay, so a rollback continues with the records that remain.

use fleetline_bindings::placement::event_hub;
use fleetline_runtime::discards::{Amount, Discards, backlog_of};
use futures::future::join_all;

use super::deployer::Deployer;
use crate::config::spec::{FunctionSpec, Trigger};
use crate::context::Core;
use crate::event_hubs::TELEMETRY;
use crate::external::connection::Settings;
use crate::ids::dead_letter_owner;
use crate::storage::function_metadata::StoredApp;
use crate::storage::manifest::Manifest;
use crate::triggers::stream::backlogs::waiting_records;
use crate::triggers::stream::{FunctionReaders, GroupNames};

/// A function that may have checkpoints.
struct Reader {
    function: String,
    /// `None` if its trigger is invalid. It then keeps its checkpoints until it is repaired.
    source: Option<Source>,
}

/// The records that a function reads.
struct Source {
    event_hub: String,
    /// Its event hub is a named stream.
    is_stream: bool,
    groups: GroupNames,
}

impl Source {
    fn has_same_records(&self, other: &Source) -> bool {
        self.event_hub == other.event_hub && self.is_stream == other.is_stream
    }
}

impl Reader {
    fn all(core: &Core, app: &str, stored: &StoredApp, settings: &Settings) -> Vec<Reader> {
        let own = core.hub_name();
        let mut readers = Vec::new();
        for (metadata, _) in stored.functions() {
            let spec = FunctionSpec::read(metadata, None, settings, false);
            let source = match (&spec.trigger, GroupNames::of(app, &spec)) {
                // The names in an app that wasn't validated don't say what it reads.
                (Ok(Trigger::Stream(trigger)), Some(groups)) if stored.is_validated => {
                    let name = trigger.named_stream.clone().or_else(|| event_hub(&trigger.hub_name, &own));
                    let name = name.unwrap_or_else(|| TELEMETRY.to_owned());
                    let is_stream = trigger.named_stream.is_some() || stored.named_streams.contains(&name);
                    Some(Source { event_hub: name, is_stream, groups })
                }
                (Ok(Trigger::Stream(_)) | Err(_), _) => None,
                _ => continue,
            };
            readers.push(Reader { function: spec.name.clone(), source });
        }
        readers
    }

    /// Whether `next` starts at this reader's checkpoints. A renamed function inherits only a plain group.
    fn is_continued_by(&self, next: &Reader, manifest: &Manifest) -> bool {
        let has_same_name = self.function == next.function;
        let Some((source, next)) = self.source.as_ref().zip(next.source.as_ref()) else {
            return has_same_name;
        };
        let groups = &source.groups;
        let is_private = groups.is_default() || manifest.private_groups.contains(&groups.private);
        source.has_same_records(next) && groups.plain == next.groups.plain && (has_same_name || !is_private)
    }

    /// Whether `next` can resend this reader's dead letters, which are stored in the partitions of their records.
    fn leaves_letters_to(&self, next: &Reader) -> bool {
        let has_same_partitions = |(one, other): (&Source, &Source)| {
            one.has_same_records(other) || !(one.is_stream || other.is_stream)
        };
        self.function == next.function
            && self.source.as_ref().zip(next.source.as_ref()).is_none_or(has_same_partitions)
    }
}

impl Deployer {
    /// The replacement of the active version of `manifest` by `stored` and its `settings`.
    pub(super) async fn discards_of_change(
        &self,
        app: &str,
        manifest: &Manifest,
        stored: &StoredApp,
        settings: &Settings,
    ) -> Discards {
        let next = Reader::all(&self.core, app, stored, settings);
        self.abandoned(app, manifest, &next, true).await
    }

    /// The deletion of an app. Its dead letters include those of the functions that earlier versions had.
    pub(crate) async fn discards_of_app(&self, app: &str) -> Discards {
        // The deletion itself reports an app that doesn't exist.
        let Ok(manifest) = self.store.manifest(app) else { return Discards::default() };
        let backlogs = self.abandoned(app, &manifest, &[], false).await;
        let mut amount = self.core.dead_letters.parked_with_prefix(&dead_letter_owner(app, "")).await;
        // An app gets this key with its first Durable function, and keeps it.
        if let Some(api) = self.core.durable.api().filter(|_| !manifest.keys.durable.is_empty()) {
            amount += match api.count_live(app).await {
                Ok(live_instances) => Amount { live_instances, ..Amount::default() },
                Err(error) => Amount::unknown(error),
            };
        }
        [backlogs, Discards::of(format_args!("the function app {app}"), &amount)].into_iter().collect()
    }

    async fn abandoned(
        &self,
        app: &str,
        manifest: &Manifest,
        next: &[Reader],
        counts_letters: bool,
    ) -> Discards {
        let Some(active) = manifest.active() else { return Discards::default() };
        let Ok(Some(before)) = self.store.stored(app, active).await else {
            let amount = Amount::unknown("its active version can't be read");
            return Discards::of(format_args!("the function app {app}"), &amount);
        };
        let hub = &*self.core.hub;
        let positions = &FunctionReaders::new(self.core.clone(), self.store.clone(), self.apps.clone());
        let mut measurements = Vec::new();
        for reader in Reader::all(&self.core, app, &before, &manifest.settings) {
            let keeps_backlog = next.iter().any(|next| reader.is_continued_by(next, manifest));
            // The records of waiting senders don't follow a rename.
            let keeps_senders = next
                .iter()
                .any(|next| reader.function == next.function && reader.is_continued_by(next, manifest));
            let keeps_letters = next.iter().any(|next| reader.leaves_letters_to(next));
            measurements.push(async move {
                let name = format!("{app}/{}", reader.function);
                let mut amount = Amount::default();
                if !keeps_backlog {
                    amount += backlog_of(hub, positions, &name, |id| id.number_of_topics().is_none()).await;
                }
                if !keeps_senders {
                    amount += waiting_records(&self.core, app, &reader.function).await;
                }
                if counts_letters && !keeps_letters {
                    amount += self.core.dead_letters.parked(&dead_letter_owner(app, &reader.function)).await;
                }
                Discards::of(format_args!("the function {name}"), &amount)
            });
        }
        join_all(measurements).await.into_iter().collect()
    }
}
