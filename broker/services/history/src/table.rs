//! [`Table`], the rows of one page, and where the next page starts.
//!
//! Invariant: neither the rows of a message nor those of a step are split between pages. So the first message or step of a page
//! can have more rows than the query's `limit`.

use std::ops::Range;

use crate::downsampling::Steps;
use crate::extract::Extractor;
use crate::limits::Limit;
use crate::order::Order;
use crate::query::Query;
use crate::reader::Record;
use crate::rows::Writer;
use crate::time_zone::Calendar;

/// The limit that has ended a page, and what remains.
pub(crate) struct Stop {
    pub(crate) limit: Limit,
    pub(crate) offsets: Range<u64>,
    /// Only a query with `time` uses them.
    pub(crate) times: Range<u64>,
}

/// The rows of one response.
pub(crate) struct Table<'a> {
    query: &'a Query,
    calendar: &'a Calendar,
    /// The offsets that the page starts with.
    range: Range<u64>,
    bytes_max: usize,
    pub(crate) text: String,
    count: usize,
    steps: Steps<'a>,
    /// The first record of the open steps, and the start of its step.
    opened: Option<(u64, u64)>,
}

impl<'a> Table<'a> {
    pub(crate) fn new(
        query: &'a Query,
        calendar: &'a Calendar,
        range: Range<u64>,
        bytes_max: usize,
    ) -> Table<'a> {
        let steps = Steps::new(query, bytes_max);
        Table { query, calendar, range, bytes_max, text: String::new(), count: 0, steps, opened: None }
    }

    pub(crate) fn is_full(&self) -> bool {
        self.query.limit.is_some_and(|limit| self.count >= limit)
    }

    /// Whether the next page would be this page again.
    pub(crate) fn is_stuck(&self, stop: &Stop) -> bool {
        stop.offsets == self.range && stop.times == self.query.times()
    }

    /// Ends the page before these offsets, or before its open steps.
    pub(crate) fn stop(&self, limit: Limit, unread: Range<u64>) -> Stop {
        let offsets = match self.opened {
            _ if self.query.has_open_steps() => self.range.clone(),
            Some((offset, _)) => self.query.order.starting_at(&self.range, offset),
            None => unread,
        };
        Stop { limit, offsets, times: self.query.times() }
    }

    /// Ends the page before a record.
    pub(crate) fn stop_at(&self, limit: Limit, offset: u64) -> Stop {
        self.stop(limit, self.query.order.starting_at(&self.range, offset))
    }

    /// Adds all rows or none.
    fn push(&mut self, rows: impl Iterator<Item = String>) -> Result<(), Limit> {
        let (length, count) = (self.text.len(), self.count);
        let (rows_max, bytes_max) = match count {
            0 => (usize::MAX, 2 * self.bytes_max),
            _ => (self.query.rows_max(), self.bytes_max),
        };
        for row in rows {
            if self.count >= rows_max || self.text.len() + row.len() >= bytes_max {
                let limit = if self.count >= rows_max { Limit::Rows } else { Limit::ResponseBytes };
                self.text.truncate(length);
                self.count = count;
                return Err(limit);
            }
            if self.count > 0 && !self.query.is_csv {
                self.text.push(',');
            }
            self.text.push_str(&row);
            self.count += 1;
        }
        Ok(())
    }

    /// Adds the readings of a record.
    pub(crate) fn add(&mut self, extractor: &Extractor<'_>, record: &mut Record) -> Result<(), Stop> {
        let offset = record.offset;
        self.reach(record.enqueued_ms)?;
        // The points of a message take more memory than its rows.
        let points = extractor.points(record, 4 * self.bytes_max);
        let points = points.ok_or_else(|| self.stop_at(Limit::Message(record.enqueued_ms), offset))?;
        let Some(step_ms) = self.query.step_ms else {
            let writer = Writer { query: self.query, calendar: self.calendar };
            let rows = points.iter().map(|point| writer.reading(record, point));
            return self.push(rows).map_err(|limit| self.stop_at(limit, offset));
        };
        for point in points {
            let start_ms = self.calendar.step_start(point.time_ms, step_ms);
            let (_, opened_ms) = *self.opened.get_or_insert((offset, start_ms));
            self.steps.add(if self.query.has_open_steps() { start_ms } else { opened_ms }, point);
        }
        Ok(())
    }

    /// Closes the open step if no record from this enqueue time on can belong to it.
    pub(crate) fn reach(&mut self, enqueued_ms: u64) -> Result<(), Stop> {
        let is_past = self.opened.zip(self.query.step_ms).is_some_and(|((_, opened_ms), step_ms)| {
            self.query.order.is_after(self.calendar.step_start(enqueued_ms, step_ms), opened_ms)
        });
        if is_past && !self.query.has_open_steps() { self.close() } else { Ok(()) }
    }

    /// Turns the open steps into rows.
    pub(crate) fn close(&mut self) -> Result<(), Stop> {
        let writer = Writer { query: self.query, calendar: self.calendar };
        let (mut written_ms, mut left_out) = (None, self.steps.dropped);
        while let Some((start_ms, step)) = self.steps.pop_first() {
            let rows = step.iter().map(|(series, bucket)| writer.aggregated(start_ms, series, bucket));
            if let Err(limit) = self.push(rows) {
                left_out = Some((start_ms, limit));
                break;
            }
            written_ms = Some(start_ms);
        }
        let Some((left_out_ms, limit)) = left_out else {
            self.opened = None;
            return Ok(());
        };
        let mut stop = self.stop(limit, self.range.clone());
        match (written_ms, self.query.order) {
            (None, _) => {}
            (Some(_), Order::Oldest) => stop.times.start = left_out_ms,
            (Some(written_ms), Order::Newest) => stop.times.end = written_ms,
        }
        Err(stop)
    }
}
