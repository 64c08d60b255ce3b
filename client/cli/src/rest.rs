//! Requests to the hub's REST interface: one TLS connection, one request at a time.
//!
//! Used by the commands for devices and function apps, and by `fleetline demo`. It connects at the first request, and
//! reconnects if the hub has closed the connection. No request is sent twice: a change whose response is lost fails
//! with [`CliError::Unknown`].
//!
//! This module uses hyper directly. reqwest can't connect to one address while it verifies the certificate for another IP
//! address (`--https`, other nodes), and it rewrites paths whose ID is `.` or `..`.
//!
//! Not here: explaining error responses (`http_errors`), and resolving the hub (`hub`).

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use fleetline_types::percent;
use http::header::{AUTHORIZATION, CONTENT_LENGTH, CONTENT_TYPE, HOST, IF_MATCH, USER_AGENT};
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Response, StatusCode};
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Incoming;
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper_util::rt::TokioIo;
use serde_json::Value;
use tokio::io::{AsyncRead, AsyncWrite, DuplexStream};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::pki_types::ServerName;

use crate::CliError;
use crate::file_body::{self, RequestBody};
use crate::hub::Hub;
use crate::{http_errors, wait_for_node};

/// The version of the interface that requests are written for.
const API_VERSION: &str = "2021-04-12";
/// How long a connection may take.
const CONNECT_MAX: Duration = Duration::from_secs(10);
/// How long an answer may take, when the request itself waits for nothing.
const ANSWER_MAX: Duration = Duration::from_secs(30);
/// Bytes of an answer at the most.
const ANSWER_BYTES_MAX: usize = 64 << 20;

/// A request.
#[derive(Clone)]
pub struct Call {
    method: Method,
    path: String,
    /// Behind the version, escaped.
    query: String,
    headers: HeaderMap,
    body: Bytes,
    /// The file that is sent instead of `body`.
    file: Option<PathBuf>,
    answer_max: Duration,
    /// Whether it may change something.
    changes: bool,
}

fleetline_types::debug_without_secrets!(Call { method, path });

impl Call {
    /// A request for the place that these segments name; each is escaped.
    pub fn new(method: Method, segments: &[&str]) -> Call {
        let changes = method != Method::GET;
        let headers = HeaderMap::new();
        let body = Bytes::new();
        Call {
            method,
            path: path(segments),
            query: String::new(),
            headers,
            body,
            file: None,
            answer_max: ANSWER_MAX,
            changes,
        }
    }

    /// With a parameter behind the question mark.
    pub fn query(mut self, name: &str, value: &str) -> Call {
        self.query.push_str(&format!("&{name}="));
        percent::encode_into(&mut self.query, value);
        self
    }

    /// It only reads, although its method doesn't say so.
    pub fn reads(mut self) -> Call {
        self.changes = false;
        self
    }

    /// With a JSON body.
    pub fn json(mut self, body: &Value) -> Call {
        self.body = body.to_string().into();
        self.headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json; charset=utf-8"));
        self
    }

    /// With a body of bytes.
    pub fn bytes(mut self, body: Bytes) -> Call {
        self.body = body;
        self
    }

    /// With the contents of a file of this size as its body.
    pub(crate) fn file(mut self, path: &Path, size: u64) -> Call {
        self.file = Some(path.to_owned());
        self.headers.insert(CONTENT_LENGTH, size.into());
        self
    }

    /// Only if the etag is still this one; `*` is any.
    ///
    /// # Errors
    /// When it has a character that no header can carry.
    pub fn if_match(self, etag: &str) -> Result<Call, CliError> {
        let bare = etag.trim().trim_matches('"');
        let quoted = if bare == "*" { bare.to_owned() } else { format!("\"{bare}\"") };
        self.header(IF_MATCH, &quoted)
    }

    /// With a header.
    ///
    /// # Errors
    /// When it has a control character.
    pub fn header(mut self, name: HeaderName, value: &str) -> Result<Call, CliError> {
        let value = HeaderValue::from_bytes(value.as_bytes()).map_err(|_| {
            CliError::Usage(format!("{name}: {value:?} has a control character, which no header can carry"))
        })?;
        self.headers.insert(name, value);
        Ok(self)
    }

    /// The hub itself waits for so long before it answers.
    pub fn hub_waits(mut self, time: Duration) -> Call {
        self.answer_max = ANSWER_MAX.saturating_add(time);
        self
    }

    fn request(&self, hub: &Hub) -> Result<Request<RequestBody>, CliError> {
        let body = match &self.file {
            Some(path) => file_body::open(path)?,
            None => Full::new(self.body.clone()).map_err(|never| match never {}).boxed_unsync(),
        };
        let mut request = Request::builder()
            .method(self.method.clone())
            .uri(format!("{}?api-version={API_VERSION}{}", self.path, self.query))
            .header(HOST, &hub.name)
            .header(USER_AGENT, concat!("fleetline-cli/", env!("CARGO_PKG_VERSION")))
            .header(AUTHORIZATION, hub.authorization())
            .body(body)
            .map_err(|error| CliError::Usage(format!("{}: {error}", self.path)))?;
        request.headers_mut().extend(self.headers.clone());
        Ok(request)
    }

    /// The error for a request whose response did not arrive.
    fn lost(&self, error: &dyn std::fmt::Display) -> CliError {
        if self.changes {
            CliError::Unknown(format!("the hub did not answer: {error}"))
        } else {
            CliError::Failed(format!("the hub did not answer: {error}"))
        }
    }
}

/// An answer that is no refusal.
pub struct Reply {
    /// Its headers.
    pub headers: HeaderMap,
    /// Its body, whole.
    pub body: Bytes,
}

fleetline_types::debug_without_secrets!(Reply {});

impl Reply {
    /// Its body as JSON.
    ///
    /// # Errors
    /// When it is none.
    pub fn json(&self) -> Result<Value, CliError> {
        serde_json::from_slice(&self.body)
            .map_err(|error| CliError::Failed(format!("the hub's answer can't be read: {error}")))
    }

    /// A header as text.
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name).and_then(|value| value.to_str().ok())
    }
}

/// A connection to the hub.
pub struct Rest {
    hub: Hub,
    sender: Option<SendRequest<RequestBody>>,
    /// Opens a connection in memory, instead of a TLS connection.
    in_process: Option<Box<dyn Fn() -> DuplexStream + Send + Sync>>,
}

impl Rest {
    /// To this hub; nothing is sent yet.
    pub fn new(hub: Hub) -> Rest {
        Rest { hub, sender: None, in_process: None }
    }

    /// To a node in this process, over the connections that `connect` opens.
    ///
    /// # Errors
    /// If the connection string is not that of a policy.
    pub fn in_process(
        connection_string: &str,
        connect: impl Fn() -> DuplexStream + Send + Sync + 'static,
    ) -> Result<Rest, CliError> {
        Ok(Rest { in_process: Some(Box::new(connect)), ..Rest::new(Hub::in_process(connection_string)?) })
    }

    /// The hub.
    pub fn hub(&self) -> &Hub {
        &self.hub
    }

    /// Sends a request and waits for its answer, which is no refusal.
    ///
    /// # Errors
    /// The hub's error, or why the request could not be sent.
    pub async fn call(&mut self, call: Call) -> Result<Reply, CliError> {
        let (status, reply) = self.answer(&call).await?;
        if status.is_success() { Ok(reply) } else { Err(refused(&call, status, &reply.headers, &reply.body)) }
    }

    /// As [`Rest::call`], for what may not be there: `None` then.
    ///
    /// # Errors
    /// The hub's error, or why the request could not be sent.
    pub async fn find(&mut self, call: Call) -> Result<Option<Reply>, CliError> {
        let (status, reply) = self.answer(&call).await?;
        match status {
            StatusCode::NOT_FOUND => Ok(None),
            status if status.is_success() => Ok(Some(reply)),
            status => Err(refused(&call, status, &reply.headers, &reply.body)),
        }
    }

    /// Sends a request and waits for its answer, whatever its status is.
    ///
    /// # Errors
    /// Why the hub could not be asked.
    pub async fn answer(&mut self, call: &Call) -> Result<(StatusCode, Reply), CliError> {
        let answer = async {
            let response = self.send(call).await?;
            whole(call, response).await
        };
        let Ok(answer) = timeout(call.answer_max, answer).await else {
            self.sender = None;
            return Err(call.lost(&format_args!("waited {} s", call.answer_max.as_secs())));
        };
        answer
    }

    /// Sends a request, and passes each line of the streamed response to `on_line` until either side stops.
    ///
    /// # Errors
    /// As [`Rest::follow`].
    pub async fn follow_lines(
        &mut self,
        call: Call,
        mut on_line: impl FnMut(&str) -> bool,
    ) -> Result<(), CliError> {
        // A piece may end within a line, or within a letter.
        let mut rest_of_line = Vec::new();
        let on_piece = |piece: &[u8]| {
            rest_of_line.extend_from_slice(piece);
            while let Some(end) = rest_of_line.iter().position(|byte| *byte == b'\n') {
                let line: Vec<u8> = rest_of_line.drain(..=end).collect();
                if !on_line(String::from_utf8_lossy(&line).trim_end_matches('\n')) {
                    return Ok(false);
                }
            }
            Ok(true)
        };
        self.follow_while(call, on_piece).await
    }

    /// Sends a request, and passes on each chunk of the streamed response until the hub ends it.
    ///
    /// # Errors
    /// The hub's error, or why the response ended.
    pub async fn follow(
        &mut self,
        call: Call,
        mut on_piece: impl FnMut(&[u8]) -> Result<(), CliError>,
    ) -> Result<(), CliError> {
        self.follow_while(call, |piece| on_piece(piece).map(|()| true)).await
    }

    async fn follow_while(
        &mut self,
        call: Call,
        mut on_piece: impl FnMut(&[u8]) -> Result<bool, CliError>,
    ) -> Result<(), CliError> {
        let late = |_| call.lost(&format_args!("waited {} s", call.answer_max.as_secs()));
        let response = timeout(call.answer_max, self.send(&call)).await.map_err(late)??;
        if !response.status().is_success() {
            let (status, reply) = timeout(call.answer_max, whole(&call, response)).await.map_err(late)??;
            return Err(refused(&call, status, &reply.headers, &reply.body));
        }
        let mut body = response.into_body();
        while let Some(frame) = body.frame().await {
            let piece = frame.map_err(|error| call.lost(&error))?.into_data();
            if let Ok(piece) = piece
                && !on_piece(&piece)?
            {
                break;
            }
        }
        Ok(())
    }

    /// Sends a request and returns the head of its response.
    async fn send(&mut self, call: &Call) -> Result<Response<Incoming>, CliError> {
        let request = call.request(&self.hub)?;
        match self.sender().await?.send_request(request).await {
            Ok(response) => Ok(response),
            // The connection ended before any of it was written.
            Err(error) if error.is_canceled() => {
                Err(CliError::Failed(format!("the hub closed the connection: {error}")))
            }
            Err(error) => Err(call.lost(&error)),
        }
    }

    async fn sender(&mut self) -> Result<&mut SendRequest<RequestBody>, CliError> {
        let open = match self.sender.take() {
            Some(mut sender) => sender.ready().await.is_ok().then_some(sender),
            None => None,
        };
        let sender = match (open, &self.in_process) {
            (Some(sender), _) => sender,
            (None, Some(connect)) => start_http(&self.hub, connect()).await?,
            (None, None) => connect_after_start(&self.hub).await?,
        };
        Ok(self.sender.insert(sender))
    }
}

/// An answer with all of its body.
async fn whole(call: &Call, response: Response<Incoming>) -> Result<(StatusCode, Reply), CliError> {
    let (head, body) = response.into_parts();
    let body = Limited::new(body, ANSWER_BYTES_MAX).collect().await.map_err(|error| call.lost(&error))?;
    Ok((head.status, Reply { headers: head.headers, body: body.to_bytes() }))
}

pub(crate) fn refused(call: &Call, status: StatusCode, headers: &HeaderMap, body: &[u8]) -> CliError {
    let refusal = http_errors::Refusal::read(status, headers, body);
    if call.changes && refusal.is_unknown() {
        CliError::Unknown(refusal.to_string())
    } else {
        CliError::Failed(refusal.to_string())
    }
}

/// Connects to the hub. If that fails because the node on this machine was restarted just now, waits for it.
async fn connect_after_start(hub: &Hub) -> Result<SendRequest<RequestBody>, CliError> {
    let connected = connect_to_any(hub).await;
    let Some(context) = hub.context.clone().filter(|_| connected.is_err()) else { return connected };
    let was_starting = tokio::task::spawn_blocking(move || wait_for_node::wait_for_launch(&context)).await;
    if was_starting.unwrap_or(false) { connect_to_any(hub).await } else { connected }
}

/// Connects to the hub, or to the first of its other machines that answers. Nothing was sent yet, so nothing is sent
/// twice. The error is that of the hub's own address.
async fn connect_to_any(hub: &Hub) -> Result<SendRequest<RequestBody>, CliError> {
    let limit = if hub.others.is_empty() { CONNECT_MAX } else { CONNECT_MAX / 4 };
    let mut first = None;
    for host in std::iter::once(&hub.host).chain(&hub.others) {
        let late = |_| unreachable(hub, &format_args!("no answer within {} s", limit.as_secs_f32()));
        match timeout(limit, connect(hub, host)).await.map_err(late).flatten() {
            Ok(sender) => return Ok(sender),
            Err(error) => first = first.or(Some(error)),
        }
    }
    Err(first.unwrap_or_else(|| unreachable(hub, &"it has no address")))
}

async fn connect(hub: &Hub, host: &str) -> Result<SendRequest<RequestBody>, CliError> {
    let bare = |name: &str| name.trim_start_matches('[').trim_end_matches(']').to_owned();
    let stream =
        TcpStream::connect((bare(host), hub.port)).await.map_err(|error| unreachable(hub, &error))?;
    let name = ServerName::try_from(bare(&hub.name))
        .map_err(|error| CliError::Usage(format!("hub's name {}: {error}", hub.name)))?;
    let stream = TlsConnector::from(Arc::clone(&hub.tls)).connect(name, stream).await.map_err(|error| {
        CliError::Failed(format!(
            "no TLS with {}:{} for the hub {}: {error}\nhint: is it the hub's HTTPS port (--https HOST:PORT), and \
             was its certificate signed by the CA of --ca-file?",
            host, hub.port, hub.name
        ))
    })?;
    start_http(hub, stream).await
}

async fn start_http(
    hub: &Hub,
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
) -> Result<SendRequest<RequestBody>, CliError> {
    let (sender, connection) =
        handshake(TokioIo::new(stream)).await.map_err(|error| unreachable(hub, &error))?;
    // A connection error is reported to the request that waits for a response.
    tokio::spawn(async move { drop(connection.await) });
    Ok(sender)
}

fn unreachable(hub: &Hub, error: &dyn std::fmt::Display) -> CliError {
    CliError::Failed(format!(
        "no connection to {}:{}: {error}\nhint: does a node serve HTTPS there? `fleetline serve` opens port 443 only \
         if the port is free and the process has the privilege. To use another port, start the node with --https-listen \
         ADDR:PORT, and give this command --https HOST:PORT (or set FLEETLINE_HTTPS)",
        hub.host, hub.port
    ))
}

/// Joins segments to a path.
fn path(segments: &[&str]) -> String {
    let mut path = String::new();
    for segment in segments {
        path.push('/');
        percent::encode_into(&mut path, segment);
    }
    path
}

#[cfg(test)]
mod tests {
    use fleetline_iothub::sas::{SasKey, SasToken};
    use serde_json::json;

    use super::*;
    use crate::fake_hub::{FakeHub, KEY, fake_response};

    /// A request carries version, token, condition and body; ids are escaped. A second one goes over the
    /// same connection, a third opens another when the hub has closed it.
    #[tokio::test]
    async fn requests() {
        let mut fake = FakeHub::start(vec![
            fake_response(200, "{\"a\":1}"),
            fake_response(204, "").closing(),
            fake_response(200, "[]"),
        ])
        .await;
        let mut rest = fake.rest();
        let put =
            Call::new(Method::PUT, &["devices", "a#b/é"]).json(&json!({"x": 1})).if_match("AA==").unwrap();
        assert_eq!(rest.call(put).await.unwrap().json().unwrap(), json!({"a": 1}));
        let delete = Call::new(Method::DELETE, &["devices", "d"]).if_match("*").unwrap();
        assert!(rest.call(delete).await.unwrap().body.is_empty());
        rest.call(Call::new(Method::GET, &["devices", "d", "modules"])).await.unwrap();

        let asked = fake.asked().await;
        assert_eq!(asked.line, "PUT /devices/a%23b%2F%C3%A9?api-version=2021-04-12");
        assert_eq!(asked.body, b"{\"x\":1}");
        assert_eq!(asked.header("if-match"), "\"AA==\"");
        assert_eq!(asked.header("host"), "localhost");
        let token = SasToken::parse(asked.header("authorization")).unwrap();
        assert!(token.verify(&SasKey::from_base64(KEY).unwrap()));
        assert_eq!((token.resource.as_str(), token.policy.as_deref()), ("localhost", Some("iothubowner")));
        let asked = fake.asked().await;
        assert_eq!((asked.header("if-match"), asked.connection), ("*", 0));
        let asked = fake.asked().await;
        assert_eq!(asked.line, "GET /devices/d/modules?api-version=2021-04-12");
        assert_eq!(asked.connection, 1);
    }

    /// Parameters are escaped; an answer that goes on is given in pieces, and a refusal as everywhere.
    #[tokio::test]
    async fn pieces() {
        let mut fake =
            FakeHub::start(vec![fake_response(200, "one\ntwo\n"), fake_response(404, "gone")]).await;
        let mut rest = fake.rest();
        let call = || Call::new(Method::GET, &["logs"]).query("of", "a&b").query("last", "7");
        let mut text = Vec::new();
        let piece = |piece: &[u8]| {
            text.extend_from_slice(piece);
            Ok(())
        };
        rest.follow(call(), piece).await.unwrap();
        assert_eq!(text, b"one\ntwo\n");
        assert_eq!(fake.asked().await.line, "GET /logs?api-version=2021-04-12&of=a%26b&last=7");
        let refused = rest.follow(call(), |_| Ok(())).await.unwrap_err();
        assert!(refused.to_string().starts_with("gone (status 404)"), "{refused}");
    }

    /// An answer that is cut off leaves a change unknown and a read failed; nobody there is always failed.
    #[tokio::test]
    async fn lost_answers() {
        let fake = FakeHub::start(vec![fake_response(0, ""), fake_response(0, "")]).await;
        let mut rest = fake.rest();
        let put = rest.call(Call::new(Method::PUT, &["devices", "d"])).await.unwrap_err();
        assert_eq!(put.exit_code(), 3, "{put}");
        let get = rest.call(Call::new(Method::GET, &["devices", "d"])).await.unwrap_err();
        assert_eq!(get.exit_code(), 1, "{get}");
        let mut nobody = fake.rest_to_nobody().await;
        let put = nobody.call(Call::new(Method::PUT, &["devices", "d"])).await.unwrap_err();
        assert_eq!(put.exit_code(), 1);
        assert!(put.to_string().contains("--https HOST:PORT"), "{put}");
    }

    /// When the hub's machine is down another one of the cluster is asked; each change once.
    #[tokio::test]
    async fn another_machine() {
        let mut fake = FakeHub::start(vec![fake_response(204, "")]).await;
        let mut hub = fake.rest().hub().clone();
        // The same port of another address of this machine, where whoever connects is sent away.
        let down = tokio::net::TcpListener::bind(("127.0.0.2", hub.port)).await.unwrap();
        let refusing = tokio::spawn(async move { while down.accept().await.is_ok() {} });
        hub.others = vec![std::mem::replace(&mut hub.host, "127.0.0.2".to_owned())];
        Rest::new(hub).call(Call::new(Method::PUT, &["devices", "d"])).await.unwrap();
        refusing.abort();
        assert_eq!(fake.asked().await.line, "PUT /devices/d?api-version=2021-04-12");
    }

    /// A hub with another authority's certificate hears no request.
    #[tokio::test]
    async fn strangers_are_not_trusted() {
        let fake = FakeHub::start(vec![fake_response(200, "")]).await;
        let other = FakeHub::start(Vec::new()).await;
        let mut rest = fake.rest_trusting(&other);
        let refused = rest.call(Call::new(Method::GET, &["devices"])).await.unwrap_err();
        assert!(refused.to_string().contains("--ca-file"), "{refused}");
    }

    /// Values that would end a header are refused before anything is sent.
    #[test]
    fn headers_are_checked() {
        let call = Call::new(Method::POST, &["x"]).if_match("a\r\nx: y");
        assert_eq!(call.unwrap_err().exit_code(), 2);
    }
}
