//! [`Link`], the remote broker as a destination of the delivery crate. It hands each batch to the bridge's connection, and waits
//! while there is none.
//!
//! The remote broker answers each message by itself, so it can accept a part of a batch that fails. The link keeps a receipt for
//! such a message, and doesn't repeat it, unless an earlier message of its topic is accepted after it.
//!
//! Reason codes don't decide whether the message or the broker is at fault. The courier finds that out from other messages.

use std::collections::{BTreeMap, HashMap};
use std::ops::Bound;
use std::sync::Arc;

use async_trait::async_trait;
use fleetline_delivery::owners::{self, Batch, Destination, Failure, Origin, Output, Unfit};
use fleetline_hub::devices::hub::DeviceHub;
use fleetline_topics::Message;
use fleetline_topics::message::is_retained;
use fleetline_types::{Offset, PartitionId, TimestampMs};
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};

use super::context::fingerprint;
use crate::control_characters::{are_allowed, is_sendable};

/// The most entries in each map of [`OutOfOrder`]. A full map is emptied.
const ENTRIES_MAX: usize = 100_000;
/// The most batches in the queue of the connection. Further callers wait.
const REQUESTS_MAX: usize = 64;

/// The outcome of one message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Answer {
    Accepted,
    /// The remote broker has refused it, or the connection has ended before its answer.
    Failed(String),
    /// It can't be sent to this broker.
    Unfit(String),
    /// The connection has ended, or an earlier message of its batch has failed.
    NotSent,
}

/// A message for the remote broker.
pub(super) struct Export {
    pub(super) message: Message,
    /// The remote broker may already have a later retained message of its topic.
    pub(super) is_late: bool,
}

/// Messages of one partition. The reply has an answer for each.
pub(super) struct Request {
    pub(super) partition: PartitionId,
    pub(super) exports: Vec<Export>,
    pub(super) reply: oneshot::Sender<Vec<Answer>>,
}

/// A message as the delivery crate handles it. Its sender is its topic.
pub(super) fn output_of(partition: PartitionId, message: &Message) -> Output {
    let (offset, enqueued, record) = (message.offset, message.enqueued, message.record().clone());
    Output::new(owners::Message { origin: Origin::Topics, partition, offset, enqueued, record })
}

fn message_of(output: &Output) -> Message {
    Message::new(output.message.offset, output.message.enqueued, output.message.record.clone())
}

/// The fingerprint of the topic, and the offset.
fn receipt_key(output: &Output) -> (u64, Offset) {
    (fingerprint(output.message.key()), output.message.offset)
}

/// The messages that are sent out of order. Both maps are usually empty as long as nothing has failed.
#[derive(Default)]
struct OutOfOrder {
    /// The accepted messages of failed batches, and whether they are retained.
    receipts: BTreeMap<(u64, Offset), bool>,
    /// The latest retained message of each topic that may arrive before earlier messages of the log. It may not be sent again.
    overtakers: HashMap<u64, Offset>,
}

impl OutOfOrder {
    fn has_receipt(&self, output: &Output) -> bool {
        !self.receipts.is_empty() && self.receipts.contains_key(&receipt_key(output))
    }

    fn is_overtaken(&self, output: &Output) -> bool {
        if self.overtakers.is_empty() || !is_retained(&output.message.record) {
            return false;
        }
        let (topic, offset) = receipt_key(output);
        self.overtakers.get(&topic).is_some_and(|overtaker| offset < *overtaker)
    }

    /// The later messages of the topic have to be repeated, so that the last of them arrives last.
    fn on_accepted(&mut self, output: &Output, needs_receipt: bool) {
        if self.receipts.is_empty() && !needs_receipt {
            return;
        }
        let (topic, offset) = receipt_key(output);
        let later = (Bound::Excluded((topic, offset)), Bound::Included((topic, Offset(u64::MAX))));
        let repeated: Vec<(u64, Offset)> = self.receipts.range(later).map(|(key, _)| *key).collect();
        for key in repeated {
            self.receipts.remove(&key);
        }
        if needs_receipt {
            if self.receipts.len() >= ENTRIES_MAX {
                self.receipts.clear();
            }
            self.receipts.insert((topic, offset), is_retained(&output.message.record));
        }
    }

    fn on_delivered(&mut self, batch: Batch<'_>) {
        for output in batch.outputs {
            if !self.receipts.is_empty() {
                self.receipts.remove(&receipt_key(output));
            }
        }
        if let [output] = batch.outputs
            && batch.is_resend
        {
            self.add_overtaker(output);
        }
    }

    fn add_overtaker(&mut self, output: &Output) {
        if is_retained(&output.message.record) {
            if self.overtakers.len() >= ENTRIES_MAX {
                self.overtakers.clear();
            }
            let (topic, offset) = receipt_key(output);
            let latest = self.overtakers.entry(topic).or_insert(offset);
            *latest = offset.max(*latest);
        }
    }
}

/// The channel from a bridge's couriers to its connections.
pub(super) struct Link {
    devices: Arc<dyn DeviceHub>,
    requests: mpsc::Sender<Request>,
    out_of_order: Mutex<OutOfOrder>,
}

impl Link {
    pub(super) fn new(devices: Arc<dyn DeviceHub>) -> (Arc<Link>, mpsc::Receiver<Request>) {
        let (requests, receiver) = mpsc::channel(REQUESTS_MAX);
        (Arc::new(Link { devices, requests, out_of_order: Mutex::default() }), receiver)
    }

    /// Call this for a new connection, because the remote broker may have lost its retained messages.
    pub(super) fn forget_retained(&self) {
        self.out_of_order.lock().receipts.retain(|_, is_retained| !*is_retained);
    }

    /// Call this before outputs are sent apart from the log, which may still have earlier messages of their topics.
    pub(super) fn add_overtakers(&self, outputs: &[Output]) {
        let mut out_of_order = self.out_of_order.lock();
        for output in outputs {
            out_of_order.add_overtaker(output);
        }
    }

    /// The number of the first outputs that have receipts, and the outputs from there up to the next receipt.
    fn next_run(&self, outputs: &[Output], is_parked: bool) -> (usize, Vec<Export>) {
        let out_of_order = self.out_of_order.lock();
        let skipped = outputs.iter().take_while(|output| out_of_order.has_receipt(output)).count();
        let run = outputs[skipped..].iter().take_while(|output| !out_of_order.has_receipt(output));
        let export = |output: &Output| Export {
            message: message_of(output),
            is_late: is_parked || out_of_order.is_overtaken(output),
        };
        (skipped, run.map(export).collect())
    }

    async fn call(&self, partition: PartitionId, exports: Vec<Export>) -> Vec<Answer> {
        let count = exports.len();
        let (reply, answers) = oneshot::channel();
        // A failure drops the request with its reply.
        drop(self.requests.send(Request { partition, exports, reply }).await);
        answers.await.unwrap_or_else(|_| vec![Answer::NotSent; count])
    }
}

#[async_trait]
impl Destination for Link {
    fn inspect(&self, output: &Output) -> Result<(), Unfit> {
        let message = message_of(output);
        if message.lives_by(|| TimestampMs(self.devices.now_ms())) == Some(0) {
            return Err(Unfit::Empty);
        }
        check_portable(&*self.devices, message.topic()).map_err(Unfit::Refused)
    }

    async fn deliver(&self, batch: Batch<'_>) -> Result<(), Failure> {
        if batch.is_parked {
            self.add_overtakers(batch.outputs);
        }
        let mut start = 0;
        loop {
            let (skipped, exports) = self.next_run(&batch.outputs[start..], batch.is_parked);
            if exports.is_empty() {
                self.out_of_order.lock().on_delivered(batch);
                return Ok(());
            }
            start += skipped;
            let answers = self.call(batch.partition, exports).await;
            let end = start + answers.len();
            let failure =
                answers.iter().enumerate().find_map(|(at, answer)| failure_of(answer, batch, start + at));
            let needs_receipts = failure.is_some() || end < batch.outputs.len();
            let mut out_of_order = self.out_of_order.lock();
            for (output, answer) in batch.outputs[start..end].iter().zip(&answers) {
                if *answer == Answer::Accepted {
                    out_of_order.on_accepted(output, needs_receipts);
                }
            }
            if let Some(failure) = failure {
                return Err(failure);
            }
            start = end;
        }
    }
}

/// Refuses a stored topic for which other brokers may end the connection, unless the setting `mqtt` allows it.
pub(super) fn check_portable(devices: &dyn DeviceHub, topic: &str) -> Result<(), String> {
    if is_sendable(topic, || are_allowed(devices)) {
        return Ok(());
    }
    Err(format!(
        "other brokers don't accept the control character in the topic {topic:?}: to send it, set mqtt.allowControlCharacters"
    ))
}

/// The failure that the answer for the output at this index means.
fn failure_of(answer: &Answer, batch: Batch<'_>, index: usize) -> Option<Failure> {
    let reason = match answer {
        Answer::Accepted => return None,
        Answer::NotSent => return Some(Failure::endpoint("the connection has ended")),
        Answer::Failed(reason) | Answer::Unfit(reason) => reason,
    };
    if matches!(answer, Answer::Failed(_)) && batch.outputs.len() == 1 {
        return Some(Failure::Suspect(reason.clone()));
    }
    // For a larger batch, this only says where to split it.
    Some(Failure::refused_at(index, reason))
}
