//! [`Series`], which finds the tags that keep the points of an InfluxDB endpoint with `timeField` apart.
//!
//! InfluxDB keeps one point for each measurement, tag set and time. So a point gets the tags `sender`, `module`, `component`,
//! `group`, `item` and `route`, each only if the endpoint's own tags don't already make that difference.
//!
//! Invariant: an added tag has a value of the output itself, so a resent output can't take the place of another output.
//!
//! Not here: points with the enqueued time, which is different for each output.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::ops::ControlFlow;

use fleetline_iothub::bag::SystemProperty;
use fleetline_query::{JsonText, Path, Row, TemplatePart, TextTemplate, parse_time_zone};
use fleetline_values::time::{Time, TimeReader};

use crate::message::{SystemField, into_text, text};
use crate::row::MessageRow;
use crate::rule::{OBJECT_BYTES_MAX, Rule, for_items};
use crate::setting::{EndpointKind, Source, parse_template};
use crate::{Message, Output, Scope};

/// The most bytes of the values of `groupBy`. A window leaves out larger groups.
const GROUP_BYTES_MAX: usize = 4096;
/// The system properties that can be the key of a message.
const SENDER_FIELDS: [SystemField; 3] =
    [SystemField::DeviceId, SystemField::Topic, SystemField::PartitionKey];
/// The tags for the parts of a device.
const PARTS: [(&str, SystemProperty); 2] =
    [("module", SystemProperty::ConnectionModuleId), ("component", SystemProperty::Component)];

/// What makes a series in one endpoint.
#[derive(Debug)]
pub(crate) struct Series {
    /// The endpoint's tags, and the names that its measurement reads.
    labels: Vec<String>,
    time_field: String,
    times: TimeReader,
    has_sender_tag: bool,
}

/// What the endpoint's tags and measurement tell apart in the outputs of one route. It follows from the expressions alone.
#[derive(Clone, Debug, Default)]
pub(crate) struct Labeled {
    /// The system properties that they contain unchanged.
    fields: Vec<SystemField>,
    /// They identify a topic with at most this many levels.
    topic_levels: usize,
    has_group: bool,
    /// Whether they or the time depend on the item of `each`.
    reads_item: bool,
}

impl Labeled {
    fn names_sender(&self, message: &Message) -> bool {
        let is_key = |field: &SystemField| {
            message
                .system_value(*field)
                .is_some_and(|value| into_text(value).as_bytes() == &message.key()[..])
        };
        self.fields.iter().filter(|field| SENDER_FIELDS.contains(field)).any(is_key)
            || (self.topic_levels > 0
                && message.key().split(|byte| *byte == b'/').count() <= self.topic_levels)
    }
}

/// The labels and the time of a point. The time is in nanoseconds, or else as it was written.
type Place = (Vec<Option<String>>, Result<i128, String>);

impl Series {
    /// `None` unless the endpoint writes points with the sender's time. Sets [`Rule::labeled`] of its routes.
    pub(crate) fn of(kind: &EndpointKind, routes: &mut [Rule]) -> Option<Series> {
        let EndpointKind::Influxdb(setting) = kind else { return None };
        if setting.time_field.is_empty() {
            return None;
        }
        let measurement = parse_template(&setting.measurement).ok();
        let mut labels = setting.tags.clone();
        labels.extend(
            measurement.iter().flat_map(|template| template.paths().all()).map(|path| path.0.join("_")),
        );
        let series = Series {
            labels,
            time_field: setting.time_field.clone(),
            times: TimeReader { zone: parse_time_zone(&setting.time_zone), date_order: None },
            has_sender_tag: setting.sender_tag,
        };
        let filters: BTreeSet<&String> =
            routes.iter().filter(|rule| rule.source == Source::Topics).map(|rule| &rule.filter).collect();
        let is_filter_shared = filters.len() == 1;
        for rule in routes {
            rule.labeled = series.labeled(rule, &setting.tags, measurement.as_ref(), is_filter_shared);
        }
        Some(series)
    }

    /// The wildcard levels identify a topic only if all routes for topics have the same filter.
    fn labeled(
        &self,
        rule: &Rule,
        tags: &[String],
        measurement: Option<&TextTemplate>,
        is_filter_shared: bool,
    ) -> Labeled {
        let Some(select) = rule.select() else { return Labeled::default() };
        let (mut names, mut fields) = (tags.to_vec(), Vec::new());
        for part in measurement.into_iter().flat_map(TextTemplate::parts) {
            let TemplatePart::Value(value) = part else { continue };
            match value.as_field() {
                Some((path, None)) if rule.declared.contains(&path.to_string()) => {
                    names.push(path.to_string())
                }
                field => fields.extend(field),
            }
        }
        fields.extend(names.iter().filter_map(|name| select.as_field(name)));
        let fields: Vec<(SystemField, Option<usize>)> =
            fields.into_iter().filter_map(|(path, index)| Some((system_field(path)?, index))).collect();

        let filter: Vec<&str> = rule.filter.split('/').collect();
        let is_known = |at: &usize| {
            filter.get(*at).is_some_and(|level| !matches!(*level, "+" | "#"))
                || fields.contains(&(SystemField::Topic, Some(*at)))
        };
        let has_levels = rule.source == Source::Topics && is_filter_shared;

        names.push(self.time_field.clone());
        let is_item = |path: &Path| {
            let root = path.0.first().map_or("", String::as_str);
            ["$item", "$key", "$parent"].iter().any(|name| root.eq_ignore_ascii_case(name))
        };
        let is_in_place = |name: &String| {
            let mut rests =
                self.labels.iter().chain([&self.time_field]).filter_map(|it| it.strip_prefix(name.as_str()));
            rests.any(|rest| rest.is_empty() || rest.starts_with('_'))
        };
        Labeled {
            fields: fields.iter().filter(|(_, index)| index.is_none()).map(|(field, _)| *field).collect(),
            topic_levels: if has_levels {
                (0..filter.len() + fields.len()).take_while(is_known).count()
            } else {
                0
            },
            has_group: rule.parsed.group_by.as_ref().is_none_or(|key| select.selects_key(key, &names)),
            reads_item: select.names_reading(is_item).iter().any(is_in_place),
        }
    }

    /// Adds all tags except `route` to the outputs that a route has made from one message.
    pub(crate) fn add_tags(&self, rule: &Rule, row: &MessageRow<'_>, outputs: &mut [Output]) {
        if outputs.iter().all(|output| output.defect.is_some()) {
            return;
        }
        let (message, labeled, has_window) = (row.message, &rule.labeled, rule.series.is_some());
        let mut shared = Vec::new();
        // Without `select`, each point has the tag `sender` anyway.
        if self.has_sender_tag && rule.select().is_some() && !labeled.names_sender(message) {
            shared.push(("sender", text(&rule.sender_of(message))));
        }
        // A window adds up the parts of a device, unless they are in its groups.
        for (name, property) in PARTS.into_iter().filter(|_| self.has_sender_tag && !has_window) {
            if !labeled.fields.contains(&SystemField::Stored(property)) {
                shared.extend(message.device_property(property).map(|value| (name, text(value))));
            }
        }
        let (name, own) = if has_window {
            ("group", groups_of(rule, row))
        } else {
            ("item", self.items_of(rule, row, outputs))
        };
        for output in outputs.iter_mut().filter(|output| output.defect.is_none()) {
            output.replaces_point = has_window;
            let own = own.get(&item_of(output)).map(|value| (name, value));
            let tags = shared.iter().map(|(name, value)| (*name, value)).chain(own);
            for (name, value) in tags.filter(|(_, value)| !value.is_empty()) {
                self.add(output, name, value);
            }
        }
    }

    /// The values of the tag `item`, by the numbers of the items.
    ///
    /// Items with their own time or labels get it only if they share their place. Otherwise each position in an uploaded buffer
    /// would start a series. Their fields and their defects make no difference.
    fn items_of(
        &self,
        rule: &Rule,
        message: &MessageRow<'_>,
        outputs: &[Output],
    ) -> BTreeMap<Option<u32>, String> {
        let (Some(each), Some(select)) = (&rule.parsed.each, rule.select()) else { return BTreeMap::new() };
        let mut places: BTreeMap<Option<Place>, Vec<(Option<u32>, String)>> = BTreeMap::new();
        let mut outputs = outputs.iter().peekable();
        for_items(each, message, message.budget, |item, row| {
            let Some(output) = outputs.next_if(|output| output.scope == Scope::Element(item)) else {
                return ControlFlow::Continue(());
            };
            let place = rule.labeled.reads_item.then(|| {
                let object =
                    output.selected.clone().or_else(|| select.project(row, OBJECT_BYTES_MAX).map(Into::into));
                self.place(&JsonText::parse(&object?)?, message.message)
            });
            // An item without a time gets the enqueued time.
            if !matches!(place, Some(None)) {
                let key = if each.has_wildcards() { keys_of(row) } else { item.to_string() };
                places.entry(place.flatten()).or_default().push((Some(item), key));
            }
            ControlFlow::Continue(())
        });
        // The route has counted its errors already.
        message.take_counted_error();
        places
            .into_iter()
            .filter(|(place, items)| place.is_none() || items.len() > 1)
            .flat_map(|(_, items)| items)
            .collect()
    }

    /// `None` if the selected object has no time.
    fn place(&self, object: &JsonText, message: &Message) -> Option<Place> {
        let text = |name: &String| field(object, name).and_then(JsonText::unquoted).map(Cow::into_owned);
        let written = text(&self.time_field)?;
        let nanos = self.times.read(&written, message.enqueued.0).ok().map(Time::unix_nanos);
        Some((self.labels.iter().map(text).collect(), nanos.ok_or(written)))
    }

    /// Adds the tag `route` to the outputs of one message with which several routes would write different values to one field.
    pub(crate) fn name_routes(&self, outputs: &mut [Output]) {
        if outputs.is_sorted_by(|one, other| one.route == other.route) {
            return;
        }
        let mut points: BTreeMap<_, Vec<(usize, JsonText)>> = BTreeMap::new();
        for (at, output) in outputs.iter().enumerate().filter(|(_, output)| output.defect.is_none()) {
            let Some(object) = output.selected.as_ref().and_then(JsonText::parse) else { continue };
            if let Some(place) = self.place(&object, &output.message) {
                points.entry((place, output.tags.clone())).or_default().push((at, object));
            }
        }
        for point in points.values() {
            let mut known = BTreeMap::new();
            let mut members = point.iter().flat_map(|(_, object)| object.members().unwrap_or_default());
            if members.any(|(name, value)| {
                !value.is_null() && *known.entry(name).or_insert(value.as_str()) != value.as_str()
            }) {
                for (at, _) in point {
                    let route = outputs[*at].route.clone();
                    self.add(&mut outputs[*at], "route", &route);
                }
            }
        }
    }

    /// A name that the endpoint or the route uses gets underscores. The line protocol can't express all characters of a value.
    fn add(&self, output: &mut Output, name: &str, value: &str) {
        let mut name = name.to_owned();
        // `tags` can name the added tag `sender` itself.
        let is_label = |name: &String| {
            self.labels.contains(name) && (name != "sender" || output.enrichment(name).is_some())
        };
        while is_label(&name) || output.declared.contains(&name) {
            name.push('_');
        }
        let mut text = String::new();
        for character in value.chars() {
            if character == '\\' || character.is_control() {
                // Writing to a string can't fail.
                let _ = write!(text, "%{:02X}", u32::from(character));
            } else {
                text.push(character);
            }
        }
        output.tags.push((name, text));
    }
}

/// The value with this name in a point. The name of a nested value is its path, joined by underscores.
fn field<'a>(value: &'a JsonText, name: &str) -> Option<&'a JsonText> {
    let child = |key: &str| value.member(key).or_else(|| value.elements()?.get(key.parse::<usize>().ok()?));
    child(name)
        .or_else(|| name.match_indices('_').find_map(|(at, _)| field(child(&name[..at])?, &name[at + 1..])))
}

fn system_field(path: &Path) -> Option<SystemField> {
    let [root] = &path.0[..] else { return None };
    SystemField::named(root.strip_prefix('$')?)
}

fn item_of(output: &Output) -> Option<u32> {
    if let Scope::Element(item) = output.scope { Some(item) } else { None }
}

/// The `$key` of an item's parents and of the item, separated by dots.
fn keys_of(item: &dyn Row) -> String {
    let (mut keys, mut path) = (Vec::new(), Path(vec!["$key".to_owned()]));
    while let Some(key) = item.field(&path).map(Cow::into_owned) {
        keys.insert(0, into_text(key));
        path.0.insert(0, "$parent".to_owned());
    }
    keys.join(".")
}

/// The value of the tag `group` for the message, or for each of its items by its number. A group of only nulls has none.
fn groups_of(rule: &Rule, message: &MessageRow<'_>) -> BTreeMap<Option<u32>, String> {
    let mut groups = BTreeMap::new();
    let Some(key) = rule.parsed.group_by.as_ref().filter(|_| !rule.labeled.has_group) else { return groups };
    let mut visit = |item: Option<u32>, row: &dyn Row| {
        let list = key.of(row, GROUP_BYTES_MAX).map(|key| format!("[{}]", key.trim_end_matches(',')));
        let list = list.and_then(|list| JsonText::parse(&list.into()));
        let values = list.as_ref().and_then(JsonText::elements).unwrap_or_default();
        if !values.iter().all(JsonText::is_null) {
            let texts: Vec<_> =
                values.iter().map(|value| value.unquoted().unwrap_or(value.as_str().into())).collect();
            groups.insert(item, texts.join(","));
        }
        ControlFlow::Continue(())
    };
    rule.begin(message);
    match &rule.parsed.each {
        Some(each) => _ = for_items(each, message, message.budget, |item, row| visit(Some(item), row)),
        None => _ = visit(None, message),
    }
    groups
}
