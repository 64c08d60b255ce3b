//! Decides whether a connection string and a context directory name the same hub.

use fleetline_iothub::connection_string::ConnectionString;
use serde_json::Value;

use crate::hub::{HTTPS_PORT, HubArgs, parse, split_port};
use crate::{CliError, ContextArgs, served_certificate, wait_for_node};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Match {
    No,
    /// Only the address differs. It may be another name of the hub, or belong to a copy with the same keys and CA.
    Assumed,
    Yes,
}

impl HubArgs {
    /// Whether these arguments name the hub of the context. `None` if neither a `hub.json` nor a certificate can tell.
    ///
    /// The addresses must agree. A secret key that both have is accepted instead, with a warning. All development hubs have the
    /// `public_keys`. An address with the certificate of another cluster is never accepted.
    ///
    /// # Errors
    /// The connection string or the address is malformed.
    pub fn is_hub_of(&self, context: &ContextArgs, public_keys: &[&str]) -> Result<Option<bool>, CliError> {
        wait_for_node::wait_for_node(&context.context);
        let text = fleetline_saved::read(context.context.join("hub.json")).unwrap_or_default();
        let hub = serde_json::from_str::<Value>(&text).unwrap_or_default();
        let found = if hub.is_null() { None } else { Some(self.matches(&hub, public_keys)?) };
        // A matching certificate proves nothing, because a restored copy has the same CA.
        if found != Some(Match::No)
            && let Some((host, port)) = self.address_to_check(&hub, found)
            && served_certificate::is_of_same_cluster(&context.context, &host, port) == Some(false)
        {
            return Ok(Some(false));
        }
        if found == Some(Match::Assumed) {
            progress!(
                "warning: the context {} is assumed to belong to the named hub, although its address differs",
                context.context.display()
            );
        }
        Ok(found.map(|found| found != Match::No))
    }

    /// The named address, unless it is exactly that of the context. A loopback address alone proves nothing for a copied context.
    fn address_to_check(&self, hub: &Value, found: Option<Match>) -> Option<(String, u16)> {
        let own = hub["hostName"].as_str().unwrap_or_default();
        let given = self.connection_string.as_deref().and_then(|text| parse(text.trim()).ok());
        let (name, named_port) = split_port(given.as_ref().map_or(own, |given| &given.host_name)).ok()?;
        let (host, port) = split_port(self.https.as_deref().unwrap_or_default()).ok()?;
        let host = if host.is_empty() { name } else { host };
        let is_own = found == Some(Match::Yes) && host.eq_ignore_ascii_case(&split_port(own).ok()?.0);
        (!is_own && !host.is_empty()).then(|| (host, port.or(named_port).unwrap_or(HTTPS_PORT)))
    }

    fn matches(&self, hub: &Value, public_keys: &[&str]) -> Result<Match, CliError> {
        let strings = hub["connectionStrings"].as_object().into_iter().flat_map(|strings| strings.values());
        let own: Vec<&str> = strings.filter_map(Value::as_str).collect();
        let Some(text) = self.connection_string.as_deref().or(own.first().copied()) else {
            return Ok(Match::Yes);
        };
        let given = parse(text.trim())?;
        let key = given.shared_access_key.as_deref();
        let is_own = |text: &&str| parse(text).is_ok_and(|own| own.shared_access_key.as_deref() == key);
        let has_key = key.is_some() && own.iter().any(is_own);
        match self.has_address_of(hub, &given, has_key) {
            Ok(true) => Ok(Match::Yes),
            _ if has_key && key.is_some_and(|key| !public_keys.contains(&key)) => Ok(Match::Assumed),
            other => other.map(|_| Match::No),
        }
    }

    fn has_address_of(&self, hub: &Value, given: &ConnectionString, has_key: bool) -> Result<bool, CliError> {
        let (name, named_port) = split_port(&given.host_name)?;
        let (host, port) = split_port(self.https.as_deref().unwrap_or_default())?;
        let (own_name, _) = split_port(&hub["hostName"].as_str().unwrap_or_default().to_ascii_lowercase())?;
        let is_own_host =
            |host: &str| ["", "localhost", "127.0.0.1", "[::1]", own_name.as_str()].contains(&host);
        let is_own_port =
            |port: u16| ["ports", "publicPorts"].iter().any(|ports| hub[*ports]["https"] == port);
        // A development hub's own connection string has no port.
        let has_port = port.or(named_port).map_or(has_key || is_own_port(HTTPS_PORT), is_own_port);
        Ok(has_port && is_own_host(&name.to_ascii_lowercase()) && is_own_host(&host.to_ascii_lowercase()))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_secret_key_or_the_address_identifies_a_hub() {
        let string =
            |host: &str, key: &str| format!("HostName={host};SharedAccessKeyName=p;SharedAccessKey={key}");
        for (own_key, host, key, https, expected) in [
            ("secret", "balancer:443", "secret", None, Match::Assumed),
            ("secret", "hub", "secret", Some("copy:8443"), Match::Assumed),
            ("secret", "hub", "secret", None, Match::Yes),
            ("secret", "hub:8443", "second", None, Match::Yes),
            ("secret", "hub", "second", Some(":8443"), Match::Yes),
            ("secret", "hub", "second", None, Match::No),
            ("secret", "hub", "second", Some("127.0.0.1:9443"), Match::No),
            ("secret", "other:8443", "second", None, Match::No),
            ("public", "hub", "public", None, Match::Yes),
            ("public", "localhost:8443", "public", None, Match::Yes),
            ("public", "hub:9443", "public", None, Match::No),
            ("public", "hub", "public", Some("other:8443"), Match::No),
        ] {
            let hub = json!({ "hostName": "hub", "ports": { "https": 8443 }, "connectionStrings": { "p": string("hub", own_key) } });
            let args = HubArgs {
                connection_string: Some(string(host, key)),
                https: https.map(str::to_owned),
                ..HubArgs::default()
            };
            assert_eq!(
                args.matches(&hub, &["public"]).unwrap(),
                expected,
                "{own_key} {host} {key} {https:?}"
            );
        }
    }
}
