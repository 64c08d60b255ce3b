//! Answers device requests on the leader of a partition.
//!
//! `fleetline_devices::Answers` computes the answers. Reads wait for the group's read barrier, so they are linearizable.
//!
//! Credentials are first checked against the applied state without a barrier. That is safe, because the state machine checks
//! an accepted login again. A rejection must not rest on stale state, so it waits for a barrier. Concurrent rejections share
//! one barrier, which limits the cost of invalid tokens to a few round trips per second.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use fleetline_devices::edge_gateways::{Revocation, revocable_by};
use fleetline_devices::search::{self, Search};
use fleetline_devices::{
    Answers, Bulk, Connect, ConnectionPlace, DeviceAnswer, DeviceCommand, DeviceKey, ErrorReply, Op,
    OpenSession, Proof, Request, Shown, Verified, Verify, missed_fences,
};
use fleetline_env::Clock;
use fleetline_hub::edge_gateways::complete_revocation;
use fleetline_hub::stream::HubError;
use fleetline_partition::Partition;
use fleetline_types::{NodeId, PartitionId};

use super::NodeDevices;
use super::searches::Origin;
use crate::error::internal;

/// How long a change that revokes access waits until the affected connections are notified.
const FENCE_NOTIFY_TIMEOUT: Duration = Duration::from_secs(1);

impl NodeDevices {
    /// Answers a request for a partition that this node leads.
    pub(super) async fn answer(
        &self,
        partition: PartitionId,
        mut request: Request,
    ) -> Result<DeviceAnswer, HubError> {
        let hosted = self.hosted(partition)?;
        if let Err(refusal) = super::cloud_to_device::check_lifetime(self, &request) {
            return Ok(DeviceAnswer::refused(refusal));
        }
        super::cloud_to_device::set_lifetimes(self, &mut request);
        match request {
            Request::Change(command) => self.change_and_revoke(&hosted, command).await,
            Request::Connect(connect) => self.connect(&hosted, connect).await,
            Request::Verify(Verify { key, proof }) => {
                Ok(match self.verify_proof(&hosted, &key, &proof).await? {
                    Ok(verified) => DeviceAnswer { verified: Some(verified), ..DeviceAnswer::default() },
                    Err(refusal) => DeviceAnswer::refused(refusal),
                })
            }
            Request::Sync(sync) => self.sync(&hosted, &sync.place).await,
            Request::Commit(commit) => {
                let committed = Some(hosted.commit(commit).await?);
                Ok(DeviceAnswer { committed, ..DeviceAnswer::default() })
            }
            Request::PublishOnce(publish) => {
                let reply = hosted.publish_once(publish.once, publish.batch).await?;
                Ok(DeviceAnswer::changed(reply))
            }
            Request::GuardedAppend(append) => {
                self.control.prepare_append(&hosted, &append.batch).await?;
                Ok(DeviceAnswer::changed(Box::pin(hosted.append_guarded(append)).await?))
            }
            Request::Search(search) => self.search(hosted, search).await,
            question => self.read(&hosted, question).await,
        }
    }

    /// Makes a change, and then ends the sessions of the IoT Edge gateways that it has revoked. A caller that repeats its change
    /// waits for the revocation of the first attempt.
    async fn change_and_revoke(
        &self,
        hosted: &Arc<Partition>,
        command: DeviceCommand,
    ) -> Result<DeviceAnswer, HubError> {
        let devices = command.op.as_ref().map(revocable_by).unwrap_or_default();
        let answer = change(hosted, command).await?;
        for device in &devices {
            if matches!(hosted.devices().document(&Revocation::name(device)), Ok(None)) {
                continue;
            }
            // Each failure is reported as unknown, because the change must not be proposed again.
            Box::pin(complete_revocation(self, device)).await.map_err(|error| {
                HubError::Unknown(format!(
                    "the gateway {device} is revoked, but some of its sessions have not ended yet: {error}"
                ))
            })?;
        }
        Ok(answer)
    }

    /// Answers a request for fences from this node's replica, if that has newer fences than the caller. The ingest sends
    /// nothing while it waits for them. An incomplete list is safe, because apply checks each batch against later fences.
    pub(super) fn local_fences(&self, partition: PartitionId, request: &Request) -> Option<DeviceAnswer> {
        let Request::Fences(ask) = request else { return None };
        let hosted = self.hosting.partition(partition)?;
        let answer = answers(&hosted, self.clock.wall().0).answer(request).ok()??;
        // A replica that installs a snapshot may have only some of its rows.
        let after = u32::try_from(ask.after).ok()?;
        let is_gapless = missed_fences(after, answer.fences.last()?.number) as usize == answer.fences.len();
        is_gapless.then_some(answer)
    }

    async fn read(&self, hosted: &Arc<Partition>, question: Request) -> Result<DeviceAnswer, HubError> {
        let is_lately = matches!(&question, Request::Documents(ask) if ask.lately)
            || matches!(&question, Request::Fleet(ask) if ask.allows_stale_answer());
        if !is_lately {
            hosted.read_barrier().await?;
        }
        let is_long = is_long(&question);
        let is_of_documents = matches!(question, Request::Documents(_));
        let _turn = if is_long && is_of_documents { self.searches.listing_turn().await } else { None };
        let end = if is_of_documents { hosted.head().next.0 } else { 0 };
        let hosted = hosted.clone();
        let now_ms = self.clock.wall().0;
        let read = move || answers(&hosted, now_ms).answer(&question);
        // Requests that may wait for the disk run on a blocking thread.
        let answer = if is_long {
            let done = tokio::task::spawn_blocking(read).await;
            done.map_err(internal)?
        } else {
            read()
        };
        let taken = || HubError::Internal("a write request was handled as a read".into());
        Ok(DeviceAnswer { end, ..answer.map_err(internal)?.ok_or_else(taken)? })
    }

    async fn search(&self, hosted: Arc<Partition>, search: Search) -> Result<DeviceAnswer, HubError> {
        if !search.skip_barrier || !hosted.group().is_leader() {
            hosted.read_barrier().await?;
        }
        let origin = Origin::of(&search);
        self.searches
            .run(origin, search.is_long, move || search::run(hosted.devices(), &search).map_err(internal))
            .await
    }

    async fn connect(&self, hosted: &Arc<Partition>, connect: Connect) -> Result<DeviceAnswer, HubError> {
        let verified = match self.verify_proof(hosted, &connect.open.key, &connect.proof).await? {
            Ok(verified) => verified,
            Err(refusal) => return Ok(DeviceAnswer::refused(refusal)),
        };
        let unreachable_nodes = self.lost_node_of(hosted, &connect.open.key).into_iter().collect();
        let open = OpenSession { unreachable_nodes, ..verified.admit(connect.open) };
        let reply = hosted.change_devices(DeviceCommand::new(Op::OpenSession(open))).await?;
        Ok(DeviceAnswer::connected(verified, reply))
    }

    /// Checks credentials. A rejection is based on everything that was committed before the request.
    async fn verify_proof(
        &self,
        hosted: &Arc<Partition>,
        key: &DeviceKey,
        proof: &Proof,
    ) -> Result<Result<Verified, ErrorReply>, HubError> {
        let once = || {
            let applied = hosted.group().status().applied.map_or(0, |index| index.0);
            answers(hosted, self.clock.wall().0).verify_proof(applied, key, proof).map_err(internal)
        };
        if !hosted.group().is_leader() {
            hosted.read_barrier().await?;
        }
        if let Ok(verified) = once()? {
            return Ok(Ok(verified));
        }
        self.refusals.barrier(hosted).await?;
        once()
    }

    /// A gateway has started, so the sessions of its earlier incarnations are ended.
    async fn sync(&self, hosted: &Arc<Partition>, place: &ConnectionPlace) -> Result<DeviceAnswer, HubError> {
        hosted.read_barrier().await?;
        let ConnectionPlace { node, incarnation, .. } = *place;
        self.incarnations.lock().insert(NodeId(node), incarnation);
        let gone = move |found: &ConnectionPlace| found.node == node && found.incarnation != incarnation;
        let mut next = Some(Bytes::new());
        while let Some(from) = next {
            (_, next) = self.end_sessions(hosted, from, false, gone).await?;
        }
        Ok(DeviceAnswer { head: Some(hosted.device_head()), ..DeviceAnswer::default() })
    }

    /// Ends the sessions of closed connections in one page of sessions. Returns their number, and the start of the next page.
    /// With `fence`, the connections are fenced too, because they may still be open.
    pub(super) async fn end_sessions(
        &self,
        hosted: &Arc<Partition>,
        from: Bytes,
        fence: bool,
        gone: impl Fn(&ConnectionPlace) -> bool + Send + 'static,
    ) -> Result<(usize, Option<Bytes>), HubError> {
        let partition = hosted.clone();
        let now_ms = self.clock.wall().0;
        // Reading may wait for the disk, and must not block this thread.
        let page = tokio::task::spawn_blocking(move || answers(&partition, now_ms).ends(&from, gone));
        let mut page = page.await.map_err(internal)?.map_err(internal)?;
        for item in &mut page.rows {
            if let Some(Op::CloseSession(close)) = &mut item.op {
                close.fence = fence;
            }
        }
        let ended = page.rows.len();
        if ended > 0 {
            hosted.change_devices(DeviceCommand::new(Op::Bulk(Bulk { ops: page.rows }))).await?;
        }
        Ok((ended, page.next))
    }
}

/// Whether a request is a step of an IoT Edge gateway's login for another identity.
pub(super) fn is_of_edge_gateway(request: &Request) -> bool {
    let (Request::Verify(Verify { proof, .. }) | Request::Connect(Connect { proof, .. })) = request else {
        return false;
    };
    matches!(proof.shown, Some(Shown::Gateway(_)))
}

/// Whether a request may read a lot of data. A listing of one document costs about as much as reading it by its name.
pub(super) fn is_long(question: &Request) -> bool {
    matches!(question, Request::List(_) | Request::Search(_) | Request::Fleet(_))
        || matches!(question, Request::Documents(ask) if ask.all && ask.limit != 1)
}

pub(super) fn answers(hosted: &Partition, now_ms: u64) -> Answers<'_> {
    Answers { head: hosted.device_head(), query: hosted.devices(), now_ms }
}

async fn change(hosted: &Arc<Partition>, command: DeviceCommand) -> Result<DeviceAnswer, HubError> {
    let fences = command.op.as_ref().is_some_and(may_fence);
    let reply = hosted.change_devices(command).await?;
    if fences {
        // P11: connections are notified before the call returns. If a connection can't be reached, the state machine rejects
        // its writes.
        let effects = hosted.effects();
        drop(tokio::time::timeout(FENCE_NOTIFY_TIMEOUT, effects.settled()).await);
    }
    Ok(DeviceAnswer::changed(reply))
}

/// Whether a change may revoke access.
fn may_fence(op: &Op) -> bool {
    match op {
        Op::PutDevice(_) | Op::ImportDevice(_) | Op::DeleteDevice(_) | Op::OpenSession(_) => true,
        Op::Depart(_) | Op::Arrive(_) => true,
        Op::CloseSession(close) => close.fence,
        _ => op.items().iter().filter_map(|item| item.op.as_ref()).any(may_fence),
    }
}
