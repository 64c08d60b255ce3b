//! The endpoint kind `influxdb`: points in InfluxDB's line protocol, posted to a write URL.
//!
//! Delivery is at least once. An output always makes the same point, so a repeated point overwrites itself.

mod field_types;
mod line;
mod recent_values;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use fleetline_hub::devices::hub::DeviceHub;
use fleetline_hub::memory_pool::Purpose;
use fleetline_outbound::{HttpClient, HttpOptions, Scope, Url};
use fleetline_routes::Output;
use fleetline_routes::setting::Influxdb;
use http::header::{AUTHORIZATION, CONTENT_TYPE};
use http::{HeaderValue, Request, Response};

use self::line::{LineFormat, Lines, MEMORY_DIVISOR};
use crate::destination::{Batch, Context, Destination, Failure, Limits, Unfit};
use crate::records::SMALL_BODY_BYTES_MAX;

const REQUESTS_MAX: usize = 8;
const LINGER: Duration = Duration::from_millis(200);
/// The shortest time after which a request that holds up other senders is cancelled.
const CALL_TIMEOUT_MIN: Duration = Duration::from_secs(2);
const HTTP_OPTIONS: HttpOptions = HttpOptions {
    timeout: Duration::from_secs(60),
    // The start of a response is the reason of a failure. The rest can quote every line of the request.
    response_bytes_max: 400,
    idle_connections_per_host: REQUESTS_MAX,
};

/// The write URL of a database.
pub(super) struct InfluxWriter {
    devices: Arc<dyn DeviceHub>,
    client: HttpClient,
    url: Url,
    authorization: Option<HeaderValue>,
    format: LineFormat,
}

impl InfluxWriter {
    pub(super) fn new(context: &Context, setting: &Influxdb) -> Result<InfluxWriter, String> {
        let mut client = HttpClient::new(context.address_rule(), HTTP_OPTIONS).cutting_responses();
        if !setting.authority.is_empty() {
            client = client.trusting(&setting.authority);
        }
        Ok(InfluxWriter {
            devices: context.cluster.devices(),
            client,
            url: Url::parse(&setting.url).map_err(|error| format!("url: {error}"))?,
            authorization: authorization(setting)?,
            format: LineFormat::new(setting)?,
        })
    }

    async fn post(&self, lines: Lines) -> Result<(), Failure> {
        let mut request = Request::post(self.url.as_str()).header(CONTENT_TYPE, "text/plain; charset=utf-8");
        if let Some(authorization) = &self.authorization {
            request = request.header(AUTHORIZATION, authorization.clone());
        }
        let request = request.body(Bytes::from(lines.text)).map_err(Failure::endpoint)?;
        outcome(&self.client.send(request, Scope::Standard).await?)?;
        self.format.types.accept(&lines.fields);
        Ok(())
    }
}

#[async_trait]
impl Destination for InfluxWriter {
    fn limits(&self) -> Limits {
        Limits {
            in_flight: REQUESTS_MAX,
            linger: LINGER,
            call_timeout: Some(CALL_TIMEOUT_MIN),
            ..Limits::default()
        }
    }

    fn inspect(&self, output: &Output) -> Result<(), Unfit> {
        self.format.inspect(output)
    }

    async fn deliver(&self, batch: Batch<'_>) -> Result<(), Failure> {
        let bodies = self.devices.memory_pool().account(Purpose::RouteBodies);
        let mut lines = Lines::default();
        for (index, output) in batch.outputs.iter().enumerate() {
            crate::threads::yield_before_template(output).await;
            // Waiting here needs no thread, unlike waiting within `write`.
            let size = output.body().len();
            let turn = if size > SMALL_BODY_BYTES_MAX { Some(bodies.reserve(size).await) } else { None };
            self.format.write(output, &mut lines).map_err(|reason| Failure::refused_at(index, reason))?;
            drop(turn);
            // Lines can be much larger than their messages, so a batch can need several requests.
            if index + 1 == batch.outputs.len() || lines.text.len() > output.parse_bytes_max / MEMORY_DIVISOR
            {
                self.post(std::mem::take(&mut lines)).await?;
            }
        }
        Ok(())
    }
}

fn authorization(setting: &Influxdb) -> Result<Option<HeaderValue>, String> {
    let text = if !setting.token.is_empty() {
        format!("Token {}", setting.token)
    } else if !setting.username.is_empty() {
        format!("Basic {}", STANDARD.encode(format!("{}:{}", setting.username, setting.password)))
    } else {
        return Ok(None);
    };
    let mut value = HeaderValue::from_str(&text).map_err(|_| "token has a control character".to_owned())?;
    value.set_sensitive(true);
    Ok(Some(value))
}

fn outcome(response: &Response<Bytes>) -> Result<(), Failure> {
    let status = response.status();
    if status.is_success() {
        return Ok(());
    }
    let text = String::from_utf8_lossy(response.body());
    let reason = format!("the database answered {status}: {}", text.trim());
    if matches!(status.as_u16(), 400 | 413 | 422) {
        return Err(Failure::refused(reason));
    }
    Err(Failure::of_response(reason, response))
}
