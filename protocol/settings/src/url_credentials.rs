//! Hides the credentials inside the URLs and headers of a setting. `secrets` puts them back when the hidden form is written.
//!
//! Invariant: a URL's credential returns only into the very URL that it was hidden in, so an edit can't send it to another server.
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
/// A constant of this length in a URL template counts as a key, whatever its name.
const KEY_BYTES_MIN: usize = 12;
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

/// The value of a request's header or field as tools show it. Any constant may be a key.
pub(crate) fn hidden_value(value: &str) -> String {
    let shown = if value.is_empty() || is_placeholder(value) { value } else { REDACTED };
    shown.to_owned()
}

fn is_placeholder(text: &str) -> bool {
    text.strip_prefix("${").and_then(|rest| rest.strip_suffix('}')).is_some_and(|name| !name.contains('}'))
}

/// A template for the end of a URL, with [`REDACTED`] in place of each part that may be a key.
pub(crate) fn hidden_suffix(suffix: &str) -> String {
    let is_long = |text: &str| text.len() >= KEY_BYTES_MIN && !is_placeholder(text);
    let (path, query) = suffix.split_once('?').map_or((suffix, None), |(path, query)| (path, Some(query)));
    // Words in a path are names of resources.
    let is_key = |segment: &str| is_long(segment) && segment.contains(|c: char| c.is_ascii_digit());
    let segments = path.split('/').map(|segment| if is_key(segment) { REDACTED } else { segment });
    let mut shown = segments.collect::<Vec<_>>().join("/");
    for (index, parameter) in query.into_iter().flat_map(|query| query.split('&')).enumerate() {
        shown.push(if index == 0 { '?' } else { '&' });
        match parameter.split_once('=') {
            Some((name, value)) if is_credential(name) || is_long(value) => {
                shown.extend([name, "=", hidden_value(value).as_str()]);
            }
            None if is_key(parameter) => shown.push_str(REDACTED),
            _ => shown.push_str(parameter),
        }
    }
    shown
}

/// An error for each string whose credentials are still hidden.
pub(crate) fn problems(schema: &Schema, value: &Value) -> Vec<Problem> {
    let mut found = Vec::new();
    schema.visit_texts(value, "", &mut |schema, path, given| {
        if schema.redact.is_some() && given.contains(REDACTED) {
            let text = format!(
                "{REDACTED} stands for a credential that this hub doesn't have here: write the whole value, which \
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
    fn the_keys_of_a_url_template_are_hidden() {
        for (suffix, shown) in [
            (
                "/measurements/${deviceId}?db=plant&key=${site}",
                "/measurements/${deviceId}?db=plant&key=${site}",
            ),
            ("/in?apikey=x&k=0123456789abcdef", "/in?apikey=REDACTED&k=REDACTED"),
            ("/bot123456:AAH-x1/send?0123456789abcdef", "/REDACTED/send?REDACTED"),
        ] {
            assert_eq!(hidden_suffix(suffix), shown);
        }
    }

    #[test]
    fn headers_are_hidden_and_survive_a_round_trip() {
        let headers = json!({ "X-Api-Key": "KEY", "Authorization": "Basic KEY" });
        let hook =
            json!({ "kind": "webhook", "url": "https://a/", "urlSuffix": "?code=KEY", "headers": headers });
        let fields = json!({ "user": "${username}", "tenant": "KEY" });
        for (name, stored) in [
            ("routing", json!({ "endpoints": { "hook": hook } })),
            ("mqtt-auth-service", json!({ "url": "https://a/", "headers": headers, "fields": fields })),
        ] {
            let setting = crate::find(name).unwrap();
            let mut value = setting.without_keys(&stored);
            assert!(!value.to_string().contains("KEY") && value.to_string().contains("X-Api-Key"), "{value}");
            assert_eq!(problems(&setting.schema(), &value).len(), 3, "{name}");
            setting.restore_omitted(&mut value, &stored);
            assert_eq!(value, stored);
        }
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
