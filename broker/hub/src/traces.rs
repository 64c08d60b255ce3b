//! Links the node's trace spans to those of callers and workers in other processes, with the W3C `traceparent` header.
//!
//! Front ends, functions and the node create spans with the target [`TARGET`]. `broker/telemetry` exports them as the
//! `OTEL_*` variables say, and the program installs its [`Propagator`]. Without tracing, no span is created, and each
//! function here costs one load.

use std::sync::OnceLock;

use tracing::Span;

/// The target of the exported spans. Spans with other targets aren't exported.
pub const TARGET: &str = "fleetline::calls";

/// Reads and writes the trace context of spans.
pub struct Propagator {
    /// Makes a span the child of the one that a `traceparent` names.
    pub follow: fn(&Span, &str),
    /// Returns the `traceparent` that identifies a span.
    pub parent: fn(&Span) -> Option<String>,
}

static PROPAGATOR: OnceLock<Propagator> = OnceLock::new();

/// Installs the propagator for the life of the process.
pub fn tie(propagator: Propagator) {
    // The first propagator stays, because a process has only one exporter.
    let _is_first = PROPAGATOR.set(propagator).is_ok();
}

/// Makes a span the child of the one that `parent` names, if there is one.
pub fn follow(span: &Span, parent: Option<&str>) {
    if let (Some(propagator), Some(parent)) = (PROPAGATOR.get(), parent) {
        (propagator.follow)(span, parent);
    }
}

/// The `traceparent` that identifies a span, or `None` if spans aren't exported.
pub fn parent(span: &Span) -> Option<String> {
    PROPAGATOR.get().and_then(|propagator| (propagator.parent)(span))
}
