//! The supported options of `host.json` (version 2.0).

use std::time::Duration;

use fleetline_values::{LogLevel as LevelName, parse_log_level, parse_time, parse_time_span};
use fleetline_worker::LogLevel;
use http::header::STRICT_TRANSPORT_SECURITY;
use http::{HeaderMap, HeaderName, HeaderValue};
use serde_json::Value as Json;

use crate::external::queues::Encoding;
use crate::options::{EVENT_BATCH_MAX, FunctionsOptions};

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
    fn read(json: &Json) -> QueueOptions {
        let option = |name: &str| at(json, &["extensions", "queues", name]);
        let number = |name: &str| option(name).and_then(Json::as_u64);
        let batch_size = number("batchSize").unwrap_or(16).clamp(1, 32);
        let polling = option("maxPollingInterval").and_then(span);
        let polling = polling.map(|time| time.clamp(Duration::from_millis(100), Duration::from_secs(60)));
        let encoding = option("messageEncoding").and_then(Json::as_str).unwrap_or_default();
        QueueOptions {
            batch_size: batch_size as usize,
            new_batch_threshold: number("newBatchThreshold").unwrap_or(batch_size / 2).min(1000) as usize,
            dequeue_count_max: number("maxDequeueCount").unwrap_or(5),
            retry_delay: option("visibilityTimeout").and_then(span).unwrap_or_default(),
            polling_interval_max: polling.unwrap_or(Duration::from_secs(2)),
            scan_interval_max: polling.unwrap_or(Duration::from_secs(60)),
            encoding: if encoding.eq_ignore_ascii_case("none") { Encoding::Plain } else { Encoding::Base64 },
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
    fn read(json: Option<&Json>) -> LogLevels {
        let mut levels = LogLevels::default();
        for (category, level) in json.and_then(Json::as_object).into_iter().flatten() {
            let Some(least) = level.as_str().and_then(least) else { continue };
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
    /// Parses `host.json`. A value of the wrong type keeps its default, because the Azure Functions host ignores such
    /// values and apps written for it should start.
    pub(crate) fn read(json: &Json, options: &FunctionsOptions) -> HostJson {
        let hubs = at(json, &["extensions", "eventHubs"]);
        let http = at(json, &["extensions", "http"]);
        let number = |from: Option<&Json>, path: &[&str]| {
            from.and_then(|from| at(from, path)).and_then(Json::as_u64).filter(|number| *number > 0)
        };
        // Older apps nest the batch size one level deeper.
        let batch = number(hubs, &["maxEventBatchSize"])
            .or_else(|| number(hubs, &["maxBatchSize"]))
            .or_else(|| number(hubs, &["eventProcessorOptions", "maxBatchSize"]))
            .map_or(options.event_batch, |size| usize::try_from(size).unwrap_or(usize::MAX));
        let event_batch = batch.clamp(1, EVENT_BATCH_MAX);
        let min = number(hubs, &["minEventBatchSize"]).map_or(1, |size| usize::try_from(size).unwrap_or(1));
        let wait = hubs.and_then(|hubs| at(hubs, &["maxWaitTime"])).and_then(span);
        let prefix = http.and_then(|http| at(http, &["routePrefix"])).and_then(Json::as_str).unwrap_or("api");
        let limit =
            |name: &str| number(http, &[name]).map(|limit| usize::try_from(limit).unwrap_or(usize::MAX));
        let activities = number(Some(json), &["extensions", "durableTask", "maxConcurrentActivityFunctions"]);
        HostJson {
            activities: activities.and_then(|count| usize::try_from(count).ok()),
            function_timeout: timeout(json, options),
            route_prefix: prefix.trim_matches('/').to_owned(),
            event_batch,
            event_batch_min: min.min(event_batch),
            event_wait: wait.unwrap_or(Duration::from_secs(60)).min(Duration::from_secs(600)),
            initial: initial(hubs),
            lag_target: number(hubs, &["targetUnprocessedEventThreshold"]).unwrap_or(event_batch as u64),
            http_concurrency: limit("maxConcurrentRequests"),
            http_outstanding: limit("maxOutstandingRequests"),
            http_headers: headers(http),
            queues: QueueOptions::read(json),
            log_levels: LogLevels::read(at(json, &["logging", "logLevel"])),
        }
    }
}

/// The headers from `customHeaders` and `hsts`. Invalid headers are left out.
fn headers(http: Option<&Json>) -> HeaderMap {
    let of = |name: &str| http.and_then(|http| at(http, &[name]));
    let pair = |(name, value): (&String, &Json)| {
        let value = HeaderValue::from_str(value.as_str()?).ok()?;
        Some((HeaderName::from_bytes(name.as_bytes()).ok()?, value))
    };
    let mut headers: HeaderMap =
        of("customHeaders").and_then(Json::as_object).into_iter().flatten().filter_map(pair).collect();
    if let Some(value) = of("hsts").and_then(hsts) {
        headers.entry(STRICT_TRANSPORT_SECURITY).or_insert(value);
    }
    headers
}

/// The HSTS header. Its `max-age` defaults to 30 days.
fn hsts(json: &Json) -> Option<HeaderValue> {
    let is = |name: &str| at(json, &[name]).and_then(Json::as_bool) == Some(true);
    let age = at(json, &["maxAge"]).and_then(span).unwrap_or(Duration::from_secs(30 * 86_400));
    let below = if is("includeSubDomains") { "; includeSubDomains" } else { "" };
    let preload = if is("preload") { "; preload" } else { "" };
    let text = format!("max-age={}{below}{preload}", age.as_secs());
    is("isEnabled").then(|| HeaderValue::from_str(&text).ok()).flatten()
}

fn timeout(json: &Json, options: &FunctionsOptions) -> Duration {
    match at(json, &["functionTimeout"]) {
        // `-1` means unlimited, which becomes the configured maximum.
        Some(Json::String(text)) if text.trim().starts_with('-') => options.function_timeout_max,
        Some(value) => span(value)
            .filter(|span| !span.is_zero())
            .unwrap_or(options.function_timeout)
            .min(options.function_timeout_max),
        None => options.function_timeout,
    }
}

fn initial(hubs: Option<&Json>) -> Initial {
    let text = |name: &str| {
        let found = hubs.and_then(|hubs| at(hubs, &["initialOffsetOptions", name]))?;
        found.as_str()
    };
    match text("type").unwrap_or_default().to_ascii_lowercase().as_str() {
        "fromend" => Initial::End,
        "fromenqueuedtime" => text("enqueuedTimeUtc")
            .and_then(|text| parse_time(text).ok())
            .map_or(Initial::Start, Initial::Time),
        _ => Initial::Start,
    }
}

fn span(value: &Json) -> Option<Duration> {
    parse_time_span(value.as_str()?).ok()
}

/// The value at a path of case-insensitive names.
fn at<'a>(json: &'a Json, path: &[&str]) -> Option<&'a Json> {
    path.iter().try_fold(json, |json, name| {
        let map = json.as_object()?;
        map.get(*name).or_else(|| map.iter().find(|(key, _)| key.eq_ignore_ascii_case(name)).map(|(_, v)| v))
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
        assert_eq!(read(json!({ "extensions": [], "functionTimeout": 5 })), host);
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
                    "customHeaders": { "X-Content-Type-Options": "nosniff", "bad name": "x", "x-number": 7 } },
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
