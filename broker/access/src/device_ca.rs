//! The certificate authorities (CAs) that may issue device certificates, as the hub setting `authorities` stores them.
//!
//! Certificate chains are verified by the TLS listener (`broker/frontends/listener`), not here.

use serde::{Deserialize, Serialize};

use crate::policy::covers;

/// A CA whose certificates devices may present.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct DeviceAuthority {
    /// The CA certificate in PEM format.
    pub pem: String,
    /// The CA admits no device.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub inactive: bool,
    /// Restricts the CA to these device IDs, or prefixes that end in `*`. If empty, it covers all devices.
    #[serde(default)]
    pub devices: Vec<String>,
    /// Certificate revocation lists (PEM) of this CA and of its intermediate CAs, if any.
    #[serde(default)]
    pub crl: String,
}

impl DeviceAuthority {
    /// Whether the CA may issue a certificate for this device.
    pub fn covers_device(&self, device: &str) -> bool {
        covers(&self.devices, device)
    }
}
