//! Collects the status, statistics and logs of apps from all nodes. `peer_handler` answers for each node.

use std::collections::BTreeMap;
use std::sync::Arc;

use fleetline_runtime::lag::Lag;
use fleetline_types::{NodeId, Offset, PartitionId};
use futures::future::join_all;
use serde_json::{Value as Json, json};

use crate::app::App;
use crate::config::spec::FunctionSpec;
use crate::context::Core;
use crate::error::FunctionsError;
use crate::hosting::HostedApps;
use crate::logs::KeptLine;
use crate::rpc::{AppNumbers, CONTROL, LogQuery, PeerAnswer, PeerCall};
use crate::stats::{FunctionNumbers, Positions};
use crate::storage::app_store::AppStore;
use crate::storage::manifest::{Manifest, Version};
use crate::triggers::stream::StreamFunction;

/// Describes apps to operators. It changes nothing.
pub(crate) struct StatusReader {
    pub(crate) core: Arc<Core>,
    pub(crate) store: Arc<AppStore>,
    pub(crate) apps: Arc<HostedApps>,
}

impl StatusReader {
    /// A summary of all apps.
    pub(crate) fn list(&self) -> Json {
        let of = |(name, manifest): (String, Manifest)| {
            let active = manifest.active();
            json!({
                "name": name,
                "activeVersion": manifest.active,
                "worker": active.map(|version| version.worker.clone()),
                "deployedMs": active.map(|version| version.at_ms),
                "functions": self.apps.get(&name).map_or(0, |app| app.functions.len()),
            })
        };
        let apps = self.store.all_visible().into_iter().map(of);
        json!({ "apps": apps.collect::<Vec<_>>() })
    }

    /// The status of all apps, for the console.
    pub(crate) async fn status_all(&self) -> Json {
        let names: Vec<String> = self.store.all_visible().into_keys().collect();
        let all = join_all(names.iter().map(|name| self.status(name))).await;
        json!({ "apps": all.into_iter().filter_map(Result::ok).collect::<Vec<_>>() })
    }

    /// The status of an app: its versions, and its functions' statistics from all nodes.
    pub(crate) async fn status(&self, app: &str) -> Result<Json, FunctionsError> {
        let manifest = self.store.visible(app)?;
        // Read before the statistics, so that a new version is never shown with an error of its predecessor.
        let hosted = self.apps.get(app);
        let mut nodes = Vec::new();
        let mut sums: BTreeMap<String, FunctionNumbers> = BTreeMap::new();
        let mut processed: BTreeMap<String, Positions> = BTreeMap::new();
        for (node, answer) in ask_all(&self.core, &PeerCall::Numbers(app.to_owned())).await {
            let Some(PeerAnswer::Numbers(numbers)) = answer else {
                nodes.push(json!({ "node": node.0, "worker": "unknown" }));
                continue;
            };
            let AppNumbers { worker, running, cold_starts, functions, positions, revision, .. } = numbers;
            let is_draining =
                !revision.is_empty() && hosted.as_ref().is_some_and(|app| app.revision != revision);
            nodes.push(
                json!({ "node": node.0, "worker": worker, "running": running, "coldStarts": cold_starts, "draining": is_draining }),
            );
            for (function, numbers) in functions {
                sums.entry(function).or_default().add(&numbers);
            }
            for (function, positions) in positions {
                let typed =
                    positions.into_iter().map(|(partition, offset)| (PartitionId(partition), Offset(offset)));
                processed.entry(function).or_default().extend(typed);
            }
        }
        let versions: Vec<Json> = manifest.versions.iter().map(version_json).collect();
        let functions: Vec<Json> = match &hosted {
            Some(app) => {
                join_all(app.functions.iter().map(|spec| function_json(app, spec, &sums, &processed))).await
            }
            None => Vec::new(),
        };
        Ok(json!({
            "name": app,
            "activeVersion": manifest.active,
            "hostedVersion": hosted.as_ref().map(|app| app.version),
            "versions": versions,
            "nodes": nodes,
            "functions": functions,
        }))
    }

    /// The last lines of an app, of all nodes.
    pub(crate) async fn logs(
        &self,
        app: &str,
        function: Option<&str>,
        most: usize,
    ) -> Result<Vec<KeptLine>, FunctionsError> {
        self.store.visible(app)?;
        let (lines, ..) = self.logs_behind(app, function, most, &BTreeMap::new()).await;
        Ok(lines)
    }

    /// The log lines after the last seen line of each node, the new last seen lines, and the nodes that didn't answer.
    pub(crate) async fn logs_behind(
        &self,
        app: &str,
        function: Option<&str>,
        most: usize,
        seen: &BTreeMap<u64, u64>,
    ) -> (Vec<KeptLine>, BTreeMap<u64, u64>, Vec<NodeId>) {
        // Each node numbers its lines independently.
        let query =
            LogQuery { app: app.to_owned(), function: function.map(str::to_owned), seen: seen.clone(), most };
        let mut seen = seen.clone();
        let mut lines = Vec::new();
        let mut missing: Vec<NodeId> =
            self.core.cluster.hub().metadata().nodes.iter().map(|node| node.node).collect();
        for (node, answer) in ask_all(&self.core, &PeerCall::Logs(query)).await {
            let Some(PeerAnswer::Logs(found)) = answer else { continue };
            missing.retain(|other| *other != node);
            if let Some(last) = found.iter().map(|line| line.number).max() {
                seen.insert(node.0, last);
            }
            lines.extend(found);
        }
        lines.sort_by_key(|line| (line.at_ms, line.node, line.number));
        lines.drain(..lines.len().saturating_sub(most));
        (lines, seen, missing)
    }
}

/// Calls all connected nodes. A node that doesn't answer has `None`.
pub(crate) async fn ask_all(core: &Core, call: &PeerCall) -> Vec<(NodeId, Option<PeerAnswer>)> {
    let answers = CONTROL.call_all(core.cluster.as_ref(), call, core.options.peer_timeout).await;
    answers.into_iter().map(|(node, answer)| (node, answer.ok())).collect()
}

fn version_json(version: &Version) -> Json {
    json!({
        "version": version.version,
        "sha256": version.archive.sha256,
        "bytes": version.archive.size,
        "worker": version.worker,
        "deployedMs": version.at_ms,
    })
}

async fn function_json(
    app: &Arc<App>,
    spec: &Arc<FunctionSpec>,
    sums: &BTreeMap<String, FunctionNumbers>,
    processed: &BTreeMap<String, Positions>,
) -> Json {
    let lag = match StreamFunction::of(app, spec) {
        Some(function) => function.lag(processed.get(&spec.name).unwrap_or(&Positions::new())).await,
        None => Lag::default(),
    };
    let numbers = sums.get(&spec.name).cloned().unwrap_or_default();
    let state = match (&spec.trigger, spec.disabled) {
        (_, true) => "disabled",
        (Err(_), false) => "broken",
        (Ok(_), false) => "enabled",
    };
    let url = spec.http_path(&app.host.route_prefix).map(|path| format!("/apps/{}/{path}", app.name));
    json!({
        "name": spec.name,
        "trigger": spec.trigger_name(),
        "state": state,
        "reason": spec.trigger.as_ref().err(),
        "url": url,
        "invocations": numbers.invocations,
        "failures": numbers.failures,
        "poison": numbers.poison,
        "refusedEffects": numbers.refused_effects,
        "lastError": numbers.last_error,
        "lastErrorMs": (numbers.last_error_ms > 0).then_some(numbers.last_error_ms),
        "p50Ms": numbers.quantile_ms(0.5),
        "p99Ms": numbers.quantile_ms(0.99),
        "lag": lag.records(),
        "lagAgeMs": lag.age_ms(app.core.now_ms()),
        "instances": numbers.members,
        "desiredInstances": numbers.desired,
    })
}
