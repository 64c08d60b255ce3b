//! Attestation with a TPM, for individual enrollments.
//!
//! The enrollment stores two generated keys, which no response of the service API shows. The primary key becomes the key of the
//! identity. The secondary key never leaves the hub: each hour's challenge key is derived from it. So a challenge and its answer
//! may reach different nodes. IoT Edge sends the storage root key only when it asks for the challenge, so that key is stored.

use data_encoding::BASE64;
use fleetline_devices::{AuthKind, AuthRow};
use fleetline_dps::DpsError;
use fleetline_dps::enrollment::{Attestation, AttestationType, SymmetricKeys, TpmAttestation};
use fleetline_dps::registration::{RegistrationRequest, TpmResult};
use fleetline_hub::provisioning::Registrant;
use fleetline_iothub::sas::SasKey;
use fleetline_tpm::{StorageKey, activation_blob};
use ring::hmac;

use crate::Provisioning;
use crate::attestation::checked_token;
use crate::documents::{ROOT_KEYS, Recent};
use crate::errors::Failure;

const HOUR_SECS: u64 = 3600;

fn parse_key(field: &str, text: &str) -> Result<StorageKey, DpsError> {
    let invalid =
        |problem: &dyn std::fmt::Display| DpsError::invalid(format!("tpm.{field} is invalid: {problem}"));
    let text: String = text.split_whitespace().collect();
    let bytes = BASE64.decode(text.as_bytes()).map_err(|_| invalid(&"it is not Base64"))?;
    StorageKey::parse(&bytes).map_err(|error| invalid(&error))
}

fn storage_root_key(keys: Option<&TpmAttestation>) -> Result<Option<StorageKey>, DpsError> {
    let text = keys.and_then(|keys| keys.storage_root_key.as_deref()).filter(|text| !text.is_empty());
    text.map(|text| parse_key("storageRootKey", text)).transpose()
}

fn endorsement_key(keys: Option<&TpmAttestation>) -> Result<StorageKey, DpsError> {
    parse_key("endorsementKey", keys.map_or("", |keys| &keys.endorsement_key))
}

fn stored_keys(attestation: &Attestation) -> Result<&SymmetricKeys, Failure> {
    attestation
        .symmetric_key
        .as_ref()
        .ok_or_else(|| Failure::refused("credential", "the TPM enrollment has no keys"))
}

pub(crate) fn challenge_key(keys: &SymmetricKeys, hour: u64) -> hmac::Tag {
    hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, keys.secondary_key.as_bytes()), &hour.to_be_bytes())
}

/// Encrypts `key` for the enrolled TPM. `given` has the keys that the device has sent.
fn encrypt(enrolled: &Attestation, given: Option<&TpmAttestation>, key: &[u8]) -> Result<Vec<u8>, Failure> {
    let root_key = match (storage_root_key(enrolled.tpm.as_ref())?, storage_root_key(given)?) {
        (Some(enrolled), Some(given)) if enrolled != given => {
            return Err(Failure::refused(
                "credential",
                "the TPM's storage root key differs from the enrollment's",
            ));
        }
        (enrolled, given) => {
            enrolled.or(given).ok_or_else(|| DpsError::invalid("tpm.storageRootKey is missing"))?
        }
    };
    let blob = activation_blob(&endorsement_key(enrolled.tpm.as_ref())?, &root_key, key);
    blob.map_err(|error| DpsError::invalid(format!("the TPM's key can't be used: {error}")).into())
}

impl Provisioning {
    /// The key of the identity, encrypted for the device's TPM; `None` for another type of attestation.
    pub(crate) async fn tpm_result(
        &self,
        device: &Registrant,
        enrolled: &Attestation,
        request: &RegistrationRequest,
    ) -> Result<Option<TpmResult>, Failure> {
        if enrolled.kind != AttestationType::Tpm {
            return Ok(None);
        }
        let key = BASE64.decode(stored_keys(enrolled)?.primary_key.as_bytes());
        let key =
            key.map_err(|_| Failure::refused("credential", "the key of the TPM enrollment is not Base64"))?;
        let mut given = request.tpm.clone();
        if storage_root_key(given.as_ref())?.is_none() && storage_root_key(enrolled.tpm.as_ref())?.is_none() {
            let (partition, name) = self.locate(&device.address.registration_id);
            let sent = ROOT_KEYS.get(&*self.devices, partition, &name).await?.value;
            given = Some(TpmAttestation {
                endorsement_key: String::new(),
                storage_root_key: sent.map(|sent| sent.value),
            });
        }
        Ok(Some(TpmResult { authentication_key: BASE64.encode(&encrypt(enrolled, given.as_ref(), &key)?) }))
    }

    /// Anybody who knows the public endorsement key can replace the stored key. That discloses nothing, because only the
    /// enrolled TPM can open a result, and the device's next challenge stores its own key again.
    async fn remember_root_key(&self, device: &Registrant, text: &str) -> Result<(), Failure> {
        let (partition, name) = self.locate(&device.address.registration_id);
        let sent =
            Recent { at_ms: self.devices.now_ms(), value: text.split_whitespace().collect::<String>() };
        let stored = ROOT_KEYS.get(&*self.devices, partition, &name).await?.value;
        if stored.is_none_or(|stored| stored.value != sent.value || !stored.is_fresh(sent.at_ms)) {
            ROOT_KEYS.upsert(&*self.devices, partition, &name, &sent).await?;
        }
        Ok(())
    }

    /// The stored form of a TPM attestation. Another TPM gets other keys, so the previous TPM loses its access.
    pub(crate) fn check_tpm(
        &self,
        given: Option<TpmAttestation>,
        stored: Attestation,
    ) -> Result<Attestation, DpsError> {
        let key = endorsement_key(given.as_ref())?;
        storage_root_key(given.as_ref())?;
        let is_same_tpm = endorsement_key(stored.tpm.as_ref()).is_ok_and(|stored| stored == key);
        let new_key = || BASE64.encode(&self.random::<32>());
        let keys = stored.symmetric_key.filter(|_| is_same_tpm);
        let keys = keys.unwrap_or_else(|| SymmetricKeys { primary_key: new_key(), secondary_key: new_key() });
        Ok(Attestation { kind: AttestationType::Tpm, tpm: given, x509: None, symmetric_key: Some(keys) })
    }

    /// The blob from which only the enrolled TPM can import the key for the device's token.
    pub(crate) async fn challenge(
        &self,
        device: &Registrant,
        given: &TpmAttestation,
    ) -> Result<Vec<u8>, Failure> {
        // This comes first, so that a stranger can't tell from the error whether there is an enrollment.
        let key = endorsement_key(Some(given))?;
        let enrolled = self.individual_enrollment(device).await?.map(|enrollment| enrollment.attestation);
        let enrolled =
            enrolled.filter(|attestation| attestation.kind == AttestationType::Tpm).ok_or_else(|| {
                Failure::refused("not_enrolled", "there is no individual enrollment with a TPM")
            })?;
        if key != endorsement_key(enrolled.tpm.as_ref())? {
            return Err(Failure::refused(
                "credential",
                "the TPM's endorsement key differs from the enrollment's",
            ));
        }
        let secret = challenge_key(stored_keys(&enrolled)?, self.now_secs() / HOUR_SECS);
        let blob = encrypt(&enrolled, Some(given), secret.as_ref())?;
        if storage_root_key(enrolled.tpm.as_ref())?.is_none() {
            self.remember_root_key(device, given.storage_root_key.as_deref().unwrap_or_default()).await?;
        }
        Ok(blob)
    }

    /// Checks that the device's token is signed with the key of a recent challenge. Returns the credential of the identity.
    pub(crate) fn attest_tpm(&self, device: &Registrant, enrolled: &Attestation) -> Result<AuthRow, Failure> {
        let token = checked_token(device, self.now_secs())?;
        let keys = stored_keys(enrolled)?;
        let has_signed =
            |hour| SasKey::new(challenge_key(keys, hour).as_ref()).is_ok_and(|key| token.verify(&key));
        // The clock of the node that has sent the challenge may be ahead.
        let hour = self.now_secs() / HOUR_SECS;
        if !(hour.saturating_sub(1)..=hour + 1).any(has_signed) {
            return Err(Failure::refused(
                "credential",
                "the token is not signed with the key of a recent TPM challenge",
            ));
        }
        let key = || keys.primary_key.clone();
        Ok(AuthRow {
            kind: AuthKind::Sas as i32,
            primary_key: key(),
            secondary_key: key(),
            ..AuthRow::default()
        })
    }
}
