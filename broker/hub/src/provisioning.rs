//! [`Registrar`], the interface from the front ends to the provisioning service.
//!
//! The interface keeps no session. Every call checks the device's credential again, so an enrollment that is disabled or deleted
//! takes effect on open connections too. The service logs and counts each refusal, and remembers its reason.
//!
//! Also here: how a hub announces to a provisioning hub that it can hand over devices.

use async_trait::async_trait;
use fleetline_access::peer::ShownCertificate;
use fleetline_dps::DpsError;
use fleetline_dps::enrollment::TpmAttestation;
use fleetline_dps::names::Address;
use fleetline_dps::registration::{Operation, RegistrationRequest};
use fleetline_settings::trusted_ca::TrustedCa;

use crate::http::mount::PeerInfo;

/// The ID of a device that no hub has. A hub that supports handovers answers its GET with [`HANDOVER_ANNOUNCEMENT`].
///
/// A move through Azure's service API needs the same route and the body of its 404. So no proxy can hide the announcement
/// and still let such a move pass, as it could with a header.
pub const HANDOVER_PROBE: &str = "fleetline-handover-probe-7f3c9a41d2e85b60";
/// The text of the error `DeviceNotFound` for [`HANDOVER_PROBE`]. Neither constant may ever change.
pub const HANDOVER_ANNOUNCEMENT: &str = "this hub supports handovers";

/// The prefix of the documents that record registrations, by lower-case registration ID.
pub const REGISTRATIONS_PREFIX: &str = "dps/r/";

/// A device that wants to register. Nothing about it has been verified.
#[derive(Clone)]
pub struct Registrant {
    /// The scope and the registration ID that it claims.
    pub address: Address,
    /// Its SAS token. Without a token, the certificate in `peer` is its credential.
    pub token: Option<String>,
    /// Its network address and its certificate.
    pub peer: PeerInfo,
    /// The protocol, for logs and metrics: `mqtt`, `amqp` or `https`.
    pub protocol: &'static str,
}

/// Registers devices.
#[async_trait]
pub trait Registrar: Send + Sync + 'static {
    /// Whether this is an ID scope of the hub.
    fn has_scope(&self, scope: &str) -> bool;

    /// Checks the IP rules and the device's credential, for the login of a connection.
    ///
    /// # Errors
    /// A refusal is final unless [`DpsError::is_transient`].
    async fn authenticate(&self, device: &Registrant) -> Result<(), DpsError>;

    /// Registers a device.
    ///
    /// # Errors
    /// As [`Registrar::authenticate`], or the request is invalid. A registration can always be repeated.
    async fn register(
        &self,
        device: &Registrant,
        request: RegistrationRequest,
    ) -> Result<Operation, DpsError>;

    /// The status of a registration.
    ///
    /// # Errors
    /// As [`Registrar::authenticate`], or the device has no such operation.
    async fn operation(&self, device: &Registrant, operation_id: &str) -> Result<Operation, DpsError>;

    /// A key for the device's token, encrypted for the TPM with these public keys.
    ///
    /// # Errors
    /// As [`Registrar::authenticate`].
    async fn tpm_challenge(&self, _device: &Registrant, _keys: &TpmAttestation) -> Result<Vec<u8>, DpsError> {
        Err(DpsError::unauthorized())
    }

    /// Whether a poll returns all of this result of [`Registrar::register`]. If not, the device must not be invited to poll.
    fn can_be_polled(&self, _operation: &Operation) -> bool {
        true
    }

    /// Records why a front end has closed a device's connection, so that operators find it among the refusals.
    fn note_fault(&self, _device: &Registrant, _reason: &str) {}
}

/// The result of validating a certificate chain against one CA.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ChainVerdict {
    /// The chain is valid, with this many intermediate CAs between the certificate and the CA.
    Valid(usize),
    /// The chain doesn't lead to the CA.
    OtherIssuer,
    /// The certificate or one of its intermediate CAs is revoked.
    Revoked,
    /// The chain is invalid for this reason.
    Invalid(String),
}

/// Validates a chain against a CA at a time in seconds since 1970. The TLS listener implements it.
pub type ValidateChain = fn(&TrustedCa, &ShownCertificate, u64) -> ChainVerdict;
