//! The context that the streams of one connection share, and the check that their caller's certificate isn't revoked.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use fleetline_access::Action;
use fleetline_hub::devices::hub::LeaseState;
use fleetline_native::model::Report;
use fleetline_native::{HubError, Request};
use quinn::Connection;
use rustls::pki_types::CertificateDer;

use crate::Shared;
use crate::access::{Access, Caller, operation};
use crate::forward::Upstream;

/// How long a request for the node's status waits for the lease on the settings, before it is answered anyway.
const STATUS_WAIT: Duration = Duration::from_millis(500);

/// The context of a stream's loop.
pub(super) struct StreamContext {
    pub shared: Arc<Shared>,
    pub connection: Connection,
    pub caller: Caller,
    /// Where the connection began, and its number.
    pub peer: (IpAddr, usize),
    /// Set if the client has asked for another node.
    pub upstream: Option<Upstream>,
}

/// The caller of a connection, according to the node's current settings.
pub(super) fn identify(connection: &Connection, shared: &Shared) -> Caller {
    let identity = connection.peer_identity();
    let certs = identity.as_ref().and_then(|any| any.downcast_ref::<Vec<CertificateDer<'static>>>());
    shared.authorizer.caller(certs.map(Vec::as_slice), connection.remote_address().ip())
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

    /// Like [`StreamContext::confirm`], for a call. Operators need the status of a node most when it has no lease.
    pub(super) async fn confirm_call(&self, request: &Request) -> Result<(), HubError> {
        match request {
            Request::Report(Report::ClusterKey) | Request::Certify(_) => {
                self.shared.authorizer.renew_settings_lease().await?;
                self.check_unchanged()
            }
            Request::Metadata | Request::LocalPartitions | Request::Report(_) => {
                if self.shared.authorizer.settings_lease() == LeaseState::Expired {
                    drop(tokio::time::timeout(STATUS_WAIT, self.confirm()).await);
                    self.check_unchanged()?;
                }
                Ok(())
            }
            _ if operation(request).0 == Action::AdministerCluster => {
                self.confirm().await?;
                self.check_unchanged()
            }
            _ => self.confirm().await,
        }
    }

    /// A connection closes when its caller changes, but its next request can arrive sooner.
    fn check_unchanged(&self) -> Result<(), HubError> {
        if identify(&self.connection, &self.shared) == self.caller {
            Ok(())
        } else {
            Err(HubError::Forbidden("the caller's permissions have changed".to_owned()))
        }
    }
}
