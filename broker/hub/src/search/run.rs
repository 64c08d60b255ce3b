//! [`Run`], one execution of a query: the partitions that it needs, the requests to their leaders, and its statistics.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::time::Duration;

use bytes::Bytes;
use fleetline_access::policy::covers;
use fleetline_devices::search::{Found, Output, Search};
use fleetline_devices::{DeviceKey, ErrorReply, Request};
use fleetline_iothub::errors::ErrorCode;
use fleetline_twins::query::{GroupError, Groups, Statement, Table};
use fleetline_types::{PartitionId, partition_of_key};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;

use super::{PageOptions, QueryPage, jobs};
use crate::devices::hub::{AskError, DeviceHub, answered};
use crate::memory_pool::{Purpose, Reservation};
use crate::stream::HubError;

/// The partitions that an aggregate reads at the same time.
const PARALLEL_SCANS: usize = 4;
/// A partition ends its answer at about this size.
pub(super) const ANSWER_BYTES: usize = 512 << 10;
/// Merged groups take at most about this much.
const GROUPS_BYTES_MAX: usize = 4 << 20;
/// How long a query waits for memory.
const MEMORY_WAIT: Duration = Duration::from_secs(20);

pub(super) struct Run<'a> {
    hub: &'a dyn DeviceHub,
    /// The fields that all requests share.
    request: Search,
    /// The partitions that can have matching rows, in ascending order.
    pub(super) partitions: Vec<PartitionId>,
    /// The plans that partitions have used, and the rows that they have examined.
    statistics: Mutex<(BTreeSet<String>, u64)>,
    pub(super) memory: Mutex<Reservation>,
}

impl<'a> Run<'a> {
    pub(super) async fn new(
        hub: &'a dyn DeviceHub,
        statement: &Statement,
        output: Output,
        options: &PageOptions,
    ) -> Result<Run<'a>, AskError> {
        let is_of_jobs = statement.table() == Table::Jobs;
        let request = Search {
            text: statement.text().to_owned(),
            output: output as i32,
            devices: options.devices.clone(),
            jobs: if is_of_jobs { jobs::read(hub, statement).await? } else { Vec::new() },
            skip_barrier: options.skip_barrier,
            ..Search::default()
        };
        let count = hub.partitions();
        let partitions: BTreeSet<_> = match statement.requirement().strings_of("deviceId") {
            _ if is_of_jobs && request.jobs.is_empty() => BTreeSet::new(),
            Some(ids) => ids.iter().map(|id| partition_of_key(id.as_bytes(), count)).collect(),
            None => (0..count).map(PartitionId).collect(),
        };
        Ok(Run::with(hub, request, Vec::from_iter(partitions)))
    }

    fn with(hub: &'a dyn DeviceHub, request: Search, partitions: Vec<PartitionId>) -> Run<'a> {
        let memory = Mutex::new(hub.memory_pool().account(Purpose::Queries).charge(0));
        Run { hub, request, partitions, statistics: Mutex::default(), memory }
    }

    /// Waits for the memory of one answer. The run never waits for more.
    pub(super) async fn reserve_memory(&self) -> Result<(), AskError> {
        let account = self.hub.memory_pool().account(Purpose::Queries);
        let reserved =
            account.reserve_within(ANSWER_BYTES, MEMORY_WAIT, "a query was told to try again").await;
        *self.memory.lock() = reserved.ok_or_else(|| {
            let text = "other queries use all memory for queries: try again later".to_owned();
            AskError::Refused(ErrorReply { code: ErrorCode::ThrottlingException.number(), text })
        })?;
        Ok(())
    }

    /// A run that asks single partitions for whole identities.
    pub(super) fn of_views(hub: &'a dyn DeviceHub, query: &str) -> Run<'a> {
        let request = Search { text: query.to_owned(), output: Output::Views as i32, ..Search::default() };
        Run::with(hub, request, Vec::new())
    }

    /// Sends one request to a partition's leader.
    pub(super) async fn ask(
        &self,
        partition: PartitionId,
        from: Bytes,
        limit: usize,
        is_long: bool,
    ) -> Result<Found, AskError> {
        let search = Search { from, limit: limit as u32, is_long, ..self.request.clone() };
        let answer = answered(self.hub.ask(partition, Request::Search(search)).await?)?;
        let mut found = answer.found.ok_or_else(|| HubError::Internal("a search had no answer".into()))?;
        let mut statistics = self.statistics.lock();
        statistics.0.insert(std::mem::take(&mut found.plan));
        statistics.1 += found.examined;
        Ok(found)
    }

    /// Reads all partitions to their ends. Returns the merged groups, and the number of matching rows.
    pub(super) async fn total<'s>(&self, statement: &'s Statement) -> Result<(Groups<'s>, u64), AskError> {
        let ask = |partition, from, is_long| async move {
            (partition, self.ask(partition, from, 1, is_long).await)
        };
        let mut waiting = self.partitions.iter();
        let mut running = FuturesUnordered::new();
        let mut groups = Groups::new(statement);
        let mut matched = 0;
        let mut groups_bytes = 0;
        loop {
            while running.len() < PARALLEL_SCANS
                && let Some(partition) = waiting.next()
            {
                running.push(ask(*partition, Bytes::new(), false));
            }
            let Some((partition, found)) = running.next().await else { return Ok((groups, matched)) };
            let found = found?;
            matched += found.matched;
            groups_bytes = GROUPS_BYTES_MAX.min(groups_bytes + found.groups.len());
            self.memory.lock().resize(ANSWER_BYTES + groups_bytes);
            groups.merge(&found.groups).map_err(|error| match error {
                GroupError::TooMany => invalid(error),
                GroupError::Malformed => HubError::Internal(error.to_string()).into(),
            })?;
            if let Some(next) = found.next {
                running.push(ask(partition, next, true));
            }
        }
    }

    /// Whether a continuation token may have this row key. A scan can stop at a device that a limited caller may not see.
    pub(super) fn may_reveal(&self, key: &[u8]) -> bool {
        is_visible(&self.request, key)
    }

    /// Adds the statistics to the page.
    pub(super) fn finish(self, page: QueryPage) -> QueryPage {
        let (plans, examined) = self.statistics.into_inner();
        QueryPage { plans, examined, ..page }
    }
}

fn is_visible(search: &Search, key: &[u8]) -> bool {
    // The key of a job's result starts with the job's number.
    let start = if search.jobs.is_empty() { 0 } else { size_of::<u64>() };
    let identity = key.get(start..).and_then(DeviceKey::from_row_key);
    search.devices.is_empty() || identity.is_some_and(|identity| covers(&search.devices, &identity.device))
}

/// A refusal that the caller can avoid by changing the query.
pub(super) fn invalid(reason: impl Display) -> AskError {
    AskError::Refused(ErrorReply { code: ErrorCode::ArgumentInvalid.number(), text: reason.to_string() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_scan_of_a_limited_caller_stops_only_at_its_own_devices() {
        let limited = Search { devices: vec!["plant-*".to_owned()], ..Search::default() };
        let keys: [&[u8]; 3] = [b"plant-1", b"plant-1\0module", b"other"];
        assert_eq!(keys.map(|key| is_visible(&limited, key)), [true, true, false]);
        assert!(is_visible(&Search::default(), b"other"));
    }
}
