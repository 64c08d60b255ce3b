//! Decides whether a peer or native client with a valid certificate is still allowed in, based on the applied control state.
//!
//! Peer connections ask at each handshake. The native front end asks at each connection and after each change. A certificate
//! is valid for two years, so revocations must be checked here.
//!
//! Invariants:
//! 1. A removed node loses its admin permissions immediately. Its connections are accepted only while a local group
//!    needs its vote. A node that was expelled or given up is always rejected.
//! 2. Node ids are never reused, so a stale control state can only accept too much. A node that doesn't know its newest
//!    peers yet can therefore learn about them from those peers.
//! 3. At the start, before the control state is loaded, every certificate that TLS accepts is allowed. [`Authenticator::enforce`]
//!    checks these connections again.
//!
//! Devices and back-end services are authenticated elsewhere, and `broker/access` decides what each role may do.

use std::net::IpAddr;
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, SystemTime};

use fleetline_cluster::ControlState;
use fleetline_health::Finding;
use fleetline_hub::devices::hub::LeaseState;
use fleetline_hub::outbound::PAUSED_SETTING;
use fleetline_hub::settings::HubSettings;
use fleetline_native::HubError;
use fleetline_native_frontend::access::{Access, Authorizer, Caller, Rights as StreamRights};
use fleetline_pki::{Limits, Role, expiry_of, identity_of, is_trusted, limits_of, serial_of};
use fleetline_raft_driver::Driver;
use fleetline_settings::definitions::access::ACCESS;
use fleetline_types::NodeId;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use rustls::pki_types::CertificateDer;
use tokio::sync::watch;

use crate::control_group::Control;
use crate::pki::ca_rotation::{self, Authorities};
use crate::pki::certificate_use::CertificateUse;
use crate::pki::credentials::{self, Credentials};
use crate::recovery_record;
use crate::replicas::LocalReplicas;
use crate::settings_lease::SettingsLease;

/// How often connections to removed nodes are checked without a change of the control state. Groups remove such nodes one by
/// one.
const RECHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Authenticates peers and native clients.
pub(crate) struct Authenticator {
    cluster: String,
    state: OnceLock<(watch::Receiver<Arc<ControlState>>, Weak<LocalReplicas>)>,
    /// Weak, because the lease owns the driver, whose transport owns this value.
    lease: OnceLock<Weak<SettingsLease>>,
    read: Mutex<Read>,
    changes: watch::Sender<u64>,
    used: CertificateUse,
}

/// The decoded settings, with their versions.
#[derive(Default)]
struct Read {
    credentials: (u64, Option<Arc<Credentials>>),
    addresses: (u64, Arc<HubSettings>),
}

/// Whether the cluster has removed this node permanently.
fn was_removed(state: &ControlState, node: NodeId) -> bool {
    node.0 < state.settings.next_node && !state.nodes.contains_key(&node) && !state.nodes.is_empty()
}

impl Authenticator {
    pub(crate) fn new(cluster: &str) -> Arc<Authenticator> {
        let (state, lease, read, used) = Default::default();
        let changes = watch::channel(0).0;
        Arc::new(Authenticator { cluster: cluster.to_owned(), state, lease, read, changes, used })
    }

    /// From now on, uses this control state and the memberships of the local groups.
    pub(crate) fn use_control_state(
        &self,
        control: &Control,
        hosting: &Arc<LocalReplicas>,
        lease: &Arc<SettingsLease>,
    ) {
        // Called once, at the start.
        drop(self.state.set((control.watch(), Arc::downgrade(hosting))));
        drop(self.lease.set(Arc::downgrade(lease)));
    }

    fn lease(&self) -> Option<Arc<SettingsLease>> {
        self.lease.get()?.upgrade()
    }

    fn state(&self) -> Option<Arc<ControlState>> {
        self.state.get().map(|(view, _)| view.borrow().clone())
    }

    /// The list of credentials. `None` if a later release has written it, and then nothing is allowed.
    fn credentials(&self, state: &ControlState) -> Option<Arc<Credentials>> {
        let now = state.hub_version(credentials::SETTING);
        let mut read = self.read.lock();
        if read.credentials.0 != now || read.credentials.1.is_none() {
            let list = Credentials::read(&state.hub_value(credentials::SETTING));
            let list = list.inspect_err(|error| tracing::error!(%error, "certificates can't be checked"));
            read.credentials = (now, list.ok().map(Arc::new));
        }
        read.credentials.1.clone()
    }

    /// The health issues of clients' certificates at `now_s`, in seconds since 1970.
    pub(crate) fn findings(&self, now_s: i64) -> Vec<Finding> {
        let list = self.state().and_then(|state| self.credentials(&state));
        list.map_or_else(Vec::new, |list| self.used.findings(&list, now_s))
    }

    /// Whether the network rules allow a service's address.
    fn admits(&self, state: &ControlState, address: IpAddr) -> bool {
        let now = state.hub_version(ACCESS.name);
        let mut read = self.read.lock();
        if read.addresses.0 != now {
            let stored = |name: &str| {
                let setting = state.hub.get(name).filter(|_| name == ACCESS.name)?;
                Some((setting.version, setting.value.clone()))
            };
            read.addresses = (now, Arc::new(HubSettings::read("", &[], stored)));
        }
        read.addresses.1.admits(address)
    }

    /// Whether a certificate was revoked. `None` if this node can't tell.
    fn is_revoked(&self, state: &ControlState, certificate: &CertificateDer<'_>) -> Option<bool> {
        let list = self.credentials(state)?;
        let serial = || serial_of(certificate).ok();
        Some(!list.revoked.is_empty() && serial().is_none_or(|serial| list.is_revoked(&serial)))
    }

    /// The node that a peer's certificate names, if the certificate is accepted.
    pub(crate) fn node_of(&self, certificate: &CertificateDer<'_>) -> Option<NodeId> {
        let identity = identity_of(certificate).ok().filter(|found| found.cluster == self.cluster)?;
        let Role::Node(node) = identity.role else { return None };
        // Without its peers this node couldn't even be upgraded.
        let revoked = self.state().and_then(|state| self.is_revoked(&state, certificate));
        (revoked != Some(true)).then_some(node)
    }

    /// Whether this cluster has replaced its earlier eras. A restored hub has not until `fleetline cluster resume`.
    pub(crate) fn is_era_final(&self) -> bool {
        // A restored part has an empty state until it has reached the first part.
        self.state()
            .is_some_and(|state| !state.nodes.is_empty() && state.hub_value(PAUSED_SETTING).is_empty())
    }

    /// Whether a recovery of partitions has given up `node`, which must then stop permanently.
    pub(crate) fn is_given_up(&self, node: NodeId, era: u32) -> bool {
        self.state().is_some_and(|state| recovery_record::given_up(&state, era).contains(&node))
    }

    /// Whether this node rejects all connections of `node`.
    pub(crate) fn is_out(&self, node: NodeId) -> bool {
        let Some(state) = self.state().filter(|state| was_removed(state, node)) else { return false };
        let expelled = self.credentials(&state).is_some_and(|list| list.expelled.contains(&node.0));
        let hosting = self.state.get().and_then(|(_, hosting)| hosting.upgrade());
        expelled || hosting.is_some_and(|hosting| !hosting.members_of_groups().contains(&node))
    }

    /// Closes connections to rejected nodes, and triggers a new check of client connections, until the node stops.
    pub(crate) async fn enforce(self: Arc<Self>, driver: Arc<Driver>) {
        let Some((view, _)) = self.state.get() else { return };
        let mut view = view.clone();
        let mut checked = None;
        loop {
            let state = view.borrow_and_update().clone();
            let removed = (1..state.settings.next_node).map(NodeId);
            let removed = removed.filter(|node| *node != driver.node() && was_removed(&state, *node));
            removed.filter(|node| self.is_out(*node)).for_each(|node| driver.transport().remove_peer(node));
            let nodes: Vec<NodeId> = state.nodes.keys().copied().collect();
            let settings =
                [credentials::SETTING, ca_rotation::SETTING, ACCESS.name].map(|name| state.hub_version(name));
            let now = (nodes, settings);
            if checked.as_ref() != Some(&now) {
                checked = Some(now);
                self.changes.send_modify(|count| *count += 1);
            }
            if let Ok(Err(_)) = tokio::time::timeout(RECHECK_INTERVAL, view.changed()).await {
                return;
            }
        }
    }

    /// Whether an administrator's certificate is from a node's data directory, and not from `fleetline client create`.
    fn belongs_to_node(&self, certificate: &CertificateDer<'_>) -> bool {
        let state = self.state().unwrap_or_default();
        // Nodes store no administrator's certificate with an external PKI, and the state of a new hub has no list yet.
        let has_list = Authorities::of(&state).is_ok_and(|found| !found.signing.key.is_empty())
            && state.hub.contains_key(credentials::SETTING);
        let is_node = identity_of(certificate).is_ok_and(|found| matches!(found.role, Role::Node(_)));
        let listed = self.credentials(&state).zip(serial_of(certificate).ok());
        let owner = listed.and_then(|(list, serial)| list.certificates.get(&serial)?.node);
        !has_list || is_node || owner.is_some()
    }

    fn caller_of(&self, certificate: &CertificateDer<'_>, address: IpAddr) -> Caller {
        let nobody = |why: &str| Caller { name: why.to_owned(), ..Caller::new(Access::Anonymous) };
        let identity = match identity_of(certificate) {
            Ok(identity) if identity.cluster == self.cluster => identity,
            Ok(_) => return nobody("from another cluster"),
            Err(error) => {
                tracing::debug!(%error, "the client certificate has no identity in this cluster");
                return nobody("unknown");
            }
        };
        let state = self.state().unwrap_or_default();
        if self.is_revoked(&state, certificate) != Some(false) {
            return nobody("revoked");
        }
        if expiry_of(certificate).is_some_and(|expiry| expiry <= SystemTime::now()) {
            return nobody("expired");
        }
        // TLS alone checks certificates of an external PKI, and those of a CA setting that a later release has written.
        let ours = Authorities::of(&state).ok().filter(|found| !found.signing.key.is_empty());
        if ours.is_some_and(|found| !is_trusted(certificate, &found.trusted, SystemTime::now())) {
            return nobody("from a CA that is no longer trusted");
        }
        let serial = serial_of(certificate).unwrap_or_default();
        let name = format!("{} {serial}", identity.role);
        match identity.role {
            Role::Node(node) if was_removed(&state, node) => nobody("a removed node"),
            // If a rule locked administrators out, nobody could undo it.
            Role::Node(_) | Role::Admin => Caller { name, ..Caller::new(Access::Admin) },
            Role::Client(_) if !self.admits(&state, address) => nobody("blocked by a network rule"),
            Role::Client(_) => {
                let limits = limits_of(certificate);
                let limits = limits.unwrap_or(Limits { read: false, produce: false, group: None });
                let Limits { read, produce, group } = limits;
                Caller { name, rights: StreamRights { read, produce, group }, access: Access::Client }
            }
        }
    }
}

#[deny(clippy::missing_trait_methods, reason = "the default of `settings_lease` reports the lease as held")]
impl Authorizer for Authenticator {
    fn identify(&self, certs: Option<&[CertificateDer<'_>]>) -> Access {
        self.caller(certs, IpAddr::from([127, 0, 0, 1])).access
    }

    fn caller(&self, certs: Option<&[CertificateDer<'_>]>, address: IpAddr) -> Caller {
        match certs.and_then(|certs| certs.first()) {
            Some(certificate) => self.caller_of(certificate, address),
            None => Caller::new(Access::Anonymous),
        }
    }

    fn expiry(&self, certificate: &CertificateDer<'_>) -> Option<SystemTime> {
        expiry_of(certificate)
    }

    fn track_connection(&self, certificate: &CertificateDer<'_>) -> Option<Arc<()>> {
        Some(self.used.connect(serial_of(certificate).ok()?))
    }

    fn changes(&self) -> Option<watch::Receiver<u64>> {
        Some(self.changes.subscribe())
    }

    fn settings_lease(&self) -> LeaseState {
        self.lease().map_or(LeaseState::Lost, |lease| lease.state())
    }

    fn renew_settings_lease(&self) -> BoxFuture<'_, Result<(), HubError>> {
        Box::pin(async {
            let lease = self.lease().ok_or_else(|| HubError::Unavailable("the control group".to_owned()))?;
            lease.renew().await
        })
    }

    fn is_local_operator(&self, certificate: &CertificateDer<'_>, address: IpAddr) -> bool {
        let is_local = address.is_loopback() || self.lease().is_some_and(|lease| lease.is_peer_at(address));
        // A node that has moved asks its seeds from an unknown address. Its certificate would also open the peer port.
        self.node_of(certificate).is_some() || (is_local && self.belongs_to_node(certificate))
    }
}

#[cfg(test)]
mod tests {
    use fleetline_cluster::{HubSetting, Member};
    use fleetline_pki::{Authority, CertificateRequest, TlsBundle};
    use rustls::pki_types::pem::PemObject;

    use super::*;

    /// An authenticator whose control state the test can change.
    fn rights(state: ControlState) -> (Arc<Authenticator>, watch::Sender<Arc<ControlState>>) {
        let (change, view) = watch::channel(Arc::new(state));
        let rights = Authenticator::new("c");
        rights.state.set((view, Weak::new())).unwrap();
        (rights, change)
    }

    fn certificate(pem: &str) -> CertificateDer<'static> {
        CertificateDer::from_pem_slice(pem.as_bytes()).unwrap()
    }

    fn put(state: &mut ControlState, name: &str, value: &serde_json::Value) {
        let version = state.hub.get(name).map_or(1, |setting| setting.version + 1);
        let value = value.to_string().into();
        state.hub.insert(name.to_owned(), HubSetting { version, value });
    }

    #[test]
    fn an_expired_certificate_has_no_access() {
        let long_ago = SystemTime::now() - fleetline_pki::LIFETIME_LEAF * 2;
        let authority = Authority::create_at("c", long_ago).unwrap();
        let csr = CertificateRequest::generate().unwrap().csr_pem;
        let old = certificate(&authority.sign_csr_at(&csr, &Role::Node(NodeId(1)), &[], long_ago).unwrap());
        let (rights, _change) = rights(ControlState::default());
        assert!(rights.expiry(&old).is_some_and(|expiry| long_ago < expiry && expiry < SystemTime::now()));
        assert_eq!(rights.caller_of(&old, IpAddr::from([10, 1, 2, 3])).name, "expired");
    }

    /// A certificate stops working when its node is removed, its serial number is revoked, the CA is replaced, or a network
    /// rule excludes the service's address. Network rules don't apply to administrators.
    #[test]
    fn a_certificate_can_lose_its_access() {
        let authority = Authority::create("c").unwrap();
        let issue = |role: &Role| {
            let TlsBundle { certificate_pem, .. } = authority.issue(role, &[]).unwrap();
            certificate(&certificate_pem)
        };
        let node = issue(&Role::Node(NodeId(2)));
        let admin = issue(&Role::Admin);
        let csr = CertificateRequest::generate().unwrap().csr_pem;
        let limits = Limits { read: true, produce: false, group: Some("g".to_owned()) };
        let client = authority.sign_client(&csr, &Role::Client("x".to_owned()), &limits).unwrap();
        let client = certificate(&client);
        let mut state = ControlState::default();
        state.settings.next_node = 3;
        state.settings.authority_pem = authority.certificate_pem().to_owned();
        state.settings.authority_key_pem = authority.key_pem();
        state.nodes = (1..=2).map(|node| (NodeId(node), Member::default())).collect();
        let (rights, change) = rights(state.clone());
        let address = IpAddr::from([10, 1, 2, 3]);
        let seen = || {
            [&node, &admin, &client]
                .map(|shown| rights.caller(Some(std::slice::from_ref(shown)), address).access)
        };
        use Access::{Admin, Anonymous, Client};
        assert_eq!(seen(), [Admin, Admin, Client]);
        let caller = rights.caller(Some(std::slice::from_ref(&client)), address);
        assert_eq!(caller.rights, StreamRights { read: true, produce: false, group: Some("g".to_owned()) });
        assert_eq!(rights.node_of(&node), Some(NodeId(2)));
        assert!(rights.node_of(&admin).is_none() && !rights.is_out(NodeId(2)) && !rights.is_out(NodeId(7)));

        let rule = serde_json::json!({ "ipRules": [{ "mask": "10.0.0.0/8", "allow": false }] });
        put(&mut state, ACCESS.name, &rule);
        change.send_replace(Arc::new(state.clone()));
        assert_eq!(seen(), [Admin, Admin, Anonymous]);
        let revoked = serde_json::json!({ "revoked": { serial_of(&admin).unwrap(): i64::MAX } });
        put(&mut state, credentials::SETTING, &revoked);
        change.send_replace(Arc::new(state.clone()));
        assert_eq!(seen(), [Admin, Anonymous, Anonymous]);
        state.nodes.remove(&NodeId(2));
        put(&mut state, credentials::SETTING, &serde_json::json!({ "expelled": [2] }));
        change.send_replace(Arc::new(state.clone()));
        assert_eq!(seen(), [Anonymous, Admin, Anonymous]);
        assert!(rights.is_out(NodeId(2)) && !rights.is_out(NodeId(1)));

        let next = Authority::create("c").unwrap();
        let current = serde_json::json!({ "certificate": next.certificate_pem(), "key": next.key_pem() });
        put(&mut state, ca_rotation::SETTING, &serde_json::json!({ "current": current }));
        change.send_replace(Arc::new(state));
        assert_eq!(seen(), [Anonymous; 3]);
    }
}
