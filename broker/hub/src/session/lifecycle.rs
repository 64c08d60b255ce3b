//! Opens and closes a device's session at the leader of its partition.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use fleetline_devices::{
    Ask, CloseSession, Connect, ConnectionPlace, DeviceAnswer, DeviceKey, DisconnectReason, GatewayProof, Op,
    OpenSession, Proof, Request, SessionOpened, Settle, Shown, Verify,
};
use fleetline_iothub::errors::ErrorCode;
use fleetline_twins::{PropertyNames, Section};
use fleetline_types::PartitionId;
use futures::future::BoxFuture;

use super::{Work, perform};
use crate::devices::connections::Link;
use crate::devices::hub::{AskError, DeviceHub, answered};
use crate::edge_gateways;
use crate::retry::Retry;

/// The number of attempts when an identity changes during its login.
const LOGIN_ATTEMPTS: usize = 4;
/// The time limit for each step of closing a session.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(60);
/// The delays between attempts to close a session.
const RETRY: Retry = Retry::backoff(Duration::from_millis(100), Duration::from_secs(2));

/// Why a session wasn't opened.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OpenError {
    /// The leader has refused the login, with this reason.
    Refused(ErrorCode, String),
    /// A retry may succeed.
    Unavailable,
}

/// Asks the leader to verify the credential and open the session. Also returns the identity's generation.
///
/// # Errors
/// Only [`OpenError::Refused`] is about the device. SDKs stop retrying on some of its codes.
pub async fn open(
    hub: &dyn DeviceHub,
    partition: PartitionId,
    open: OpenSession,
    proof: Proof,
) -> Result<(SessionOpened, String), OpenError> {
    let (mut opened, generation) = log_in(hub, partition, &open, &proof).await?;
    if opened.names_omitted {
        // Boxed, so that this rare read doesn't enlarge the task of every connection.
        let names = Box::pin(desired_names(hub, partition, &open.key)).await;
        opened.desired_names = names.ok_or(OpenError::Unavailable)?;
    }
    Ok((opened, generation))
}

async fn log_in(
    hub: &dyn DeviceHub,
    partition: PartitionId,
    open: &OpenSession,
    proof: &Proof,
) -> Result<(SessionOpened, String), OpenError> {
    let device = open.key.text();
    for _ in 0..LOGIN_ATTEMPTS {
        let answer = if let Some(Shown::Gateway(gateway)) = &proof.shown {
            // Boxed, so that it doesn't enlarge the task of every connection.
            Box::pin(connect_through(hub, partition, open, gateway)).await
        } else {
            let request = Request::Connect(Connect { open: open.clone(), proof: proof.clone() });
            hub.ask(partition, request).await.map_err(AskError::Hub).and_then(answered)
        };
        match answer {
            Ok(answer) => {
                let generation = answer.verified.map(|verified| verified.generation).unwrap_or_default();
                let opened = answer.reply.and_then(|reply| reply.opened);
                return opened.map(|opened| (opened, generation)).ok_or(OpenError::Unavailable);
            }
            Err(AskError::Refused(error)) => {
                tracing::debug!(device, reason = error.text, "session refused");
                match ErrorCode::from_number(error.code) {
                    // The identity has changed during the check, so check again.
                    Some(ErrorCode::ServerBusy) => {}
                    Some(code) => return Err(OpenError::Refused(code, error.text)),
                    None => return Err(OpenError::Unavailable),
                }
            }
            Err(AskError::Hub(error)) => {
                tracing::debug!(device, %error, "session can't be opened now");
                return Err(OpenError::Unavailable);
            }
        }
    }
    Err(OpenError::Unavailable)
}

/// Opens a session for an IoT Edge gateway.
async fn connect_through(
    hub: &dyn DeviceHub,
    partition: PartitionId,
    open: &OpenSession,
    gateway: &GatewayProof,
) -> Result<DeviceAnswer, AskError> {
    let (grant, proof) = edge_gateways::admit(hub, gateway).await?;
    let request = OpenSession { gateway: Some(Box::new(grant.clone())), ..open.clone() };
    let answer = answered(hub.ask(partition, Request::Connect(Connect { open: request, proof })).await?)?;
    if let Some(opened) = answer.reply.as_ref().and_then(|reply| reply.opened.as_ref()) {
        edge_gateways::confirm(hub, &grant, &open.key, opened.session.epoch).await?;
    }
    Ok(answer)
}

/// Checks whether a login would be accepted now, without opening a session.
///
/// # Errors
/// The refusal that the login would get, or why a leader didn't answer.
pub async fn check_login(
    hub: &dyn DeviceHub,
    partition: PartitionId,
    mut verify: Verify,
) -> Result<(), AskError> {
    if let Some(Shown::Gateway(gateway)) = &verify.proof.shown {
        let (_, proof) = Box::pin(edge_gateways::admit(hub, gateway)).await?;
        verify.proof = proof;
    }
    answered(hub.ask(partition, Request::Verify(verify)).await?).map(drop)
}

/// Reads the text of the names of an identity's desired properties.
async fn desired_names(hub: &dyn DeviceHub, partition: PartitionId, key: &DeviceKey) -> Option<String> {
    let ask = Ask { key: key.clone(), epoch: 0, after: 0, limit: 1 };
    let answer = hub.ask(partition, Request::Get(ask)).await.ok()?;
    let desired = Section::decode(&answer.views.first()?.twin.desired).ok()?;
    Some(PropertyNames::of(&desired.document).text().to_owned())
}

/// Tells the leader that an open session relies on another credential, so that a removal of that credential ends the session.
/// Retries until the leader answers or the session is over. The session must have recorded a credential when it was opened.
///
/// # Errors
/// The leader has refused the credential, or the session has ended.
pub async fn reauthenticate(
    hub: &dyn DeviceHub,
    partition: PartitionId,
    link: &Link,
    proof: Proof,
) -> Result<(), OpenError> {
    link.may_ask().await;
    link.has_asked();
    let request = OpenSession { key: link.key.clone(), continues: link.epoch(), ..OpenSession::default() };
    let mut retry = RETRY;
    loop {
        match log_in(hub, partition, &request, &proof).await.map(drop) {
            Err(OpenError::Unavailable) if !link.is_over() => {}
            result => return result,
        }
        retry.wait().await;
    }
}

/// The unfinished state of a session whose connection has closed.
pub struct Ending<T, S, C> {
    /// Completes when the request in flight has finished.
    pub running: Option<BoxFuture<'static, ()>>,
    /// See [`super::DeviceSession::take_duties`].
    pub duties: Vec<Work<T, S, C>>,
    /// The number of records that were passed to the ingest.
    pub sent: u64,
    /// The device has disconnected cleanly, so its will isn't sent.
    pub graceful: bool,
}

/// Closes a session. Pending settlements go first. The session itself is closed after its last record is stored, so
/// the records of the next session follow that record (P12).
///
/// The caller must keep the connection registered until this returns, so that fences can find its records in flight. It sets
/// the reason with [`Link::ends_because`].
pub async fn close<T, S, C>(
    hub: Arc<dyn DeviceHub>,
    partition: PartitionId,
    link: &Arc<Link>,
    ending: Ending<T, S, C>,
) {
    close_keeping(hub, partition, link, ending, None).await;
}

/// Like [`close`], for a device that set a session expiry in its disconnect; see [`CloseSession::expiry_secs`].
pub async fn close_keeping<T, S, C>(
    hub: Arc<dyn DeviceHub>,
    partition: PartitionId,
    link: &Arc<Link>,
    mut ending: Ending<T, S, C>,
    expiry_secs: Option<u32>,
) {
    // Callers of direct methods get their error now.
    drop(link.take_methods());
    if link.epoch() == 0 {
        return;
    }
    if link.is_over() {
        // The leader accepts no settlement, but an abandoned command still counts as delivered.
        ending.running = None;
        ending.duties.retain(|duty| matches!(duty, Work::Settle { settle: Settle::Abandon, .. }));
    }
    let duties = async {
        if let Some(running) = ending.running {
            running.await;
        }
        for duty in ending.duties {
            // An error means that the session has ended. The next session gets the command again.
            drop(perform(hub.clone(), partition, link.clone(), duty).await);
        }
    };
    // A command that isn't settled in time is delivered again.
    drop(tokio::time::timeout(CLOSE_TIMEOUT, duties).await);
    stored(link, ending.sent).await;
    if link.is_over() {
        return;
    }
    let key = link.key.clone();
    let epoch = link.epoch();
    let graceful = ending.graceful;
    let close = CloseSession { key, epoch, graceful, expiry_secs, fence: false, reason: link.end_reason() };
    let closing = async {
        let mut retry = RETRY;
        // A refusal means that the session has already ended.
        while let Err(AskError::Hub(error)) = hub.change(partition, Op::CloseSession(close.clone())).await {
            tracing::debug!(device = link.key.text(), %error, "closing a session failed, retrying");
            retry.wait().await;
        }
    };
    if tokio::time::timeout(CLOSE_TIMEOUT, closing).await.is_err() {
        metrics::counter!("fleetline_sessions_left_open_total").increment(1);
        link.pending_disconnects.put(hub.clone(), partition, link.id, close);
    }
}

/// Closes the session that the leader may have opened for a connection that closed during its login. It makes one
/// attempt. The leader finds any remaining session later.
pub async fn withdraw(hub: &dyn DeviceHub, partition: PartitionId, key: &DeviceKey, place: &ConnectionPlace) {
    let ask = Ask { key: key.clone(), epoch: 0, after: 0, limit: 1 };
    let Ok(answer) = hub.ask(partition, Request::Get(ask)).await else { return };
    let session = answer.views.into_iter().next().and_then(|view| view.session);
    if let Some(session) = session.filter(|session| session.connected && session.place == *place) {
        let reason = DisconnectReason::ConnectionLost as i32;
        let close =
            CloseSession { key: key.clone(), epoch: session.epoch, reason, ..CloseSession::default() };
        // A refusal means that the session has already ended.
        drop(hub.change(partition, Op::CloseSession(close)).await);
    }
}

/// Waits until a link's records up to `sent` are stored, or its session is over.
async fn stored(link: &Arc<Link>, sent: u64) {
    poll_fn(|cx| {
        loop {
            let acked = link.acked();
            if acked >= sent || link.is_over() {
                return Poll::Ready(());
            }
            if link.poll_changed(cx, acked).is_pending() {
                return Poll::Pending;
            }
            link.take();
            drop(link.take_methods());
        }
    })
    .await;
}
