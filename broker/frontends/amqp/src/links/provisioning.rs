//! The login and the links of a device that registers with the provisioning service.
//!
//! | Credential | Checked |
//! |---|---|
//! | symmetric key | by SASL `PLAIN`, with the device's address as the user name |
//! | TPM | by SASL `TPM` |
//! | certificate | when the first link attaches |
//!
//! A connection registers one device, and its login authorizes no other link. The service checks the credential again
//! for each request.

mod messages;

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use data_encoding::BASE64;
use fleetline_amqp::message::Message;
use fleetline_amqp::performative::Role;
use fleetline_amqp::sasl::SaslCode;
use fleetline_amqp::{Error, LinkId, Outcome, Receipt};
use fleetline_dps::DpsError;
use fleetline_dps::enrollment::TpmAttestation;
use fleetline_dps::names::Address;
use fleetline_dps::registration::REQUEST_BYTES_MAX;
use fleetline_hub::provisioning::{Registrant, Registrar};
use fleetline_tpm::sasl as tpm;

use self::messages::Request;
use super::replies::{Replies, ReplyKind};
use super::shared::Shared;
use super::{Done, Node, Nodes};
use crate::{AmqpLimits, refusal_log};

/// How long the connection of a device that has logged in stays open, including the device's retries.
const LIFETIME: Duration = Duration::from_secs(600);
/// The links that may wait for a certificate check, and the requests that may be in progress.
const PENDING_MAX: usize = 4;

/// The provisioning links of one connection.
#[derive(Default)]
pub(crate) struct ProvisioningLinks {
    registration: Option<Box<Registration>>,
}

/// The device that registers on this connection.
struct Registration {
    registrar: Arc<dyn Registrar>,
    device: Registrant,
    phase: Phase,
    /// The keys from SASL. The .NET SDK doesn't repeat them in its request.
    tpm: Option<TpmAttestation>,
    /// The link for responses.
    responses: Option<LinkId>,
    requests: usize,
}

enum Phase {
    /// The TPM's storage root key is due.
    StorageRootKey,
    /// The device is receiving the challenge for its TPM, of which these segments remain.
    Challenge(VecDeque<Vec<u8>>),
    /// The credential is being checked, and these links wait for the result.
    Checking(Vec<(LinkId, Role)>),
    LoggedIn,
}

/// The result of a call to the provisioning service.
pub(crate) enum CallResult {
    Challenge(Result<Vec<u8>, DpsError>),
    Login(Result<(), DpsError>),
    Request(Receipt, Result<Vec<u8>, DpsError>),
}

impl ProvisioningLinks {
    /// Whether a device has begun to log in.
    pub(crate) fn has_begun(&self) -> bool {
        self.registration.is_some()
    }

    /// How long a registering device may stay connected. A TPM needs several seconds to answer its challenge.
    pub(crate) fn timeout(&self, limits: &AmqpLimits) -> Option<Duration> {
        let is_logged_in = matches!(self.registration.as_ref()?.phase, Phase::LoggedIn);
        Some(if is_logged_in { LIFETIME } else { limits.token_timeout })
    }

    /// Returns `None` if the node has no provisioning service.
    fn begin(&mut self, shared: &Shared, address: Address, phase: Phase) -> Option<&mut Registration> {
        let registrar = shared.context.registrar.get()?.clone();
        let device = Registrant { address, token: None, peer: shared.peer.clone(), protocol: "amqp" };
        let registration = Registration { registrar, device, phase, tpm: None, responses: None, requests: 0 };
        Some(self.registration.insert(Box::new(registration)).as_mut())
    }

    fn check_credential(&self, shared: &mut Shared) {
        let Some(registration) = &self.registration else { return };
        let (registrar, device) = (registration.registrar.clone(), registration.device.clone());
        shared.requests.cancellable.push(Box::pin(async move {
            Done::Provisioning(CallResult::Login(registrar.authenticate(&device).await))
        }));
    }

    /// Handles SASL `PLAIN` with the address of a registration as its user name.
    pub(crate) fn on_password(&mut self, shared: &mut Shared, address: Address, password: &str) {
        let Some(registration) = self.begin(shared, address, Phase::Checking(Vec::new())) else {
            return shared.engine.sasl_outcome(SaslCode::Auth);
        };
        registration.device.token = Some(password.to_owned()).filter(|token| !token.is_empty());
        self.check_credential(shared);
    }

    /// Handles a message of SASL `TPM`.
    pub(crate) fn on_tpm_message(&mut self, shared: &mut Shared, message: &[u8]) {
        let handled = match self.registration {
            None => self.on_tpm_init(shared, message),
            Some(_) => tpm::contents(message).and_then(|contents| self.on_tpm_response(shared, contents)),
        };
        if handled.is_none() {
            refusal_log::refused(
                shared.peer.address,
                "SASL mechanism",
                &"a message of the mechanism TPM is malformed",
            );
            shared.engine.sasl_outcome(SaslCode::Auth);
        }
    }

    fn on_tpm_init(&mut self, shared: &mut Shared, message: &[u8]) -> Option<()> {
        let init = tpm::Init::parse(message)?;
        let address =
            Address { scope: init.scope.to_owned(), registration_id: init.registration_id.to_owned() };
        let keys =
            TpmAttestation { endorsement_key: BASE64.encode(init.endorsement_key), storage_root_key: None };
        self.begin(shared, address, Phase::StorageRootKey)?.tpm = Some(keys);
        shared.engine.sasl_challenge(tpm::REQUEST_STORAGE_ROOT_KEY);
        Some(())
    }

    fn on_tpm_response(&mut self, shared: &mut Shared, contents: &[u8]) -> Option<()> {
        let registration = self.registration.as_mut()?;
        let Phase::Challenge(segments) = &mut registration.phase else {
            let keys = registration.tpm.as_mut()?;
            keys.storage_root_key = Some(BASE64.encode(contents));
            let (registrar, device, keys) =
                (registration.registrar.clone(), registration.device.clone(), keys.clone());
            shared.requests.cancellable.push(Box::pin(async move {
                Done::Provisioning(CallResult::Challenge(registrar.tpm_challenge(&device, &keys).await))
            }));
            return Some(());
        };
        if let Some(segment) = segments.pop_front() {
            shared.engine.sasl_challenge(&segment);
        } else {
            registration.device.token =
                Some(std::str::from_utf8(contents).ok()?.trim_end_matches('\0').to_owned());
            registration.phase = Phase::Checking(Vec::new());
            self.check_credential(shared);
        }
        Some(())
    }

    /// Handles the attach of a link with the address of a registration.
    pub(crate) fn attach(
        &mut self,
        shared: &mut Shared,
        nodes: &mut Nodes,
        replies: &mut Replies,
        link: LinkId,
        role: Role,
        address: Address,
    ) -> Result<(), Error> {
        let Some(registration) = &mut self.registration else {
            if self.begin(shared, address, Phase::Checking(vec![(link, role)])).is_none() {
                return Err(rejection_of(shared, &DpsError::unauthorized()));
            }
            self.check_credential(shared);
            return Ok(());
        };
        let own = &registration.device.address;
        if !own.scope.eq_ignore_ascii_case(&address.scope)
            || !own.registration_id.eq_ignore_ascii_case(&address.registration_id)
        {
            return Err(rejection_of(shared, &DpsError::unauthorized()));
        }
        match &mut registration.phase {
            Phase::LoggedIn => self.accept_link(shared, nodes, replies, link, role),
            Phase::Checking(links) if links.len() < PENDING_MAX => links.push((link, role)),
            _ => return Err(rejection_of(shared, &messages::too_many_requests())),
        }
        Ok(())
    }

    fn accept_link(
        &mut self,
        shared: &mut Shared,
        nodes: &mut Nodes,
        replies: &mut Replies,
        link: LinkId,
        role: Role,
    ) {
        if role == Role::Sender {
            nodes.insert(link, Node::RegistrationRequests);
            return shared.accept_incoming(link, PENDING_MAX as u32, REQUEST_BYTES_MAX as u64);
        }
        replies.accept(shared, nodes, link, ReplyKind::Registration, None);
        if let Some(registration) = &mut self.registration {
            registration.responses = Some(link);
        }
    }

    pub(crate) fn on_request(&mut self, shared: &mut Shared, receipt: Receipt, payload: &[u8]) {
        if let Err(error) = self.start_request(shared, receipt, payload) {
            let rejection = rejection_of(shared, &error);
            shared.engine.settle(receipt, &Outcome::Rejected(rejection));
        }
    }

    fn start_request(
        &mut self,
        shared: &mut Shared,
        receipt: Receipt,
        payload: &[u8],
    ) -> Result<(), DpsError> {
        let registration = self.registration.as_mut().ok_or_else(DpsError::unauthorized)?;
        let message = Message::parse(payload).map_err(|error| DpsError::invalid(error.to_string()))?;
        let request = Request::parse(&message)?;
        if registration.requests >= PENDING_MAX {
            return Err(messages::too_many_requests());
        }
        registration.requests += 1;
        let correlation_id = messages::correlation_id(&message);
        let (registrar, device) = (registration.registrar.clone(), registration.device.clone());
        let tpm = registration.tpm.clone();
        shared.requests.begin(receipt.link);
        shared.requests.cancellable.push(Box::pin(async move {
            let result = match request {
                Request::Register(mut request) => {
                    request.tpm = tpm.or(request.tpm);
                    registrar.register(&device, request).await
                }
                Request::Status(operation_id) => registrar.operation(&device, &operation_id).await,
            };
            let response = result.map(|operation| messages::response(&correlation_id, &operation));
            Done::Provisioning(CallResult::Request(receipt, response))
        }));
        Ok(())
    }

    /// Handles the result of a call. If the call has answered a request, returns the link of that request.
    pub(crate) fn on_result(
        &mut self,
        shared: &mut Shared,
        nodes: &mut Nodes,
        replies: &mut Replies,
        call: CallResult,
    ) -> Option<LinkId> {
        let registration = self.registration.as_mut()?;
        match call {
            CallResult::Challenge(Ok(blob)) => {
                let mut segments = VecDeque::from(tpm::segments(&blob));
                shared.engine.sasl_challenge(&segments.pop_front().unwrap_or_default());
                registration.phase = Phase::Challenge(segments);
            }
            CallResult::Challenge(Err(error)) => shared.engine.sasl_outcome(messages::sasl_code(&error)),
            CallResult::Login(result) => {
                if let Phase::Checking(links) = std::mem::replace(&mut registration.phase, Phase::LoggedIn) {
                    self.on_login(shared, nodes, replies, links, result);
                }
            }
            CallResult::Request(receipt, result) => {
                registration.requests -= 1;
                let responses = registration.responses;
                match result {
                    Ok(response) => {
                        shared.engine.settle(receipt, &Outcome::Accepted);
                        if let Some(link) = responses {
                            replies.respond_on(shared, nodes, link, response);
                        }
                    }
                    Err(error) => {
                        let rejection = rejection_of(shared, &error);
                        shared.engine.settle(receipt, &Outcome::Rejected(rejection));
                    }
                }
                return Some(receipt.link);
            }
        }
        None
    }

    /// Answers whatever has waited for the login: the SASL exchange, or these links.
    fn on_login(
        &mut self,
        shared: &mut Shared,
        nodes: &mut Nodes,
        replies: &mut Replies,
        links: Vec<(LinkId, Role)>,
        result: Result<(), DpsError>,
    ) {
        match result {
            Ok(()) => {
                shared.engine.authenticated();
                shared.engine.sasl_outcome(SaslCode::Ok);
                links
                    .into_iter()
                    .for_each(|(link, role)| self.accept_link(shared, nodes, replies, link, role));
            }
            Err(error) => {
                self.registration = None;
                shared.engine.sasl_outcome(messages::sasl_code(&error));
                let rejection = rejection_of(shared, &error);
                links.into_iter().for_each(|(link, _)| shared.engine.refuse(link, &rejection));
                shared.on_login_refused();
            }
        }
    }
}

fn rejection_of(shared: &Shared, error: &DpsError) -> Error {
    messages::rejection(error, &shared.random_uuid(), shared.hub().now_ms())
}
