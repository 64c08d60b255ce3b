//! The latest permissions of an open connection. `revocation` and `auth_service` update them, and the connection copies them.
//!
//! Invariants:
//! 1. They only grow. Any other change ends the connection, so its own copy never permits more than they do.
//! 2. They grow only while the node holds the settings lease, which a login needs too. Otherwise a deny rule could be missing.

use std::net::IpAddr;
use std::sync::{Arc, Weak};

use fleetline_hub::devices::connections::Link;
use fleetline_hub::devices::hub::{DeviceHub, LeaseState};
use fleetline_hub::settings::HubSettings;
use fleetline_runtime::documents::Versioned;
use parking_lot::Mutex;

use super::admission::Admission;
use super::permissions::{Origin, Rights};
use super::rows::Client;

struct Latest {
    /// Without the admission, which only the connection owns.
    rights: Rights,
    /// The version of the stored client that the last review has read; 0 before the first review.
    version: u64,
}

/// An open connection whose permissions follow the changes of its login and of the settings.
pub struct Admitted {
    link: Weak<Link>,
    client_id: Box<str>,
    /// Set for a client of the authentication service.
    admission: Option<Weak<Admission>>,
    latest: Mutex<Latest>,
}

impl Admitted {
    /// The bit of the connection's [`Link`] that asks it to call [`Admitted::copy_to`]. The link's own bits are lower.
    pub const GAINED: u32 = 1 << 16;

    pub(super) fn new(rights: &Rights, client_id: &str, link: &Arc<Link>) -> Arc<Admitted> {
        let mut rights = rights.clone();
        Arc::new(Admitted {
            link: Arc::downgrade(link),
            client_id: client_id.into(),
            admission: rights.admission.take().as_ref().map(Arc::downgrade),
            latest: Mutex::new(Latest { rights, version: 0 }),
        })
    }

    /// Gives the connection's copy the latest permissions. Its lease and the facts about its login stay.
    pub fn copy_to(&self, rights: &mut Rights) {
        rights.replace_permissions(self.latest.lock().rights.clone());
    }

    /// Whether the connection has the same permissions at this address as at the address of its login.
    pub fn is_valid_at(&self, settings: &HubSettings, address: IpAddr) -> bool {
        if let Some(first) = self.latest.lock().rights.anonymous_from() {
            let at = |address| {
                Rights::anonymous(settings, address, &self.client_id).map(|rights| rights.fingerprint)
            };
            return at(address).is_some_and(|there| at(first) == Some(there));
        }
        let admission = self.admission.as_ref().and_then(Weak::upgrade);
        let bound = admission.and_then(|admission| admission.bound_address());
        bound.is_none_or(|bound| bound == address.to_canonical())
    }

    pub(super) fn link(&self) -> Option<Arc<Link>> {
        self.link.upgrade()
    }

    /// Sets bits of the connection's link.
    pub(super) fn signal(&self, bits: u32) {
        if let Some(link) = self.link() {
            link.set(bits);
        }
    }

    /// The value to pass to [`Admitted::review_stored`]. Get it before the client is read.
    pub(super) fn version(&self) -> u64 {
        self.latest.lock().version
    }

    /// Applies the stored client of the login's name, unless a concurrent review has applied a newer version. An outdated read
    /// would return a revoked permission, or take a gained permission for a loss.
    pub(super) fn review_stored(
        &self,
        devices: &dyn DeviceHub,
        found: &Versioned<Client>,
        version_before: u64,
    ) {
        let mut latest = self.latest.lock();
        if found.value.is_some() && latest.version != version_before && found.version < latest.version {
            return;
        }
        latest.version = found.version;
        self.update(&mut latest.rights, devices, found.value.as_ref());
    }

    /// Applies the settings and the grant to a connection that has no stored client. Returns whether it stays open.
    pub(super) fn review(&self, devices: &dyn DeviceHub) -> bool {
        self.update(&mut self.latest.lock().rights, devices, None)
    }

    /// The settings and the grant are read while `rights` is locked, so a later update never has older ones.
    fn update(&self, rights: &mut Rights, devices: &dyn DeviceHub, stored: Option<&Client>) -> bool {
        let is_confirmed = devices.settings_lease() == LeaseState::Held;
        let now = self.current(rights, &devices.settings(), stored);
        match now {
            Some(now) if now.fingerprint == rights.fingerprint => true,
            Some(now) if is_confirmed && now.includes(rights) => {
                rights.replace_permissions(now);
                self.signal(Admitted::GAINED);
                true
            }
            _ => {
                self.signal(Link::LAPSED);
                false
            }
        }
    }

    /// The permissions that the connection would get now.
    fn current(&self, rights: &Rights, settings: &HubSettings, stored: Option<&Client>) -> Option<Rights> {
        match &rights.origin {
            Origin::Open => Some(rights.clone()),
            Origin::Anonymous(address) => Rights::anonymous(settings, *address, &self.client_id),
            Origin::Client { name, .. } => {
                let grant = match &self.admission {
                    Some(admission) => Some(admission.upgrade()?.consent().grant),
                    None => None,
                };
                Rights::of_login(stored, grant.as_deref(), name, &self.client_id, settings)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use fleetline_devices::DeviceKey;
    use fleetline_hub::devices::connections::Connections;
    use fleetline_hub::memory::{MemoryHub, MemoryOptions};
    use tokio::time::Instant;

    use super::*;
    use crate::clients::rows::ClientRow;

    fn stored(version: u64, publish: &str) -> Versioned<Client> {
        let row = ClientRow { publish: vec![publish.to_owned()], ..ClientRow::default() };
        Versioned { version, value: Some(Client { row, ..Client::default() }) }
    }

    /// Opens a connection that may publish to `a/b`, and applies these reads, which have all begun before the first has ended.
    /// Returns the bits of its link, and whether it may publish to `a/c`.
    fn after_reviews(lease: LeaseState, reads: &[Versioned<Client>]) -> (u32, bool) {
        let node = MemoryHub::new(MemoryOptions::default()).node(1);
        node.set_lease(lease);
        let mut rights = Rights::of(&stored(1, "a/b").value.unwrap(), "pump", "p", &node.settings());
        rights.origin = Origin::Client { name: "pump".to_owned(), changes: 0, lease: Instant::now() };
        let registered = Connections::new(1).register(DeviceKey::device("p"));
        let admitted = Admitted::new(&rights, "p", &registered.link);
        let version = admitted.version();
        reads.iter().for_each(|found| admitted.review_stored(&*node, found, version));
        admitted.copy_to(&mut rights);
        (registered.link.take(), rights.may_publish("a/c"))
    }

    #[tokio::test]
    async fn an_outdated_read_neither_grants_nor_revokes() {
        assert_eq!(after_reviews(LeaseState::Held, &[stored(3, "a/b"), stored(2, "a/#")]), (0, false));
        let gained = after_reviews(LeaseState::Held, &[stored(2, "a/#"), stored(1, "a/b")]);
        assert_eq!(gained, (Admitted::GAINED, true));
    }

    #[tokio::test]
    async fn losing_a_gained_permission_ends_the_connection() {
        for later in [stored(3, "a/b"), Versioned { version: 0, value: None }] {
            let (bits, _) = after_reviews(LeaseState::Held, &[stored(2, "a/#"), later]);
            assert_eq!(bits, Admitted::GAINED | Link::LAPSED);
        }
    }

    #[tokio::test]
    async fn a_gain_needs_the_same_credentials_and_the_settings_lease() {
        let changes: [fn(&mut ClientRow); 2] = [|row| row.disabled = true, |row| row.password.push('x')];
        for change in changes {
            let mut found = stored(2, "a/#");
            change(&mut found.value.as_mut().unwrap().row);
            assert_eq!(after_reviews(LeaseState::Held, &[found]), (Link::LAPSED, false));
        }
        for lease in [LeaseState::Expired, LeaseState::Lost] {
            assert_eq!(after_reviews(lease, &[stored(2, "a/#")]), (Link::LAPSED, false));
        }
    }
}
