//! The authentication service's consent to one connection, which lasts for a limited time and is renewed by `auth_service`.
//!
//! Invariant: only the connection owns its admission, so its password leaves the node's data structures when it ends.

use std::net::IpAddr;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use fleetline_hub::devices::connections::Link;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::admitted::Admitted;
use super::grant::GrantRow;

/// What a client has presented, for the authentication service.
#[derive(Clone)]
pub struct Credentials {
    /// The user name.
    pub name: String,
    /// The password, or empty.
    pub password: String,
    /// The client ID.
    pub client_id: String,
    /// The client's address.
    pub address: IpAddr,
    /// The common name of a certificate from a trusted CA, or empty.
    pub common_name: String,
}

fleetline_types::debug_without_secrets!(Credentials { name, client_id, address });

/// The duration of a consent that has no end.
pub(super) const FOR_EVER: Duration = Duration::from_secs(100 * 365 * 86_400);

/// A response that accepts a client.
#[derive(Clone)]
pub(super) struct Consent {
    pub(super) grant: Arc<GrantRow>,
    /// When its request began.
    pub(super) asked: Instant,
    /// When it ends without a renewal. The service may have revoked the client by then, so the connection leaves no will.
    pub(super) trusted_until: Instant,
    /// The end that the service has chosen, with `expire_at` or a refusal.
    pub(super) expires: Instant,
    /// The grant is valid only at the client's address.
    pub(super) uses_address: bool,
    /// The version of the setting that its request has used.
    pub(super) version: u64,
}

impl Consent {
    /// When it ends.
    pub(super) fn until(&self) -> Instant {
        self.trusted_until.min(self.expires)
    }

    /// Whether it was given with the option `checkOnlyAtLogin`.
    pub(super) fn needs_no_renewal(&self) -> bool {
        self.trusted_until == self.asked + FOR_EVER
    }
}

/// A connection that the authentication service has accepted.
pub(super) struct Admission {
    pub(super) credentials: Credentials,
    /// The longest delay of its will.
    pub(super) will_delay_max: Duration,
    /// The request of its login contained the address.
    has_sent_address: bool,
    /// The last decision about it had a status 4xx.
    pub(super) was_refused: AtomicBool,
    consent: Mutex<Consent>,
    connection: OnceLock<Weak<Admitted>>,
}

fleetline_types::debug_without_secrets!(Admission { will_delay_max });

impl PartialEq for Admission {
    fn eq(&self, other: &Admission) -> bool {
        std::ptr::eq(self, other)
    }
}

impl Eq for Admission {}

impl Admission {
    pub(super) fn new(
        credentials: Credentials,
        consent: Consent,
        will_delay_max: Duration,
        has_sent_address: bool,
    ) -> Admission {
        Admission {
            credentials,
            will_delay_max,
            has_sent_address,
            was_refused: AtomicBool::new(false),
            consent: Mutex::new(consent),
            connection: OnceLock::new(),
        }
    }

    /// Names the connection that [`Admission::close`] ends.
    pub(super) fn attach(&self, connection: &Arc<Admitted>) {
        self.connection.get_or_init(|| Arc::downgrade(connection));
    }

    /// The attached connection, while it is open.
    pub(super) fn connection(&self) -> Option<Arc<Admitted>> {
        self.connection.get()?.upgrade()
    }

    /// The client's address, if the authentication service or its ACL may have relied on that address.
    pub(super) fn bound_address(&self) -> Option<IpAddr> {
        let is_bound = self.has_sent_address || self.consent.lock().uses_address;
        is_bound.then_some(self.credentials.address)
    }

    pub(super) fn consent(&self) -> Consent {
        self.consent.lock().clone()
    }

    pub(super) fn renew(&self, consent: Consent) {
        *self.consent.lock() = consent;
    }

    /// Whether the consent has ended only because the service has made no decision in time.
    pub(super) fn is_overdue(&self) -> bool {
        let consent = self.consent.lock();
        consent.trusted_until < consent.expires && consent.trusted_until <= Instant::now()
    }

    /// Ends the consent now, so that the connection closes without its will.
    pub(super) fn revoke(&self) {
        let now = Instant::now();
        self.renew(Consent { trusted_until: now, expires: now, ..self.consent() });
        if let Some(link) = self.connection().and_then(|connection| connection.link()) {
            link.withdraw_will();
        }
        self.close();
    }

    /// Ends the connection.
    pub(super) fn close(&self) {
        if let Some(connection) = self.connection() {
            connection.signal(Link::LAPSED);
        }
    }
}
