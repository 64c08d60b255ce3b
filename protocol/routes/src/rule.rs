//! One parsed route: whether it reads a message, whether the message matches, and what the route selects.

use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;
use fleetline_query::{Expression, Projection, Row, Totals};
use fleetline_topics::matching;
use fleetline_types::partition_of_key;

use crate::body::BodyError;
use crate::row::{ItemRow, MessageRow};
use crate::setting::{DataRules, Decode, InvalidField, ParsedRoute, Route, Routing, Source};
use crate::{Message, Origin};

/// The most outputs that a route makes from one message.
const OUTPUTS_MAX: usize = 1000;
/// The most bytes that a route selects from one message.
const SELECTED_BYTES_MAX: usize = 1 << 20;
/// A condition has few names for its length, so this many properties add one unit of work for each of its bytes.
const PROPERTIES_PER_BYTE: usize = 8;

#[derive(Clone, Debug)]
pub(crate) struct Rule {
    pub(crate) name: Arc<str>,
    /// A hash of the name and of `each`, for [`Output::fingerprint`](crate::Output::fingerprint).
    pub(crate) identity: u32,
    pub(crate) source: Source,
    filter: String,
    /// In lower case.
    stream: Arc<str>,
    pub(crate) decode: Option<Decode>,
    /// Those of the endpoint for which the route is evaluated.
    data_rules: DataRules,
    parsed: ParsedRoute,
    pub(crate) reads_twin: bool,
    /// Whether the condition is evaluated for each element instead of once.
    filters_items: bool,
    /// With a window: a text that is equal for the versions of the route whose aggregates can be added up.
    pub(crate) series: Option<Arc<str>>,
}

/// The result of applying a route to a message.
pub(crate) enum Outcome {
    NoMatch,
    /// The message matches a route without `select`.
    Unchanged,
    /// One JSON object for each output, with the number of its item in `each`. The list is not empty.
    Selected(Vec<(Option<u32>, Bytes)>),
    /// The message matches, but its body can't be read, or its outputs exceed a limit.
    Defect(String),
}

/// A hash that is the same in every release, and is never 0.
pub(crate) fn stable_hash(bytes: &[u8]) -> u32 {
    partition_of_key(bytes, u32::MAX).0 + 1
}

/// The paths in twins that a route can read.
pub(crate) fn twin_paths_of(route: &ParsedRoute) -> Vec<Vec<String>> {
    let expressions = [&route.condition, &route.each].into_iter().flatten().map(|found| found.paths());
    let all = expressions.chain(route.select.as_ref().map(Projection::paths));
    all.flat_map(|paths| paths.below("$twin")).collect()
}

/// The data rules of a route's endpoints, each once. A message matches the route if it matches by any of them.
pub(crate) fn data_rules_of(routing: &Routing, route: &Route) -> &'static [DataRules] {
    let has = |rules| route.endpoint_names.iter().any(|name| routing.data_rules(name) == rules);
    match (has(DataRules::Strict), has(DataRules::Lenient)) {
        (_, false) => &[DataRules::Strict],
        (false, true) => &[DataRules::Lenient],
        (true, true) => &[DataRules::Strict, DataRules::Lenient],
    }
}

impl Rule {
    pub(crate) fn new(route: &Route, data_rules: DataRules) -> Result<Rule, InvalidField> {
        let parsed = ParsedRoute::new(route)?;
        let expressions = [&parsed.condition, &parsed.each].into_iter().flatten().map(|found| found.paths());
        let reads_twin = expressions
            .chain(parsed.select.as_ref().map(Projection::paths))
            .any(|paths| paths.has_root("$twin"));
        let has_wildcards = parsed.each.as_ref().is_some_and(Expression::has_wildcards);
        let item_roots: &[&str] = if has_wildcards { &["$item", "$key", "$parent"] } else { &["$item"] };
        let reads_item = |found: &Expression| item_roots.iter().any(|root| found.paths().has_root(root));
        let filters_items = parsed.condition.as_ref().is_some_and(reads_item);
        Ok(Rule {
            name: route.name.as_str().into(),
            identity: stable_hash(format!("{}\0{}", route.name, route.each).as_bytes()),
            source: route.source,
            filter: route.filter.clone(),
            stream: route.stream.to_ascii_lowercase().into(),
            decode: route.decode,
            data_rules,
            parsed,
            reads_twin,
            filters_items,
            series: route
                .window_ms()
                .map(|_| format!("{}\0{:?}\0{}", route.name, route.decode, route.select).into()),
        })
    }

    pub(crate) fn origin(&self) -> Origin {
        match self.source {
            Source::Topics => Origin::Topics,
            Source::Stream => Origin::Stream(self.stream.clone()),
            _ => Origin::Devices,
        }
    }

    pub(crate) fn twin_paths(&self) -> Vec<Vec<String>> {
        twin_paths_of(&self.parsed)
    }

    pub(crate) fn selected_names(&self) -> impl Iterator<Item = String> {
        self.parsed.select.iter().flat_map(Projection::names)
    }

    /// Whether the route reads a message whose [`Message::source`] is `source`.
    pub(crate) fn reads(&self, source: Source, message: &Message) -> bool {
        source == self.source
            && match &message.origin {
                Origin::Devices => true,
                Origin::Topics => message.topic().is_some_and(|topic| matching::matches(&self.filter, topic)),
                Origin::Stream(name) => name.eq_ignore_ascii_case(&self.stream),
            }
    }

    /// Makes this the current route of the row.
    pub(crate) fn begin(&self, row: &MessageRow<'_>) {
        row.begin_route(self.decode, self.data_rules);
    }

    /// Whether the route makes any output from a message that it reads.
    pub(crate) fn matches(&self, row: &MessageRow<'_>) -> bool {
        if self.parsed.each.is_some() || self.decode.is_some() {
            return !matches!(self.apply(row), Outcome::NoMatch);
        }
        self.begin(row);
        self.holds(row)
    }

    /// Evaluates the route for a message that it reads. A body that can't be decoded is a defect, unless the condition
    /// rejects the message without reading it.
    pub(crate) fn apply(&self, row: &MessageRow<'_>) -> Outcome {
        self.begin(row);
        let outcome = self.outcome(row);
        if !matches!(outcome, Outcome::NoMatch) && row.decoded_text().is_some() {
            return outcome;
        }
        let Some(error) = row.decode_error() else { return outcome };
        row.set_error();
        Outcome::Defect(format!("the route {} decodes the body, but {error}", self.name))
    }

    /// Whether a message that the route reads counts in its window. A body that can't be read has no values.
    pub(crate) fn aggregates(&self, row: &MessageRow<'_>) -> bool {
        self.begin(row);
        self.holds(row)
    }

    pub(crate) fn select(&self) -> Option<&Projection> {
        self.parsed.select.as_ref()
    }

    /// The object that a route with a window selects, or why there is none.
    pub(crate) fn project_totals(&self, row: &dyn Row, totals: &Totals) -> Result<Bytes, String> {
        let object = self.select().and_then(|select| select.project_totals(row, totals, SELECTED_BYTES_MAX));
        object.map(Bytes::from).ok_or_else(|| self.too_large())
    }

    fn outcome(&self, row: &MessageRow<'_>) -> Outcome {
        if !self.filters_items && !self.holds(row) {
            return Outcome::NoMatch;
        }
        let Some(select) = &self.parsed.select else { return Outcome::Unchanged };
        let Some(each) = &self.parsed.each else {
            let selected = self.project(select, row, row, SELECTED_BYTES_MAX);
            return selected.map_or_else(Outcome::Defect, |object| Outcome::Selected(vec![(None, object)]));
        };
        if let Some(outcome) = self.select_items(select, each, row) {
            return outcome;
        }
        row.set_error();
        // A condition that reads the elements hasn't been evaluated, so the message may not be meant for this route.
        if self.data_rules.is_strict()
            && !self.filters_items
            && each.paths().has_root("$body")
            && let Err(error) = row.body()
        {
            return Outcome::Defect(self.unreadable(error));
        }
        Outcome::NoMatch
    }

    fn holds(&self, row: &dyn Row) -> bool {
        self.parsed.condition.as_ref().is_none_or(|condition| condition.holds(row))
    }

    /// The work of the condition for one item, without that of its functions. Any name in it can search all properties.
    fn item_work(&self, message: &Message) -> usize {
        let Some(condition) = self.parsed.condition.as_ref().filter(|_| self.filters_items) else { return 0 };
        condition.text().len() * (1 + message.record.property_slices().count() / PROPERTIES_PER_BYTE)
    }

    /// `None` if the message doesn't have what `each` names.
    fn select_items(
        &self,
        select: &Projection,
        each: &Expression,
        message: &MessageRow<'_>,
    ) -> Option<Outcome> {
        let (mut objects, mut defect) = (Vec::new(), None);
        let (mut room, mut visited) = (SELECTED_BYTES_MAX, 0_u32);
        let (budget, item_work) = (message.budget, self.item_work(message.message));
        let is_found = each.for_each(message, |item| {
            if !budget.spend(item_work) {
                defect = budget.check().err();
                return ControlFlow::Break(());
            }
            let row = ItemRow { message, budget, item, has_wildcards: each.has_wildcards() };
            visited += 1;
            if self.filters_items && !self.holds(&row) {
                return ControlFlow::Continue(());
            }
            let selected = if objects.len() < OUTPUTS_MAX {
                self.project(select, message, &row, room)
            } else {
                Err(format!(
                    "the route {} makes more than {OUTPUTS_MAX} outputs from this message",
                    self.name
                ))
            };
            match selected {
                Ok(object) => {
                    room -= object.len();
                    objects.push((Some(visited - 1), object));
                    ControlFlow::Continue(())
                }
                Err(reason) => {
                    defect = Some(reason);
                    ControlFlow::Break(())
                }
            }
        });
        is_found.then_some(match defect {
            Some(reason) => Outcome::Defect(reason),
            None if objects.is_empty() => Outcome::NoMatch,
            None => Outcome::Selected(objects),
        })
    }

    /// The selected object, or why there is none. `row` is `message` or one of its elements.
    fn project(
        &self,
        select: &Projection,
        message: &MessageRow<'_>,
        row: &dyn Row,
        bytes_max: usize,
    ) -> Result<Bytes, String> {
        let had_error = message.take_error();
        let object = select.project(row, bytes_max);
        let has_error = message.take_error();
        if had_error || has_error {
            message.set_error();
        }
        if has_error
            && self.data_rules.is_strict()
            && let Err(error) = message.body()
        {
            return Err(self.unreadable(error));
        }
        object.map(Bytes::from).ok_or_else(|| self.too_large())
    }

    fn too_large(&self) -> String {
        format!("the route {} selects more than {SELECTED_BYTES_MAX} bytes from this message", self.name)
    }

    fn unreadable(&self, error: &BodyError) -> String {
        format!("the route {} selects from the body, but {error}", self.name)
    }
}
