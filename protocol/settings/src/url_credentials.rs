//! Hides the credentials inside the URLs of a setting, and puts them back when the setting is written with a hidden URL.
//!
//! Invariant: a credential returns only into the very URL that it was hidden in, so an edit can't send it to another server.
//!
//! A credential in an unknown parameter, or in the path of an unknown service, isn't recognized.

use serde_json::Value;

use crate::problem::Problem;
use crate::schema::Schema;

/// Stands for a credential inside a longer text.
pub const REDACTED: &str = "REDACTED";

/// The names of parameters that hold a credential, and parts of such names, in lower case.
const NAMES: [&str; 6] = ["p", "pw", "pwd", "code", "sig", "jwt"];
const NAME_PARTS: [&str; 7] = ["pass", "secret", "token", "key", "signature", "auth", "credential"];
/// Chat services whose webhooks have their credential in the path.
const CHAT_HOSTS: [&str; 3] = ["hooks.slack.com", "discord.com", "webhook.office.com"];

/// The URL with [`REDACTED`] in place of each credential.
pub(crate) fn hidden(url: &str) -> String {
    let (address, query) = url.split_once('?').map_or((url, None), |(address, query)| (address, Some(query)));
    let mut shown = hidden_address(address).unwrap_or_else(|| address.to_owned());
    for (index, parameter) in query.into_iter().flat_map(|query| query.split('&')).enumerate() {
        shown.push(if index == 0 { '?' } else { '&' });
        match parameter.split_once('=') {
            Some((name, value)) if !value.is_empty() && is_credential(name) => {
                shown.extend([name, "=", REDACTED])
            }
            _ => shown.push_str(parameter),
        }
    }
    shown
}

fn hidden_address(address: &str) -> Option<String> {
    let (scheme, rest) = address.split_once("://")?;
    let (authority, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
    if let Some((login, host)) = authority.rsplit_once('@') {
        let (user, _) = login.split_once(':')?;
        return Some(format!("{scheme}://{user}:{REDACTED}@{host}{path}"));
    }
    let is_chat = CHAT_HOSTS.iter().any(|host| authority.to_ascii_lowercase().ends_with(host));
    (is_chat && path.len() > 1).then(|| format!("{scheme}://{authority}/{REDACTED}"))
}

fn is_credential(name: &str) -> bool {
    let name: String =
        url::form_urlencoded::parse(name.as_bytes()).map(|(name, _)| name.to_lowercase()).collect();
    NAMES.contains(&name.as_str()) || NAME_PARTS.iter().any(|part| name.contains(part))
}

/// Whether `given` is `stored` with its credentials hidden.
pub(crate) fn stands_for(given: &str, stored: &str) -> bool {
    given != stored && given == hidden(stored)
}

/// An error for each URL whose credentials are still hidden.
pub(crate) fn problems(schema: &Schema, value: &Value) -> Vec<Problem> {
    let mut found = Vec::new();
    schema.visit_texts(value, "", &mut |schema, path, url| {
        if schema.is_url && url.contains(REDACTED) {
            let text = format!(
                "{REDACTED} stands for a credential that this hub doesn't have for this URL: write the whole URL, which \
                 `hub settings show --keys` and `export --secrets` print"
            );
            found.push(Problem::new(path, text));
        }
    });
    found
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::definitions::routing::ROUTING;
    use crate::definitions::signalr::SIGNALR;

    #[test]
    fn credentials_are_hidden_and_the_rest_stays() {
        for (url, shown) in [
            ("http://db/write?db=a&u=hub&p=x", "http://db/write?db=a&u=hub&p=REDACTED"),
            (
                "https://f/api?Code=x&api_key=y&zipcode=1&flag",
                "https://f/api?Code=REDACTED&api_key=REDACTED&zipcode=1&flag",
            ),
            ("https://f/?%70=x", "https://f/?%70=REDACTED"),
            ("https://hub:x@f/{hub}", "https://hub:REDACTED@f/{hub}"),
            ("https://hooks.slack.com/services/T/B/x", "https://hooks.slack.com/REDACTED"),
            ("postgres://hub@db/plant?sslmode=require", "postgres://hub@db/plant?sslmode=require"),
        ] {
            assert_eq!(hidden(url), shown);
        }
    }

    #[test]
    fn a_credential_returns_only_into_its_own_url() {
        let with = |url: &str| json!({ "endpoints": { "db": { "kind": "influxdb", "url": url } } });
        let stored = with("http://db/write?p=x");
        let mut value = ROUTING.without_keys(&stored);
        assert_eq!(value, with("http://db/write?p=REDACTED"));
        ROUTING.complete(&mut value, &stored, &mut String::new);
        assert_eq!(value, stored);

        let mut moved = with("http://other/write?p=REDACTED");
        ROUTING.complete(&mut moved, &stored, &mut String::new);
        let problems = ROUTING.new_problems(&moved, &stored);
        assert_eq!(
            Vec::from_iter(problems.iter().map(|problem| problem.place.as_str())),
            ["endpoints.db.url"]
        );
    }

    #[test]
    fn upstreams_keep_their_credentials_when_they_move() {
        let stored = json!([{ "urlTemplate": "https://a/?code=1" }, { "UrlTemplate": "https://b/?code=2" }]);
        let stored = json!({ "upstreams": stored });
        let mut value = SIGNALR.without_keys(&stored);
        assert_eq!(value.to_string().matches(REDACTED).count(), 2, "{value}");
        value["upstreams"].as_array_mut().unwrap().reverse();
        SIGNALR.complete(&mut value, &stored, &mut String::new);
        assert_eq!(value["upstreams"], json!([stored["upstreams"][1], stored["upstreams"][0]]));
    }
}
