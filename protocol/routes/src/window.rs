//! [`Aggregation`], which adds up the messages of a tumbling [`Window`] by route and sender.
//!
//! A *group* is the messages of one sender that match one route. Its result is an output of the group's first message, so it has
//! a position in the log like any other output. The delivery service finds the window's records, and passes them in order.
//!
//! Invariants:
//! 1. An aggregation has the groups that begin in one range of the window, and each of them is complete. Memory decides only
//!    where that range ends, so the results don't depend on how the window is divided.
//! 2. Each message is tested with the routes that the caller gives for it, so a changed condition doesn't split a group.
//!
//! Not here: reading the log, and deciding when a window is closed.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;

use fleetline_query::{JsonText, Path, Row, Totals};
use fleetline_types::utc::format_time;
use fleetline_types::{Offset, TimestampMs};
use serde_json::Value;

use crate::budget::within;
use crate::row::MessageRow;
use crate::rule::Rule;
use crate::{Counts, Inputs, Message, Output, Rules};

/// The memory of a sender's entry, without its key.
const ENTRY_BYTES: usize = 80;

/// An interval of enqueue times. Windows begin at the multiples of their length since 1970.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Window {
    /// Its first millisecond.
    pub start_ms: u64,
    /// The first millisecond after it.
    pub end_ms: u64,
}

impl Window {
    /// The window of this length that contains a time.
    pub fn at(time: TimestampMs, length_ms: u64) -> Window {
        let start_ms = time.0 - time.0 % length_ms.max(1);
        Window { start_ms, end_ms: start_ms.saturating_add(length_ms) }
    }

    /// Appends the outputs of a message that is the first message of these groups.
    pub fn append_outputs(
        self,
        rules: &Rules,
        message: &Message,
        inputs: Inputs<'_>,
        results: &[WindowResult],
        outputs: &mut Vec<Output>,
    ) {
        within(inputs.parse_bytes_max, |budget| {
            let message = MessageRow::with(message, inputs, budget);
            let row = WindowRow { message: &message, window: self };
            let selected = results.iter().map(|result| {
                result.rule.begin(&message);
                (&*result.rule, result.rule.project_totals(&row, &result.totals))
            });
            rules.append(&message, selected, outputs);
        });
    }
}

/// The aggregates of one group.
#[derive(Debug)]
pub struct WindowResult {
    /// The offset of the group's first message.
    pub first: Offset,
    rule: Arc<Rule>,
    totals: Totals,
    /// How many of its messages were counted in [`WindowCounts`].
    counted: u64,
    /// Whether the group has turned out to begin before the aggregation's range.
    is_excluded: bool,
}

impl WindowResult {
    /// Its memory.
    pub fn bytes(&self) -> usize {
        size_of::<WindowResult>() + self.totals.bytes()
    }
}

/// What an [`Aggregation`] has found in the messages that it was asked to count.
#[derive(Clone, Debug, Default)]
pub struct WindowCounts {
    /// The counts of each route.
    pub routes: Counts,
    /// The messages that matched a route.
    pub matched: u64,
    /// The messages that matched none, as far as [`Rules::could_match`] counts them.
    pub unmatched: u64,
    /// The matches that belong to groups which begin before the aggregation's range.
    pub excluded: u64,
}

/// The groups of one route.
struct Series {
    rule: Arc<Rule>,
    /// Each sender's place in the results; `None` if its group begins before the range.
    senders: BTreeMap<Box<[u8]>, Option<usize>>,
}

/// What one route makes of a message.
struct Sample<'r> {
    rule: &'r Rule,
    /// `None` if the message doesn't match.
    totals: Option<Totals>,
    is_error: bool,
}

/// The groups that begin in a range of a window.
///
/// Pass the window's messages before the range to [`Aggregation::exclude`], and all later messages to [`Aggregation::add`].
pub struct Aggregation {
    series: BTreeMap<Arc<str>, Series>,
    /// In the order of their first messages, and then of the routes.
    results: Vec<WindowResult>,
    counts: WindowCounts,
    bytes: usize,
    bytes_max: usize,
    until: Option<Offset>,
}

impl Aggregation {
    /// An aggregation that takes about `bytes_max` bytes. The groups of its first matching message always fit.
    pub fn new(bytes_max: usize) -> Aggregation {
        let (series, results, counts) = (BTreeMap::new(), Vec::new(), WindowCounts::default());
        Aggregation { series, results, counts, bytes: 0, bytes_max, until: None }
    }

    /// The end of the range, if the memory is full: the first message for whose group there was no room.
    pub fn until(&self) -> Option<Offset> {
        self.until
    }

    /// Leaves out the groups of a message before the range.
    ///
    /// Returns `false` if there is no room to remember them. Pass this message and the following ones again after the last
    /// [`Aggregation::add`], and ignore the result then.
    pub fn exclude(&mut self, rules: &Rules, message: &Message, inputs: Inputs<'_>) -> bool {
        let key = &message.key()[..];
        let has_room = self.bytes < self.bytes_max / 2;
        if !has_room && self.results.is_empty() {
            return false;
        }
        let is_needed = |rule: &Rule| self.find(rule, key).map_or(has_room, |place| place.is_some());
        if !rules.reading(message).any(is_needed) {
            return true;
        }
        for Sample { rule, .. } in
            samples(rules, message, inputs).into_iter().filter(|sample| sample.totals.is_some())
        {
            match self.find(rule, key) {
                Some(Some(place)) => self.results[place].is_excluded = true,
                None if has_room => drop(self.insert(rule, key, None)),
                _ => {}
            }
        }
        true
    }

    /// Adds the next message to its groups. With `is_counted`, it also counts in [`WindowCounts`].
    pub fn add(&mut self, rules: &Rules, message: &Message, inputs: Inputs<'_>, is_counted: bool) {
        let key = &message.key()[..];
        let is_open = self.until.is_none();
        let is_needed = |rule: &Rule| self.find(rule, key).map_or(is_open, |place| place.is_some());
        if !is_counted && !rules.reading(message).any(is_needed) {
            return;
        }
        // This is decided once, because all outputs of a message must come from one aggregation.
        let has_room = is_open && (self.bytes < self.bytes_max || self.results.is_empty());
        let (counted, mut has_matched) = (u64::from(is_counted), false);
        for Sample { rule, totals, is_error } in samples(rules, message, inputs) {
            if is_counted {
                self.counts.routes.add(&rule.name, totals.is_some(), is_error);
            }
            let (Some(totals), Some(select)) = (totals, rule.select()) else { continue };
            has_matched = true;
            match self.find(rule, key) {
                Some(Some(place)) => {
                    let result = &mut self.results[place];
                    select.merge(&mut result.totals, totals);
                    result.counted += counted;
                }
                Some(None) => self.counts.excluded += counted,
                None if has_room => {
                    let place = self.results.len();
                    let Some(rule) = self.insert(rule, key, Some(place)) else { continue };
                    let result =
                        WindowResult { first: message.offset, rule, totals, counted, is_excluded: false };
                    self.bytes += result.bytes();
                    self.results.push(result);
                }
                None => self.until = self.until.or(Some(message.offset)),
            }
        }
        self.counts.matched += u64::from(is_counted && has_matched);
        self.counts.unmatched += u64::from(is_counted && !has_matched && rules.could_match(message));
    }

    /// The results in the order of their first messages, and the counts.
    pub fn finish(mut self) -> (Vec<WindowResult>, WindowCounts) {
        let excluded = self.results.iter().filter(|result| result.is_excluded);
        self.counts.excluded += excluded.map(|result| result.counted).sum::<u64>();
        self.results.retain(|result| !result.is_excluded);
        self.results.shrink_to_fit();
        (self.results, self.counts)
    }

    fn find(&self, rule: &Rule, key: &[u8]) -> Option<Option<usize>> {
        self.series.get(rule.series.as_deref()?)?.senders.get(key).copied()
    }

    /// Returns the route that the results of the series share. The key is copied, because it would keep its whole batch in memory.
    fn insert(&mut self, rule: &Rule, key: &[u8], place: Option<usize>) -> Option<Arc<Rule>> {
        let new = || Series { rule: Arc::new(rule.clone()), senders: BTreeMap::new() };
        let series = self.series.entry(rule.series.clone()?).or_insert_with(new);
        series.senders.insert(key.into(), place);
        self.bytes += ENTRY_BYTES + key.len();
        Some(series.rule.clone())
    }
}

/// A message that exceeds its budget matches no route, and is an error of each route that reads it.
fn samples<'r>(rules: &'r Rules, message: &'r Message, inputs: Inputs<'_>) -> Vec<Sample<'r>> {
    within(inputs.parse_bytes_max, |budget| {
        let row = MessageRow::with(message, inputs, budget);
        let mut samples = Vec::new();
        for rule in rules.reading(message) {
            let totals = rule.select().filter(|_| rule.aggregates(&row)).map(|select| select.totals(&row));
            samples.push(Sample { rule, totals, is_error: row.take_error() });
        }
        if budget.check().is_err() {
            for sample in &mut samples {
                (sample.totals, sample.is_error) = (None, true);
            }
        }
        samples
    })
}

/// The first message of a group, with the limits of its window.
struct WindowRow<'a> {
    message: &'a dyn Row,
    window: Window,
}

impl Row for WindowRow<'_> {
    fn field(&self, path: &Path) -> Option<Cow<'_, Value>> {
        let time_ms = match path.0.as_slice() {
            [name] if name.eq_ignore_ascii_case("$windowStart") => self.window.start_ms,
            [name] if name.eq_ignore_ascii_case("$windowEnd") => self.window.end_ms,
            _ => return self.message.field(path),
        };
        Some(Cow::Owned(format_time(time_ms).into()))
    }

    fn indexed_field(&self, path: &Path) -> Option<Cow<'_, Value>> {
        self.message.indexed_field(path)
    }

    fn has_hyphenated_names(&self) -> bool {
        self.message.has_hyphenated_names()
    }

    fn original(&self, path: &Path) -> Option<&JsonText> {
        self.message.original(path)
    }
}
