//! Looks at the readers of the partitions that this node leads. It reports those that hold records, and stores the losses of those
//! that don't read.
//!
//! A reader that runs stores its losses itself, when it passes them. Its stored position can be behind, so a loss is assumed here
//! only if the position is the same in two rounds.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use fleetline_hub::cluster::Cluster;
use fleetline_hub::periodic;
use fleetline_hub::stream::HubError;
use fleetline_types::{Offset, PartitionId};
use parking_lot::Mutex;
use tokio::time::timeout;

use super::{Holds, Position, Pressure, Replica};
use crate::health::{Finding, issue};
use crate::lag::name_partitions;
use crate::losses;
use crate::readers::{ReaderId, ReaderKind};
use crate::service::Service;

/// The margin allows for a round that starts late.
const INTERVAL: Duration = losses::ASSUMED_AFTER.saturating_mul(2);
/// How long a loss may take to be stored. The next round tries again.
const STORE_TIMEOUT: Duration = Duration::from_secs(3);

/// Lists the replicas that lead their partitions.
type LedReplicas = dyn Fn() -> Vec<Box<dyn Replica>> + Send + Sync;

/// The service that reports `reader-behind`.
pub struct HoldWatch {
    cluster: Arc<dyn Cluster>,
    holds: Holds,
    led: Box<LedReplicas>,
    issues: Mutex<Vec<Finding>>,
}

/// The records that a reader holds in the partitions where they are under pressure.
#[derive(Default)]
struct Backlog {
    partitions: Vec<PartitionId>,
    records: u64,
    pressure: Pressure,
    /// Some of the records are before its position, because their senders wait or their dead letters lack the message.
    has_waiting_senders: bool,
}

/// A reader whose position is before the start of a partition.
#[derive(Clone, Copy)]
struct Overtaken {
    unread: Offset,
    /// The loss is stored up to here.
    stored_until: Offset,
}

/// What one round has found.
#[derive(Default)]
struct Round {
    backlogs: BTreeMap<ReaderId, Backlog>,
    overtaken: BTreeMap<(PartitionId, ReaderId), Overtaken>,
    /// The kinds of readers that keep overdue records because their positions aren't known.
    unknown: BTreeMap<ReaderKind, HubError>,
    /// The start of each partition in which no reader had an unstored loss.
    checked: BTreeMap<PartitionId, Offset>,
}

impl HoldWatch {
    /// The service of a node. `led` lists the replicas that lead their partitions.
    pub fn new(
        cluster: Arc<dyn Cluster>,
        holds: Holds,
        led: impl Fn() -> Vec<Box<dyn Replica>> + Send + Sync + 'static,
    ) -> Arc<HoldWatch> {
        Arc::new(HoldWatch { cluster, holds, led: Box::new(led), issues: Mutex::default() })
    }

    async fn look(&self, replica: &dyn Replica, previous: &Round, round: &mut Round) -> Result<(), HubError> {
        let (id, readable, gaps) = (replica.id(), replica.readable(), replica.gaps());
        let pressure_from = |offset: Offset| match gaps.skip(offset.max(readable.start)) {
            first if first < readable.end => replica.pressure(first),
            _ => Ok(Pressure::default()),
        };
        let oldest = pressure_from(readable.start)?;
        let checked = previous.checked.get(&id).copied().unwrap_or_default();
        if oldest == Pressure::default() && checked == readable.start {
            round.checked.insert(id, checked);
            return Ok(());
        }
        let (positions, unknown) = self.holds.positions(replica).await;
        let mut is_checked = unknown.is_empty();
        if oldest.is_overdue {
            round.unknown.extend(unknown);
        }
        for Position { reader, unread, undelivered, .. } in positions {
            if gaps.count(unread.min(readable.start)..readable.start) > 0 {
                let key = (id, reader.clone());
                let before = previous.overtaken.get(&key).filter(|before| before.unread == unread);
                let mut stored_until = before.map_or(unread, |before| before.stored_until);
                if before.is_some()
                    && stored_until < readable.start
                    && self.store_loss(&reader, id, unread..readable.start).await
                {
                    stored_until = readable.start;
                }
                is_checked &= stored_until == readable.start;
                round.overtaken.insert(key, Overtaken { unread, stored_until });
            }
            let pressure = pressure_from(undelivered)?;
            if pressure != Pressure::default() {
                let backlog = round.backlogs.entry(reader).or_default();
                backlog.partitions.push(id);
                backlog.records += gaps.count(undelivered.max(readable.start)..readable.end);
                backlog.pressure.is_overdue |= pressure.is_overdue;
                backlog.pressure.fills_half |= pressure.fills_half;
                backlog.has_waiting_senders |= undelivered < unread;
            }
        }
        if is_checked {
            round.checked.insert(id, readable.start);
        }
        Ok(())
    }

    async fn store_loss(&self, reader: &ReaderId, partition: PartitionId, missed: Range<Offset>) -> bool {
        let stored = timeout(STORE_TIMEOUT, losses::assume(&*self.cluster, reader, partition, missed)).await;
        matches!(stored, Ok(Ok(true)))
    }

    /// A kind of readers is reported after two rounds, because a service needs a moment to learn of a change.
    fn issues_of(&self, previous: &Round, round: &Round) -> Vec<Finding> {
        let streams = self.cluster.hub().streams();
        let mut issues = Vec::new();
        for (reader, Backlog { partitions, records, pressure, has_waiting_senders }) in &round.backlogs {
            let state = match (pressure.is_overdue, pressure.fills_half) {
                (true, false) => "beyond the retention time",
                (true, true) => "beyond the retention time, in more than half of the retention size",
                (false, _) => "in more than half of the retention size",
            };
            let place = name_partitions(&streams, partitions);
            let what = format!("the reader {reader} holds {records} records of {place} {state}");
            let remedy = remedy(reader, *has_waiting_senders);
            let todo = format!("the size limit or a short disk would delete them; {remedy}");
            issues.push(issue("reader-behind", &reader.to_string(), what, todo));
        }
        for (kind, error) in round.unknown.iter().filter(|(kind, _)| previous.unknown.contains_key(*kind)) {
            let label = kind.label();
            let what = format!(
                "records stay beyond the retention time, because no {label} position is known: {error}"
            );
            issues.push(issue("reader-behind", label, what, "resolve the other health issues"));
        }
        issues
    }
}

/// How a reader gets going again, and the command that releases its records.
fn remedy(reader: &ReaderId, has_waiting_senders: bool) -> String {
    let name = &reader.name;
    let (app, item) = name.split_once('/').unwrap_or((name, ""));
    match reader.kind {
        ReaderKind::Endpoint if has_waiting_senders => format!(
            "repair the cause that `fleetline dead-letter list {name}` shows for the waiting senders, or discard them by deleting the endpoint's routes and running `fleetline endpoint delete {name}`"
        ),
        ReaderKind::Endpoint => format!(
            "resume the endpoint or repair its destination, or discard them with `fleetline endpoint discard {name}`"
        ),
        ReaderKind::Function if has_waiting_senders => format!(
            "resend or delete the dead letters that `fleetline dead-letter list function:{app}.{item}` shows, or disable the function and discard the records with `fleetline functions move-checkpoint {app} {item} --to latest`"
        ),
        ReaderKind::Function => format!(
            "enable or repair the function, or disable it and discard them with `fleetline functions move-checkpoint {app} {item} --to latest`"
        ),
        ReaderKind::Workflow => format!(
            "enable the workflow or let its runs end, or discard them with `fleetline workflows enable {name} --from now`"
        ),
        ReaderKind::Bridge => format!(
            "repair the connection to the remote broker, or discard them with `fleetline hub settings set mqtt-bridges --remove {name}`"
        ),
        ReaderKind::AlarmRules => {
            "resolve the other health issues or simplify the rules, or discard them by removing each rule with `fleetline hub settings set alarm-rules --remove RULE`"
                .to_owned()
        }
        ReaderKind::TopicStreams => {
            "resolve the other health issues, or discard them by removing each event hub with `fleetline hub settings set topic-streams --remove NAME`".to_owned()
        }
    }
}

#[async_trait]
impl Service for HoldWatch {
    async fn run(self: Arc<Self>) {
        let mut previous = Round::default();
        loop {
            periodic::tick(INTERVAL).await;
            let mut round = Round::default();
            for replica in (self.led)() {
                if let Err(error) = self.look(&*replica, &previous, &mut round).await {
                    tracing::debug!(partition = %replica.id(), %error, "the readers of a partition can't be checked");
                }
            }
            *self.issues.lock() = self.issues_of(&previous, &round);
            previous = round;
        }
    }

    fn health_issues(&self) -> Vec<Finding> {
        self.issues.lock().clone()
    }
}
