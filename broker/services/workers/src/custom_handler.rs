//! Custom handlers: apps that are an HTTP server, in any language.
//!
//! The node starts the program that `host.json` names (`description`), gives it a port that others can't connect to
//! (`port`), and sends each invocation as an HTTP request (`client`). Time limits, restarts and the sandbox are the
//! same as for other workers. The JSON format is in `fleetline_worker::custom_handler`.

mod client;
mod description;
mod port;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use fleetline_values::parse_bool;
use fleetline_worker::{
    FunctionError, FunctionMetadata, HttpMessage, Invocation, InvocationResult, LogLevel, LogLine, Outcome,
    Value, custom_handler as format,
};
use http::{Request, Response, Uri, header};

use self::client::{CallError, Client};
pub(crate) use self::description::Description;
pub(crate) use self::port::{Port, Protection};
use crate::http_proxy;
use crate::language::handler_section;
use crate::log_forwarding::Lines;
use crate::options::Options;
use crate::worker::{AppFolder, LoadedFunction, WorkerError};

/// A connection breaks a moment before its process is seen to exit, and the exit status is more informative.
const EXIT_WAIT: Duration = Duration::from_millis(250);
/// Bytes of an error response that are reported.
const ERROR_BYTES: usize = 1000;

/// The node's side of a running handler.
pub(crate) struct Handler {
    client: Client,
    functions: HashMap<String, FunctionMetadata>,
    forwards_http: bool,
    host_version: String,
    message_bytes: usize,
    lines: Arc<Lines>,
}

impl Handler {
    pub(crate) fn new(
        port: Port,
        app: &AppFolder,
        functions: &[LoadedFunction],
        options: &Options,
        lines: Arc<Lines>,
    ) -> Self {
        let is_on = |key: &str| {
            handler_section(app).is_some_and(|section| {
                section[key] == true || section[key].as_str().map(parse_bool) == Some(Ok(true))
            })
        };
        Self {
            client: Client::new(port, options.message_bytes),
            functions: functions.iter().map(|one| (one.metadata.id.clone(), one.metadata.clone())).collect(),
            forwards_http: is_on("enableForwardingHttpRequest") || is_on("enableProxyingHttpRequest"),
            host_version: options.host_version.clone(),
            message_bytes: options.message_bytes,
            lines,
        }
    }

    /// Runs an invocation. The caller enforces the time limit.
    pub(crate) async fn invoke(&self, invocation: &Invocation) -> Result<InvocationResult, WorkerError> {
        let function = self.functions.get(&invocation.function);
        let function = function.ok_or_else(|| WorkerError::NotLoaded(invocation.function.clone()))?;
        let is_plain =
            function.bindings.iter().all(|binding| binding.is("httpTrigger") || binding.is("http"));
        let forwarded = match invocation.inputs.as_slice() {
            [(_, Value::Http(message))] if self.forwards_http && is_plain => Some(message.as_ref()),
            _ => None,
        };
        let request =
            self.request(invocation, forwarded).map_err(|error| WorkerError::Refused(error.to_string()))?;
        match self.client.call(request).await {
            Ok(response) if forwarded.is_some() => Ok(relayed(response)),
            Ok(response) => Ok(self.result(function, &invocation.id, &response)),
            Err(CallError::TooLarge) => {
                Ok(failure(format!("the handler's response exceeds {} bytes", self.message_bytes)))
            }
            Err(CallError::NotSent(reason)) => Err(WorkerError::NotSent { reason }),
            Err(CallError::Broken(reason)) => {
                tokio::time::sleep(EXIT_WAIT).await;
                Err(WorkerError::Exited { reason: format!("the handler did not respond: {reason}") })
            }
        }
    }

    fn request(
        &self,
        invocation: &Invocation,
        forwarded: Option<&HttpMessage>,
    ) -> Result<Request<Bytes>, RequestError> {
        let mut request = match forwarded {
            Some(message) => forwarded_request(message)?,
            None => Request::post(format!("/{}", invocation.function))
                .header(header::CONTENT_TYPE, "application/json")
                .body(format::request(
                    invocation,
                    &prost_types::Timestamp::from(std::time::SystemTime::now()).to_string(),
                ))?,
        };
        let size = request.body().len();
        if size > self.message_bytes {
            return Err(RequestError::TooLarge { size, most: self.message_bytes });
        }
        let own = [
            ("x-azure-functions-invocationid", Some(&invocation.id)),
            ("x-azure-functions-hostversion", Some(&self.host_version)),
            ("traceparent", invocation.trace_parent.as_ref()),
        ];
        for (name, value) in own {
            // A device chooses the trace parent. An invalid value must not fail the invocation.
            if let Some(value) = value.and_then(|value| value.parse().ok()) {
                request.headers_mut().insert(name, value);
            }
        }
        Ok(request)
    }

    fn result(&self, function: &FunctionMetadata, id: &str, response: &Response<Bytes>) -> InvocationResult {
        let body = response.body();
        if !response.status().is_success() {
            let text = String::from_utf8_lossy(&body[..body.len().min(ERROR_BYTES)]);
            return failure(format!("the handler responded with {}: {}", response.status(), text.trim()));
        }
        let (result, logs) = match format::response(function, body) {
            Ok(read) => read,
            Err(error) => return failure(error.to_string()),
        };
        for mut message in logs {
            message.truncate(message.floor_char_boundary(self.lines.line_bytes()));
            self.lines.take(LogLine {
                invocation: Some(id.to_owned()),
                level: LogLevel::Information,
                category: "handler".to_owned(),
                message,
                is_system: false,
            });
        }
        result
    }
}

/// Why an invocation can't become a request.
#[derive(Debug, thiserror::Error)]
enum RequestError {
    #[error(transparent)]
    Http(#[from] http::Error),
    #[error("{}", http_proxy::INVALID_TARGET)]
    Path,
    #[error("the request's path has an encoded slash")]
    EncodedSlash,
    #[error("it has {size} bytes, allowed are {most}")]
    TooLarge { size: usize, most: usize },
}

/// The caller's own request, for `enableForwardingHttpRequest`.
fn forwarded_request(message: &HttpMessage) -> Result<Request<Bytes>, RequestError> {
    let url: Uri = message.url.parse().map_err(http::Error::from)?;
    // Many servers decode a path before they route it, and would run a function whose key the node hasn't checked.
    if url.path().contains("%2F") || url.path().contains("%2f") {
        return Err(RequestError::EncodedSlash);
    }
    let target = url.path_and_query().map_or("/", |target| target.as_str());
    let (prefix, target) = http_proxy::split_target(target).ok_or(RequestError::Path)?;
    let mut request = Request::builder().method(message.method.as_str()).uri(target);
    for (name, value) in &message.headers {
        request = request.header(name, value.as_bytes());
    }
    let mut request = request.body(match &message.body {
        Some(Value::Bytes(bytes) | Value::Json(bytes)) => bytes.clone(),
        Some(Value::Text(text)) => text.clone().into(),
        _ => Bytes::new(),
    })?;
    let headers = request.headers_mut();
    http_proxy::rewrite_headers(headers);
    http_proxy::replace_header(headers, "x-forwarded-prefix", &prefix);
    // The node has read the whole body.
    headers.remove(header::EXPECT);
    headers.remove(header::CONTENT_LENGTH);
    Ok(request)
}

fn relayed(response: Response<Bytes>) -> InvocationResult {
    let (mut head, body) = response.into_parts();
    http_proxy::remove_hop_by_hop(&mut head.headers);
    let headers = head.headers.iter();
    let message = HttpMessage {
        status: Some(head.status.as_u16()),
        headers: headers
            .map(|(name, value)| (name.to_string(), String::from_utf8_lossy(value.as_bytes()).into()))
            .collect(),
        body: (!body.is_empty()).then_some(Value::Bytes(body)),
        ..HttpMessage::default()
    };
    InvocationResult {
        outcome: Outcome::Success,
        outputs: Vec::new(),
        returned: Some(Value::Http(Box::new(message))),
    }
}

fn failure(message: String) -> InvocationResult {
    let outcome = Outcome::Failure(FunctionError { message, ..FunctionError::default() });
    InvocationResult { outcome, outputs: Vec::new(), returned: None }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_with_an_encoded_slash_is_not_forwarded() {
        let get = |target: &str| {
            let url = format!("https://hub.example{target}");
            forwarded_request(&HttpMessage { method: "GET".to_owned(), url, ..HttpMessage::default() })
        };
        assert!(matches!(get("/api/a%2Fb"), Err(RequestError::EncodedSlash)));
        assert_eq!(get("/apps/x/api/a?b=%2F").unwrap().uri(), "/api/a?b=%2F");
    }
}
