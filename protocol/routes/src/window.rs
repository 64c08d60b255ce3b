//! [`Aggregation`], which adds up the messages of a tumbling [`Window`] by route, sender and grouping key.
//!
//! A *group* is the messages, or the items of `each`, that match one route and have the same sender and the same values of
//! `groupBy`. Its result is an output of the group's first message, so it has a position in the log like any other output. The
//! delivery service finds the window's records, and passes them in order.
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
use crate::rule::{Rule, Share};
use crate::{Counts, Inputs, Message, Output, Rules};

/// The memory of a group's entry, without its ID.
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
            let outcomes = results.chunk_by(|a, b| Arc::ptr_eq(&a.rule, &b.rule)).map(|results| {
                let (rule, groups) =
                    (&*results[0].rule, results.iter().map(|result| (result.item, &result.totals)));
                (rule, rule.select_totals(&message, &row, groups))
            });
            rules.append(&message, outcomes, outputs);
        });
    }
}

/// The aggregates of one group.
#[derive(Debug)]
pub struct WindowResult {
    /// The offset of the group's first message.
    pub first: Offset,
    /// The number of the group's first item in that message, if the route has `each`.
    item: Option<u32>,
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
    /// Each group's place in the results, by its [`group_id`]; `None` if it begins before the range.
    groups: BTreeMap<Box<[u8]>, Option<usize>>,
}

/// What one route makes of a message.
struct Sample<'r> {
    rule: &'r Rule,
    /// Empty if the message doesn't match.
    shares: Vec<Share>,
    is_error: bool,
}

/// The groups that begin in a range of a window.
///
/// Pass the window's messages before the range to [`Aggregation::exclude`], and all later messages to [`Aggregation::add`].
pub struct Aggregation {
    series: BTreeMap<Arc<str>, Series>,
    /// In the order of their first messages, and then of the routes and the items.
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
        let sender = &message.key()[..];
        let has_room = self.bytes < self.bytes_max / 2;
        if !has_room && self.results.is_empty() {
            return false;
        }
        let is_needed = |rule: &Rule| self.may_need(rule, sender, has_room);
        if !rules.reading(message).any(is_needed) {
            return true;
        }
        for Sample { rule, shares, .. } in samples(rules, message, inputs) {
            for share in shares {
                let id = group_id(rule, sender, &share.key);
                match self.find(rule, &id) {
                    Some(Some(place)) => self.results[place].is_excluded = true,
                    None if has_room => drop(self.insert(rule, &id, None)),
                    _ => {}
                }
            }
        }
        true
    }

    /// Adds the next message to its groups. With `is_counted`, it also counts in [`WindowCounts`].
    pub fn add(&mut self, rules: &Rules, message: &Message, inputs: Inputs<'_>, is_counted: bool) {
        let sender = &message.key()[..];
        let is_open = self.until.is_none();
        let is_needed = |rule: &Rule| self.may_need(rule, sender, is_open);
        if !is_counted && !rules.reading(message).any(is_needed) {
            return;
        }
        // This is decided once, because all outputs of a message must come from one aggregation.
        let has_room = is_open && (self.bytes < self.bytes_max || self.results.is_empty());
        let (counted, mut has_matched) = (u64::from(is_counted), false);
        for Sample { rule, shares, is_error } in samples(rules, message, inputs) {
            if is_counted {
                self.counts.routes.add(&rule.name, !shares.is_empty(), is_error);
            }
            has_matched |= !shares.is_empty();
            let Some(select) = rule.select() else { continue };
            for Share { key, item, totals } in shares {
                let id = group_id(rule, sender, &key);
                match self.find(rule, &id) {
                    Some(Some(place)) => {
                        let result = &mut self.results[place];
                        select.merge(&mut result.totals, totals);
                        result.counted += counted;
                    }
                    Some(None) => self.counts.excluded += counted,
                    None if has_room => {
                        let place = self.results.len();
                        let Some(rule) = self.insert(rule, &id, Some(place)) else { continue };
                        let first = message.offset;
                        let result = WindowResult { first, item, rule, totals, counted, is_excluded: false };
                        self.bytes += result.bytes();
                        self.results.push(result);
                    }
                    None => self.until = self.until.or(Some(message.offset)),
                }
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

    /// Whether a message of this sender can change a result. `takes_new` tells whether a new group would be kept.
    fn may_need(&self, rule: &Rule, sender: &[u8], takes_new: bool) -> bool {
        rule.has_grouping_key() || self.find(rule, sender).map_or(takes_new, |place| place.is_some())
    }

    fn find(&self, rule: &Rule, id: &[u8]) -> Option<Option<usize>> {
        self.series.get(rule.series.as_deref()?)?.groups.get(id).copied()
    }

    /// Returns the route that the results of the series share. The ID is copied, so that it keeps no batch in memory.
    fn insert(&mut self, rule: &Rule, id: &[u8], place: Option<usize>) -> Option<Arc<Rule>> {
        let new = || Series { rule: Arc::new(rule.clone()), groups: BTreeMap::new() };
        let series = self.series.entry(rule.series.clone()?).or_insert_with(new);
        series.groups.insert(id.into(), place);
        self.bytes += ENTRY_BYTES + id.len();
        Some(series.rule.clone())
    }
}

/// What tells a group from the other groups of its route. A key is JSON, so it has no NUL.
fn group_id<'a>(rule: &Rule, sender: &'a [u8], key: &str) -> Cow<'a, [u8]> {
    if rule.has_grouping_key() {
        Cow::Owned([key.as_bytes(), b"\0", sender].concat())
    } else {
        Cow::Borrowed(sender)
    }
}

/// A message that exceeds its budget matches no route, and is an error of each route that reads it.
fn samples<'r>(rules: &'r Rules, message: &'r Message, inputs: Inputs<'_>) -> Vec<Sample<'r>> {
    within(inputs.parse_bytes_max, |budget| {
        let row = MessageRow::with(message, inputs, budget);
        let mut samples = Vec::new();
        for rule in rules.reading(message) {
            let shares = rule.shares(&row);
            samples.push(Sample { rule, shares, is_error: row.take_counted_error() });
        }
        if budget.check().is_err() {
            for sample in &mut samples {
                (sample.shares, sample.is_error) = (Vec::new(), true);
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
