//! Applies the valid lines of a piece. Each partition gets its lines in the order of the file.
//!
//! A job applies them as a pass, so each line is applied once, also across a failover. A REST request has no stored position. It
//! repeats a bulk whose answer was lost, which is harmless in the default mode.

use std::collections::BTreeMap;
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use fleetline_devices::level_limits::BULK_MAX;
use fleetline_devices::{DeviceReply, Op};
use fleetline_hub::devices::hub::AskError;
use fleetline_hub::devices::identities::new_key;
use fleetline_iothub::errors::ErrorCode;
use fleetline_runtime::retry::retry;
use fleetline_types::PartitionId;
use futures::future::{join_all, try_join_all};
use serde::{Deserialize, Serialize};

use super::parse::{self, Line, Piece, Problem};
use super::stored::keep_thumbprints;
use crate::fleet::Fleet;
use crate::partition_pass::{self, End, Item, PassSpec, Step, Steps};

/// The size of one bulk.
const BULK_BYTES_MAX: usize = 1 << 20;
/// How often a REST request repeats a bulk while its partition has no leader.
const RETRIES: u32 = 20;
/// How often it asks again while the events of earlier changes still wait for the stream.
const OUTBOX_RETRIES: u32 = 400;

/// How many lines had which effect.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Counts {
    pub(super) created: u64,
    pub(super) updated: u64,
    pub(super) deleted: u64,
}

impl Counts {
    pub(super) fn add(&mut self, other: Counts) {
        self.created += other.created;
        self.updated += other.updated;
        self.deleted += other.deleted;
    }
}

/// The result of applying lines.
#[derive(Debug, Default, Serialize)]
pub(super) struct Outcome {
    #[serde(flatten)]
    pub(super) counts: Counts,
    /// Deletions of identities that don't exist.
    pub(super) skipped: Vec<Problem>,
    pub(super) errors: Vec<Problem>,
}

impl Outcome {
    /// The number of lines that have a result.
    pub(super) fn lines(&self) -> u64 {
        let Counts { created, updated, deleted } = self.counts;
        created + updated + deleted + (self.skipped.len() + self.errors.len()) as u64
    }

    /// Records the results of as many lines as there are replies for.
    fn record(&mut self, lines: &[Line], mut replies: &[DeviceReply]) {
        for line in lines {
            let Some((own, rest)) = replies.split_at_checked(line.ops.len()) else { return };
            replies = rest;
            let Some((reply, remark)) = deciding_reply(line, own) else { continue };
            let is_deletion = matches!(line.ops[..], [Op::DeleteDevice(_)]);
            let Some(error) = &reply.error else {
                let (count, result) = match (is_deletion, reply.created) {
                    (true, _) => (&mut self.counts.deleted, "deleted"),
                    (false, true) => (&mut self.counts.created, "created"),
                    (false, false) => (&mut self.counts.updated, "updated"),
                };
                *count += 1;
                count_line(result);
                continue;
            };
            let (list, result) = if is_deletion && is_missing(reply) {
                (&mut self.skipped, "skipped")
            } else {
                (&mut self.errors, "failed")
            };
            list.push(Problem {
                line: line.number,
                column: None,
                device_id: line.key.device.clone(),
                module_id: line.key.module.clone(),
                error_code: error.code,
                error_status: format!("{}{remark}", error.text),
            });
            count_line(result);
        }
    }

    fn merged(parts: impl IntoIterator<Item = Outcome>) -> Outcome {
        let mut all = Outcome::default();
        for part in parts {
            all.counts.add(part.counts);
            all.skipped.extend(part.skipped);
            all.errors.extend(part.errors);
        }
        all.skipped.sort_by_key(|problem| problem.line);
        all.errors.sort_by_key(|problem| problem.line);
        all
    }
}

fn is_missing(reply: &DeviceReply) -> bool {
    let codes = [ErrorCode::DeviceNotFound, ErrorCode::ModuleNotFound].map(ErrorCode::number);
    reply.error.as_ref().is_some_and(|error| codes.contains(&error.code))
}

/// The reply that is a line's result, and a remark for its error if a part of the line was applied.
fn deciding_reply<'a>(line: &Line, replies: &'a [DeviceReply]) -> Option<(&'a DeviceReply, &'static str)> {
    let (changes, creation) = replies.split_at(replies.len() - usize::from(line.has_fallback()));
    let first = changes.first()?;
    if let Some(creation) = creation.first().filter(|creation| creation.error.is_none() || is_missing(first))
    {
        return Some((creation, ""));
    }
    Some(match changes {
        [identity, twin] if identity.error.is_some() && twin.error.is_none() => {
            (identity, " (the line's tags and desired properties were merged)")
        }
        [identity, twin] if identity.error.is_none() && twin.error.is_some() => {
            (twin, " (the twin is unchanged, and the line's other fields were applied)")
        }
        _ => (first, ""),
    })
}

fn count_line(result: &'static str) {
    metrics::counter!("fleetline_import_lines_total", "result" => result).increment(1);
}

/// Parses a piece on a thread for blocking work, because a large piece takes tens of milliseconds.
pub(super) async fn parse_piece(
    fleet: &Fleet,
    bytes: Bytes,
    allows_short_keys: bool,
) -> Result<Piece, String> {
    let devices = fleet.devices.clone();
    let parsed =
        tokio::task::spawn_blocking(move || parse::piece(&bytes, allows_short_keys, &|| new_key(&*devices)));
    parsed.await.map_err(|error| error.to_string())?
}

fn by_partition(fleet: &Fleet, lines: Vec<Line>) -> BTreeMap<PartitionId, Vec<Line>> {
    let mut parts: BTreeMap<PartitionId, Vec<Line>> = BTreeMap::new();
    for line in lines {
        parts.entry(fleet.partition_of(&line.key.device)).or_default().push(line);
    }
    parts
}

/// Applies lines for a REST request.
///
/// # Errors
/// A partition has had no leader for a while. Some lines may have been applied.
pub(super) async fn apply(fleet: &Fleet, mut lines: Vec<Line>) -> Result<Outcome, AskError> {
    keep_thumbprints(fleet, &mut lines).await?;
    let parts = by_partition(fleet, lines);
    let applied = parts.iter().map(|(partition, lines)| apply_to(fleet, *partition, lines));
    Ok(Outcome::merged(try_join_all(applied).await?))
}

async fn apply_to(fleet: &Fleet, partition: PartitionId, mut lines: &[Line]) -> Result<Outcome, AskError> {
    retry(OUTBOX_RETRIES, || partition_pass::require_room_in_outbox(fleet, partition)).await?;
    let mut outcome = Outcome::default();
    while !lines.is_empty() {
        let batch;
        (batch, lines) = lines.split_at(bulk_length(lines));
        let mut attempts = 0;
        let send = || {
            attempts += 1;
            fleet.devices.change(partition, Op::bulk(batch.iter().flat_map(|line| &line.ops).cloned()))
        };
        let replies = retry(RETRIES, send).await?.replies;
        let known_errors = outcome.errors.len();
        outcome.record(batch, &replies);
        for problem in outcome.errors.iter_mut().skip(known_errors).filter(|_| attempts > 1) {
            problem
                .error_status
                .push_str(" (the hub repeated this line after a failure, and may have applied it before)");
        }
    }
    Ok(outcome)
}

/// How many lines fit into one bulk; at least 1.
fn bulk_length(lines: &[Line]) -> usize {
    let (mut ops, mut bytes) = (0, 0);
    let fitting = lines.iter().take_while(|line| {
        ops += line.ops.len();
        bytes += line.ops.iter().map(Op::encoded_len).sum::<usize>();
        ops <= BULK_MAX && bytes <= BULK_BYTES_MAX
    });
    fitting.count().max(1)
}

/// Applies lines as one revision of a job's pass. Lines that this revision has applied before are left out, and have no result.
/// Returns `None` if the pass was stopped.
pub(super) async fn apply_once(fleet: &Arc<Fleet>, spec: PassSpec, lines: Vec<Line>) -> Option<Outcome> {
    let passes = by_partition(fleet, lines).into_iter().map(|(partition, lines)| async move {
        let mut steps = LineSteps { lines, offered_from: 0, outcome: Outcome::default() };
        matches!(partition_pass::run_steps(fleet, partition, spec, &mut steps).await, End::Done)
            .then_some(steps.outcome)
    });
    join_all(passes).await.into_iter().collect::<Option<Vec<_>>>().map(Outcome::merged)
}

/// The lines of one partition. A position is an index into them.
struct LineSteps {
    lines: Vec<Line>,
    offered_from: usize,
    outcome: Outcome,
}

#[async_trait]
impl Steps for LineSteps {
    async fn next(&mut self, from: &Bytes, limit: usize) -> Result<Step, AskError> {
        let position = |index: usize| Bytes::copy_from_slice(&(index as u32).to_be_bytes());
        let from = <[u8; 4]>::try_from(&from[..]).map_or(0, |index| u32::from_be_bytes(index) as usize);
        self.offered_from = from.min(self.lines.len());
        let offered = self.lines.iter().enumerate().skip(from).take(limit);
        let items = offered.map(|(index, line)| Item { position: position(index), ops: line.ops.clone() });
        let end = from + limit;
        Ok(Step { items: items.collect(), next: (end < self.lines.len()).then(|| position(end)) })
    }

    async fn applied(&mut self, _ops: &[Op], replies: &[DeviceReply]) {
        self.outcome.record(&self.lines[self.offered_from..], replies);
    }
}
