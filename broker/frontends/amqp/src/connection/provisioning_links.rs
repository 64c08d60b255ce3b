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

use super::{Done, Front, Node, ReplyKind};
use crate::provisioning::{self, Request};
use crate::refusal_log;

/// How long the connection of a device that has logged in stays open, including the device's retries.
const LIFETIME: Duration = Duration::from_secs(600);
/// The links that may wait for a certificate check, and the requests that may be in progress.
const PENDING_MAX: usize = 4;

/// The device that registers on this connection.
pub(super) struct Registration {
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
pub(crate) enum Called {
    Challenge(Result<Vec<u8>, DpsError>),
    Login(Result<(), DpsError>),
    Request(Receipt, Result<Vec<u8>, DpsError>),
}

impl Front {
    /// How long a registering device may stay connected. A TPM needs several seconds to answer its challenge.
    pub(crate) fn registration_timeout(&self) -> Option<Duration> {
        let is_logged_in = matches!(self.registration.as_ref()?.phase, Phase::LoggedIn);
        Some(if is_logged_in { LIFETIME } else { self.context.limits.token_timeout })
    }

    /// Returns `None` if the node has no provisioning service.
    fn begin_registration(&mut self, address: Address, phase: Phase) -> Option<&mut Registration> {
        let registrar = self.context.registrar.get()?.clone();
        let device = Registrant { address, token: None, peer: self.peer.clone(), protocol: "amqp" };
        let registration = Registration { registrar, device, phase, tpm: None, responses: None, requests: 0 };
        Some(self.registration.insert(Box::new(registration)).as_mut())
    }

    fn check_credential(&mut self) {
        let Some(registration) = &self.registration else { return };
        let (registrar, device) = (registration.registrar.clone(), registration.device.clone());
        self.jobs.push(Box::pin(async move {
            Done::Provisioning(Called::Login(registrar.authenticate(&device).await))
        }));
    }

    /// Handles SASL `PLAIN` with the address of a registration as its user name.
    pub(super) fn on_registration_password(&mut self, address: Address, password: &str) {
        let Some(registration) = self.begin_registration(address, Phase::Checking(Vec::new())) else {
            return self.engine.sasl_outcome(SaslCode::Auth);
        };
        registration.device.token = Some(password.to_owned()).filter(|token| !token.is_empty());
        self.check_credential();
    }

    /// Handles a message of SASL `TPM`.
    pub(super) fn on_tpm_message(&mut self, message: &[u8]) {
        let handled = match self.registration {
            None => self.on_tpm_init(message),
            Some(_) => tpm::contents(message).and_then(|contents| self.on_tpm_response(contents)),
        };
        if handled.is_none() {
            refusal_log::refused(
                self.peer.address,
                "SASL mechanism",
                &"a message of the mechanism TPM is malformed",
            );
            self.engine.sasl_outcome(SaslCode::Auth);
        }
    }

    fn on_tpm_init(&mut self, message: &[u8]) -> Option<()> {
        let init = tpm::Init::parse(message)?;
        let address =
            Address { scope: init.scope.to_owned(), registration_id: init.registration_id.to_owned() };
        let keys =
            TpmAttestation { endorsement_key: BASE64.encode(init.endorsement_key), storage_root_key: None };
        self.begin_registration(address, Phase::StorageRootKey)?.tpm = Some(keys);
        self.engine.sasl_challenge(tpm::REQUEST_STORAGE_ROOT_KEY);
        Some(())
    }

    fn on_tpm_response(&mut self, contents: &[u8]) -> Option<()> {
        let registration = self.registration.as_mut()?;
        let Phase::Challenge(segments) = &mut registration.phase else {
            let keys = registration.tpm.as_mut()?;
            keys.storage_root_key = Some(BASE64.encode(contents));
            let (registrar, device, keys) =
                (registration.registrar.clone(), registration.device.clone(), keys.clone());
            self.jobs.push(Box::pin(async move {
                Done::Provisioning(Called::Challenge(registrar.tpm_challenge(&device, &keys).await))
            }));
            return Some(());
        };
        if let Some(segment) = segments.pop_front() {
            self.engine.sasl_challenge(&segment);
        } else {
            registration.device.token =
                Some(std::str::from_utf8(contents).ok()?.trim_end_matches('\0').to_owned());
            registration.phase = Phase::Checking(Vec::new());
            self.check_credential();
        }
        Some(())
    }

    /// Handles the attach of a link with the address of a registration.
    pub(super) fn attach_registration(
        &mut self,
        link: LinkId,
        role: Role,
        address: Address,
    ) -> Result<(), Error> {
        let Some(registration) = &mut self.registration else {
            if self.begin_registration(address, Phase::Checking(vec![(link, role)])).is_none() {
                return Err(self.rejection(&DpsError::unauthorized()));
            }
            self.check_credential();
            return Ok(());
        };
        let own = &registration.device.address;
        if !own.scope.eq_ignore_ascii_case(&address.scope)
            || !own.registration_id.eq_ignore_ascii_case(&address.registration_id)
        {
            return Err(self.rejection(&DpsError::unauthorized()));
        }
        match &mut registration.phase {
            Phase::LoggedIn => self.accept_registration_link(link, role),
            Phase::Checking(links) if links.len() < PENDING_MAX => links.push((link, role)),
            _ => return Err(self.rejection(&provisioning::too_many_requests())),
        }
        Ok(())
    }

    fn accept_registration_link(&mut self, link: LinkId, role: Role) {
        if role == Role::Sender {
            self.nodes.insert(link, Node::RegistrationRequests);
            return self.accept_incoming(link, PENDING_MAX as u32, REQUEST_BYTES_MAX as u64);
        }
        self.add_reply_link(link, ReplyKind::Registration, None);
        self.accept_outgoing(link, true, &[]);
        if let Some(registration) = &mut self.registration {
            registration.responses = Some(link);
        }
    }

    pub(super) fn on_registration_request(&mut self, receipt: Receipt, payload: &[u8]) {
        if let Err(error) = self.start_registration_request(receipt, payload) {
            let rejection = self.rejection(&error);
            self.engine.settle(receipt, &Outcome::Rejected(rejection));
        }
    }

    fn start_registration_request(&mut self, receipt: Receipt, payload: &[u8]) -> Result<(), DpsError> {
        let registration = self.registration.as_mut().ok_or_else(DpsError::unauthorized)?;
        let message = Message::parse(payload).map_err(|error| DpsError::invalid(error.to_string()))?;
        let request = Request::parse(&message)?;
        if registration.requests >= PENDING_MAX {
            return Err(provisioning::too_many_requests());
        }
        registration.requests += 1;
        let correlation_id = provisioning::correlation_id(&message);
        let (registrar, device) = (registration.registrar.clone(), registration.device.clone());
        let tpm = registration.tpm.clone();
        self.request_begun(receipt.link);
        self.jobs.push(Box::pin(async move {
            let result = match request {
                Request::Register(mut request) => {
                    request.tpm = tpm.or(request.tpm);
                    registrar.register(&device, request).await
                }
                Request::Status(operation_id) => registrar.operation(&device, &operation_id).await,
            };
            let response = result.map(|operation| provisioning::response(&correlation_id, &operation));
            Done::Provisioning(Called::Request(receipt, response))
        }));
        Ok(())
    }

    pub(super) fn on_provisioning_result(&mut self, called: Called) {
        let Some(registration) = &mut self.registration else { return };
        match called {
            Called::Challenge(Ok(blob)) => {
                let mut segments = VecDeque::from(tpm::segments(&blob));
                self.engine.sasl_challenge(&segments.pop_front().unwrap_or_default());
                registration.phase = Phase::Challenge(segments);
            }
            Called::Challenge(Err(error)) => self.engine.sasl_outcome(provisioning::sasl_code(&error)),
            Called::Login(result) => {
                if let Phase::Checking(links) = std::mem::replace(&mut registration.phase, Phase::LoggedIn) {
                    self.on_registration_login(links, result);
                }
            }
            Called::Request(receipt, result) => {
                registration.requests -= 1;
                let responses = registration.responses;
                match result {
                    Ok(response) => {
                        self.engine.settle(receipt, &Outcome::Accepted);
                        if let Some(link) = responses {
                            self.queue_reply(link, response);
                        }
                    }
                    Err(error) => {
                        let rejection = self.rejection(&error);
                        self.engine.settle(receipt, &Outcome::Rejected(rejection));
                    }
                }
                self.request_ended(receipt.link);
            }
        }
    }

    /// Answers whatever has waited for the login: the SASL exchange, or these links.
    fn on_registration_login(&mut self, links: Vec<(LinkId, Role)>, result: Result<(), DpsError>) {
        match result {
            Ok(()) => {
                self.engine.authenticated();
                self.engine.sasl_outcome(SaslCode::Ok);
                links.into_iter().for_each(|(link, role)| self.accept_registration_link(link, role));
            }
            Err(error) => {
                self.registration = None;
                self.engine.sasl_outcome(provisioning::sasl_code(&error));
                let rejection = self.rejection(&error);
                links.into_iter().for_each(|(link, _)| self.engine.refuse(link, &rejection));
                self.on_refused();
            }
        }
    }

    fn rejection(&self, error: &DpsError) -> Error {
        provisioning::rejection(error, &self.guid(), self.context.gateway.hub.now_ms())
    }
}
