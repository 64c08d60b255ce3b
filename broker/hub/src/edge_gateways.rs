//! Verifies IoT Edge gateways that log in for other identities, and ends their sessions after a revocation.
//!
//! ```text
//! login:       admit (gateway's leader) ─► open the session (identity's leader) ─► confirm (gateway's leader)
//! revocation:  change and record (gateway's leader) ─► fence the sessions (all leaders) ─► delete the record
//! ```
//!
//! Invariant: once the change of a gateway has returned, no session that rests on its former state is usable. All reads here are
//! linearizable. So either [`confirm`] sees the change, or the session was open before it and [`complete_revocation`] finds it.
//! The session is fenced in its own partition's log, so nothing depends on the node that has the connection.
//!
//! `session` calls the steps of a login. The gateway's leader completes a revocation before it answers the change, and [`follow`]
//! completes those that a failure has interrupted. Not here: children that leave a scope, which apply handles.

#[cfg(test)]
#[cfg(feature = "testkit")]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use fleetline_devices::edge_gateways::{EDGE_HUB, REVOCATIONS, Revocation};
use fleetline_devices::{
    Ask, AskDocuments, CloseSession, DeviceAnswer, DeviceKey, DeviceRow, DeviceView, DisconnectReason,
    ErrorReply, GatewayGrant, GatewayProof, List, Op, Proof, Request, Shown, Verify, scope_owner,
};
use fleetline_iothub::errors::ErrorCode;
use fleetline_twins::query::{Table, quote};
use fleetline_types::{NodeId, PartitionId, partition_of_key};
use futures::future::join_all;

use crate::devices::hub::{AskError, DeviceHub, answered};
use crate::search;
use crate::stream::HubError;

/// How often a leader looks for interrupted revocations.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The children or modules that are read at a time, and the sessions that one entry ends.
const PAGE_SIZE: usize = 32;
/// The interrupted revocations that a leader takes up in one round, for each partition.
const REVOCATIONS_MAX: u32 = 1000;

fn partition_of(hub: &dyn DeviceHub, device: &str) -> PartitionId {
    partition_of_key(device.as_bytes(), hub.partitions())
}

async fn ask(hub: &dyn DeviceHub, device: &str, request: Request) -> Result<DeviceAnswer, AskError> {
    answered(hub.ask(partition_of(hub, device), request).await?)
}

fn refused(code: ErrorCode, text: String) -> AskError {
    AskError::Refused(ErrorReply { code: code.number(), text })
}

/// The error after which a login starts again.
fn changed(gateway: &str) -> AskError {
    refused(ErrorCode::ServerBusy, format!("the gateway {gateway} has changed during the login"))
}

async fn identity(hub: &dyn DeviceHub, key: DeviceKey) -> Result<Option<DeviceRow>, AskError> {
    let device = key.device.clone();
    let answer = ask(hub, &device, Request::Get(Ask { key, epoch: 0, after: 0, limit: 1 })).await?;
    Ok(answer.views.into_iter().next().map(|view| view.device))
}

/// The grant that a valid session of this gateway has now. `None` if the device isn't an enabled gateway.
async fn current_grant(hub: &dyn DeviceHub, gateway: &str) -> Result<Option<GatewayGrant>, AskError> {
    let rows = tokio::try_join!(
        identity(hub, DeviceKey::device(gateway)),
        identity(hub, DeviceKey::module(gateway, EDGE_HUB))
    )?;
    let (Some(device), Some(module)) = rows else { return Ok(None) };
    let auth_version = device.auth_version.max(module.auth_version);
    let is_enabled = !device.spec.disabled && !module.spec.disabled;
    Ok(device.gateway_scope().filter(|_| is_enabled).map(|scope| GatewayGrant { scope, auth_version }))
}

/// Verifies a gateway's token. Returns its grant, and the proof for the leader of the identity that it logs in for.
pub(crate) async fn admit(
    hub: &dyn DeviceHub,
    shown: &GatewayProof,
) -> Result<(GatewayGrant, Proof), AskError> {
    let gateway = &shown.device;
    let unauthorized = |reason: &str| {
        refused(ErrorCode::IotHubUnauthorized, format!("the gateway {gateway} is refused: {reason}"))
    };
    let proof = Proof { shown: Some(Shown::Gateway(GatewayProof { scope: String::new(), ..shown.clone() })) };
    let verify = Request::Verify(Verify { key: DeviceKey::module(gateway, EDGE_HUB), proof });
    let verified = match ask(hub, gateway, verify).await {
        // A disabled gateway must not look like a disabled child.
        Err(AskError::Refused(error)) if error.code != ErrorCode::ServerBusy.number() => {
            return Err(unauthorized(&error.text));
        }
        answer => answer?.verified,
    };
    let grant = current_grant(hub, gateway).await?;
    let grant =
        grant.ok_or_else(|| unauthorized("it is not an enabled IoT Edge device with its own scope"))?;
    // A leader may accept a token on stale rows.
    if verified.is_none_or(|verified| verified.auth_version != grant.auth_version) {
        return Err(changed(gateway));
    }
    let admitted = GatewayProof { device: gateway.clone(), token: String::new(), scope: grant.scope.clone() };
    Ok((grant, Proof { shown: Some(Shown::Gateway(admitted)) }))
}

/// Checks that a gateway still has the grant with which it has just opened a session, and ends the session otherwise.
pub(crate) async fn confirm(
    hub: &dyn DeviceHub,
    grant: &GatewayGrant,
    key: &DeviceKey,
    epoch: u64,
) -> Result<(), AskError> {
    let gateway = scope_owner(&grant.scope).unwrap_or_default();
    let error = match current_grant(hub, gateway).await {
        Ok(current) if current.as_ref() == Some(grant) => return Ok(()),
        Ok(_) => changed(gateway),
        Err(error) => error,
    };
    // If this fails, the leader ends the session when it finds that its connection is gone.
    drop(hub.change(partition_of(hub, &key.device), fencing(key.clone(), epoch)).await);
    Err(error)
}

/// Ends a session without its will, and keeps its records in flight from being stored.
fn fencing(key: DeviceKey, epoch: u64) -> Op {
    let reason = DisconnectReason::Revoked as i32;
    Op::CloseSession(CloseSession { key, epoch, graceful: true, fence: true, expiry_secs: None, reason })
}

/// Ends the sessions that a gateway is no longer entitled to, if a revocation is recorded for it. Any node may call this, and
/// several may do so at once.
///
/// # Errors
/// A partition didn't answer. The sessions in the other partitions have ended, and the revocation stays recorded.
pub async fn complete_revocation(hub: &dyn DeviceHub, gateway: &str) -> Result<(), AskError> {
    let read = Request::Documents(AskDocuments::one(Revocation::name(gateway)));
    let Some(record) = ask(hub, gateway, read).await?.documents.pop() else { return Ok(()) };
    let revocation = Revocation::read(&record.row).map_err(|error| HubError::Internal(error.to_string()))?;
    let current = current_grant(hub, gateway).await?;
    for scope in &revocation.scopes {
        let sweep = Sweep { hub, gateway, scope, current: current.as_ref() };
        let swept = join_all((0..hub.partitions()).map(|number| sweep.partition(PartitionId(number)))).await;
        swept.into_iter().collect::<Result<(), AskError>>()?;
    }
    // If the deletion fails, the revocation is only repeated.
    drop(hub.change(partition_of(hub, gateway), Revocation::deletion(gateway, record.row.version)).await);
    Ok(())
}

/// The search for the revoked sessions in one scope of a gateway.
struct Sweep<'a> {
    hub: &'a dyn DeviceHub,
    gateway: &'a str,
    scope: &'a str,
    current: Option<&'a GatewayGrant>,
}

impl Sweep<'_> {
    async fn partition(&self, partition: PartitionId) -> Result<(), AskError> {
        if partition == partition_of(self.hub, self.gateway) {
            let ask_device = Ask { key: DeviceKey::device(self.gateway), epoch: 0, after: 0, limit: 1 };
            let own = ask(self.hub, self.gateway, Request::Get(ask_device)).await?.views;
            self.devices(partition, &own).await?;
        }
        let children = format!(
            "SELECT * FROM {} WHERE ARRAY_CONTAINS(parentScopes, {})",
            Table::Devices,
            quote(self.scope)
        );
        let mut next = Some(Bytes::new());
        while let Some(from) = next {
            let page = search::select_query(self.hub, partition, &children, from, PAGE_SIZE).await?;
            self.devices(partition, &page.views).await?;
            next = page.next;
        }
        Ok(())
    }

    /// Ends the revoked sessions of these devices and their modules.
    async fn devices(&self, partition: PartitionId, devices: &[DeviceView]) -> Result<(), AskError> {
        let mut ends = Vec::new();
        let mut lookups = Vec::new();
        for device in devices {
            ends.extend(self.end_of(device));
            lookups.push(self.ends_of_modules(&device.device.key.device));
        }
        for found in join_all(lookups).await {
            ends.extend(found?);
        }
        for chunk in ends.chunks(PAGE_SIZE) {
            // An item is refused if its session has already ended.
            self.hub.change(partition, Op::bulk(chunk.to_vec())).await?;
        }
        Ok(())
    }

    async fn ends_of_modules(&self, device: &str) -> Result<Vec<Op>, AskError> {
        let mut ends = Vec::new();
        let mut from = Bytes::new();
        loop {
            let list = List { from, limit: PAGE_SIZE as u32, device: device.to_owned() };
            let answer = ask(self.hub, device, Request::List(list)).await?;
            ends.extend(answer.views.iter().filter_map(|module| self.end_of(module)));
            from = answer.next;
            if from.is_empty() {
                return Ok(ends);
            }
        }
    }

    fn end_of(&self, identity: &DeviceView) -> Option<Op> {
        let session = identity.session.as_ref().filter(|session| session.connected)?;
        let grant = session.gateway.as_deref()?;
        let is_revoked = grant.scope == self.scope && Some(grant) != self.current;
        is_revoked.then(|| fencing(identity.device.key.clone(), session.epoch))
    }
}

/// Completes the interrupted revocations in the partitions that this node leads. Never returns.
pub async fn follow(hub: Arc<dyn DeviceHub>) {
    let own = Some(NodeId(hub.place().node));
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let leaders = hub.leaders().borrow().clone();
        let mut rounds = Vec::new();
        for (number, (leader, _)) in (0..hub.partitions()).zip(leaders.iter()) {
            if *leader == own {
                rounds.push(complete_recorded(&*hub, PartitionId(number)));
            }
        }
        join_all(rounds).await;
    }
}

/// A failure is only logged, because the node's health already reports a partition that doesn't answer.
async fn complete_recorded(hub: &dyn DeviceHub, partition: PartitionId) {
    // A stale answer lets an idle partition stay quiescent.
    let list = AskDocuments { lately: true, ..AskDocuments::page(REVOCATIONS, "", REVOCATIONS_MAX) };
    let Ok(answer) = hub.ask(partition, Request::Documents(list)).await else { return };
    for record in answer.documents {
        let gateway = record.name.strip_prefix(REVOCATIONS).unwrap_or_default();
        if let Err(error) = complete_revocation(hub, gateway).await {
            tracing::debug!(gateway, %error, "the sessions of a revoked gateway can't all be ended yet");
        }
    }
}
