//! Sets up the metrics and the logs of a process, once at its start.
//!
//! Other crates record metrics through the `metrics` facade. This crate has the recorder, the descriptions (`definitions`),
//! and the text that the operations port serves. Log lines go to standard error. If `OTEL_*` variables name a collector,
//! logs and traces go there too (`export`).
#![deny(missing_docs)]

mod buckets;
pub mod collector;
pub mod definitions;
mod escaping;
pub mod export;
mod initial_values;
mod label_values;
mod node_names;
mod subjects;
#[cfg(test)]
mod test_sources;

use std::collections::BTreeMap;
use std::io::IsTerminal;
use std::sync::Arc;

use metrics_exporter_prometheus::{PrometheusBuilder, PrometheusHandle};
use tracing_subscriber::filter::{FilterExt, LevelFilter, filter_fn};
use tracing_subscriber::layer::{Layer, SubscriberExt};
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{EnvFilter, Registry};

use crate::escaping::{EscapedFields, EscapedJson};
use crate::export::Exports;
use crate::label_values::ExactLabels;
pub use crate::node_names::name_node;
pub use crate::subjects::IsDeleted;
use crate::subjects::{SplitRecorder, SubjectSeries};

/// The target of the warning about the log filter, which that filter must not hide.
const FILTER_TARGET: &str = "log_level";

/// The process's metrics.
#[derive(Clone)]
pub struct Metrics {
    handle: PrometheusHandle,
    subjects: Arc<SubjectSeries>,
}

impl Metrics {
    /// Installs the recorder of this process.
    ///
    /// # Errors
    /// When one is installed already.
    pub fn install() -> Result<Metrics, String> {
        let exporter = buckets::exporter().map_err(|error| error.to_string())?.build_recorder();
        let (handle, subjects) = (exporter.handle(), Arc::<SubjectSeries>::default());
        let recorder = SplitRecorder { subjects: subjects.clone(), exporter: ExactLabels(exporter) };
        metrics::set_global_recorder(recorder).map_err(|error| error.to_string())?;
        definitions::describe();
        initial_values::register();
        Ok(Metrics { handle, subjects })
    }

    /// All metrics as Prometheus text.
    pub fn render(&self) -> String {
        self.render_except(&|_| false)
    }

    fn render_except(&self, is_deleted: &IsDeleted<'_>) -> String {
        self.handle.run_upkeep();
        self.handle.render() + self.subjects.render(is_deleted).as_str()
    }

    /// Like [`Metrics::render`], but drops the series of deleted endpoints, bridges, rules, apps and workflows. It also adds the
    /// gauges that `record` sets, to this text only.
    pub fn render_with(&self, is_deleted: &IsDeleted<'_>, record: impl FnOnce()) -> String {
        let recorder = ExactLabels(PrometheusBuilder::new().build_recorder());
        metrics::with_local_recorder(&recorder, || {
            definitions::describe();
            record();
        });
        self.render_except(is_deleted) + recorder.0.handle().render().as_str()
    }

    /// The gauges that have no labels, by name.
    pub fn gauges(&self) -> BTreeMap<String, f64> {
        gauges_of(&self.handle.render())
    }
}

/// Gauges without labels in a Prometheus text.
fn gauges_of(text: &str) -> BTreeMap<String, f64> {
    let mut gauge = None;
    let mut found = BTreeMap::new();
    for line in text.lines() {
        if let Some(kind) = line.strip_prefix("# TYPE ") {
            gauge = kind.strip_suffix(" gauge");
        } else if let Some((name, value)) = line.split_once(' ')
            && gauge == Some(name)
            && let Ok(value) = value.parse()
        {
            found.insert(name.to_owned(), value);
        }
    }
    found
}

/// How log lines look.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogFormat {
    /// For people.
    Text,
    /// One JSON object per line.
    Json,
}

/// Sets up logging to standard error, filtered by `level` (`info`, `warn,fleetline_node=debug`, …).
///
/// # Errors
/// If the level can't be parsed, or logging is already set up.
pub fn init_logs(level: &str, format: LogFormat) -> Result<(), String> {
    install(level, format, &Exports::default(), "")
}

/// Like [`init_logs`]. If `OTEL_*` variables name a collector, log lines and the spans with the target `spans` are exported
/// too.
///
/// # Errors
/// Those of [`init_logs`], and unsupported values of these variables.
pub fn init(instance: &str, level: &str, format: LogFormat, spans: &'static str) -> Result<Exports, String> {
    let exports = Exports::start(instance, &fleetline_saved::variable)?;
    install(level, format, &exports, spans)?;
    if let Some(value) = fleetline_saved::variable("OTEL_SDK_DISABLED")
        && value.to_ascii_lowercase().parse::<bool>().is_err()
    {
        tracing::warn!("OTEL_SDK_DISABLED = {value} counts as false: write true or false");
    }
    Ok(exports)
}

fn install(level: &str, format: LogFormat, exports: &Exports, spans: &'static str) -> Result<(), String> {
    let parsed = fleetline_values::tracing_filter(level);
    // The libraries' info lines are of no use to operators. openraft warns hundreds of times per second about a peer that is
    // down, which the node itself reports once. `raft_inner` logs the errors that it returns, also during a normal shutdown.
    let libraries = "openraft=error,openraft::raft::raft_inner=off,quinn=warn,rustls=warn";
    let directives = format!("{libraries},{FILTER_TARGET}=warn,{}", with_fronts(&parsed));
    let filter = || EnvFilter::try_new(&directives).map_err(|error| format!("log_level = {level}: {error}"));
    let colours =
        std::io::stderr().is_terminal() && std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty());
    let lines = tracing_subscriber::fmt::layer().with_writer(std::io::stderr).with_ansi(colours);
    let lines: Box<dyn Layer<Registry> + Send + Sync> = match format {
        LogFormat::Text => lines.with_target(false).fmt_fields(EscapedFields).boxed(),
        LogFormat::Json => lines.json().with_writer(|| EscapedJson(std::io::stderr())).boxed(),
    };
    let is_line = || filter_fn(|metadata| metadata.is_event());
    // The exporter's own log lines would be exported again.
    let is_own = || {
        filter_fn(|metadata| {
            let target = metadata.target();
            !["opentelemetry", "reqwest", "hyper"].iter().any(|library| target.starts_with(library))
        })
    };
    // Add only the layers that exist. A `None` layer has no filter, so every span and event of every library would be
    // created for it.
    let mut layers = vec![lines.with_filter(filter()?.and(is_line())).boxed()];
    if let Some(logs) = &exports.logs {
        let layer = opentelemetry_appender_tracing::layer::OpenTelemetryTracingBridge::new(logs);
        layers.push(layer.with_filter(filter()?.and(is_line()).and(is_own())).boxed());
    }
    if let Some(tracer) = exports.tracer() {
        let layer =
            tracing_opentelemetry::layer().with_tracer(tracer).with_location(false).with_threads(false);
        let is_wanted = filter_fn(move |metadata| metadata.is_span() && metadata.target() == spans);
        layers.push(layer.with_filter(is_wanted).boxed());
    }
    Registry::default().with(layers).try_init().map_err(|error| error.to_string())?;
    if has_no_level(&parsed) {
        tracing::warn!(
            target: FILTER_TARGET,
            "log_level = {level} names no level, so only the modules with these names are logged: add error, warn, info, debug or trace"
        );
    }
    Ok(())
}

/// Whether a filter has only names of modules. A misspelled level is such a name.
fn has_no_level(filter: &str) -> bool {
    filter.split(',').all(|directive| !directive.contains('=') && directive.parse::<LevelFilter>().is_err())
}

/// A filter for `fleetline_gateway` also applies to the front ends, which were its modules in 0.1.0.
fn with_fronts(level: &str) -> String {
    const MOVED: [(&str, &str); 4] = [
        ("::mqtt", "fleetline_mqtt_front"),
        ("::http", "fleetline_http_front"),
        ("::quic", "fleetline_native_front"),
        ("::devices", "fleetline_hub::devices"),
    ];
    let mut all = level.to_owned();
    for directive in level.split(',') {
        let Some(rest) = directive.trim().strip_prefix("fleetline_gateway") else { continue };
        for (module, name) in MOVED {
            let rest = if rest.starts_with("::") { rest.strip_prefix(module) } else { Some(rest) };
            if let Some(rest) = rest {
                all += &format!(",{name}{rest}");
            }
        }
    }
    all
}

#[cfg(test)]
mod tests {
    use super::{LogFormat, Metrics, PrometheusBuilder, gauges_of, has_no_level, init_logs, with_fronts};

    /// Held by each test that creates a subscriber. While a second subscriber wants a span, the first can't disable it.
    pub(crate) static SUBSCRIBING: parking_lot::Mutex<()> = parking_lot::Mutex::new(());

    #[test]
    fn a_filter_without_a_level_is_noticed() {
        assert!(["loud", "tokio,hyper"].into_iter().all(has_no_level));
        assert!(!["", "off", "3", "info,tokio", "tokio=debug"].into_iter().any(has_no_level));
    }

    #[test]
    fn a_gauge_of_one_scrape_is_missing_from_the_next() {
        let served = Metrics {
            handle: PrometheusBuilder::new().build_recorder().handle(),
            subjects: std::sync::Arc::default(),
        };
        let leading = |partition: &'static str| {
            served.render_with(&|_| false, || {
                metrics::gauge!("fleetline_partition_leads", "partition" => partition).set(1.0)
            })
        };
        assert!(leading("7").contains("fleetline_partition_leads{partition=\"7\"} 1\n"));
        let next = leading("8");
        assert!(next.contains("# HELP fleetline_partition_leads ") && !next.contains("\"7\""), "{next}");
    }

    #[test]
    fn label_values_keep_their_backslashes() {
        let handle = PrometheusBuilder::new().build_recorder().handle();
        let served = Metrics { handle, subjects: std::sync::Arc::default() };
        let values = [(r"a\b", r"a\\b"), (r"a\\b", r"a\\\\b"), (r#"a\""#, r#"a\\\""#), ("a\\\n", r"a\\\n")];
        let text = served.render_with(&|_| false, || {
            for (value, _) in values {
                metrics::gauge!("lag", "group" => value).set(1.0);
            }
        });
        for (_, written) in values {
            assert_eq!(text.matches(&format!("lag{{group=\"{written}\"}} 1\n")).count(), 1, "{text}");
        }
    }

    #[test]
    fn gauges_without_labels() {
        let text = "# HELP a A\n# TYPE a gauge\na 1.5\n\n# TYPE b counter\nb 2\n# TYPE c gauge\nc{d=\"e f\"} 3\n# TYPE g gauge\ng 4\n";
        assert_eq!(gauges_of(text), [("a".to_owned(), 1.5), ("g".to_owned(), 4.0)].into());
    }

    /// Libraries create spans constantly, even for each log entry. Without a collector, none is created.
    #[test]
    fn nothing_is_made_for_nobody() {
        let _turn = SUBSCRIBING.lock();
        init_logs("info", LogFormat::Text).unwrap();
        assert!(tracing::debug_span!("one").is_disabled());
        assert!(tracing::info_span!(target: "openraft", "one").is_disabled());
        assert!(tracing::event_enabled!(target: "openraft::core", tracing::Level::ERROR));
        assert!(!tracing::event_enabled!(target: "openraft::raft::raft_inner", tracing::Level::ERROR));
        assert!(
            tracing::event_enabled!(tracing::Level::INFO) && !tracing::event_enabled!(tracing::Level::DEBUG)
        );
    }

    #[test]
    fn levels_of_the_gateway_reach_the_fronts() {
        assert_eq!(with_fronts("info,fleetline_node=debug"), "info,fleetline_node=debug");
        let all = with_fronts("info, fleetline_gateway=debug");
        assert!(all.ends_with("=debug,fleetline_native_front=debug,fleetline_hub::devices=debug"), "{all}");
        let one = with_fronts("fleetline_gateway::mqtt::login=trace");
        assert_eq!(one, "fleetline_gateway::mqtt::login=trace,fleetline_mqtt_front::login=trace");
    }
}
