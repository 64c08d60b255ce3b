//! Opens a session for a new connection, and takes it over from an earlier connection of the same client ID.
//!
//! Invariant: the compare-and-set of the session's document decides which connection owns the session.

use fleetline_devices::ConnectionPlace;
use fleetline_hub::stream::HubError;
use fleetline_runtime::documents::Versioned;
use fleetline_types::{NodeId, mutant, situation};
use tokio::time::sleep;

use super::ownership::{Claim, Identity};
use super::rows::{ENCODED_SESSIONS, Extension, SESSIONS, SessionRow, WillRow, encode};
use super::store::{ATTEMPTS, Session, Sessions};
use super::subscription_journal::Journal;
use super::takeover::{self, Ending, HAND_OVER};
use super::takeover_backoff::TakeoverRow;
use crate::clients::permissions::Rights;
use crate::error::{TopicsError, hub_error};

/// The session that a new connection asks for.
#[derive(Clone, Debug, Default)]
pub struct OpenRequest {
    /// The client id.
    pub client: String,
    /// The user name of CONNECT. It identifies the owner of a session that was stored below feature level 3.
    pub login: String,
    /// The client's address.
    pub address: String,
    /// Clean start: an earlier session is discarded.
    pub fresh: bool,
    /// Seconds that the session outlives the connection.
    pub expiry_secs: u32,
    /// The client's will.
    pub will: Option<WillRow>,
}

/// A session that a connection has just opened.
#[derive(Debug)]
#[non_exhaustive]
pub struct Opened {
    /// The session, with all its subscriptions.
    pub session: Session,
    /// How it is stored.
    pub journal: Journal,
    /// It continues an earlier session.
    pub present: bool,
}

/// The session that a client ID had before.
struct Previous {
    /// 0 if there is no document.
    version: u64,
    row: SessionRow,
    extension: Extension,
    /// The new connection continues this session.
    present: bool,
}

/// The connection that a new connection has closed.
struct Closed {
    place: ConnectionPlace,
    ending: Ending,
    /// The takeovers before this takeover. A session without an expiry interval is deleted when its connection ends.
    contest: Option<TakeoverRow>,
}

impl Sessions {
    /// Makes a connection the owner of its client's session, which belongs to the login that got these rights. This fails
    /// unless the client `is_there` still, because it may have a newer connection. The connection's will is discarded if the
    /// client's credentials have changed since that login.
    ///
    /// # Errors
    /// [`TopicsError::OtherLogin`] when the session belongs to another login.
    pub async fn open(
        &self,
        opening: &OpenRequest,
        rights: &Rights,
        place: &ConnectionPlace,
        is_there: impl Fn() -> bool,
    ) -> Result<Opened, TopicsError> {
        let may_subscribe = |filter: &str| rights.may_use_filter(filter);
        let grant = rights.grant();
        let identity = Identity {
            name: rights.name().unwrap_or_default(),
            anonymous_from: rights.anonymous_from(),
            grant: grant.as_deref(),
            may_subscribe: &may_subscribe,
        };
        let credentials = rights.credentials_digest().filter(|_| opening.will.is_some());
        self.take(opening, identity, credentials, place, is_there).await
    }

    /// Opens the session for an identity. `credentials` is the digest that its will is stored with.
    pub(super) async fn take(
        &self,
        opening: &OpenRequest,
        identity: Identity<'_>,
        credentials: Option<u64>,
        place: &ConnectionPlace,
        is_there: impl Fn() -> bool,
    ) -> Result<Opened, TopicsError> {
        let mut closed: Option<Closed> = None;
        let came_ms = self.devices.now_ms();
        for attempt in 0..ATTEMPTS {
            // An unconfirmed read is nearly always current. If it isn't, the write fails and the next read is confirmed.
            let Some(previous) = self.read_previous(opening, identity, attempt > 0).await? else { continue };
            let is_closed =
                |owner: &ConnectionPlace| closed.as_ref().is_some_and(|closed| closed.place == *owner);
            if let Some(owner) = previous.row.owner.as_ref().filter(|owner| !is_closed(owner)) {
                let contest = previous.row.contest.as_deref().cloned();
                if closed.is_none() {
                    self.back_off(opening, owner, contest.as_ref()).await;
                }
                check_connected(is_there())?;
                if let Some(ending) = Box::pin(takeover::close(&*self.cluster, owner, HAND_OVER)).await {
                    closed = Some(Closed { place: owner.clone(), ending, contest });
                    continue;
                }
            }
            let Previous { version: mut expected, row: mut before, extension, present } = previous;
            let mut owner = before.owner.take();
            if let Some(closed) = closed.as_ref().filter(|closed| owner.as_ref() == Some(&closed.place)) {
                closed.ending.apply(&mut before)?;
            }
            // A delayed will is cancelled when its client resumes the session.
            let is_too_late = |will: &WillRow| will.delay_secs == 0 || !present;
            before.falls_due(expected, |will| {
                is_too_late(will) || mutant("a will is sent although its client is back")
            });
            self.discard_revoked_wills(&opening.client, &mut before, &extension).await?;
            let anonymous_from =
                identity.anonymous_from.map(|address| address.to_string()).unwrap_or_default();
            // These fields decide whether a due will may be published, so they must not change while it waits.
            let is_same_identity = before.login == identity.name
                && extension.anonymous_from == anonymous_from
                && extension.grant.as_deref() == identity.grant;
            if !is_same_identity && !before.due.is_empty() {
                check_connected(is_there())?;
                let client = opening.client.as_str().into();
                let mut old = Session { client, row: before, version: expected, number: expected };
                if !Box::pin(self.publish_as_previous(&mut old, &extension, owner.take())).await? {
                    continue;
                }
                (before, expected) = (old.row, old.version);
            }
            let ended_session = before.since;
            let ended_segments = if present { 0..0 } else { extension.segments() };
            // Due wills of an earlier connection keep their digest, because they may have to wait for their partition.
            let will_credentials =
                if before.due.is_empty() { credentials } else { extension.will_credentials };
            let extension = if present { extension } else { Extension::default() };
            let grant = identity.grant.cloned().map(Box::new);
            let extension =
                Extension { login_is_identity: true, anonymous_from, grant, will_credentials, ..extension };
            let will = opening.will.clone().map(|will| WillRow { name: name_of(place), ..will });
            let due = before.due.clone();
            let kept = if present { before } else { SessionRow::default() };
            let row = SessionRow {
                owner: Some(place.clone()),
                login: identity.name.to_owned(),
                expiry_secs: opening.expiry_secs,
                ended_ms: 0,
                // The new will is stored only after the due wills are published. A client that is refused because of them
                // leaves no will.
                will: will.clone().filter(|_| due.is_empty()),
                since: if present { kept.since } else { self.random_number() },
                due,
                contest: closed.as_ref().filter(|closed| closed.ending.was_in_use).map(|closed| {
                    Box::new(TakeoverRow::after(
                        closed.contest.clone(),
                        &opening.address,
                        came_ms,
                        self.devices.now_ms(),
                    ))
                }),
                ..kept
            };
            check_connected(is_there())?;
            let value = encode(&row, &extension);
            let written = self.documents.put(ENCODED_SESSIONS, &opening.client, expected, &value).await?;
            let Some(version) = written else { continue };
            if let Some(owner) = owner {
                self.end_connection(&opening.client, owner, expected).await;
            }
            self.delete_segments(&opening.client, ended_session, ended_segments).await;
            let client = opening.client.as_str().into();
            let mut session = Session { client, row, version, number: version };
            let extension = Extension { will_credentials: credentials, ..extension };
            self.replace_due_wills(&mut session, &extension, will).await?;
            let mut journal = Journal::new(extension);
            self.load(&mut session, &mut journal).await?;
            return Ok(Opened { session, journal, present });
        }
        let reason = "many connections have this client id".to_owned();
        Err(HubError::Busy { reason, retry_after_ms: 1000 }.into())
    }

    /// Ends the connection of the previous `owner`, and publishes the due wills while the session still has their identity.
    /// `false`: the session has changed since it was read.
    async fn publish_as_previous(
        &self,
        session: &mut Session,
        extension: &Extension,
        owner: Option<ConnectionPlace>,
    ) -> Result<bool, TopicsError> {
        if owner.is_some() {
            session.row.ended_ms = self.devices.now_ms();
        }
        if !self.write_session(session, extension).await? {
            return Ok(false);
        }
        if let Some(owner) = owner {
            self.end_connection(&session.client, owner, session.number).await;
        }
        self.publish_due(&session.client, &mut session.row).await?;
        Ok(true)
    }

    /// If earlier connections have left due wills, publishes them, and then stores the new connection's will.
    async fn replace_due_wills(
        &self,
        session: &mut Session,
        extension: &Extension,
        will: Option<WillRow>,
    ) -> Result<(), TopicsError> {
        if session.row.due.is_empty() {
            return Ok(());
        }
        self.publish_due(&session.client, &mut session.row).await?;
        session.row.will = will;
        if self.write_session(session, extension).await? {
            return Ok(());
        }
        Err(HubError::Unavailable("this session, which a later connection has,".to_owned()).into())
    }

    /// Reads the previous session, and checks that the new connection may have it. `None`: an unconfirmed read suggests that
    /// it may not.
    async fn read_previous(
        &self,
        opening: &OpenRequest,
        identity: Identity<'_>,
        is_confirmed: bool,
    ) -> Result<Option<Previous>, TopicsError> {
        let client = opening.client.as_str();
        let Versioned { version, value } = if is_confirmed {
            self.documents.get(SESSIONS, client).await?
        } else {
            SESSIONS
                .get_unconfirmed(&*self.devices, self.documents.home(client), client)
                .await
                .map_err(hub_error)?
        };
        let (row, extension) = value.unwrap_or_default();
        let claim = if version > 0 && !self.is_over(&row) {
            self.claim((&row, &extension), &opening.login, identity).await?
        } else {
            Claim::Vacant
        };
        if claim == Claim::Foreign {
            return if is_confirmed { Err(TopicsError::OtherLogin) } else { Ok(None) };
        }
        // A session without an expiry interval ends with its connection, also in a takeover.
        let present = claim == Claim::Own && row.expiry_secs > 0 && !opening.fresh;
        Ok(Some(Previous { version, row, extension, present }))
    }

    /// Delays a takeover if two clients seem to share a client ID.
    async fn back_off(&self, opening: &OpenRequest, owner: &ConnectionPlace, contest: Option<&TakeoverRow>) {
        let Some(contest) = contest.filter(|_| self.cluster.alive().contains(&NodeId(owner.node))) else {
            return;
        };
        let Some(wait) = contest.wait(self.devices.now_ms()) else { return };
        metrics::counter!("fleetline_topics_contested_total").increment(1);
        let client = &opening.client;
        let one = contest.addresses.last();
        let other = &opening.address;
        tracing::warn!(
            client,
            one,
            other,
            ?wait,
            "two clients keep taking over the same client ID; give each its own"
        );
        sleep(wait).await;
    }

    pub(super) fn random_number(&self) -> u64 {
        let mut drawn = [0; 8];
        self.devices.random(&mut drawn);
        u64::from_le_bytes(drawn)
    }
}

/// A client that is gone must not change its session, because it may have a newer connection.
fn check_connected(is_connected: bool) -> Result<(), TopicsError> {
    if !is_connected {
        situation("a client is gone before its session is open");
        return Err(HubError::Unavailable("the client".to_owned()).into());
    }
    Ok(())
}

/// Identifies a connection in the name of its will.
fn name_of(place: &ConnectionPlace) -> String {
    format!("{}-{}-{}", place.node, place.incarnation, place.connection)
}
