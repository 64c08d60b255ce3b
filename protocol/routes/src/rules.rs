//! [`Rules`], the routes and enrichments of one endpoint.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::sync::Arc;

use bytes::Bytes;
use fleetline_query::Paths;

use crate::budget::{Budget, within};
use crate::message::into_text;
use crate::output::PAYLOAD;
use crate::row::{Inputs, MessageRow};
use crate::rule::{Outcome, Rule, stable_hash, twin_paths_of};
use crate::series::Series;
use crate::setting::{
    BUILT_IN, BuiltIn, Decode, EndpointKind, Enrichment, EnrichmentValue, ParsedRoute, Piece, Route, Routing,
    Source, parse_template,
};
use crate::{Message, Origin, Output, Scope};

/// The name under which the fallback route is counted.
pub const FALLBACK_ROUTE: &str = "$fallback";

/// The size of a device message with its enrichments, as in Azure IoT Hub.
const ENRICHED_BYTES_MAX: usize = 256 << 10;
/// The memory for the outputs that all routes of an endpoint make from one message. The first output isn't counted, so a
/// large MQTT message can pass. It is half of the memory for a parsed body, within these bounds.
const OUTPUT_BYTES: RangeInclusive<usize> = (8 << 20)..=(24 << 20);
/// Templates may read a body of the size of a device message for this many items, before that counts as work.
const FREE_READS: usize = 1000;

/// A route, enrichment or template can't be parsed. The text names it and the position of the mistake.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct InvalidRule(pub(crate) String);

/// The counters of a route.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RouteCount {
    /// Messages that matched.
    pub matched: u64,
    /// Messages whose body wasn't JSON or couldn't be decoded although the route reads it, that had no array for `each`, or
    /// that had a value which couldn't be converted.
    pub errors: u64,
}

/// The counts of routes. A route without a match or an error has no entry.
#[derive(Clone, Debug, Default)]
pub struct Counts(BTreeMap<Arc<str>, RouteCount>);

impl Counts {
    /// The counts by route name.
    pub fn iter(&self) -> impl Iterator<Item = (&str, RouteCount)> {
        self.0.iter().map(|(name, count)| (&**name, *count))
    }

    /// Forgets all counts.
    pub fn clear(&mut self) {
        self.0.clear();
    }

    /// Adds other counts.
    pub fn merge(&mut self, other: &Counts) {
        for (route, added) in &other.0 {
            let count = self.0.entry(route.clone()).or_default();
            count.matched += added.matched;
            count.errors += added.errors;
        }
    }

    pub(crate) fn add(&mut self, route: &Arc<str>, is_match: bool, is_error: bool) {
        if is_match || is_error {
            let count = self.0.entry(route.clone()).or_default();
            count.matched += u64::from(is_match);
            count.errors += u64::from(is_error);
        }
    }
}

/// A message whose body is parsed and decoded at most once for the routes of several endpoints. They share a small budget.
pub struct SharedMessage<'a> {
    row: MessageRow<'a>,
    source: Option<Source>,
}

impl SharedMessage<'_> {
    /// Runs `work` on a message. `inputs` must have what any of the endpoints needs.
    pub fn with<T>(message: &Message, inputs: Inputs<'_>, work: impl FnOnce(&SharedMessage<'_>) -> T) -> T {
        let budget = Budget::of_worker(inputs.parse_bytes_max);
        work(&SharedMessage { row: MessageRow::with(message, inputs, &budget), source: message.source() })
    }

    /// Has the results of [`Rules::try_match`], unless the budget is spent. It then changes nothing and returns `None`, as all
    /// later calls do.
    pub fn try_match(&self, rules: &Rules, outputs: &mut Vec<Output>, counts: &mut Counts) -> Option<bool> {
        let Some(source) = self.source else { return Some(false) };
        // This belongs to the previous endpoint.
        self.row.take_counted_error();
        let mut own = Counts::default();
        rules.evaluate_row(source, &self.row, outputs, &mut Counter { counts: &mut own, counted: 0 });
        if self.row.budget.must_repeat() {
            return None;
        }
        counts.merge(&own);
        Some(rules.counts_source(source))
    }
}

/// The enabled routes and the enrichments of one endpoint.
#[derive(Debug)]
pub struct Rules {
    routes: Vec<Rule>,
    fallback: Option<Fallback>,
    enrichments: Vec<(Enrichment, EnrichmentValue)>,
    enriches_from_twin: bool,
    hub_name: String,
    twin_paths: Vec<Vec<String>>,
    /// How often the templates of the endpoint read `$body` for one output.
    template_reads: usize,
    series: Option<Series>,
    window_ms: Option<u64>,
}

#[derive(Debug)]
struct Fallback {
    rule: Rule,
    /// The routes of device messages to other endpoints. A message that matches one of them doesn't fall back.
    others: Vec<Rule>,
}

impl Rules {
    /// Parses the rules of an endpoint. `hub_name` is the value of `$iothubname`.
    ///
    /// # Errors
    /// For an expression that can't be parsed. A setting that has passed validation has none.
    pub fn new(routing: &Routing, endpoint: &str, hub_name: &str) -> Result<Rules, InvalidRule> {
        let has_endpoint = |names: &[String]| names.iter().any(|name| name == endpoint);
        let enabled = routing.routes.iter().filter(|route| route.is_enabled);
        let (own, others): (Vec<&Route>, Vec<&Route>) =
            enabled.partition(|route| has_endpoint(&route.endpoint_names));
        let mut fallback: Option<Fallback> = None;
        if endpoint == BUILT_IN && routing.built_in == BuiltIn::Routed && routing.fallback_route.is_enabled {
            let condition = routing.fallback_route.condition.clone();
            let rule = parse(&Route { name: FALLBACK_ROUTE.to_owned(), condition, ..Route::default() })?;
            let others = others.into_iter().filter(|route| route.source == Source::DeviceMessages);
            fallback = Some(Fallback { rule, others: others.map(parse).collect::<Result<_, _>>()? });
        }
        let mut enrichments = Vec::new();
        let mut twin_paths = Vec::new();
        for enrichment in routing.enrichments.iter().filter(|found| has_endpoint(&found.endpoint_names)) {
            let value = EnrichmentValue::parse(&enrichment.value)
                .map_err(|error| InvalidRule(format!("enrichment {}: {error}", enrichment.key)))?;
            if let EnrichmentValue::Twin(path) = &value {
                twin_paths.push(path.0.clone());
            }
            enrichments.push((enrichment.clone(), value));
        }
        let enriches_from_twin = !twin_paths.is_empty();
        let definition = routing.endpoints.get(endpoint);
        let mut routes: Vec<Rule> = own.into_iter().map(parse).collect::<Result<_, _>>()?;
        for rule in &mut routes {
            rule.allows_non_json = definition.is_some_and(|found| found.allow_non_json);
        }
        let series = definition.and_then(|found| Series::of(&found.kind, &mut routes));
        let of_fallback = fallback.iter().flat_map(|fallback| fallback.others.iter().chain([&fallback.rule]));
        twin_paths.extend(routes.iter().chain(of_fallback).flat_map(Rule::twin_paths));
        let template_reads = definition.map_or(0, |found| body_reads(&found.kind));
        let (hub_name, window_ms) = (hub_name.to_owned(), routing.window_ms(endpoint));
        Ok(Rules {
            routes,
            fallback,
            enrichments,
            enriches_from_twin,
            hub_name,
            twin_paths,
            template_reads,
            series,
            window_ms,
        })
    }

    /// The length of the routes' windows in milliseconds. With windows, [`Rules::evaluate`] makes no outputs: they come from
    /// an [`Aggregation`](crate::Aggregation).
    pub fn window_ms(&self) -> Option<u64> {
        self.window_ms
    }

    /// The routes that read a message.
    pub(crate) fn reading<'a>(&'a self, message: &'a Message) -> impl Iterator<Item = &'a Rule> {
        let source = message.source();
        self.routes.iter().filter(move |rule| source.is_some_and(|source| rule.reads(source, message)))
    }

    /// Whether the route with this name has a window, and reads the message.
    pub fn aggregates(&self, route: &str, message: &Message) -> bool {
        self.window_ms.is_some() && self.reading(message).any(|rule| *rule.name == *route)
    }

    /// Appends the outputs of a message, given each route with its outcome.
    pub(crate) fn append<'r>(
        &self,
        row: &MessageRow<'_>,
        outcomes: impl Iterator<Item = (&'r Rule, Outcome)>,
        outputs: &mut Vec<Output>,
    ) {
        let mut sink = Sink::new(self, row, outputs);
        for (rule, outcome) in outcomes {
            sink.spend_on_templates(&outcome);
            sink.add(rule, outcome);
        }
        sink.finish();
    }

    /// Whether the windows of a route follow the device's time. Results then wait for the end of the next window.
    pub fn has_device_time(&self) -> bool {
        self.routes.iter().any(Rule::has_device_time)
    }

    /// The paths in twins that [`Rules::evaluate`] can read.
    pub fn twin_paths(&self) -> &[Vec<String>] {
        &self.twin_paths
    }

    /// The kinds of partitions that the routes read. The names of streams are in lower case.
    pub fn origins(&self) -> Vec<Origin> {
        let mut origins = Vec::new();
        for origin in self.delivering().map(Rule::origin) {
            if !origins.contains(&origin) {
                origins.push(origin);
            }
        }
        origins
    }

    /// The names that the routes select, each once, in the order of the routes.
    pub fn selected_names(&self) -> Vec<String> {
        let mut known = BTreeSet::new();
        let names = self.routes.iter().flat_map(|rule| rule.declared.iter());
        names.filter(|name| known.insert(*name)).cloned().collect()
    }

    /// Whether [`Rules::evaluate`] can read the twin of the message's sender.
    pub fn needs_twin(&self, message: &Message) -> bool {
        if self.twin_paths.is_empty() {
            return false;
        }
        let others = self.fallback.iter().flat_map(|fallback| &fallback.others);
        let mut rules =
            self.delivering().chain(others).filter(|rule| rule.reads_twin || self.enriches_from_twin);
        message.origin == Origin::Devices && rules.any(|rule| message.source() == Some(rule.source))
    }

    /// Whether a route has a decoder, which can take milliseconds for one message.
    pub fn decodes(&self) -> bool {
        let others = self.fallback.iter().flat_map(|fallback| &fallback.others);
        self.routes.iter().chain(others).any(|rule| rule.decode.is_some())
    }

    /// Whether a route reads the message as a Sparkplug payload, and may therefore need the [`Birth`](crate::Birth) of its sender.
    pub fn needs_birth(&self, message: &Message) -> bool {
        let reads =
            |rule: &Rule| rule.decode == Some(Decode::Sparkplug) && rule.reads(Source::Topics, message);
        message.origin == Origin::Topics && self.routes.iter().any(reads)
    }

    /// Whether a message without outputs counts as unmatched. An event of the hub does so only if a route reads its source.
    pub fn could_match(&self, message: &Message) -> bool {
        message.source().is_some_and(|source| self.counts_source(source))
    }

    fn counts_source(&self, source: Source) -> bool {
        matches!(source, Source::DeviceMessages | Source::Topics | Source::Stream)
            || self.delivering().any(|rule| rule.source == source)
    }

    /// Appends the outputs of a message.
    ///
    /// All matching routes without `select` share one output. Each route with `select` makes its own outputs.
    pub fn evaluate(
        &self,
        message: &Message,
        inputs: Inputs<'_>,
        outputs: &mut Vec<Output>,
        counts: &mut Counts,
    ) {
        self.try_match(message, inputs, outputs, counts);
    }

    /// Does [`Rules::evaluate`], and returns [`Rules::could_match`]. It searches the message for its source only once.
    pub fn try_match(
        &self,
        message: &Message,
        inputs: Inputs<'_>,
        outputs: &mut Vec<Output>,
        counts: &mut Counts,
    ) -> bool {
        let Some(source) = message.source() else { return false };
        let mut counter = Counter { counts, counted: 0 };
        within(inputs.parse_bytes_max, |budget| {
            self.evaluate_row(source, &MessageRow::with(message, inputs, budget), outputs, &mut counter);
        });
        self.counts_source(source)
    }

    /// Whether the outputs of a message can differ between two twins. They can't if the conditions reject it before they read
    /// the twin, and the matching routes don't read it. This costs an evaluation.
    pub fn depends_on_twin(&self, message: &Message, inputs: Inputs<'_>) -> bool {
        let Some(source) = message.source() else { return false };
        within(inputs.parse_bytes_max, |budget| {
            let row = MessageRow::with(message, Inputs { twin: None, ..inputs }, budget);
            self.evaluate_row(
                source,
                &row,
                &mut Vec::new(),
                &mut Counter { counts: &mut Counts::default(), counted: 0 },
            );
            row.has_read_twin()
        })
    }

    fn evaluate_row(
        &self,
        source: Source,
        row: &MessageRow<'_>,
        outputs: &mut Vec<Output>,
        counter: &mut Counter<'_>,
    ) {
        if self.window_ms.is_some() {
            return;
        }
        let message = row.message;
        let mut sink = Sink::new(self, row, outputs);
        for rule in self.routes.iter().filter(|rule| rule.reads(source, message)) {
            sink.apply(rule, counter);
        }
        if let Some(Fallback { rule, others }) = &self.fallback
            && source == Source::DeviceMessages
            && sink.outputs.len() == sink.first
            && !others.iter().any(|other| other.matches(row))
        {
            // The endpoints of the other routes count their errors.
            row.take_counted_error();
            sink.apply(rule, counter);
        }
        sink.finish();
    }

    /// The routes that make outputs.
    fn delivering(&self) -> impl Iterator<Item = &Rule> {
        self.routes.iter().chain(self.fallback.iter().map(|fallback| &fallback.rule))
    }

    /// A path that the twin doesn't have is stamped as it was written, as in Azure IoT Hub.
    fn enrich(&self, row: &MessageRow<'_>) -> Vec<(String, String)> {
        let resolve = |(enrichment, value): &(Enrichment, EnrichmentValue)| {
            let resolved = match value {
                EnrichmentValue::Text => None,
                EnrichmentValue::HubName => Some(self.hub_name.clone()),
                EnrichmentValue::Twin(path) => {
                    row.twin().and_then(|twin| path.find(twin)).cloned().map(into_text)
                }
            };
            (enrichment.key.clone(), resolved.unwrap_or_else(|| enrichment.value.clone()))
        };
        self.enrichments.iter().map(resolve).collect()
    }
}

/// The paths in twins that the routes and enrichments can read, such as `["tags", "site"]`. A path may be repeated.
pub fn twin_paths(routing: &Routing) -> Vec<Vec<String>> {
    let fallback = Route { condition: routing.fallback_route.condition.clone(), ..Route::default() };
    let mut paths = Vec::new();
    for route in routing.routes.iter().chain([&fallback]).filter_map(|route| ParsedRoute::new(route).ok()) {
        paths.extend(twin_paths_of(&route));
    }
    for enrichment in &routing.enrichments {
        if let Ok(EnrichmentValue::Twin(path)) = EnrichmentValue::parse(&enrichment.value) {
            paths.push(path.0);
        }
    }
    paths
}

/// How often the templates of an endpoint read `$body` for one output.
fn body_reads(kind: &EndpointKind) -> usize {
    let in_paths = |paths: &Paths| {
        paths.below("$body").len() + paths.below(PAYLOAD).iter().filter(|names| !names.is_empty()).count()
    };
    let in_text = |text: &str| parse_template(text).map_or(0, |template| in_paths(template.paths()));
    let in_piece = |piece: Piece| match piece {
        Piece::Text(_) => 0,
        Piece::Value(expression, _) => in_paths(expression.paths()),
    };
    match kind {
        EndpointKind::Topic(setting) => in_text(&setting.topic),
        EndpointKind::Influxdb(setting) => in_text(&setting.measurement),
        EndpointKind::Webhook(setting) => {
            [setting.url_pieces(), setting.body_pieces()].into_iter().flatten().flatten().map(in_piece).sum()
        }
        _ => 0,
    }
}

fn parse(route: &Route) -> Result<Rule, InvalidRule> {
    Rule::new(route).map_err(|error| InvalidRule(format!("route {}: {error}", route.name)))
}

/// Counts each route once for a message, even if the evaluation is repeated with a larger budget.
struct Counter<'a> {
    counts: &'a mut Counts,
    /// How many routes have been counted.
    counted: usize,
}

/// Collects the outputs of one message.
struct Sink<'a> {
    rules: &'a Rules,
    row: &'a MessageRow<'a>,
    /// The position of the message's first output in `outputs`.
    first: usize,
    outputs: &'a mut Vec<Output>,
    has_unchanged: bool,
    /// How many routes have been applied.
    applied: usize,
    /// The memory that counts towards [`OUTPUT_BYTES`].
    bytes: usize,
    /// The fingerprint of the outputs so far.
    fingerprint: u32,
}

impl<'a> Sink<'a> {
    fn new(rules: &'a Rules, row: &'a MessageRow<'a>, outputs: &'a mut Vec<Output>) -> Sink<'a> {
        let first = outputs.len();
        Sink { rules, row, first, outputs, has_unchanged: false, applied: 0, bytes: 0, fingerprint: 0 }
    }

    fn apply(&mut self, rule: &Rule, counter: &mut Counter<'_>) {
        let budget = self.row.budget;
        if self.is_full() || budget.must_repeat() {
            return;
        }
        let outcome = rule.apply(self.row);
        let is_error = self.row.take_counted_error();
        self.spend_on_templates(&outcome);
        if budget.must_repeat() {
            return;
        }
        self.applied += 1;
        if self.applied > counter.counted {
            counter.counted = self.applied;
            counter.counts.add(&rule.name, !matches!(outcome, Outcome::NoMatch), is_error);
        }
        self.add(rule, outcome);
    }

    /// Templates read the body again for each further item.
    fn spend_on_templates(&self, outcome: &Outcome) {
        let Outcome::Selected(objects) = outcome else { return };
        let length = self.row.decoded_text().unwrap_or(&self.row.message.record.body).len();
        let items = objects.len() - 1;
        let excess = items.saturating_mul(length).saturating_sub(items.min(FREE_READS) * ENRICHED_BYTES_MAX);
        self.row.budget.spend(excess.saturating_mul(self.rules.template_reads));
    }

    fn add(&mut self, rule: &Rule, outcome: Outcome) {
        let start = self.outputs.len();
        self.add_outputs(rule, outcome);
        if let (Some(series), Some(added)) = (&self.rules.series, self.outputs.get_mut(start..)) {
            series.add_tags(rule, self.row, added);
        }
    }

    fn add_outputs(&mut self, rule: &Rule, outcome: Outcome) {
        match outcome {
            Outcome::Unchanged if !self.has_unchanged => {
                self.has_unchanged = true;
                // This output is the same for every route.
                self.add_to_fingerprint(0, 0);
                self.push(rule, Scope::Route, None, None);
            }
            Outcome::NoMatch | Outcome::Unchanged => {}
            Outcome::Selected(objects) => {
                for (item, object) in objects {
                    self.add_to_fingerprint(rule.identity, item.unwrap_or(0));
                    let (selected, defect) =
                        object.map_or_else(|reason| (None, Some(reason)), |object| (Some(object), None));
                    self.push(rule, item.map_or(Scope::Route, Scope::Element), selected, defect);
                }
            }
            Outcome::Defect(reason) => {
                // The ID of a window's result doesn't depend on whether it has a defect.
                self.add_to_fingerprint(rule.identity, if rule.series.is_some() { 0 } else { u32::MAX });
                self.push(rule, Scope::Route, None, Some(reason));
            }
        }
    }

    fn add_to_fingerprint(&mut self, route: u32, item: u32) {
        self.fingerprint = stable_hash([self.fingerprint, route, item].map(u32::to_le_bytes).as_flattened());
    }

    /// Marks the outputs of a message that has several outputs. If the message has exceeded its budget, one defect replaces them.
    fn finish(self) {
        if let Err(reason) = self.row.budget.check() {
            self.outputs.truncate(self.first);
            if self.row.budget.must_repeat() {
                return;
            }
            let whole = Output::new(self.row.message.clone());
            self.outputs.push(Output { scope: Scope::Message, defect: Some(reason), ..whole });
        }
        let outputs = &mut self.outputs[self.first..];
        let count = outputs.len() as u32;
        if count > 1 {
            if let Some(series) = &self.rules.series {
                series.name_routes(outputs);
            }
            for output in outputs {
                output.fingerprint = self.fingerprint;
                output.is_last = output.index + 1 == count;
            }
        }
    }

    fn bytes_max(&self) -> usize {
        (self.row.budget.bytes_max / 2).clamp(*OUTPUT_BYTES.start(), *OUTPUT_BYTES.end())
    }

    fn is_full(&self) -> bool {
        self.bytes > self.bytes_max()
    }

    /// Adds an output. Beyond the limit, one output with a defect replaces all outputs of the message.
    fn push(&mut self, rule: &Rule, scope: Scope, selected: Option<Bytes>, defect: Option<String>) {
        if self.is_full() {
            return;
        }
        let mut output = Output {
            message: self.row.message.clone(),
            index: (self.outputs.len() - self.first) as u32,
            fingerprint: 0,
            is_last: true,
            route: rule.name.clone(),
            scope,
            selected,
            declared: rule.declared.clone(),
            decode: rule.decode,
            decoded: self.row.decoded_text().cloned(),
            parse_bytes_max: self.row.budget.bytes_max,
            needs_body: self.rules.template_reads > 0,
            enrichments: self.rules.enrich(self.row),
            tags: Vec::new(),
            replaces_point: false,
            has_twin_values: rule.selects_twin || self.rules.enriches_from_twin,
            defect,
        };
        if !output.enrichments.is_empty()
            && rule.source == Source::DeviceMessages
            && output.size() > ENRICHED_BYTES_MAX
            && output.message.device().is_some()
        {
            let reason = format!("the message has more than {ENRICHED_BYTES_MAX} bytes with its enrichments");
            output.defect.get_or_insert(reason);
        }
        if output.index > 0 {
            let enriched: usize = output.enrichments.iter().map(|(key, value)| key.len() + value.len()).sum();
            self.bytes += size_of::<Output>() + output.selected.as_ref().map_or(0, Bytes::len) + enriched;
        }
        if self.is_full() {
            self.outputs.truncate(self.first);
            let reason =
                format!("the routes make more than {} bytes of outputs from this message", self.bytes_max());
            output =
                Output { index: 0, scope: Scope::Message, selected: None, defect: Some(reason), ..output };
        }
        self.outputs.push(output);
    }
}
