//! The supported options of `host.json` (version 2.0).
//!
//! An invalid value is described in [`HostJson::invalid`], and is replaced by the default or the nearest limit. Only versions that
//! an earlier release has stored run in that way (`invalid_values`).

use std::ops::RangeInclusive;
use std::time::Duration;

use fleetline_expression::closest;
use fleetline_values::{
    LogLevel as LevelName, parse_bool, parse_dotnet_time, parse_log_level, parse_time_span,
};
use fleetline_worker::LogLevel;
use http::header::STRICT_TRANSPORT_SECURITY;
use http::{HeaderMap, HeaderName, HeaderValue};
use serde_json::Value as Json;

use crate::external::queues::Encoding;
use crate::options::{EVENT_BATCH_MAX, FunctionsOptions};

/// A limit that has no maximum.
const POSITIVE: RangeInclusive<u64> = 1..=u64::MAX;
const ANY_TIME: RangeInclusive<Duration> = Duration::ZERO..=Duration::MAX;

/// Where a function begins that has no checkpoint yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Initial {
    /// At the oldest record.
    Start,
    /// After the newest record.
    End,
    /// At the first record of this time or later, in milliseconds since 1970.
    Time(u64),
}

/// The settings from the app's `host.json`.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct HostJson {
    pub(crate) function_timeout: Duration,
    /// Without slashes at its ends; may be empty.
    pub(crate) route_prefix: String,
    pub(crate) event_batch: usize,
    /// A batch waits until it has this many records, or until `event_wait` has passed.
    pub(crate) event_batch_min: usize,
    /// The longest wait for `event_batch_min` records.
    pub(crate) event_wait: Duration,
    pub(crate) initial: Initial,
    /// The lag, in records, that one instance should handle.
    pub(crate) lag_target: u64,
    pub(crate) http_concurrency: Option<usize>,
    pub(crate) http_outstanding: Option<usize>,
    /// Headers that are added to each response that lacks them.
    pub(crate) http_headers: HeaderMap,
    pub(crate) log_levels: LogLevels,
    pub(crate) queues: QueueOptions,
    /// The activities of Durable Functions that run at a time on one node.
    pub(crate) activities: Option<usize>,
    /// Describes each value that doesn't apply as it is written.
    pub(crate) invalid: Vec<String>,
}

fleetline_types::debug_without_secrets!(HostJson { function_timeout, route_prefix, event_batch, initial });

/// `extensions.queues`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct QueueOptions {
    pub(crate) batch_size: usize,
    /// The next batch is received when at most this many messages are in progress.
    pub(crate) new_batch_threshold: usize,
    /// A message that fails at this delivery is poison.
    pub(crate) dequeue_count_max: u64,
    /// How long a failed message stays hidden.
    pub(crate) retry_delay: Duration,
    pub(crate) polling_interval_max: Duration,
    /// The longest wait between two scans of a container that doesn't change.
    pub(crate) scan_interval_max: Duration,
    pub(crate) encoding: Encoding,
}

impl QueueOptions {
    fn read(reader: &mut Reader<'_>) -> QueueOptions {
        let batch_size = reader.number("extensions.queues.batchSize", 1..=32).unwrap_or(16);
        let threshold = reader.number("extensions.queues.newBatchThreshold", 0..=1000);
        let intervals = Duration::from_millis(100)..=Duration::from_secs(60);
        let polling = reader.span("extensions.queues.maxPollingInterval", intervals);
        let encoding = reader.read("extensions.queues.messageEncoding", "base64 or none", |text| match text
            .to_ascii_lowercase()
            .as_str()
        {
            "none" => Some(Encoding::Plain),
            "base64" => Some(Encoding::Base64),
            _ => None,
        });
        QueueOptions {
            batch_size: batch_size as usize,
            new_batch_threshold: threshold.unwrap_or(batch_size / 2) as usize,
            dequeue_count_max: reader.number("extensions.queues.maxDequeueCount", POSITIVE).unwrap_or(5),
            retry_delay: reader.span("extensions.queues.visibilityTimeout", ANY_TIME).unwrap_or_default(),
            polling_interval_max: polling.unwrap_or(Duration::from_secs(2)),
            scan_interval_max: polling.unwrap_or(Duration::from_secs(60)),
            encoding: encoding.unwrap_or(Encoding::Base64),
        }
    }
}

/// Which log lines are kept, from `logging.logLevel`. By default all lines are kept.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct LogLevels {
    default: Least,
    /// The level for each lower-case category prefix. The longest matching prefix applies.
    categories: Vec<(String, Least)>,
}

/// The lowest level that is kept. A number above the highest level keeps nothing.
type Least = u8;

impl LogLevels {
    fn read(reader: &mut Reader<'_>) -> LogLevels {
        let mut levels = LogLevels::default();
        for (category, level) in reader.members("logging.logLevel") {
            let Some(least) = level.as_str().and_then(least) else {
                let expected = "Trace, Debug, Information, Warning, Error, Critical or None";
                reader.reject(&format!("logging.logLevel.{category}"), level, expected);
                continue;
            };
            match category.to_ascii_lowercase() {
                category if category == "default" => levels.default = least,
                category => levels.categories.push((category, least)),
            }
        }
        levels.categories.sort_by_key(|(category, _)| std::cmp::Reverse(category.len()));
        levels
    }

    /// Whether a line of this category is kept. Categories are those of the public host, such as `Function.Name.User`.
    pub(crate) fn keep(&self, category: &str, level: LogLevel) -> bool {
        let is_below = |beginning: &str| {
            let start = category.get(..beginning.len());
            let is_whole = matches!(category.as_bytes().get(beginning.len()), None | Some(b'.'));
            is_whole && start.is_some_and(|start| start.eq_ignore_ascii_case(beginning))
        };
        let found = self.categories.iter().find(|(beginning, _)| is_below(beginning));
        level as Least >= found.map_or(self.default, |(_, least)| *least)
    }
}

fn least(name: &str) -> Option<Least> {
    let level = match parse_log_level(name).ok()? {
        LevelName::Trace => LogLevel::Trace,
        LevelName::Debug => LogLevel::Debug,
        LevelName::Info => LogLevel::Information,
        LevelName::Warn => LogLevel::Warning,
        LevelName::Error => LogLevel::Error,
        LevelName::Critical => LogLevel::Critical,
        LevelName::Off => return Some(Least::MAX),
    };
    Some(level as Least)
}

impl HostJson {
    /// Parses `host.json`. Unknown keys are ignored, as by the Azure Functions host.
    pub(crate) fn read(json: &Json, options: &FunctionsOptions) -> HostJson {
        let reader = &mut Reader { json, invalid: Vec::new() };
        // Older apps nest the batch size one level deeper.
        let event_batch = ["maxEventBatchSize", "maxBatchSize", "eventProcessorOptions.maxBatchSize"]
            .into_iter()
            .find_map(|name| {
                reader.number(&format!("extensions.eventHubs.{name}"), 1..=EVENT_BATCH_MAX as u64)
            })
            .unwrap_or(options.event_batch.clamp(1, EVENT_BATCH_MAX) as u64);
        let event_batch_min = reader.number("extensions.eventHubs.minEventBatchSize", 1..=event_batch);
        let wait = reader.span("extensions.eventHubs.maxWaitTime", Duration::ZERO..=Duration::from_secs(600));
        let lag_target = reader.number("extensions.eventHubs.targetUnprocessedEventThreshold", POSITIVE);
        let prefix = at(json, "extensions.http.routePrefix").filter(|prefix| !prefix.is_null());
        if let Some(prefix) = prefix.filter(|prefix| !prefix.is_string()) {
            reader.reject("extensions.http.routePrefix", prefix, "a string");
        }
        HostJson {
            activities: reader.limit("extensions.durableTask.maxConcurrentActivityFunctions"),
            function_timeout: timeout(reader, options),
            route_prefix: prefix.and_then(Json::as_str).unwrap_or("api").trim_matches('/').to_owned(),
            event_batch: event_batch as usize,
            event_batch_min: event_batch_min.unwrap_or(1) as usize,
            event_wait: wait.unwrap_or(Duration::from_secs(60)),
            initial: initial(reader),
            lag_target: lag_target.unwrap_or(event_batch),
            http_concurrency: reader.limit("extensions.http.maxConcurrentRequests"),
            http_outstanding: reader.limit("extensions.http.maxOutstandingRequests"),
            http_headers: headers(reader),
            queues: QueueOptions::read(reader),
            log_levels: LogLevels::read(reader),
            invalid: std::mem::take(&mut reader.invalid),
        }
    }
}

/// The headers from `customHeaders` and `hsts`.
fn headers(reader: &mut Reader<'_>) -> HeaderMap {
    let mut headers = HeaderMap::new();
    for (name, value) in reader.members("extensions.http.customHeaders") {
        match (HeaderName::from_bytes(name.as_bytes()), HeaderValue::from_str(&text_of(value))) {
            (Ok(name), Ok(text)) if !value.is_object() && !value.is_array() => {
                headers.append(name, text);
            }
            // The value may be a secret.
            _ => reader.invalid.push(format!("host.json: {name:?} in customHeaders is not a valid header")),
        }
    }
    if let Some(value) = hsts(reader) {
        headers.entry(STRICT_TRANSPORT_SECURITY).or_insert(value);
    }
    headers
}

/// The HSTS header. Its `max-age` defaults to 30 days.
fn hsts(reader: &mut Reader<'_>) -> Option<HeaderValue> {
    let [is_enabled, below, preload] = ["isEnabled", "includeSubDomains", "preload"].map(|name| {
        reader.read(&format!("extensions.http.hsts.{name}"), "true or false", |text| parse_bool(text).ok())
            == Some(true)
    });
    let age =
        reader.span("extensions.http.hsts.maxAge", ANY_TIME).unwrap_or(Duration::from_secs(30 * 86_400));
    let below = if below { "; includeSubDomains" } else { "" };
    let preload = if preload { "; preload" } else { "" };
    let text = format!("max-age={}{below}{preload}", age.as_secs());
    is_enabled.then(|| HeaderValue::from_str(&text).ok()).flatten()
}

fn timeout(reader: &mut Reader<'_>, options: &FunctionsOptions) -> Duration {
    const KEY: &str = "functionTimeout";
    reader.check_spelling(Some(reader.json), KEY);
    // `-1` asks for no limit.
    let is_unlimited =
        reader.value(KEY).and_then(Json::as_str).is_some_and(|text| text.trim().starts_with('-'));
    let default = if is_unlimited { options.function_timeout_max } else { options.function_timeout };
    let given = reader.span(KEY, Duration::ZERO..=options.function_timeout_max);
    if given.is_some_and(|given| given.is_zero()) {
        reader.invalid.push(format!("host.json: {KEY} must be more than zero"));
    }
    given.filter(|given| !given.is_zero()).unwrap_or(default)
}

fn initial(reader: &mut Reader<'_>) -> Initial {
    const OPTIONS: &str = "extensions.eventHubs.initialOffsetOptions";
    const TYPES: &str = "fromStart, fromEnd or fromEnqueuedTime";
    reader.check_spelling(reader.value("extensions.eventHubs"), "initialOffsetOptions");
    for (name, _) in reader.members(OPTIONS) {
        if !["type", "enqueuedTimeUtc"].iter().any(|known| known.eq_ignore_ascii_case(name)) {
            reader.invalid.push(format!(
                "host.json: {OPTIONS} has {name:?}, but its keys are type and enqueuedTimeUtc"
            ));
        }
    }
    let (of_type, of_time) = (format!("{OPTIONS}.type"), format!("{OPTIONS}.enqueuedTimeUtc"));
    let (kind, has_time) = (reader.value(&of_type), reader.value(&of_time).is_some());
    match kind.map(|kind| text_of(kind).to_ascii_lowercase()).as_deref() {
        None if !has_time => {}
        Some("fromstart") => {}
        Some("fromend") => return Initial::End,
        Some("fromenqueuedtime") if has_time => {
            let time = reader
                .read(&of_time, "a time such as 2027-03-01T12:00:00Z", |text| parse_dotnet_time(text).ok());
            return time.map_or(Initial::Start, Initial::Time);
        }
        Some("fromenqueuedtime") => reader.invalid.push(format!("host.json: {of_time} is missing")),
        _ => reader.reject(&of_type, kind.unwrap_or(&Json::Null), TYPES),
    }
    Initial::Start
}

/// Reads values by their paths, and describes those that are invalid.
struct Reader<'a> {
    json: &'a Json,
    invalid: Vec<String>,
}

impl<'a> Reader<'a> {
    /// Null and the empty string count as missing.
    fn value(&self, path: &str) -> Option<&'a Json> {
        at(self.json, path).filter(|value| !value.is_null() && value.as_str() != Some(""))
    }

    fn reject(&mut self, path: &str, value: &Json, expected: &str) {
        self.invalid.push(format!("host.json: {path} is {value}, but must be {expected}"));
    }

    /// As in Azure, a number or a boolean may be in quotes.
    fn read<T>(&mut self, path: &str, expected: &str, parse: impl FnOnce(&str) -> Option<T>) -> Option<T> {
        let value = self.value(path)?;
        let parsed = parse(text_of(value).trim());
        if parsed.is_none() {
            self.reject(path, value, expected);
        }
        parsed
    }

    /// A number below the range counts as missing, and a number above it as its end.
    fn number(&mut self, path: &str, range: RangeInclusive<u64>) -> Option<u64> {
        let expected = match range.clone().into_inner() {
            (least, u64::MAX) => format!("a whole number of at least {least}"),
            (least, most) => format!("a whole number from {least} to {most}"),
        };
        let number = self.read(path, &expected, |text| text.parse::<u64>().ok())?;
        if !range.contains(&number) {
            self.reject(path, &number.into(), &expected);
        }
        (number >= *range.start()).then(|| number.min(*range.end()))
    }

    /// A limit of concurrent work. `-1` sets none.
    fn limit(&mut self, path: &str) -> Option<usize> {
        self.value(path).filter(|value| text_of(value) != "-1")?;
        self.number(path, POSITIVE).map(|limit| usize::try_from(limit).unwrap_or(usize::MAX))
    }

    /// A time span outside the range counts as its nearest end.
    fn span(&mut self, path: &str, range: RangeInclusive<Duration>) -> Option<Duration> {
        let value = self.value(path)?;
        let span = value.as_str().and_then(|text| parse_time_span(text).ok());
        let (least, most) = range.clone().into_inner();
        if !span.is_some_and(|span| range.contains(&span)) {
            let limits = match (least.is_zero(), most == Duration::MAX) {
                (_, true) => String::new(),
                (true, false) => format!(", of at most {} seconds", most.as_secs()),
                (false, false) => format!(", from {} to {} seconds", least.as_secs_f64(), most.as_secs()),
            };
            self.reject(path, value, &format!("a time span such as \"00:00:30\"{limits}"));
        }
        span.map(|span| span.clamp(least, most))
    }

    fn members(&mut self, path: &str) -> Vec<(&'a String, &'a Json)> {
        let Some(value) = self.value(path) else { return Vec::new() };
        if !value.is_object() {
            self.invalid.push(format!("host.json: {path} must be an object"));
        }
        value.as_object().into_iter().flatten().filter(|(_, value)| !value.is_null()).collect()
    }

    /// Finds a misspelled key whose default would do harm.
    fn check_spelling(&mut self, object: Option<&Json>, meant: &str) {
        for (name, _) in object.and_then(Json::as_object).into_iter().flatten() {
            if !name.eq_ignore_ascii_case(meant) && closest(name, [meant]).is_some() {
                self.invalid.push(format!("host.json: the key {name:?} is unknown; did you mean {meant}?"));
            }
        }
    }
}

fn text_of(value: &Json) -> String {
    value.as_str().map_or_else(|| value.to_string(), str::to_owned)
}

/// The value at a path of case-insensitive names, which dots separate.
fn at<'a>(json: &'a Json, path: &str) -> Option<&'a Json> {
    path.split('.').try_fold(json, |json, name| {
        let map = json.as_object()?;
        map.get(name).or_else(|| map.iter().find(|(key, _)| key.eq_ignore_ascii_case(name)).map(|(_, v)| v))
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn read(json: Json) -> HostJson {
        HostJson::read(&json, &FunctionsOptions::new("/tmp"))
    }

    #[test]
    fn defaults() {
        let host = read(json!({ "version": "2.0" }));
        assert_eq!((host.event_batch, host.event_batch_min, host.lag_target), (100, 1, 100));
        assert_eq!((host.route_prefix.as_str(), host.initial), ("api", Initial::Start));
        assert_eq!(host.function_timeout, Duration::from_secs(300));
        assert_eq!(read(json!(null)), host);
        assert_eq!(read(json!({ "extensions": [], "unknown": 5 })), host);
    }

    #[test]
    fn each_invalid_value_is_named() {
        let of = |extension: &str, name: &str, value: Json| json!({ "extensions": { extension: { name: value } } });
        let start = |options: Json| of("eventHubs", "initialOffsetOptions", options);
        for (json, named) in [
            (json!({ "functionTimeout": "01:00:00" }), "functionTimeout is \"01:00:00\""),
            (json!({ "functionTimeout": "-1" }), "at most 1800 seconds"),
            (json!({ "functionTimeout": "00:00:00" }), "functionTimeout"),
            (json!({ "functionTimeout": 5 }), "functionTimeout is 5"),
            (json!({ "functionTimout": "00:10:00" }), "did you mean functionTimeout"),
            (start(json!({ "type": "fromEnde" })), "type is \"fromEnde\""),
            (start(json!({ "typ": "fromEnd" })), "has \"typ\""),
            (start(json!("fromEnd")), "must be an object"),
            (start(json!({ "enqueuedTimeUtc": "2026-11-24T06:15:38Z" })), "type is null"),
            (start(json!({ "type": "fromEnqueuedTime" })), "enqueuedTimeUtc is missing"),
            (start(json!({ "type": "fromEnqueuedTime", "enqueuedTimeUtc": "soon" })), "is \"soon\""),
            (of("eventHubs", "initialOffsetOption", json!({})), "did you mean initialOffsetOptions"),
            (of("eventHubs", "maxEventBatchSize", json!(5001)), "from 1 to 5000"),
            (of("eventHubs", "minEventBatchSize", json!(101)), "from 1 to 100"),
            (of("eventHubs", "maxWaitTime", json!("00:11:00")), "maxWaitTime"),
            (of("queues", "batchSize", json!(33)), "batchSize is 33"),
            (of("queues", "messageEncoding", json!("plain")), "base64 or none"),
            (of("http", "maxConcurrentRequests", json!("many")), "maxConcurrentRequests"),
            (of("http", "hsts", json!({ "isEnabled": "ture" })), "true or false"),
            (of("http", "customHeaders", json!({ "a b": "c" })), "not a valid header"),
            (json!({ "logging": { "logLevel": { "default": "often" } } }), "logLevel.default"),
        ] {
            let invalid = read(json.clone()).invalid;
            assert!(invalid.len() == 1 && invalid[0].contains(named), "{json}: {invalid:?}");
        }
        for valid in [
            json!({ "functionTimeout": "00:30:00" }),
            start(json!({ "type": "fromStart", "enqueuedTimeUtc": "" })),
            of("http", "maxOutstandingRequests", json!(-1)),
            of("queues", "batchSize", json!("32")),
        ] {
            assert_eq!(read(valid).invalid, [""; 0]);
        }
    }

    #[test]
    fn lines_by_their_categories() {
        let levels = json!({ "default": "Warning", "Function": "Error", "Function.Loud": "Debug",
            "function.quiet.user": "None", "Host": "often" });
        let levels = read(json!({ "logging": { "logLevel": levels } })).log_levels;
        for (category, level, is_kept) in [
            ("Worker", LogLevel::Information, false),
            ("Host", LogLevel::Warning, true),
            ("Function.Other.User", LogLevel::Warning, false),
            ("Function.loud.User", LogLevel::Debug, true),
            ("Function.Louder.User", LogLevel::Debug, false),
            ("Function.Quiet.User", LogLevel::Critical, false),
            ("Function.Quiet", LogLevel::Error, true),
        ] {
            assert_eq!(levels.keep(category, level), is_kept, "{category} {level:?}");
        }
        assert!(LogLevels::default().keep("Function.F.User", LogLevel::Trace));
    }

    #[test]
    fn browsers_are_instructed_to_use_https() {
        let header = |hsts: Json| {
            let host = read(json!({ "extensions": { "http": { "hsts": hsts } } }));
            host.http_headers.get(STRICT_TRANSPORT_SECURITY).map(|value| value.to_str().unwrap().to_owned())
        };
        assert_eq!(header(json!({ "isEnabled": true, "maxAge": "10" })).as_deref(), Some("max-age=864000"));
        let all = json!({ "isEnabled": true, "includeSubDomains": true, "preload": true });
        assert_eq!(header(all).as_deref(), Some("max-age=2592000; includeSubDomains; preload"));
        assert_eq!(header(json!({ "maxAge": "10" })), None);
    }

    #[test]
    fn what_is_set() {
        let host = read(json!({
            "functionTimeout": "00:01:00",
            "extensions": {
                "http": { "routePrefix": "/v1/x/", "maxConcurrentRequests": 3, "maxOutstandingRequests": 9,
                    "customHeaders": { "X-Content-Type-Options": "nosniff", "bad name": "x" } },
                "eventHubs": {
                    "maxEventBatchSize": 7, "minEventBatchSize": 50, "maxWaitTime": "00:00:02",
                    "targetUnprocessedEventThreshold": 1000,
                    "initialOffsetOptions": { "type": "FromEnqueuedTime", "enqueuedTimeUtc": "2026-11-24T06:15:38Z" },
                },
            },
        }));
        assert_eq!((host.event_batch, host.event_batch_min, host.lag_target), (7, 7, 1000));
        assert_eq!((host.route_prefix.as_str(), host.event_wait), ("v1/x", Duration::from_secs(2)));
        assert_eq!(host.initial, Initial::Time(1_795_500_938_000));
        assert_eq!((host.http_concurrency, host.http_outstanding), (Some(3), Some(9)));
        assert_eq!(
            (host.http_headers.len(), &host.http_headers["x-content-type-options"]),
            (1, &"nosniff".parse().unwrap())
        );
        assert_eq!(host.function_timeout, Duration::from_secs(60));
        let old =
            json!({ "extensions": { "eventHubs": { "eventProcessorOptions": { "maxBatchSize": 64 } } } });
        assert_eq!(read(old).event_batch, 64);
        assert_eq!(read(json!({ "functionTimeout": "-1" })).function_timeout, Duration::from_secs(1800));
        let end = json!({ "extensions": { "eventHubs": { "initialOffsetOptions": { "type": "fromEnd" } } } });
        assert_eq!(read(end).initial, Initial::End);
    }
}
