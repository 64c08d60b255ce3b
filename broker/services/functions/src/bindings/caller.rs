//! A function as the user of external services: reports their outages, and waits for them to end.

use std::time::{Duration, Instant};

use fleetline_runtime::retry::Retry;
use fleetline_worker::{Binding, LogLevel};
use parking_lot::RwLock;

use crate::config::spec::FunctionSpec;
use crate::context::Core;
use crate::external::ExternalError;
use crate::external::queues::Encoding;
use crate::storage::manifest::Keys;

/// The delays between attempts during an outage.
const RETRY: Retry = Retry::backoff(Duration::from_millis(100), PAUSE_MAX);
const PAUSE_MAX: Duration = Duration::from_secs(5);

/// The function whose bindings are read or written.
#[derive(Clone, Copy)]
pub(crate) struct Caller<'a> {
    pub(crate) core: &'a Core,
    pub(crate) app: &'a str,
    pub(crate) keys: &'a RwLock<Keys>,
    pub(crate) spec: &'a FunctionSpec,
    pub(crate) is_dotnet: bool,
    pub(crate) queue_encoding: Encoding,
    /// Replaces the node's own origin in the URLs that inputs have for the HTTP client.
    pub(crate) origin: Option<&'a str>,
}

impl Caller<'_> {
    /// Whether the worker builds the parameter itself, from model binding data (`dotnet.rs`).
    pub(crate) fn defers(self, binding: &Binding) -> bool {
        let takes_content = binding.text_is("dataType", "string") || binding.text_is("dataType", "binary");
        self.is_dotnet && binding.supports_deferred() && !takes_content
    }

    /// Records whether a binding's service has answered, and passes the result on. `begun` is the start of the attempt, and
    /// `pause` is the longest time until a retry. An outage is reported at least until such a retry would have failed too.
    pub(crate) fn observed<T>(
        self,
        binding: &str,
        begun: Instant,
        pause: Duration,
        result: Result<T, ExternalError>,
    ) -> Result<T, ExternalError> {
        let Caller { core, app, spec, .. } = self;
        let place = [app, spec.name.as_str(), binding];
        let Err(ExternalError::Unavailable(reason)) = &result else {
            core.outages.answered(place);
            return result;
        };
        let text = format!("the service of binding {binding} is unavailable: {reason}");
        core.stats(app, &spec.name).note_error(core.now_ms(), &text);
        if !core.external.is_paused()
            && core.outages.failed(place, reason, pause.saturating_add(begun.elapsed()))
        {
            core.say(app, &spec.name, LogLevel::Warning, text);
        }
        result
    }

    /// Repeats an operation until the service accepts or rejects it, or until `must_stop` says so.
    pub(crate) async fn until_answered<T, F: Future<Output = Result<T, ExternalError>>>(
        self,
        binding: &str,
        must_stop: &(dyn Fn() -> bool + Send + Sync),
        operation: impl Fn() -> F,
    ) -> Result<T, ExternalError> {
        let mut retry = RETRY;
        loop {
            match self.observed(binding, Instant::now(), PAUSE_MAX, operation().await) {
                Err(ExternalError::Unavailable(_)) if !must_stop() => {}
                result => return result,
            }
            // All invocations that use the service fail together.
            retry.wait_with_jitter(self.core.random_number()).await;
        }
    }
}
