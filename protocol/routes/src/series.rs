//! [`Series`], which finds the tags that keep the points of an InfluxDB endpoint with `timeField` apart.
//!
//! InfluxDB keeps one point for each measurement, tag set and time. So a point gets the tags `sender`, `module`, `group` and `item`,
//! each only if the endpoint's own tags don't already make that difference.
//!
//! Not here: points with the enqueued time, which is different for each output.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::ops::ControlFlow;

use fleetline_query::{JsonText, Row};

use crate::row::MessageRow;
use crate::rule::{Rule, for_items};
use crate::setting::{EndpointKind, Source, parse_template};
use crate::{Message, Output};

/// The most bytes of the values of `groupBy`. A window leaves out larger groups.
const GROUP_BYTES_MAX: usize = 4096;

/// What makes a series in one endpoint.
#[derive(Debug)]
pub(crate) struct Series {
    /// The endpoint's tags, and the names that its measurement reads.
    labels: Vec<String>,
    time_field: String,
    has_sender_tag: bool,
    /// The levels with wildcards in the filter that all routes for topics share. These levels identify a topic.
    wildcards: Option<Wildcards>,
}

/// The point that several outputs of a message share, and how many outputs have had to leave it.
#[derive(Default)]
struct Point {
    fields: BTreeMap<String, String>,
    count: u32,
}

#[derive(Debug)]
struct Wildcards(Vec<bool>);

impl Wildcards {
    /// The levels of a matching topic that the filter leaves open. A final `#` stands for all further levels.
    fn levels<'t>(&self, topic: &'t str) -> impl Iterator<Item = &'t str> {
        let is_open = |at: usize| self.0.get(at).copied().unwrap_or(true);
        topic.split('/').enumerate().filter(move |(at, _)| is_open(*at)).map(|(_, level)| level)
    }
}

impl Series {
    /// `None` unless the endpoint writes points with the sender's time.
    pub(crate) fn of(kind: &EndpointKind, routes: &[Rule]) -> Option<Series> {
        let EndpointKind::Influxdb(setting) = kind else { return None };
        if setting.time_field.is_empty() {
            return None;
        }
        let mut labels = setting.tags.clone();
        if let Ok(template) = parse_template(&setting.measurement) {
            labels.extend(template.paths().all().map(|path| path.0.join("_")));
        }
        let mut filters = routes.iter().filter(|rule| rule.source == Source::Topics).map(|rule| &rule.filter);
        let shared = filters.next().filter(|first| filters.all(|other| other == *first));
        Some(Series {
            labels,
            time_field: setting.time_field.clone(),
            has_sender_tag: setting.sender_tag,
            wildcards: shared
                .map(|filter| Wildcards(filter.split('/').map(|level| matches!(level, "+" | "#")).collect())),
        })
    }

    /// Adds the tags `sender`, `module` and `group` to the outputs that a route has made from one message.
    pub(crate) fn add_tags(&self, rule: &Rule, row: &MessageRow<'_>, outputs: &mut [Output]) {
        let groups = groups_of(rule, row);
        for output in outputs.iter_mut().filter(|output| output.defect.is_none()) {
            let object = output.selected.as_ref().and_then(JsonText::parse);
            let values: Vec<Cow<'_, str>> =
                self.labels.iter().filter_map(|name| field(object.as_ref()?, name)?.unquoted()).collect();
            let is_label = |text: &str| values.iter().any(|value| value == text);
            // A value of the body names the sender only by chance.
            let reads = |root: &str| rule.select().is_some_and(|select| select.paths().has_root(root));
            let message = row.message;
            let mut tags = Vec::new();
            // Without `select`, each point has the tag `sender` anyway.
            if self.has_sender_tag && object.is_some() && !self.names_sender(message, &reads, &is_label) {
                tags.push(("sender", String::from_utf8_lossy(message.key()).into_owned()));
            }
            if self.has_sender_tag
                && rule.series.is_none()
                && let Some((_, module)) = message.sender()
                && !(reads("$connectionModuleId") && is_label(&module))
            {
                tags.push(("module", module));
            }
            let item = if let crate::Scope::Element(item) = output.scope { Some(item) } else { None };
            if let Some(group) =
                groups.get(&item).filter(|group| !group.iter().flatten().all(|text| is_label(text)))
            {
                let texts: Vec<&str> = group.iter().map(|text| text.as_deref().unwrap_or("null")).collect();
                tags.push(("group", texts.join(",")));
            }
            for (name, value) in tags.into_iter().filter(|(_, value)| !value.is_empty()) {
                self.add(output, name, &value);
            }
        }
    }

    fn names_sender(
        &self,
        message: &Message,
        reads: &dyn Fn(&str) -> bool,
        is_label: &dyn Fn(&str) -> bool,
    ) -> bool {
        let key = String::from_utf8_lossy(message.key());
        if message.source() == Some(Source::Topics) {
            let has_levels = |wildcards: &Wildcards| {
                wildcards.levels(&key).all(|level| reads("$topic") && is_label(level))
            };
            return (reads("$topic") && is_label(&key)) || self.wildcards.as_ref().is_some_and(has_levels);
        }
        ["$connectionDeviceId", "$partitionKey", "$topic"].into_iter().any(reads) && is_label(&key)
    }

    /// Numbers the outputs of one message that would overwrite a value of an earlier output, with the tag `item`.
    pub(crate) fn number_items(&self, outputs: &mut [Output]) {
        let mut points: BTreeMap<Vec<Option<String>>, Point> = BTreeMap::new();
        for output in outputs.iter_mut().filter(|output| output.defect.is_none()) {
            let Some(object) = output.selected.as_ref().and_then(JsonText::parse) else { continue };
            let text = |name: &String| field(&object, name).and_then(JsonText::unquoted).map(Cow::into_owned);
            let Some(time) = text(&self.time_field) else { continue };
            let added = output.tags.iter().map(|(_, value)| Some(value.clone()));
            let identity = self.labels.iter().map(text).chain(added).chain([Some(time)]).collect();
            let Point { fields, count } = points.entry(identity).or_default();
            let members = object.members().unwrap_or_default().iter().filter(|(_, value)| !value.is_null());
            if members
                .clone()
                .any(|(name, value)| fields.get(name).is_some_and(|known| known != value.as_str()))
            {
                *count += 1;
                self.add(output, "item", &count.to_string());
            } else {
                fields.extend(members.map(|(name, value)| (name.clone(), value.as_str().to_owned())));
            }
        }
    }

    /// A name that the endpoint or the route uses gets underscores. The line protocol can't express all characters of a value.
    fn add(&self, output: &mut Output, name: &str, value: &str) {
        let mut name = name.to_owned();
        while self.labels.contains(&name) || output.declared.contains(&name) {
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

/// The values of `groupBy` for the message, or for each of its items by its number. `None` stands for null.
fn groups_of(rule: &Rule, message: &MessageRow<'_>) -> BTreeMap<Option<u32>, Vec<Option<String>>> {
    let mut groups = BTreeMap::new();
    let Some(key) = &rule.parsed.group_by else { return groups };
    let mut visit = |item: Option<u32>, row: &dyn Row| {
        let list = key.of(row, GROUP_BYTES_MAX).map(|key| format!("[{}]", key.trim_end_matches(',')));
        if let Some(list) = list.and_then(|list| JsonText::parse(&list.into())) {
            let text = |value: &JsonText| {
                (!value.is_null())
                    .then(|| value.unquoted().map_or_else(|| value.as_str().to_owned(), Cow::into_owned))
            };
            groups.insert(item, list.elements().unwrap_or_default().iter().map(text).collect());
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
