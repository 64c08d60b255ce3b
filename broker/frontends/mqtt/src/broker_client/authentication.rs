//! Decides who an MQTT client is, and so what it may do: a stored client, a client of the authentication service, an anonymous
//! client, or a local client of a node that runs with `mqtt_open` or `mqtt_open_networks`.
//!
//! Invariant: wrong credentials never fall back to anonymous access.

use std::net::IpAddr;

use fleetline_access::peer::MoveRule;
use fleetline_devices::CertificateProof;
use fleetline_hub::http::mount::PeerInfo;
use fleetline_iothub::mqtt_login;
use fleetline_mqtt::Connect;
use fleetline_settings::definitions::mqtt_anonymous::MQTT_ANONYMOUS;
use fleetline_settings::definitions::mqtt_auth_service::MQTT_AUTH_SERVICE;
use fleetline_topics_service::clients::{Credentials, LoginError, Proof, Rights};
use fleetline_topics_service::{Topics, TopicsError};

use super::connect_refusals::{BAD_LOGIN, BAD_METHOD, BUSY, Refused, SERVICE_FAILED, unavailable};
use super::connection::Connection;
use super::token_auth;
use crate::context::MqttContext;

/// Whether a user name belongs to the MQTT broker and not to an IoT Hub device. A name with `/` does only if such a client
/// exists, so that a device with a mistake in its login gets a device's answer.
pub(crate) async fn is_client_name(context: &MqttContext, client_id: &str, name: &str) -> bool {
    if !name.contains('/') {
        return true;
    }
    let is_device = mqtt_login::parse(client_id, name)
        .is_ok_and(|login| context.gateway.hub.settings().is_host(login.host));
    let open = context.topics.get().and_then(|topics| topics.opened());
    match open.filter(|_| !is_device && name.len() <= fleetline_acl::NAME_BYTES_MAX) {
        // If the client can't be read, its login says that the server is unavailable.
        Some(open) => !matches!(open.clients.find(name).await, Ok(None)),
        None => false,
    }
}

/// Whether clients can connect without having been created, so that the first one needs topic partitions.
pub(crate) fn accepts_strangers(context: &MqttContext, topics: &Topics) -> bool {
    topics.options().open
        || has_auth_service(context)
        || !context.gateway.hub.settings().get(&MQTT_ANONYMOUS).is_empty()
}

fn has_auth_service(context: &MqttContext) -> bool {
    context.gateway.hub.settings().get(&MQTT_AUTH_SERVICE).is_enabled()
}

/// Waits for the lease on the settings if they can decide this login's permissions. That holds for every stored client, because a
/// node without a lease may have missed the first group and its deny rules. Returns whether the settings are confirmed.
pub(super) async fn confirm_settings(
    context: &MqttContext,
    peer: &PeerInfo,
    connect: &Connect<'_>,
) -> Result<bool, Refused> {
    let hub = &*context.gateway.hub;
    if hub.held_settings().is_some() {
        return Ok(true);
    }
    let uses_settings = has_credentials(connect)
        || peer.certificate.is_some()
        || connect.properties.authentication_method.is_some()
        || !hub.settings().get(&MQTT_ANONYMOUS).is_empty();
    if uses_settings {
        hub.leased_settings()
            .await
            .map_err(|error| unavailable("the settings can't be confirmed", &error))?;
    }
    Ok(uses_settings)
}

fn has_credentials(connect: &Connect<'_>) -> bool {
    connect.username.is_some_and(|name| !name.is_empty())
        || connect.password.is_some_and(|password| !password.is_empty())
}

fn is_local(context: &MqttContext, address: IpAddr) -> bool {
    address.is_loopback() || context.open_networks.get().is_some_and(|networks| networks.contains(address))
}

/// Keeps a client whose permissions come from its address at addresses that have the same permissions.
pub(crate) fn restrict_moves(connection: &Connection, moves: &MoveRule) {
    let client = &connection.client;
    let context = client.context.clone();
    if let Some(admitted) = client.admitted.clone() {
        moves.restrict(move |address| admitted.is_valid_at(&context.gateway.hub.settings(), address));
    } else {
        moves.restrict(move |address| is_local(&context, address.to_canonical()));
    }
}

/// The permissions of this login. `client_id` is the ID that the server assigned, if the client sent none.
pub(super) async fn rights(
    context: &MqttContext,
    topics: &Topics,
    peer: &PeerInfo,
    connect: &Connect<'_>,
    client_id: &str,
) -> Result<Rights, Refused> {
    let address = peer.address.ip().to_canonical();
    let as_stranger = if topics.options().open && is_local(context, address) {
        Some(Rights::all())
    } else if has_credentials(connect) {
        None
    } else {
        Rights::anonymous(&context.gateway.hub.settings(), address, client_id)
    };
    let open = match topics.opened() {
        Some(open) => open,
        None if as_stranger.is_some() || has_auth_service(context) => topics
            .ensure()
            .await
            .map_err(|error| unavailable("the topic partitions can't be created", &error))?,
        None => return Err(BAD_LOGIN.into()),
    };
    let certificate = peer.certificate.as_ref().map(|shown| {
        let chained = (peer.chained)(shown);
        CertificateProof { chained, ..shown.proof.clone() }
    });
    // With an authentication method there is no password [MQTT5-4.12].
    let (by_method, data) = match connect.properties.authentication_method {
        None => (false, connect.password),
        Some(token_auth::METHOD) => (true, connect.properties.authentication_data),
        Some(_) => return Err(BAD_METHOD.into()),
    };
    let vouched = token_auth::validate(context, data.unwrap_or_default()).await?;
    if by_method && vouched.is_none() {
        return Err(BAD_LOGIN.into());
    }
    // A certificate or a token can supply the name.
    let shown_name = certificate.as_ref().map(|shown| shown.common_name.as_str());
    let vouched_name = vouched.as_ref().map(|vouched| vouched.name.as_str());
    let name = connect.username.or(vouched_name).or(shown_name).unwrap_or_default();
    if name.is_empty() {
        return as_stranger.filter(|_| !by_method).ok_or_else(|| BAD_LOGIN.into());
    }
    let unreadable = |error: TopicsError| unavailable("the login can't be read", &error);
    if let Some(rights) = as_stranger.filter(|_| !by_method)
        && open.clients.find(name).await.map_err(unreadable)?.is_none()
    {
        return Ok(rights);
    }
    let password = connect.password.filter(|_| !by_method).unwrap_or_default();
    // The service never gets a valid token of the hub's identity provider.
    if vouched.is_none()
        && has_auth_service(context)
        && connect.username.is_some_and(|name| name.len() <= fleetline_acl::NAME_BYTES_MAX)
        && let Ok(password) = std::str::from_utf8(password)
    {
        let trusted = certificate.as_ref().filter(|shown| shown.chained);
        let credentials = Credentials {
            name: name.to_owned(),
            password: password.to_owned(),
            client_id: client_id.to_owned(),
            address,
            common_name: trusted.map(|shown| shown.common_name.clone()).unwrap_or_default(),
        };
        if let Some(rights) =
            Box::pin(open.clients.login_by_service(credentials)).await.map_err(service_refusal)?
        {
            return Ok(rights);
        }
    }
    let proof = Proof { password, certificate: certificate.as_ref(), vouched: vouched.as_ref() };
    open.clients.login(name, client_id, proof).await.map_err(unreadable)?.ok_or_else(|| BAD_LOGIN.into())
}

fn service_refusal(error: LoginError) -> Refused {
    let refusal = match &error {
        LoginError::Denied(_) => BAD_LOGIN,
        LoginError::Busy => BUSY,
        LoginError::Failed(_) => SERVICE_FAILED,
        _ => return unavailable("the login can't be read", &error),
    };
    Refused { refusal, cause: Some(error.to_string()) }
}
