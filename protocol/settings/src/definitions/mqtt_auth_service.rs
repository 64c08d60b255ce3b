//! The setting `mqtt-auth-service`: an HTTP service that authenticates MQTT clients. The topics service calls it.

use std::collections::BTreeMap;

use fleetline_values::Unit;
use serde_json::Value;

use super::routing::{authority, header_name, header_value, http_url};
use crate::url_credentials::hidden_value;
use crate::{Problem, Schema, Setting, checks, setting_enum, setting_struct};

/// The service. Without a URL there is none.
pub const MQTT_AUTH_SERVICE: Setting<AuthServiceSetting> = Setting::new(
    "mqtt-auth-service",
    "an HTTP service that authenticates MQTT clients and returns their permissions",
    AuthServiceSetting::SCHEMA,
)
.with_remarks(
    "The hub calls the service for user names that are not stored MQTT clients. Responses have the format of EMQX 5.",
)
.with_example(
    r#"{
  "url": "https://auth.example.com/mqtt",
  "publish": ["users/%u/#"],
  "subscribe": ["users/%u/#"],
  "revocationSeconds": 300
}"#,
)
.with_check(check_user_name_is_sent);

const FILTERS: Schema = Schema::list(&Schema::text(checks::any_topic_filter), 100);

setting_struct! {
    /// The value of [`MQTT_AUTH_SERVICE`].
    #[non_exhaustive]
    pub struct AuthServiceSetting {
        /// The URL of the service. Without it, only stored clients can log in.
        pub url: String => Schema::text(optional_url).url(),
        /// How a request carries its fields.
        pub encoding: RequestEncoding => RequestEncoding::SCHEMA,
        /// The fields of a request. Each is a constant, `${username}`, `${password}`, `${clientid}`, `${peerhost}` or
        /// `${cert_common_name}`. The default is `username`, `password` and `clientid`. Constants are secrets.
        pub fields: BTreeMap<String, String> => Schema::map("FIELD", checks::name, &Schema::text(field).redacted(hidden_value), 16),
        /// A bearer token for the service.
        pub token: String => Schema::secret(header_value),
        /// Request headers. Their values are secrets, and can contain the placeholders of `fields`.
        pub headers: BTreeMap<String, String> => Schema::map("HEADER", header_name, &Schema::text(header_value).redacted(hidden_value), 16),
        /// The CA certificates of the service (PEM). The default is the system's CAs.
        pub authority: String => Schema::text(authority).pem().restriction(),
        /// How long the service may take to respond.
        pub timeout_seconds: u32 = 5 => Schema::number(1..=30).unit(Unit::Seconds),
        /// The most concurrent requests of a node for logins. As many again can check open connections.
        pub max_requests: u32 = 64 => Schema::number(1..=1000),
        /// How long a node reuses an accepted login, up to a third of `revocationSeconds`. 0 turns the cache off.
        pub cache_seconds: u32 = 60 => Schema::number(0..=86_400).unit(Unit::Seconds).restriction(),
        /// The longest time that a connection lasts after the service has last accepted it.
        pub revocation_seconds: u32 = 600 => Schema::number(3..=7 * 86_400).unit(Unit::Seconds).restriction(),
        /// Whether open connections are never checked again, as in EMQX. Then an outage of the service disconnects nobody, but
        /// the service can't revoke a connection either.
        #[serde(skip_serializing_if = "std::ops::Not::not")]
        pub check_only_at_login: bool => Schema::BOOLEAN,
        /// Topic filters that its clients may publish to, unless their ACL denies it.
        pub publish: Vec<String> => FILTERS,
        /// Topic filters that its clients may subscribe to, unless their ACL denies it.
        pub subscribe: Vec<String> => FILTERS,
        /// Topic filters that its clients may never publish to.
        pub deny_publish: Vec<String> => FILTERS,
        /// Topic filters whose messages its clients never receive.
        pub deny_subscribe: Vec<String> => FILTERS,
    }
}

setting_enum! {
    /// How a request carries its fields.
    pub enum RequestEncoding {
        /// A POST with a JSON object.
        Json,
        /// A POST with a URL-encoded form.
        Form,
        /// A GET with query parameters, which servers often log.
        Query,
    }
}

/// The value of a field in a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FieldValue<'a> {
    /// This text.
    Constant(&'a str),
    /// The user name of CONNECT.
    UserName,
    /// The password of CONNECT.
    Password,
    /// The client ID.
    ClientId,
    /// The client's IP address.
    Address,
    /// The common name of the client's certificate, if a trusted CA has issued it.
    CommonName,
}

impl FieldValue<'_> {
    /// `None` for an unknown placeholder, and for a placeholder within other text.
    pub fn parse(text: &str) -> Option<FieldValue<'_>> {
        match text {
            "${username}" => Some(FieldValue::UserName),
            "${password}" => Some(FieldValue::Password),
            "${clientid}" => Some(FieldValue::ClientId),
            "${peerhost}" => Some(FieldValue::Address),
            "${cert_common_name}" => Some(FieldValue::CommonName),
            _ => (!text.contains("${")).then_some(FieldValue::Constant(text)),
        }
    }
}

impl AuthServiceSetting {
    /// Whether the hub has such a service.
    pub fn is_enabled(&self) -> bool {
        !self.url.is_empty()
    }

    /// The names and values of a request's fields. `None` if this release doesn't know one of them.
    pub fn request_fields(&self) -> Option<Vec<(&str, FieldValue<'_>)>> {
        if self.fields.is_empty() {
            return Some(vec![
                ("username", FieldValue::UserName),
                ("password", FieldValue::Password),
                ("clientid", FieldValue::ClientId),
            ]);
        }
        self.fields.iter().map(|(name, text)| Some((name.as_str(), FieldValue::parse(text)?))).collect()
    }
}

fn optional_url(text: &str) -> Result<(), String> {
    if text.contains("${") {
        return Err("placeholders don't work in the URL; put them into fields".to_owned());
    }
    if text.is_empty() { Ok(()) } else { http_url(text) }
}

fn field(text: &str) -> Result<(), String> {
    FieldValue::parse(text).map(drop).ok_or_else(|| {
        "use a constant, or one of ${username}, ${password}, ${clientid}, ${peerhost} and ${cert_common_name}"
            .to_owned()
    })
}

/// The user name decides about sessions and `%u`, so the service must have seen it.
fn check_user_name_is_sent(value: &Value, out: &mut Vec<Problem>) {
    let Some(fields) = value["fields"].as_object().filter(|fields| !fields.is_empty()) else { return };
    if !fields.values().any(|text| text == "${username}") {
        out.push(Problem::new("fields", "one field must be ${username}, or clients could choose any name"));
    }
}
