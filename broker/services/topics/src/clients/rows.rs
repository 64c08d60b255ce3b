//! The stored form of an MQTT client: a document in the home partition of its name.

use fleetline_acl::Rules;
use fleetline_devices::CertificateProof;
use fleetline_runtime::{Codec, Table};
use prost::{DecodeError, Message};
use ring::digest::{SHA256, digest};
use serde_json::{Map, Value, json};

/// The prefix of clients' documents. The client's name follows.
pub(crate) const CLIENT: &str = "mqtt/client/";
/// The clients by name.
pub(crate) const CLIENTS: Table<Client> = Table::new(
    CLIENT,
    Codec::new(
        |client| client.encode().into(),
        |bytes| Client::decode(&bytes).map_err(|error| error.to_string()),
    ),
);

/// The credentials and permissions of an MQTT client.
#[derive(Clone, PartialEq, Eq, Message)]
#[prost(skip_debug)]
pub struct ClientRow {
    /// A hash in a format of [`fleetline_acl::hash`], or empty.
    #[prost(string, tag = "1")]
    pub password: String,
    /// The client may not connect.
    #[prost(bool, tag = "2")]
    pub disabled: bool,
    /// The filters of the topics that it may publish to.
    #[prost(string, repeated, tag = "3")]
    pub publish: Vec<String>,
    /// The filters of the topics that it may subscribe to.
    #[prost(string, repeated, tag = "4")]
    pub subscribe: Vec<String>,
    /// The certificates that it may present instead of a password: SHA-256 thumbprints in upper-case hex.
    #[prost(string, repeated, tag = "5")]
    pub thumbprints: Vec<String>,
    /// It may present a certificate with its name, issued by a trusted CA, instead of a password.
    #[prost(bool, tag = "6")]
    pub by_authority: bool,
    /// It may present a token with its name, from the hub's identity provider, instead of a password.
    #[prost(bool, tag = "7")]
    pub by_token: bool,
    /// Its attributes as a JSON object, or empty.
    #[prost(string, tag = "8")]
    pub attributes: String,
}

fleetline_types::debug_without_secrets!(ClientRow {
    disabled,
    publish,
    subscribe,
    thumbprints,
    by_authority,
    by_token,
    attributes
});

impl ClientRow {
    /// The client's attributes.
    pub fn attributes(&self) -> Map<String, Value> {
        self.try_attributes().unwrap_or_default()
    }

    /// The client's attributes, or `None` if they can't be parsed.
    pub(super) fn try_attributes(&self) -> Option<Map<String, Value>> {
        if self.attributes.is_empty() {
            Some(Map::new())
        } else {
            serde_json::from_str(&self.attributes).ok()
        }
    }

    /// A number that changes when the client's credentials change, or it is disabled. Sessions store it, so every release must
    /// compute the same number.
    pub(crate) fn credentials_digest(&self) -> u64 {
        let credentials = ClientRow {
            password: self.password.clone(),
            disabled: self.disabled,
            thumbprints: self.thumbprints.clone(),
            by_authority: self.by_authority,
            by_token: self.by_token,
            publish: Vec::new(),
            subscribe: Vec::new(),
            attributes: String::new(),
        };
        let mut first = [0; 8];
        first.copy_from_slice(&digest(&SHA256, &credentials.encode_to_vec()).as_ref()[..8]);
        u64::from_be_bytes(first)
    }

    pub(super) fn takes(&self, name: &str, shown: &CertificateProof) -> bool {
        self.thumbprints.contains(&shown.sha256)
            || self.by_authority && shown.chained && shown.common_name == name
    }
}

/// The deny rules of a client. They are further fields of its [`ClientRow`].
#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct DenialsRow {
    #[prost(string, repeated, tag = "9")]
    pub(crate) publish: Vec<String>,
    #[prost(string, repeated, tag = "10")]
    pub(crate) subscribe: Vec<String>,
}

/// The whole document of a client.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Client {
    pub(crate) row: ClientRow,
    pub(crate) denials: DenialsRow,
}

impl Client {
    pub(crate) fn decode(value: &[u8]) -> Result<Client, DecodeError> {
        Ok(Client { row: ClientRow::decode(value)?, denials: DenialsRow::decode(value)? })
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        [self.row.encode_to_vec(), self.denials.encode_to_vec()].concat()
    }

    /// The fields of the REST API, without the password.
    pub(crate) fn to_json(&self) -> Value {
        let Client { row, denials } = self;
        json!({
            "publish": row.publish, "subscribe": row.subscribe, "disabled": row.disabled,
            "denyPublish": denials.publish, "denySubscribe": denials.subscribe,
            "thumbprints": row.thumbprints, "byAuthority": row.by_authority,
            "byToken": row.by_token, "attributes": row.attributes(),
        })
    }

    pub(super) fn rules(&self) -> Rules {
        Rules {
            publish: self.row.publish.clone(),
            subscribe: self.row.subscribe.clone(),
            deny_publish: self.denials.publish.clone(),
            deny_subscribe: self.denials.subscribe.clone(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A certificate is accepted by its thumbprint, or by its name if a trusted CA has issued it.
    #[test]
    fn a_certificate_is_accepted_by_thumbprint_or_by_name() {
        let shown = |sha256: &str, common_name: &str, chained| CertificateProof {
            sha256: sha256.to_owned(),
            common_name: common_name.to_owned(),
            chained,
            ..CertificateProof::default()
        };
        let row = ClientRow { thumbprints: vec!["AB".to_owned()], ..ClientRow::default() };
        assert!(row.takes("pump", &shown("AB", "", false)) && !row.takes("pump", &shown("AC", "pump", true)));
        let row = ClientRow { by_authority: true, ..ClientRow::default() };
        assert!(row.takes("pump", &shown("AC", "pump", true)));
        assert!(
            !row.takes("pump", &shown("AC", "pump", false))
                && !row.takes("pump", &shown("AC", "other", true))
        );
    }

    #[test]
    fn the_digest_of_credentials_is_pinned() {
        let row = ClientRow {
            password: "a".to_owned(),
            disabled: true,
            thumbprints: vec!["AB".to_owned()],
            by_authority: true,
            by_token: true,
            ..ClientRow::default()
        };
        assert_eq!(row.credentials_digest(), 0x59a2_ad7b_ae9c_b42a);
    }

    /// `fleetline recover` disables a client by appending these bytes.
    #[test]
    fn an_appended_field_disables_a_client() {
        assert!(Client::decode(b"\x1a\x01#\x4a\x01a\x10\x01").unwrap().row.disabled);
    }

    /// A client without deny rules has the bytes of release 0.2.0.
    #[test]
    fn a_client_without_deny_rules_keeps_its_stored_form() {
        let row = ClientRow { publish: vec!["#".to_owned()], ..ClientRow::default() };
        let mut client = Client { row, ..Client::default() };
        assert_eq!(client.encode(), b"\x1a\x01#");
        client.denials = DenialsRow { publish: vec!["a".to_owned()], subscribe: vec!["b".to_owned()] };
        assert_eq!(client.encode(), b"\x1a\x01#\x4a\x01a\x52\x01b");
        assert_eq!(Client::decode(&client.encode()), Ok(client));
    }
}
