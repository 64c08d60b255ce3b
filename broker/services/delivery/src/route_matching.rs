//! Evaluates the routes of one endpoint, or of several endpoints together, on a page of the log, with the twins of the senders.
//!
//! Invariant: [`Selector::of`] evaluates a record with the routes and the twin of the time when it was
//! stored. The same records therefore match whenever, and on whichever node, they are read. If the history has had no room for
//! those routes or that twin, the record isn't evaluated, and its only output has a defect.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use fleetline_devices::{DeviceKey, FleetAsk, Request, TwinAt, twin_history};
use fleetline_hub::devices::hub::{DeviceHub, answered};
use fleetline_hub::memory_pool::Purpose;
use fleetline_hub::stream::HubError;
use fleetline_hub::viewer::Viewer;
use fleetline_routes::setting::Source;
use fleetline_routes::{Birth, Counts, Inputs, Message, Origin, Output, Rules, Scope, SharedMessage};
use fleetline_runtime::documents::hub_error;
use fleetline_runtime::page::Page;
use fleetline_types::{Offset, PartitionId};
use serde_json::Value;
use tokio::time::{Instant, timeout};

use crate::outputs::Outputs;
use crate::records::{is_large, messages_of, turn_for};
use crate::route_versions::reader::{Reader, Span};
use crate::sparkplug_births::BirthSource;
use crate::window_cache::{PASSES_MAX, Pass, Windows};
use crate::window_scan::{Found, Scan};

/// The records whose twins are read in one request. The task yields after each such chunk.
const CHUNK_RECORDS: usize = 256;
/// With decoders, it also yields after this time. A small body can take long to decode.
const DECODE_SLICE: Duration = Duration::from_millis(2);
/// How long several endpoints wait for a twin or a birth message. Those that need it then continue alone.
const SHARED_LOOKUP_TIMEOUT: Duration = Duration::from_millis(250);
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
    /// [`select_together`] can't evaluate the record `next`, but [`Selector::select`] can.
    pub(crate) is_cut_short: bool,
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
    /// The selection of records that no route reads.
    pub(crate) fn without_outputs(next: Offset) -> Selection {
        Selection { next, ..Selection::default() }
    }

    /// The outputs for a courier, which keep this page in memory.
    pub(crate) fn into_outputs(self, page: &Page) -> Outputs {
        let page_bytes: usize = page.batches.iter().map(|stored| stored.batch.len()).sum();
        Outputs {
            next: self.next,
            lag: page.lag_from(self.next),
            bytes: page_bytes + self.bytes + self.outputs.len() * size_of::<Output>(),
            outputs: self.outputs,
        }
    }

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
        let mut parts = [Part::new(self, &span, page.first..page.next)];
        evaluate(&page, &mut parts, false).await?;
        let [part] = parts;
        Ok(part.selection)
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

/// One endpoint in a pass over a page.
pub(crate) struct Part<'a> {
    /// It has the rules of the span.
    selector: Selector<'a>,
    /// See [`Span::is_exact`].
    is_exact: bool,
    from: Offset,
    bytes_max: usize,
    /// The part ends at its `next`.
    selection: Selection,
}

impl<'a> Part<'a> {
    /// Evaluates these records, as far as `span` reaches.
    pub(crate) fn new(selector: Selector<'a>, span: &'a Span, records: Range<Offset>) -> Part<'a> {
        let rules = span.rules_or(selector.rules);
        Part {
            selector: Selector { rules, ..selector },
            is_exact: span.is_exact,
            from: records.start,
            bytes_max: if rules.decodes() { DECODING_BYTES_MAX } else { SELECTION_BYTES_MAX },
            selection: Selection::without_outputs(records.end.min(span.until)),
        }
    }

    fn covers(&self, message: &Message) -> bool {
        (self.from..self.selection.next).contains(&message.offset)
    }

    fn needs_twin(&self, message: &Message) -> bool {
        self.covers(message) && self.selector.rules.needs_twin(message)
    }

    fn needs_birth(&self, message: &Message) -> bool {
        self.covers(message) && self.selector.rules.needs_birth(message)
    }

    /// Whether it gets the twin of the message's time, as far as it reads that twin.
    fn has_exact_twin(&self, message: &Message, twin: Option<&KnownTwin>) -> bool {
        let rules = self.selector.rules;
        twin.is_none_or(|twin| !rules.needs_twin(message) || twin.is_exact(rules, message.offset))
    }

    fn end_if_full(&mut self, message: &Message) {
        let selection = &self.selection;
        let is_full =
            selection.outputs.len() >= self.selector.outputs_max || selection.bytes >= self.bytes_max;
        if is_full && self.covers(message) {
            self.selection.next = message.offset;
        }
    }

    fn cut_short(&mut self, message: &Message) {
        (self.selection.next, self.selection.is_cut_short) = (message.offset, true);
    }

    /// Runs `try_match`, which is like [`SharedMessage::try_match`], and counts the message. Returns whether there was a result.
    fn add(
        &mut self,
        message: &Message,
        try_match: impl FnOnce(&mut Vec<Output>, &mut Counts) -> Option<bool>,
    ) -> bool {
        let (selection, mut uncounted) = (&mut self.selection, Counts::default());
        let (known, is_counted) = (selection.outputs.len(), message.offset >= self.selector.count_from);
        let counts = if is_counted { &mut selection.counts } else { &mut uncounted };
        let Some(could_match) = try_match(&mut selection.outputs, counts) else { return false };
        let has_matched = selection.outputs.len() > known;
        if has_matched {
            selection.add_bytes(known);
        }
        if is_counted {
            selection.matched += u64::from(has_matched);
            selection.unmatched += u64::from(!has_matched && could_match);
        }
        true
    }

    fn add_alone(&mut self, message: &Message, inputs: Inputs<'_>, twin: Option<&KnownTwin>) {
        let rules = self.selector.rules;
        let defect = if self.is_exact {
            (!self.has_exact_twin(message, twin) && rules.depends_on_twin(message, inputs))
                .then_some(UNKNOWN_TWIN)
        } else {
            message.source().is_some().then_some(UNKNOWN_ROUTES)
        };
        self.selection.uncertain += u64::from(defect.is_some() && message.offset >= self.selector.count_from);
        self.add(message, |outputs, counts| {
            outputs.extend(defect.map(|reason| unevaluated(message, reason)));
            Some(defect.is_none() && rules.try_match(message, inputs, outputs, counts))
        });
    }
}

/// The selections of several endpoints of one partition, in one pass. Their spans must be exact, and without windows.
pub(crate) async fn select_together(
    page: &Page,
    mut parts: Vec<Part<'_>>,
) -> Result<Vec<Selection>, HubError> {
    evaluate(page, &mut parts, true).await?;
    Ok(parts.into_iter().map(|part| part.selection).collect())
}

/// Fills the selections of the parts. With `is_shared`, a part is cut short where it would delay the other parts.
async fn evaluate(page: &Page, parts: &mut [Part<'_>], is_shared: bool) -> Result<(), HubError> {
    let Some(&Selector { devices, origin, births, viewer, .. }) = parts.first().map(|part| &part.selector)
    else {
        return Ok(());
    };
    let mut messages = messages_of(page, origin, viewer);
    let mut chunk = Vec::new();
    let bodies = devices.memory_pool().account(Purpose::RouteBodies);
    let parse_bytes_max = devices.memory_pool().parse_limit();
    let reads_twins = parts.iter().any(|part| !part.selector.rules.twin_paths().is_empty());
    let decodes = parts.iter().any(|part| part.selector.rules.decodes());
    if decodes {
        // One record can fill a selection, and the caller may ask for the next selection at once.
        tokio::task::yield_now().await;
    }
    let mut decoding_since = decodes.then(Instant::now);
    loop {
        chunk.clear();
        chunk.extend(messages.by_ref().take(CHUNK_RECORDS));
        let mut twins = Twins { devices, partition: page.partition, viewer, known: BTreeMap::new() };
        for (at, message) in chunk.iter().enumerate() {
            parts.iter_mut().for_each(|part| part.end_if_full(message));
            if parts.iter().all(|part| part.selection.next <= message.offset) {
                return Ok(());
            }
            let mut birth: Option<Arc<Birth>> = None;
            if let Some(since) = &mut decoding_since {
                if since.elapsed() >= DECODE_SLICE {
                    tokio::task::yield_now().await;
                    *since = Instant::now();
                }
                births.observe(message);
                if parts.iter().any(|part| part.needs_birth(message)) {
                    match look_up(births.find(message), is_shared).await? {
                        Some(found) => birth = found,
                        None => cut_short(parts, message, |part| part.needs_birth(message)),
                    }
                }
            }
            let (mut of_event, mut of_sender) = (None, None);
            match if reads_twins { twin_source(parts, message) } else { TwinSource::None } {
                TwinSource::None => {}
                TwinSource::Body => of_event = serde_json::from_slice::<Value>(&message.record.body).ok(),
                TwinSource::Sender(key) => {
                    if !twins.covers(&key, message.offset) {
                        let wanted = twins.missing(parts, &chunk[at..]);
                        if look_up(twins.read(wanted), is_shared).await?.is_none() {
                            cut_short(parts, message, |part| part.needs_twin(message));
                        }
                    }
                    of_sender = twins.known.get(&key);
                }
            }
            // Even an await that doesn't wait is slow, compared with a simple condition.
            let _turn = if is_large(message) { turn_for(&bodies, message).await } else { None };
            let twin = of_event.as_ref().or_else(|| of_sender?.twin.as_ref());
            let inputs = Inputs { twin, birth: birth.as_deref(), parse_bytes_max };
            if is_shared {
                add_shared(parts, message, inputs, of_sender);
            } else {
                let covering = parts.iter_mut().filter(|part| part.covers(message));
                covering.for_each(|part| part.add_alone(message, inputs, of_sender));
            }
        }
        if chunk.len() < CHUNK_RECORDS {
            return Ok(());
        }
        tokio::task::yield_now().await;
    }
}

/// The result of a lookup. With `is_shared`, it is `None` if the lookup fails or is slow.
async fn look_up<T>(
    lookup: impl Future<Output = Result<T, HubError>>,
    is_shared: bool,
) -> Result<Option<T>, HubError> {
    if is_shared {
        Ok(timeout(SHARED_LOOKUP_TIMEOUT, lookup).await.ok().and_then(Result::ok))
    } else {
        lookup.await.map(Some)
    }
}

fn cut_short(parts: &mut [Part<'_>], message: &Message, is_affected: impl Fn(&Part<'_>) -> bool) {
    parts.iter_mut().filter(|part| is_affected(part)).for_each(|part| part.cut_short(message));
}

/// Evaluates a message for all parts. It is parsed again only after a part has spent the shared budget.
fn add_shared(parts: &mut [Part<'_>], message: &Message, inputs: Inputs<'_>, twin: Option<&KnownTwin>) {
    let mut rest = parts.iter_mut().filter(|part| part.covers(message)).peekable();
    while rest.peek().is_some() {
        SharedMessage::with(message, inputs, |shared| {
            for part in rest.by_ref() {
                let rules = part.selector.rules;
                if !part.has_exact_twin(message, twin) {
                    part.cut_short(message);
                } else if !part.add(message, |outputs, counts| shared.try_match(rules, outputs, counts)) {
                    return part.cut_short(message);
                }
            }
        });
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

fn twin_source(parts: &[Part<'_>], message: &Message) -> TwinSource {
    if !parts.iter().any(|part| part.needs_twin(message)) {
        return TwinSource::None;
    }
    if message.source() == Some(Source::DeviceLifecycleEvents) {
        return TwinSource::Body;
    }
    message
        .sender()
        .map_or(TwinSource::None, |(device, module)| TwinSource::Sender(DeviceKey { device, module }))
}

/// A parsed [`TwinAt`].
struct KnownTwin {
    twin: Option<Value>,
    /// It lacks the twin.
    answer: TwinAt,
}

impl KnownTwin {
    /// Whether the parts of the twin that these rules read are those of a record's time.
    fn is_exact(&self, rules: &Rules, offset: Offset) -> bool {
        self.answer.exact_from.iter().all(|from| *from <= offset.0)
            || twin_history::exact_from(&self.answer, rules.twin_paths()) <= offset.0
    }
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
        self.known.get(key).is_some_and(|known| offset.0 < known.answer.until)
    }

    /// Each sender's first message whose twin is needed, unless that twin is known.
    fn missing(&self, parts: &[Part<'_>], messages: &[Message]) -> Vec<(DeviceKey, u64)> {
        let mut firsts = BTreeMap::new();
        for message in messages {
            if let TwinSource::Sender(key) = twin_source(parts, message) {
                firsts.entry(key).or_insert(message.offset.0);
            }
        }
        firsts.retain(|key, offset| !self.covers(key, Offset(*offset)));
        firsts.into_iter().collect()
    }

    async fn read(&mut self, mut wanted: Vec<(DeviceKey, u64)>) -> Result<(), HubError> {
        while !wanted.is_empty() {
            let request = Request::Fleet(FleetAsk::twins_at(wanted.clone()));
            let answer = answered(self.devices.ask(self.partition, request).await?).map_err(hub_error)?;
            let found = answer.fleet.unwrap_or_default().twins_at;
            if found.is_empty() || found.len() > wanted.len() {
                return Err(HubError::Internal("the leader has answered with other twins".to_owned()));
            }
            for ((key, _), answer) in wanted.drain(..found.len()).zip(found) {
                let twin = answer.twin.as_ref().map(twin_history::to_json).transpose();
                let twin = twin.map_err(|error| HubError::Internal(error.to_string()))?;
                let twin = twin.map(|twin| self.viewer.json(twin));
                self.known.insert(key, KnownTwin { twin, answer: TwinAt { twin: None, ..answer } });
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
