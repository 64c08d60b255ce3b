//! An MQTT client as the hub's REST interface shows and takes it, for the commands that change clients.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use fleetline_acl::Rules;
use fleetline_topics::matching::covers;
use http::Method;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use crate::CliError;
use crate::rest::{Call, Rest};

/// Random bytes in a generated password.
const PASSWORD_BYTES: usize = 18;
/// The topics of a new client that is given no permissions.
const OWN_TOPICS: &str = "clients/%u/#";
const LOSES: &str = "loses";

/// A client without its password, which the hub never shows.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(super) struct Client {
    #[serde(flatten)]
    pub(super) rules: Rules,
    pub(super) disabled: bool,
    pub(super) thumbprints: Vec<String>,
    pub(super) by_authority: bool,
    pub(super) by_token: bool,
    pub(super) attributes: Map<String, Value>,
}

/// A request for one client.
pub(super) fn call(method: Method, name: &str) -> Call {
    Call::new(method, &["hub", "mqtt", "clients", name])
}

/// The request that stores `body`, which describes a whole client.
///
/// For an existing client, it has only the fields that differ from `before`. So it doesn't undo what somebody else has
/// changed since then, such as disabling or deleting the client.
pub(super) fn store(name: &str, before: Option<&Client>, body: &Value) -> Call {
    let Some(before) = before.map(Client::body) else { return call(Method::PUT, name).json(body) };
    let fields = body.as_object().into_iter().flatten();
    let changed = fields.filter(|(field, value)| before.get(field.as_str()) != Some(*value));
    call(Method::PATCH, name)
        .json(&changed.map(|(field, value)| (field.clone(), value.clone())).collect::<Value>())
}

/// The rules of a new client that is given no permissions.
pub(super) fn own_topics() -> Rules {
    Rules { publish: vec![OWN_TOPICS.to_owned()], subscribe: vec![OWN_TOPICS.to_owned()], ..Rules::default() }
}

/// A random password.
pub(super) fn new_password() -> Result<String, CliError> {
    let mut bytes = [0; PASSWORD_BYTES];
    getrandom::fill(&mut bytes).map_err(|error| CliError::Failed(error.to_string()))?;
    Ok(URL_SAFE_NO_PAD.encode(bytes))
}

impl Client {
    /// Reads a client, if it exists.
    pub(super) async fn find(rest: &mut Rest, name: &str) -> Result<Option<Client>, CliError> {
        let Some(reply) = rest.find(call(Method::GET, name)).await? else { return Ok(None) };
        let client = serde_json::from_value(reply.json()?);
        client.map_err(|error| CliError::Failed(format!("the hub's answer can't be read: {error}")))
    }

    /// All fields of this client, for [`store`].
    pub(super) fn body(&self) -> Value {
        let mut body = json!(self);
        // The hub keeps a deny list that isn't named, so empty lists are named too.
        body["denyPublish"] = json!(self.rules.deny_publish);
        body["denySubscribe"] = json!(self.rules.deny_subscribe);
        body
    }

    /// The lists of topic filters, each with the phrase for its items.
    fn filters(&self) -> [(&'static str, &Vec<String>); 4] {
        let Rules { publish, subscribe, deny_publish, deny_subscribe } = &self.rules;
        [
            ("the permission to publish to", publish),
            ("the permission to subscribe to", subscribe),
            ("the rule that denies publishing to", deny_publish),
            ("the rule that denies receiving", deny_subscribe),
        ]
    }

    /// The logins and attributes, as phrases.
    fn facts(&self) -> Vec<String> {
        let certificates = self.thumbprints.iter().map(|thumbprint| format!("the certificate {thumbprint}"));
        let flags =
            [(self.by_authority, "the login by CA certificate"), (self.by_token, "the login by token")];
        let flags = flags.into_iter().filter(|(is_set, _)| *is_set).map(|(_, what)| what.to_owned());
        let attributes = self.attributes.iter().map(|(name, value)| format!("the attribute {name}={value}"));
        certificates.chain(flags).chain(attributes).collect()
    }

    /// What this client has and `other` lacks, as phrases that start with `verb`.
    fn surplus(&self, other: &Client, verb: &str) -> Vec<String> {
        let mut phrases = Vec::new();
        for ((what, own), (_, others)) in self.filters().into_iter().zip(other.filters()) {
            for filter in own.iter().filter(|filter| !others.iter().any(|outer| covers(outer, filter))) {
                let kept = others.iter().filter(|inner| verb == LOSES && covers(filter, inner));
                let kept = kept.map(String::as_str).collect::<Vec<_>>().join(", ");
                let rest = if kept.is_empty() { kept } else { format!(", except for {kept}") };
                phrases.push(format!("{verb} {what} {filter}{rest}"));
            }
        }
        let known = other.facts();
        let facts = self.facts().into_iter().filter(|fact| !known.contains(fact));
        phrases.extend(facts.map(|fact| format!("{verb} {fact}")));
        phrases
    }

    /// How this client differs from `before`, as phrases that follow its name.
    pub(super) fn changes_from(&self, before: &Client) -> Vec<String> {
        let (lost, gained) = (before.surplus(self, LOSES), self.surplus(before, "gets"));
        let state = match (before.disabled, self.disabled) {
            (true, false) => Some("was disabled, and is enabled now"),
            (true, true) => Some("stays disabled"),
            (false, true) => Some("is disabled now"),
            (false, false) => None,
        };
        lost.into_iter().chain(gained).chain(state.map(str::to_owned)).collect()
    }
}
