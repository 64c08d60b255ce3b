//! Whose session a client id is, and whose wills may still be published.
//!
//! A session names the authenticated client, however that client proved who it is. A session that was stored below feature
//! level 3 names the user name of CONNECT, which is empty for a client that showed only a certificate or a token. Such a session
//! gets its owner when its client returns.
//!
//! Invariant: a client of the authentication service and a stored client never continue each other's sessions, even if they
//! have the same name.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use fleetline_hub::stream::HubError;
use fleetline_settings::definitions::mqtt_auth_service::MQTT_AUTH_SERVICE;
use futures::future::try_join_all;

use super::rows::{Extension, SessionRow};
use super::store::Sessions;
use crate::clients::grant::GrantRow;
use crate::clients::permissions::Rights;
use crate::clients::rows::{CLIENTS, Client};

/// The authenticated identity that opens a session.
#[derive(Clone, Copy)]
pub(super) struct Identity<'a> {
    /// The name of the authenticated client; empty for an anonymous one.
    pub(super) name: &'a str,
    /// The address of a client that the setting `mqtt-anonymous` has admitted.
    pub(super) anonymous_from: Option<IpAddr>,
    /// What the authentication service has granted, if it has accepted the client.
    pub(super) grant: Option<&'a GrantRow>,
    /// Whether it may subscribe to a filter.
    pub(super) may_subscribe: &'a (dyn Fn(&str) -> bool + Sync),
}

/// What the permissions of a stored session depend on.
#[derive(Clone, Copy)]
pub(crate) struct StoredIdentity<'a> {
    pub(crate) client: &'a str,
    /// Empty if it has no login.
    pub(crate) login: &'a str,
    /// The address of an anonymous client, or empty.
    pub(crate) anonymous_from: &'a str,
    /// Set if its login is a client of the authentication service.
    pub(crate) grant: Option<&'a GrantRow>,
}

/// A connection's claim to the session of its client id.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Claim {
    /// It may continue the session.
    Own,
    /// No login has the session. The connection may replace it, but gets nothing of it.
    Vacant,
    /// The connection is refused.
    Foreign,
}

impl Sessions {
    /// The claim of a connection whose CONNECT has this user name.
    pub(super) async fn claim(
        &self,
        (row, extension): (&SessionRow, &Extension),
        user_name: &str,
        identity: Identity<'_>,
    ) -> Result<Claim, HubError> {
        let owner = row.login.as_str();
        if extension.grant.is_some() {
            let has_service = self.devices.settings().get(&MQTT_AUTH_SERVICE).is_enabled();
            return Ok(match (owner == identity.name, identity.grant) {
                (true, Some(_)) => Claim::Own,
                (false, _) if has_service => Claim::Foreign,
                _ => Claim::Vacant,
            });
        }
        if identity.grant.is_some() {
            // A session from before feature level 3 without a name may be that of a client with a certificate.
            let is_vacant = if owner.is_empty() {
                extension.login_is_identity
            } else {
                self.login(owner).await?.is_none()
            };
            return Ok(if is_vacant { Claim::Vacant } else { Claim::Foreign });
        }
        if !extension.login_is_identity && owner.is_empty() && user_name.is_empty() {
            // Any client without a user name may have made it. Its subscriptions are the only evidence.
            let mut filters = row.subscriptions.iter().map(|subscription| subscription.filter.as_str());
            let is_plausible = row.subscriptions.is_empty() || filters.any(identity.may_subscribe);
            return Ok(if is_plausible { Claim::Own } else { Claim::Foreign });
        }
        if owner.is_empty() && !extension.login_is_identity {
            return Ok(if identity.name.is_empty() { Claim::Foreign } else { Claim::Vacant });
        }
        if owner == identity.name || !extension.login_is_identity && owner == user_name {
            return Ok(Claim::Own);
        }
        let is_vacant = owner.is_empty() || self.login(owner).await?.is_none();
        Ok(if is_vacant { Claim::Vacant } else { Claim::Foreign })
    }

    /// The current permissions of each session; `None` if it has neither a login nor an anonymous address. A login that several
    /// sessions share is read once.
    pub(crate) async fn rights_of(
        &self,
        sessions: &[StoredIdentity<'_>],
    ) -> Result<Vec<Option<Rights>>, HubError> {
        let mut names: BTreeSet<&str> = sessions.iter().map(|session| session.login).collect();
        names.remove("");
        let reads: Vec<_> = names.iter().copied().map(|name| self.login(name)).collect();
        let found = try_join_all(reads).await?;
        let logins: BTreeMap<&str, Option<Client>> = names.into_iter().zip(found).collect();
        let settings = self.devices.settings();
        let rights = |session: &StoredIdentity<'_>| {
            if let Ok(address) = session.anonymous_from.parse() {
                return Some(Rights::anonymous(&settings, address, session.client).unwrap_or_default());
            }
            let stored = logins.get(session.login)?.as_ref();
            Rights::of_login(stored, session.grant, session.login, session.client, &settings)
        };
        Ok(sessions.iter().map(rights).collect())
    }

    /// The client of this name.
    pub(super) async fn login(&self, name: &str) -> Result<Option<Client>, HubError> {
        Ok(self.documents.get(CLIENTS, name).await?.value)
    }
}
