//! Cuts the result of a query into pages.
//!
//! A page ends only when one more row has been found, because Java's client fails on an empty page after a continuation. The only
//! exception is a scan that reaches [`SCAN_TIME_MAX`].

use std::time::Duration;

use bytes::Bytes;
use fleetline_devices::search::FoundRow;
use fleetline_twins::query::{Statement, shown};
use fleetline_types::PartitionId;
use futures::future::join_all;
use tokio::time::Instant;

use super::run::{ANSWER_BYTES, Run, invalid};
use super::{Position, QueryPage};
use crate::devices::hub::AskError;

/// A page ends after the row that exceeds this size. While other queries fill the memory, the size is that of one answer.
const PAGE_BYTES_MAX: usize = 4 << 20;
/// How long one page may scan. Clients give up after about a minute.
const SCAN_TIME_MAX: Duration = Duration::from_secs(30);
/// The most partitions that are asked at once: at first, next, and from then on. A common value fills the page in the first partition,
/// and a rare value needs few round trips.
const WAVES: [usize; 3] = [1, 4, 32];

/// A page of an aggregate. Each page computes all groups again.
pub(super) async fn of_groups(
    run: &Run<'_>,
    statement: &Statement,
    size: usize,
    from: &Position,
) -> Result<QueryPage, AskError> {
    let (groups, _) = run.total(statement).await?;
    let mut rest = groups.into_rows().into_iter().skip(from.returned as usize);
    let rows: Vec<Bytes> = rest.by_ref().take(size).map(Bytes::from).collect();
    let next = rest.next().map(|_| Position { returned: from.returned + size as u64, ..Position::default() });
    Ok(QueryPage { rows, next, ..QueryPage::default() })
}

/// A page of a query without aggregates.
pub(super) async fn of_rows(
    run: &Run<'_>,
    statement: &Statement,
    size: usize,
    from: &Position,
) -> Result<QueryPage, AskError> {
    let allowed = statement.top().map_or(usize::MAX, |top| top.saturating_sub(from.returned as usize));
    let mut page = Filling {
        size,
        wanted: allowed.min(size + 1),
        rows: Vec::new(),
        bytes: 0,
        bytes_max: PAGE_BYTES_MAX,
        from,
    };
    let deadline = Instant::now() + SCAN_TIME_MAX;
    let mut partitions = &run.partitions[run.partitions.partition_point(|other| other.0 < from.partition)..];
    let mut waves = WAVES.into_iter();
    let unasked = partitions.len();
    while !partitions.is_empty() && !page.is_full() {
        let affordable = 1 + run.memory.lock().account().free() / 2 / ANSWER_BYTES;
        let needed = page.partitions_needed(unasked - partitions.len());
        let width = waves.next().unwrap_or(WAVES[2]).min(partitions.len()).min(affordable).min(needed);
        page.count_memory(run, width * ANSWER_BYTES);
        let (wave, rest) = partitions.split_at(width);
        partitions = rest;
        let asked = wave.iter().map(|&partition| {
            let key = if partition.0 == from.partition { from.key.clone() } else { Bytes::new() };
            run.ask(partition, key, page.missing(), false)
        });
        let answers = join_all(asked).await;
        let wave_bytes: usize =
            answers.iter().flatten().flat_map(|found| &found.rows).map(|row| row.json.len()).sum();
        for (&partition, found) in wave.iter().zip(answers) {
            let mut found = found?;
            loop {
                page.count_memory(run, wave_bytes + ANSWER_BYTES);
                page.extend(partition, found.rows);
                if page.is_full() {
                    return Ok(page.finish());
                }
                let Some(next) = found.next else { break };
                // With several rows, the next page starts at the last of them.
                let can_stop = page.rows.len() > 1 || run.may_reveal(&next);
                if found.is_exhausted && can_stop && Instant::now() >= deadline {
                    return page.interrupt(statement, partition, next);
                }
                found = run.ask(partition, next, page.missing(), found.is_exhausted).await?;
            }
        }
    }
    Ok(page.finish())
}

/// The rows that have been found for a page, and the row after them.
struct Filling<'a> {
    size: usize,
    /// One more than `size`, unless `TOP` ends the result on this page.
    wanted: usize,
    rows: Vec<(PartitionId, FoundRow)>,
    bytes: usize,
    bytes_max: usize,
    from: &'a Position,
}

impl Filling<'_> {
    fn missing(&self) -> usize {
        self.wanted - self.rows.len()
    }

    fn is_full(&self) -> bool {
        self.missing() == 0
    }

    /// How many more partitions probably fill the page, judging by the rows from the `asked` partitions. Each further partition
    /// would read rows in vain.
    fn partitions_needed(&self, asked: usize) -> usize {
        self.missing()
            .saturating_mul(asked)
            .checked_div(self.rows.len())
            .map_or(usize::MAX, |count| count + 1)
    }

    /// Counts the rows and further answers in the run's reservation, and shortens the page if memory is short.
    fn count_memory(&mut self, run: &Run<'_>, answer_bytes: usize) {
        let mut memory = run.memory.lock();
        // The caller copies the rows into its response.
        memory.resize(2 * self.bytes + answer_bytes);
        if !memory.fits() {
            self.bytes_max = ANSWER_BYTES;
        }
    }

    fn extend(&mut self, partition: PartitionId, rows: Vec<FoundRow>) {
        for row in rows {
            if self.is_full() {
                return;
            }
            if self.bytes >= self.bytes_max {
                self.size = self.rows.len();
                self.wanted = self.size + 1;
            }
            self.bytes += row.json.len();
            self.rows.push((partition, row));
        }
    }

    /// If there are more rows than the page's size, the last row begins the next page.
    fn finish(mut self) -> QueryPage {
        let extra = if self.rows.len() > self.size { self.rows.pop() } else { None };
        self.into_page(extra.map(|(partition, row)| (partition, row.key)))
    }

    fn into_page(self, next: Option<(PartitionId, Bytes)>) -> QueryPage {
        let returned = self.from.returned.saturating_add(self.rows.len() as u64);
        QueryPage {
            rows: self.rows.into_iter().map(|(_, row)| row.json).collect(),
            next: next.map(|(partition, key)| Position { partition: partition.0, key, returned }),
            ..QueryPage::default()
        }
    }

    /// Ends the page early, because its scan has run out of time at `key`.
    fn interrupt(
        mut self,
        statement: &Statement,
        partition: PartitionId,
        key: Bytes,
    ) -> Result<QueryPage, AskError> {
        if self.rows.len() > 1 {
            self.size = self.rows.len() - 1;
            return Ok(self.finish());
        }
        let paths = statement.requirement().compared_paths();
        let has_found_nothing = self.rows.is_empty() && self.from.returned == 0;
        match paths.iter().find(|path| path.0.len() > 2 && path.0[0] == "properties") {
            Some(path) if has_found_nothing => Err(invalid(format!(
                "the query found nothing in {} s because it scans all twins: add an index with `fleetline index add {}`",
                SCAN_TIME_MAX.as_secs(),
                shown(&path.to_string())
            ))),
            _ => Ok(self.into_page(Some((partition, key)))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn filled(from: &Position, count: u8, row_bytes: usize) -> Filling<'_> {
        let mut page =
            Filling { size: 100, wanted: 101, rows: Vec::new(), bytes: 0, bytes_max: PAGE_BYTES_MAX, from };
        let row = |number| FoundRow { key: vec![number].into(), json: vec![0; row_bytes].into() };
        page.extend(PartitionId(2), (0..count).map(row).collect());
        page
    }

    fn outline(page: QueryPage) -> (usize, Option<(u32, Vec<u8>)>) {
        (page.rows.len(), page.next.map(|next| (next.partition, next.key.to_vec())))
    }

    #[test]
    fn a_wave_asks_only_as_many_partitions_as_the_page_needs() {
        let start = Position::default();
        let needed = [(0, 5), (30, 5), (90, 1), (1, 5)]
            .map(|(rows, asked)| filled(&start, rows, 1).partitions_needed(asked));
        assert_eq!(needed, [usize::MAX, 12, 1, 501]);
    }

    #[test]
    fn large_rows_make_a_short_page() {
        let start = Position::default();
        assert_eq!(outline(filled(&start, 9, 1 << 20).finish()), (4, Some((2, vec![4]))));
        assert_eq!(outline(filled(&start, 4, 1 << 20).finish()), (4, None));
    }

    #[test]
    fn a_scan_that_runs_out_of_time_can_be_continued_or_names_an_index() {
        let interrupted = |condition: &str, count| {
            let statement = Statement::parse(&format!("SELECT * FROM devices WHERE {condition}")).unwrap();
            filled(&Position::default(), count, 1)
                .interrupt(&statement, PartitionId(5), vec![9].into())
                .map(outline)
        };
        assert_eq!(interrupted("properties.reported.a = 1", 3), Ok((2, Some((2, vec![2])))));
        assert_eq!(interrupted("properties.reported.a = 1", 1), Ok((1, Some((5, vec![9])))));
        assert_eq!(interrupted("properties.reported.a > 1", 0), Ok((0, Some((5, vec![9])))));
        let refusal = interrupted("properties.reported.a = 1", 0).unwrap_err().to_string();
        assert!(refusal.ends_with("`fleetline index add properties.reported.a`"), "{refusal}");
    }
}
