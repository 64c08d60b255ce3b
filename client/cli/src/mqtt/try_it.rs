//! The command that `mqtt client create` prints for trying a new client.
//!
//! Invariant: the command does something that the client's own rules allow, and a shell passes each word on unchanged.

use std::path::Path;

use fleetline_acl::Permissions;
use fleetline_acl::filter::Subject;

use super::stored::Client;

/// The client ID in the command, where a rule depends on it.
const CLIENT_ID: &str = "try-it";

/// Where the hub serves MQTT over TLS.
pub(super) struct Broker<'a> {
    pub(super) host: &'a str,
    pub(super) port: u16,
    /// `None` if the system's CAs verify the hub.
    pub(super) authority: Option<&'a Path>,
}

fn quoted(word: &str) -> String {
    let is_plain = |char: char| char.is_ascii_alphanumeric() || "-_./:@".contains(char);
    if !word.is_empty() && word.chars().all(is_plain) {
        return word.to_owned();
    }
    format!("'{}'", word.replace('\'', r"'\''"))
}

/// A topic that a filter matches.
fn example(filter: &str) -> String {
    filter.replace('+', "1").replace('#', "state")
}

/// `None` if the client is disabled, or its own rules allow nothing.
pub(super) fn command(broker: &Broker<'_>, name: &str, password: &str, client: &Client) -> Option<String> {
    if client.disabled {
        return None;
    }
    let subject =
        Subject { name: Some(name), client_id: Some(CLIENT_ID), attributes: Some(&client.attributes) };
    let permissions = Permissions::new(&client.rules, subject);
    let filters = permissions.filters();
    let topic =
        filters.publish.iter().map(|filter| example(filter)).find(|topic| permissions.may_publish(topic));
    let (program, action) = match topic {
        Some(topic) => ("mosquitto_pub", format!("-t {} -m on", quoted(&topic))),
        None => {
            let filter = filters.subscribe.iter().find(|filter| permissions.may_receive_some(filter))?;
            ("mosquitto_sub", format!("-t {} -v", quoted(filter)))
        }
    };
    let needs_id = client.rules.filters().any(|filter| filter.contains("%c"));
    let id = if needs_id { format!(" -i {CLIENT_ID}") } else { String::new() };
    let [host, name, password] = [broker.host, name, password].map(quoted);
    let trust = match broker.authority {
        Some(path) => format!("--cafile {}", quoted(&path.to_string_lossy())),
        None => "--tls-use-os-certs".to_owned(),
    };
    Some(format!("{program} -h {host} -p {} {trust} -u {name} -P {password}{id} {action}", broker.port))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_command_does_what_the_client_may_do() {
        let broker = Broker { host: "hub", port: 18883, authority: Some(Path::new("my data/ca.pem")) };
        let login = r"-h hub -p 18883 --cafile 'my data/ca.pem' -u 'o'\''k' -P pw";
        let cases = [
            (
                json!({ "publish": ["clients/%u/#"] }),
                Some(r"mosquitto_pub … -t 'clients/o'\''k/state' -m on"),
            ),
            (json!({ "publish": ["site/+/state"] }), Some("mosquitto_pub … -t site/1/state -m on")),
            (json!({ "subscribe": ["#"] }), Some("mosquitto_sub … -t '#' -v")),
            (json!({ "publish": ["a", "b"], "denyPublish": ["a"] }), Some("mosquitto_pub … -t b -m on")),
            (
                json!({ "publish": ["%{site}/%c"], "attributes": { "site": 7 } }),
                Some("mosquitto_pub … -i try-it -t 7/try-it -m on"),
            ),
            (json!({ "publish": ["#"], "disabled": true }), None),
            (json!({ "publish": ["$SYS/#", "%{site}"] }), None),
        ];
        for (client, expected) in cases {
            let found = command(&broker, "o'k", "pw", &serde_json::from_value(client).unwrap());
            assert_eq!(found, expected.map(|line| line.replace('…', login)));
        }
    }
}
