//! The context that the streams of one connection share, and the check that their caller's certificate isn't revoked.

use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use fleetline_access::Action;
use fleetline_hub::devices::hub::LeaseState;
use fleetline_native::model::Report;
use fleetline_native::{HubError, Request};
use quinn::Connection;
use rustls::pki_types::CertificateDer;

use crate::Shared;
use crate::access::{Access, Caller, operation};
use crate::forward::Upstream;
use crate::unread_limit::UnreadBudget;

/// How long a local operator's request for the node's status waits for the lease on the settings, before it is answered anyway.
const STATUS_WAIT: Duration = Duration::from_millis(500);

/// The context of a stream's loop.
pub(super) struct StreamContext {
    pub shared: Arc<Shared>,
    pub connection: Connection,
    pub caller: Caller,
    /// The address at which the caller was identified, and the connection's number.
    pub peer: (IpAddr, usize),
    /// Set if the client has asked for another node.
    pub upstream: Option<Upstream>,
    /// Set unless the client bounds its unread batches itself.
    pub unread: Option<UnreadBudget>,
}

/// The caller of a connection at this address, according to the node's current settings.
pub(super) fn identify(connection: &Connection, address: IpAddr, shared: &Shared) -> Caller {
    shared.authorizer.caller(certificates(connection).as_deref(), address)
}

fn certificates(connection: &Connection) -> Option<Vec<CertificateDer<'static>>> {
    connection.peer_identity()?.downcast().ok().map(|chain| *chain)
}

/// When the certificate of a connection's caller expires.
pub(super) fn expiry(connection: &Connection, shared: &Shared) -> Option<SystemTime> {
    let identity = connection.peer_identity()?;
    shared.authorizer.expiry(identity.downcast_ref::<Vec<CertificateDer<'static>>>()?.first()?)
}

/// Tells the authorizer that a connection's certificate is in use, until the result is dropped.
pub(super) fn track(connection: &Connection, shared: &Shared) -> Option<Arc<()>> {
    shared.authorizer.track_connection(certificates(connection)?.first()?)
}

impl StreamContext {
    /// Makes sure that no completed revocation concerns the caller. It waits only if the node has no lease on its settings.
    pub(super) async fn confirm(&self) -> Result<(), HubError> {
        let authorizer = &self.shared.authorizer;
        if self.caller.access == Access::Anonymous || authorizer.settings_lease() == LeaseState::Held {
            return Ok(());
        }
        authorizer.renew_settings_lease().await?;
        self.check_unchanged()
    }

    /// Like [`StreamContext::confirm`], for a call.
    pub(super) async fn confirm_call(&self, request: &Request) -> Result<(), HubError> {
        match request {
            Request::Report(Report::ClusterKey) | Request::Certify(_) => {
                self.shared.authorizer.renew_settings_lease().await?;
                self.check_unchanged()
            }
            Request::Metadata | Request::LocalPartitions | Request::Report(_) => self.confirm_report().await,
            _ if operation(request).0 == Action::AdministerCluster => {
                self.confirm().await?;
                self.check_unchanged()
            }
            _ => self.confirm().await,
        }
    }

    /// Operators need a node's status most when it has no lease. Such a node can't know which certificates were revoked, so it
    /// answers only on the hub's machines, where the operations port and the data directory show the same.
    async fn confirm_report(&self) -> Result<(), HubError> {
        let lease = self.shared.authorizer.settings_lease();
        if lease == LeaseState::Held || self.caller.access == Access::Anonymous {
            return Ok(());
        }
        if self.is_local_operator() {
            if lease == LeaseState::Expired {
                drop(tokio::time::timeout(STATUS_WAIT, self.confirm()).await);
            }
        } else if lease == LeaseState::Lost || self.confirm().await.is_err() {
            let cause =
                "this node shows its status only on the hub's own machines, because the control group";
            return Err(HubError::Unavailable(cause.to_owned()));
        }
        self.check_unchanged()
    }

    fn is_local_operator(&self) -> bool {
        let address = self.connection.remote_address().ip().to_canonical();
        let is_this_machine = self.connection.local_ip().is_some_and(|local| local.to_canonical() == address);
        let address = if is_this_machine { Ipv4Addr::LOCALHOST.into() } else { address };
        let chain = certificates(&self.connection).unwrap_or_default();
        self.caller.access == Access::Admin
            && chain.first().is_some_and(|leaf| self.shared.authorizer.is_local_operator(leaf, address))
    }

    /// A connection closes when its caller changes, but its next request can arrive sooner.
    fn check_unchanged(&self) -> Result<(), HubError> {
        if identify(&self.connection, self.connection.remote_address().ip(), &self.shared) == self.caller {
            Ok(())
        } else {
            Err(HubError::Forbidden("the caller's permissions have changed".to_owned()))
        }
    }
}
