//! [`Aggregation`], which adds up the messages of a tumbling [`Window`] by route, sender and grouping key.
//!
//! A *group* is the messages, or the items of `each`, that match one route and have the same sender and the same grouping
//! key. Its result is an output of the group's first message, so it has a position in the log like any other output. The
//! delivery service finds the window's records, and passes them in order.
//!
//! With `time`, a group also has one window of the device's time. Its messages can be stored in several windows, so its result
//! includes the [neighboring](Aggregation::add_neighbor) messages. A group that began in the previous window, and doesn't continue
//! in the next window, therefore has its result already.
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

use fleetline_query::Totals;
use fleetline_types::Offset;

use crate::budget::within;
use crate::row::MessageRow;
use crate::rule::Rule;
use crate::rule::groups::{GroupValues, Share, Window, data_key};
use crate::{Counts, Inputs, Message, Output, Rules};

/// The memory of a group's entry, without its ID.
const ENTRY_BYTES: usize = 80;
/// With `time`, a result includes the messages of at most this many earlier windows.
pub const LOOKBACK_WINDOWS_MAX: u64 = 60;
/// It includes at least this many, for clocks that are ahead.
const LOOKBACK_WINDOWS_MIN: u64 = 2;

impl Window {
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
            let outcomes = results.chunk_by(|a, b| Arc::ptr_eq(&a.rule, &b.rule)).map(|results| {
                let groups = results.iter().map(|result| {
                    (
                        result.item,
                        result.totals.as_ref().map(|totals| (result.window.unwrap_or(self), totals)),
                    )
                });
                (&*results[0].rule, results[0].rule.select_totals(&message, groups))
            });
            rules.append(&message, outcomes, outputs);
        });
    }

    /// From when on stored messages count for a group of this window, whose window of the device's time is `of_device`.
    fn lookback_start_ms(self, of_device: Window) -> u64 {
        let before =
            |start_ms: u64, windows: u64| start_ms.saturating_sub(windows * (self.end_ms - self.start_ms));
        before(self.start_ms.min(of_device.start_ms), LOOKBACK_WINDOWS_MIN)
            .max(before(self.start_ms, LOOKBACK_WINDOWS_MAX))
    }
}

/// The aggregates of one group, or the defect of a message or an item that belongs to no group.
#[derive(Debug)]
pub struct WindowResult {
    /// The offset of the group's first message.
    pub first: Offset,
    /// The number of the group's first item in that message, if the route has `each`.
    item: Option<u32>,
    rule: Arc<Rule>,
    totals: Result<Totals, String>,
    /// The window of the device's time.
    window: Option<Window>,
    /// How many of its messages were counted in [`WindowCounts`].
    counted: u64,
    /// Whether the group has turned out to begin before the aggregation's range.
    is_excluded: bool,
    is_in_previous_window: bool,
    is_in_next_window: bool,
}

impl WindowResult {
    /// Its memory.
    pub fn bytes(&self) -> usize {
        size_of::<WindowResult>() + self.totals.as_ref().map_or_else(String::len, Totals::bytes)
    }
}

/// Where a message outside the window is stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Neighbor {
    /// In a window whose results don't include this window.
    Earlier,
    /// In the previous window, whose results include this window.
    Previous,
    /// In the next window.
    Next,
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
    window: Window,
    /// The senders of results with a window of the device's time, and from when on their messages count.
    lookbacks: BTreeMap<Box<[u8]>, u64>,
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
    pub fn new(window: Window, bytes_max: usize) -> Aggregation {
        let (series, results, counts) = (BTreeMap::new(), Vec::new(), WindowCounts::default());
        Aggregation {
            window,
            lookbacks: BTreeMap::new(),
            series,
            results,
            counts,
            bytes: 0,
            bytes_max,
            until: None,
        }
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
        let has_room = self.bytes < self.bytes_max / 2;
        if !has_room && self.results.is_empty() {
            return false;
        }
        let is_needed = |rule: &Rule| self.may_need(rule, message, has_room);
        if !rules.reading(message).any(is_needed) {
            return true;
        }
        for Sample { rule, shares, .. } in samples(rules, message, inputs) {
            let sender = rule.sender_of(message);
            for values in shares.into_iter().filter_map(|share| share.values.ok()) {
                let id = group_id(rule, &sender, &values.key);
                match self.find(rule, &id) {
                    Some(Some(place)) => self.results[place].is_excluded = true,
                    None if has_room => self.insert(rule, &id, None),
                    _ => {}
                }
            }
        }
        true
    }

    /// Adds the next message to its groups. With `is_counted`, it also counts in [`WindowCounts`].
    pub fn add(&mut self, rules: &Rules, message: &Message, inputs: Inputs<'_>, is_counted: bool) {
        let is_open = self.until.is_none();
        let is_needed = |rule: &Rule| self.may_need(rule, message, false);
        if !is_counted && !is_open && !rules.reading(message).any(is_needed) {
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
            let sender = rule.sender_of(message);
            for Share { item, values } in shares {
                let (id, window, totals) = match values {
                    Ok(values) => {
                        (Some(group_id(rule, &sender, &values.key)), values.window, Ok(values.totals))
                    }
                    Err(reason) => (None, None, Err(reason)),
                };
                match (id.as_ref().and_then(|id| self.find(rule, id)), totals) {
                    (Some(Some(place)), Ok(totals)) => self.merge(place, totals).counted += counted,
                    (Some(_), _) => self.counts.excluded += counted,
                    (None, totals) if has_room => {
                        if let Some(id) = id {
                            self.insert(rule, &id, Some(self.results.len()));
                        }
                        if let Some(window) = window {
                            self.look_back(&data_key(message), window);
                        }
                        let Some(rule) = self.series_of(rule).map(|series| series.rule.clone()) else {
                            continue;
                        };
                        let result = WindowResult {
                            first: message.offset,
                            item,
                            rule,
                            totals,
                            window,
                            counted,
                            is_excluded: false,
                            is_in_previous_window: false,
                            is_in_next_window: false,
                        };
                        self.bytes += result.bytes();
                        self.results.push(result);
                    }
                    (None, _) => self.until = self.until.or(Some(message.offset)),
                }
            }
        }
        self.counts.matched += u64::from(is_counted && has_matched);
        self.counts.unmatched += u64::from(is_counted && !has_matched && rules.could_match(message));
    }

    /// From when on messages must be passed to [`Aggregation::add_neighbor`]. `None` if no result has a window of the device's time.
    pub fn lookback_start_ms(&self) -> Option<u64> {
        self.lookbacks.values().copied().min()
    }

    /// Whether [`Aggregation::add_neighbor`] can use this message. This doesn't read its body.
    pub fn needs_neighbor(&self, message: &Message) -> bool {
        self.lookbacks.get(&*data_key(message)).is_some_and(|start_ms| message.enqueued.0 >= *start_ms)
    }

    /// Adds a message outside the window to the groups that have a window of the device's time. Call it after the last
    /// [`Aggregation::add`].
    pub fn add_neighbor(&mut self, rules: &Rules, message: &Message, inputs: Inputs<'_>, neighbor: Neighbor) {
        for Sample { rule, shares, .. } in samples(rules, message, inputs) {
            let sender = rule.sender_of(message);
            for GroupValues { key, window, totals } in
                shares.into_iter().filter_map(|share| share.values.ok())
            {
                let counts =
                    window.is_some_and(|window| message.enqueued.0 >= self.window.lookback_start_ms(window));
                let Some(Some(place)) = self.find(rule, &group_id(rule, &sender, &key)).filter(|_| counts)
                else {
                    continue;
                };
                let result = self.merge(place, totals);
                result.is_in_previous_window |= neighbor == Neighbor::Previous;
                result.is_in_next_window |= neighbor == Neighbor::Next;
            }
        }
    }

    fn merge(&mut self, place: usize, totals: Totals) -> &mut WindowResult {
        let result = &mut self.results[place];
        if let (Some(select), Ok(known)) = (result.rule.select(), &mut result.totals) {
            select.merge(known, totals);
        }
        result
    }

    /// The results in the order of their first messages, and the counts.
    pub fn finish(mut self) -> (Vec<WindowResult>, WindowCounts) {
        let excluded = self.results.iter().filter(|result| result.is_excluded);
        self.counts.excluded += excluded.map(|result| result.counted).sum::<u64>();
        self.results.retain(|result| {
            !result.is_excluded && (result.is_in_next_window || !result.is_in_previous_window)
        });
        self.results.shrink_to_fit();
        (self.results, self.counts)
    }

    /// Whether this message can change a result. `takes_new` tells whether a new group would be kept.
    fn may_need(&self, rule: &Rule, message: &Message, takes_new: bool) -> bool {
        rule.has_grouping_key()
            || self.find(rule, &rule.sender_of(message)).map_or(takes_new, |place| place.is_some())
    }

    fn find(&self, rule: &Rule, id: &[u8]) -> Option<Option<usize>> {
        self.series.get(rule.series.as_deref()?)?.groups.get(id).copied()
    }

    fn series_of(&mut self, rule: &Rule) -> Option<&mut Series> {
        let new = || Series { rule: Arc::new(rule.clone()), groups: BTreeMap::new() };
        Some(self.series.entry(rule.series.clone()?).or_insert_with(new))
    }

    /// The ID is copied, so that it keeps no batch in memory.
    fn insert(&mut self, rule: &Rule, id: &[u8], place: Option<usize>) {
        if let Some(series) = self.series_of(rule) {
            series.groups.insert(id.into(), place);
            self.bytes += ENTRY_BYTES + id.len();
        }
    }

    fn look_back(&mut self, sender: &[u8], of_device: Window) {
        let start_ms = self.window.lookback_start_ms(of_device);
        match self.lookbacks.get_mut(sender) {
            Some(known_ms) => *known_ms = start_ms.min(*known_ms),
            None => {
                self.lookbacks.insert(sender.into(), start_ms);
                self.bytes += ENTRY_BYTES + sender.len();
            }
        }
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
