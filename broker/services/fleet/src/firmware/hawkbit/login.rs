//! Authenticates a hawkBit client as a device: by its `TargetToken`, a policy's `GatewayToken`, a token that was
//! imported for it, or its certificate.
//!
//! The device must exist and be enabled. Unlike in hawkBit, a gateway token registers no device.

use fleetline_access::http_request;
use fleetline_access::policy::Policy;
use fleetline_access::{Action, Principal, Resource};
use fleetline_devices::{AuthKind, DeviceRow, DeviceView, check_proof};
use fleetline_hub::confirmed::DeviceLoginSettings;
use fleetline_hub::http::rest::{RestError, RestRequest};
use fleetline_updates::token;

use crate::firmware::context::Context;
use crate::firmware::downloads::{count_operation, refused};

/// The device in the request's path, if the caller may act as it. The request counts as an operation of that device.
pub(super) async fn authenticate(context: &Context, request: &RestRequest) -> Result<DeviceView, RestError> {
    let view = verify(context, request).await?;
    count_operation(context, request.params.get("device"))?;
    Ok(view)
}

/// Like [`authenticate`], for a request that has already been counted.
pub(super) async fn verify(context: &Context, request: &RestRequest) -> Result<DeviceView, RestError> {
    let device = request.params.get("device");
    if http_request::token(&request.headers).is_none() && request.peer().certificate.is_none() {
        return Err(refused(context, request, "neither a token nor a certificate was shown"));
    }
    let is_gateway =
        http_request::token(&request.headers).is_some_and(|text| text.starts_with("GatewayToken"));
    let peer = request.peer();
    let devices = &context.fleet.devices;
    let settings = if is_gateway {
        devices.leased_settings().await?.for_device()
    } else {
        devices.settings_for_device(None, peer).await?
    };
    let view = context.device(device).await?;
    let view = view.ok_or_else(|| refused(context, request, "the device doesn't exist"))?;
    check(context, &settings, request, &view.device).map_err(|reason| refused(context, request, &reason))?;
    Ok(view)
}

fn check(
    context: &Context,
    settings: &DeviceLoginSettings,
    request: &RestRequest,
    identity: &DeviceRow,
) -> Result<(), String> {
    if identity.spec.disabled {
        return Err("the device is disabled".to_owned());
    }
    let auth = &identity.spec.auth;
    let stored_hash = &identity.spec.update_token_hash;
    // The time of comparing two hashes reveals nothing about the token.
    let is_imported = |shown: &str| token::imported_hash(&identity.key.device, shown.trim()) == *stored_hash;
    let reason = match http_request::token(&request.headers).and_then(|header| header.split_once(' ')) {
        Some(("TargetToken" | "GatewayToken", shown)) if is_imported(shown) => return Ok(()),
        Some(("TargetToken", shown)) => {
            if auth.kind == AuthKind::Sas as i32 && is_token_of(&auth.primary_key, &auth.secondary_key, shown)
            {
                return Ok(());
            }
            "the TargetToken belongs to neither key of the device"
        }
        Some(("GatewayToken", shown)) => {
            let allows = |(name, policy): (&String, &Policy)| {
                is_token_of(&policy.primary_key, &policy.secondary_key, shown)
                    && Principal::of_policy(name, policy)
                        .may(Action::ConnectDevice, Resource::Device(&identity.key.device))
            };
            if settings.policies.iter().any(allows) {
                return Ok(());
            }
            "the GatewayToken belongs to no policy that may act as the device"
        }
        _ => "the Authorization header has neither a TargetToken nor a GatewayToken",
    };
    // SWUpdate can send a token beside its certificate.
    let peer = request.peer();
    peer.certificate.as_ref().ok_or(reason)?;
    let login =
        settings.device_login(context.fleet.devices.credential_time_ms() / 1000, &identity.key, None, peer);
    check_proof(identity, &login.map_err(|error| error.to_string())?.proof).map_err(|error| error.to_string())
}

fn is_token_of(primary_key: &str, secondary_key: &str, shown: &str) -> bool {
    [primary_key, secondary_key].into_iter().any(|key| token::verify(key, shown.trim()))
}
