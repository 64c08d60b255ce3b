//! Finds the enrollment that a device's credential belongs to, and the credential that its identity gets.
//!
//! A disabled enrollment attests its devices too, so that they can be told their status. `registration` refuses them.

use std::sync::Arc;

use fleetline_access::peer::ShownCertificate;
use fleetline_devices::{AuthKind, AuthRow};
use fleetline_dps::enrollment::{AttestationType, CertificateInfo, Enrollment};
use fleetline_dps::names::check_id;
use fleetline_hub::provisioning::{ChainVerdict, Registrant, Registrar};
use fleetline_iothub::sas::{SasKey, SasToken};

use crate::Provisioning;
use crate::certificates::{describe, thumbprint};
use crate::documents::ENROLLMENTS;
use crate::enrollment_groups::{CaGroup, Groups};
use crate::errors::{Failure, dps_error};

/// A device whose credential belongs to an enrollment.
#[derive(Clone)]
pub(crate) struct Attested {
    pub(crate) enrollment: Arc<Enrollment>,
    /// The credential of its identity.
    pub(crate) auth: AuthRow,
    pub(crate) device_id: String,
    /// The certificate that it has presented, if that was its credential.
    pub(crate) certificate: Option<CertificateInfo>,
}

impl Provisioning {
    pub(crate) async fn attest(&self, device: &Registrant) -> Result<Attested, Failure> {
        if let Some(enrollment) = self.individual_enrollment(device).await? {
            return self.attest_individual(device, Arc::new(enrollment));
        }
        // A node that was frozen or cut off may have missed that a group was disabled.
        self.cluster.latest_settings().await.map_err(dps_error)?;
        let groups = self.groups()?;
        if has_token(device) {
            self.attest_by_group_key(device, &groups)
        } else {
            self.attest_by_group_ca(device, &groups)
        }
    }

    /// Checks where the device comes from and what it claims to be, and reads its individual enrollment.
    pub(crate) async fn individual_enrollment(
        &self,
        device: &Registrant,
    ) -> Result<Option<Enrollment>, Failure> {
        let address = &device.address;
        if !self.has_scope(&address.scope) {
            // Devices don't retry a 401, and a node that has just restarted may have older settings.
            self.cluster.latest_settings().await.map_err(dps_error)?;
        }
        if !self.devices.settings().admits(device.peer.address.ip()) {
            return Err(Failure::refused("address", "the IP rules deny this address"));
        }
        if !self.has_scope(&address.scope) {
            return Err(Failure::refused("scope", format!("the hub has no ID scope {:?}", address.scope)));
        }
        check_id(&address.registration_id).map_err(|reason| Failure::refused("malformed", reason))?;
        let (partition, key) = self.locate(&address.registration_id);
        Ok(ENROLLMENTS.get(&*self.devices, partition, &key).await?.value)
    }

    pub(crate) fn now_secs(&self) -> u64 {
        self.devices.credential_time_ms() / 1000
    }

    fn attest_individual(
        &self,
        device: &Registrant,
        enrollment: Arc<Enrollment>,
    ) -> Result<Attested, Failure> {
        let attestation = &enrollment.attestation;
        let (auth, certificate) = match attestation.kind {
            AttestationType::SymmetricKey => {
                let token = checked_token(device, self.now_secs())?;
                let keys = attestation.symmetric_key.clone().unwrap_or_default();
                let reason = "the token is not signed with a key of the individual enrollment";
                let auth = signer(&token, [keys.primary_key, keys.secondary_key]);
                (auth.ok_or_else(|| Failure::refused("credential", reason))?, None)
            }
            AttestationType::X509 => {
                let (_, info) = self.checked_certificate(device)?;
                let pair = attestation.x509.as_ref().and_then(|x509| x509.client_certificates.as_ref());
                let known: Vec<&str> =
                    pair.iter().flat_map(|pair| pair.iter()).filter_map(thumbprint).collect();
                if !known.contains(&info.sha256_thumbprint.as_str()) {
                    let reason = "the certificate is not a certificate of the individual enrollment";
                    return Err(Failure::refused("credential", reason));
                }
                (by_thumbprints(&known), Some(info))
            }
            AttestationType::Tpm => (self.attest_tpm(device, attestation)?, None),
            AttestationType::None => {
                return Err(Failure::refused(
                    "credential",
                    "the enrollment's attestation type is not supported",
                ));
            }
        };
        let device_id = enrollment.device_id.as_deref().unwrap_or(enrollment.id()).to_owned();
        Ok(Attested { enrollment, auth, device_id, certificate })
    }

    fn attest_by_group_key(&self, device: &Registrant, groups: &Groups) -> Result<Attested, Failure> {
        let token = checked_token(device, self.now_secs())?;
        let id = &device.address.registration_id;
        let found = groups.with_keys.iter().find_map(|group| {
            let auth = signer(&token, group.keys.each_ref().map(|key| key.derive(id)))?;
            Some(Attested {
                enrollment: group.enrollment.clone(),
                auth,
                device_id: id.clone(),
                certificate: None,
            })
        });
        let reason = "there is no individual enrollment, and the token is not signed with a key that is derived from a group's key";
        found.ok_or_else(|| Failure::refused("not_enrolled", reason))
    }

    fn attest_by_group_ca(&self, device: &Registrant, groups: &Groups) -> Result<Attested, Failure> {
        let (shown, info) = self.checked_certificate(device)?;
        // A CA vouches for the common name in its exact spelling.
        let device_id = shown.proof.common_name.clone();
        let covers_device = |group: &&CaGroup| {
            group.authority.as_ref().is_none_or(|authority| authority.covers_device(&device_id))
        };
        let mut valid = Vec::new();
        let mut problem = String::new();
        for group in groups.with_cas.iter().filter(covers_device) {
            match (self.validate_chain)(&group.ca, shown, self.now_secs()) {
                ChainVerdict::Valid(intermediates) => valid.push((intermediates, group)),
                ChainVerdict::OtherIssuer => {}
                ChainVerdict::Revoked => {
                    return Err(Failure::refused(
                        "revoked",
                        "the certificate or its intermediate CA is revoked",
                    ));
                }
                ChainVerdict::Invalid(reason) => problem = format!(" ({reason})"),
            }
        }
        let Some((_, group)) = valid.into_iter().min_by_key(|(intermediates, _)| *intermediates) else {
            let issuer = &info.issuer_name;
            let reason = format!(
                "there is no individual enrollment, and the chain from the issuer {issuer:?} leads to no group's CA{problem}"
            );
            return Err(Failure::refused("not_enrolled", reason));
        };
        let auth = match group.authority {
            Some(_) => AuthRow { kind: AuthKind::CertificateAuthority as i32, ..AuthRow::default() },
            None => by_thumbprints(&[&info.sha256_thumbprint]),
        };
        Ok(Attested { enrollment: group.enrollment.clone(), auth, device_id, certificate: Some(info) })
    }

    /// The device's certificate, if it is valid now and has the registration ID as its common name.
    fn checked_certificate<'a>(
        &self,
        device: &'a Registrant,
    ) -> Result<(&'a ShownCertificate, CertificateInfo), Failure> {
        let shown = device.peer.certificate.as_deref();
        let shown =
            shown.ok_or_else(|| Failure::refused("missing", "the device has presented no certificate"))?;
        let info = shown.chain.first().and_then(|der| describe(der));
        let info = info.ok_or_else(|| Failure::refused("malformed", "the certificate can't be parsed"))?;
        let name = &shown.proof.common_name;
        if !name.eq_ignore_ascii_case(&device.address.registration_id) {
            let reason = format!("the certificate's common name {name:?} is not the registration ID");
            return Err(Failure::refused("credential", reason));
        }
        // These times have one fixed-width format, so their text order is their order in time.
        if !(&info.not_before_utc..=&info.not_after_utc).contains(&&self.now_text()) {
            let reason = format!(
                "the certificate is valid only from {} to {}",
                info.not_before_utc, info.not_after_utc
            );
            return Err(Failure::refused("expired", reason));
        }
        Ok((shown, info))
    }
}

fn has_token(device: &Registrant) -> bool {
    device.token.as_ref().is_some_and(|token| !token.is_empty())
}

/// The device's token, if it hasn't expired and is for this registration. Its signature isn't verified yet.
pub(crate) fn checked_token(device: &Registrant, now_secs: u64) -> Result<SasToken, Failure> {
    let text = device.token.as_deref().filter(|token| !token.is_empty());
    let text = text.ok_or_else(|| Failure::refused("missing", "the device has presented no token"))?;
    let token = SasToken::parse(text).map_err(|error| Failure::refused("malformed", error.to_string()))?;
    if now_secs > token.taken_until() {
        return Err(Failure::refused("expired", "the token has expired: check the device's clock"));
    }
    if !device.address.is_resource(&token.resource) {
        let reason = format!("the token is for {:?}, not for this registration", token.resource);
        return Err(Failure::refused("credential", reason));
    }
    Ok(token)
}

/// An identity's credential with these keys, if one of them has signed the token.
fn signer(token: &SasToken, keys: [String; 2]) -> Option<AuthRow> {
    let has_signed = keys.iter().any(|key| SasKey::from_base64(key).is_ok_and(|key| token.verify(&key)));
    let [primary_key, secondary_key] = keys;
    has_signed.then(|| AuthRow {
        kind: AuthKind::Sas as i32,
        primary_key,
        secondary_key,
        ..AuthRow::default()
    })
}

/// A single thumbprint fills both fields, as in Azure. IoT Edge's edgeHub fails on an identity without a secondary thumbprint.
fn by_thumbprints(thumbprints: &[&str]) -> AuthRow {
    let at =
        |index: usize| thumbprints.get(index).or(thumbprints.first()).copied().unwrap_or_default().to_owned();
    AuthRow {
        kind: AuthKind::SelfSigned as i32,
        primary_thumbprint: at(0),
        secondary_thumbprint: at(1),
        ..AuthRow::default()
    }
}
