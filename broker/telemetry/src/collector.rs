//! The HTTP client that sends logs and traces to an OpenTelemetry collector. It remembers how the requests have ended, so that
//! the node can report a collector that fails.

use std::collections::BTreeMap;
use std::error::Error;
use std::time::{Duration, Instant};

use async_trait::async_trait;
use opentelemetry_http::{Bytes, HttpClient, HttpError, Request, Response};
use parking_lot::Mutex;

/// How long an outcome says something about the collector.
const OUTCOME_KEPT: Duration = Duration::from_secs(30);

/// The result of an export. The reason of a failure quotes neither the URL nor the response.
pub type Outcome = Result<(), String>;

/// The last outcome of each signal, with its time.
static OUTCOMES: Mutex<BTreeMap<String, (Instant, Outcome)>> = Mutex::new(BTreeMap::new());

/// The signals, `logs` and `traces`, that were exported in the last 30 seconds, each with its last outcome.
pub fn recent_outcomes() -> Vec<(String, Outcome)> {
    let mut all = OUTCOMES.lock();
    all.retain(|_, (at, _)| at.elapsed() < OUTCOME_KEPT);
    all.iter().map(|(signal, (_, outcome))| (signal.clone(), outcome.clone())).collect()
}

/// Sends one signal. It blocks the exporter's own thread.
#[derive(Debug)]
pub(crate) struct CollectorClient {
    signal: String,
    http: reqwest::blocking::Client,
}

impl CollectorClient {
    pub(crate) fn new(
        signal: &str,
        tls: rustls::ClientConfig,
        timeout: Duration,
    ) -> Result<CollectorClient, String> {
        // A blocking client can't be built on a thread of the async runtime.
        let build = move || {
            let builder = reqwest::blocking::Client::builder().tls_backend_preconfigured(tls);
            // reqwest divides the time for connecting among the addresses of a name.
            builder.connect_timeout(timeout).timeout(timeout).build()
        };
        let built =
            std::thread::spawn(build).join().map_err(|_| "the HTTP client can't be created".to_owned())?;
        Ok(CollectorClient {
            signal: signal.to_ascii_lowercase(),
            http: built.map_err(|error| error.to_string())?,
        })
    }
}

#[async_trait]
impl HttpClient for CollectorClient {
    async fn send_bytes(&self, request: Request<Bytes>) -> Result<Response<Bytes>, HttpError> {
        let answer = self.http.send_bytes(request).await;
        let outcome = match &answer {
            Ok(response) if response.status().is_success() => Ok(()),
            Ok(response) => Err(format!("it answers {}", response.status())),
            Err(error) => Err(root_cause(&**error)),
        };
        OUTCOMES.lock().insert(self.signal.clone(), (Instant::now(), outcome));
        answer
    }
}

/// The outermost error is skipped, because it quotes the URL.
fn root_cause(error: &(dyn Error + 'static)) -> String {
    let causes = std::iter::successors(error.source(), |&cause| cause.source());
    causes.last().map_or_else(|| "the request has failed".to_owned(), ToString::to_string)
}
