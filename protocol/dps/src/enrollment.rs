//! The JSON of the service API: enrollments, their attestation mechanisms, and bulk operations.
//!
//! An individual enrollment and an enrollment group have the same fields except for their IDs, so they share one type.

use std::fmt;

use serde::{Deserialize, Deserializer, Serialize};
use serde_json::{Map, Value};

use crate::registration::RegistrationState;

/// Reads `null` as the default value.
pub(crate) fn or_default<'de, D: Deserializer<'de>, T: Deserialize<'de> + Default>(
    from: D,
) -> Result<T, D::Error> {
    Ok(Option::deserialize(from)?.unwrap_or_default())
}

/// An individual enrollment or an enrollment group.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Enrollment {
    /// The ID of an individual enrollment.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub registration_id: Option<String>,
    /// The ID of an enrollment group.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub enrollment_group_id: Option<String>,
    /// The device ID for an individual enrollment. The default is the registration ID.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub device_id: Option<String>,
    /// The last registration of an individual enrollment. Only responses have it.
    #[serde(skip_serializing_if = "Option::is_none", skip_deserializing)]
    pub registration_state: Option<RegistrationState>,
    /// Free-form information about the device.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub optional_device_information: Option<Value>,
    /// How devices prove their identity.
    #[serde(deserialize_with = "or_default")]
    pub attestation: Attestation,
    /// The capabilities of the identities.
    #[serde(deserialize_with = "or_default")]
    pub capabilities: Capabilities,
    /// The twin of a new identity.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub initial_twin: Option<InitialTwin>,
    /// Whether devices may register. A request that omits the status keeps the stored status.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub provisioning_status: Option<ProvisioningStatus>,
    /// The policy for a device that registers again.
    #[serde(deserialize_with = "or_default")]
    pub reprovision_policy: ReprovisionPolicy,
    /// How a hub is chosen.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub allocation_policy: Option<AllocationPolicy>,
    /// The hub of the policy `static`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub iot_hub_host_name: Option<String>,
    /// The hubs to choose from. If empty, all hubs are candidates.
    #[serde(skip_serializing_if = "Vec::is_empty", deserialize_with = "or_default")]
    pub iot_hubs: Vec<String>,
    /// The webhook of the policy `custom`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub custom_allocation_definition: Option<CustomAllocation>,
    /// Enables certificate issuance in the API version 2025-07-01-preview.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub credential_policy_name: Option<String>,
    /// Enables certificate issuance, together with the next two fields.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub namespace_name: Option<String>,
    /// The CA that issues certificates.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub certificate_authority_name: Option<String>,
    /// The policy of that CA.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub certificate_policy_name: Option<String>,
    /// When the enrollment was created. The service sets it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub created_date_time_utc: Option<String>,
    /// When the enrollment was last changed. The service sets it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_updated_date_time_utc: Option<String>,
    /// The ETag. The service sets it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub etag: Option<String>,
}

impl Enrollment {
    /// The ID of the group, or else the registration ID.
    pub fn id(&self) -> &str {
        self.enrollment_group_id.as_deref().or(self.registration_id.as_deref()).unwrap_or_default()
    }

    /// Whether devices may register.
    pub fn is_enabled(&self) -> bool {
        self.provisioning_status != Some(ProvisioningStatus::Disabled)
    }

    /// The enrollment without its symmetric keys.
    pub fn without_keys(mut self) -> Enrollment {
        if let Some(keys) = &mut self.attestation.symmetric_key {
            *keys = SymmetricKeys::default();
        }
        self
    }
}

/// Whether the devices of an enrollment may register.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum ProvisioningStatus {
    /// They may register.
    #[default]
    #[serde(alias = "Enabled")]
    Enabled,
    /// They are refused.
    #[serde(alias = "Disabled")]
    Disabled,
}

/// The capabilities of an identity.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Capabilities {
    /// Whether it is an IoT Edge device.
    #[serde(deserialize_with = "or_default")]
    pub iot_edge: bool,
}

/// The twin of a new identity.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct InitialTwin {
    /// The tags.
    #[serde(deserialize_with = "or_default")]
    pub tags: Map<String, Value>,
    /// The properties.
    #[serde(deserialize_with = "or_default")]
    pub properties: InitialProperties,
}

/// The properties of an [`InitialTwin`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct InitialProperties {
    /// The desired properties.
    #[serde(deserialize_with = "or_default")]
    pub desired: Map<String, Value>,
}

/// The policy for a device that registers again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ReprovisionPolicy {
    /// Whether the hub is chosen again.
    pub update_hub_assignment: bool,
    /// Whether the device keeps its twin when the hub is chosen again.
    pub migrate_device_data: bool,
}

impl Default for ReprovisionPolicy {
    fn default() -> ReprovisionPolicy {
        ReprovisionPolicy { update_hub_assignment: true, migrate_device_data: true }
    }
}

impl ReprovisionPolicy {
    /// Whether a registration resets the twin to the initial twin.
    pub fn resets_twin(self) -> bool {
        self.update_hub_assignment && !self.migrate_device_data
    }
}

/// How a hub is chosen for a device.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum AllocationPolicy {
    /// By a weighted hash of the registration ID.
    #[serde(alias = "Hashed")]
    Hashed,
    /// By the lowest latency.
    #[serde(alias = "GeoLatency", alias = "geolatency")]
    GeoLatency,
    /// The enrollment names the hub.
    #[serde(alias = "Static")]
    Static,
    /// A webhook decides.
    #[serde(alias = "Custom")]
    Custom,
}

/// The webhook of a custom allocation.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct CustomAllocation {
    /// Its URL.
    #[serde(deserialize_with = "or_default")]
    pub webhook_url: String,
    /// The API version of its requests.
    #[serde(deserialize_with = "or_default")]
    pub api_version: String,
}

fleetline_types::debug_without_secrets!(CustomAllocation { api_version });

/// How devices prove their identity. Only the field for its type is set.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Attestation {
    /// The type.
    #[serde(rename = "type")]
    pub kind: AttestationType,
    /// For the type `tpm`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tpm: Option<TpmAttestation>,
    /// For the type `x509`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub x509: Option<X509Attestation>,
    /// For the type `symmetricKey`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub symmetric_key: Option<SymmetricKeys>,
}

/// The type of an [`Attestation`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum AttestationType {
    /// No type was given.
    #[default]
    None,
    /// A trusted platform module.
    #[serde(alias = "Tpm")]
    Tpm,
    /// A certificate.
    #[serde(alias = "X509")]
    X509,
    /// A symmetric key.
    #[serde(alias = "SymmetricKey", alias = "symmetrickey")]
    SymmetricKey,
}

/// The public keys of a TPM, each a TPM2B_PUBLIC in Base64.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct TpmAttestation {
    /// The endorsement key.
    #[serde(deserialize_with = "or_default")]
    pub endorsement_key: String,
    /// The storage root key.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub storage_root_key: Option<String>,
}

/// Two keys in Base64. An empty key in a request keeps the stored key, or is generated.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct SymmetricKeys {
    /// The primary key.
    #[serde(skip_serializing_if = "String::is_empty", deserialize_with = "or_default")]
    pub primary_key: String,
    /// The secondary key.
    #[serde(skip_serializing_if = "String::is_empty", deserialize_with = "or_default")]
    pub secondary_key: String,
}

impl fmt::Debug for SymmetricKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SymmetricKeys(..)")
    }
}

/// The certificates of an enrollment. Exactly one field is set.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct X509Attestation {
    /// The device's own certificates, for an individual enrollment.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub client_certificates: Option<Pair<Certificate>>,
    /// The CA certificates of a group.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub signing_certificates: Option<Pair<Certificate>>,
    /// The names of CAs in the hub setting `authorities`, for a group.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ca_references: Option<Pair<String>>,
}

/// A primary and a secondary value, which allows rotation.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pair<T> {
    /// The primary value.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub primary: Option<T>,
    /// The secondary value.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub secondary: Option<T>,
}

impl<T> Pair<T> {
    /// The values that are set.
    pub fn iter(&self) -> impl Iterator<Item = &T> {
        self.primary.iter().chain(&self.secondary)
    }
}

/// A certificate of an enrollment.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Certificate {
    /// The certificate in PEM, or in DER and Base64. Responses omit it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub certificate: Option<String>,
    /// Its description. In a request, it stands for the stored certificate with this thumbprint.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub info: Option<CertificateInfo>,
}

/// The description of a certificate.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct CertificateInfo {
    /// The subject.
    pub subject_name: String,
    /// The SHA-1 thumbprint in upper-case hex.
    pub sha1_thumbprint: String,
    /// The SHA-256 thumbprint in upper-case hex.
    pub sha256_thumbprint: String,
    /// The issuer.
    pub issuer_name: String,
    /// The start of its validity.
    pub not_before_utc: String,
    /// The end of its validity.
    pub not_after_utc: String,
    /// The serial number in upper-case hex.
    pub serial_number: String,
    /// The X.509 version.
    pub version: u32,
}

/// Changes several individual enrollments, or several groups.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BulkOperation {
    /// The operation to apply to each enrollment.
    pub mode: BulkMode,
    /// The enrollments.
    #[serde(alias = "enrollmentGroups")]
    pub enrollments: Vec<Enrollment>,
}

/// The operation that a [`BulkOperation`] applies.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum BulkMode {
    /// Creates enrollments that don't exist.
    #[serde(alias = "Create")]
    Create,
    /// Replaces existing enrollments.
    #[serde(alias = "Update")]
    Update,
    /// Replaces enrollments that still have the given ETag.
    #[serde(rename = "updateIfMatchETag", alias = "UpdateIfMatchETag", alias = "updateIfMatchEtag")]
    UpdateIfMatchEtag,
    /// Deletes enrollments.
    #[serde(alias = "Delete")]
    Delete,
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn null_is_a_missing_field() {
        let given = json!({
            "registrationId": "d", "capabilities": null, "iotHubs": null, "provisioningStatus": null,
            "reprovisionPolicy": null, "registrationState": { "status": "whatever" }, "initialTwin": { "tags": null },
            "attestation": { "type": "symmetricKey", "symmetricKey": { "primaryKey": "a2V5", "secondaryKey": null } },
        });
        let enrollment: Enrollment = serde_json::from_value(given).unwrap();
        assert!(enrollment.is_enabled() && !enrollment.reprovision_policy.resets_twin());
        assert!(!format!("{enrollment:?}").contains("a2V5"));
        let shown = serde_json::to_value(enrollment.without_keys()).unwrap();
        assert_eq!(shown["attestation"], json!({ "type": "symmetricKey", "symmetricKey": {} }));
    }
}
