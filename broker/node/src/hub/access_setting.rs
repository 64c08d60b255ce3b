//! Lets an administrator's certificate read and replace the setting `access`. Its IP rules don't apply to the native protocol, so
//! this works after they have blocked every request over HTTPS.

use fleetline_hub::devices::hub::DeviceHub;
use fleetline_hub::stream::HubError;
use fleetline_settings::definitions::access::ACCESS;
use serde_json::{Value, json};

/// Stores `set` if the setting still has `version`. Returns the setting's version and value.
pub(super) async fn call(
    devices: &dyn DeviceHub,
    set: Option<String>,
    version: u64,
) -> Result<Value, HubError> {
    devices.latest_settings().await?;
    let settings = devices.settings();
    let current = settings.json(&ACCESS);
    let Some(text) = set else {
        return Ok(json!({ "version": settings.version(&ACCESS), "value": current }));
    };
    let value: Value = serde_json::from_str(&text).map_err(|error| HubError::Invalid(error.to_string()))?;
    if let Some(problem) = ACCESS.new_problems(&value, &current).first() {
        return Err(HubError::Invalid(problem.to_string()));
    }
    let value = ACCESS.to_stored(value, &current);
    let stored = settings.to_store(&ACCESS, &value, devices.feature_level()).map_err(HubError::Invalid)?;
    devices.put_setting(ACCESS.name, stored, version).await?;
    Ok(json!({ "version": version + 1, "value": value }))
}
