//! The HTTP/1.1 client for one handler process. It reuses connections, and never sends a request twice.

use std::time::{Duration, Instant};

use bytes::Bytes;
use http::{Request, Response, header};
use http_body_util::{BodyExt, Full, LengthLimitError, Limited};
use hyper::client::conn::http1::{self, SendRequest};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;

use super::port::Port;

/// Shorter than the keep-alive time of common servers, so that a handler doesn't close a connection under a request.
const IDLE_MAX: Duration = Duration::from_secs(1);

type Connection = SendRequest<Full<Bytes>>;

pub(super) enum CallError {
    /// The handler has not seen the request.
    NotSent(String),
    /// The handler may have seen the request.
    Broken(String),
    /// The response exceeds the limit.
    TooLarge,
}

pub(super) struct Client {
    port: Port,
    response_bytes: usize,
    /// With the time of their last use, oldest first. The limit on running invocations limits their number.
    idle: Mutex<Vec<(Connection, Instant)>>,
}

impl Client {
    pub(super) fn new(port: Port, response_bytes: usize) -> Self {
        Self { port, response_bytes, idle: Mutex::default() }
    }

    pub(super) async fn call(&self, request: Request<Bytes>) -> Result<Response<Bytes>, CallError> {
        let mut request = request.map(Full::new);
        if let Ok(host) = self.port.address().to_string().parse() {
            request.headers_mut().insert(header::HOST, host);
        }
        let mut connection = self.connection().await?;
        let response =
            connection.try_send_request(request).await.map_err(|mut error| match error.take_message() {
                Some(_) => not_sent(error.into_error()),
                None => CallError::Broken(error.into_error().to_string()),
            })?;
        let (head, body) = response.into_parts();
        let body = Limited::new(body, self.response_bytes).collect().await.map_err(|error| {
            if error.is::<LengthLimitError>() {
                CallError::TooLarge
            } else {
                CallError::Broken(error.to_string())
            }
        })?;
        self.idle.lock().push((connection, Instant::now()));
        Ok(Response::from_parts(head, body.to_bytes()))
    }

    async fn connection(&self) -> Result<Connection, CallError> {
        while let Some(mut connection) = self.take_idle() {
            if connection.ready().await.is_ok() {
                return Ok(connection);
            }
        }
        let socket = self.port.connect().await.map_err(not_sent)?;
        let (connection, driver) = http1::handshake(TokioIo::new(socket)).await.map_err(not_sent)?;
        // The task ends when the connection is dropped. Requests report its errors.
        tokio::spawn(driver);
        Ok(connection)
    }

    fn take_idle(&self) -> Option<Connection> {
        let mut idle = self.idle.lock();
        let expired = idle.partition_point(|(_, used)| used.elapsed() > IDLE_MAX);
        idle.drain(..expired);
        idle.pop().map(|(connection, _)| connection)
    }
}

fn not_sent(error: impl std::fmt::Display) -> CallError {
    CallError::NotSent(format!("can't connect to the handler: {error}"))
}
