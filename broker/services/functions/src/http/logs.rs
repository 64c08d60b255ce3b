//! Serves an app's log: the last lines, or a stream of new lines.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use fleetline_hub::http::reply;
use fleetline_hub::http::rest::{RestRequest, RestResult, json_response};
use fleetline_iothub::time::format_time;
use http::{HeaderValue, Response, StatusCode, header};
use serde_json::json;

use crate::logs::KeptLine;
use crate::status::StatusReader;
use crate::storage::app_store::AppStore;

/// The default number of lines.
const TAIL_DEFAULT: usize = 100;
/// The maximum number of lines.
const TAIL_MAX: usize = 1_000;
/// How often the nodes are polled while a caller follows the log.
const LOG_POLL_INTERVAL: Duration = Duration::from_millis(500);

pub(super) async fn show(store: &AppStore, status: &Arc<StatusReader>, request: RestRequest) -> RestResult {
    let app = request.params.get("app");
    store.visible(app)?;
    let wanted = request.query.number::<usize>("tail")?.unwrap_or(TAIL_DEFAULT);
    let tail = wanted.min(TAIL_MAX);
    let function = request.query.get("function").filter(|name| !name.is_empty()).map(str::to_owned);
    let follows = request.query.flag("follow")?.unwrap_or(false);
    if !follows {
        let (lines, _, missing) = status.logs_behind(app, function.as_deref(), tail, &BTreeMap::new()).await;
        let mut response = json_response(StatusCode::OK, &json!({ "lines": lines }));
        let silent = missing.iter().map(|node| format!("node {} didn't answer", node.0));
        let cut =
            (wanted > tail && lines.len() == tail).then(|| format!("it has only the last {tail} lines"));
        reply::mark_incomplete(&mut response, silent.chain(cut));
        return Ok(response);
    }
    let follow =
        Follow { status: status.clone(), app: app.to_owned(), function, tail, seen: BTreeMap::new() };
    let pieces = futures::stream::unfold(follow, |mut follow| async move {
        let text = follow.next().await;
        Some((text, follow))
    });
    let mut response = Response::new(reply::lasting(pieces, request.still_authorized()));
    let plain = HeaderValue::from_static("text/plain; charset=utf-8");
    response.headers_mut().insert(header::CONTENT_TYPE, plain);
    Ok(response)
}

struct Follow {
    status: Arc<StatusReader>,
    app: String,
    function: Option<String>,
    tail: usize,
    seen: BTreeMap<u64, u64>,
}

impl Follow {
    /// The next lines, as text; waits for some.
    async fn next(&mut self) -> Bytes {
        loop {
            let function = self.function.as_deref();
            let (lines, seen, _) = self.status.logs_behind(&self.app, function, self.tail, &self.seen).await;
            self.seen = seen;
            // From now on return all new lines, without the limit of the tail.
            self.tail = TAIL_MAX;
            if !lines.is_empty() {
                return lines.iter().map(text).collect::<String>().into();
            }
            tokio::time::sleep(LOG_POLL_INTERVAL).await;
        }
    }
}

/// A line for a terminal.
pub(crate) fn text(line: &KeptLine) -> String {
    let KeptLine { at_ms, node, function, level, message, .. } = line;
    let function = if function.is_empty() { "host" } else { function };
    let message = fleetline_saved::escape::indented(message);
    format!("{} n{node} {level:<11} {function}: {message}\n", format_time(*at_ms))
}
