//! Decides whether an open connection of a client or an app server has been revoked.
//!
//! Each connection keeps its [`Admission`]. The service compares the [`version`] of the settings every second, and checks all
//! connections when it has changed. So a missed notification doesn't matter, and an idle connection does no work.
//!
//! Invariant: a connection is checked once more after it has been registered, so a concurrent change either is seen there or
//! finds the connection.
//!
//! Not here: the expiry of tokens (`clock.rs`). As in Azure, a connection outlives its token unless the token forbids that.

use std::net::{IpAddr, SocketAddr};

use fleetline_access::settings::AccessSettings as _;
use fleetline_bindings::user_session;
use fleetline_hub::http::mount::PeerInfo;

use crate::settings::{KeyId, Live};

/// Why a token or a connection of a signed-in user is refused.
pub(crate) const SESSION_ENDED: &str = "the user's session has ended";

/// The facts on which a connection's access depends. Nodes of 0.5.0 forward none of them with a client's request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Admission {
    /// The access key that has signed the token.
    pub(crate) key: Option<KeyId>,
    /// The caller's address, unless the caller is the node itself.
    pub(crate) address: Option<IpAddr>,
    /// The stamp of the user's session, if an app with sign-in has negotiated the token.
    pub(crate) session: Option<Box<str>>,
}

impl Admission {
    pub(crate) fn new(key: KeyId, address: SocketAddr, session: Option<Box<str>>) -> Admission {
        let address = (address != PeerInfo::IN_PROCESS).then_some(address.ip());
        Admission { key: Some(key), address, session }
    }

    /// Checks the connection against the node's newest settings. The error is the reason to tell the caller.
    pub(crate) fn check(&self, live: &Live) -> Result<(), &'static str> {
        live.refresh();
        if self.key.is_some_and(|id| live.now().signing_keys.iter().all(|key| key.id != id)) {
            Err("the token's access key has been replaced")
        } else if self.address.is_some_and(|address| !live.devices.settings().admits(address)) {
            Err("the IP rules deny this address")
        } else if self.session.as_ref().is_some_and(|stamp| !user_session::is_current(&*live.cluster, stamp))
        {
            Err(SESSION_ENDED)
        } else {
            Ok(())
        }
    }
}

/// A number that grows with every change that can affect [`Admission::check`].
pub(crate) fn version(live: &Live) -> u64 {
    live.now().version + live.devices.settings().versions().access + user_session::version(&*live.cluster)
}
