//! Turns the enrollment in a request into its stored form, or says what is wrong with it.
//!
//! Responses omit keys and certificates, and clients send back what they have read. So a missing key keeps the stored key, and
//! the description of a certificate stands for the stored certificate.

use data_encoding::BASE64;
use fleetline_dps::DpsError;
use fleetline_dps::enrollment::{
    Attestation, AttestationType, Certificate, Enrollment, Pair, SymmetricKeys, X509Attestation,
};
use fleetline_dps::names::check_id;
use fleetline_hub::settings::HubSettings;
use fleetline_iothub::names::check_device_id;
use fleetline_settings::trusted_ca::TrustedCa;

use crate::certificates::{self, thumbprint, to_pem};
use crate::enrollments::Kind;
use crate::initial_twin::check_twin;
use crate::secrets::restore_query;
use crate::{Provisioning, allocation, certificate_issuance};

/// The length of a key in bytes, as Azure allows it.
const KEY_BYTES: std::ops::RangeInclusive<usize> = fleetline_iothub::sas::KEY_BYTES_MIN..=64;

impl Provisioning {
    /// The enrollment to store under `id` in place of `stored`.
    pub(crate) fn prepare(
        &self,
        settings: &HubSettings,
        kind: Kind,
        id: &str,
        mut given: Enrollment,
        stored: Option<&Enrollment>,
    ) -> Result<Enrollment, DpsError> {
        check_id(id).map_err(DpsError::invalid)?;
        if kind.id_in(&given).is_some_and(|named| !named.eq_ignore_ascii_case(id)) {
            return Err(DpsError::invalid(format!("{} in the body differs from the path", kind.id_field())));
        }
        // The first spelling stays, because it is the ID of the device.
        let id = Some(stored.map_or(id, Enrollment::id).to_owned());
        (given.registration_id, given.enrollment_group_id) =
            if kind == Kind::Group { (None, id) } else { (id, None) };
        given.device_id.take_if(|device| device.is_empty() || kind == Kind::Group);
        given.iot_hub_host_name.take_if(|host| host.is_empty());
        // An omission must not enable a disabled enrollment.
        let status = given.provisioning_status.or(stored.and_then(|stored| stored.provisioning_status));
        given.provisioning_status = Some(status.unwrap_or_default());
        if let Some(device) = &given.device_id {
            check_device_id(device).map_err(|error| DpsError::invalid(format!("deviceId: {error}")))?;
        }
        // The hidden keys of a TPM enrollment must not become the keys of another type.
        let before =
            stored.map(|stored| &stored.attestation).filter(|before| before.kind == given.attestation.kind);
        let before = before.cloned().unwrap_or_default();
        given.attestation = self.check_attestation(settings, kind, given.attestation, before)?;
        given.initial_twin = given.initial_twin.map(check_twin).transpose()?;
        restore_query(&mut given, stored)?;
        allocation::check(settings, &given, stored)?;
        certificate_issuance::check(settings, &given, stored)?;
        let now = Some(self.now_text());
        given.created_date_time_utc = stored.map_or(&now, |stored| &stored.created_date_time_utc).clone();
        given.last_updated_date_time_utc = now;
        given.etag = Some(self.unique_id());
        Ok(given)
    }

    fn check_attestation(
        &self,
        settings: &HubSettings,
        kind: Kind,
        given: Attestation,
        stored: Attestation,
    ) -> Result<Attestation, DpsError> {
        let mut checked = Attestation { kind: given.kind, ..Attestation::default() };
        match given.kind {
            AttestationType::SymmetricKey => {
                let (given, stored) =
                    (given.symmetric_key.unwrap_or_default(), stored.symmetric_key.unwrap_or_default());
                checked.symmetric_key = Some(SymmetricKeys {
                    primary_key: self.check_key("primaryKey", &given.primary_key, stored.primary_key)?,
                    secondary_key: self.check_key(
                        "secondaryKey",
                        &given.secondary_key,
                        stored.secondary_key,
                    )?,
                });
            }
            AttestationType::X509 => {
                checked.x509 = Some(self.check_x509(
                    settings,
                    kind,
                    given.x509.unwrap_or_default(),
                    stored.x509.unwrap_or_default(),
                )?);
            }
            AttestationType::Tpm if kind == Kind::Individual => return self.check_tpm(given.tpm, stored),
            AttestationType::Tpm | AttestationType::None => {
                return Err(DpsError::invalid(
                    "attestation.type must be symmetricKey, x509, or tpm for an individual enrollment",
                ));
            }
        }
        Ok(checked)
    }

    fn check_key(&self, field: &str, given: &str, stored: String) -> Result<String, DpsError> {
        match given.trim() {
            "" if stored.is_empty() => Ok(BASE64.encode(&self.random::<64>())),
            "" => Ok(stored),
            key if BASE64.decode(key.as_bytes()).is_ok_and(|bytes| KEY_BYTES.contains(&bytes.len())) => {
                Ok(key.to_owned())
            }
            _ => Err(DpsError::invalid(format!(
                "{field} must be {} to {} bytes in Base64: omit it to have a key generated",
                KEY_BYTES.start(),
                KEY_BYTES.end()
            ))),
        }
    }

    fn check_x509(
        &self,
        settings: &HubSettings,
        kind: Kind,
        given: X509Attestation,
        stored: X509Attestation,
    ) -> Result<X509Attestation, DpsError> {
        let mut checked = X509Attestation::default();
        let references = given.ca_references.and_then(|mut names| {
            names.primary.take_if(|name| name.is_empty());
            names.secondary.take_if(|name| name.is_empty());
            (names != Pair::default()).then_some(names)
        });
        let clients =
            check_certificates("clientCertificates", given.client_certificates, stored.client_certificates)?;
        let signers = check_certificates(
            "signingCertificates",
            given.signing_certificates,
            stored.signing_certificates,
        )?;
        match (kind, clients, signers, references) {
            (Kind::Individual, Some(clients), None, None) => checked.client_certificates = Some(clients),
            (Kind::Individual, ..) => {
                return Err(DpsError::invalid(
                    "x509 of an individual enrollment needs clientCertificates, and nothing else",
                ));
            }
            (Kind::Group, None, Some(signers), None) => {
                for text in signers.iter().filter_map(|signer| signer.certificate.as_ref()) {
                    TrustedCa::new(&to_pem(text), "")
                        .map_err(|error| DpsError::invalid(format!("signingCertificates: {error}")))?;
                }
                checked.signing_certificates = Some(signers);
            }
            (Kind::Group, None, None, Some(names)) => {
                // A group can still be disabled after its CA was removed.
                let known = stored.ca_references.unwrap_or_default();
                names
                    .iter()
                    .filter(|name| !known.iter().any(|known| known == *name))
                    .try_for_each(|name| check_reference(settings, name))?;
                checked.ca_references = Some(names);
            }
            (Kind::Group, ..) => {
                return Err(DpsError::invalid(
                    "x509 of a group needs either signingCertificates or caReferences",
                ));
            }
        }
        Ok(checked)
    }
}

fn check_reference(settings: &HubSettings, name: &str) -> Result<(), DpsError> {
    match settings.authorities.get(name) {
        Some(authority) if !authority.inactive => Ok(()),
        Some(_) => Err(DpsError::invalid(format!(
            "caReferences: the CA {name} is inactive: store its certificate again in the setting authorities"
        ))),
        None => Err(DpsError::invalid(format!("caReferences: the setting authorities has no CA {name:?}"))),
    }
}

/// `None` if the request has no certificate in this field.
fn check_certificates(
    field: &str,
    given: Option<Pair<Certificate>>,
    stored: Option<Pair<Certificate>>,
) -> Result<Option<Pair<Certificate>>, DpsError> {
    let (given, stored) = (given.unwrap_or_default(), stored.unwrap_or_default());
    let check = |slot: &str, given: Option<Certificate>| {
        let given = given.unwrap_or_default();
        let (found, problem) =
            match (given.certificate.as_deref().filter(|text| !text.is_empty()), thumbprint(&given)) {
                (Some(text), _) => (certificates::parse(text), "is not a certificate in PEM or Base64"),
                (None, Some(wanted)) => (
                    stored
                        .iter()
                        .find(|known| {
                            thumbprint(known).is_some_and(|known| known.eq_ignore_ascii_case(wanted))
                        })
                        .cloned(),
                    "describes a certificate that the enrollment doesn't have: supply the certificate itself",
                ),
                (None, None) => return Ok(None),
            };
        found.map(Some).ok_or_else(|| DpsError::invalid(format!("{field}.{slot} {problem}")))
    };
    match (check("primary", given.primary)?, check("secondary", given.secondary)?) {
        (None, None) => Ok(None),
        (primary, secondary) => Ok(Some(Pair { primary, secondary })),
    }
}
