//! Sends the small requests of device sessions to a leader in batches, and answers such batches.
//!
//! A batch costs one call between nodes, and one log entry or read barrier. It replaces one attempt of each request, so
//! each request still searches for the leader by itself.
//!
//! The leader skips a request that would delay the others or make them fail, such as a login with a wrong key. Its caller then
//! sends it alone (see `requests`).

use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use fleetline_devices::{
    Answers, Bulk, BulkItem, Connect, DeviceAnswer, DeviceCommand, DeviceKey, DeviceReply, DeviceRequest, Op,
    Request, Verified,
};
use fleetline_hub::devices::hub::DeviceHub;
use fleetline_hub::stream::HubError;
use fleetline_raft_transport::Lane;
use fleetline_types::{GroupId, NodeId, PartitionId};
use futures::FutureExt;
use prost::Message;

use super::NodeDevices;
use super::batch_queue::{BatchQueues, CHANGES_WINDOW, READS_WINDOW};
use super::requests::{answers, is_of_edge_gateway};
use super::wire_format::{self, BatchRequest, BatchedAnswer};
use crate::peer_operation;

/// A larger request is sent alone.
const REQUEST_BYTES_MAX: usize = 2048;
/// When the answers of a batch have this size, its remaining reads are skipped.
const ANSWER_BYTES_MAX: usize = 256 << 10;
/// How long a batch or a login may take where this node leads. A leader without a majority would never answer.
const LOCAL_TIMEOUT: Duration = Duration::from_secs(20);

type Queues = Arc<BatchQueues<(PartitionId, NodeId), DeviceRequest, BatchedAnswer>>;

/// The queues of a node. Each kind of request has its own, so that connected devices don't read behind logins.
pub(super) struct SessionBatches {
    credentials: Queues,
    /// Opening and closing share a queue, so that a device's login doesn't overtake its disconnect.
    changes: Queues,
    reads: Queues,
}

impl SessionBatches {
    pub(super) fn new(devices: &Weak<NodeDevices>) -> SessionBatches {
        let queues = |window: usize| -> Queues {
            let devices = devices.clone();
            BatchQueues::new(window, move |(partition, node), requests| {
                send(devices.clone(), partition, node, requests).boxed()
            })
        };
        SessionBatches {
            credentials: queues(READS_WINDOW),
            changes: queues(CHANGES_WINDOW),
            reads: queues(READS_WINDOW),
        }
    }
}

/// Limits the wait for a partition that this node leads.
pub(super) fn with_local_timeout<T>(
    answer: impl Future<Output = Result<T, HubError>>,
) -> impl Future<Output = Result<T, HubError>> {
    tokio::time::timeout(LOCAL_TIMEOUT, answer).map(|answered| {
        answered.unwrap_or_else(|_| Err(HubError::Unknown("no majority answered in time".to_owned())))
    })
}

async fn send(
    devices: Weak<NodeDevices>,
    partition: PartitionId,
    node: NodeId,
    requests: Vec<DeviceRequest>,
) -> Result<Vec<BatchedAnswer>, HubError> {
    let devices = devices.upgrade().ok_or_else(|| HubError::Unavailable("this node".to_owned()))?;
    metrics::counter!("fleetline_gateway_batches_total").increment(1);
    metrics::counter!("fleetline_gateway_batched_requests_total").increment(requests.len() as u64);
    if node == devices.driver.node() {
        return with_local_timeout(devices.answer_batch(partition, requests)).await;
    }
    let body = BatchRequest { requests }.encode_to_vec().into();
    let group = GroupId::of_partition(partition);
    let answer = devices.call(node, Lane::Control, group, peer_operation::ASK_BATCH, body).await?;
    wire_format::read_batch(&answer)
}

impl NodeDevices {
    /// Asks `node` as part of a batch. Returns `None` if nothing was done, and the request must be sent alone.
    pub(super) async fn ask_in_batch(
        &self,
        partition: PartitionId,
        node: NodeId,
        request: &Request,
    ) -> Result<Option<Box<DeviceAnswer>>, HubError> {
        let queues = match request {
            // A batch doesn't raise the level of the gateway's partition.
            Request::Verify(_) if node != self.driver.node() && !is_of_edge_gateway(request) => {
                &self.batches.credentials
            }
            Request::Connect(_) => &self.batches.changes,
            Request::Change(command) if changes_session(command) => &self.batches.changes,
            Request::Commands(_) | Request::Desired(_) => &self.batches.reads,
            _ => return Ok(None),
        };
        if request.encoded_len() > REQUEST_BYTES_MAX {
            return Ok(None);
        }
        let batched = queues.ask((partition, node), DeviceRequest { request: Some(request.clone()) }).await?;
        if let Request::Connect(connect) = request
            && let Some(opened) =
                batched.answer.as_ref().and_then(|answer| answer.reply.as_ref()?.opened.as_ref())
            && let Some(link) = self.connections.find(connect.open.place.connection)
        {
            link.starts_from(opened.desired_version, batched.has_no_commands);
        }
        Ok(batched.answer)
    }

    /// Answers another node's batch for a partition that this node leads.
    pub(crate) async fn on_ask_batch(&self, partition: PartitionId, body: Bytes) -> Result<Bytes, String> {
        let batch = BatchRequest::decode(body).map_err(|error| error.to_string())?;
        Ok(wire_format::write_batch(self.answer_batch(partition, batch.requests).await))
    }

    async fn answer_batch(
        &self,
        partition: PartitionId,
        requests: Vec<DeviceRequest>,
    ) -> Result<Vec<BatchedAnswer>, HubError> {
        let hosted = self.hosted(partition)?;
        let has_reads = requests
            .iter()
            .any(|one| matches!(one.request, Some(Request::Commands(_) | Request::Desired(_))));
        if has_reads || !hosted.group().is_leader() {
            hosted.read_barrier().await?;
        }
        let applied = hosted.group().status().applied.map_or(0, |index| index.0);
        let (steps, mut ops) = prepare(&answers(&hosted, self.now_ms()), applied, requests);
        for item in &mut ops {
            if let Some(Op::OpenSession(open)) = &mut item.op {
                open.unreachable_nodes = self.lost_node_of(&hosted, &open.key).into_iter().collect();
            }
        }
        let replies = if ops.is_empty() {
            Vec::new()
        } else {
            hosted.change_devices(DeviceCommand::new(Op::Bulk(Bulk { ops }))).await?.replies
        };
        Ok(finish(&answers(&hosted, self.now_ms()), steps, replies))
    }
}

fn changes_session(command: &DeviceCommand) -> bool {
    matches!(command.op, Some(Op::Subscribe(_) | Op::CloseSession(_)))
}

/// The state of a request before its batch's log entry is proposed.
enum Step {
    Skipped,
    Answered(Box<DeviceAnswer>),
    Opening(DeviceKey, Verified),
    Changing,
}

/// Answers the requests that change nothing, and returns the operations of the others.
fn prepare(state: &Answers<'_>, applied: u64, requests: Vec<DeviceRequest>) -> (Vec<Step>, Vec<BulkItem>) {
    let mut ops = Vec::new();
    let mut bytes = 0;
    // One invalid operation would make the state machine refuse the whole entry.
    let mut propose =
        |command: DeviceCommand| command.check().is_ok().then(|| ops.push(BulkItem { op: command.op }));
    let mut step = |request: Request| -> Option<Step> {
        match request {
            Request::Verify(verify) => {
                let verified = Some(state.verify_proof(applied, &verify.key, &verify.proof).ok()?.ok()?);
                Some(Step::Answered(Box::new(DeviceAnswer { verified, ..DeviceAnswer::default() })))
            }
            Request::Connect(Connect { open, proof }) => {
                let verified = state.verify_proof(applied, &open.key, &proof).ok()?.ok()?;
                let key = open.key.clone();
                propose(DeviceCommand::new(Op::OpenSession(verified.admit(open))))?;
                Some(Step::Opening(key, verified))
            }
            Request::Change(command) if changes_session(&command) => {
                propose(command).map(|()| Step::Changing)
            }
            // There is no session to check, and reading the count is cheaper than a scan.
            Request::Commands(ask) if ask.epoch == 0 && has_no_commands(state, &ask.key) => {
                Some(Step::Answered(Box::default()))
            }
            read @ (Request::Commands(_) | Request::Desired(_)) if bytes < ANSWER_BYTES_MAX => {
                let answer = state.answer(&read).ok()??;
                bytes += answer.encoded_len();
                Some(Step::Answered(Box::new(answer)))
            }
            _ => None,
        }
    };
    let steps =
        requests.into_iter().map(|one| one.request.and_then(&mut step).unwrap_or(Step::Skipped)).collect();
    (steps, ops)
}

/// Completes the answers after the entry was applied. An entry that was refused as a whole has no replies, so its requests
/// count as skipped.
fn finish(state: &Answers<'_>, steps: Vec<Step>, replies: Vec<DeviceReply>) -> Vec<BatchedAnswer> {
    let mut replies = replies.into_iter();
    let complete = |step: Step| {
        // The session is open by now, so any later command causes a wake-up.
        let is_empty = matches!(&step, Step::Opening(key, _) if has_no_commands(state, key));
        let answer = match step {
            Step::Skipped => None,
            Step::Answered(answer) => Some(answer),
            Step::Opening(_, verified) => {
                replies.next().map(|reply| Box::new(DeviceAnswer::connected(verified, reply)))
            }
            Step::Changing => replies.next().map(|reply| Box::new(DeviceAnswer::changed(reply))),
        };
        BatchedAnswer { answer, has_no_commands: is_empty }
    };
    steps.into_iter().map(complete).collect()
}

fn has_no_commands(state: &Answers<'_>, key: &DeviceKey) -> bool {
    state.query.command_count(key).is_ok_and(|count| count == 0)
}

#[cfg(test)]
mod tests {
    use fleetline_devices::{Ask, CloseSession, Proof, level_limits};
    use fleetline_hub::memory::{MemoryHub, MemoryOptions};

    use super::*;
    use crate::devices::test_hub::{create, login, send_command};

    /// Answers a batch. `meanwhile` runs before its entry is applied.
    fn answer(hub: &MemoryHub, requests: Vec<Request>, meanwhile: impl FnOnce()) -> Vec<BatchedAnswer> {
        let query = hub.devices(PartitionId(0));
        let state = Answers { query, head: query.head().unwrap(), now_ms: hub.now_ms() };
        let requests = requests.into_iter().map(|request| DeviceRequest { request: Some(request) }).collect();
        let (steps, ops) = prepare(&state, 0, requests);
        meanwhile();
        let replies = hub.apply_to(&DeviceKey::device("any"), Op::Bulk(Bulk { ops })).replies;
        wire_format::read_batch(&wire_format::write_batch(Ok(finish(&state, steps, replies)))).unwrap()
    }

    #[test]
    fn bad_requests_do_not_affect_the_rest_of_their_batch() {
        let hub = MemoryHub::new(MemoryOptions::default());
        let [first, bad, last] = ["first", "bad", "last"].map(|device| create(&hub, device));
        let mut too_long = login(&bad);
        too_long.open.model_id = "m".repeat(level_limits::TEXT_BYTES_MAX + 1);
        let stale = CloseSession { key: bad.clone(), epoch: 1, ..CloseSession::default() };
        let requests = vec![
            Request::Connect(login(&first)),
            Request::Connect(Connect { proof: Proof::default(), ..login(&bad) }),
            Request::Connect(too_long),
            Request::Change(DeviceCommand::new(Op::CloseSession(stale))),
            Request::Connect(login(&last)),
        ];
        let batch = answer(&hub, requests, || {});
        let reply = |at: usize| batch[at].answer.clone().unwrap().reply.unwrap();
        assert_eq!(reply(0).opened.unwrap().session, hub.view(&first).session.unwrap());
        assert!(batch[1].answer.is_none() && batch[2].answer.is_none());
        assert!(reply(3).error.is_some());
        assert_eq!(reply(4).opened.unwrap().session, hub.view(&last).session.unwrap());
        assert_eq!(hub.view(&bad).session, None);
    }

    /// A command that is stored just before the session opens causes no wake-up.
    #[test]
    fn a_command_during_the_login_is_reported() {
        let hub = MemoryHub::new(MemoryOptions::default());
        let keys = ["idle", "busy"].map(|device| create(&hub, device));
        let requests = keys.iter().map(login).map(Request::Connect).collect();
        let batch = answer(&hub, requests, || send_command(&hub, &keys[1], 1));
        assert!(batch[0].has_no_commands && !batch[1].has_no_commands);
    }

    #[test]
    fn large_answers_end_a_batch() {
        let hub = MemoryHub::new(MemoryOptions::default());
        let key = create(&hub, "d");
        send_command(&hub, &key, ANSWER_BYTES_MAX / 8);
        let read = Request::Commands(Ask { key, epoch: 0, after: 0, limit: 1 });
        let batch = answer(&hub, vec![read; 20], || {});
        assert_eq!((batch.len(), batch.iter().filter(|one| one.answer.is_some()).count()), (20, 8));
    }
}
