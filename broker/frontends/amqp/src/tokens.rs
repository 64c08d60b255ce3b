//! The tokens that a client has put on a connection, and what they authorize.
//!
//! A policy's token is verified here. A device's own token is sent to its partition's leader, which has the keys.
//! Both are checked again for each link, against the current settings and keys. So is an OIDC token, with its
//! signature, because the key that `cbs` has accepted may have been revoked since.
//!
//! A new token for the same resource and policy replaces the old token, and the links that it authorized stay
//! attached. A new OIDC token can have other roles, so its links are authorized again.

use std::collections::{BTreeMap, HashMap};

use fleetline_access::login::{
    Presented, accepts_host, claimed_name, device_login, gateway_login, signed_in_any_form,
};
use fleetline_access::oidc::{self, Claims};
use fleetline_access::settings::{AccessSettings as _, Versions};
use fleetline_access::{LoginError, Principal, authorize};
use fleetline_devices::DeviceKey;
use fleetline_devices::edge_gateways::EDGE_HUB;
use fleetline_hub::confirmed::Confirmed;
use fleetline_hub::settings::HubSettings;
use fleetline_iothub::limits::SAS_EXPIRY_SECS_MAX;
use fleetline_iothub::names::{check_device_id, check_module_id};
use fleetline_iothub::sas::{SasKey, SasToken, generate_token, strip_port};
use fleetline_types::percent;
use parking_lot::Mutex;

use crate::permissions::Permission;

/// The maximum number of tokens that are not for a single device, in addition to one per partition for receivers and
/// senders. A service uses one token, or one per link.
const GENERAL_MAX: usize = 64;

/// A token.
struct Token {
    text: Box<str>,
    /// Until when it is accepted, in seconds since 1970.
    taken_until: u64,
    slot: Slot,
    /// See [`Signer::key_id`].
    key_id: Option<(u64, i32)>,
    /// The parsed token. It isn't kept for a single device, because a device's login needs only the text.
    shown: Option<Box<Shown>>,
}

fleetline_types::debug_without_secrets!(Token { taken_until, slot, shown });

#[derive(Debug)]
enum Shown {
    /// A shared access signature.
    Signed(SasToken),
    /// A token of the hub's issuer, with the second and the settings of its last verification. A signature costs too much
    /// to verify it for each message.
    Issued(Claims, Mutex<Option<(u64, Versions)>>),
}

impl Shown {
    fn read(text: &str) -> Option<Shown> {
        match SasToken::parse(text) {
            Ok(sas) => Some(Shown::Signed(sas)),
            Err(_) => Claims::read(text).map(|claims| Shown::Issued(claims, Mutex::new(None))),
        }
    }

    /// Until when it is taken, in seconds since 1970.
    fn taken_until(&self) -> u64 {
        match self {
            Shown::Signed(sas) => sas.taken_until(),
            Shown::Issued(bearer, _) => bearer.taken_until(),
        }
    }
}

/// A token's scope. A new token with the same scope replaces the old token.
#[derive(Debug, PartialEq, Eq)]
enum Slot {
    /// A device or module. Its ids are case-sensitive.
    Device(DeviceKey, Option<String>),
    /// Anything else: host and path.
    Other(String, String, Option<String>),
    /// An OIDC token, identified by its subject and its resource.
    Issued(String),
}

impl Slot {
    /// The order in which tokens are tried for an identity, from 0 to 2. The token of another identity is last: a device's token
    /// covers the paths of its modules, but it is valid only for a system module without keys.
    fn rank(&self, key: &DeviceKey) -> Option<u8> {
        match self {
            Slot::Device(signer, None) => Some(if signer == key { 0 } else { 2 }),
            Slot::Device(..) | Slot::Other(..) => Some(1),
            // The issuer vouches for no device.
            Slot::Issued(_) => None,
        }
    }

    fn of(shown: &Shown, device: Option<&DeviceKey>) -> Slot {
        let sas = match shown {
            Shown::Signed(sas) => sas,
            Shown::Issued(bearer, _) => return Slot::Issued(bearer.owner()),
        };
        if let Some(key) = device {
            return Slot::Device(key.clone(), sas.policy.clone());
        }
        let (host, path) = split(&sas.resource);
        // Ids of devices have a case, other words of a path have none.
        let has_ids = path.split('/').next().is_some_and(|word| word.eq_ignore_ascii_case("devices"));
        let path = if has_ids { path.to_owned() } else { path.to_lowercase() };
        Slot::Other(host.to_lowercase(), path, sas.policy.clone())
    }
}

/// The result of verifying a token.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Verification {
    /// A policy has signed it.
    Policy,
    /// A device's own key may have signed it. The leaders of these candidates must verify it.
    Device(Vec<DeviceKey>),
}

/// The identity whose own key has signed a token.
#[derive(Clone, Debug)]
pub(crate) struct Signer {
    pub(crate) identity: DeviceKey,
    /// The version of the identity's credentials, and the key's slot in them. Equal values mean the same key.
    pub(crate) key_id: (u64, i32),
}

/// The credential that authorizes a link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Auth {
    /// The certificate of the TLS handshake.
    Certificate,
    /// A token.
    Token(u64),
}

/// All tokens of a connection.
#[derive(Debug, Default)]
pub(crate) struct Tokens {
    /// Boxed, because ascending keys leave the nodes of the map half empty.
    by_id: BTreeMap<u64, Box<Token>>,
    by_device: HashMap<String, Vec<u64>>,
    general: Vec<u64>,
    /// The token that an `$edgeHub` has put last.
    gateway: Option<u64>,
    last: u64,
    max: usize,
    general_max: usize,
    /// The number of tokens that expire in each second, so that a renewal need not look at the other tokens.
    expiries: BTreeMap<u64, u32>,
}

impl Tokens {
    pub(crate) fn new(max: usize) -> Tokens {
        Tokens { max, general_max: GENERAL_MAX, ..Tokens::default() }
    }

    /// For a hub of so many partitions.
    pub(crate) fn of_partitions(self, partitions: u32) -> Tokens {
        Tokens { general_max: GENERAL_MAX + 2 * partitions as usize, ..self }
    }

    /// Stores a verified token. Returns `false` if there are too many.
    pub(crate) fn put(&mut self, text: &str, signer: Option<&Signer>) -> bool {
        let Some(shown) = Shown::read(text) else { return false };
        let device = match &shown {
            Shown::Signed(sas) => {
                signer.map(|signer| signer.identity.clone()).or_else(|| device_of(&sas.resource, as_written))
            }
            Shown::Issued(..) => None,
        };
        let slot = Slot::of(&shown, device.as_ref());
        let candidates = device.as_ref().map_or(self.general.as_slice(), |key| self.of_device(key));
        let has_slot = |id: &u64| self.by_id.get(id).is_some_and(|token| token.slot == slot);
        let replaced = candidates.iter().copied().find(has_slot);
        let taken_until = shown.taken_until();
        let shown = device.is_none().then(|| Box::new(shown));
        let key_id = signer.map(|signer| signer.key_id);
        let token = Box::new(Token { text: text.into(), taken_until, slot, key_id, shown });
        if let Some(id) = replaced {
            self.store(id, token);
            return true;
        }
        if self.by_id.len() >= self.max || (device.is_none() && self.general.len() >= self.general_max) {
            return false;
        }
        self.last += 1;
        self.store(self.last, token);
        match device {
            Some(key) => {
                self.by_device.entry(key.device).or_insert_with(|| Vec::with_capacity(1)).push(self.last)
            }
            None => self.general.push(self.last),
        }
        true
    }

    /// Whether a token of this signer would replace a token that another key may have signed.
    pub(crate) fn changes_key(&self, signer: &Signer) -> bool {
        let mut tokens = self.of_device(&signer.identity).iter().filter_map(|id| self.by_id.get(id));
        tokens
            .any(|token| token.slot.rank(&signer.identity) == Some(0) && token.key_id != Some(signer.key_id))
    }

    /// The OIDC token that `text` would replace. `None` if it is the same token, which clients put once for each link.
    pub(crate) fn oidc_replaced_by(&self, text: &str) -> Option<Auth> {
        let slot = Slot::Issued(Claims::read(text)?.owner());
        let is_replaced =
            |id: &u64| self.by_id.get(id).is_some_and(|token| token.slot == slot && &*token.text != text);
        self.general.iter().copied().find(is_replaced).map(Auth::Token)
    }

    /// Whether this credential is a token that a policy has signed.
    pub(crate) fn is_of_policy(&self, auth: Auth) -> bool {
        let Auth::Token(id) = auth else { return false };
        let slot = self.by_id.get(&id).map(|token| &token.slot);
        matches!(slot, Some(Slot::Device(_, Some(_)) | Slot::Other(_, _, Some(_))))
    }

    fn store(&mut self, id: u64, token: Box<Token>) {
        if matches!(&token.slot, Slot::Device(signer, None) if signer.module == EDGE_HUB) {
            self.gateway = Some(id);
        }
        *self.expiries.entry(token.taken_until).or_default() += 1;
        if let Some(replaced) = self.by_id.insert(id, token)
            && let Some(count) = self.expiries.get_mut(&replaced.taken_until)
        {
            *count -= 1;
            if *count == 0 {
                self.expiries.remove(&replaced.taken_until);
            }
        }
    }

    /// The tokens of a device and of its modules.
    fn of_device(&self, key: &DeviceKey) -> &[u64] {
        self.by_device.get(&key.device).map(Vec::as_slice).unwrap_or_default()
    }

    /// When the next token expires, in seconds since 1970.
    pub(crate) fn next_expiry(&self) -> Option<u64> {
        self.expiries.keys().next().copied()
    }

    /// Removes the expired tokens and returns their numbers in ascending order.
    pub(crate) fn expire(&mut self, now_secs: u64) -> Vec<u64> {
        let over = self.by_id.iter().filter(|(_, token)| now_secs > token.taken_until).map(|(id, _)| *id);
        let over: Vec<u64> = over.collect();
        for id in &over {
            let Some(token) = self.by_id.remove(id) else { continue };
            self.general.retain(|known| known != id);
            if let Slot::Device(key, _) = &token.slot
                && let Some(ids) = self.by_device.get_mut(&key.device)
            {
                ids.retain(|known| known != id);
                if ids.is_empty() {
                    self.by_device.remove(&key.device);
                }
            }
        }
        self.expiries = self.expiries.split_off(&now_secs);
        over
    }

    /// The login of a device by one of the tokens.
    ///
    /// # Errors
    /// [`LoginError`] of the last that might have been meant.
    pub(crate) fn device(
        &self,
        settings: &HubSettings,
        now_secs: u64,
        key: &DeviceKey,
    ) -> Result<(Presented, Auth), LoginError> {
        let mut error = LoginError::Missing;
        for rank in 0..=2 {
            for id in self.of_device(key).iter().chain(&self.general) {
                let Some(token) = self.by_id.get(id).filter(|token| token.slot.rank(key) == Some(rank))
                else {
                    continue;
                };
                match device_login(settings, now_secs, key, Some(&token.text), None, |_| false) {
                    Ok(presented) => return Ok((presented, Auth::Token(*id))),
                    Err(found) => error = found,
                }
            }
        }
        Err(error)
    }

    /// The login of an IoT Edge gateway for another identity. A session that has the credential `in_use` keeps it.
    pub(crate) fn gateway(
        &self,
        settings: &HubSettings,
        now_secs: u64,
        in_use: Option<Auth>,
    ) -> Option<(Presented, Auth)> {
        let auth @ Auth::Token(id) = in_use.or(self.gateway.map(Auth::Token))? else { return None };
        Some((gateway_login(settings, now_secs, &self.by_id.get(&id)?.text).ok()?, auth))
    }

    /// The first token that covers `path` and grants a permission, and its principal.
    ///
    /// # Errors
    /// The [`LoginError`] of the last token that was tried.
    pub(crate) fn service(
        &self,
        settings: &Confirmed,
        now_secs: u64,
        path: &str,
        needed: Permission,
    ) -> Result<(Principal, Auth), LoginError> {
        let mut error = LoginError::Missing;
        for id in &self.general {
            let Some(token) = self.by_id.get(id) else { continue };
            let Some(shown) = token.shown.as_deref() else { continue };
            let principal = match shown {
                Shown::Signed(sas) => settings.verify_for_path(now_secs, sas, path),
                Shown::Issued(claims, verified) => {
                    let current = Some((now_secs, settings.versions()));
                    let is_verified = *verified.lock() == current;
                    let identity = if is_verified {
                        settings.identity_of(now_secs, claims)
                    } else {
                        settings.validate_token(now_secs, &token.text).inspect(|_| *verified.lock() = current)
                    };
                    identity.map(Principal::from)
                }
            };
            match principal.and_then(|principal| authorized(principal, needed)) {
                Ok(principal) => return Ok((principal, Auth::Token(*id))),
                Err(found) => error = found,
            }
        }
        Err(error)
    }

    /// The caller's name for the audit log: the name in the given token, or else in the newest token of a service.
    pub(crate) fn claimed_name(&self, auth: Option<Auth>) -> String {
        let id = match auth {
            Some(Auth::Token(id)) => Some(id),
            _ => self.general.last().copied(),
        };
        claimed_name(id.and_then(|id| self.by_id.get(&id)).map(|token| &*token.text), None)
    }
}

/// Like [`Tokens::service`], for a token that comes with a request.
///
/// # Errors
/// [`LoginError`].
pub(crate) fn covers(
    settings: &Confirmed,
    now_secs: u64,
    text: &str,
    path: &str,
    needed: Permission,
) -> Result<(), LoginError> {
    let principal = if oidc::jwt(text).is_some() {
        settings.validate_token(now_secs, text)?.into()
    } else {
        let sas = SasToken::parse(text).map_err(|error| LoginError::Malformed(error.to_string()))?;
        settings.verify_for_path(now_secs, &sas, path)?
    };
    authorized(principal, needed).map(drop)
}

fn authorized(principal: Principal, needed: Permission) -> Result<Principal, LoginError> {
    authorize(&principal, needed.action, needed.resource).map(|()| principal)
}

/// Verifies a token as far as that is possible without its device's leader.
///
/// # Errors
/// [`LoginError`].
pub(crate) fn verify_token(
    settings: &HubSettings,
    now_secs: u64,
    text: &str,
) -> Result<Verification, LoginError> {
    let sas = SasToken::parse(text).map_err(|error| LoginError::Malformed(error.to_string()))?;
    if now_secs > sas.taken_until() {
        return Err(LoginError::Expired);
    }
    let (host, _) = split(&sas.resource);
    if !accepts_host(settings, &sas, &host.to_ascii_lowercase()) {
        return Err(LoginError::OtherResource);
    }
    match &sas.policy {
        Some(name) => {
            let policy = settings.policies.get(name).ok_or(LoginError::Policy)?;
            if signed_in_any_form(policy, &sas) { Ok(Verification::Policy) } else { Err(LoginError::Policy) }
        }
        None => {
            // The .NET SDK escapes ids once more than the other SDKs.
            let unescaped = |id: &str| percent::decode(id).ok().map(String::from);
            let spellings = [device_of(&sas.resource, as_written), device_of(&sas.resource, unescaped)];
            let mut candidates: Vec<DeviceKey> = spellings.into_iter().flatten().collect();
            candidates.dedup();
            if candidates.is_empty() {
                Err(LoginError::OtherResource)
            } else {
                Ok(Verification::Device(candidates))
            }
        }
    }
}

/// The device or module for which a token was issued, whether or not the token is valid.
pub(crate) fn named_identity(text: &str) -> Option<DeviceKey> {
    device_of(&SasToken::parse(text).ok()?.resource, as_written)
}

/// The token for a login with a user name and password. SDKs send a token as the password. Other programs send a
/// policy's name and key, from which a token for the whole hub is signed.
pub(crate) fn of_password(settings: &HubSettings, user: &str, password: &str) -> Option<String> {
    if SasToken::parse(password).is_ok() {
        return Some(password.to_owned());
    }
    // "{policy}@sas.root.{hub}"
    let policy = user.split('@').next().unwrap_or_default();
    let host = settings.host_names.first().unwrap_or(&settings.host_name);
    let key = SasKey::from_base64(password).or_else(|_| SasKey::new(password.as_bytes())).ok()?;
    Some(generate_token(host, &key, SAS_EXPIRY_SECS_MAX, Some(policy)))
}

/// Whether an Event Hubs client has put this token: only they write a scheme before the host, and no `Bearer` before a
/// token of an issuer.
pub(crate) fn is_event_hubs(text: &str) -> bool {
    match SasToken::parse(text) {
        Ok(sas) => sas.resource.contains("://"),
        Err(_) => oidc::jwt(text) == Some(text),
    }
}

/// Host without port, and path, of a token's resource.
fn split(resource: &str) -> (&str, &str) {
    let rest = resource.split_once("://").map_or(resource, |(_, rest)| rest);
    let (authority, path) = rest.split_once('/').unwrap_or((rest, ""));
    (strip_port(authority), path)
}

fn as_written(id: &str) -> Option<String> {
    Some(id.to_owned())
}

/// The device or module that a token's resource names. `read` turns a segment into an id.
fn device_of(resource: &str, read: fn(&str) -> Option<String>) -> Option<DeviceKey> {
    let (_, path) = split(resource);
    let mut segments = path.trim_end_matches('/').split('/');
    segments.next().filter(|word| word.eq_ignore_ascii_case("devices"))?;
    let device = read(segments.next()?).filter(|id| check_device_id(id).is_ok())?;
    match (segments.next(), segments.next()) {
        (None, _) => Some(DeviceKey::device(&device)),
        (Some(word), Some(module)) if word.eq_ignore_ascii_case("modules") => {
            let module = read(module).filter(|id| check_module_id(id).is_ok())?;
            Some(DeviceKey::module(&device, &module))
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use fleetline_access::policy::default_policies;

    use super::*;
    use crate::permissions::{
        READ_EVENTS, RECEIVE_FEEDBACK, RECEIVE_FILE_NOTIFICATIONS, SEND_EVENTS, SEND_TO_DEVICES,
    };

    const KEY: &str = "AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=";

    #[test]
    fn only_the_key_of_the_emulator_is_valid_under_any_host_name() {
        for (key, is_valid) in [("SAS_KEY_VALUE", true), (KEY, false)] {
            let settings =
                HubSettings { policies: default_policies(|| key.to_owned()), ..HubSettings::default() };
            let token =
                generate_token("sb://other/eh1", &SasKey::new(key.as_bytes()).unwrap(), 10, Some("service"));
            assert_eq!(verify_token(&settings, 0, &token).is_ok(), is_valid);
            assert_eq!(covers(&Confirmed::assume(settings), 0, &token, "eh1", READ_EVENTS).is_ok(), is_valid);
        }
    }

    fn settings() -> HubSettings {
        let policies = default_policies(|| KEY.to_owned());
        HubSettings { policies, host_names: vec!["hub".into()], ..HubSettings::default() }
    }

    fn token(resource: &str, expiry: u64, policy: Option<&str>) -> String {
        generate_token(resource, &SasKey::from_base64(KEY).unwrap(), expiry, policy)
    }

    /// Keys of both worlds; scheme, port and case of the resource; foreign hosts and policies.
    #[test]
    fn tokens_are_verified() {
        let verify = |text: &str| verify_token(&settings(), 900, text);
        let text_key = SasKey::new(KEY.as_bytes()).unwrap();
        let of_events = generate_token("sb://HUB/h/ConsumerGroups/g", &text_key, 1000, Some("service"));
        assert_eq!(verify(&of_events), Ok(Verification::Policy));
        assert_eq!(verify(&token("hub:5671", 1000, Some("service"))), Ok(Verification::Policy));
        assert_eq!(
            verify(&token("hub/devices/d", 1000, None)),
            Ok(Verification::Device(vec![DeviceKey::device("d")]))
        );
        assert_eq!(
            verify(&token("hub/devices/d/modules/m", 1000, None)),
            Ok(Verification::Device(vec![DeviceKey::module("d", "m")]))
        );
        assert_eq!(verify(&token("other", 1000, Some("service"))), Err(LoginError::OtherResource));
        assert_eq!(verify(&token("hub", 1000, None)), Err(LoginError::OtherResource));
        assert_eq!(verify(&token("hub", 599, Some("service"))), Err(LoginError::Expired));
        assert_eq!(verify(&token("hub", 1000, Some("nobody"))), Err(LoginError::Policy));
        let foreign = SasKey::new(b"other").unwrap();
        let forged = generate_token("hub", &foreign, 1000, Some("service"));
        assert_eq!(verify(&forged), Err(LoginError::Policy));
        assert!(matches!(verify("Bearer x.y.z"), Err(LoginError::Malformed(_))));
    }

    /// A token covers what lies below its resource, one device's not another one's.
    #[test]
    fn covering() {
        let settings = Confirmed::assume(settings());
        let mut tokens = Tokens::new(8);
        assert!(tokens.put(&token("hub/devices/a", 1000, None), None));
        assert!(tokens.put(&token("sb://hub/h/ConsumerGroups", 1000, Some("service")), None));
        let device = |tokens: &Tokens, id: &str| {
            tokens.device(&settings, 900, &DeviceKey::device(id)).map(|(_, auth)| auth)
        };
        assert_eq!(device(&tokens, "a"), Ok(Auth::Token(1)));
        assert!(device(&tokens, "ab").is_err());
        let service = |tokens: &Tokens, path: &str| {
            tokens.service(&settings, 900, path, READ_EVENTS).map(|found| found.0)
        };
        let policy = Principal::of_policy("service", &settings.policies["service"]);
        assert_eq!(service(&tokens, "h/consumergroups/g/partitions/1"), Ok(policy));
        assert_eq!(service(&tokens, "h/consumergroupsX"), Err(LoginError::OtherResource));
        // A policy of devices is for all of them, and not for services.
        assert!(tokens.put(&token("hub", 1000, Some("device")), None));
        assert_eq!(device(&tokens, "b"), Ok(Auth::Token(3)));
        assert_eq!(service(&tokens, "messages/devicebound"), Err(LoginError::Forbidden));
    }

    /// A policy of some devices sends commands, and gets nothing that is of all devices.
    #[test]
    fn policies_of_some_devices() {
        let mut settings = settings();
        settings.policies.get_mut("service").unwrap().devices = vec!["a*".into()];
        let settings = Confirmed::assume(settings);
        let mut tokens = Tokens::new(8);
        assert!(tokens.put(&token("hub", 1000, Some("service")), None));
        let service = |path: &str, action: Permission| tokens.service(&settings, 900, path, action).map(drop);
        assert_eq!(service("messages/devicebound", SEND_TO_DEVICES), Ok(()));
        for action in [RECEIVE_FEEDBACK, RECEIVE_FILE_NOTIFICATIONS, READ_EVENTS, SEND_EVENTS] {
            assert_eq!(service("anything", action), Err(LoginError::Forbidden), "{action:?}");
        }
    }

    /// Ids that differ in case are different devices; hosts and other words have no case.
    #[test]
    fn case() {
        let settings = settings();
        let mut tokens = Tokens::new(8);
        for resource in
            ["hub/devices/d", "HUB/Devices/D", "hub/devices/d/modules/m", "hub/devices/d/modules/M"]
        {
            assert!(tokens.put(&token(resource, 1000, None), None));
        }
        let device = |key: &DeviceKey| tokens.device(&settings, 900, key).map(|(_, auth)| auth);
        assert_eq!(device(&DeviceKey::device("d")), Ok(Auth::Token(1)));
        assert_eq!(device(&DeviceKey::device("D")), Ok(Auth::Token(2)));
        assert_eq!(device(&DeviceKey::module("d", "m")), Ok(Auth::Token(3)));
        assert_eq!(device(&DeviceKey::module("d", "M")), Ok(Auth::Token(4)));
        assert_eq!(device(&DeviceKey::module("d", "$edgeHub")), Ok(Auth::Token(1)));
        for (resource, count) in
            [("hub/H/x", 5), ("sb://Hub:5671/h/X", 5), ("hub/devices/d/x", 6), ("hub/devices/D/x", 7)]
        {
            assert!(tokens.put(&token(resource, 1000, Some("service")), None));
            assert_eq!(tokens.by_id.len(), count, "{resource}");
        }
    }

    #[test]
    fn a_renewal_keeps_the_expiry_of_another_token_in_the_same_second() {
        let mut tokens = Tokens::new(2);
        for (id, expiry, next) in [("a", 1000, 1300), ("b", 1000, 1300), ("a", 3000, 1300), ("b", 2000, 2300)]
        {
            assert!(tokens.put(&token(&format!("hub/devices/{id}"), expiry, None), None));
            assert_eq!(tokens.next_expiry(), Some(next));
        }
        assert_eq!(tokens.expire(3300), [2]);
        assert_eq!(tokens.next_expiry(), Some(3300));
    }

    /// Renewing doesn't add a token, expired tokens are forgotten, and their number is limited.
    #[test]
    fn renewing() {
        let settings = settings();
        let mut tokens = Tokens::new(2);
        assert!(tokens.put(&token("hub/devices/a", 1000, None), None));
        assert!(tokens.put(&token("hub/devices/b", 2000, None), None));
        assert!(!tokens.put(&token("hub/devices/c", 2000, None), None));
        assert_eq!(tokens.next_expiry(), Some(1300));
        assert!(tokens.put(&token("HUB/devices/a", 3000, None), None));
        assert_eq!(tokens.next_expiry(), Some(2300), "clocks may be apart");
        assert_eq!(tokens.expire(2300), [0u64; 0]);
        assert_eq!(tokens.expire(2301), [2]);
        assert!(tokens.device(&settings, 2301, &DeviceKey::device("b")).is_err());
        assert_eq!(
            tokens.device(&settings, 2301, &DeviceKey::device("a")).map(|found| found.1),
            Ok(Auth::Token(1))
        );
        assert!(tokens.put(&token("hub/devices/c", 4000, None), None));
    }
}
