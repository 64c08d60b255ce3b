//! A service's link for receiving the delivery feedback of cloud-to-device messages.
//!
//! The link locks one batch of feedback at a time, in any partition. The client's outcome completes or abandons the batch.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use fleetline_amqp::message::{MessageWriter, Properties};
use fleetline_amqp::{Error, LinkId, Outcome, PeerOutcome, Send, SentId};
use fleetline_devices::{LockFeedback, Op, Request, Settle, SettleFeedback};
use fleetline_hub::devices::feedback;
use fleetline_hub::devices::hub::{AskError, DeviceHub, answered};
use fleetline_types::PartitionId;
use futures::future::{AbortHandle, abortable};

use super::Done;
use super::admission::Admission;
use super::shared::Shared;
use crate::errors;
use crate::permissions::RECEIVE_FEEDBACK;

/// How long a batch stays locked for its receiver.
const LOCK_MS: u64 = 60_000;

/// Feedback records under one lock.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct FeedbackBatch {
    partition: PartitionId,
    /// The lock token. It has the same form as over HTTP, so that either protocol can settle the batch.
    token: String,
    /// The delivery tag, which SDKs convert to a GUID.
    tag: [u8; 16],
    message: Vec<u8>,
}

/// A link on which a service receives feedback.
#[derive(Debug, Default)]
pub(crate) struct FeedbackReceiver {
    fetched: Option<FeedbackBatch>,
    /// The fetch in flight, and whether it waits for new feedback.
    fetching: Option<(AbortHandle, bool)>,
    /// The partition and the lock token of each unsettled delivery.
    unsettled: BTreeMap<SentId, (PartitionId, String)>,
}

impl Drop for FeedbackReceiver {
    fn drop(&mut self) {
        self.fetching.iter().for_each(|(fetching, _)| fetching.abort());
    }
}

impl FeedbackReceiver {
    /// Authorizes and accepts a link.
    pub(crate) fn attach(
        shared: &mut Shared,
        admission: &mut Admission,
        link: LinkId,
        path: String,
    ) -> Result<FeedbackReceiver, Error> {
        admission.check_service_limit(shared)?;
        admission.authorize(shared, link, path, RECEIVE_FEEDBACK, None)?;
        shared.accept_outgoing(link, false, &[]);
        Ok(FeedbackReceiver::default())
    }

    /// Fetches feedback when the link has credit and none is buffered. A draining client gets the current feedback
    /// without waiting.
    pub(crate) fn fetch(&mut self, shared: &mut Shared, link: LinkId) {
        if shared.engine.credit(link) == 0 || self.fetched.is_some() {
            return;
        }
        let drains = shared.engine.drains(link);
        match &self.fetching {
            Some((fetching, true)) if drains => fetching.abort(),
            Some(_) => return,
            None => {}
        }
        let hub = shared.hub().clone();
        let host = hub.settings().host_name.clone();
        let interval = (!drains).then_some(shared.context.limits.poll_interval);
        let (fetch, abort) = abortable(fetch_batch(hub, host, interval));
        self.fetching = Some((abort, !drains));
        shared.requests.cancellable.push(Box::pin(async move {
            fetch.await.map_or(Done::Aborted, |batch| Done::FeedbackFetched { link, batch })
        }));
    }

    pub(crate) fn on_fetched(&mut self, shared: &mut Shared, link: LinkId, batch: Option<FeedbackBatch>) {
        self.fetching = None;
        if batch.is_none() {
            shared.engine.drained(link);
        } else {
            self.fetched = batch;
        }
        shared.send_queue.push(link);
    }

    /// Sends the fetched batch. Returns whether it did.
    pub(crate) fn send_next(&mut self, shared: &mut Shared, link: LinkId) -> bool {
        let Some(batch) = self.fetched.take() else { return false };
        let send = Send { tag: &batch.tag, format: 0, settled: false, parts: &[&batch.message] };
        let Ok(sent) = shared.engine.send(link, &send) else {
            self.fetched = Some(batch);
            return false;
        };
        self.unsettled.insert(sent, (batch.partition, batch.token));
        true
    }

    /// Starts to store the client's outcome for a batch.
    pub(crate) fn on_outcome(
        &mut self,
        shared: &mut Shared,
        link: LinkId,
        sent: SentId,
        outcome: &PeerOutcome,
        settled: bool,
    ) {
        let Some((partition, token)) = self.unsettled.remove(&sent) else { return };
        let hub = shared.hub().clone();
        let settlement = settle_of(outcome);
        shared.requests.begin(link);
        shared.requests.must_finish.push(Box::pin(async move {
            let outcome = settle(hub, partition, token, settlement).await;
            Done::OutcomeStored { link, unsettled: (!settled).then_some(sent), outcome }
        }));
    }
}

/// Fetches feedback from any partition. Without an interval it returns the current feedback, and otherwise waits for
/// some. It reads the partitions' heads first, because a lock costs a log entry and a read does not.
async fn fetch_batch(
    hub: Arc<dyn DeviceHub>,
    host: String,
    interval: Option<Duration>,
) -> Option<FeedbackBatch> {
    let partitions = hub.partitions();
    let mut random = [0; 4];
    hub.random(&mut random);
    let mut first = u32::from_le_bytes(random);
    loop {
        for step in 0..partitions {
            let partition = PartitionId(first.wrapping_add(step) % partitions.max(1));
            match lock(&hub, partition, &host).await {
                Ok(Some(batch)) => return Some(batch),
                Ok(None) => {}
                Err(error) => tracing::debug!(%error, "could not fetch feedback; retrying later"),
            }
        }
        first = first.wrapping_add(1);
        tokio::time::sleep(interval?).await;
    }
}

async fn lock(
    hub: &Arc<dyn DeviceHub>,
    partition: PartitionId,
    host: &str,
) -> Result<Option<FeedbackBatch>, AskError> {
    let answer = answered(hub.ask(partition, Request::Head(true)).await?)?;
    if answer.head.is_none_or(|head| head.feedback == 0) {
        return Ok(None);
    }
    let mut tag = [0; 16];
    hub.random(&mut tag);
    let guid = fleetline_amqp::message::uuid_text(&tag);
    let token = format!("{guid}-{}", partition.0);
    let lock = LockFeedback { token: token.clone(), lock_ms: LOCK_MS };
    let reply = hub.change(partition, Op::LockFeedback(lock)).await?;
    if reply.feedback.is_empty() {
        return Ok(None);
    }
    let newest = reply.feedback.iter().map(|row| row.time_ms).max().unwrap_or_default();
    let body = feedback::body(&reply.feedback);
    let message = service_message(feedback::MEDIA_TYPE, host, newest, &token, body.as_bytes());
    Ok(Some(FeedbackBatch { partition, token, tag, message }))
}

/// A message for services. It has every field, because the .NET SDK reads them without checking that they exist.
pub(crate) fn service_message(
    media_type: &str,
    host: &str,
    enqueued_ms: u64,
    token: &str,
    body: &[u8],
) -> Vec<u8> {
    let mut out = Vec::new();
    MessageWriter::new(&mut out)
        .message_annotations(|w| {
            w.symbol("iothub-enqueuedtime");
            w.timestamp(enqueued_ms as i64);
            w.symbol("x-opt-lock-token");
            w.string(token);
        })
        .properties(&Properties {
            user_id: Some(host.as_bytes()),
            content_type: Some(media_type),
            ..Properties::default()
        })
        .data(body);
    out
}

/// Maps a service's outcome to the settlement of feedback.
pub(crate) fn settle_of(outcome: &PeerOutcome) -> Settle {
    match outcome {
        PeerOutcome::Accepted | PeerOutcome::None => Settle::Complete,
        PeerOutcome::Rejected => Settle::Reject,
        PeerOutcome::Released | PeerOutcome::Modified { .. } => Settle::Abandon,
    }
}

/// Settles feedback. The client gets `accepted` even if it has abandoned the batch.
async fn settle(hub: Arc<dyn DeviceHub>, partition: PartitionId, token: String, settle: Settle) -> Outcome {
    let op = Op::SettleFeedback(SettleFeedback { token, settle: settle as i32 });
    match hub.change(partition, op).await {
        Ok(_) => Outcome::Accepted,
        Err(error) => Outcome::Rejected(errors::of_ask(&error)),
    }
}
