//! The sections `enrollments` and `enrollment-groups`. Their fields are those of the provisioning service's REST API.

use fleetline_dps::names::check_id;
use serde_json::json;

use super::registry::device_id;
use crate::{Property, Schema, Setting, checks, object, one_of};

/// Individual enrollments.
pub const ENROLLMENTS: Setting = Setting::new(
    "enrollments",
    "individual enrollments of the provisioning service",
    Schema::map("REGISTRATION", check_id, &ENROLLMENT, Schema::UNLIMITED),
)
.with_remarks("The ID scope is in the section provisioning.")
.with_example(r#"{ "serial-7": { "deviceId": "pump-7", "attestation": { "type": "symmetricKey" } } }"#);

/// Enrollment groups.
pub const ENROLLMENT_GROUPS: Setting = Setting::new(
    "enrollment-groups",
    "enrollment groups of the provisioning service",
    Schema::map("GROUP", check_id, &ENROLLMENT, Schema::UNLIMITED),
)
.with_example(r#"{ "plant": { "attestation": { "type": "symmetricKey" }, "initialTwin": { "tags": { "site": "north" } } } }"#);

const TEXT: Schema = Schema::text(checks::any);
const SECRET: Schema = Schema::secret(checks::non_empty);

const KEYS: Schema = object![
    Property::new("primaryKey", "16 to 64 bytes in Base64.", SECRET),
    Property::new("secondaryKey", "A second key.", SECRET),
];

const CERTIFICATE: Schema =
    object![Property::new("certificate", "The certificate in PEM or Base64.", TEXT.pem().required())];

const CERTIFICATES: Schema = object![
    Property::new("primary", "The first certificate.", CERTIFICATE.required()),
    Property::new("secondary", "A second certificate.", CERTIFICATE),
];

const REFERENCES: Schema = object![
    Property::new("primary", "The name of a CA.", TEXT),
    Property::new("secondary", "The name of a second CA.", TEXT),
];

const X509: Schema = object![
    Property::new(
        "clientCertificates",
        "For an individual enrollment: the device's certificates.",
        CERTIFICATES
    ),
    Property::new("signingCertificates", "For a group: the certificates of its CAs.", CERTIFICATES),
    Property::new("caReferences", "For a group: CAs of the section `authorities`.", REFERENCES),
];

const TPM: Schema = object![
    Property::new("endorsementKey", "The public endorsement key in Base64.", TEXT.required()),
    Property::new("storageRootKey", "The public storage root key in Base64.", TEXT),
];

const ATTESTATION: Schema = object![
    Property::new("type", "The mechanism.", one_of!["symmetricKey", "x509", "tpm"].required()),
    Property::new(
        "symmetricKey",
        "The keys. The hub generates the omitted keys of a new enrollment.",
        KEYS.concealed()
    ),
    Property::new("x509", "The certificates.", X509),
    Property::new("tpm", "For an individual enrollment: the device's TPM.", TPM),
];

const TWIN_PROPERTIES: Schema =
    object![Property::new("desired", "The desired properties.", Schema::JSON_OBJECT)];

const TWIN: Schema = object![
    Property::new("tags", "The tags.", Schema::JSON_OBJECT),
    Property::new("properties", "The properties.", TWIN_PROPERTIES),
];

const CAPABILITIES: Schema =
    object![Property::new("iotEdge", "Whether it is an IoT Edge device.", Schema::BOOLEAN)];

const REPROVISIONING: Schema = object![
    Property::new("updateHubAssignment", "Whether the device may move to another hub.", Schema::BOOLEAN),
    Property::new("migrateDeviceData", "Whether the device keeps its twin.", Schema::BOOLEAN),
];

const WEBHOOK: Schema = object![
    Property::new("webhookUrl", "The URL, which usually contains a key.", Schema::secret(checks::any)),
    Property::new("apiVersion", "The API version of its requests.", TEXT),
];

const ENROLLMENT: Schema = object![
    Property::new("attestation", "How devices prove their identity.", ATTESTATION.required()),
    Property::new(
        "deviceId",
        "For an individual enrollment: the device's ID, if it isn't the registration ID.",
        Schema::text(device_id)
    ),
    Property::new(
        "provisioningStatus",
        "If omitted, an existing enrollment keeps its status.",
        one_of!["enabled", "disabled"]
    ),
    Property::new("initialTwin", "The twin of a new device.", TWIN),
    Property::new("capabilities", "The capabilities of a new device.", CAPABILITIES),
    Property::new("reprovisionPolicy", "The policy for a device that registers again.", REPROVISIONING),
    Property::new(
        "allocationPolicy",
        "How a device's hub is chosen.",
        one_of!["hashed", "geoLatency", "static", "custom"]
    ),
    Property::new(
        "iotHubs",
        "The host names of the hubs to choose from.",
        Schema::list(&TEXT, Schema::UNLIMITED)
    ),
    Property::new("iotHubHostName", "The host name of a single hub.", TEXT),
    Property::new("customAllocationDefinition", "The webhook of the policy `custom`.", WEBHOOK),
    Property::new("credentialPolicyName", "The issuer that signs the certificate requests of devices.", TEXT),
    Property::new("certificateAuthorityName", "The issuer, as newer versions of Azure's API name it.", TEXT),
    Property::new("certificatePolicyName", "Stored for compatibility with Azure.", TEXT),
    Property::new("namespaceName", "Stored for compatibility with Azure.", TEXT),
    Property::new("optionalDeviceInformation", "Data for your own use.", Schema::JSON),
]
.with_defaults(|| {
    json!({
        "capabilities": { "iotEdge": false },
        "reprovisionPolicy": { "updateHubAssignment": true, "migrateDeviceData": true },
    })
});
