//! Checks a connection before it is stored, with the parsers and the address rule that its calls will use.
//!
//! Names are not resolved here, because a name can lead elsewhere later. Every call applies the address rule again.

use std::net::{IpAddr, SocketAddr};

use fleetline_outbound::{AddressRule, OutboundError, Scope, Url, check_authority};
use fleetline_workflow::connectors::{Connection, Smtp, SmtpSecurity};
use http::{HeaderName, HeaderValue};
use lettre::message::Mailbox;

/// Checks the addresses, headers and certificates of a connection.
///
/// # Errors
/// A text that names the field. It quotes no secret.
pub(crate) fn check(connection: &Connection, rule: &AddressRule) -> Result<(), String> {
    let url = |field: &str, text: &str| check_url(text, rule).map_err(|reason| format!("{field}: {reason}"));
    match connection {
        Connection::Smtp(server) => check_smtp(server, rule),
        Connection::Chat(chat) => {
            if !chat.url.is_empty() {
                url("url", &chat.url)?;
            } else if chat.channels.is_empty() {
                return Err("a chat connection needs url or channels".to_owned());
            }
            chat.channels.iter().try_for_each(|(name, text)| url(&format!("channels.{name}"), text))
        }
        Connection::OAuth(client) => url("tokenUrl", &client.token_url),
        Connection::Url(target) => {
            url("url", &target.url)?;
            target.headers.iter().try_for_each(|(name, value)| parse_header(name, value).map(drop))
        }
        Connection::Stream(_) | Connection::Function(_) | Connection::Request => Ok(()),
    }
}

/// Checks a URL that an operator has written.
///
/// # Errors
/// The URL is malformed, or its host is an address that the rule forbids.
pub(crate) fn check_url(url: &str, rule: &AddressRule) -> Result<(), String> {
    let url = parse_url(url).map_err(|error| error.to_string())?;
    let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']);
    check_address(host, url.port_or_known_default().unwrap_or_default(), rule)
}

/// Parses an `http` or `https` URL.
pub(crate) fn parse_url(text: &str) -> Result<Url, OutboundError> {
    Url::parse(text)
        .ok()
        .filter(|url| matches!(url.scheme(), "http" | "https"))
        .ok_or(OutboundError::InvalidUrl)
}

/// Parses a header.
pub(crate) fn parse_header(name: &str, value: &str) -> Result<(HeaderName, HeaderValue), String> {
    let parsed =
        HeaderName::try_from(name.trim()).map_err(|_| format!("{name:?} is not a valid header name"))?;
    let value = HeaderValue::try_from(value.trim());
    Ok((parsed, value.map_err(|_| format!("the header {name} contains a control character"))?))
}

/// The port of a mail server.
pub(crate) fn smtp_port(server: &Smtp) -> u16 {
    match (server.port, server.security) {
        (0, SmtpSecurity::StartTls) => 587,
        (0, SmtpSecurity::Tls) => 465,
        (0, SmtpSecurity::None) => 25,
        (port, _) => port,
    }
}

fn check_address(host: &str, port: u16, rule: &AddressRule) -> Result<(), String> {
    let Ok(ip) = host.parse() else { return Ok(()) };
    rule.check(SocketAddr::new(ip, port), Scope::Standard).map_err(|refusal| refusal.to_string())
}

fn check_smtp(server: &Smtp, rule: &AddressRule) -> Result<(), String> {
    if server.host.parse::<IpAddr>().is_err()
        && !matches!(url::Host::parse(&server.host), Ok(url::Host::Domain(_)))
    {
        return Err("host must be a name or an IP address, without a scheme or a port".to_owned());
    }
    check_address(&server.host, smtp_port(server), rule).map_err(|reason| format!("host: {reason}"))?;
    server.from.parse::<Mailbox>().map_err(|_| format!("from: {:?} is not a mail address", server.from))?;
    if !server.oauth.is_empty() && !server.password.is_empty() {
        return Err("give either password or oauth".to_owned());
    }
    if server.oauth.is_empty() && server.username.is_empty() != server.password.is_empty() {
        return Err("give both username and password, or neither".to_owned());
    }
    if !server.authority.is_empty() && check_authority(&server.authority).is_err() {
        return Err("authority must contain certificates in PEM".to_owned());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_wrong_connection_is_refused_without_quoting_its_secret() {
        let rule = AddressRule::new("192.0.2.0/24", &[]).unwrap();
        let checked = |json| check(&Connection::from_json(&json).unwrap(), &rule);
        assert_eq!(
            checked(json!({ "kind": "smtp", "host": "192.0.2.1", "from": "Plant <a@example.com>" })),
            Ok(())
        );
        for (connection, expected) in [
            (
                json!({ "kind": "smtp", "host": "mail:25", "from": "a@example.com" }),
                "without a scheme or a port",
            ),
            (json!({ "kind": "smtp", "host": "10.0.0.7", "from": "a@example.com" }), "outbound_networks"),
            (json!({ "kind": "smtp", "host": "mail", "from": "plant" }), "not a mail address"),
            (
                json!({ "kind": "smtp", "host": "mail", "from": "a@example.com", "password": "s3cret" }),
                "username",
            ),
            (
                json!({ "kind": "smtp", "host": "mail", "from": "a@example.com", "authority": "ca.pem" }),
                "PEM",
            ),
            (
                json!({ "kind": "smtp", "host": "m", "from": "a@example.com", "password": "s3cret", "oauth": "o" }),
                "either password or oauth",
            ),
            (json!({ "kind": "chat" }), "url or channels"),
            (json!({ "kind": "chat", "channels": { "ops": "ftp://chat/s3cret" } }), "channels.ops"),
            (json!({ "kind": "url", "url": "http://0x0a000007/s3cret" }), "10.0.0.7"),
            (json!({ "kind": "url", "url": "http://erp", "headers": { "key": "s3cret\nx" } }), "header key"),
        ] {
            let error = checked(connection).unwrap_err();
            assert!(error.contains(expected) && !error.contains("s3cret"), "{error}");
        }
    }
}
