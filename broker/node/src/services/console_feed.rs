//! Connects the console to other services: its live feed to a SignalR hub, and its status page to function apps.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use fleetline_console::{FunctionsView, Live};
use fleetline_functions::Functions;
use fleetline_hub::periodic;
use fleetline_realtime::{CONSOLE_HUB, Destination, Encoded, Realtime};
use fleetline_runtime::Service;
use serde_json::{Value, json};

/// How long a page may take to connect with its token.
const TOKEN_LIFETIME: Duration = Duration::from_secs(600);

/// How often the node checks whether a console page is open on any node.
const WATCHER_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The console's feed, through its SignalR hub.
pub(super) struct Feed {
    realtime: Arc<Realtime>,
    is_watched: AtomicBool,
}

impl Feed {
    pub(super) fn new(realtime: Arc<Realtime>) -> Arc<Feed> {
        Arc::new(Feed { realtime, is_watched: AtomicBool::new(false) })
    }
}

#[async_trait]
impl Service for Feed {
    /// Keeps track of whether a console page is open on any node.
    async fn run(self: Arc<Self>) {
        let mut ticks = periodic::interval(WATCHER_POLL_INTERVAL);
        loop {
            ticks.tick().await;
            // If that can't be determined, the previous state stays.
            if let Ok(watched) = self.realtime.is_watched(CONSOLE_HUB).await {
                self.is_watched.store(watched, Ordering::Relaxed);
            }
        }
    }
}

impl Live for Feed {
    fn publish(&self, target: &str, arguments: Value) {
        let everybody = Destination::All { excluded: Vec::new() };
        let sent = Encoded::invocation(target, arguments.to_string().into())
            .map_err(|error| error.to_string())
            .and_then(|message| {
                self.realtime.publish(CONSOLE_HUB, &everybody, message).map_err(|error| error.to_string())
            });
        if let Err(error) = sent {
            tracing::debug!(target, error, "the console's feed was not sent");
        }
    }

    fn watchers(&self) -> usize {
        usize::from(self.is_watched.load(Ordering::Relaxed))
    }

    fn negotiate(&self, user: &str, expires: u64) -> (String, String) {
        // The page is served by the same listener, so a path works under any host name.
        let made = self.realtime.negotiate_console(user, TOKEN_LIFETIME, expires);
        let (_, token) = made.unwrap_or_default();
        (format!("/client/?hub={CONSOLE_HUB}"), token)
    }
}

/// Functions, as the page shows them.
pub(super) struct Status(pub(super) Arc<Functions>);

#[async_trait]
impl FunctionsView for Status {
    async fn status(&self) -> Value {
        let all = self.0.status_all().await;
        let mut functions = Vec::new();
        for app in all["apps"].as_array().into_iter().flatten() {
            let name = app["name"].as_str().unwrap_or_default();
            let lines = self.0.logs(name, None, 40).await.unwrap_or_default();
            for function in app["functions"].as_array().into_iter().flatten() {
                functions.push(shown(name, app, function, &lines));
            }
        }
        json!({ "functions": functions })
    }
}

/// The status of one function, in the form that the page expects.
fn shown(name: &str, app: &Value, function: &Value, lines: &[fleetline_functions::KeptLine]) -> Value {
    let each = |field: &str| app[field].as_array().into_iter().flatten();
    let active = each("versions").find(|version| version["version"] == app["activeVersion"]);
    let states: Vec<&str> = each("nodes").filter_map(|node| node["worker"].as_str()).collect();
    let state = match function["state"].as_str() {
        Some("broken") => "failed",
        Some("disabled") => "stopped",
        _ => state_of(&states),
    };
    let function_name = function["name"].as_str().unwrap_or_default();
    let logs: Vec<Value> = lines
        .iter()
        .filter(|line| line.function == function_name || line.function.is_empty())
        .map(|line| json!({ "at": line.at_ms, "level": line.level, "text": line.message }))
        .collect();
    json!({
        "name": function_name,
        "app": name,
        "kind": active.map(|version| version["worker"].clone()),
        "trigger": function["trigger"],
        "state": state,
        "invocations": function["invocations"],
        "failures": function["failures"],
        "durationMs": { "mean": function["p50Ms"], "p99": function["p99Ms"] },
        "lag": function["lag"],
        "error": function["lastError"],
        "logs": logs,
    })
}

/// The state of an app's workers on all nodes, in a word.
fn state_of(workers: &[&str]) -> &'static str {
    let any = |state: &str| workers.iter().any(|worker| worker.starts_with(state));
    match (any("running"), any("failed")) {
        (true, true) => "partly",
        (true, false) => "running",
        (false, true) => "failed",
        (false, false) if any("starting") => "starting",
        (false, false) => "stopped",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A node without the workers that an app needs doesn't hide behind one that has them.
    #[test]
    fn states() {
        let failed = "failed: python workers are missing on this node";
        for (workers, expected) in [
            (&["running", "stopped"][..], "running"),
            (&["running", failed], "partly"),
            (&["stopped", failed], "failed"),
            (&["stopped", "starting"], "starting"),
            (&["stopped", "unknown"], "stopped"),
            (&[], "stopped"),
        ] {
            assert_eq!(state_of(workers), expected, "{workers:?}");
        }
    }
}
