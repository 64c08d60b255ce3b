//! Checks of single strings, for [`crate::Schema::text`]. An error says what is expected, and doesn't repeat the field's name.

use std::net::IpAddr;

use fleetline_iothub::names::check_device_id;
use fleetline_iothub::sas::SasKey;
use fleetline_realtime_protocol::names::HubName;
use fleetline_realtime_protocol::negotiate::Transport;
use fleetline_realtime_protocol::upstream::{UpstreamSettings, Upstreams};
use x509_parser::certificate::X509Certificate;
use x509_parser::pem::parse_x509_pem;
use x509_parser::prelude::FromDer;

use crate::schema::Choice;
use crate::trusted_ca::RevocationLists;

type Checked = Result<(), String>;

/// The maximum length of a name that the user chooses.
const NAME_MAX: usize = 64;

fn require(is_valid: bool, error: impl FnOnce() -> String) -> Checked {
    if is_valid { Ok(()) } else { Err(error()) }
}

/// Accepts the values of an enumeration.
pub fn one_of(text: &str, choices: &[Choice]) -> Checked {
    let words: Vec<&str> = choices.iter().map(|choice| choice.value).collect();
    require(words.contains(&text), || format!("{text:?} is unknown: use {}", words.join(" or ")))
}

/// Accepts every string.
pub fn any(_: &str) -> Checked {
    Ok(())
}

/// Accepts every string except the empty string.
pub fn non_empty(text: &str) -> Checked {
    require(!text.is_empty(), || "must not be empty".to_owned())
}

/// Accepts 1 to 64 letters, digits, `-`, `_` and `.`.
pub fn name(text: &str) -> Checked {
    let plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    require(!text.is_empty() && text.len() <= NAME_MAX && text.bytes().all(plain), || {
        format!("{text:?} is not a valid name: use 1 to {NAME_MAX} letters, digits and - _ .")
    })
}

pub(crate) fn base64(text: &str) -> Checked {
    require(SasKey::from_base64(text).is_ok(), || {
        "this is not a key in Base64: generate one with `openssl rand -base64 32`, or omit it in the CLI"
            .to_owned()
    })
}

/// A key that is meant as plain text, such as `SAS_KEY_VALUE` of Microsoft's Event Hubs emulator. It has a character that Base64
/// lacks, so a Base64 key that was cut off is still refused.
pub(crate) fn is_text_key(text: &str) -> bool {
    let is_base64 = |byte: u8| byte.is_ascii_alphanumeric() || b"+/=".contains(&byte);
    let fits_connection_string = |byte: u8| byte.is_ascii_graphic() && !b";\"'".contains(&byte);
    text.len() >= 8 && text.bytes().all(fits_connection_string) && !text.bytes().all(is_base64)
}

pub(crate) fn policy_key(text: &str) -> Checked {
    if is_text_key(text) { Ok(()) } else { base64(text) }
}

pub(crate) fn devices(text: &str) -> Checked {
    check_device_id(text).map_err(|error| format!("{error}: use a device ID, or a prefix that ends in *"))
}

/// The name of a function app, as `broker/services/functions` accepts it.
pub(crate) fn app(text: &str) -> Checked {
    let plain = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-';
    require(!text.is_empty() && text.chars().all(plain), || {
        format!("{text:?} is not the name of a function app: use lowercase letters, digits and dashes")
    })
}

pub(crate) fn mask(text: &str) -> Checked {
    let (address, bits) = text.split_once('/').unwrap_or((text, "0"));
    let most = match address.parse() {
        Ok(IpAddr::V4(_)) => 32,
        Ok(IpAddr::V6(_)) => 128,
        Err(_) => {
            return Err(format!(
                "{text:?} is not an IP address or CIDR range, such as 10.1.2.3, 10.0.0.0/8 or fd00::/8"
            ));
        }
    };
    require(bits.parse::<u32>().is_ok_and(|bits| bits <= most), || {
        format!("{text:?} has an invalid prefix length: use 0 to {most}")
    })
}

pub(crate) fn host(text: &str) -> Checked {
    require(!text.is_empty() && !text.contains(['/', ' ', ';']), || {
        format!("{text:?} is not a host name: use one without a scheme or path, such as hub.example.com")
    })
}

/// `http://` or `https://`, and a host, without a path.
fn is_origin(text: &str) -> bool {
    let host = text.strip_prefix("https://").or_else(|| text.strip_prefix("http://"));
    host.is_some_and(|host| !host.is_empty() && !host.contains(['/', ' ', '?', '#', '@', '*']))
}

/// The URL of an OIDC issuer, or empty. Plain HTTP is allowed only for loopback addresses.
pub(crate) fn issuer(text: &str) -> Checked {
    let host = |rest: &str| rest.split('/').next().unwrap_or_default().to_owned();
    let is_loopback = |host: &str| {
        let name = host.rsplit_once(':').filter(|(_, port)| port.bytes().all(|byte| byte.is_ascii_digit()));
        let name = name.map_or(host, |(name, _)| name).trim_matches(['[', ']']);
        name == "localhost" || name.parse::<IpAddr>().is_ok_and(|address| address.is_loopback())
    };
    let is_one = match (text.strip_prefix("https://"), text.strip_prefix("http://")) {
        (Some(rest), _) => !host(rest).is_empty(),
        (_, Some(rest)) => is_loopback(&host(rest)),
        _ => text.is_empty(),
    };
    require(is_one && !text.contains([' ', '?', '#', '@']), || {
        format!(
            "{text:?} is not an issuer URL: use the iss claim of its tokens, such as https://login.example.com"
        )
    })
}

pub(crate) fn scope(text: &str) -> Checked {
    require(!text.is_empty() && text.bytes().all(|byte| byte.is_ascii_graphic()), || {
        format!("{text:?} is not a scope: list each scope separately, such as email")
    })
}

pub(crate) fn endpoint(text: &str) -> Checked {
    require(is_origin(text.trim_end_matches('/')), || {
        format!("{text:?} is not an endpoint: use a URL without a path, such as https://hub.example.com")
    })
}

pub(crate) fn origin(text: &str) -> Checked {
    require(text == "*" || is_origin(&text.to_ascii_lowercase()), || {
        format!(
            "{text:?} is not an origin: use a scheme and host without a trailing slash, such as https://app.example.com"
        )
    })
}

pub(crate) fn hub(text: &str) -> Checked {
    HubName::parse(text).map(drop).map_err(|error| format!("{text:?}: {error}"))
}

pub(crate) fn transport(text: &str) -> Checked {
    let names = Transport::ALL.map(Transport::name);
    let known = names.iter().any(|name| name.eq_ignore_ascii_case(text));
    require(known, || format!("{text:?} is unknown: use {}", names.join(" or ")))
}

/// A name in lowercase, as event hubs have.
pub(crate) fn lowercase_name(text: &str) -> Checked {
    let is_plain = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || b"-_.".contains(&byte);
    require(!text.is_empty() && text.len() <= NAME_MAX && text.bytes().all(is_plain), || {
        format!("{text:?} is not a valid name: use 1 to {NAME_MAX} lowercase letters, digits and - _ .")
    })
}

/// The URL of an MQTT broker.
pub(crate) fn broker(text: &str) -> Checked {
    let place = text.strip_prefix("mqtts://").or_else(|| text.strip_prefix("mqtt://"));
    let is_plain = |text: &str| !text.is_empty() && !text.contains(['@', '?', '#', ' ']);
    let host = place.map(|place| place.trim_end_matches('/'));
    require(host.is_some_and(|host| is_plain(host) && !host.contains('/')), || {
        format!(
            "{text:?} is not the address of a broker: use mqtts://HOST:PORT, or mqtt://HOST:PORT without TLS"
        )
    })
}

/// A topic filter of a bridge, which can also select the telemetry of devices.
pub(crate) fn routed_filter(text: &str) -> Checked {
    topic_filter(text.strip_prefix("$hub/devices/").unwrap_or(text))
}

pub(crate) fn topic_prefix(text: &str) -> Checked {
    require(!text.contains(['+', '#', '\0']) && !text.starts_with('$'), || {
        format!("{text:?} is not a topic prefix: it must not contain + or #, or start with $")
    })
}

/// A topic filter, which may also name the hub's own topics.
pub(crate) fn any_topic_filter(text: &str) -> Checked {
    let checked = fleetline_mqtt::validate_topic_filter(text);
    checked.map_err(|error| format!("{text:?} is not a topic filter: {error}"))
}

pub(crate) fn topic_filter(text: &str) -> Checked {
    any_topic_filter(text)?;
    require(!text.starts_with('$'), || format!("{text:?}: topics that begin with $ are reserved for the hub"))
}

/// A condition in the language of device queries.
pub(crate) fn condition(text: &str) -> Checked {
    let parsed = fleetline_query::parse_condition(text);
    parsed.map(drop).map_err(|error| format!("{text:?} is not a condition: {error}"))
}

pub(crate) fn categories(text: &str) -> Checked {
    let mut names = text.split(',').map(|name| name.trim().to_lowercase());
    require(names.all(|name| ["", "*", "connections", "messages"].contains(&name.as_str())), || {
        format!("{text:?} is unknown: use connections, messages or *")
    })
}

pub(crate) fn url_template(text: &str) -> Checked {
    let all = || "*".to_owned();
    let upstream = UpstreamSettings {
        url_template: text.to_owned(),
        hub_pattern: all(),
        category_pattern: all(),
        event_pattern: all(),
        auth: None,
    };
    require(Upstreams::new(vec![upstream]).is_ok(), || {
        format!(
            "{text:?} is not a valid URL template: use http:// or https:// and a fixed host, such as https://app.example.com/{{event}}"
        )
    })
}

/// A string with placeholders for values of a record.
pub(crate) fn template(text: &str) -> Checked {
    let is_level =
        |name: &str| name.strip_prefix("topic:").is_some_and(|at| at.parse::<u8>().is_ok_and(|at| at > 0));
    let is_known = |name: &str| {
        ["deviceId", "moduleId", "topic"].contains(&name) || name.starts_with("property:") || is_level(name)
    };
    let closed = |piece: &str| piece.split_once('}').is_some_and(|(name, _)| is_known(name));
    require(text.split('{').skip(1).all(closed), || {
        format!(
            "{text:?} has an unknown placeholder: the placeholders are {{deviceId}}, {{moduleId}}, {{property:NAME}}, {{topic}} and {{topic:2}}"
        )
    })
}

pub(crate) fn certificate(text: &str) -> Checked {
    if text.contains("PRIVATE KEY-----") {
        return Err("this contains a private key: remove it, and give only the certificate".to_owned());
    }
    let is_one = parse_x509_pem(text.as_bytes())
        .is_ok_and(|(_, pem)| X509Certificate::from_der(&pem.contents).is_ok());
    require(is_one, || {
        "this is not a certificate in PEM, which begins with -----BEGIN CERTIFICATE-----".to_owned()
    })
}

/// None, one, or several behind each other.
pub(crate) fn revocation_lists(text: &str) -> Checked {
    RevocationLists::parse(text).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(check: fn(&str) -> Checked, good: &[&str], bad: &[&str]) {
        for text in good {
            assert_eq!(check(text), Ok(()), "{text}");
        }
        for text in bad {
            assert!(check(text).is_err(), "{text}");
        }
    }

    #[test]
    fn texts() {
        check(name, &["a", "plant-7_b.c"], &["", "a b", "ä", &"n".repeat(65)]);
        check(base64, &["a2V5"], &["", "key!"]);
        check(
            policy_key,
            &["a2V5", "SAS_KEY_VALUE"],
            &["", "a_b", "a2V5a2V5a", "SAS;KEY_VALUE", "SAS KEY VALUE"],
        );
        check(devices, &["truck-7", "truck-*", "*"], &["", "a b", "a b*"]);
        check(
            mask,
            &["10.0.0.0/8", "10.0.0.1", "fd00::/8"],
            &["10.0.0.0/33", "x/8", "", "10.0.0.0/", "10.1/8"],
        );
        check(host, &["hub.example.com"], &["", "https://hub", "hub/devices"]);
        check(endpoint, &["https://hub", "http://hub:8080/"], &["hub", "ftp://hub", "https://hub/x"]);
        check(origin, &["*", "https://App:8443"], &["app", "https://app/", "https://app/page", "https://"]);
        check(
            issuer,
            &["", "https://a.b/realms/x", "http://localhost:8080/x", "http://127.0.0.1", "http://[::1]:1/"],
            &[
                "a.b",
                "http://a.b",
                "http://localhost.a.b",
                "https://",
                "https:///x",
                "https://a b",
                "https://a?b=c",
            ],
        );
        check(scope, &["email", "api://hub/.default"], &["", "a b"]);
        check(hub, &["Chat"], &["1", "a-b", ""]);
        check(transport, &["WebSockets", "longPolling"], &["", "polling"]);
        check(categories, &["*", "connections, messages", ""], &["connected"]);
        check(url_template, &["https://f/{hub}/{event}"], &["", "ftp://f", "https://{hub}/x", "https:// f"]);
        check(
            template,
            &["", "d/{deviceId}/{property:a}", "}", "{topic}/{topic:2}"],
            &["{", "{deviceId", "{device}", "{topic:0}", "{topic:x}"],
        );
        check(lowercase_name, &["machines", "a-1.b_c"], &["", "Machines", "messages/events", "a b"]);
        check(
            broker,
            &["mqtts://b.example:8883", "mqtt://10.0.0.7", "mqtt://[::1]:1883/"],
            &["", "b.example", "mqtt://", "mqtts://u:p@b", "https://b", "mqtt://b/x"],
        );
        check(routed_filter, &["a/#", "$hub/devices/+/messages"], &["$SYS/#", "$hub/#"]);
        check(topic_prefix, &["", "plant/"], &["+/", "a#", "$a/"]);
        check(topic_filter, &["#", "a/+/b", "site/%{site}/%u"], &["", "a/#/b", "a+", "$SYS/#"]);
        check(condition, &["attributes.site = 'north'"], &["", "attributes.site = ", "site == 'north'"]);
        check(certificate, &[], &["", "-----BEGIN CERTIFICATE-----\nAA==\n-----END CERTIFICATE-----"]);
        let error = certificate("-----BEGIN EC PRIVATE KEY-----").unwrap_err();
        assert!(error.contains("contains a private key"), "{error}");
    }
}
