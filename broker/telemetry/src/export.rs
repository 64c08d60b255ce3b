//! Exports logs and traces to an OpenTelemetry collector, if the standard `OTEL_*` variables ask for it.
//!
//! Without these variables nothing is set up: no spans are created, and log lines go only to standard error. Separate
//! threads export from bounded queues, so an unreachable collector loses spans but never delays a request.
//!
//! Metrics are scraped from the operations port instead.

use std::collections::HashMap;
use std::time::Duration;

use fleetline_outbound::{tls_config, tls_config_from_file};
use fleetline_types::percent::decode_lossy;
use opentelemetry::KeyValue;
use opentelemetry::propagation::TextMapPropagator;
use opentelemetry::trace::{TraceContextExt, TracerProvider};
use opentelemetry_otlp::{LogExporter, Protocol, SpanExporter, WithExportConfig, WithHttpConfig};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::logs::SdkLoggerProvider;
use opentelemetry_sdk::propagation::TraceContextPropagator;
use opentelemetry_sdk::trace::SdkTracerProvider;
use tracing::Span;
use tracing_opentelemetry::OpenTelemetrySpanExt;

use crate::collector::CollectorClient;

/// The default of `OTEL_EXPORTER_OTLP_TIMEOUT`.
const EXPORT_TIMEOUT: Duration = Duration::from_secs(10);

/// The running exporters. Keep them until the process ends, so that the last data is flushed.
#[derive(Default)]
pub struct Exports {
    pub(crate) traces: Option<SdkTracerProvider>,
    pub(crate) logs: Option<SdkLoggerProvider>,
}

impl Exports {
    /// Starts the exporters that the variables ask for.
    ///
    /// # Errors
    /// If the variables ask for something that isn't supported.
    pub(crate) fn start(
        instance: &str,
        variable: &impl Fn(&str) -> Option<String>,
    ) -> Result<Exports, String> {
        let asked = |signal: &str| is_asked(signal, variable);
        if !asked("TRACES") && !asked("LOGS") {
            return Ok(Exports::default());
        }
        let resource = resource(instance, variable);
        let failed = |error: opentelemetry_otlp::ExporterBuildError| format!("OTEL_EXPORTER_OTLP_…: {error}");
        let mut exports = Exports::default();
        if asked("TRACES") {
            check_protocol("TRACES", variable)?;
            let exporter = configured(SpanExporter::builder().with_http(), "TRACES", variable)?.build();
            let provider = SdkTracerProvider::builder().with_batch_exporter(exporter.map_err(failed)?);
            exports.traces = Some(provider.with_resource(resource.clone()).build());
        }
        if asked("LOGS") {
            check_protocol("LOGS", variable)?;
            let exporter = configured(LogExporter::builder().with_http(), "LOGS", variable)?.build();
            let provider = SdkLoggerProvider::builder().with_batch_exporter(exporter.map_err(failed)?);
            exports.logs = Some(provider.with_resource(resource).build());
        }
        Ok(exports)
    }

    pub(crate) fn tracer(&self) -> Option<opentelemetry_sdk::trace::SdkTracer> {
        self.traces.as_ref().map(|provider| provider.tracer("fleetline"))
    }

    /// Whether spans are sent.
    pub fn has_traces(&self) -> bool {
        self.traces.is_some()
    }

    /// Flushes the remaining data. Blocks for a few seconds at most.
    pub fn end(self) {
        let ended =
            [self.traces.map(|provider| provider.shutdown()), self.logs.map(|provider| provider.shutdown())];
        for error in ended.into_iter().flatten().filter_map(Result::err) {
            tracing::warn!(%error, "the last logs or traces could not be sent");
        }
    }
}

/// Describes this process. `OTEL_SERVICE_NAME` overrides `OTEL_RESOURCE_ATTRIBUTES`, which overrides the defaults.
fn resource(instance: &str, variable: &impl Fn(&str) -> Option<String>) -> Resource {
    let host = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    let defaults = [
        ("service.name", "fleetline"),
        ("service.version", env!("CARGO_PKG_VERSION")),
        ("service.instance.id", instance),
        ("host.name", host.trim()),
    ];
    let listed = variable("OTEL_RESOURCE_ATTRIBUTES").unwrap_or_default();
    let service = variable("OTEL_SERVICE_NAME");
    let entries = listed.split(',').filter_map(|entry| entry.split_once('='));
    let decoded: Vec<_> = entries.map(|(key, value)| (decode_lossy(key), decode_lossy(value))).collect();
    let attributes = defaults
        .into_iter()
        .chain(decoded.iter().map(|(key, value)| (&**key, &**value)))
        .chain(service.as_deref().map(|name| ("service.name", name)))
        .filter(|(_, value)| !value.trim().is_empty())
        .map(|(key, value)| KeyValue::new(key.trim().to_owned(), value.trim().to_owned()));
    attributes.fold(Resource::builder(), |builder, attribute| builder.with_attribute(attribute)).build()
}

/// The name and value of `OTEL_EXPORTER_OTLP_<signal>_<option>`, or else of the variable for all signals.
fn otlp_option(
    signal: &str,
    option: &str,
    variable: &impl Fn(&str) -> Option<String>,
) -> Option<(String, String)> {
    let names = [format!("OTEL_EXPORTER_OTLP_{signal}_{option}"), format!("OTEL_EXPORTER_OTLP_{option}")];
    names.into_iter().find_map(|name| variable(&name).map(|value| (name, value)))
}

/// Whether a signal is to be sent: its list of exporters has `otlp`, or there is no list but an endpoint.
fn is_asked(signal: &str, variable: &impl Fn(&str) -> Option<String>) -> bool {
    // The specification of OpenTelemetry forbids other spellings.
    if variable("OTEL_SDK_DISABLED").is_some_and(|value| value.eq_ignore_ascii_case("true")) {
        return false;
    }
    match variable(&format!("OTEL_{signal}_EXPORTER")) {
        Some(exporters) => exporters.split(',').any(|name| name.trim().eq_ignore_ascii_case("otlp")),
        None => otlp_option(signal, "ENDPOINT", variable).is_some(),
    }
}

/// Sets the protocol, the endpoint and the CA. The library would read the endpoint with the quotes that `--env-file` leaves
/// around it.
fn configured<B: WithExportConfig + WithHttpConfig>(
    builder: B,
    signal: &str,
    variable: &impl Fn(&str) -> Option<String>,
) -> Result<B, String> {
    let below = |base: String| format!("{}/v1/{}", base.trim_end_matches('/'), signal.to_ascii_lowercase());
    let endpoint = variable(&format!("OTEL_EXPORTER_OTLP_{signal}_ENDPOINT"))
        .or_else(|| variable("OTEL_EXPORTER_OTLP_ENDPOINT").map(below));
    let mut builder = builder.with_protocol(Protocol::HttpBinary);
    if let Some(endpoint) = endpoint {
        builder = builder.with_endpoint(endpoint);
    }
    let tls = match otlp_option(signal, "CERTIFICATE", variable) {
        Some((name, path)) => tls_config_from_file(&name, path.as_str().into())
            .map_err(|error| format!("{name} = {path}: {error}"))?,
        None => tls_config(None).map_err(|error| error.to_string())?,
    };
    let millis = otlp_option(signal, "TIMEOUT", variable).and_then(|(_, millis)| millis.parse().ok());
    let client = CollectorClient::new(signal, tls, millis.map_or(EXPORT_TIMEOUT, Duration::from_millis))?;
    Ok(builder.with_http_client(client))
}

/// Rejects gRPC, which isn't supported and would fail silently.
fn check_protocol(signal: &str, variable: &impl Fn(&str) -> Option<String>) -> Result<(), String> {
    match otlp_option(signal, "PROTOCOL", variable) {
        Some((name, value)) if value != "http/protobuf" => Err(format!(
            "{name} = {value}: only http/protobuf is supported; collectors accept it on port 4318, and gRPC on 4317"
        )),
        _ => Ok(()),
    }
}

/// Makes a span the child of the one that a `traceparent` names.
pub fn follow(span: &Span, parent: &str) {
    let carrier = HashMap::from([("traceparent".to_owned(), parent.to_owned())]);
    let context = TraceContextPropagator::new().extract(&carrier);
    // This fails if the span isn't sampled.
    drop(span.set_parent(context));
}

/// The `traceparent` header for a span.
pub fn parent(span: &Span) -> Option<String> {
    let context = span.context();
    let found = context.span().span_context().clone();
    found
        .is_valid()
        .then(|| format!("00-{}-{}-{:02x}", found.trace_id(), found.span_id(), found.trace_flags().to_u8()))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Nothing is exported unless it is configured, and unsupported settings are reported.
    #[test]
    fn what_the_variables_ask_for() {
        type Case<'a> = (&'a [(&'a str, &'a str)], bool, bool);
        let cases: [Case<'_>; 10] = [
            (&[], false, false),
            (&[("OTEL_EXPORTER_OTLP_ENDPOINT", "http://c:4318")], true, true),
            (&[("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT", "http://c:4318")], true, false),
            (&[("OTEL_EXPORTER_OTLP_ENDPOINT", "http://c"), ("OTEL_LOGS_EXPORTER", "none")], true, false),
            (&[("OTEL_LOGS_EXPORTER", "otlp")], false, true),
            (&[("OTEL_LOGS_EXPORTER", "console, otlp")], false, true),
            (
                &[("OTEL_EXPORTER_OTLP_ENDPOINT", "http://c"), ("OTEL_TRACES_EXPORTER", "console")],
                false,
                true,
            ),
            (&[("OTEL_EXPORTER_OTLP_ENDPOINT", "http://c"), ("OTEL_SDK_DISABLED", "True")], false, false),
            (&[("OTEL_EXPORTER_OTLP_ENDPOINT", "http://c"), ("OTEL_SDK_DISABLED", "1")], true, true),
            (&[("OTEL_SERVICE_NAME", "hub")], false, false),
        ];
        for (given, traces, logs) in cases {
            let variable = |name: &str| {
                given.iter().find(|(found, _)| *found == name).map(|(_, value)| (*value).to_owned())
            };
            assert_eq!(
                (is_asked("TRACES", &variable), is_asked("LOGS", &variable)),
                (traces, logs),
                "{given:?}"
            );
        }
        let grpc = |name: &str| (name == "OTEL_EXPORTER_OTLP_PROTOCOL").then(|| "grpc".to_owned());
        assert!(check_protocol("LOGS", &grpc).unwrap_err().contains("4318"));
    }

    #[test]
    fn variables_override_the_default_attributes() {
        let attributes = |listed: &str, service: Option<&str>| {
            let variable = |name: &str| match name {
                "OTEL_RESOURCE_ATTRIBUTES" => Some(listed.to_owned()),
                _ => service.map(str::to_owned),
            };
            let resource = resource("node-1:7700", &variable);
            ["service.name", "service.instance.id"].map(|key| resource.get(&key.into()).unwrap().to_string())
        };
        assert_eq!(attributes("", None), ["fleetline", "node-1:7700"]);
        assert_eq!(attributes("service.name=hub, service.instance.id=a", None), ["hub", "a"]);
        assert_eq!(attributes("service.name=a%2Cb%20%C3%A4,service.instance.id=5%", None), ["a,b ä", "5%"]);
        assert_eq!(attributes("service.name=hub", Some("plant")), ["plant", "node-1:7700"]);
    }

    #[test]
    fn an_unusable_ca_file_is_an_error() {
        let file = concat!(env!("CARGO_MANIFEST_DIR"), "/Cargo.toml");
        let variable = |name: &str| (name == "OTEL_EXPORTER_OTLP_CERTIFICATE").then(|| file.to_owned());
        let error = configured(LogExporter::builder().with_http(), "LOGS", &variable).err().unwrap();
        assert!(
            error.starts_with("OTEL_EXPORTER_OTLP_CERTIFICATE = ") && error.contains("no certificate"),
            "{error}"
        );
    }
}
