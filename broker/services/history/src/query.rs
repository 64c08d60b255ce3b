//! A history query, and the parameters of a request that describe it.
//!
//! A query is sent to another node as JSON. A node rejects a member that it doesn't know, so it never ignores a later
//! release's filter.

use std::ops::Range;

use fleetline_access::route::Query as Parameters;
use fleetline_hub::http::rest::RestError;
use fleetline_topics::names::check_topic;
use fleetline_types::utc::format_time;
use fleetline_values::{parse_duration, parse_time_saturating};
use serde::{Deserialize, Serialize};

use crate::limits::{FIELD_BYTES_MAX, FIELDS_MAX, ROWS_MAX};
use crate::options::Options;
use crate::order::Order;
use crate::subject::{Kind, Subject};

/// A number that the parser of times refuses counts as milliseconds from this value on, which is in 1973. A smaller number is
/// probably a duration without its unit.
const TIME_MS_MIN: u64 = 100_000_000_000;

/// What a request asks for.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Query {
    pub(crate) subject: Subject,
    /// The first time. That is an enqueue time, unless the options have `time`.
    pub(crate) since_ms: Option<u64>,
    /// The time after the range.
    pub(crate) until_ms: Option<u64>,
    /// The offsets that earlier pages have left. They replace enqueue times, which may be relative.
    pub(crate) rest: Option<Range<u64>>,
    pub(crate) order: Order,
    /// The rows of a page. Without it, the whole result must fit into one response.
    pub(crate) limit: Option<usize>,
    pub(crate) fields: Vec<String>,
    pub(crate) step_ms: Option<u64>,
    pub(crate) is_csv: bool,
    /// Nodes of release 0.5.0 leave out the default options.
    #[serde(default)]
    pub(crate) options: Options,
}

impl Query {
    /// Reads the common parameters.
    pub(crate) fn parse(parameters: &Parameters, subject: Subject, now_ms: u64) -> Result<Query, RestError> {
        let mut fields: Vec<String> = Vec::new();
        for (name, value) in parameters.to_pairs() {
            if name.eq_ignore_ascii_case("field") && !fields.contains(&value) {
                if value.is_empty() || value.len() > FIELD_BYTES_MAX {
                    return Err(invalid("field", "a path of 1 to 256 bytes, such as gps.lat", &value));
                }
                if fields.len() == FIELDS_MAX {
                    return Err(RestError::invalid(format!("a query selects at most {FIELDS_MAX} fields")));
                }
                fields.push(value);
            }
        }

        let time =
            |name: &str| given(parameters, name).map(|text| parse_time(name, text, now_ms)).transpose();
        let (mut since_ms, mut until_ms) = (time("since")?, time("until")?);
        if let Some((since, until)) = since_ms.zip(until_ms).filter(|(since, until)| since > until) {
            let (since, until) = (format_time(since), format_time(until));
            return Err(RestError::invalid(format!(
                "the range is reversed: since ({since}) is after until ({until})"
            )));
        }
        let formats = [("json", (false, false)), ("csv", (true, false)), ("spreadsheet", (true, true))];
        let (is_csv, is_spreadsheet) = choice(parameters, "format", &formats)?;
        let options = Options::parse(parameters, &subject, is_spreadsheet)?;
        let mut rest = None;
        if let Some(text) = given(parameters, "continuation") {
            let numbers: Option<Vec<u64>> = text.split('-').map(|number| number.parse().ok()).collect();
            rest = Some(match (numbers.as_deref(), options.has_time()) {
                (Some(&[start, end]), false) if start < end => start..end,
                (Some(&[start, end, since, until]), true) if start < end => {
                    (since_ms, until_ms) = (Some(since), Some(until));
                    start..end
                }
                _ => return Err(invalid("continuation", "from the previous page", text)),
            });
        }
        let order = choice(parameters, "order", &[("oldest", Order::Oldest), ("newest", Order::Newest)])?;
        let limit = parameters.number::<usize>("limit")?;
        if let Some(limit) = limit.filter(|limit| !(1..=ROWS_MAX).contains(limit)) {
            return Err(invalid("limit", &format!("between 1 and {ROWS_MAX}"), &limit.to_string()));
        }
        Ok(Query {
            subject,
            since_ms,
            until_ms,
            limit: limit.or(rest.is_some().then_some(ROWS_MAX)),
            rest,
            order: if options.lists_fields { Order::Newest } else { order },
            fields,
            step_ms: given(parameters, "step").map(parse_step).transpose()?,
            is_csv: is_csv && !options.lists_fields,
            options,
        })
    }

    /// The range of times.
    pub(crate) fn times(&self) -> Range<u64> {
        self.since_ms.unwrap_or(0)..self.until_ms.unwrap_or(u64::MAX)
    }

    pub(crate) fn rows_max(&self) -> usize {
        self.limit.unwrap_or(ROWS_MAX)
    }

    /// Whether any record can add to any step, so that no step is complete before all records are read.
    pub(crate) fn has_open_steps(&self) -> bool {
        self.step_ms.is_some() && self.options.has_time()
    }

    /// The continuation that stands for the remaining offsets. Offsets don't determine device times, so it has those too.
    pub(crate) fn continuation(&self, offsets: &Range<u64>, times: &Range<u64>) -> String {
        let text = format!("{}-{}", offsets.start, offsets.end);
        if self.options.has_time() { format!("{text}-{}-{}", times.start, times.end) } else { text }
    }
}

/// The parameter `kind`. The word `events` stands for the kinds that the caller may read.
pub(crate) fn parse_kinds(parameters: &Parameters, may_read_twins: bool) -> Result<Vec<Kind>, RestError> {
    let text = given(parameters, "kind").unwrap_or(Kind::Telemetry.name());
    if text.eq_ignore_ascii_case(Kind::Telemetry.name()) {
        return Ok(vec![Kind::Telemetry]);
    }
    let is_allowed = |kind: &Kind| *kind != Kind::Twin || may_read_twins;
    if text.eq_ignore_ascii_case("events") {
        return Ok(Kind::EVENTS.into_iter().filter(is_allowed).collect());
    }
    let is_named = |kind: &Kind, name: &str| name.trim().eq_ignore_ascii_case(kind.name());
    if !text.split(',').all(|name| Kind::EVENTS.iter().any(|kind| is_named(kind, name))) {
        return Err(invalid(
            "kind",
            "telemetry, events, or a list of connection, twin, lifecycle, alarm and command",
            text,
        ));
    }
    let kinds: Vec<Kind> =
        Kind::EVENTS.into_iter().filter(|kind| text.split(',').any(|name| is_named(kind, name))).collect();
    if !kinds.iter().all(is_allowed) {
        return Err(RestError::forbidden("twin events need the permission to read twins"));
    }
    Ok(kinds)
}

/// The parameter `topic`. An unescaped `+` is a space, unless it is a whole level and therefore meant as a wildcard.
pub(crate) fn parse_topic(parameters: &Parameters) -> Result<String, RestError> {
    let literal = parameters.get("topic").unwrap_or_default();
    let has_wildcard = literal.split('/').any(|level| level == "+");
    let topic = if has_wildcard { literal } else { parameters.form("topic").unwrap_or_default() };
    check_topic(topic)
        .map_err(|error| RestError::invalid(format!("the parameter topic must name one topic: {error}")))?;
    if topic.starts_with("$hub/devices/") {
        return Err(RestError::invalid("the history of a device is at /hub/devices/{device}/history"));
    }
    Ok(topic.to_owned())
}

fn parse_time(name: &str, text: &str, now_ms: u64) -> Result<u64, RestError> {
    let time_ms = match text.parse::<u64>() {
        Ok(ms) => parse_time_saturating(text).ok().or((ms == 0 || ms >= TIME_MS_MIN).then_some(ms)),
        Err(_) => duration_ms(text)
            .map(|age| now_ms.saturating_sub(age))
            .or_else(|| parse_time_saturating(text).ok()),
    };
    let expected = "a time such as 2027-01-11T09:25:00Z, an age such as 24h, or milliseconds since 1970";
    time_ms.ok_or_else(|| invalid(name, expected, text))
}

fn parse_step(text: &str) -> Result<u64, RestError> {
    duration_ms(text).filter(|ms| *ms > 0).ok_or_else(|| invalid("step", "a duration such as 5m", text))
}

fn duration_ms(text: &str) -> Option<u64> {
    u64::try_from(parse_duration(text).ok()?.as_millis()).ok()
}

/// One of at least two values. The first is the default.
pub(crate) fn choice<T: Copy>(
    parameters: &Parameters,
    name: &str,
    values: &[(&str, T)],
) -> Result<T, RestError> {
    let text = given(parameters, name).unwrap_or(values[0].0);
    let found = values.iter().find(|(word, _)| text.eq_ignore_ascii_case(word));
    found.map(|(_, value)| *value).ok_or_else(|| {
        let words: Vec<&str> = values.iter().map(|(word, _)| *word).collect();
        invalid(name, &words.join(" or "), text)
    })
}

pub(crate) fn given<'a>(parameters: &'a Parameters, name: &str) -> Option<&'a str> {
    parameters.get(name).map(str::trim).filter(|text| !text.is_empty())
}

pub(crate) fn invalid(name: &str, expected: &str, text: &str) -> RestError {
    RestError::invalid(format!("the parameter {name} must be {expected}, but is {}", quoted(text)))
}

fn quoted(text: &str) -> String {
    format!("{:?}", text.chars().take(100).collect::<String>())
}
