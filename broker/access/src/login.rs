//! Authentication of devices and services by SAS tokens, OIDC tokens and certificates.
//!
//! A policy's token is verified here, because every node has the policies. A token of a device's own key, and a device
//! certificate, are verified by the leader of the device's partition, which has the keys (`fleetline_devices::check_proof`).

use fleetline_devices::edge_gateways::EDGE_HUB;
use fleetline_devices::{CertificateProof, DeviceKey, GatewayProof, Proof, Shown};
use fleetline_iothub::names::Identity;
use fleetline_iothub::sas::{ResourcePath, SasKey, SasToken};
use fleetline_types::percent;
use ring::hmac;

use crate::action::Action;
pub use crate::error::LoginError;
pub use crate::peer::ShownCertificate;
use crate::policy::Policy;
use crate::principal::{Principal, Resource, authorize};
use crate::revocation::Credential;
use crate::settings::AccessSettings;
use crate::{console_token, oidc};

/// A device login that has passed the checks of this node.
#[derive(Clone, Debug, PartialEq)]
pub struct Presented {
    /// The proof that the device's leader verifies.
    pub proof: Proof,
    /// When the credential expires, in seconds since 1970.
    pub expires: Option<u64>,
    /// The kind of credential.
    pub basis: Credential,
}

/// Checks the login of a device or module over MQTT, AMQP or HTTP. `chained` says whether a certificate chains up to one
/// of the hub's CAs.
///
/// # Errors
/// [`LoginError`].
pub fn device_login(
    settings: &dyn AccessSettings,
    now_secs: u64,
    key: &DeviceKey,
    token: Option<&str>,
    certificate: Option<&ShownCertificate>,
    chained: impl Fn(&ShownCertificate) -> bool,
) -> Result<Presented, LoginError> {
    let Some(text) = token.filter(|token| !token.is_empty()) else {
        let shown = certificate.ok_or(LoginError::Missing)?;
        let proof = CertificateProof { chained: chained(shown), ..shown.proof.clone() };
        let basis = if proof.chained { Credential::Authority } else { Credential::Own };
        let proof = Proof { shown: Some(Shown::Certificate(proof)) };
        return Ok(Presented { proof, expires: None, basis });
    };
    let identity = if key.is_module() {
        Identity::of_module(&key.device, &key.module)
    } else {
        Identity::of_device(&key.device)
    };
    let token = checked(settings, now_secs, text, |token, hosts| match token.policy {
        // The leader finds out whether the identity's own key has signed it.
        None => token.is_of(hosts, identity),
        Some(_) => token.covers(hosts, &ResourcePath::Identity(identity)),
    })?;
    let expires = Some(token.taken_until());
    let (shown, basis) = match &token.policy {
        None => (Shown::Token(text.to_owned()), Credential::Own),
        Some(name) => {
            let policy = signer(settings, name, &token)?;
            authorize(
                &Principal::of_policy(name, policy),
                Action::ConnectDevice,
                Resource::Device(&key.device),
            )?;
            let key = policy.signing_key(&token).unwrap_or_default();
            (Shown::Policy(true), Credential::policy(name, key))
        }
    };
    Ok(Presented { proof: Proof { shown: Some(shown) }, expires, basis })
}

/// Checks the token with which an IoT Edge gateway logs in for another identity over MQTT or AMQP. It is the gateway's own token
/// for its `$edgeHub`. The session verifies the signature and the scope.
///
/// # Errors
/// [`LoginError`], which is `OtherResource` for any other token.
pub fn gateway_login(
    settings: &dyn AccessSettings,
    now_secs: u64,
    text: &str,
) -> Result<Presented, LoginError> {
    let token = checked(settings, now_secs, text, |token, _| token.policy.is_none())?;
    let is_its_own =
        |device: &String| token.is_of(&|host| settings.is_host(host), Identity::of_module(device, EDGE_HUB));
    let device = gateway_of(&token.resource).filter(is_its_own).ok_or(LoginError::OtherResource)?;
    let gateway = GatewayProof { device, token: text.to_owned(), scope: String::new() };
    let proof = Proof { shown: Some(Shown::Gateway(gateway)) };
    Ok(Presented { proof, expires: Some(token.taken_until()), basis: Credential::Own })
}

/// The device whose `$edgeHub` a resource names. IoT Edge escapes both IDs once more than most SDKs do.
fn gateway_of(resource: &str) -> Option<String> {
    let mut segments = resource.trim_end_matches('/').rsplit('/');
    let (module, device) = (segments.next()?, segments.nth(1)?);
    if module == EDGE_HUB {
        return Some(device.to_owned());
    }
    let unescaped = |id: &str| percent::decode(id).ok().map(String::from);
    unescaped(device).filter(|_| unescaped(module).as_deref() == Some(EDGE_HUB))
}

/// Authenticates a service or a user by a SAS token or an OIDC token. It fetches the OIDC provider's keys if the token
/// needs them. A SAS token must be issued for the whole hub or for `resource`.
///
/// # Errors
/// [`LoginError`].
pub async fn authenticate_service(
    settings: &dyn AccessSettings,
    now_ms: u64,
    token: Option<&str>,
    resource: Resource<'_>,
) -> Result<Principal, LoginError> {
    oidc::fetch_keys(settings, now_ms, token).await?;
    verify_service(settings, now_ms / 1000, token, resource)
}

/// Like [`authenticate_service`], but it uses only the provider's keys that this node already has.
///
/// # Errors
/// [`LoginError`].
pub fn verify_service(
    settings: &dyn AccessSettings,
    now_secs: u64,
    token: Option<&str>,
    resource: Resource<'_>,
) -> Result<Principal, LoginError> {
    let text = token.filter(|token| !token.is_empty()).ok_or(LoginError::Missing)?;
    if oidc::jwt(text).is_some() {
        return oidc::validate(settings, now_secs, text).map(Principal::from);
    }
    let device = if let Resource::Device(id) = resource { Some(id) } else { None };
    service_policy(settings, now_secs, text, device).map(|(name, policy)| Principal::of_policy(&name, policy))
}

/// Authenticates a policy's token for the address `path`, as Event Hubs clients sign it.
///
/// # Errors
/// [`LoginError`].
pub fn verify_for_path(
    settings: &dyn AccessSettings,
    now_secs: u64,
    token: &SasToken,
    path: &str,
) -> Result<Principal, LoginError> {
    if now_secs > token.taken_until() {
        return Err(LoginError::Expired);
    }
    if !token.covers(&|host| accepts_host(settings, token, host), &ResourcePath::Path(path)) {
        return Err(LoginError::OtherResource);
    }
    let name = token.policy.as_deref().ok_or(LoginError::Policy)?;
    let policy = settings.policies().get(name).filter(|policy| signed_in_any_form(policy, token));
    Ok(Principal::of_policy(name, policy.ok_or(LoginError::Policy)?))
}

/// The well-known key of Microsoft's Event Hubs emulator.
pub const EMULATOR_KEY: &str = "SAS_KEY_VALUE";

/// Whether an Event Hubs token may name this host. Like the emulator, a policy with its key accepts every host name.
/// That key is public, so the name protects nothing.
pub fn accepts_host(settings: &dyn AccessSettings, token: &SasToken, host: &str) -> bool {
    let policy = || settings.policies().get(token.policy.as_deref()?);
    settings.is_host(host) || policy().is_some_and(|policy| policy.primary_key == EMULATOR_KEY)
}

/// Whether one of a policy's keys has signed the token. Event Hubs SDKs sign with the bytes of the key's text instead
/// of the decoded key, so both forms are tried.
pub fn signed_in_any_form(policy: &Policy, token: &SasToken) -> bool {
    policy.signed(token)
        || [&policy.primary_key, &policy.secondary_key]
            .into_iter()
            .any(|key| SasKey::new(key.as_bytes()).is_ok_and(|key| token.verify(&key)))
}

/// Authenticates a caller that presents a policy's key itself. Without `name`, the first policy with that key counts.
///
/// # Errors
/// [`LoginError::Policy`].
pub fn verify_key(
    settings: &dyn AccessSettings,
    name: Option<&str>,
    key: &str,
) -> Result<Principal, LoginError> {
    // Comparing signatures takes the same time wherever two keys differ.
    let comparison = hmac::Key::new(hmac::HMAC_SHA256, &[]);
    let shown = hmac::sign(&comparison, key.as_bytes());
    let is_same = |known: &str| hmac::verify(&comparison, known.as_bytes(), shown.as_ref()).is_ok();
    policy_with_key(settings, |policy, known| name.is_none_or(|name| name == policy) && is_same(known))
}

/// The first policy for which `matches` accepts the policy's name and one of its keys.
///
/// # Errors
/// [`LoginError::Policy`].
pub fn policy_with_key(
    settings: &dyn AccessSettings,
    matches: impl Fn(&str, &str) -> bool,
) -> Result<Principal, LoginError> {
    for (name, policy) in settings.policies() {
        let keys = [&policy.primary_key, &policy.secondary_key];
        if keys.into_iter().any(|key| !key.is_empty() && matches(name, key)) {
            return Ok(Principal::of_policy(name, policy));
        }
    }
    Err(LoginError::Policy)
}

/// The identity that a caller claims, for the audit log. Nothing is verified.
pub fn claimed_name(token: Option<&str>, certificate: Option<&ShownCertificate>) -> String {
    let token = token.unwrap_or_default();
    if let Ok(token) = SasToken::parse(token) {
        return match &token.policy {
            Some(policy) => format!("policy {policy}"),
            None => format!("device {}", token.resource),
        };
    }
    oidc::claimed_caller(token)
        .or_else(|| console_token::claimed_policy(token).map(|name| format!("policy {name}, by the console")))
        .or_else(|| certificate.map(|shown| format!("certificate {}", shown.proof.common_name)))
        .unwrap_or_else(|| "nobody".to_owned())
}

/// The policy that has signed a service's SAS token, with its name.
fn service_policy<'a>(
    settings: &'a dyn AccessSettings,
    now_secs: u64,
    text: &str,
    device: Option<&str>,
) -> Result<(String, &'a Policy), LoginError> {
    let path = device.map_or(ResourcePath::Hub, ResourcePath::device);
    let token = checked(settings, now_secs, text, |token, hosts| {
        token.covers(hosts, &ResourcePath::Hub) || token.covers(hosts, &path)
    })?;
    let name = token.policy.clone().ok_or(LoginError::Policy)?;
    let policy = signer(settings, &name, &token)?;
    Ok((name, policy))
}

/// `is_for` says whether the token's resource is the right one, among hosts that are the hub's.
fn checked(
    settings: &dyn AccessSettings,
    now_secs: u64,
    text: &str,
    is_for: impl Fn(&SasToken, &dyn Fn(&str) -> bool) -> bool,
) -> Result<SasToken, LoginError> {
    let token = SasToken::parse(text).map_err(|error| LoginError::Malformed(error.to_string()))?;
    if now_secs > token.taken_until() {
        return Err(LoginError::Expired);
    }
    if is_for(&token, &|host| settings.is_host(host)) { Ok(token) } else { Err(LoginError::OtherResource) }
}

fn signer<'a>(
    settings: &'a dyn AccessSettings,
    name: &str,
    token: &SasToken,
) -> Result<&'a Policy, LoginError> {
    let policy = settings.policies().get(name).ok_or(LoginError::Policy)?;
    policy.signed(token).then_some(policy).ok_or(LoginError::Policy)
}

#[cfg(test)]
mod tests {
    use fleetline_iothub::sas::generate_token;

    use super::*;
    use crate::policy::default_policies;
    use crate::settings::TestSettings;

    const KEY: &str = "AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=";

    fn settings() -> TestSettings {
        let policies = default_policies(|| KEY.to_owned());
        TestSettings { policies, host_names: vec!["hub".into()], ..TestSettings::default() }
    }

    fn token(resource: &str, policy: Option<&str>) -> String {
        generate_token(resource, &SasKey::from_base64(KEY).unwrap(), 1000, policy)
    }

    fn device(token: &str) -> Result<Presented, LoginError> {
        device_login(&settings(), 900, &DeviceKey::device("d"), Some(token), None, |_| false)
    }

    /// A device's own token goes to the leader; a policy's is verified here, with its right.
    #[test]
    fn devices() {
        let own = device(&token("hub/devices/d", None)).unwrap();
        assert!(matches!(own.proof.shown, Some(Shown::Token(_))) && own.expires == Some(1300));
        let policy = device(&token("hub/devices", Some("device"))).unwrap();
        assert_eq!(policy.proof.shown, Some(Shown::Policy(true)));
        assert_eq!(device(&token("hub/devices", Some("service"))), Err(LoginError::Forbidden));
        assert_eq!(device(&token("hub/devices", Some("nobody"))), Err(LoginError::Policy));
        assert_eq!(device(&token("hub/devices/dd", None)), Err(LoginError::OtherResource));
        // Its own key names it already; a policy's must say whom the token is for.
        for form in ["hub/d", "hub/devices/d/api-version=2016-11-14"] {
            assert!(device(&token(form, None)).is_ok(), "{form}");
            assert_eq!(device(&token(form, Some("device"))), Err(LoginError::OtherResource), "{form}");
        }
        assert_eq!(device(&token("other/devices/d", None)), Err(LoginError::OtherResource));
        let late =
            device_login(&settings(), 1301, &DeviceKey::device("d"), Some(&token("hub", None)), None, |_| {
                true
            });
        assert_eq!(late, Err(LoginError::Expired));
        assert_eq!(device(""), Err(LoginError::Missing));
    }

    #[test]
    fn only_a_token_of_an_edge_hub_names_a_gateway() {
        let gateway = |resource: &str, policy| {
            gateway_login(&settings(), 900, &token(resource, policy)).map(|login| match login.proof.shown {
                Some(Shown::Gateway(proof)) => proof.device,
                other => panic!("{other:?}"),
            })
        };
        assert_eq!(gateway("hub/devices/a%3Ab/modules/%24edgeHub", None), Ok("a:b".to_owned()));
        assert_eq!(gateway("hub/devices/a%3Ab/modules/$edgeHub", None), Ok("a%3Ab".to_owned()));
        for (resource, policy) in [
            ("hub/devices/g", None),
            ("hub/devices/g/modules/$edgeAgent", None),
            ("hub/twins/g/modules/$edgeHub", None),
            ("other/devices/g/modules/$edgeHub", None),
            ("hub/devices/g/modules/$edgeHub", Some("device")),
        ] {
            assert_eq!(gateway(resource, policy), Err(LoginError::OtherResource), "{resource}");
        }
    }

    #[test]
    fn a_key_identifies_its_policy() {
        let mut settings = settings();
        settings.policies.get_mut("service").unwrap().secondary_key = "b3RoZXI=".to_owned();
        settings.policies.get_mut("device").unwrap().primary_key.clear();
        let service = Principal::of_policy("service", &settings.policies["service"]);
        assert_eq!(verify_key(&settings, None, "b3RoZXI="), Ok(service.clone()));
        assert_eq!(verify_key(&settings, Some("service"), KEY), Ok(service));
        for (name, key) in [(Some("device"), "b3RoZXI="), (None, "b3RoZXI"), (None, "")] {
            assert_eq!(verify_key(&settings, name, key), Err(LoginError::Policy), "{name:?} {key}");
        }
    }

    /// Services need a policy, its right, and a token for the hub.
    #[test]
    fn services() {
        let login = |token: &str, action| {
            authorize(&verify_service(&settings(), 900, Some(token), Resource::Hub)?, action, Resource::Hub)
        };
        assert_eq!(login(&token("hub", Some("service")), Action::ReadTwins), Ok(()));
        assert_eq!(login(&token("hub", Some("service")), Action::ReadDevices), Err(LoginError::Forbidden));
        assert_eq!(login(&token("hub", None), Action::ReadDevices), Err(LoginError::Policy));
        assert_eq!(
            login(&token("hub/devices/d", Some("service")), Action::ReadTwins),
            Err(LoginError::OtherResource)
        );
    }
}
