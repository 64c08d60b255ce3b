//! Checks the credential (proof) that a device presents against its stored identity.

use fleetline_iothub::sas::{SasKey, SasToken};
use thiserror::Error;

use crate::apply::is_hub_module;
use crate::credential_slots::{OWN, find};
use crate::request::{CertificateProof, Proof, Shown};
use crate::rows::{AuthKind, CredentialSlot, DeviceRow};

/// Why a credential is refused. The reason is logged and counted, but not sent to the client.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum ProofError {
    /// No credential was presented.
    #[error("no credential was presented")]
    Missing,
    /// The identity uses another authentication type.
    #[error("the identity uses another authentication type")]
    OtherKind,
    /// The signature matches none of the identity's keys.
    #[error("signature doesn't match any key of the identity")]
    Signature,
    /// The certificate isn't the identity's.
    #[error("certificate doesn't match the identity")]
    Certificate,
    /// The certificate was not issued by a trusted CA.
    #[error("certificate was not issued by a CA that the hub trusts")]
    Authority,
}

/// Checks `proof` against the identity in `row`. Does not check whether the identity is enabled.
///
/// # Errors
/// [`ProofError`].
pub fn check_proof(row: &DeviceRow, proof: &Proof) -> Result<(), ProofError> {
    matching_slot(row, proof).map(drop)
}

/// The credential that `proof` matches. `device` is the device of a module.
///
/// An Edge system module that has no credential yet may use a token of its device's key. The device gains no right by this,
/// because it may set the keys of its modules.
pub(crate) fn identify(
    row: &DeviceRow,
    device: Option<&DeviceRow>,
    proof: &Proof,
) -> Result<CredentialSlot, ProofError> {
    let uses_device_key = is_hub_module(&row.key)
        && row.spec.auth.kind == AuthKind::None as i32
        && matches!(proof.shown, Some(Shown::Token(_)));
    match device.filter(|_| uses_device_key) {
        Some(device) if matching_slot(device, proof)? == CredentialSlot::Primary => {
            Ok(CredentialSlot::DevicePrimary)
        }
        Some(_) => Ok(CredentialSlot::DeviceSecondary),
        None => matching_slot(row, proof),
    }
}

fn matching_slot(row: &DeviceRow, proof: &Proof) -> Result<CredentialSlot, ProofError> {
    let auth = &row.spec.auth;
    let kind = AuthKind::try_from(auth.kind).map_err(|_| ProofError::OtherKind)?;
    match (&proof.shown, kind) {
        (None, _) | (Some(Shown::Policy(false)), _) => Err(ProofError::Missing),
        (Some(Shown::Policy(true)), _) => Ok(CredentialSlot::Policy),
        (Some(Shown::Token(token)), AuthKind::Sas) => {
            let token = SasToken::parse(token).map_err(|_| ProofError::Signature)?;
            find(auth, OWN, |key| SasKey::from_base64(key).is_ok_and(|key| token.verify(&key)))
                .ok_or(ProofError::Signature)
        }
        (Some(Shown::Certificate(shown)), AuthKind::SelfSigned) => {
            find(auth, OWN, |known| known == shown.sha1 || known == shown.sha256)
                .ok_or(ProofError::Certificate)
        }
        (Some(Shown::Certificate(shown)), AuthKind::CertificateAuthority) => {
            check_chain(row, shown).map(|()| CredentialSlot::Authority)
        }
        _ => Err(ProofError::OtherKind),
    }
}

fn check_chain(row: &DeviceRow, shown: &CertificateProof) -> Result<(), ProofError> {
    if !shown.chained {
        return Err(ProofError::Authority);
    }
    // A module's common name has the format of its MQTT client ID.
    (shown.common_name == row.key.text()).then_some(()).ok_or(ProofError::Certificate)
}

#[cfg(test)]
mod tests {
    use fleetline_iothub::sas::generate_token;

    use super::*;
    use crate::rows::{AuthRow, DeviceKey, DeviceSpec};

    const KEY: &str = "AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=";

    fn row(auth: AuthRow) -> DeviceRow {
        let spec = DeviceSpec { auth, ..DeviceSpec::default() };
        DeviceRow { key: DeviceKey::module("d", "m"), spec, ..DeviceRow::default() }
    }

    fn token(key: &str) -> Proof {
        let key = SasKey::from_base64(key).unwrap();
        Proof { shown: Some(Shown::Token(generate_token("h/devices/d/modules/m", &key, 99, None))) }
    }

    /// Both keys are accepted. Another key, another credential type and a missing credential are refused.
    #[test]
    fn a_token_must_be_signed_with_either_key() {
        let other = "BBECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=";
        for keys in [(KEY, other), (other, KEY)] {
            let auth =
                AuthRow { primary_key: keys.0.into(), secondary_key: keys.1.into(), ..AuthRow::default() };
            assert_eq!(check_proof(&row(auth), &token(KEY)), Ok(()));
        }
        let auth = AuthRow { primary_key: other.into(), ..AuthRow::default() };
        assert_eq!(check_proof(&row(auth.clone()), &token(KEY)), Err(ProofError::Signature));
        assert_eq!(check_proof(&row(auth.clone()), &Proof::default()), Err(ProofError::Missing));
        let shown = Proof { shown: Some(Shown::Certificate(CertificateProof::default())) };
        assert_eq!(check_proof(&row(auth), &shown), Err(ProofError::OtherKind));
        let none = AuthRow { kind: AuthKind::None as i32, primary_key: KEY.into(), ..AuthRow::default() };
        assert_eq!(check_proof(&row(none), &token(KEY)), Err(ProofError::OtherKind));
    }

    /// A certificate matches either thumbprint with either hash, or a trusted CA and the name. An empty thumbprint
    /// matches nothing.
    #[test]
    fn a_certificate_must_match_a_thumbprint_or_a_ca() {
        let shown = |sha1: &str, common_name: &str, chained| Proof {
            shown: Some(Shown::Certificate(CertificateProof {
                sha1: sha1.into(),
                sha256: String::new(),
                common_name: common_name.into(),
                chained,
            })),
        };
        let by_thumbprint = AuthRow {
            kind: AuthKind::SelfSigned as i32,
            secondary_thumbprint: "AB".into(),
            ..AuthRow::default()
        };
        assert_eq!(check_proof(&row(by_thumbprint.clone()), &shown("AB", "", false)), Ok(()));
        assert_eq!(check_proof(&row(by_thumbprint), &shown("", "", false)), Err(ProofError::Certificate));
        let by_chain = AuthRow { kind: AuthKind::CertificateAuthority as i32, ..AuthRow::default() };
        assert_eq!(check_proof(&row(by_chain.clone()), &shown("", "d/m", true)), Ok(()));
        assert_eq!(check_proof(&row(by_chain.clone()), &shown("", "d", true)), Err(ProofError::Certificate));
        assert_eq!(check_proof(&row(by_chain), &shown("", "d/m", false)), Err(ProofError::Authority));
    }
}
