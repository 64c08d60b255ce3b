//! Creates, changes and deletes MQTT clients for the routes in `http`, and makes all nodes enforce the change.
//!
//! Invariant: a request that doesn't mention a client's deny rules or `disabled` leaves them as they are.

use std::time::Duration;

use fleetline_acl::filter;
use fleetline_acl::hash::PasswordHash;
use fleetline_hub::http::rest::from_json;
use fleetline_hub::stream::HubError;
use fleetline_iothub::model::{IfMatch, format_etag};
use fleetline_runtime::Codec;
use fleetline_runtime::rpc::Method;
use fleetline_settings::placeholders::has_placeholder;
use serde::Deserialize;
use serde_json::{Map, Value};
use tokio::time::sleep;

use super::registry::{Changed, Clients};
use super::revocation::LEASE;
use super::rows::{CLIENTS, Client};
use crate::error::TopicsError;
use crate::rpc::CallNumber;

/// Tells a node the name of a changed client. The node answers after it has reviewed the client's connections.
pub(crate) const CLIENT_CHANGED: Method<String, ()> =
    CallNumber::ClientChanged.method(Codec::TEXT, Codec::EMPTY);
/// How long a node may take to confirm that it has reviewed a client's connections.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(3);
/// Allows for clocks that run at different rates.
const LEASE_MARGIN: Duration = Duration::from_millis(500);

/// The body of a PUT or PATCH. A field that is absent stays as it is.
#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(crate) struct Change {
    password: Option<String>,
    /// Instead of a password: a hash from another broker.
    password_hash: Option<String>,
    thumbprints: Option<Vec<String>>,
    by_authority: Option<bool>,
    by_token: Option<bool>,
    publish: Option<Vec<String>>,
    subscribe: Option<Vec<String>>,
    deny_publish: Option<Vec<String>>,
    deny_subscribe: Option<Vec<String>>,
    disabled: Option<bool>,
    attributes: Option<Map<String, Value>>,
    /// Whether a client that doesn't exist is created.
    #[serde(skip)]
    creates: bool,
    #[serde(skip)]
    removes_password: bool,
}

/// The state that a client must have for a request to change it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Precondition {
    /// The header `If-Match`.
    pub(crate) if_match: Option<IfMatch>,
    /// The header `If-None-Match: *`.
    pub(crate) must_be_absent: bool,
}

impl Precondition {
    /// `tagged` is the client that has the ETag of `If-Match`, if there is one.
    fn check(&self, stored: Option<&Client>, tagged: Option<&Client>) -> Result<(), TopicsError> {
        let reason = match (&self.if_match, stored) {
            (_, Some(_)) if self.must_be_absent => "an MQTT client of this name exists already",
            (Some(_), None) => "the MQTT client doesn't exist",
            (Some(IfMatch::Tag(_)), Some(_)) if stored != tagged => {
                "the MQTT client has changed since it was read"
            }
            _ => return Ok(()),
        };
        Err(TopicsError::PreconditionFailed(reason))
    }
}

/// A thumbprint as it is compared. People also write it in lower case, and with colons.
fn thumbprint(text: &str) -> Result<String, String> {
    let hex: String = text.chars().filter(|char| *char != ':' && !char.is_whitespace()).collect();
    if hex.len() != 64 || !hex.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        return Err(format!("{text} is not the SHA-256 thumbprint of a certificate"));
    }
    Ok(hex.to_ascii_uppercase())
}

fn set<T: Clone>(field: &mut T, value: Option<&T>) {
    if let Some(value) = value {
        field.clone_from(value);
    }
}

impl Change {
    /// Reads the body of a PATCH.
    pub(crate) fn patch(body: &[u8]) -> Result<Change, String> {
        let change: Change = from_json(body).map_err(|error| error.to_string())?;
        let lists = [&change.publish, &change.subscribe, &change.deny_publish, &change.deny_subscribe];
        if let Some(text) = lists.into_iter().flatten().flatten().find(|text| has_placeholder(text)) {
            return Err(format!(
                "{text:?} has a placeholder that isn't expanded: the variables are %u, %c and %{{NAME}}"
            ));
        }
        Ok(change)
    }

    /// Like [`Change::patch`], but creates a client that doesn't exist.
    pub(crate) fn upsert(body: &[u8]) -> Result<Change, String> {
        Ok(Change { creates: true, ..Change::patch(body)? })
    }

    /// Reads the body of a PUT, which resets every absent field except for the password, the deny rules and `disabled`.
    pub(crate) fn put(body: &[u8]) -> Result<Change, String> {
        let given = Change::patch(body)?;
        Ok(Change {
            publish: Some(given.publish.ok_or("missing field `publish`")?),
            subscribe: Some(given.subscribe.ok_or("missing field `subscribe`")?),
            thumbprints: Some(given.thumbprints.unwrap_or_default()),
            by_authority: Some(given.by_authority.unwrap_or_default()),
            by_token: Some(given.by_token.unwrap_or_default()),
            attributes: Some(given.attributes.unwrap_or_default()),
            creates: true,
            ..given
        })
    }

    /// Also removes the stored password.
    pub(crate) fn without_password(self) -> Change {
        Change { removes_password: true, ..self }
    }

    /// The hash to store, if the password changes.
    pub(crate) fn new_hash(&self, hash: impl FnOnce(&[u8]) -> String) -> Result<Option<String>, String> {
        match (&self.password, &self.password_hash) {
            (Some(_), Some(_)) => Err("give either password or passwordHash".to_owned()),
            // An unset shell variable would otherwise create a client that needs no password.
            (Some(password), None) if password.is_empty() => Err("the password is empty".to_owned()),
            (Some(password), None) => Ok(Some(hash(password.as_bytes()))),
            (None, Some(given)) => {
                PasswordHash::parse(given).map_err(|cause| format!("passwordHash: {cause}"))?;
                Ok(Some(given.clone()))
            }
            (None, None) => Ok(self.removes_password.then(String::new)),
        }
    }

    /// The client after this change; `None` if there is none.
    pub(crate) fn apply(
        &self,
        before: Option<&Client>,
        hash: Option<&String>,
    ) -> Result<Option<Client>, String> {
        if before.is_none() && !self.creates {
            return Ok(None);
        }
        let mut client = before.cloned().unwrap_or_default();
        let stored = client.rules();
        let Client { row, denials } = &mut client;
        set(&mut row.password, hash);
        set(&mut row.by_authority, self.by_authority.as_ref());
        set(&mut row.by_token, self.by_token.as_ref());
        set(&mut row.disabled, self.disabled.as_ref());
        set(&mut row.publish, self.publish.as_ref());
        set(&mut row.subscribe, self.subscribe.as_ref());
        set(&mut denials.publish, self.deny_publish.as_ref());
        set(&mut denials.subscribe, self.deny_subscribe.as_ref());
        if let Some(given) = &self.thumbprints {
            row.thumbprints = given.iter().map(|text| thumbprint(text)).collect::<Result<_, _>>()?;
        }
        if let Some(given) = &self.attributes {
            row.attributes =
                if given.is_empty() { String::new() } else { Value::from(given.clone()).to_string() };
        }
        let can_log_in =
            !row.password.is_empty() || row.by_authority || row.by_token || !row.thumbprints.is_empty();
        if before.is_none() && !can_log_in {
            return Err("a new client needs a password, a certificate, or byToken".to_owned());
        }
        let rules = client.rules();
        for text in rules.filters() {
            // A stored client can have an invalid filter (from release 0.2.0), and must stay changeable.
            filter::check(text)
                .or_else(|error| stored.filters().find(|old| *old == text).map(drop).ok_or(error))?;
        }
        Ok(Some(client))
    }
}

impl Clients {
    /// Changes a client, or deletes it if there is no `change`, and makes all nodes enforce the result.
    pub(crate) async fn change_and_announce(
        &self,
        name: &str,
        change: Option<Change>,
        precondition: &Precondition,
        waits: bool,
    ) -> Result<Changed, TopicsError> {
        let hashed = match change.as_ref().and_then(|change| change.password.as_deref()) {
            // A new hash would have another salt, and would disconnect the client.
            Some(password) => match self.find(name).await?.filter(|row| !row.password.is_empty()) {
                Some(row) if self.is_password(&row.password, password).await => row.password,
                _ => self.hash_in_background(password).await?,
            },
            None => String::new(),
        };
        let hash = change.as_ref().map(|change| change.new_hash(|_| hashed));
        let hash = hash.transpose().map_err(TopicsError::Refused)?.flatten();
        let tagged = match &precondition.if_match {
            Some(IfMatch::Tag(etag)) => {
                let found = self.documents.get(CLIENTS, name).await?;
                found.value.filter(|_| format_etag(found.version) == *etag)
            }
            Some(IfMatch::Any) | None => None,
        };
        let apply = |before: Option<&Client>| {
            precondition.check(before, tagged.as_ref())?;
            match &change {
                Some(change) => change.apply(before, hash.as_ref()).map_err(TopicsError::Refused),
                None => Ok(None),
            }
        };
        let changed = self.update(name, apply).await;
        match &changed {
            // A new client takes its name from the clients of the authentication service.
            Ok(Changed { existed: false, now: Some(_), .. }) if !self.auth_service.is_enabled() => {}
            Err(TopicsError::Refused(_)) => {}
            // This includes a deletion that finds nothing, and a failed precondition. Either may repeat a change that wasn't
            // announced.
            _ => self.announce(name, waits).await?,
        }
        changed
    }

    /// Has every node review the connections of a client that has changed.
    async fn announce(&self, name: &str, waits: bool) -> Result<(), TopicsError> {
        let nodes = self.cluster.hub().metadata().nodes.into_iter().map(|member| member.node).collect();
        let responses =
            CLIENT_CHANGED.call_each(&*self.cluster, nodes, &name.to_owned(), CONFIRM_TIMEOUT).await;
        let silent: Vec<_> =
            responses.into_iter().filter(|(_, response)| response.is_err()).map(|(node, _)| node).collect();
        if silent.is_empty() {
            return Ok(());
        }
        tracing::info!(client = ?name, nodes = ?silent, "these nodes didn't confirm the change of an MQTT client");
        self.revocations.record(name).await.map_err(|error| {
            HubError::Unknown(format!(
                "the client is changed, but may still be connected; repeat the request ({error})"
            ))
        })?;
        if waits {
            sleep(LEASE + LEASE_MARGIN).await;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_filter_with_a_placeholder_of_another_broker_is_refused() {
        let error = Change::patch(br#"{"denyPublish": ["a/${username}/#"]}"#).err().unwrap();
        assert!(error.contains("the variables are %u"), "{error}");
    }

    fn put(before: Option<&Client>, body: &Value) -> Result<Client, String> {
        let change = Change::put(body.to_string().as_bytes())?;
        let hash = change.new_hash(|_| "hashed".to_owned())?;
        Ok(change.apply(before, hash.as_ref())?.unwrap())
    }

    #[test]
    fn absent_restrictions_stay_and_a_patch_changes_only_what_it_names() {
        let body = json!({
            "password": "p", "publish": ["#"], "subscribe": [], "denyPublish": ["lock"], "disabled": true,
            "attributes": { "site": 17 },
        });
        let first = put(None, &body).unwrap();
        let second = put(Some(&first), &json!({ "publish": ["a"], "subscribe": [] })).unwrap();
        assert_eq!((&second.denials, second.row.disabled), (&first.denials, true));
        let enabling = json!({ "publish": ["a"], "subscribe": [], "disabled": false });
        assert!(!put(Some(&second), &enabling).unwrap().row.disabled);
        assert_eq!((second.row.password.as_str(), second.row.attributes.as_str()), ("hashed", ""));
        let patch = Change::patch(br#"{"password": "new"}"#).unwrap();
        let hash = "new hash".to_owned();
        let mut expected = first.clone();
        expected.row.password.clone_from(&hash);
        assert_eq!(patch.apply(Some(&first), Some(&hash)), Ok(Some(expected)));
        assert_eq!(patch.apply(None, Some(&hash)), Ok(None));
    }

    #[test]
    fn invalid_clients_are_refused() {
        let imported_hash = "PBKDF2$sha256$100$AA==$AA==";
        let cases = [
            (json!({ "passwordHash": "plain" }), "not a hash"),
            (json!({ "password": "p", "denyPublish": ["a/#/b"] }), "not a topic filter"),
            (json!({ "password": "" }), "password is empty"),
            (json!({ "password": "", "byToken": true }), "password is empty"),
            (json!({}), "needs a password"),
        ];
        for (mut body, cause) in cases {
            (body["publish"], body["subscribe"]) = (json!([]), json!([]));
            let error = put(None, &body).unwrap_err();
            assert!(error.contains(cause), "{body}: {error}");
        }
        assert!(put(None, &json!({ "passwordHash": imported_hash, "publish": [], "subscribe": [] })).is_ok());
    }

    #[test]
    fn a_password_can_be_removed() {
        let mut before = Client::default();
        before.row.password = "a hash".to_owned();
        let change = Change::upsert(br#"{"byAuthority": true}"#).unwrap().without_password();
        let hash = change.new_hash(|_| "another hash".to_owned()).unwrap();
        let after = change.apply(Some(&before), hash.as_ref()).unwrap().unwrap();
        assert_eq!((after.row.password.as_str(), after.row.by_authority), ("", true));
    }
}
