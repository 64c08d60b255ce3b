//! [`Steps`], the steps of a page that can still get readings.
//!
//! With enqueue times, that is one step. With device times, any later message can add to any step, so all stay open until the
//! reading ends.
//!
//! Invariant: the open steps fit into about one page. The last step is dropped when they don't, and a later page computes it again.

use std::collections::BTreeMap;

use crate::aggregates::Bucket;
use crate::extract::Point;
use crate::limits::Limit;
use crate::order::Order;
use crate::query::Query;

/// The buckets of one step, by the name of their series.
pub(crate) type Step = BTreeMap<String, Bucket>;

pub(crate) struct Steps<'a> {
    query: &'a Query,
    bytes_max: usize,
    /// By their start.
    open: BTreeMap<u64, Step>,
    rows: usize,
    bytes: usize,
    /// The start of the first step that was dropped, in the query's order, and the limit that it has exceeded.
    pub(crate) dropped: Option<(u64, Limit)>,
}

impl<'a> Steps<'a> {
    pub(crate) fn new(query: &'a Query, bytes_max: usize) -> Steps<'a> {
        Steps { query, bytes_max, open: BTreeMap::new(), rows: 0, bytes: 0, dropped: None }
    }

    /// Adds a reading to the step with this start.
    pub(crate) fn add(&mut self, start_ms: u64, point: Point) {
        let Query { order, options, .. } = self.query;
        if self.dropped.is_some_and(|(dropped_ms, _)| !order.is_after(dropped_ms, start_ms)) {
            return;
        }
        let series_bytes = point.series.len();
        let bucket = self.open.entry(start_ms).or_default().entry(point.series).or_insert_with(|| {
            let bucket = Bucket::new(point.values.len());
            self.rows += 1;
            self.bytes += series_bytes + bucket.bytes();
            bucket
        });
        self.bytes -= bucket.bytes();
        bucket.add(&point.values, options.has_all_numbers);
        self.bytes += bucket.bytes();
        while let Some(limit) = self.exceeded()
            && let Some((start_ms, _)) = self.pop(*order == Order::Newest)
        {
            self.dropped = Some((start_ms, limit));
        }
    }

    /// Removes the first step in the query's order, and returns it with its start.
    pub(crate) fn pop_first(&mut self) -> Option<(u64, Step)> {
        self.pop(self.query.order == Order::Oldest)
    }

    fn pop(&mut self, is_oldest: bool) -> Option<(u64, Step)> {
        let (start_ms, step) = if is_oldest { self.open.pop_first() } else { self.open.pop_last() }?;
        self.rows -= step.len();
        self.bytes -= step.iter().map(|(series, bucket)| series.len() + bucket.bytes()).sum::<usize>();
        Some((start_ms, step))
    }

    /// A single step has the wider limits of a page's first rows.
    fn exceeded(&self) -> Option<Limit> {
        let is_single = self.open.len() == 1;
        if !is_single && self.rows > self.query.rows_max() {
            return Some(Limit::Rows);
        }
        (self.bytes > if is_single { 2 * self.bytes_max } else { self.bytes_max })
            .then_some(Limit::ResponseBytes)
    }
}
