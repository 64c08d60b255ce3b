//! Authenticates the caller of a request, and has the route's action authorized.

use fleetline_access::decision::Denied;
use fleetline_access::http_request::token;
use fleetline_access::login::Presented;
use fleetline_access::revocation::Credential;
use fleetline_access::{Action, LoginError, Principal, Resource};
use fleetline_devices::{Ask, DeviceAnswer, DeviceKey, Request, Verified, Verify};
use fleetline_hub::confirmed::{Confirmed, DeviceLoginSettings};
use fleetline_hub::devices::connections::Registered;
use fleetline_hub::devices::hub::answered;
use fleetline_hub::http::mount::PeerInfo;
use fleetline_hub::http::rest::{RestError, RestRequest};
use fleetline_hub::settings::HubSettings;
use fleetline_hub::stream::HubError;
use fleetline_iothub::errors::ErrorCode;
use fleetline_iothub::sas::SasToken;

use crate::call::Call;
use crate::errors;
use crate::refusal_log;

fn count_refusal(reason: &'static str) {
    metrics::counter!("fleetline_http_login_refused_total", "reason" => reason).increment(1);
}

/// Counts and logs a failed login, and returns the error that the caller sees.
pub(crate) fn refused(call: &Call, error: &LoginError) -> RestError {
    count_refusal(error.reason());
    refusal_log::log(call.peer().address, call.path(), error);
    match error {
        LoginError::Forbidden => {
            call.explain(RestError::coded(ErrorCode::IotHubUnauthorizedAccess, "caller may not do this"))
        }
        // Azure IoT Hub would accept this token, so the caller gets an explanation.
        LoginError::NoIssuer => RestError::coded(ErrorCode::IotHubUnauthorized, error.to_string()),
        LoginError::Away => RestError::unavailable(error.to_string()).with_retry_after(30),
        _ => errors::unauthorized(),
    }
}

/// Logs that a credential can't be checked now, and returns the error that the caller sees.
pub(crate) fn unconfirmed(peer: &PeerInfo, path: &str, error: HubError) -> RestError {
    refusal_log::log(peer.address, path, &error);
    error.into()
}

/// Gives the call settings that contain every completed revocation, unless a device presents its own credential.
/// `takes_devices` says whether [`authorize`] checks the caller.
pub(crate) async fn confirm_settings(
    call: &mut Call,
    action: Action,
    takes_devices: bool,
) -> Result<(), RestError> {
    let hub = &*call.context.gateway.hub;
    let (text, peer) = (token(&call.headers), call.peer());
    let confirmed = if takes_devices && is_device_call(call, action) {
        hub.settings_for_device(text, peer).await.map(drop)
    } else {
        hub.leased_settings_for(action).await.map(drop)
    };
    confirmed.map_err(|error| unconfirmed(peer, call.path(), error))?;
    call.settings = hub.settings();
    Ok(())
}

/// The settings with which a service's credential is checked. After [`confirm_settings`], this rarely waits.
pub(crate) async fn leased_settings(call: &Call) -> Result<Confirmed, RestError> {
    call.hub().leased_settings().await.map_err(|error| unconfirmed(call.peer(), call.path(), error))
}

/// Checks the IP rules. As in Azure IoT Hub, a denied address gets 401, not 403.
pub(crate) fn check_address(settings: &HubSettings, peer: &PeerInfo) -> Result<(), RestError> {
    if peer.address == PeerInfo::IN_PROCESS || settings.admits(peer.address.ip()) {
        return Ok(());
    }
    refusal_log::log(peer.address, "", &"the address rules deny this address");
    count_refusal("address");
    Err(errors::unauthorized())
}

/// Authenticates the caller and authorizes the route's action. Sets [`Call::principal`], and for a device
/// [`Call::verified`] and [`Call::connection`].
pub(crate) async fn authorize(call: &mut Call, action: Action) -> Result<(), RestError> {
    let principal = match calling_device(call, action) {
        Some(key) => {
            let (verified, basis) = if call.route().path.ends_with("/messages/events") {
                let (connection, verified, basis) =
                    connect_device(call, &key).await.map_err(errors::for_device)?;
                call.connection = Some(connection);
                (verified, basis)
            } else {
                verify_device(call, &key).await.map_err(errors::for_device)?
            };
            call.verified = verified;
            if basis != Credential::Own {
                let key = key.clone();
                call.check_after_change(move |request, settings, start_secs| {
                    present(request, &settings.for_device(), start_secs, &key)
                        .map(drop)
                        .map_err(|error| request.refuse(&error))
                });
            }
            Ok(Principal::Device(key.device))
        }
        None => {
            let resource = call.route().resource(&call.params);
            let settings = leased_settings(call).await?;
            settings
                .authenticate_service(call.hub().credential_time_ms(), token(&call.headers), resource)
                .await
        }
    };
    match call.decide(principal, action).await {
        Ok(()) => Ok(()),
        Err(Denied::Login(error)) => Err(refused(call, &error)),
        Err(Denied::Unaudited(error)) => Err(error.into()),
    }
}

/// The identity whose credential the request must present, or `None` if it must come from a service.
fn calling_device(call: &Call, action: Action) -> Option<DeviceKey> {
    is_device_call(call, action).then(|| match action {
        Action::ConnectDevice => call.identity(),
        _ => DeviceKey::device(call.params.get("device")),
    })
}

fn is_device_call(call: &Call, action: Action) -> bool {
    let has_device_credential = || match token(&call.headers) {
        Some(text) => SasToken::parse(text).is_ok_and(|token| token.policy.is_none()),
        None => call.peer().certificate.is_some(),
    };
    action == Action::ConnectDevice || (action.is_allowed_for_device() && has_device_credential())
}

/// The policy that signed a device's token, or `None` if the device used its own credential. The token must cover the whole
/// hub. [`Call::principal`] is the device in both cases.
pub(crate) async fn signing_policy(call: &Call) -> Result<Option<Principal>, RestError> {
    let text = token(&call.headers);
    if !text.is_some_and(|text| SasToken::parse(text).is_ok_and(|token| token.policy.is_some())) {
        return Ok(None);
    }
    let policy = leased_settings(call)
        .await?
        .authenticate_service(call.hub().credential_time_ms(), text, Resource::Hub)
        .await;
    policy.map(Some).map_err(|error| refused(call, &error))
}

/// Checks that a calling device still has the access that [`authorize`] has verified for `caller`. Returns the version of its
/// credential, or 0 for a service.
///
/// That verification precedes the request's body, and may rest on the stale rows of a former leader. So a route that reveals keys
/// calls this after reading them. A route that sets keys passes the version to apply, because its change can be delayed too.
pub(crate) async fn confirm_device(call: &Call, caller: &DeviceKey) -> Result<u64, RestError> {
    if !matches!(call.principal, Principal::Device(_)) {
        return Ok(0);
    }
    let partition = call.gateway().partition_of(&caller.device);
    let mut keys = vec![DeviceKey::device(&caller.device), caller.clone()];
    keys.dedup();
    let mut current = 0;
    for key in keys {
        let get = Request::Get(Ask { key, epoch: 0, after: 0, limit: 1 });
        let views = answered(call.hub().ask(partition, get).await?)?.views;
        current = current.max(views.first().ok_or_else(errors::unauthorized)?.device.auth_version);
    }
    if current == call.verified.auth_version {
        return Ok(current);
    }
    let again = device(call, caller).await.map_err(errors::for_device)?;
    if again.auth_version < current {
        return Err(RestError::unavailable("the caller's credentials have changed during the request"));
    }
    Ok(again.auth_version)
}

/// Stores the reason for a refusal, so that an operator can look it up by device.
fn note_refusal(call: &Call, key: &DeviceKey, reason: &dyn std::fmt::Display) {
    let reason = format!("HTTPS: {reason}");
    call.gateway().connections.refusals().note_from(
        &key.device,
        Some(call.peer().address.ip()),
        &reason,
        call.hub().now_ms(),
    );
}

/// Has the leader of the device's partition verify that the request comes from `key`.
pub(crate) async fn device(call: &Call, key: &DeviceKey) -> Result<Verified, RestError> {
    verify_device(call, key).await.map(|(verified, _)| verified)
}

/// Verifies a sender of telemetry, and returns its connection. The connection is registered first, because a fence only ends
/// the connections that exist when this node applies it, and the partition accepts every batch that the node sends afterwards.
pub(crate) async fn connect_device(
    call: &Call,
    key: &DeviceKey,
) -> Result<(Registered, Verified, Credential), RestError> {
    let connection = call.gateway().connections.register(key.clone());
    let (verified, basis) = verify_device(call, key).await?;
    connection.link.opened(verified.epoch);
    Ok((connection, verified, basis))
}

/// The part of a device's login that this node checks.
fn present(
    request: &RestRequest,
    settings: &DeviceLoginSettings,
    now_secs: u64,
    key: &DeviceKey,
) -> Result<Presented, LoginError> {
    settings.device_login(now_secs, key, token(&request.headers), request.peer())
}

/// Like [`device`], and also returns the kind of the credential.
async fn verify_device(call: &Call, key: &DeviceKey) -> Result<(Verified, Credential), RestError> {
    let settings = call.hub().settings_for_device(token(&call.headers), call.peer()).await?;
    let presented = present(call, &settings, call.now_secs(), key).map_err(|error| {
        note_refusal(call, key, &error);
        refused(call, &error)
    })?;
    let request = Request::Verify(Verify { key: key.clone(), proof: presented.proof });
    let partition = call.gateway().partition_of(&key.device);
    let answer: DeviceAnswer = answered(call.hub().ask(partition, request).await?).map_err(|error| {
        let error = RestError::from(error);
        match error.code() {
            // The leader's reason is logged, and the caller doesn't learn it.
            ErrorCode::IotHubUnauthorized => {
                note_refusal(call, key, &error.text);
                refusal_log::log(call.peer().address, call.path(), &error.text);
                count_refusal("proof");
                errors::unauthorized()
            }
            ErrorCode::DeviceDisabled => {
                note_refusal(call, key, &error.text);
                error
            }
            _ => error,
        }
    })?;
    let missing = || RestError::internal("the partition's leader did not verify the credential");
    Ok((answer.verified.ok_or_else(missing)?, presented.basis))
}
