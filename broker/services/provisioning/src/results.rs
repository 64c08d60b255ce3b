//! Stores the result of a device's last registration, so that the device can poll for it at any node.
//!
//! The registration record answers most polls. A result has its own document only if the record lacks a part of it: a webhook's
//! payload, a key for a TPM, a certificate, or the reason of a failure. `cleanup` deletes these documents.

use fleetline_devices::level_limits::DOCUMENT_BYTES_MAX;
use fleetline_dps::registration::{Operation, RegistrationState, Status};
use fleetline_dps::{DpsCode, DpsError};
use fleetline_hub::provisioning::Registrant;
use fleetline_runtime::Codec;

use crate::Provisioning;
use crate::attestation::Attested;
use crate::documents::{RECORDS, RESULTS, Recent, Record};
use crate::errors::Failure;

/// The operation of each device whose enrollment is disabled. It isn't stored, because the key of a disabled group may have
/// leaked, and would let its holder store results under any number of IDs.
const OF_DISABLED_ENROLLMENT: &str = "enrollment-disabled";

/// Whether a poll can't be answered from the record and the enrollment alone.
pub(crate) fn needs_document(operation: &Operation) -> bool {
    let state = &operation.registration_state;
    let is_in_record = state.status == Status::Assigned
        && state.payload.is_none()
        && state.tpm.is_none()
        && state.issued_certificate_chain.is_none();
    !is_in_record && operation.operation_id != OF_DISABLED_ENROLLMENT
}

/// Whether a result fits into its document.
pub(crate) fn fits(operation: &Operation) -> bool {
    let result = Recent { at_ms: u64::MAX, value: operation.clone() };
    Codec::<Recent<Operation>>::json().encode(&result).len() <= DOCUMENT_BYTES_MAX
}

/// Whether a result keeps the operation ID of the stored result. The key for a TPM doesn't count, because it is encrypted with
/// random values for each response. That key is stored again nevertheless, because the TPM may have a new storage root key.
fn is_same_result(stored: &RegistrationState, new: &RegistrationState) -> bool {
    RegistrationState { tpm: new.tpm.clone(), ..stored.clone() } == *new
}

impl Provisioning {
    /// Makes a result available to polls. Returns it with the operation ID for which the device can poll.
    pub(crate) async fn store_result(
        &self,
        device: &Registrant,
        operation: Operation,
    ) -> Result<Operation, Failure> {
        if !needs_document(&operation) {
            return Ok(operation);
        }
        let (partition, key) = self.locate(&device.address.registration_id);
        let (state, now_ms) = (&operation.registration_state, self.devices.now_ms());
        let stored = RESULTS.get(&*self.devices, partition, &key).await?.value;
        let operation_id = match stored {
            Some(stored) if stored.is_fresh(now_ms) && stored.value.registration_state == *state => {
                return Ok(stored.value);
            }
            Some(stored) if is_same_result(&stored.value.registration_state, state) => {
                stored.value.operation_id
            }
            _ => self.unique_id(),
        };
        let operation = Operation { operation_id, ..operation };
        let mut result = Recent { at_ms: now_ms, value: operation.clone() };
        if !fits(&operation) {
            let text = format!(
                "a result of more than {DOCUMENT_BYTES_MAX} bytes can't be polled: shorten the webhook's payload"
            );
            let error = DpsError::new(DpsCode::ALLOCATION_FAILED, text);
            let failed = self.unassigned(&device.address.registration_id, Status::Failed, error);
            result.value = Operation::new(operation.operation_id.clone(), failed.registration_state);
        }
        RESULTS.upsert(&*self.devices, partition, &key, &result).await?;
        Ok(operation)
    }

    /// The result for which a device polls.
    pub(crate) async fn result(
        &self,
        device: &Registrant,
        operation_id: &str,
    ) -> Result<Option<Operation>, Failure> {
        let attested = self.attest(device).await?;
        if !attested.enrollment.is_enabled() {
            return Ok(Some(Operation::new(operation_id.to_owned(), self.disabled_state(device, &attested))));
        }
        let (partition, key) = self.locate(&device.address.registration_id);
        let record = RECORDS.get(&*self.devices, partition, &key).await?.value;
        if let Some(record) =
            record.filter(|record| !operation_id.is_empty() && record.operation_id == operation_id)
        {
            return Ok(Some(Operation::new(record.operation_id, record.state)));
        }
        let result = RESULTS.get(&*self.devices, partition, &key).await?.value;
        Ok(result.map(|result| result.value).filter(|operation| operation.operation_id == operation_id))
    }

    /// The result for a device whose enrollment is disabled. An individual enrollment without a record gets one with this status.
    pub(crate) async fn refuse_disabled(
        &self,
        device: &Registrant,
        attested: &Attested,
    ) -> Result<Operation, Failure> {
        let state = self.disabled_state(device, attested);
        if attested.enrollment.enrollment_group_id.is_none() {
            let now = Some(self.now_text());
            let first = RegistrationState {
                created_date_time_utc: now.clone(),
                last_updated_date_time_utc: now,
                etag: Some(self.unique_id()),
                ..state.clone()
            };
            let first = Record { operation_id: String::new(), state: first, moving: None };
            let (partition, key) = self.locate(&device.address.registration_id);
            let create = |stored: Option<&Record>| Ok::<_, Failure>(Some(stored.unwrap_or(&first).clone()));
            RECORDS.update(&*self.devices, partition, &key, create).await?;
        }
        Ok(Operation::new(OF_DISABLED_ENROLLMENT.to_owned(), state))
    }

    fn disabled_state(&self, device: &Registrant, attested: &Attested) -> RegistrationState {
        let reason = format!("the enrollment {} is disabled", attested.enrollment.id());
        self.disabled(&device.address.registration_id, reason).registration_state
    }
}
