//! Console sessions as the page sees them: what the user may do, and a token for the hub's REST API.
//!
//! `broker/access` verifies console tokens and decides permissions, so the console allows exactly what the REST API allows.

use fleetline_access::console_token::{ConsoleSession, signing_key};
use fleetline_access::oidc::Role;
use fleetline_access::{Action, Principal, Resource, permissions};
use fleetline_hub::http::rest::RestError;
use fleetline_hub::settings::HubSettings;
use fleetline_iothub::jwt::Jwt;
use fleetline_iothub::sas::{SasKey, generate_token};
use serde_json::{Map, Value, json};

use crate::limits::HUB_TOKEN_TTL;

/// The features that the page offers, with the permission that each needs.
const FEATURES: &[(&str, Action, Resource<'static>)] = &[
    ("status", Action::ReadStatus, Resource::Hub),
    ("devices", Action::ViewDevices, Resource::AnyDevice),
    ("twins", Action::ReadTwins, Resource::AnyDevice),
    ("change", Action::WriteTwins, Resource::AnyDevice),
    ("telemetry", Action::ReadEvents, Resource::AnyDevice),
    ("operateAlarms", Action::OperateAlarms, Resource::AnyDevice),
    ("manage", Action::WriteDevices, Resource::AnyDevice),
    ("deleteDevices", Action::DeleteDevices, Resource::AnyDevice),
    ("configurations", Action::ReadConfigurations, Resource::Hub),
    ("deleteConfigurations", Action::DeleteConfigurations, Resource::Hub),
    ("live", Action::ReadEvents, Resource::Hub),
    ("changeGroups", Action::WriteConsumerGroups, Resource::Hub),
    ("enrollments", Action::ReadEnrollments, Resource::Hub),
    ("changeEnrollments", Action::WriteEnrollments, Resource::Hub),
    ("jobs", Action::ReadJobs, Resource::Hub),
    ("cancelJobs", Action::CancelJobs, Resource::Hub),
    ("mqtt", Action::ReadMqtt, Resource::Hub),
    ("changeMqtt", Action::WriteMqtt, Resource::Hub),
    ("publish", Action::PublishMqtt, Resource::Hub),
    ("listen", Action::ListenMqtt, Resource::Hub),
    ("functions", Action::ReadFunctions, Resource::Hub),
    ("rollouts", Action::ReadRollouts, Resource::Hub),
    ("changeRollouts", Action::WriteRollouts, Resource::Hub),
    ("routes", Action::ReadRoutes, Resource::Hub),
    ("changeRoutes", Action::WriteRoutes, Resource::Hub),
    ("testRoutes", Action::TestRoutes, Resource::Hub),
    ("deadLetters", Action::ReadDeadLetters, Resource::Hub),
    ("workflows", Action::ReadWorkflows, Resource::Hub),
    ("operateWorkflows", Action::OperateWorkflows, Resource::Hub),
    ("changeFunctions", Action::WriteFunctions, Resource::Hub),
    ("changeWorkflows", Action::WriteWorkflows, Resource::Hub),
    ("streams", Action::ReadStreams, Resource::Hub),
    ("changeStreams", Action::WriteStreams, Resource::Hub),
    ("settings", Action::ReadSettings, Resource::Hub),
    ("changeSettings", Action::WriteSettings, Resource::Hub),
    ("audit", Action::ReadAuditLog, Resource::Hub),
];

fn role(session: &ConsoleSession) -> Option<Role> {
    match &session.principal {
        Principal::Oidc { roles, .. } => roles.first().copied(),
        _ => None,
    }
}

/// The error for an action that the session lacks.
pub(crate) fn forbidden(session: &ConsoleSession, action: Action) -> RestError {
    let caller = match role(session) {
        Some(role) => format!("{}, who is {},", session.name(), role.name()),
        None => format!("policy {}", session.name()),
    };
    RestError::forbidden(format!("{caller} may not {}", action.description()))
}

/// The `Authorization` header for the hub's REST API, and its expiry time. A policy gets a short-lived SAS token, and an OIDC
/// user reuses the session's token `own`. The SAS token is signed with the same key as `own`, so that it ends with that key.
/// Returns `None` if the policy has lost the key.
pub(crate) fn hub_token(
    session: &ConsoleSession,
    settings: &HubSettings,
    own: &str,
    now_secs: u64,
) -> Option<(String, u64)> {
    let Principal::Policy { name, .. } = &session.principal else {
        return Some((format!("Bearer {own}"), session.expires));
    };
    let policy = settings.policies.get(name)?;
    let key = SasKey::from_base64(signing_key(&Jwt::parse(own).ok()?, policy)?).ok()?;
    let expires = session.expires.min(now_secs + HUB_TOKEN_TTL.as_secs());
    Some((generate_token(&settings.host_name, &key, expires, Some(name)), expires))
}

/// The user, and the features that the page should offer.
pub(crate) fn describe(session: &ConsoleSession) -> Value {
    let policy = match &session.principal {
        Principal::Policy { policy, .. } => Some(policy),
        _ => role(session).map(Role::policy),
    };
    let may: Map<String, Value> = FEATURES
        .iter()
        .map(|(name, action, resource)| {
            ((*name).to_owned(), session.principal.may(*action, *resource).into())
        })
        .collect();
    json!({
        "policy": session.name(),
        "role": role(session).map(Role::name),
        "expires": session.expires,
        "rights": policy.map(|policy| &policy.rights),
        "devices": policy.map(|policy| &policy.devices),
        "permissions": permissions::of_principal(&session.principal),
        "may": may,
    })
}

/// The node's time, and the same `permissions` as in [`describe`]. The page starts again when they change.
pub(crate) fn heartbeat(session: &ConsoleSession, now_ms: u64) -> Value {
    json!({ "now": now_ms, "permissions": permissions::of_principal(&session.principal) })
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use fleetline_access::console_token::{TOKEN_TTL_MAX, sign, sign_in_path, verify};
    use fleetline_access::policy::{Policy, default_policies};

    use super::*;

    const KEY: &str = "AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=";
    const NOW: u64 = 1_795_500_938;
    const HOUR: Duration = Duration::from_secs(3600);

    fn settings() -> HubSettings {
        let policies = default_policies(|| KEY.to_owned());
        HubSettings { policies, host_name: "hub.example".into(), ..HubSettings::default() }
    }

    fn session(name: &str, change: &dyn Fn(&mut Policy)) -> ConsoleSession {
        let mut settings = settings();
        change(settings.policies.get_mut(name).unwrap());
        verify(&sign(name, KEY, HOUR, NOW).unwrap(), &settings, NOW).unwrap()
    }

    /// The CLI's link has a valid token that lasts for at most a day.
    #[test]
    fn address_for_the_command_line() {
        let path = sign_in_path(&sign("service", KEY, 100 * HOUR, NOW).unwrap());
        let token = path.strip_prefix("console/#token=").unwrap();
        let caller = verify(token, &settings(), NOW).unwrap();
        assert_eq!(caller.expires, NOW + TOKEN_TTL_MAX.as_secs());
        assert_eq!(sign("p", "no base64", HOUR, NOW), None);
        assert_eq!(sign("p", "", HOUR, NOW), None);
    }

    /// A policy's token for the REST API lasts for minutes, and never longer than the session.
    #[test]
    fn tokens_for_the_hub() {
        let own = sign("service", KEY, HOUR, NOW).unwrap();
        let token_of = |session: &ConsoleSession| hub_token(session, &settings(), &own, NOW).unwrap();
        let service = session("service", &|_| ());
        let (token, expires) = token_of(&service);
        assert_eq!(expires, NOW + HUB_TOKEN_TTL.as_secs());
        let read = fleetline_iothub::sas::SasToken::parse(&token).unwrap();
        assert_eq!((read.resource.as_str(), read.policy.as_deref()), ("hub.example", Some("service")));
        assert!(settings().policies["service"].signed(&read));
        assert_eq!(token_of(&ConsoleSession { expires: NOW + 9, ..service }).1, NOW + 9);
        let principal =
            Principal::Oidc { name: "anna".into(), roles: vec![Role::Operator], policies: Vec::new() };
        assert_eq!(token_of(&ConsoleSession { principal, expires: NOW + 9 }).0, format!("Bearer {own}"));
    }

    #[test]
    fn an_old_key_gets_no_token_of_the_new_key() {
        let mut rotated = settings();
        rotated.policies.get_mut("service").unwrap().primary_key = KEY.replace("AAEC", "BBEC");
        let own = sign("service", KEY, HOUR, NOW).unwrap();
        let (token, _) = hub_token(&verify(&own, &rotated, NOW).unwrap(), &rotated, &own, NOW).unwrap();
        let token = fleetline_iothub::sas::SasToken::parse(&token).unwrap();
        assert!(token.verify(&SasKey::from_base64(KEY).unwrap()));
    }

    #[test]
    fn readers_see_alarms_and_operators_change_them() {
        let may = |role: Role| {
            let principal = Principal::Oidc { name: "anna".into(), roles: vec![role], policies: Vec::new() };
            let described = describe(&ConsoleSession { principal, expires: NOW });
            ["telemetry", "operateAlarms"].map(|name| described["may"][name] == true)
        };
        assert_eq!(may(Role::Reader), [true, false]);
        assert_eq!(may(Role::Operator), [true, true]);
    }

    /// The features of the default policies, and of restricted policies.
    #[test]
    fn features() {
        let names = ["status", "devices", "twins", "change", "telemetry", "live"];
        let may = |session: ConsoleSession| names.map(|name| describe(&session)["may"][name] == true);
        let unchanged = |name| may(session(name, &|_| ()));
        assert_eq!(unchanged("iothubowner"), [true; 6]);
        assert_eq!(unchanged("service"), [true; 6]);
        assert_eq!(unchanged("registryRead"), [true, true, false, false, false, false]);
        assert_eq!(unchanged("registryReadWrite"), [true, true, false, false, false, false]);
        assert_eq!(unchanged("device"), [false; 6]);
        let some_devices = session("service", &|policy| policy.devices = vec!["plant-*".into()]);
        assert_eq!(may(some_devices), [false, true, true, true, true, false]);
        let reader = session("service", &|policy| policy.actions = vec!["twins/read".into()]);
        assert_eq!(may(reader), [false, true, true, false, false, false]);
    }
}
