//! Keeps the files in the data directory up to date that say how to reach the cluster: `client/` for programs on this
//! machine, and the peer addresses in `node.json` for the next start.
//!
//! `storage/client_files.rs` defines the format of the files.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use fleetline_cluster::ControlState;
use fleetline_config::NodeConfig;
use fleetline_env::Clock;
use fleetline_partition::HubTime;
use fleetline_pki::{Lifetime, Role, TlsBundle, serial_of_pem};
use fleetline_raft_group::Blocking;
use fleetline_settings::definitions::policies::POLICIES;
use fleetline_types::NodeId;
use tokio::sync::watch;

use crate::addresses::{client_address, local_client_address, separate_https_address};
use crate::control_group::Control;
use crate::error::NodeError;
use crate::hub_name;
use crate::pki::ca_rotation::{self, Authorities, is_signed_by};
use crate::pki::certificates::Certificates;
use crate::pki::credentials::{self, Credentials};
use crate::replicas::LocalReplicas;
use crate::services::realtime_connection_string;
use crate::storage::ca_export;
use crate::storage::client_files::HubContext;
use crate::storage::data_dir::{DataDir, FrontPorts, Identity};

/// The delay before a failed write is retried.
const RETRY_INTERVAL: Duration = Duration::from_secs(30);

/// Writes the files.
pub(super) struct ClientContext {
    pub(super) config: NodeConfig,
    pub(super) data: DataDir,
    pub(super) identity: Identity,
    pub(super) control: Control,
    pub(super) hosting: Arc<LocalReplicas>,
    pub(super) certificates: Arc<Certificates>,
    pub(super) clock: Arc<HubTime>,
    pub(super) ports: FrontPorts,
    pub(super) operations: SocketAddr,
}

impl ClientContext {
    /// Writes all files. Returns the version of the settings in them.
    pub(super) async fn write_all(&self) -> Result<u64, String> {
        let state = self.control.view();
        self.write_hub_context(&state).await.map_err(|error| error.to_string())?;
        self.write_client_context(&state).await?;
        self.write_addresses(client_addresses(&state)).await.map_err(|error| error.to_string())?;
        self.write_members(members(&state)).await.map_err(|error| error.to_string())?;
        Ok(written_version(&state))
    }

    /// Rewrites the files whenever their content changes, until the node stops. `written` is the result of `write_all`.
    pub(super) async fn follow(&self, written: u64) {
        let failure = "the hub's policies could not be written to the client files";
        let policies =
            follow_changes(self.control.watch(), written_version, written, failure, |state| async move {
                self.write_hub_context(&state).await?;
                self.write_client_context(&state).await.map_err(NodeError::Stopped)?;
                self.write_addresses(client_addresses(&self.control.view())).await
            });
        let failure = "the addresses of the nodes could not be saved";
        let members = follow_changes(self.control.watch(), members, BTreeMap::new(), failure, |state| {
            self.write_members(members(&state))
        });
        let addresses =
            follow_changes(self.control.watch(), client_addresses, BTreeMap::new(), failure, |state| {
                self.write_addresses(client_addresses(&state))
            });
        tokio::join!(policies, members, addresses, self.renew_administrator());
    }

    /// Renews the administrator's certificate when it is due, also on a node that is never restarted.
    async fn renew_administrator(&self) {
        loop {
            tokio::time::sleep(RETRY_INTERVAL).await;
            // A brief jump of the clock must not replace a valid certificate.
            let now = SystemTime::UNIX_EPOCH + Duration::from_millis(self.clock.credential_time().0);
            if !self.certificates.is_administrator_due(now) {
                continue;
            }
            let state = self.control.view();
            let renewed = async {
                self.write_client_context(&state).await?;
                // The renewal has listed only this node's address.
                self.write_addresses(client_addresses(&state)).await.map_err(|error| error.to_string())
            };
            if let Err(error) = renewed.await {
                tracing::warn!(error, "the administrator's certificate was not renewed");
            }
        }
    }

    /// Clients on this machine ask this node first, and the others when it is down.
    async fn write_addresses(&self, others: BTreeMap<u64, String>) -> Result<(), NodeError> {
        let mut all = vec![client_address(&self.config)];
        let others = others.into_iter().filter(|(node, _)| *node != self.identity.node);
        for address in [local_client_address(&self.config)].into_iter().chain(others.map(|(_, other)| other))
        {
            if !all.contains(&address) {
                all.push(address);
            }
        }
        let data = self.data.clone();
        Blocking::Pool.run(move || data.write_addresses(&all)).await
    }

    /// Stores the members' addresses, which a starting node needs before it has the control state. A removed node stays
    /// listed while it votes.
    async fn write_members(&self, peers: BTreeMap<u64, String>) -> Result<(), NodeError> {
        let data = self.data.clone();
        let identity = self.identity.clone();
        let voting = self.hosting.members_of_groups();
        Blocking::Pool
            .run(move || {
                let before = data.identity()?.map(|identity| identity.peers).unwrap_or_default();
                let still = before.into_iter().filter(|(node, _)| voting.contains(&NodeId(*node)));
                let peers = still.chain(peers).collect();
                data.write_identity(&Identity { peers, ..identity })
            })
            .await
    }

    async fn write_hub_context(&self, state: &ControlState) -> Result<(), NodeError> {
        let certs = &self.certificates;
        let authorities = Authorities::of(state).map_err(|error| NodeError::Stopped(error.to_string()))?;
        let authority = certs.own_authority().unwrap_or(authorities.trusted);
        let public_ports = self.ports.public(&self.config);
        let context = HubContext {
            host: hub_name::name(state, &self.config),
            ports: self.ports,
            public_ports,
            https_address: separate_https_address(&self.config),
            operations: self.operations,
            policies: state.hub_value(POLICIES.name),
            realtime: realtime_connection_string(&self.config, public_ports, state),
            authority_pem: (!certs.has_own_front()).then_some(authority),
        };
        let data = self.data.clone();
        let export = self.config.ca_export.clone();
        let write = move || {
            data.write_hub_context(&context)?;
            context.authority_pem.map_or(Ok(()), |pem| ca_export::write(&export, &pem))
        };
        Blocking::Pool.run(write).await
    }

    /// Writes the administrator's certificate and the trusted CAs. The certificate is recorded in the cluster first, so that
    /// it can be revoked. It is renewed when it expires soon or the signing CA has changed.
    async fn write_client_context(&self, state: &ControlState) -> Result<(), String> {
        let text = |error: &dyn std::fmt::Display| error.to_string();
        let client = client_address(&self.config);
        if let Some(own) = self.certificates.own_authority() {
            return self.data.write_endpoints(&[client], &own).map_err(|error| text(&error));
        }
        let authorities = Authorities::of(state).map_err(|error| text(&error))?;
        if authorities.signing.key.is_empty() {
            return Ok(());
        }
        let trusted = authorities.trusted.clone();
        let path = |name: &str| self.data.path("client").join(name);
        let read = |name: &str| std::fs::read_to_string(path(name)).ok();
        let there = read("client.pem").zip(read("client.key"));
        let is_there = there.is_some();
        let found = there.or_else(|| self.data.administrator()).map(|(certificate_pem, key_pem)| TlsBundle {
            authority_pem: trusted.clone(),
            certificate_pem,
            key_pem,
        });
        let now = SystemTime::now();
        let is_good = |bundle: &TlsBundle| {
            let due = Lifetime::of(&bundle.certificate_pem).is_ok_and(|lifetime| lifetime.is_due(now));
            !due && is_signed_by(&authorities.signing, bundle, now)
        };
        let list = Credentials::of(state).map_err(|error| text(&error))?;
        let counts = |bundle: &TlsBundle| {
            serial_of_pem(&bundle.certificate_pem).is_ok_and(|serial| !list.is_revoked(&serial))
        };
        let kept = found.filter(is_good).filter(counts);
        let bundle = match &kept {
            Some(kept) => kept.clone(),
            None => authorities
                .signer()
                .and_then(|signer| signer.issue_client(&Role::Admin))
                .map_err(|error| text(&error))?,
        };
        let serial = serial_of_pem(&bundle.certificate_pem).map_err(|error| text(&error))?;
        let noted = self.control.change_credentials(self.clock.wall(), |_, list| {
            if list.certificates.contains_key(&serial) {
                return Ok(());
            }
            let noted = list.note(&bundle.certificate_pem, "administrator", Some(self.identity.node_id()));
            noted.map(drop).map_err(|error| fleetline_native::HubError::Internal(error.to_string()))
        });
        noted.await.map_err(|error| text(&error))?;
        let written = match kept {
            Some(_) if is_there && read("authority.pem").is_some_and(|known| known == trusted) => Ok(()),
            Some(_) if is_there => self.data.write_authority(&trusted),
            // This also happens after a reboot, if the directory is in memory.
            _ => {
                self.data.write_client_context(&[client], &trusted, &bundle.certificate_pem, &bundle.key_pem)
            }
        };
        written.map_err(|error| text(&error))
    }
}

/// The peer addresses of the members.
fn members(state: &ControlState) -> BTreeMap<u64, String> {
    state.nodes.iter().map(|(node, member)| (node.0, member.peer_address.clone())).collect()
}

/// The client addresses of the members.
fn client_addresses(state: &ControlState) -> BTreeMap<u64, String> {
    state.nodes.iter().map(|(node, member)| (node.0, member.client_address.clone())).collect()
}

/// Changes with everything that is written: policies, the SignalR hubs' keys, the hub's name, the CA and revoked certificates.
fn written_version(state: &ControlState) -> u64 {
    let names = [
        POLICIES.name,
        fleetline_realtime::SETTING,
        hub_name::SETTING,
        ca_rotation::SETTING,
        credentials::SETTING,
    ];
    names.into_iter().map(|name| state.hub_version(name)).sum()
}

/// Calls `write` whenever the state's `content` differs from the written one, until the control group stops. A failed write
/// is logged as `failure` and retried.
async fn follow_changes<T: PartialEq, F: Future<Output = Result<(), NodeError>>>(
    mut changes: watch::Receiver<Arc<ControlState>>,
    content: fn(&ControlState) -> T,
    mut written: T,
    failure: &'static str,
    write: impl Fn(Arc<ControlState>) -> F,
) {
    loop {
        let state = changes.borrow_and_update().clone();
        let found = content(&state);
        if found != written {
            match write(state).await {
                Ok(()) => written = found,
                Err(error) => {
                    tracing::warn!(%error, "{failure}");
                    tokio::time::sleep(RETRY_INTERVAL).await;
                    continue;
                }
            }
        }
        if changes.changed().await.is_err() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use fleetline_cluster::{HubSetting, Member};
    use tokio::sync::mpsc;

    use super::*;

    fn state(version: u64) -> Arc<ControlState> {
        let setting = HubSetting { version, value: b"{}".as_slice().into() };
        let hub = BTreeMap::from([(POLICIES.name.to_owned(), setting)]);
        Arc::new(ControlState { hub, ..ControlState::default() })
    }

    /// Members that join after this node has started are written too, each change once.
    #[tokio::test(start_paused = true)]
    async fn members_are_followed() {
        let member = |n: u64| (NodeId(n), Member { peer_address: format!("n{n}:1"), ..Member::default() });
        let with = |count| {
            let nodes = (1..=count).map(member).collect();
            Arc::new(ControlState { nodes, ..ControlState::default() })
        };
        let (states, changes) = watch::channel(with(1));
        let (tell, mut writes) = mpsc::unbounded_channel();
        let following = follow_changes(changes, members, BTreeMap::new(), "not written", |state| {
            tell.send(members(&state).len()).unwrap();
            std::future::ready(Ok(()))
        });
        let changing = async move {
            assert_eq!(writes.recv().await, Some(1));
            states.send_replace(with(1));
            states.send_replace(with(3));
            assert_eq!(writes.recv().await, Some(3));
        };
        tokio::join!(following, changing);
    }

    /// Each version of the policies is written once, including one from before the task started. A failed write is retried,
    /// and unrelated changes write nothing.
    #[tokio::test(start_paused = true)]
    async fn policies_are_followed() {
        let (states, changes) = watch::channel(state(2));
        let (tell, mut writes) = mpsc::unbounded_channel();
        let failures = Cell::new(1);
        let following = follow_changes(changes, written_version, 1, "not written", |state| {
            tell.send(written_version(&state)).unwrap();
            std::future::ready(if written_version(&state) == 3 && failures.replace(0) > 0 {
                Err(NodeError::Stopped("the disk is full".to_owned()))
            } else {
                Ok(())
            })
        });
        let changing = async move {
            assert_eq!(writes.recv().await, Some(2));
            states.send_replace(state(2));
            states.send_replace(state(3));
            assert_eq!([writes.recv().await, writes.recv().await], [Some(3), Some(3)]);
            drop(states);
            writes
        };
        let ((), mut writes) = tokio::join!(following, changing);
        assert!(writes.try_recv().is_err());
    }
}
