//! Waits until a node on this machine has written new policy keys to its context directory, so that the next command doesn't
//! sign with a replaced key.

use std::path::Path;
use std::time::Duration;

use serde_json::Value;
use tokio::time::{Instant, sleep};

/// How long a node may take.
const TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// `keys` has the name and the primary key of each policy. A copied directory is never updated, and is not waited for.
pub(crate) async fn wait(context: &Path, keys: &[(&str, &str)]) {
    let is_stale = || {
        let written: Value = fleetline_saved::read(context.join("hub.json")).ok()?.parse().ok()?;
        let text = |name: &str| written["connectionStrings"][name].as_str().unwrap_or_default();
        Some(keys.iter().any(|(name, key)| !text(name).ends_with(*key)))
    };
    let deadline = Instant::now() + TIMEOUT;
    while context.join("../node.json").exists() && is_stale() == Some(true) && Instant::now() < deadline {
        sleep(POLL_INTERVAL).await;
    }
}
