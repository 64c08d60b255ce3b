//! Answers the requests of devices, on every protocol: admits them, attests them and has them assigned.
//!
//! A registration is answered with its final status at once. A device that polls nevertheless gets the same result (`results`).

use async_trait::async_trait;
use fleetline_dps::enrollment::TpmAttestation;
use fleetline_dps::registration::{Operation, RegistrationRequest, RegistrationState, Status};
use fleetline_dps::{DpsCode, DpsError};
use fleetline_hub::provisioning::{Registrant, Registrar};
use fleetline_settings::definitions::provisioning::PROVISIONING;

use crate::attestation::Attested;
use crate::documents::{RECORDS, Record};
use crate::errors::{Failure, dps_error};
use crate::in_progress::InProgress;
use crate::{Provisioning, allocation, results};

/// The requests of devices that a node works on at a time. Further requests are answered with 429.
pub(crate) const REQUESTS_MAX: usize = 2000;
/// The shortest time after which a throttled device tries again, in seconds.
const RETRY_SECONDS_MIN: u64 = 5;
/// The longest such time. Each device gets a random time, so that the devices don't return together.
const RETRY_SECONDS_MAX: u64 = 30;

#[async_trait]
impl Registrar for Provisioning {
    fn has_scope(&self, scope: &str) -> bool {
        self.devices
            .settings()
            .get(&PROVISIONING)
            .scopes
            .iter()
            .any(|known| known.eq_ignore_ascii_case(scope))
    }

    async fn authenticate(&self, device: &Registrant) -> Result<(), DpsError> {
        self.serve(device, self.attest(device)).await.map(drop)
    }

    async fn register(
        &self,
        device: &Registrant,
        request: RegistrationRequest,
    ) -> Result<Operation, DpsError> {
        let work = async {
            let operation = match self.try_register(device, request).await {
                Err(Failure::Error(error)) if error.code.fails_registration() => {
                    self.unassigned(&device.address.registration_id, Status::Failed, error)
                }
                result => result?,
            };
            if let Some(reason) = &operation.registration_state.error_message {
                let label = if operation.status == Status::Disabled { "disabled" } else { "failed" };
                self.refusals.note(device, label, reason);
            }
            self.store_result(device, operation).await
        };
        self.serve(device, work).await
    }

    async fn tpm_challenge(&self, device: &Registrant, keys: &TpmAttestation) -> Result<Vec<u8>, DpsError> {
        self.serve(device, self.challenge(device, keys)).await
    }

    async fn operation(&self, device: &Registrant, operation_id: &str) -> Result<Operation, DpsError> {
        let result = self.serve(device, self.result(device, operation_id)).await?;
        result.ok_or_else(|| DpsError::new(DpsCode::OPERATION_NOT_FOUND, "there is no such operation"))
    }

    fn can_be_polled(&self, operation: &Operation) -> bool {
        !results::needs_document(operation) || results::fits(operation)
    }

    fn note_fault(&self, device: &Registrant, reason: &str) {
        self.refusals.note(device, "invalid", reason);
    }
}

impl Provisioning {
    /// Does the work for a device's request unless the node is overloaded, and records a failure.
    pub(crate) async fn serve<T>(
        &self,
        device: &Registrant,
        work: impl Future<Output = Result<T, Failure>>,
    ) -> Result<T, DpsError> {
        let result = match self.requests.try_acquire() {
            Ok(_permit) => {
                let _counted = InProgress::begin(metrics::gauge!("fleetline_provisioning_requests"));
                work.await
            }
            Err(_) => {
                Err(DpsError::new(DpsCode::THROTTLED, "too many devices are registering at this node").into())
            }
        };
        result.map_err(|failure| match failure {
            Failure::Refused { label, reason } => {
                self.refusals.note(device, label, &reason);
                DpsError::unauthorized()
            }
            Failure::Error(error) if error.code == DpsCode::THROTTLED => {
                self.refusals.note(device, "throttled", &error.message);
                let spread = u64::from(u16::from_le_bytes(self.random()))
                    % (RETRY_SECONDS_MAX - RETRY_SECONDS_MIN + 1);
                DpsError { retry_after: Some(RETRY_SECONDS_MIN + spread), ..error }
            }
            Failure::Error(error) => {
                self.refusals.note(
                    device,
                    if error.is_transient() { "unavailable" } else { "invalid" },
                    &error.message,
                );
                error
            }
        })
    }

    /// The record of a device that asks for itself.
    pub(crate) async fn own_record(&self, device: &Registrant) -> Result<Option<Record>, DpsError> {
        let read = async {
            if !self.attest(device).await?.enrollment.is_enabled() {
                return Err(Failure::refused("disabled", "the enrollment is disabled"));
            }
            let (partition, key) = self.locate(&device.address.registration_id);
            Ok(RECORDS
                .get(&*self.devices, partition, &key)
                .await?
                .value
                .filter(|record| !record.is_deleted()))
        };
        self.serve(device, read).await
    }

    async fn try_register(
        &self,
        device: &Registrant,
        request: RegistrationRequest,
    ) -> Result<Operation, Failure> {
        let attested = self.attest(device).await?;
        let id = &device.address.registration_id;
        if request
            .registration_id
            .as_ref()
            .is_some_and(|given| !given.is_empty() && !given.eq_ignore_ascii_case(id))
        {
            return Err(
                DpsError::invalid("registrationId in the body differs from the ID of the request").into()
            );
        }
        if !attested.enrollment.is_enabled() {
            return self.refuse_disabled(device, &attested).await;
        }
        // Only now, so that a stranger can't use up a device's allowance.
        if self.connections.ask_of(&attested.device_id).is_err() {
            return Err(DpsError::new(DpsCode::THROTTLED, "the rate limit for operations is reached").into());
        }
        self.allocate(device, attested, request).await
    }

    /// Chooses the device's hub, and gives the device an identity there.
    async fn allocate(
        &self,
        device: &Registrant,
        mut attested: Attested,
        request: RegistrationRequest,
    ) -> Result<Operation, Failure> {
        let tpm = self.tpm_result(device, &attested.enrollment.attestation, &request).await?;
        let csr = request.csr.as_deref().filter(|csr| !csr.is_empty());
        if csr.is_some() {
            // A node that has missed the issuer would fail the registration.
            self.cluster.latest_settings().await.map_err(dps_error)?;
        }
        let order = csr.map(|csr| self.order_certificate(device, &mut attested, csr)).transpose()?;
        let mut operation = if allocation::is_local(&self.devices.settings(), &attested.enrollment) {
            self.assign_here(device, &attested).await?
        } else {
            self.assign_anywhere(device, &attested, &request).await?
        };
        let state = &mut operation.registration_state;
        if state.status == Status::Assigned {
            state.tpm = tpm;
            if let Some((order, device_id)) = order.zip(state.device_id.as_deref()) {
                state.issued_certificate_chain =
                    Some(self.issue_certificate(device, &attested, device_id, order).await?);
            }
        }
        Ok(operation)
    }

    /// The response to a device whose enrollment or identity is disabled.
    pub(crate) fn disabled(&self, registration_id: &str, reason: String) -> Operation {
        self.unassigned(registration_id, Status::Disabled, DpsError::new(DpsCode::FORBIDDEN, reason))
    }

    pub(crate) fn unassigned(&self, registration_id: &str, status: Status, error: DpsError) -> Operation {
        let state = RegistrationState {
            registration_id: registration_id.to_owned(),
            status,
            error_code: Some(error.code.0),
            error_message: Some(error.message),
            ..RegistrationState::default()
        };
        Operation::new(self.unique_id(), state)
    }
}
