//! Creates the enrollment group through which the aircraft provision themselves, and derives their keys.
//!
//! It uses the service API with a policy's token, like any back end. An existing group is left unchanged. A factory would derive
//! the keys in the same way, and put one into each device.

use std::collections::BTreeMap;

use fleetline_cli::{Call, CliError, Rest};
use fleetline_dps::keys::GroupKey;
use fleetline_iothub::sas::SasKey;
use http::Method;
use serde_json::json;

use crate::{failed, retry};

/// The ID of the group.
pub(crate) const GROUP: &str = "aircraft";

/// Creates the group if it is missing. Returns the ID scope, and the key of each device.
///
/// # Errors
/// If the hub rejects a request.
pub(crate) async fn ensure(
    rest: &mut Rest,
    devices: &[&str],
) -> Result<(String, BTreeMap<String, SasKey>), CliError> {
    let path = ["enrollmentGroups", GROUP];
    if retry::find(rest, Call::new(Method::GET, &path)).await?.is_none() {
        let group = json!({ "attestation": { "type": "symmetricKey" }, "initialTwin": { "tags": { "kind": "aircraft" } } });
        // A repeated request keeps the keys that the first request has generated.
        retry::call(rest, Call::new(Method::PUT, &path).json(&group)).await?;
    }
    let keys = Call::new(Method::POST, &["enrollmentGroups", GROUP, "attestationmechanism"]).reads();
    let keys = retry::call(rest, keys).await?.json()?;
    let key = GroupKey::from_base64(keys["symmetricKey"]["primaryKey"].as_str().unwrap_or_default());
    let key = key.map_err(|_| failed(format!("the enrollment group {GROUP} has no symmetric key")))?;
    let provisioning = retry::call(rest, Call::new(Method::GET, &["hub", "provisioning"])).await?.json()?;
    let scope = provisioning["scopes"][0].as_str().ok_or_else(|| failed("the hub has no ID scope"))?;
    let derived =
        |device: &&str| Some(((*device).to_owned(), SasKey::from_base64(&key.derive(device)).ok()?));
    Ok((scope.to_owned(), devices.iter().filter_map(derived).collect()))
}
