//! Evaluates the routes of one endpoint on a page of the log, with the twins of the senders.
//!
//! Invariant: [`Selector::of`] evaluates a record with the routes and the twin of the time when it was
//! stored. The same records therefore match whenever, and on whichever node, they are read. If the history has had no room for
//! those routes or that twin, the record isn't evaluated, and its only output has a defect.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use fleetline_devices::{DeviceKey, FleetAsk, Request, twin_history};
use fleetline_hub::devices::hub::{DeviceHub, answered};
use fleetline_hub::memory_pool::Purpose;
use fleetline_hub::stream::HubError;
use fleetline_hub::viewer::Viewer;
use fleetline_routes::setting::Source;
use fleetline_routes::{Counts, Inputs, Message, Origin, Output, Rules, Scope};
use fleetline_runtime::documents::hub_error;
use fleetline_runtime::page::Page;
use fleetline_types::{Offset, PartitionId};
use serde_json::Value;
use tokio::time::Instant;

use crate::records::{is_large, messages_of, turn_for};
use crate::route_versions::reader::{Reader, Span};
use crate::sparkplug_births::BirthSource;
use crate::window_cache::{PASSES_MAX, Pass, Windows};
use crate::window_scan::{Found, Scan};

/// The records whose twins are read in one request. The task yields after each such chunk.
const CHUNK_RECORDS: usize = 256;
/// With decoders, it also yields after this time. A small body can take long to decode.
const DECODE_SLICE: Duration = Duration::from_millis(2);
/// A selection ends at the first record after it has this many bytes.
const SELECTION_BYTES_MAX: usize = 4 << 20;
/// The same with decoders. Such selections grow in all partitions at once, before their outputs are counted in the memory pool.
const DECODING_BYTES_MAX: usize = 512 << 10;
/// A selection ends after this many passes over windows, so that a retry finds them in the cache.
const SELECTION_PASSES_MAX: usize = PASSES_MAX / 2;
/// The most outputs that a caller should ask for.
pub(crate) const SELECTION_OUTPUTS_MAX: usize = 20_000;

const UNKNOWN_TWIN: &str = "the message wasn't evaluated, because the history had no room for the twin of its time; \
    resend it with routes that don't read that part of the twin";
const UNKNOWN_ROUTES: &str = "the message wasn't evaluated, because the history had no room for the routes of its time; \
    resend it to apply the current routes";

/// The outputs of consecutive records.
#[derive(Default)]
pub(crate) struct Selection {
    pub(crate) outputs: Vec<Output>,
    /// The first record that wasn't evaluated. With windows, it can be after the page.
    pub(crate) next: Offset,
    /// The end of the windows that are in the counts.
    windows_end: Offset,
    /// The record `next` is in a window that is still open. Select again after this time.
    pub(crate) wait: Option<Duration>,
    /// The size of the outputs, with `decoded_bytes`.
    pub(crate) bytes: usize,
    /// The size of the decoded bodies that the outputs keep in memory.
    pub(crate) decoded_bytes: usize,
    pub(crate) counts: Counts,
    /// The messages that have outputs.
    pub(crate) matched: u64,
    /// The messages without outputs. The hub's events count only if a route reads their source.
    pub(crate) unmatched: u64,
    /// Those of the matched messages that become dead letters, because the history has had no room for their routes or their twin.
    pub(crate) uncertain: u64,
    /// The matches that were stored after their window had closed, and that its results therefore lack.
    pub(crate) late: u64,
    /// The records that were passed over, because other records of their window are gone.
    pub(crate) lost: u64,
}

impl Selection {
    /// The value for [`Selector::count_from`] after this selection was counted.
    pub(crate) fn counted_until(&self) -> Offset {
        self.next.max(self.windows_end)
    }

    /// Counts the memory of the outputs from the place `known` on, which belong to one message.
    fn add_bytes(&mut self, known: usize) {
        let added = &self.outputs[known..];
        let decoded = added.iter().find_map(|output| output.decoded.as_ref()).map_or(0, |text| text.len());
        self.bytes += decoded + added.iter().map(Output::size).sum::<usize>();
        self.decoded_bytes += decoded;
    }

    /// A window is counted as a whole, with its first pass. A later pass counts only the records that were stored since.
    fn count(&mut self, pass: &Pass, count_from: Offset) {
        if count_from > pass.counted_from {
            return;
        }
        self.counts.merge(&pass.counts.routes);
        self.matched += pass.counts.matched;
        self.unmatched += pass.counts.unmatched;
        if count_from > pass.records.start {
            self.late += pass.counts.excluded;
        }
        self.windows_end = self.windows_end.max(pass.records.end);
    }
}

/// The rules of one endpoint, applied to one kind of partition.
#[derive(Clone, Copy)]
pub(crate) struct Selector<'a> {
    pub(crate) devices: &'a dyn DeviceHub,
    pub(crate) rules: &'a Rules,
    pub(crate) origin: &'a Origin,
    /// Finds the rules of each record, which replace `rules`.
    pub(crate) reader: Option<&'a Reader>,
    pub(crate) births: BirthSource<'a>,
    /// Routes with a window need this.
    pub(crate) windows: Option<&'a Windows>,
    /// Whether single records are selected in any order.
    pub(crate) is_resend: bool,
    /// The rules get messages and twins as this viewer sees them. The caller of a test could otherwise guess their secrets.
    pub(crate) viewer: Viewer,
    /// The selection ends at the first record after it has this many outputs.
    pub(crate) outputs_max: usize,
    /// Earlier records are left out of the counts of the [`Selection`], because they were evaluated before.
    pub(crate) count_from: Offset,
}

impl<'a> Selector<'a> {
    /// Applies these rules to all records, as a test and a resent dead letter do. Deliveries must use [`Selector::of`].
    pub(crate) fn new(devices: &'a dyn DeviceHub, rules: &'a Rules, origin: &'a Origin) -> Selector<'a> {
        let (outputs_max, count_from) = (SELECTION_OUTPUTS_MAX, Offset(0));
        Selector {
            devices,
            rules,
            origin,
            reader: None,
            births: BirthSource::Unavailable,
            windows: None,
            is_resend: false,
            viewer: Viewer::HUB,
            outputs_max,
            count_from,
        }
    }

    /// Applies to each record the routes of its time. The `current` rules stand in for routes that the history has lost.
    pub(crate) fn of(reader: &'a Reader, current: &'a Rules) -> Selector<'a> {
        let births = reader.history.births.as_ref().map_or(BirthSource::Unavailable, BirthSource::Recorded);
        let windows = Some(&reader.windows);
        Selector {
            reader: Some(reader),
            births,
            windows,
            ..Selector::new(&*reader.devices, current, &reader.origin)
        }
    }

    /// Evaluates the page's records from `from` on, until the page ends, the routes change, or the selection is full.
    pub(crate) async fn select(self, page: &Page, from: Offset) -> Result<Selection, HubError> {
        let mut page = rest_of(page, from);
        let span = match self.reader {
            Some(reader) if page.first < page.next => reader.span(page.first..page.next).await?,
            _ => Span::CURRENT,
        };
        page.next = page.next.min(span.until);
        page.batches.truncate(page.batches.partition_point(|batch| batch.base_offset < span.until));
        let rules = span.rules_or(self.rules);
        if let Some(length_ms) = rules.window_ms().filter(|_| span.is_exact) {
            return Box::pin(self.select_windows(&page, rules, length_ms)).await;
        }
        let mut messages = messages_of(&page, self.origin, self.viewer);
        let mut selection = Selection { next: page.next, ..Selection::default() };
        let mut uncounted = Counts::default();
        let mut chunk = Vec::new();
        let bodies = self.devices.memory_pool().account(Purpose::RouteBodies);
        let parse_bytes_max = self.devices.memory_pool().parse_limit();
        let mut bytes_max = SELECTION_BYTES_MAX;
        if rules.decodes() {
            bytes_max = DECODING_BYTES_MAX;
            // One record can fill a selection, and the caller may ask for the next selection at once.
            tokio::task::yield_now().await;
        }
        let mut decoding_since = rules.decodes().then(Instant::now);
        loop {
            chunk.clear();
            chunk.extend(messages.by_ref().take(CHUNK_RECORDS));
            let mut twins = Twins {
                devices: self.devices,
                partition: page.partition,
                viewer: self.viewer,
                known: BTreeMap::new(),
            };
            for (at, message) in chunk.iter().enumerate() {
                let known = selection.outputs.len();
                if known >= self.outputs_max || selection.bytes >= bytes_max {
                    selection.next = message.offset;
                    return Ok(selection);
                }
                let mut birth = None;
                if let Some(since) = &mut decoding_since {
                    if since.elapsed() >= DECODE_SLICE {
                        tokio::task::yield_now().await;
                        *since = Instant::now();
                    }
                    self.births.observe(message);
                    if rules.needs_birth(message) {
                        birth = self.births.find(message).await?;
                    }
                }
                let of_event;
                let (twin, is_exact) = match twin_source(rules, message) {
                    TwinSource::None => (None, true),
                    TwinSource::Body => {
                        of_event = serde_json::from_slice::<Value>(&message.record.body).ok();
                        (of_event.as_ref(), true)
                    }
                    TwinSource::Sender(key) => {
                        if !twins.covers(&key, message.offset) {
                            twins.read(rules, &chunk[at..]).await?;
                        }
                        let found = twins.known.get(&key);
                        let is_exact = found.is_some_and(|found| found.exact_from <= message.offset.0);
                        (found.and_then(|found| found.twin.as_ref()), is_exact)
                    }
                };
                // Even an await that doesn't wait is slow, compared with a simple condition.
                let _turn = if is_large(message) { turn_for(&bodies, message).await } else { None };
                let inputs = Inputs { twin, birth: birth.as_deref(), parse_bytes_max };
                let is_counted = message.offset >= self.count_from;
                let counts = if is_counted { &mut selection.counts } else { &mut uncounted };
                let defect = if span.is_exact {
                    (!is_exact && rules.depends_on_twin(message, inputs)).then_some(UNKNOWN_TWIN)
                } else {
                    message.source().is_some().then_some(UNKNOWN_ROUTES)
                };
                if let Some(reason) = defect {
                    selection.outputs.push(unevaluated(message, reason));
                }
                let could_match =
                    defect.is_none() && rules.try_match(message, inputs, &mut selection.outputs, counts);
                let has_matched = selection.outputs.len() > known;
                if has_matched {
                    selection.add_bytes(known);
                }
                if is_counted {
                    selection.matched += u64::from(has_matched);
                    selection.unmatched += u64::from(!has_matched && could_match);
                    selection.uncertain += u64::from(defect.is_some());
                }
            }
            if chunk.len() < CHUNK_RECORDS {
                return Ok(selection);
            }
            tokio::task::yield_now().await;
        }
    }

    /// Like [`Selector::select`], for a page whose `rules` have windows. It ends before the first open window.
    async fn select_windows(self, page: &Page, rules: &Rules, length_ms: u64) -> Result<Selection, HubError> {
        let windows = self.windows.ok_or_else(|| HubError::Internal("routes have a window".to_owned()))?;
        let mut scan = Scan {
            windows,
            reader: self.reader,
            current: self.rules,
            births: self.births,
            origin: self.origin,
            partition: page.partition,
            length_ms,
            count_from: self.count_from,
            is_resend: self.is_resend,
            viewer: self.viewer,
        };
        let bodies = self.devices.memory_pool().account(Purpose::RouteBodies);
        let inputs =
            Inputs { parse_bytes_max: self.devices.memory_pool().parse_limit(), ..Inputs::default() };
        let bytes_max = if rules.decodes() { DECODING_BYTES_MAX } else { SELECTION_BYTES_MAX };
        let mut selection = Selection::default();
        let (mut current, mut passes): (Option<Arc<Pass>>, usize) = (None, 0);
        for (at, message) in messages_of(page, self.origin, self.viewer).enumerate() {
            selection.next = message.offset;
            if selection.outputs.len() >= self.outputs_max || selection.bytes >= bytes_max {
                return Ok(selection);
            }
            if (at + 1).is_multiple_of(CHUNK_RECORDS) {
                tokio::task::yield_now().await;
            }
            let pass = match current.take().filter(|pass| pass.covered.contains(&message.offset)) {
                Some(pass) => pass,
                None if passes == SELECTION_PASSES_MAX => return Ok(selection),
                None => match scan.find(&message).await? {
                    Found::Closed(pass) if pass.results.is_some() => {
                        passes += 1;
                        selection.count(&pass, scan.count_from);
                        scan.count_from = scan.count_from.max(selection.windows_end);
                        pass
                    }
                    // Earlier outputs can be selected again, so a wait or a loss gets a selection of its own.
                    _ if at > 0 => return Ok(selection),
                    Found::Open(wait) => return Ok(Selection { wait: Some(wait), ..selection }),
                    Found::Closed(pass) => {
                        let next = page.next.min(pass.records.end);
                        return Ok(Selection {
                            next,
                            lost: page.gaps.count(message.offset..next),
                            ..selection
                        });
                    }
                },
            };
            let later = pass.results_from(message.offset);
            let results = &later[..later.partition_point(|result| result.first == message.offset)];
            if !results.is_empty() {
                let birth = self.births.needed_by(rules, &message).await?;
                let inputs = Inputs { birth: birth.as_deref(), ..inputs };
                let _turn = turn_for(&bodies, &message).await;
                let known = selection.outputs.len();
                pass.window.append_outputs(rules, &message, inputs, results, &mut selection.outputs);
                selection.add_bytes(known);
            }
            current = Some(pass);
        }
        // Most records of a window have no output, and needn't be read again.
        let next_output = |pass: Arc<Pass>| {
            pass.results_from(page.next).first().map_or(pass.covered.end, |result| result.first)
        };
        selection.next = current.map_or(page.next, next_output).max(page.next);
        Ok(selection)
    }
}

/// The output that makes a whole message a dead letter. When that is resent, the outputs of all routes replace it.
fn unevaluated(message: &Message, reason: &str) -> Output {
    Output { scope: Scope::Message, defect: Some(reason.to_owned()), ..Output::new(message.clone()) }
}

/// Where the twin for a message comes from.
enum TwinSource {
    None,
    /// The event of a creation or a deletion contains the twin.
    Body,
    /// A sender's twin is in the partition of its messages.
    Sender(DeviceKey),
}

fn twin_source(rules: &Rules, message: &Message) -> TwinSource {
    if !rules.needs_twin(message) {
        return TwinSource::None;
    }
    if message.source() == Some(Source::DeviceLifecycleEvents) {
        return TwinSource::Body;
    }
    message
        .sender()
        .map_or(TwinSource::None, |(device, module)| TwinSource::Sender(DeviceKey { device, module }))
}

/// A parsed [`fleetline_devices::TwinAt`].
struct KnownTwin {
    twin: Option<Value>,
    until: u64,
    exact_from: u64,
}

/// The twins of the senders in one chunk.
struct Twins<'a> {
    devices: &'a dyn DeviceHub,
    partition: PartitionId,
    viewer: Viewer,
    known: BTreeMap<DeviceKey, KnownTwin>,
}

impl Twins<'_> {
    fn covers(&self, key: &DeviceKey, offset: Offset) -> bool {
        self.known.get(key).is_some_and(|known| offset.0 < known.until)
    }

    /// Reads the twin for each sender's first message, unless it is known.
    async fn read(&mut self, rules: &Rules, messages: &[Message]) -> Result<(), HubError> {
        let mut firsts = BTreeMap::new();
        for message in messages {
            if let TwinSource::Sender(key) = twin_source(rules, message) {
                firsts.entry(key).or_insert(message.offset.0);
            }
        }
        firsts.retain(|key, offset| !self.covers(key, Offset(*offset)));
        let mut wanted: Vec<(DeviceKey, u64)> = firsts.into_iter().collect();
        while !wanted.is_empty() {
            let request = Request::Fleet(FleetAsk::twins_at(wanted.clone()));
            let answer = answered(self.devices.ask(self.partition, request).await?).map_err(hub_error)?;
            let found = answer.fleet.unwrap_or_default().twins_at;
            if found.is_empty() || found.len() > wanted.len() {
                return Err(HubError::Internal("the leader has answered with other twins".to_owned()));
            }
            for ((key, _), answer) in wanted.drain(..found.len()).zip(found) {
                let exact_from = twin_history::exact_from(&answer, rules.twin_paths());
                let twin = answer.twin.as_ref().map(twin_history::to_json).transpose();
                let twin = twin.map_err(|error| HubError::Internal(error.to_string()))?;
                let twin = twin.map(|twin| self.viewer.json(twin));
                self.known.insert(key, KnownTwin { twin, until: answer.until, exact_from });
            }
        }
        Ok(())
    }
}

/// The page without the batches before `from`, which would otherwise be decoded.
fn rest_of(page: &Page, from: Offset) -> Page {
    let start = page.batches.partition_point(|batch| batch.base_offset <= from).saturating_sub(1);
    Page {
        first: page.first.max(from),
        batches: page.batches[start..].to_vec(),
        gaps: page.gaps.clone(),
        ..*page
    }
}
