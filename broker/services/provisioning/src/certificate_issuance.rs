//! Issues a certificate to a device that sends a signing request with its registration.
//!
//! An enrollment names an issuer. The issuer's key is in the setting `issuers`, and its certificate is the CA of the same name in
//! the setting `authorities`. The identity gets no thumbprint, so a renewal neither changes it nor closes its connection.

mod signing;

use data_encoding::HEXUPPER;
use fleetline_access::audit::Outcome;
use fleetline_devices::{AuthKind, AuthRow};
use fleetline_dps::enrollment::Enrollment;
use fleetline_dps::{DpsCode, DpsError};
use fleetline_hub::provisioning::Registrant;
use fleetline_hub::settings::HubSettings;
use fleetline_settings::definitions::issuers::ISSUERS;
use rcgen::SubjectPublicKeyInfo;

use self::signing::{Leaf, Signer, requested_key};
use crate::Provisioning;
use crate::allocation::outbound::Destination;
use crate::attestation::Attested;
use crate::errors::dps_error;

/// A valid signing request, and an issuer that is able to sign it.
pub(crate) struct Order {
    key: SubjectPublicKeyInfo,
    signer: Signer,
    valid_days: u64,
}

/// The issuer that an enrollment names, in either version of the service API.
fn issuer_of(enrollment: &Enrollment) -> Option<&str> {
    let names = [&enrollment.certificate_authority_name, &enrollment.credential_policy_name];
    names.into_iter().flatten().map(String::as_str).find(|name| !name.is_empty())
}

/// Checks the issuer of an enrollment that is about to replace `stored`. The enrollment may keep an issuer that was removed.
pub(crate) fn check(
    settings: &HubSettings,
    given: &Enrollment,
    stored: Option<&Enrollment>,
) -> Result<(), DpsError> {
    match issuer_of(given) {
        Some(name)
            if !settings.get(&ISSUERS).contains_key(name) && stored.and_then(issuer_of) != Some(name) =>
        {
            Err(DpsError::invalid(format!(
                "there is no issuer {name:?}: create it with `fleetline enroll issuer`"
            )))
        }
        _ => Ok(()),
    }
}

impl Provisioning {
    /// Checks everything that can fail before the identity is written, and makes the identity accept the issuer's certificates.
    pub(crate) fn order_certificate(
        &self,
        device: &Registrant,
        attested: &mut Attested,
        csr: &str,
    ) -> Result<Order, DpsError> {
        let key = requested_key(csr, &device.address.registration_id)
            .map_err(|problem| DpsError::invalid(format!("csr is invalid: {problem}")))?;
        let name = issuer_of(&attested.enrollment).ok_or_else(|| {
            DpsError::new(
                DpsCode::ISSUANCE_FAILED,
                "the device has asked for a certificate, but its enrollment has no issuer",
            )
        })?;
        let (outbound, destination) = (&self.allocator.outbound, Destination::Issuer(name));
        let failed = |problem: &str| {
            outbound.note_failure(destination, DpsCode::ISSUANCE_FAILED, &format!("can't sign: {problem}"))
        };
        let settings = self.devices.settings();
        let issuer =
            settings.get(&ISSUERS).get(name).ok_or_else(|| failed("it is not in the setting issuers"))?;
        let authority = settings.authorities.get(name).filter(|authority| !authority.inactive);
        let authority =
            authority.ok_or_else(|| failed("it is not an active CA in the setting authorities"))?;
        let signer =
            Signer::new(&authority.pem, &issuer.key, self.now_secs()).map_err(|problem| failed(&problem))?;
        if !authority.covers_device(&attested.device_id) {
            let text = format!("the CA {name} is restricted to other devices than {}", attested.device_id);
            return Err(DpsError::new(DpsCode::ISSUANCE_FAILED, text));
        }
        outbound.note_success(destination);
        attested.auth = AuthRow { kind: AuthKind::CertificateAuthority as i32, ..AuthRow::default() };
        Ok(Order { key, signer, valid_days: issuer.valid_days })
    }

    /// Returns the certificate chain. The audit log gets the serial number, by which a revocation list can name the certificate.
    pub(crate) async fn issue_certificate(
        &self,
        device: &Registrant,
        attested: &Attested,
        device_id: &str,
        order: Order,
    ) -> Result<Vec<String>, DpsError> {
        let mut serial = self.random::<16>();
        // DER writes this number with exactly these bytes.
        serial[0] = (serial[0] & 0x3f) | 0x40;
        let serial_text = HEXUPPER.encode(&serial);
        let trail = self.begin_audit(device, attested, "issue certificate", device_id, &serial_text).await;
        let mut trail = trail.map_err(dps_error)?;
        let leaf = Leaf { device_id, key: &order.key, serial, valid_days: order.valid_days };
        let chain = order.signer.sign(&leaf, self.now_secs());
        trail
            .finish(self.devices.now_ms(), if chain.is_ok() { Outcome::Done } else { Outcome::Failed })
            .await;
        chain.map_err(|error| DpsError::new(DpsCode::ISSUANCE_FAILED, format!("signing has failed: {error}")))
    }
}
