//! Removes from an enrollment what no response and no webhook may see.

use fleetline_dps::DpsError;
use fleetline_dps::enrollment::{Attestation, AttestationType, Enrollment};
use serde_json::{Value, json};

/// The text that responses of the service API show instead of the query of a webhook's URL.
const HIDDEN_QUERY: &str = "?****";

/// An enrollment for a response, which describes certificates instead of containing them.
pub(crate) fn shown(mut enrollment: Enrollment) -> Value {
    hide_tpm_keys(&mut enrollment.attestation);
    hide_query(&mut enrollment);
    if let Some(x509) = &mut enrollment.attestation.x509 {
        for pair in x509.client_certificates.iter_mut().chain(&mut x509.signing_certificates) {
            pair.primary.iter_mut().chain(&mut pair.secondary).for_each(|one| one.certificate = None);
        }
    }
    json!(enrollment)
}

/// Removes the generated keys from a TPM attestation, for a response.
pub(crate) fn hide_tpm_keys(attestation: &mut Attestation) {
    attestation.symmetric_key.take_if(|_| attestation.kind == AttestationType::Tpm);
}

/// Hides the query of an enrollment's webhook, which usually holds a key.
fn hide_query(enrollment: &mut Enrollment) {
    if let Some(definition) = &mut enrollment.custom_allocation_definition
        && let Some((address, _)) = definition.webhook_url.split_once('?')
    {
        definition.webhook_url = format!("{address}{HIDDEN_QUERY}");
    }
}

/// Clients send back what they have read, so a hidden query stands for the stored query.
pub(crate) fn restore_query(given: &mut Enrollment, stored: Option<&Enrollment>) -> Result<(), DpsError> {
    let Some(definition) = &mut given.custom_allocation_definition else { return Ok(()) };
    let Some(address) = definition.webhook_url.strip_suffix(HIDDEN_QUERY) else { return Ok(()) };
    let stored = stored.and_then(|stored| stored.custom_allocation_definition.as_ref());
    let stored =
        stored.filter(|stored| stored.webhook_url.split('?').next() == Some(address)).ok_or_else(|| {
            DpsError::invalid(
                "customAllocationDefinition.webhookUrl has a hidden query: supply the whole URL",
            )
        })?;
    definition.webhook_url.clone_from(&stored.webhook_url);
    Ok(())
}
