//! The context that every request handler gets.

use std::net::SocketAddr;
use std::sync::Arc;

use fleetline_access::audit::{AuditEvent, Kind};
use fleetline_access::decision::AuditTrail;

use crate::KafkaFront;
use crate::brokers::{Layout, Listener};
use crate::memory::Account;
use crate::sasl_login::Login;

/// The sender of a request, as a handler sees it.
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

    /// The cluster as this client reaches it. A single node in a container has different names for the host and for other
    /// containers, so a client of the emulator is told the name in its own connection string.
    pub(crate) async fn layout(self) -> Layout {
        let mut layout = self.front.brokers.layout(self.listener).await;
        if let (Some(host), [only]) = (self.login.emulator_host(), layout.brokers.as_mut_slice()) {
            host.clone_into(&mut only.host);
        }
        layout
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
