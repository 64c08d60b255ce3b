//! Runs queries across partitions, for the query route and for services.
//!
//! Each partition's leader evaluates the query on its own rows (`fleetline_devices::search`). This module sends the requests,
//! merges aggregates, and cuts the result into pages.
//!
//! Invariants:
//! 1. Rows are in the order of partition and key, so a row is on at most one page.
//! 2. In each partition, a query sees every write that was acknowledged before the query began. It is not a snapshot.
//! 3. Memory doesn't depend on the number of devices. A page waits for room in the node's memory pool, but the hub's own searches don't.

mod jobs;
mod paging;
mod run;
#[cfg(all(test, feature = "testkit"))]
mod tests;

use std::collections::BTreeSet;

use bytes::Bytes;
use fleetline_devices::DeviceView;
use fleetline_devices::search::Output;
use fleetline_twins::query::{Filter, Statement, Table};
use fleetline_types::PartitionId;

pub use crate::devices::hub::AskError as SearchError;
use crate::devices::hub::DeviceHub;
use run::{Run, invalid};

/// The rows of a page if the caller doesn't choose.
pub const PAGE_ROWS_DEFAULT: usize = 100;
/// The most rows of a page.
pub const PAGE_ROWS_MAX: usize = 1000;

/// The position of a page in the result of a query. The default is the start.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Position {
    /// The partition of the page's first row.
    pub partition: u32,
    /// The key of that row.
    pub key: Bytes,
    /// The number of rows on earlier pages.
    pub returned: u64,
}

/// Which page to read, and for whom.
#[derive(Clone, Debug, Default)]
pub struct PageOptions {
    /// The most rows. 0 means [`PAGE_ROWS_DEFAULT`].
    pub size: usize,
    /// Where the page begins.
    pub from: Position,
    /// Limits the query to these device IDs, or prefixes that end in `*`. Empty means all devices.
    pub devices: Vec<String>,
    /// Saves a round trip between replicas. The latest writes may then be missing after a change of leader.
    pub skip_barrier: bool,
}

/// A page of a query's result.
#[derive(Clone, Debug, Default)]
pub struct QueryPage {
    /// The JSON text of each row.
    pub rows: Vec<Bytes>,
    /// Where the next page begins, or `None` at the end.
    pub next: Option<Position>,
    /// How the partitions found their rows, such as `scan` or `index on tags.site`.
    pub plans: BTreeSet<String>,
    /// The number of stored rows that were read for this page.
    pub examined: u64,
}

/// Matching identities of one partition.
#[derive(Clone, Debug, Default)]
pub struct Selected {
    /// The identities, in the order of their keys.
    pub views: Vec<DeviceView>,
    /// The key at which to continue, or `None` at the partition's end.
    pub next: Option<Bytes>,
}

/// Reads one page of a query's result.
///
/// # Errors
/// If the query exceeds a limit, too many scans wait, the node has no memory for it, or a partition has no leader.
pub async fn page(
    hub: &dyn DeviceHub,
    statement: &Statement,
    options: &PageOptions,
) -> Result<QueryPage, SearchError> {
    let run = Run::new(hub, statement, Output::Selected, options).await?;
    run.reserve_memory().await?;
    let size = if options.size == 0 { PAGE_ROWS_DEFAULT } else { options.size.min(PAGE_ROWS_MAX) };
    let page = if statement.is_aggregate() {
        paging::of_groups(&run, statement, size, &options.from).await?
    } else {
        paging::of_rows(&run, statement, size, &options.from).await?
    };
    Ok(run.finish(page))
}

/// Counts the rows of a query's result.
///
/// # Errors
/// As [`page`].
pub async fn count_rows(hub: &dyn DeviceHub, statement: &Statement) -> Result<u64, SearchError> {
    let output = if statement.is_aggregate() { Output::Selected } else { Output::Count };
    let run = Run::new(hub, statement, output, &PageOptions::default()).await?;
    let (groups, matched) = run.total(statement).await?;
    if statement.is_aggregate() {
        return Ok(groups.into_rows().len() as u64);
    }
    Ok(matched.min(statement.top().map_or(u64::MAX, |top| top as u64)))
}

/// Counts the devices or modules that fulfil a condition.
///
/// # Errors
/// As [`page`].
pub async fn count(hub: &dyn DeviceHub, table: Table, filter: &Filter) -> Result<u64, SearchError> {
    count_rows(hub, &Statement::parse(&select_all(table, filter)).map_err(invalid)?).await
}

/// Reads up to `limit` devices or modules of one partition that fulfil a condition, from the row key `from` on. It can return fewer,
/// although more follow.
///
/// # Errors
/// As [`page`].
pub async fn select(
    hub: &dyn DeviceHub,
    partition: PartitionId,
    table: Table,
    filter: &Filter,
    from: Bytes,
    limit: usize,
) -> Result<Selected, SearchError> {
    select_query(hub, partition, &select_all(table, filter), from, limit).await
}

/// Like [`select`], for the table and the condition of a query's text.
///
/// # Errors
/// As [`page`], and for an invalid query.
pub async fn select_query(
    hub: &dyn DeviceHub,
    partition: PartitionId,
    query: &str,
    from: Bytes,
    limit: usize,
) -> Result<Selected, SearchError> {
    let run = Run::of_views(hub, query);
    let limit = limit.min(PAGE_ROWS_MAX);
    let mut found = run.ask(partition, from, limit, false).await?;
    while found.views.is_empty()
        && let Some(next) = found.next.take()
    {
        found = run.ask(partition, next, limit, found.is_exhausted).await?;
    }
    Ok(Selected { views: found.views, next: found.next })
}

fn select_all(table: Table, filter: &Filter) -> String {
    format!("SELECT * FROM {table} WHERE {}", filter.text())
}
