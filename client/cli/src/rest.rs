//! Requests to the hub's REST interface, through `fleetline_client::rest`.
//!
//! The types here give that module the command-line tool's errors, and wait for a node that is starting on this machine.
//! A change whose response is lost fails with [`CliError::Unknown`]. A request is sent again only after the hub has refused it
//! for discarding data, and the user has confirmed that.
//!
//! Not here: hints for errors (`http_errors`), and resolving the hub (`hub`).

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use fleetline_client::rest::{Pages, Request, Response, RestClient, RestError, RestOptions};
use fleetline_types::confirmation::{self, CAUSE};
use futures::{FutureExt, StreamExt};
use http::{HeaderMap, HeaderName, Method, StatusCode};
use indicatif::ProgressBar;
use serde_json::Value;
use tokio::io::DuplexStream;

use crate::confirmation::Confirm;
use crate::hub::Hub;
use crate::{CliError, file_body, wait_for_node};

/// A request.
#[derive(Clone, Debug)]
pub struct Call(Request);

impl Call {
    /// A request for the place that these segments name; each is escaped.
    pub fn new(method: Method, segments: &[&str]) -> Call {
        Call(Request::new(method, segments))
    }

    /// With a parameter behind the question mark.
    pub fn query(self, name: &str, value: &str) -> Call {
        Call(self.0.query(name, value))
    }

    /// It only reads, although its method doesn't say so.
    pub fn reads(self) -> Call {
        Call(self.0.reads())
    }

    /// With a JSON body.
    pub fn json(self, body: &Value) -> Call {
        Call(self.0.json(body))
    }

    /// With a body of bytes.
    pub fn bytes(self, body: Bytes) -> Call {
        Call(self.0.bytes(body))
    }

    /// With the contents of a file of this size as its body.
    pub(crate) fn file(self, path: &Path, size: u64) -> Call {
        let path = path.to_owned();
        Call(self.0.stream(size, move || file_body::open(&path)))
    }

    /// Only if the etag is still this one; `*` is any.
    ///
    /// # Errors
    /// When it has a character that no header can carry.
    pub fn if_match(self, etag: &str) -> Result<Call, CliError> {
        Ok(Call(self.0.if_match(etag)?))
    }

    /// With a header.
    ///
    /// # Errors
    /// When it has a control character.
    pub fn header(self, name: HeaderName, value: &str) -> Result<Call, CliError> {
        Ok(Call(self.0.header(name, value)?))
    }

    /// With the confirmation that it may discard data.
    ///
    /// # Errors
    /// Those of [`Call::header`].
    pub fn confirmed(self) -> Result<Call, CliError> {
        self.header(HeaderName::from_static(confirmation::HEADER), confirmation::DISCARD)
    }

    /// The text of a response that refuses this request for discarding data.
    pub(crate) fn discard_refusal(&self, status: StatusCode, reply: &Reply) -> Option<String> {
        discard_refusal(&self.0.error(status, &reply.headers, &reply.body)).map(str::to_owned)
    }

    /// The hub's own text in an error response.
    pub(crate) fn error_text(&self, status: StatusCode, reply: &Reply) -> String {
        match self.0.error(status, &reply.headers, &reply.body) {
            RestError::Response(response) => response.message,
            other => other.to_string(),
        }
    }

    /// The hub itself waits for so long before it answers.
    pub fn hub_waits(self, time: Duration) -> Call {
        Call(self.0.hub_waits(time))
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
    fn new(response: Response) -> Reply {
        Reply { headers: response.headers, body: response.body }
    }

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
    client: RestClient,
    /// Whether all requests may discard data.
    is_confirmed: bool,
    /// Whether the user is asked about a request that would discard data. A node asks nobody.
    may_ask: bool,
    /// The spinner that must pause for that question.
    pub(crate) spinner: Option<ProgressBar>,
}

impl Rest {
    /// To this hub; nothing is sent yet.
    pub fn new(hub: Hub) -> Rest {
        let mut options = client_options(&hub);
        if let Some(context) = hub.context.clone() {
            options.wait_for_start = Some(Arc::new(move || {
                let context = context.clone();
                let waiting = tokio::task::spawn_blocking(move || wait_for_node::wait_for_launch(&context));
                waiting.map(|was_starting| was_starting.unwrap_or(false)).boxed()
            }));
        }
        Rest { hub, client: RestClient::new(options), is_confirmed: false, may_ask: true, spinner: None }
    }

    /// To a node in this process, over the connections that `connect` opens.
    ///
    /// # Errors
    /// If the connection string is not that of a policy.
    pub fn in_process(
        connection_string: &str,
        connect: impl Fn() -> DuplexStream + Send + Sync + 'static,
    ) -> Result<Rest, CliError> {
        let hub = Hub::in_process(connection_string)?;
        let mut options = client_options(&hub);
        options.in_process = Some(Arc::new(connect));
        Ok(Rest { hub, client: RestClient::new(options), is_confirmed: false, may_ask: false, spinner: None })
    }

    /// Takes a command's flag `--yes`, for all later requests.
    pub(crate) fn confirm(&mut self, confirm: Confirm) -> &mut Rest {
        self.is_confirmed = confirm.yes;
        self
    }

    /// The request as it is sent first.
    fn prepared(&self, call: &Call) -> Result<Call, CliError> {
        if self.is_confirmed { call.clone().confirmed() } else { Ok(call.clone()) }
    }

    /// Asks the user about a request that was refused for discarding data. Returns the confirmed request, or `None` for any other
    /// error.
    fn ask(&self, call: &Call, error: &RestError) -> Result<Option<Call>, CliError> {
        let Some(refusal) = discard_refusal(error).filter(|_| self.may_ask) else { return Ok(None) };
        let ask = || crate::confirmation::ask(refusal);
        self.spinner.as_ref().map_or_else(ask, |spinner| spinner.suspend(ask))?;
        call.clone().confirmed().map(Some)
    }

    /// The typed calls.
    pub(crate) fn client(&self) -> &RestClient {
        &self.client
    }

    /// The pages of a list.
    pub(crate) fn pages(&self, first: Call) -> Pages {
        self.client.pages(first.0)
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
        let error = match self.client.call(&self.prepared(&call)?.0).await {
            Ok(response) => return Ok(Reply::new(response)),
            Err(error) => error,
        };
        let confirmed = self.ask(&call, &error)?.ok_or(error)?;
        Ok(Reply::new(self.client.call(&confirmed.0).await?))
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
        let mut response = self.client.call_once(&self.prepared(call)?.0).await?;
        if response.status == StatusCode::CONFLICT
            && let Some(confirmed) =
                self.ask(call, &call.0.error(response.status, &response.headers, &response.body))?
        {
            response = self.client.call_once(&confirmed.0).await?;
        }
        Ok((response.status, Reply::new(response)))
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
        let mut pieces = self.client.follow(call.0).await?;
        while let Some(piece) = pieces.next().await {
            if !on_piece(&piece?)? {
                break;
            }
        }
        Ok(())
    }
}

fn discard_refusal(error: &RestError) -> Option<&str> {
    match error {
        RestError::Response(response)
            if response.status == StatusCode::CONFLICT && response.has_cause(CAUSE) =>
        {
            // Azure's error format has commas in place of semicolons.
            let refusal = confirmation::refusal_in(&response.message)?;
            let hint = confirmation::HTTP_HINT.replace(';', ",");
            Some(refusal.find(&hint).map_or(refusal, |end| &refusal[..end]))
        }
        _ => None,
    }
}

pub(crate) fn client_options(hub: &Hub) -> RestOptions {
    let mut options = RestOptions::from_parts(hub.name.clone(), hub.tls.clone(), hub.credential.clone());
    let hosts = std::iter::once(&hub.host).chain(&hub.others);
    options.addresses = hosts.map(|host| format!("{host}:{}", hub.port)).collect();
    options.retry_time = Duration::ZERO;
    options.user_agent = concat!("fleetline-cli/", env!("CARGO_PKG_VERSION")).to_owned();
    options
}

pub(crate) fn refused(call: &Call, status: StatusCode, headers: &HeaderMap, body: &[u8]) -> CliError {
    call.0.error(status, headers, body).into()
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
