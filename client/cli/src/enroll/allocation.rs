//! The flags of `fleetline enroll` that choose a device's hub and the issuer of its certificate.

use clap::Args;
use fleetline_values::parse_bool;
use serde_json::{Value, json};

/// A field that isn't given keeps its value, and an empty value removes it.
#[derive(Args, Debug, Default)]
pub(super) struct Allocation {
    /// Assign devices only to this hub: this hub's host name, or a host in the setting `linked-hubs`. Can be repeated. An empty
    /// value allows all hubs again.
    #[arg(long, value_name = "HOST")]
    assign_to: Vec<String>,
    /// Let this webhook choose the hub. An empty value removes the webhook.
    #[arg(long, value_name = "URL")]
    webhook: Option<String>,
    /// Whether a device that registers again stays in its hub, even if another hub would be chosen now.
    #[arg(long, value_name = "BOOL", value_parser = parse_bool)]
    #[arg(num_args = 0..=1, default_missing_value = "true", require_equals = true)]
    #[arg(conflicts_with = "reset_twin")]
    keep_hub: Option<bool>,
    /// Let this issuer sign the certificates that devices ask for. See `fleetline enroll issuer`. An empty value removes the issuer.
    #[arg(long, value_name = "NAME")]
    issuer: Option<String>,
}

impl Allocation {
    pub(super) fn apply(&self, enrollment: &mut Value) {
        if !self.assign_to.is_empty() {
            enrollment["iotHubs"] = self.assign_to.iter().filter(|host| !host.is_empty()).cloned().collect();
            enrollment["iotHubHostName"] = Value::Null;
        }
        let is_custom =
            self.webhook.as_ref().map_or(enrollment["allocationPolicy"] == "custom", |url| !url.is_empty());
        if let Some(url) = &self.webhook {
            enrollment["customAllocationDefinition"] =
                json!(is_custom.then(|| json!({ "webhookUrl": url, "apiVersion": "2021-10-01" })));
        }
        if self.webhook.is_some() || !self.assign_to.is_empty() {
            let is_static = enrollment["iotHubs"].as_array().is_some_and(|hubs| hubs.len() == 1);
            let without_webhook = if is_static { "static" } else { "hashed" };
            enrollment["allocationPolicy"] = json!(if is_custom { "custom" } else { without_webhook });
        }
        // For an enrollment that can change its hub already, `false` must not undo --reset-twin.
        let moves = enrollment["reprovisionPolicy"]["updateHubAssignment"] == true;
        if let Some(keeps) = self.keep_hub.filter(|keeps| *keeps || !moves) {
            enrollment["reprovisionPolicy"] =
                json!({ "updateHubAssignment": !keeps, "migrateDeviceData": !keeps });
        }
        if let Some(issuer) = &self.issuer {
            // The SDKs expect all three names. The hub uses only the name of the CA.
            let names = [
                ("namespaceName", "default"),
                ("certificateAuthorityName", issuer),
                ("certificatePolicyName", "default"),
            ];
            for (field, name) in names {
                enrollment[field] = json!((!issuer.is_empty()).then_some(name));
            }
            enrollment["credentialPolicyName"] = Value::Null;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_policy_follows_from_the_hubs_and_the_webhook() {
        let mut enrollment = json!({});
        for (hosts, webhook, policy) in [
            (&["a"][..], None, "static"),
            (&["a", "b"], None, "hashed"),
            (&[], Some("https://hook"), "custom"),
            (&["a"], None, "custom"),
            (&[], Some(""), "static"),
            (&[""], None, "hashed"),
        ] {
            let assign_to = hosts.iter().map(|host| (*host).to_owned()).collect();
            Allocation { assign_to, webhook: webhook.map(str::to_owned), ..Allocation::default() }
                .apply(&mut enrollment);
            assert_eq!(enrollment["allocationPolicy"], policy, "{enrollment}");
            assert_eq!(enrollment["customAllocationDefinition"].is_object(), policy == "custom");
        }
        assert_eq!(enrollment["iotHubs"], json!([]));
    }
}
