//! Moves the checkpoints of a function with a stream trigger, for the management API.
//!
//! The function must be disabled, so it can't start between the deletion of a checkpoint and its replacement. A function needs a
//! moment to stop after it was disabled, and the request waits for that.

use std::time::Duration;

use fleetline_hub::http::rest::RestError;
use fleetline_runtime::consumer_groups::ChangeError;
use fleetline_runtime::discards::Consent;
use fleetline_runtime::retry::Retry;
use http::StatusCode;
use serde_json::Value as Json;

use crate::context::Core;
use crate::hosting::HostedApps;
use crate::storage::app_store::AppStore;
use crate::triggers::stream::StreamFunction;

/// How long nodes may take to load the revision that disables the function.
const LOAD_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Returns the new checkpoints. `request` says where they go.
pub(super) async fn move_checkpoints(
    core: &Core,
    store: &AppStore,
    apps: &HostedApps,
    (app, function): (&str, &str),
    request: &[u8],
    consent: Consent,
) -> Result<Json, RestError> {
    core.devices.latest_settings().await?;
    let timeout = LOAD_TIMEOUT + core.options.revoke_grace + core.options.session_timeout;
    let mut retry = Retry::every(POLL_INTERVAL).within(timeout);
    loop {
        store.manifest(app)?;
        let obstacle = match apps.get(app).filter(|hosted| !hosted.is_replaced()) {
            None => RestError::unavailable(format!("this node hasn't loaded the app {app} yet")),
            Some(hosted) => {
                let missing = || RestError::not_found(format!("the app {app} has no function {function}"));
                let spec = hosted.function(function).ok_or_else(missing)?;
                let reader = StreamFunction::of(&hosted, spec).ok_or_else(|| {
                    RestError::invalid(format!("{function} doesn't read a stream, so it has no checkpoints"))
                })?;
                if !spec.disabled {
                    let text = format!(
                        "{function} is enabled: run `fleetline functions disable {app} {function}` first"
                    );
                    return Err(RestError::new(StatusCode::CONFLICT, text));
                }
                consent.check(reader.discards_of_move(request)).await?;
                match reader.move_checkpoints(request).await {
                    Err(in_use @ ChangeError::InUse(_)) => RestError::from(in_use),
                    outcome => return outcome.map_err(RestError::from),
                }
            }
        };
        if retry.is_expired() {
            return Err(obstacle);
        }
        retry.wait().await;
    }
}
