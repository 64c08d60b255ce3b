//! The context that every request handler gets.

use std::net::SocketAddr;
use std::sync::Arc;

use fleetline_access::audit::{AuditEvent, Kind};
use fleetline_access::decision::AuditTrail;

use crate::KafkaFront;
use crate::brokers::Listener;
use crate::login::Login;
use crate::memory::Account;

/// What a handler knows about the sender of a request.
#[derive(Clone, Copy)]
pub(crate) struct Client<'a> {
    pub(crate) front: &'a KafkaFront,
    pub(crate) login: &'a Login,
    pub(crate) listener: Listener,
    pub(crate) account: &'a Arc<Account>,
}

impl Client<'_> {
    pub(crate) fn address(self) -> SocketAddr {
        self.login.address
    }

    /// Starts the audit record of one of this client's operations.
    pub(crate) fn audit_trail(self, kind: Kind, action: &'static str, object: &str) -> AuditTrail {
        let devices = &self.front.devices;
        AuditTrail::new(devices.audit(), devices.now_ms(), || AuditEvent {
            kind,
            caller: self.login.caller(),
            address: self.address().ip(),
            action,
            object: object.to_owned(),
            request: String::new(),
        })
    }
}
