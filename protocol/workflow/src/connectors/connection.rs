//! The JSON form of a connection: `{"kind": "smtp", "host": …}`. It is stored in the setting of its app.
//!
//! No error message and no `Debug` output contains the value of a secret field.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value as Json};

use super::field::{Field, FieldType};

/// The kind of a [`Connection`].
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, derive_more::Display,
)]
#[serde(rename_all = "lowercase")]
#[display("{}", self.name())]
pub enum ConnectionKind {
    /// Mail and approvals.
    Smtp,
    /// Teams and Slack.
    Chat,
    /// Event Hubs and Service Bus.
    Stream,
    /// An OAuth client, for a managed identity or a mail server.
    OAuth,
    /// Any action, forwarded to a function.
    Function,
    /// Any action, forwarded to a URL.
    Url,
    /// Any trigger, started by a request.
    Request,
}

/// The target that the name of a connection is bound to.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "lowercase")]
pub enum Connection {
    /// A mail server.
    Smtp(Smtp),
    /// Incoming webhooks of a chat service.
    Chat(Chat),
    /// The hub's streams.
    Stream(Stream),
    /// An OAuth 2.0 client.
    OAuth(OAuth),
    /// A function of this hub.
    Function(FunctionTarget),
    /// An HTTP service.
    Url(UrlTarget),
    /// The trigger gets a URL.
    Request,
}

/// A mail server.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Smtp {
    /// The server's name or address.
    pub host: String,
    /// The port, or 0 for the usual port of `security`.
    pub port: u16,
    /// How the connection is encrypted.
    pub security: SmtpSecurity,
    /// The user to log in as, or empty.
    pub username: String,
    /// The user's password.
    pub password: String,
    /// The name of the app's `oauth` connection whose tokens replace the password. It is stored from feature level 6 on.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub oauth: String,
    /// The sender of mails that name none.
    pub from: String,
    /// The CA certificates to trust, in PEM. Empty for the system's CAs.
    pub authority: String,
}

/// How an SMTP connection is encrypted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum SmtpSecurity {
    /// The server must offer STARTTLS.
    #[default]
    StartTls,
    /// TLS from the first byte.
    Tls,
    /// No encryption.
    None,
}

/// Incoming webhooks of a chat service.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Chat {
    /// The webhook for channels that `channels` doesn't list, or empty.
    pub url: String,
    /// The webhook of each channel.
    pub channels: BTreeMap<String, String>,
    /// The body that the webhooks expect.
    pub format: ChatFormat,
}

/// The body that a chat webhook expects.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ChatFormat {
    /// The format of the service that the action was written for.
    #[default]
    Auto,
    /// `{"text": …}`.
    Slack,
    /// A message with an Adaptive Card.
    Teams,
}

/// The hub's streams, in place of Event Hubs or Service Bus.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Stream {
    /// The stream that actions send to. Empty for the queue or event hub that the action names.
    pub stream: String,
    /// The named stream that triggers read, or `*` for the stream with the name of each trigger's queue. Empty for telemetry.
    /// It is stored from feature level 4 on.
    #[serde(rename = "receiveFrom", skip_serializing_if = "String::is_empty")]
    pub receive_from: String,
}

/// An OAuth 2.0 client that uses its client credentials, or a user's refresh token.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct OAuth {
    /// The token endpoint.
    pub token_url: String,
    /// The client's ID.
    pub client_id: String,
    /// The client's secret.
    pub client_secret: String,
    /// A user's refresh token, or empty for the client credentials grant. It is stored from feature level 6 on.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub refresh_token: String,
    /// The scope to request. Empty for the scope of the refresh token, or else for the audience followed by `/.default`.
    pub scope: String,
}

/// A function with an HTTP trigger.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct FunctionTarget {
    /// The function app.
    pub app: String,
    /// The function.
    pub function: String,
}

/// An HTTP service.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct UrlTarget {
    /// The URL that operations are posted to.
    pub url: String,
    /// Headers for every request.
    pub headers: BTreeMap<String, String>,
}

const SMTP: &[Field] = &[
    Field::text("host", "The mail server.").required(),
    Field::new("port", FieldType::Integer, "The default is 587 for starttls, 465 for tls and 25 for none."),
    Field::text("security", "The encryption. The default is starttls.").one_of(&["starttls", "tls", "none"]),
    Field::text("username", "The user to log in as. With oauth, the default is the address in from."),
    Field::text("password", "The user's password.").secret(),
    Field::text("oauth", "The name of an oauth connection of this app, to log in without a password."),
    Field::text("from", "The sender of mails that name no sender.").required(),
    Field::text("authority", "CA certificates in PEM, to trust instead of the system's CAs."),
];
const CHAT: &[Field] = &[
    Field::text("url", "The incoming webhook for channels that are not listed.").secret(),
    Field::new("channels", FieldType::Object, "The incoming webhook of each channel.").secret(),
    Field::text("format", "The body that the webhooks expect. The default follows the action.")
        .one_of(&["auto", "slack", "teams"]),
];
const STREAM: &[Field] = &[
    Field::text("stream", "The named stream that actions send to. The default is the name in the action."),
    Field::text(
        "receiveFrom",
        "The named stream that triggers read, or * for the name in the trigger. The default is telemetry.",
    ),
];
const OAUTH: &[Field] = &[
    Field::text("tokenUrl", "The token endpoint.").required(),
    Field::text("clientId", "The client ID.").required(),
    Field::text("clientSecret", "The client secret.").required().secret(),
    Field::text("refreshToken", "A user's refresh token, for a service such as Gmail.").secret(),
    Field::text("scope", "The scope. The default follows the action's audience, or the refresh token."),
];
const FUNCTION: &[Field] = &[
    Field::text("app", "The function app.").required(),
    Field::text("function", "A function with an HTTP trigger.").required(),
];
const URL: &[Field] = &[
    Field::text("url", "The URL that operations are posted to.").required().secret(),
    Field::new("headers", FieldType::Object, "Headers for every request.").secret(),
];

impl ConnectionKind {
    /// All kinds.
    pub const ALL: [ConnectionKind; 7] =
        [Self::Smtp, Self::Chat, Self::Stream, Self::OAuth, Self::Function, Self::Url, Self::Request];

    /// The kind with this name.
    pub fn parse(name: &str) -> Option<ConnectionKind> {
        Self::ALL.into_iter().find(|kind| kind.name() == name)
    }

    /// The value of `kind` in JSON.
    pub fn name(self) -> &'static str {
        self.row().0
    }

    /// A sentence for forms and help texts.
    pub fn description(self) -> &'static str {
        self.row().1
    }

    /// The fields beside `kind`.
    pub fn fields(self) -> &'static [Field] {
        self.row().2
    }

    fn row(self) -> (&'static str, &'static str, &'static [Field]) {
        match self {
            Self::Smtp => ("smtp", "Sends mails and approval requests through a mail server.", SMTP),
            Self::Chat => ("chat", "Posts Teams and Slack messages to incoming webhooks.", CHAT),
            Self::Stream => ("stream", "Uses the hub in place of Event Hubs or Service Bus.", STREAM),
            Self::OAuth => {
                ("oauth", "Gets tokens for a mail server, or in place of a managed identity.", OAUTH)
            }
            Self::Function => ("function", "Forwards actions to a function of this hub.", FUNCTION),
            Self::Url => ("url", "Forwards actions to a URL.", URL),
            Self::Request => ("request", "Gives a trigger a URL that starts a run.", &[]),
        }
    }
}

impl Connection {
    /// Reads a connection that a user has written. URLs and mail addresses are checked by the node, with the parsers
    /// that its calls use.
    ///
    /// # Errors
    /// A text that names each unknown, missing or invalid field.
    pub fn from_json(json: &Json) -> Result<Connection, String> {
        let kind = json["kind"].as_str().and_then(ConnectionKind::parse).ok_or_else(|| {
            format!("kind must be one of {}", ConnectionKind::ALL.map(ConnectionKind::name).join(", "))
        })?;
        let mut given = json.as_object().cloned().unwrap_or_default();
        given.retain(|_, value| !value.is_null() && value.as_str() != Some(""));
        let names: Vec<&str> = given.keys().map(String::as_str).filter(|name| *name != "kind").collect();
        let mut problems = Field::check_names(kind.fields(), &names);
        problems.extend(kind.fields().iter().filter_map(|field| type_problem(field, given.get(field.name)?)));
        if !problems.is_empty() {
            return Err(problems.join("; "));
        }
        serde_json::from_value(Json::Object(given)).map_err(|error| error.to_string())
    }

    /// Reads the `FIELD=VALUE` arguments of a command line. `channels.ops=URL` sets one key of an object.
    ///
    /// # Errors
    /// As for [`Connection::from_json`].
    pub fn from_pairs(kind: &str, pairs: &[(String, String)]) -> Result<Connection, String> {
        let fields = ConnectionKind::parse(kind).map_or(&[][..], ConnectionKind::fields);
        let type_of = |name: &str| fields.iter().find(|field| field.name == name).map(|field| field.kind);
        let mut json = Map::new();
        for (name, text) in pairs {
            let mut value = Json::from(text.as_str());
            if let Some((object, key)) = name.split_once('.')
                && type_of(object) == Some(FieldType::Object)
                && let Json::Object(object) = json.entry(object).or_insert_with(|| Map::new().into())
            {
                object.insert(key.to_owned(), value);
                continue;
            }
            if type_of(name) != Some(FieldType::String) {
                value = serde_json::from_str(text).unwrap_or(value);
            }
            json.insert(name.clone(), value);
        }
        json.insert("kind".to_owned(), kind.into());
        Connection::from_json(&json.into())
    }

    /// The connection's kind.
    pub fn kind(&self) -> ConnectionKind {
        match self {
            Connection::Smtp(_) => ConnectionKind::Smtp,
            Connection::Chat(_) => ConnectionKind::Chat,
            Connection::Stream(_) => ConnectionKind::Stream,
            Connection::OAuth(_) => ConnectionKind::OAuth,
            Connection::Function(_) => ConnectionKind::Function,
            Connection::Url(_) => ConnectionKind::Url,
            Connection::Request => ConnectionKind::Request,
        }
    }

    /// The JSON form without the secret fields.
    pub fn without_secrets(&self) -> Json {
        let mut json = serde_json::to_value(self).unwrap_or_default();
        if let Json::Object(object) = &mut json {
            object.retain(|name, _| {
                !self.kind().fields().iter().any(|field| field.secret && field.name == name)
            });
        }
        json
    }
}

impl std::fmt::Debug for Connection {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}", self.without_secrets())
    }
}

/// serde's own messages quote the value, which may be a secret.
fn type_problem(field: &Field, value: &Json) -> Option<String> {
    let (is_valid, expected) = match field.kind {
        FieldType::Integer => (
            value.as_u64().is_some_and(|port| u16::try_from(port).is_ok()),
            "a number up to 65535".to_owned(),
        ),
        FieldType::Object => (
            value.as_object().is_some_and(|object| object.values().all(Json::is_string)),
            "an object whose values are strings".to_owned(),
        ),
        _ if field.choices.is_empty() => (value.is_string(), "a string".to_owned()),
        _ => (
            value.as_str().is_some_and(|text| field.choices.contains(&text)),
            format!("one of {}", field.choices.join(", ")),
        ),
    };
    (!is_valid).then(|| format!("{} must be {expected}", field.name))
}
