//! The setting `linked-hubs`: other hubs to which the provisioning service may assign devices.

use std::collections::BTreeMap;

use fleetline_iothub::connection_string::ConnectionString;
use serde_json::Value;

use crate::{Problem, Schema, Setting, checks, setting_struct};

/// The other hubs, and this hub's own weight.
pub const LINKED_HUBS: Setting<LinkedHubs> = Setting::new(
    "linked-hubs",
    "other hubs to which devices can be provisioned",
    LinkedHubs::SCHEMA,
)
.with_remarks(
    "A device whose enrollment names no hub is allocated by the weights, and may move to a new hub when it \
             registers again.",
)
.with_example(
    r#"{
  "ownWeight": 2,
  "hubs": { "west": { "host": "west.example.com", "weight": 1 } }
}"#,
)
.with_check(check_distinct_hosts);

const WEIGHT: Schema = Schema::number(0..=1000);

setting_struct! {
    /// The value of [`LINKED_HUBS`].
    #[non_exhaustive]
    pub struct LinkedHubs {
        /// This hub's share of the devices that are allocated by weight.
        pub own_weight: u64 = 1 => WEIGHT,
        /// The other hubs by name.
        pub hubs: BTreeMap<String, LinkedHub> => Schema::map("HUB", checks::name, &LinkedHub::SCHEMA, 50),
    }
}

setting_struct! {
    /// Another hub.
    #[non_exhaustive]
    pub struct LinkedHub {
        /// The host name that devices connect to, and by which enrollments and webhooks name the hub.
        pub host: String => Schema::text(checks::host).required(),
        /// A connection string of the hub with the permissions `registryWrite` and `serviceConnect`. No device can be assigned to
        /// the hub without it.
        pub connection_string: String => Schema::secret(service_connection_string),
        /// The hub's share of the devices that are allocated by weight. With 0, it gets only the devices that a static
        /// enrollment or a webhook assigns to it.
        pub weight: u64 = 1 => WEIGHT,
        /// The CA certificate of the hub's HTTPS endpoint (PEM). The default is the system's CAs.
        pub authority: String => Schema::text(optional_certificate).pem(),
    }
}

fn service_connection_string(text: &str) -> Result<(), String> {
    if text.is_empty() {
        return Ok(());
    }
    let parsed = ConnectionString::parse(text).map_err(|error| error.to_string())?;
    match (parsed.shared_access_key_name, parsed.shared_access_key) {
        (Some(_), Some(key)) => {
            checks::base64(&key).map_err(|_| "its SharedAccessKey is not Base64".to_owned())
        }
        _ => Err("use the connection string of a policy, which has SharedAccessKeyName and SharedAccessKey"
            .to_owned()),
    }
}

fn optional_certificate(text: &str) -> Result<(), String> {
    if text.is_empty() { Ok(()) } else { checks::certificate(text) }
}

fn check_distinct_hosts(value: &Value, out: &mut Vec<Problem>) {
    let mut names = BTreeMap::new();
    for (name, hub) in value["hubs"].as_object().into_iter().flatten() {
        if let Some(other) =
            hub["host"].as_str().and_then(|host| names.insert(host.to_ascii_lowercase(), name))
        {
            out.push(Problem::new(
                &format!("hubs.{name}.host"),
                format!("the hub {other} has the same host"),
            ));
        }
    }
}
