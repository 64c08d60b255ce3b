//! Shared access policies: two keys, and the permissions of whoever signs a token with one of them.
//!
//! The hub setting `policies` stores them by name. An OIDC role is a policy without keys ([`crate::oidc::Role`]).

use std::collections::BTreeMap;

use fleetline_iothub::sas::{SasKey, SasToken};
use serde::{Deserialize, Deserializer, Serialize};

/// A permission of a policy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Right {
    /// Read identities and statistics.
    RegistryRead,
    /// Change identities; includes reading.
    RegistryWrite,
    /// Use twins, direct methods, cloud-to-device messages, feedback and queries.
    ServiceConnect,
    /// Act as a device.
    DeviceConnect,
    /// Read all keys, and change settings, functions, workflows, streams and consumer groups.
    Manage,
}

impl Right {
    /// The name in the setting `policies`.
    pub const fn name(self) -> &'static str {
        match self {
            Right::RegistryRead => "registryRead",
            Right::RegistryWrite => "registryWrite",
            Right::ServiceConnect => "serviceConnect",
            Right::DeviceConnect => "deviceConnect",
            Right::Manage => "manage",
        }
    }
}

/// The auditor's action. It needs no permission, so a policy has it only if it lists it.
pub(crate) const READ_AUDIT_LOG: &str = "audit/read";

/// The item of a stored list that stands for all devices or actions.
const ALL: &str = "*";

/// A shared access policy. A list that is only `*` in the setting is empty here. The setting itself has no empty list.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Policy {
    /// The policy's permissions.
    pub rights: Vec<Right>,
    /// Base64, or a plain text that only Event Hubs clients can sign with.
    pub primary_key: String,
    /// Like the primary key.
    pub secondary_key: String,
    /// Restricts the policy to these device IDs, or prefixes that end in `*`. If empty, it covers all devices.
    #[serde(default, deserialize_with = "limits", skip_serializing_if = "Vec::is_empty")]
    pub devices: Vec<String>,
    /// Restricts the policy to these Azure IoT Hub actions, such as `twins/read` or `directMethods/invoke/action`. A
    /// leading `!` excludes an action. With `*`, or without a granted action, all other actions that its permissions cover
    /// are allowed.
    #[serde(default, deserialize_with = "limits", skip_serializing_if = "Vec::is_empty")]
    pub actions: Vec<String>,
    /// Restricts the policy to these named streams, or prefixes that end in `*`. It then covers nothing else.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub streams: Vec<String>,
}

fleetline_types::debug_without_secrets!(Policy { rights, devices, actions, streams });

fn limits<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<String>, D::Error> {
    let items = Vec::<String>::deserialize(deserializer)?;
    Ok(if items == [ALL] { Vec::new() } else { items })
}

impl Policy {
    /// Whether the policy may change the hub's settings, and so can give itself any other permission.
    pub fn is_administrator(&self) -> bool {
        self.allows(Right::Manage) && self.devices.is_empty() && self.covers_action("settings/write")
    }

    /// Whether the policy has a permission. Writing identities includes reading them.
    pub fn allows(&self, right: Right) -> bool {
        let writes = self.rights.contains(&Right::RegistryWrite);
        self.rights.contains(&right) || (right == Right::RegistryRead && writes)
    }

    /// Whether the policy covers this device.
    pub fn covers_device(&self, device: &str) -> bool {
        covers(&self.devices, device)
    }

    /// Whether the policy's `actions` cover this action name.
    pub fn covers_action(&self, action: &str) -> bool {
        let is_implied = action != READ_AUDIT_LOG && !self.lists_actions();
        !self.excludes(action) && (is_implied || self.actions.iter().any(|name| name == action))
    }

    /// Whether the policy's `actions` exclude this action name with `!`.
    pub(crate) fn excludes(&self, action: &str) -> bool {
        self.actions.iter().any(|name| name.strip_prefix('!') == Some(action))
    }

    /// Whether the policy has only the actions that it lists.
    pub(crate) fn lists_actions(&self) -> bool {
        !self.actions.iter().any(|name| name == ALL) && self.actions.iter().any(|name| !name.starts_with('!'))
    }

    /// Whether the token is signed with one of its keys.
    pub fn signed(&self, token: &SasToken) -> bool {
        self.signing_key(token).is_some()
    }

    /// The key that has signed the token.
    pub(crate) fn signing_key(&self, token: &SasToken) -> Option<&str> {
        [&self.primary_key, &self.secondary_key]
            .into_iter()
            .find(|key| SasKey::from_base64(key).is_ok_and(|key| token.verify(&key)))
            .map(String::as_str)
    }
}

/// Whether a device ID matches one of the patterns. An empty list matches every device.
pub fn covers(patterns: &[String], device: &str) -> bool {
    let fits = |pattern: &String| match pattern.strip_suffix('*') {
        Some(prefix) => device.starts_with(prefix),
        None => device == pattern,
    };
    patterns.is_empty() || patterns.iter().any(fits)
}

/// Whether a stream's name matches one of the patterns, ignoring case.
pub(crate) fn lists_stream(patterns: &[String], stream: &str) -> bool {
    patterns.iter().any(|pattern| match pattern.strip_suffix('*') {
        Some(prefix) => stream.get(..prefix.len()).is_some_and(|start| start.eq_ignore_ascii_case(prefix)),
        None => stream.eq_ignore_ascii_case(pattern),
    })
}

/// The policies that every new hub has, with these keys (primary and secondary each).
pub fn default_policies(mut key: impl FnMut() -> String) -> BTreeMap<String, Policy> {
    use Right::{DeviceConnect, Manage, RegistryRead, RegistryWrite, ServiceConnect};
    let all = [RegistryRead, RegistryWrite, ServiceConnect, DeviceConnect, Manage];
    let rows: [(&str, &[Right]); 5] = [
        ("iothubowner", &all),
        ("service", &[ServiceConnect]),
        ("device", &[DeviceConnect]),
        ("registryRead", &[RegistryRead]),
        ("registryReadWrite", &[RegistryRead, RegistryWrite]),
    ];
    let policy = |(name, rights): (&str, &[Right])| {
        let policy = Policy {
            rights: rights.to_vec(),
            primary_key: key(),
            secondary_key: key(),
            devices: Vec::new(),
            actions: Vec::new(),
            streams: Vec::new(),
        };
        (name.to_owned(), policy)
    };
    rows.into_iter().map(policy).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Policies may be limited to devices and actions; writing identities includes reading them.
    #[test]
    fn policies() {
        let mut policies = default_policies(|| "a2V5".to_owned());
        let writer = policies.get_mut("registryReadWrite").unwrap();
        assert!(writer.allows(Right::RegistryRead) && !writer.allows(Right::ServiceConnect));
        assert!(writer.covers_device("a") && writer.covers_action("twins/read"));
        writer.devices = vec!["plant-*".into(), "one".into()];
        writer.actions = vec!["twins/read".into()];
        assert!(
            writer.covers_device("plant-7") && writer.covers_device("one") && !writer.covers_device("ones")
        );
        assert!(writer.covers_action("twins/read") && !writer.covers_action("twins/write"));
        writer.actions = vec!["!functions/write".into()];
        assert!(writer.covers_action("twins/read") && !writer.covers_action("functions/write"));
        writer.actions.push("functions/read".into());
        assert!(writer.covers_action("functions/read") && !writer.covers_action("twins/read"));
        writer.actions.push("*".into());
        assert!(writer.covers_action("twins/read") && !writer.covers_action("functions/write"));
    }
}
