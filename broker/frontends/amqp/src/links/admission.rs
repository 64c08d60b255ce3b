//! Authorizes the links of services and Event Hubs clients, and limits their number.
//!
//! Each link has a grant, which records what was authorized. The link is authorized again when its token expires or the
//! settings change (`connection::reauthorization`).
//!
//! Not here: the links of devices (`device_sessions`).

use std::collections::HashMap;

use fleetline_access::Action;
use fleetline_access::login::LoginError;
use fleetline_amqp::{Error, LinkId, condition};
use fleetline_hub::confirmed::Confirmed;
use fleetline_hub::viewer::Viewer;

use super::shared::{ClientKind, Shared};
use crate::errors;
use crate::permissions::Permission;
use crate::tokens::{Auth, Tokens};

/// The credential that authorized a link, and the authorized operation.
#[derive(Clone, Debug)]
struct Grant {
    auth: Auth,
    path: String,
    needed: Permission<'static>,
    /// The named stream that the link uses.
    stream: Option<String>,
    /// Whether a receiver gets the secrets in twins.
    viewer: Viewer,
}

/// The authorized links of one connection.
#[derive(Default)]
pub(crate) struct Admission {
    grants: HashMap<LinkId, Grant>,
    /// The number of event receivers, including those that are opening.
    pub(crate) event_receivers: usize,
    /// The number of links for cloud-to-device messages, feedback and file notifications, and of event senders.
    pub(crate) service_links: usize,
}

impl Admission {
    /// Fails if there is no room for another service link.
    pub(crate) fn check_service_limit(&self, shared: &Shared) -> Result<(), Error> {
        check_limit(shared, self.service_links, shared.context.limits.services_max, "too many service links")
    }

    /// Fails if there is no room for another event receiver.
    pub(crate) fn check_receiver_limit(&self, shared: &Shared) -> Result<(), Error> {
        let limit = shared.context.limits.readers_max;
        check_limit(shared, self.event_receivers, limit, "too many receivers on this connection")
    }

    /// Authorizes a link with a token of the connection. `stream` is the named stream that the link uses.
    pub(crate) fn authorize(
        &mut self,
        shared: &Shared,
        link: LinkId,
        path: String,
        needed: Permission<'static>,
        stream: Option<&str>,
    ) -> Result<(), Error> {
        let settings = shared.hub().held_settings().ok_or_else(errors::unconfirmed)?;
        let granted = shared.tokens.service(&settings, shared.now_secs(), &path, needed.on_stream(stream));
        let (principal, auth) = granted.map_err(|error| errors::of_service_login(&error, needed.action))?;
        let viewer = Viewer::of_consumer(&principal);
        self.grants.insert(link, Grant { auth, path, needed, stream: stream.map(str::to_owned), viewer });
        Ok(())
    }

    /// Authorizes a link again. It may rely on another token afterwards.
    pub(crate) fn reauthorize(
        &mut self,
        tokens: &Tokens,
        settings: &Confirmed,
        now_secs: u64,
        link: LinkId,
    ) -> Result<(), LoginError> {
        let Some(grant) = self.grants.get_mut(&link) else { return Ok(()) };
        let needed = grant.needed.on_stream(grant.stream.as_deref());
        let (principal, auth) = tokens.service(settings, now_secs, &grant.path, needed)?;
        grant.auth = auth;
        grant.viewer = Viewer::of_consumer(&principal);
        Ok(())
    }

    /// The links whose credential is `affected`.
    pub(crate) fn links_relying_on(&self, affected: impl Fn(Auth) -> bool) -> Vec<LinkId> {
        self.grants.iter().filter(|(_, grant)| affected(grant.auth)).map(|(link, _)| *link).collect()
    }

    /// What a receiver gets of the hub's events.
    pub(crate) fn viewer(&self, link: LinkId) -> Viewer {
        self.grants.get(&link).map_or(Viewer::ANYONE, |grant| grant.viewer)
    }

    pub(crate) fn client_kind(&self) -> ClientKind {
        let is_for_events =
            |grant: &Grant| matches!(grant.needed.action, Action::ReadEvents | Action::SendEvents);
        match (self.has_grants(), self.grants.values().all(is_for_events)) {
            (false, _) => ClientKind::Device,
            (true, true) => ClientKind::EventHubs,
            (true, false) => ClientKind::Service,
        }
    }

    pub(crate) fn has_grants(&self) -> bool {
        !self.grants.is_empty()
    }

    pub(crate) fn remove_grant(&mut self, link: LinkId) {
        self.grants.remove(&link);
    }

    pub(crate) fn clear_grants(&mut self) {
        self.grants.clear();
    }
}

/// A limit is raised so that it allows a link to each partition.
fn check_limit(shared: &Shared, count: usize, limit: usize, text: &'static str) -> Result<(), Error> {
    if count < limit.max(shared.hub().partitions() as usize) {
        Ok(())
    } else {
        Err(Error::new(condition::RESOURCE_LIMIT_EXCEEDED, text))
    }
}
