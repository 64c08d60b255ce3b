//! One parsed route: whether it reads a message, whether the message matches, and what the route selects.

pub(crate) mod groups;

use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;
use fleetline_query::{Expression, Projection, Row};
use fleetline_topics::matching;
use fleetline_types::partition_of_key;

use crate::body::BodyError;
use crate::budget::Budget;
use crate::row::{ItemRow, MessageRow};
use crate::series::Labeled;
use crate::setting::{Decode, InvalidField, ParsedRoute, Route, Source};
use crate::{Message, Origin};

/// The most outputs that a route makes from one message.
pub(crate) const OUTPUTS_MAX: usize = 25_000;
/// The most bytes of one selected object.
pub(crate) const OBJECT_BYTES_MAX: usize = 1 << 20;
/// The most bytes that a route selects from one message.
const SELECTED_BYTES_MAX: usize = 8 << 20;
/// A condition has few names for its length, so this many properties add one unit of work for each of its bytes.
const PROPERTIES_PER_BYTE: usize = 8;

#[derive(Clone, Debug)]
pub(crate) struct Rule {
    pub(crate) name: Arc<str>,
    /// A hash of the name, `each` and `groupBy`, for [`Output::fingerprint`](crate::Output::fingerprint).
    pub(crate) identity: u32,
    pub(crate) source: Source,
    pub(crate) filter: String,
    /// In lower case.
    stream: Arc<str>,
    pub(crate) decode: Option<Decode>,
    /// The option `allowNonJson` of the endpoint for which the route is evaluated.
    pub(crate) allows_non_json: bool,
    /// What that endpoint's tags tell apart, if it is InfluxDB with `timeField`.
    pub(crate) labeled: Labeled,
    pub(crate) parsed: ParsedRoute,
    /// The names in `select`.
    pub(crate) declared: Arc<[String]>,
    pub(crate) reads_twin: bool,
    /// Whether `each` or `select` reads the twin.
    pub(crate) selects_twin: bool,
    /// Whether the condition is evaluated for each element instead of once.
    filters_items: bool,
    window_ms: Option<u64>,
    /// Whether a window adds up the birth and the data messages of a Sparkplug sender, which have different topics.
    joins_births: bool,
    /// With a window: a text that is equal for the versions of the route whose aggregates can be added up.
    pub(crate) series: Option<Arc<str>>,
}

/// The dead letter of an item keeps the whole body, for a resend. If these copies exceed this size, the message becomes a single
/// dead letter.
const COPIED_BYTES_MAX: usize = 4 << 20;

/// The result of applying a route to a message.
pub(crate) enum Outcome {
    NoMatch,
    /// The message matches a route without `select`.
    Unchanged,
    /// One JSON object for each output, with the number of its item in `each`. The list is not empty. An output with a
    /// value that can't be converted has the reason instead, and doesn't affect the other outputs.
    Selected(Vec<(Option<u32>, Result<Bytes, String>)>),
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

/// Whether the outputs name the level of a Sparkplug topic that tells a birth from data.
fn selects_message_type(select: &Projection) -> bool {
    select.names().any(|name| {
        select.as_field(&name).is_some_and(|(path, level)| {
            matches!(&path.0[..], [root] if root.eq_ignore_ascii_case("$topic"))
                && matches!(level, None | Some(2))
        })
    })
}

impl Rule {
    pub(crate) fn new(route: &Route) -> Result<Rule, InvalidField> {
        let parsed = ParsedRoute::new(route)?;
        let selected =
            [parsed.each.as_ref().map(Expression::paths), parsed.select.as_ref().map(Projection::paths)];
        let selects_twin = selected.into_iter().flatten().any(|paths| paths.has_root("$twin"));
        let reads_twin =
            selects_twin || parsed.condition.as_ref().is_some_and(|found| found.paths().has_root("$twin"));
        let has_wildcards = parsed.each.as_ref().is_some_and(Expression::has_wildcards);
        let item_roots: &[&str] = if has_wildcards { &["$item", "$key", "$parent"] } else { &["$item"] };
        let reads_item = |found: &Expression| item_roots.iter().any(|root| found.paths().has_root(root));
        let filters_items = parsed.condition.as_ref().is_some_and(reads_item);
        let Route { name, each, group_by, select, decode, time, .. } = route;
        let identity = if group_by.is_empty() {
            format!("{name}\0{each}")
        } else {
            format!("{name}\0{each}\0{group_by}")
        };
        let joins_births = route.window_ms().is_some()
            && route.decode == Some(Decode::Sparkplug)
            && !parsed.select.as_ref().is_some_and(selects_message_type);
        Ok(Rule {
            name: route.name.as_str().into(),
            identity: stable_hash(identity.as_bytes()),
            source: route.source,
            filter: route.filter.clone(),
            stream: route.stream.to_ascii_lowercase().into(),
            decode: route.decode,
            allows_non_json: false,
            labeled: Labeled::default(),
            declared: parsed.select.iter().flat_map(Projection::names).collect(),
            parsed,
            reads_twin,
            selects_twin,
            filters_items,
            window_ms: route.window_ms(),
            joins_births,
            series: route
                .window_ms()
                .map(|length_ms| format!("{identity}\0{decode:?}\0{select}\0{time}\0{length_ms}").into()),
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
        row.begin_route(self.decode);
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

    pub(crate) fn select(&self) -> Option<&Projection> {
        self.parsed.select.as_ref()
    }

    fn outcome(&self, row: &MessageRow<'_>) -> Outcome {
        if !self.filters_items && !self.holds(row) {
            return Outcome::NoMatch;
        }
        let Some(select) = &self.parsed.select else { return Outcome::Unchanged };
        let Some(each) = &self.parsed.each else {
            let selected = self.project(select, row, row, OBJECT_BYTES_MAX);
            let single =
                |object| Outcome::Selected(vec![(None, self.unconverted(row).map_or(Ok(object), Err))]);
            return selected.map_or_else(Outcome::Defect, single);
        };
        if let Some(outcome) = self.select_items(select, each, row) {
            return outcome;
        }
        row.set_error();
        // A condition that reads the elements hasn't been evaluated, so the message may not be meant for this route.
        if !self.filters_items
            && each.paths().has_root("$body")
            && let Some(error) = self.refused_body(row)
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

    /// Like [`for_items`], for the items that fulfill the condition. It ends early if the budget is spent.
    fn for_matching_items(
        &self,
        each: &Expression,
        message: &MessageRow<'_>,
        mut visit: impl FnMut(u32, &dyn Row) -> ControlFlow<()>,
    ) -> bool {
        let item_work = self.item_work(message.message);
        for_items(each, message, message.budget, |item, row| {
            if !message.budget.spend(item_work) {
                return ControlFlow::Break(());
            }
            if self.filters_items && !self.holds(row) { ControlFlow::Continue(()) } else { visit(item, row) }
        })
    }

    /// `None` if the message doesn't have what `each` names.
    fn select_items(
        &self,
        select: &Projection,
        each: &Expression,
        message: &MessageRow<'_>,
    ) -> Option<Outcome> {
        let (mut objects, mut defect, mut room) = (Vec::new(), None, SELECTED_BYTES_MAX);
        let mut copied_bytes = 0;
        let is_found = self.for_matching_items(each, message, |item, row| {
            let selected = if objects.len() < OUTPUTS_MAX {
                self.project(select, message, row, room.min(OBJECT_BYTES_MAX))
            } else {
                Err(format!(
                    "the route {} makes more than {OUTPUTS_MAX} outputs from this message",
                    self.name
                ))
            };
            match selected {
                Ok(object) => {
                    room -= object.len();
                    let unconverted = self.unconverted(message);
                    if unconverted.is_some() {
                        copied_bytes += message.message.record.body.len();
                        if copied_bytes > COPIED_BYTES_MAX {
                            defect = unconverted;
                            return ControlFlow::Break(());
                        }
                    }
                    objects.push((Some(item), unconverted.map_or(Ok(object), Err)));
                    ControlFlow::Continue(())
                }
                Err(reason) => {
                    defect = Some(reason);
                    ControlFlow::Break(())
                }
            }
        });
        is_found.then_some(match defect.or_else(|| message.budget.check().err()) {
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
        if has_error && let Some(error) = self.refused_body(message) {
            return Err(self.unreadable(error));
        }
        object.map(Bytes::from).ok_or_else(|| self.too_large())
    }

    /// Why the values that were evaluated since the last call are wrong, if a conversion has failed.
    pub(crate) fn unconverted(&self, message: &MessageRow<'_>) -> Option<String> {
        Some(format!("the route {} {}", self.name, message.take_unconverted()?))
    }

    fn too_large(&self) -> String {
        format!(
            "the route {} selects more than {OBJECT_BYTES_MAX} bytes for one output, or more than {SELECTED_BYTES_MAX} bytes \
             from this message",
            self.name
        )
    }

    /// Why the body has no fields, unless the endpoint allows that.
    fn refused_body<'r>(&self, message: &'r MessageRow<'_>) -> Option<&'r BodyError> {
        let is_non_json = |error: &BodyError| {
            matches!(error, BodyError::ContentType | BodyError::Encoding | BodyError::Syntax(_))
        };
        message.body().err().filter(|error| !(self.allows_non_json && is_non_json(error)))
    }

    fn unreadable(&self, error: &BodyError) -> String {
        format!("the route {} selects from the body, but {error}", self.name)
    }
}

/// Visits the items that `each` names, with their numbers. Returns `false` if the message doesn't have what `each` names.
pub(crate) fn for_items(
    each: &Expression,
    message: &dyn Row,
    budget: &Budget,
    mut visit: impl FnMut(u32, &dyn Row) -> ControlFlow<()>,
) -> bool {
    let mut visited = 0;
    each.for_each(message, |item| {
        visited += 1;
        visit(visited - 1, &ItemRow { message, budget, item, has_wildcards: each.has_wildcards() })
    })
}
